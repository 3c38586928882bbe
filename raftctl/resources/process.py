"""Runs a script and handles its timeout, output and exit status.

The supervisor's main thread must not read or execute a script, because its file system may hang. So a thread
checks the script, and `subprocess` starts only /bin/sh, which waits at a *gate* and then executes the script.
The gate also lets the caller journal the process group, and check the lease, before anything runs.

A script has finished when its process has, even if a background process still holds its output open. As in
sh, exit status 126 means that the script was refused or is not executable, and 127 that it was not found.
"""

from __future__ import annotations

import collections
import contextlib
import json
import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Callable, NamedTuple

from raftctl import ipc
from raftctl.config import interpreter, permissions
from raftctl.failover.model import Script
from raftctl.failover.notify.events import Facts, HookInput
from raftctl.resources.context import NodeContext
from raftctl.resources.environment import hook_environment, hook_input
from raftctl.resources.output import Output, ProgramOutput, shown_line
from raftctl.util import codec, process_groups
from raftctl.util.errors import RaftctlError
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.fs import reason
from raftctl.util.process_groups import Termination
from raftctl.util.process_id import Group
from raftctl.util.quantities import SECOND, render_duration

# The time between SIGTERM and SIGKILL for hooks and everything else that the supervisor terminates.
GRACE_NS = 2_000_000_000

NOT_EXECUTABLE = 126
NOT_FOUND = 127
# sh reads a pipe byte by byte, so whatever follows the first line remains for the script. If the supervisor
# dies first, the pipe is closed and nothing runs.
_GATE = ("/bin/sh", "-c", f'read -r _ || exit {NOT_EXECUTABLE}; exec "$@"', "raftctl")
# Limits the threads that check one command. The limit is per command line, so that a health check on a hung
# file system cannot keep the `follower` hook from starting, even if both start with `sh`.
_RESOLVERS: dict[tuple[str, ...], threading.Semaphore] = collections.defaultdict(
    lambda: threading.Semaphore(32)
)


class Resolved(NamedTuple):
    """The command that runs a script; or, if `argv` is empty, the exit status and message of its refusal."""

    argv: tuple[str, ...]
    status: int = 0
    error: str = ""


def resolve(argv: Sequence[str]) -> Resolved:
    """Check a script's permissions and find its interpreter. May block on the script's file system."""
    script, *arguments = argv
    status = NOT_EXECUTABLE
    try:
        if os.geteuid() == 0:
            permissions.require_trusted_script(script, arguments, os.getuid())
        return Resolved(tuple(interpreter.script_argv(script, arguments)))
    except FileNotFoundError as error:
        message = f"{'it' if error.filename else 'its interpreter'} does not exist"
        status = NOT_FOUND
    except interpreter.NoInterpreter as error:
        message = str(error)
        status = NOT_FOUND
    except (ValueError, RaftctlError) as error:
        message = str(error)
    except OSError as error:
        message = f"{error.filename or 'exec'}: {reason(error)}"
    return Resolved((), status, f"{script}: {message}".replace(script, _without_arguments(script)))


def _without_arguments(script: str) -> str:
    """Cut a command line that was mistaken for a path, because clients see the error but not the file."""
    existing = script
    while existing and not os.path.lexists(existing):
        existing = existing.rpartition("/")[0]
    space = script.find(" ", len(existing))
    return script if space < 0 else f"{script[:space]} ..."


def _resolve_and_release(argv: Sequence[str], slots: threading.Semaphore) -> Resolved:
    try:
        return resolve(argv)
    finally:
        slots.release()


# How long the rest of a process group may take to exit after SIGKILL, once its leader has exited.
_GROUP_EXIT_NS = 500_000_000
_OPEN_OUTPUTS_LIMIT = 16


class Outcome(NamedTuple):
    """The result of a hook. `text` is for display: `status 1`, `signal 9 (SIGKILL), timed out after 30 s`.

    `line` is its last line of output, as shown by `status`. `was_spawned` is False if the process could not
    be created, because the host is out of memory, processes or descriptors. `was_killed`: it did not end by
    itself, as after its timeout.
    """

    succeeded: bool
    text: str
    line: str = ""
    was_spawned: bool = True
    was_killed: bool = False

    @property
    def full_text(self) -> str:
        """`text` followed by `line`."""
        return f"{self.text}: {self.line}" if self.line else self.text

    def as_result(self, hook: str) -> ipc.HookResult:
        """Return the report for the node about `hook`, which has just exited."""
        return ipc.HookResult(hook, time.time(), self.text, self.line)


def exit_text(returncode: int) -> str:
    """Describe a `Popen.returncode`."""
    if returncode >= 0:
        return f"status {returncode}"
    names = {number.value: number.name for number in signal.Signals}
    return f"signal {-returncode} ({names.get(-returncode, '?')})"


class HookProcess:
    """One run of a script or program. Runs on the event loop.

    `on_end` is called once, from the loop or `reap`, even if the script cannot start. `on_stuck` is called if
    the process survives SIGKILL; `on_end` may then never follow. `line` is the last line of output so far.
    """

    def __init__(
        self,
        loop: Loop,
        on_line: Callable[[str], None],
        on_end: Callable[[Outcome], None],
        on_stuck: Callable[[], None] = lambda: None,
    ) -> None:
        self._loop = loop
        self._on_line = on_line
        self._on_end = on_end
        self._on_stuck = on_stuck
        self._process: subprocess.Popen[bytes] | None = None
        self._input = b""
        self._timeout = Timer()
        self._termination: Termination | None = None
        self._why = ""
        self._is_finished = False
        self.output: Output | None = None
        self.line = ""

    def start(
        self,
        script: Sequence[str],
        environment: Mapping[str, str],
        document: HookInput | str,
        timeout_ns: int | None,
        on_spawn: Callable[[Group], None] | None = None,
    ) -> None:
        """Start `script` in its own session, with `document` on standard input: as JSON, or as UTF-8 text.

        If `on_spawn` is given, it receives the new process group, and the script runs only after `proceed`.
        If `timeout_ns` is None, the caller enforces the timeout.
        """

        def spawn(resolved: Resolved) -> None:
            if self._is_finished:
                return
            if not resolved.argv:
                self._add_line(resolved.error)
                self._fail(Outcome(False, exit_text(resolved.status), self.line))
            elif self._spawn(resolved.argv, environment, Output):
                (on_spawn or (lambda group: self.proceed()))(process_groups.of(self.pid or 0))

        text = document if isinstance(document, str) else json.dumps(codec.encode(document)) + "\n"
        self._input = text.encode()
        self._set_timeout(timeout_ns)
        slots = _RESOLVERS[tuple(script)]
        if not slots.acquire(blocking=False):
            self._fail(Outcome(False, "cannot start: its file system is hung", was_spawned=False))
            return
        self._loop.in_thread("script", lambda: _resolve_and_release(script, slots), spawn)

    def start_program(
        self, argv: Sequence[str], environment: Mapping[str, str], timeout_ns: int | None
    ) -> None:
        """Run a system program from the PATH at once, without the checks and limits of a user's script."""
        self._set_timeout(timeout_ns)
        if self._spawn(argv, environment, ProgramOutput):
            self.proceed()

    def proceed(self) -> None:
        """Open the gate, unless the process is being terminated."""
        gate = self._process.stdin if self._process else None
        if gate and not gate.closed and not self._termination:
            # The input is smaller than the pipe's buffer. If the shell has died, `reap` reports it.
            with gate, contextlib.suppress(BrokenPipeError):
                os.set_blocking(gate.fileno(), False)
                gate.write(b"\n" + self._input)

    def _set_timeout(self, timeout_ns: int | None) -> None:
        if timeout_ns is not None:
            why = f"timed out after {timeout_ns / SECOND:g} s"
            self._timeout = self._loop.after(timeout_ns, lambda: self.terminate(why))

    def _spawn(self, argv: Sequence[str], environment: Mapping[str, str], output_type: type[Output]) -> bool:
        try:
            reader, writer = os.pipe()
            self.output = output_type(self._loop, reader, self._add_line)
            try:
                self._process = subprocess.Popen(
                    [*_GATE, *argv],
                    stdin=subprocess.PIPE,
                    stdout=writer,
                    stderr=writer,
                    env=environment,
                    bufsize=0,
                    start_new_session=True,
                )
            finally:
                os.close(writer)
        except OSError as error:
            self._fail(Outcome(False, f"cannot start: {reason(error)}", was_spawned=False))
        except ValueError as error:  # an argument contains NUL, or the locale cannot encode it
            self._add_line(f"{argv[0]}: {error}")
            self._fail(Outcome(False, exit_text(NOT_EXECUTABLE), self.line))
        return self._process is not None

    def _fail(self, outcome: Outcome) -> None:
        self._mark_finished()
        if self.output:
            self.output.close()
        self._loop.after(0, lambda: self._on_end(outcome))

    def _add_line(self, line: str) -> None:
        self.line = shown_line(line) or self.line
        self._on_line(line)

    @property
    def pid(self) -> int | None:
        """The pid, which is also the process group ID, or None if there is no process."""
        return self._process.pid if self._process else None

    def terminate(self, why: str) -> None:
        """Send SIGTERM to the group, and SIGKILL 2 s later. `why` is added to the outcome. Idempotent."""
        self._terminate(why, GRACE_NS)

    def kill(self, why: str) -> None:
        """Send SIGKILL to the group immediately."""
        self._terminate(why, 0)

    def _terminate(self, why: str, grace_ns: int) -> None:
        if self._is_finished:
            return
        if self._process is None:
            self._fail(Outcome(False, f"not started, {why}", was_killed=True))
            return
        if self._termination:
            self._termination.kill_within(grace_ns)
            return
        self._why = why
        self._termination = Termination(
            self._loop, Group(self._process.pid, 0), grace_ns, self._finish_if_exited, self._report_stuck
        )

    def reap(self) -> None:
        """Collect the process after SIGCHLD, if it has exited. Reaps no other process."""
        process = self._process
        if process is None or process.returncode is not None or process.poll() is None or self._is_finished:
            return
        if self._termination is None:
            self._finish_if_exited()
            return
        # The rest of the group gets the same grace period.
        self._loop.at(self._termination.kill_at + _GROUP_EXIT_NS, self._abandon_rest)
        self._termination.poll()

    def _abandon_rest(self) -> None:
        if not self._is_finished:
            self._add_line(
                f"process group {self.pid} still has members after SIGKILL "
                "(are they waiting for a disk or a network file system?)"
            )
            self._finish_if_exited()

    def _report_stuck(self, why: str) -> None:
        self._add_line(f"process {self.pid} {why}")
        self._on_stuck()

    def _finish_if_exited(self) -> None:
        # A debugger that traces the process reaps it first, so its group can be empty before SIGCHLD arrives.
        status = self._process.poll() if self._process else None
        if status is None:
            return
        self._mark_finished()
        if self.output:
            self.output.drain()
        text = exit_text(status) + (f", {self._why}" if self._why else "")
        self._on_end(Outcome(status == 0 and not self._why, text, self.line, was_killed=bool(self._why)))

    def _mark_finished(self) -> None:
        self._is_finished = True
        self._timeout.cancel()
        if self._process and self._process.stdin:
            self._process.stdin.close()
        if self._termination:
            self._termination.cancel()

    def abandon(self) -> None:
        """Kill the group without any callback, because the supervisor is exiting."""
        if not self._is_finished and self._process:
            process_groups.send_signal(Group(self._process.pid, 0), signal.SIGKILL)
        self._mark_finished()


class HookRunner:
    """Runs the hooks of one queue on the event loop. Each `run` results in one call to `on_end`."""

    process_type = HookProcess

    def __init__(
        self,
        context: NodeContext,
        queue: str,
        on_end: Callable[[Outcome], None],
        on_stuck: Callable[[], None] = lambda: None,
        *,
        is_resource: bool = False,
    ) -> None:
        """`queue` is its name in `RunningGroups`. With `is_resource`, the next leader waits for it (P6)."""
        self._context = context
        self._queue = queue
        self._is_resource = is_resource
        self._on_end = on_end
        self._on_stuck = on_stuck
        self._event = ""
        self._process: HookProcess | None = None
        # Pipes of finished hooks, to which background processes may still write.
        self._open_outputs: collections.deque[Output] = collections.deque()

    def run(
        self,
        event: str,
        facts: Facts,
        script: Script,
        attempt: int,
        on_spawn: Callable[[Group], None] | None = None,
    ) -> None:
        """Run `script` for `event`. With `on_spawn`, it waits at its gate until `proceed` is called."""
        retry = f", attempt {attempt}" if attempt > 1 else ""
        why = f"term {facts.term}: {facts.reason or facts.state}{retry}"
        config = self._context.config
        document = hook_input(event, str(config.address), config.path, facts)
        self.start(event, script, hook_environment(os.environ, document), document, why, on_spawn)

    def start(
        self,
        event: str,
        script: Script,
        environment: Mapping[str, str],
        document: HookInput | str,
        why: str,
        on_spawn: Callable[[Group], None] | None = None,
        make_process: Callable[..., HookProcess] | None = None,
    ) -> None:
        """Like `run`, with any input; see `HookProcess.start`. `why` is logged."""

        def spawned(group: Group) -> None:
            self._context.groups.register(self._queue, group.number, is_resource=self._is_resource)
            if on_spawn:
                on_spawn(group)
            else:
                self.proceed()

        self._event = event
        self._log_event(f"starting, {why}")
        # A background process of this hook may print a line while the next hook runs.
        self._process = (make_process or self.process_type)(
            self._context.loop,
            lambda line: self._context.log.info("[Event: %s] %s", event, line),
            self._finished,
            self._on_stuck,
        )
        self._process.start(script.argv, environment, document, script.timeout_ns, spawned)

    @property
    def line(self) -> str:
        """The last line that the running script has printed so far."""
        return self._process.line if self._process else ""

    def proceed(self) -> None:
        """Open the gate of the waiting script."""
        if self._process:
            self._process.proceed()

    def _log_event(self, text: str, level: int = logging.INFO) -> None:
        self._context.log.log(level, "[Event: %s] %s", self._event, text)

    def _finished(self, outcome: Outcome) -> None:
        process = self._process
        self._process = None
        self._keep_open(process.output if process else None)
        self._context.groups.register(self._queue, None, is_resource=self._is_resource)
        if outcome.succeeded:
            self._log_event(f"finished: {outcome.text}")
        else:
            self._log_event(f"failed: {outcome.text}", logging.ERROR)
        self._on_end(outcome)

    def _keep_open(self, output: Output | None) -> None:
        outputs = (*self._open_outputs, output)
        self._open_outputs = collections.deque(each for each in outputs if each and each.is_open)
        if len(self._open_outputs) > _OPEN_OUTPUTS_LIMIT:
            self._open_outputs.popleft().close()

    def count_failure(self) -> None:
        """Count a failure of the last hook. Not for a hook that raftctl terminated on purpose."""
        failures = self._context.hook_failures
        failures[self._event] = failures.get(self._event, 0) + 1
        self._context.reports.send_soon(ipc.HookReport)

    def terminate(self, why: str) -> None:
        """Send SIGTERM to the running hook, then SIGKILL. `on_end` is still called."""
        if self._process:
            self._process.terminate(why)

    def kill(self, why: str) -> None:
        """Send SIGKILL to the running hook immediately. `on_end` is still called."""
        if self._process:
            self._process.kill(why)

    def reap(self) -> None:
        """Collect the hook's process after SIGCHLD."""
        if self._process:
            self._process.reap()

    def close(self) -> None:
        """Kill the running hook and close all pipes, without calling `on_end`."""
        self._on_end = lambda outcome: None
        if self._process:
            self._process.abandon()
        for output in self._open_outputs:
            output.close()


def run_to_end(
    hook: Script,
    environment: dict[str, str],
    document: HookInput | str,
    on_output: Callable[[str], None] = lambda line: None,
    *,
    is_check: bool = False,
) -> Outcome:
    """Run a script in a command's main thread. Ctrl-C terminates it like a timeout; a second one kills it.

    A check is killed at its timeout, without a grace period.
    """
    loop = Loop()
    outcomes: list[Outcome] = []
    interrupts: list[int] = []
    process = HookProcess(loop, on_output, outcomes.append)

    def receive(number: int) -> None:
        if number == signal.SIGCHLD:
            process.reap()
            return
        interrupts.append(number)
        stop = process.terminate if len(interrupts) == 1 else process.kill
        stop(signal.Signals(number).name)

    loop.on_signal = receive
    loop.catch((signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    limit = f"timed out after {render_duration(hook.timeout_ns)}"
    try:
        if is_check:
            loop.after(hook.timeout_ns, lambda: process.kill(limit))
        process.start(hook.argv, environment, document, None if is_check else hook.timeout_ns)
        loop.run(lambda: bool(outcomes))
    finally:
        process.abandon()
        loop.close()
    return outcomes[0]
