"""The long-lived process of a built-in agent, which answers all verbs but `save` and `follow`.

Each call behaves like a run of a script. Interrupting any but a poll kills the process, so that
none goes on unseen, and the next call starts another. It exits by itself if the supervisor dies.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from typing import Callable

from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall
from raftctl.failover.database.rules import Verb
from raftctl.failover.database.scheduler import POSITION_TIMEOUT_NS
from raftctl.failover.notify.events import HookInput
from raftctl.resources.environment import inherited_environment
from raftctl.resources.output import Output, shown_line
from raftctl.resources.process import HookProcess, Outcome, exit_text
from raftctl.util import codec, process_groups
from raftctl.util.event_loop import READ, Loop
from raftctl.util.fs import reason
from raftctl.util.process_id import Group


class ResidentAgent:
    """One process. Runs on the event loop. `calls` are those that it has not answered."""

    def __init__(self, loop: Loop, command: Sequence[str], on_line: Callable[[str], None]) -> None:
        """Raises `OSError`."""
        self._loop = loop
        self._on_line = on_line
        self.command = command
        self._received = b""
        self._line = ""
        self.calls: dict[int, ResidentCall] = {}
        self.is_usable = True
        self._socket, theirs = socket.socketpair()
        reader, writer = os.pipe()
        self._output = Output(loop, reader, self._add_line)
        with theirs, open(writer, "wb") as errors, contextlib.ExitStack() as undo:
            undo.callback(self._close_files)
            # Only sh is executed here, because the program's file system may hang.
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", 'exec "$@"', "raftctl", *command, "serve"],
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=errors,
                env=inherited_environment(os.environ),
                start_new_session=True,
            )
            undo.pop_all()
        self.group = process_groups.of(self._process.pid)
        self._socket.setblocking(False)
        loop.watch(self._socket, READ, self._read)

    def _add_line(self, line: str) -> None:
        self._line = shown_line(line) or self._line
        self._on_line(line)

    def send(self, call: AgentCall) -> None:
        try:
            self._socket.sendall(json.dumps(codec.encode(call)).encode() + b"\n")
        except OSError:
            self.kill()  # it has exited or stopped reading, and `reap` fails the call

    def _read(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:
            self._loop.forget(self._socket)
            self.is_usable = False
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            try:
                answer = codec.decode(AgentAnswer, json.loads(line), lenient=True)
            except ValueError:
                self._add_line(f"unexpected output: {line[:200]!r}")
                self.kill()  # it may have garbled an answer
                return
            if call := self.calls.pop(answer.number, None):
                call.end(
                    Outcome(
                        not answer.has_failed, exit_text(int(answer.has_failed)), shown_line(answer.line)
                    ),
                    answer,
                )

    def kill(self) -> None:
        self.is_usable = False
        self._loop.forget(self._socket)
        if self._process.returncode is None:
            process_groups.send_signal(self.group, signal.SIGKILL)

    def reap(self) -> bool:
        """Fail the open calls and return True, if the process has exited."""
        status = self._process.poll()
        if status is None:
            return False
        if self._loop.is_watched(self._socket):
            self._read()
        self._output.drain()
        self.close()
        while self.calls:
            self.calls.popitem()[1].end(Outcome(False, exit_text(status), self._line))
        return True

    def close(self) -> None:
        self.kill()
        self._close_files()

    def _close_files(self) -> None:
        self._socket.close()
        self._output.close()


class ResidentCall(HookProcess):
    """One call to the process that `find_agent` returns. `on_answer` precedes `on_end`."""

    def __init__(
        self,
        find_agent: Callable[[], ResidentAgent],
        call: AgentCall,
        on_answer: Callable[[AgentAnswer], None],
        loop: Loop,
        on_line: Callable[[str], None],
        on_end: Callable[[Outcome], None],
        on_stuck: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(loop, on_line, on_end, on_stuck)
        self._find_agent = find_agent
        self._call = call
        self._on_answer = on_answer
        self._agent: ResidentAgent | None = None
        self._sent_ns: int | None = None

    def start(
        self,
        script: Sequence[str],
        environment: Mapping[str, str],
        document: HookInput | str,
        timeout_ns: int | None,
        on_spawn: Callable[[Group], None] | None = None,
    ) -> None:
        def begin() -> None:
            if self._is_finished:
                return
            try:
                agent = self._agent = self._find_agent()
            except OSError as error:
                self._fail(Outcome(False, f"cannot start: {reason(error)}", was_spawned=False))
                return
            agent.calls[self._call.number] = self
            (on_spawn or (lambda group: self.proceed()))(agent.group)

        self._set_timeout(timeout_ns)
        self._loop.after(0, begin)

    def proceed(self) -> None:
        if self._agent and self._sent_ns is None and not (self._is_finished or self._why):
            self._sent_ns = self._loop.now()
            self._agent.send(self._call)

    def end(self, outcome: Outcome, answer: AgentAnswer | None = None) -> None:
        self._mark_finished()
        if line := answer.line if answer else outcome.line:
            self._add_line(line)
        if answer:
            self._on_answer(answer)
        why = f", {self._why}" if self._why else ""
        self._on_end(outcome._replace(text=outcome.text + why, was_killed=bool(why)))

    def _terminate(self, why: str, grace_ns: int) -> None:
        if self._is_finished or self._why:
            return
        is_poll = self._call.verb == Verb.POSITION.value
        age_ns = self._loop.now() - (self._sent_ns or 0)
        if self._agent and self._sent_ns and not (is_poll and age_ns < POSITION_TIMEOUT_NS * 9 // 10):
            self._why = why
            self._agent.kill()
            return
        if self._agent:
            del self._agent.calls[self._call.number]
        self._fail(Outcome(False, f"not answered, {why}", was_killed=True))
