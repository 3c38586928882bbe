"""Runs the script of a hook or check: its launch, time limit and output, and how it ended.

`HookProcess` owns one process, its group and the pipe with its output. A hook has ended when its process has,
even if a background process still holds the pipe. `HookRunner` runs the hooks of one queue, one at a time;
guardian/node_hooks.py decides which hook is next, and whether a failed one runs again.

The process is a fork of the guardian, which checks the script, then executes or refuses it (`launch`).
Reading or executing a script can hang with its file system (a dead NFS server), so the guardian does neither:
`subprocess.Popen` would wait until the script is executed.
As in sh, exit status 126 means that the script was refused or is not executable, 127 that it was not found.
126 also means that the note which must be on disk before the script could not be written.
"""

from __future__ import annotations

import collections
import json
import logging
import os
import signal
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Callable, NamedTuple, NoReturn

from raftctl import ipc
from raftctl.base import process_groups
from raftctl.base.errors import RaftctlError, fault_text
from raftctl.base.files import reason, write_atomic
from raftctl.base.process_groups import Group, Termination
from raftctl.base.quantities import SECOND
from raftctl.config.keys import Hook, NodeConfig
from raftctl.guardian import files_others_can_write, script_interpreter
from raftctl.guardian.event_loop import Loop, Timer
from raftctl.guardian.hook_environment import document, variables
from raftctl.guardian.hook_output import Output, shown_line
from raftctl.guardian.node_reports import NodeContext
from raftctl.guardian.start_and_stop_services import ACTIONS, Due
from raftctl.hook_rules.health_verdict import Stuck
from raftctl.hook_rules.hook_order_and_retries import Facts

# The time between TERM and KILL for a hook, and for all else that the guardian ends gracefully.
GRACE_NS = 2_000_000_000

# --- the process

NOT_EXECUTABLE = 126
NOT_FOUND = 127
NO_NOTE = ("", "")
_AT_ONCE: Due = lambda: 0
_SIGNALS = signal.valid_signals()
# Python ignores these at its start; a script expects their default action.
_IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


def complain(text: str) -> None:
    """Write a line to standard error. After a fork, the lock of `sys.stderr` may be held for ever."""
    os.write(2, f"{text}\n".encode("utf-8", "backslashreplace"))


def write_note(path: str, text: str) -> int:
    """Write and sync a note of outgoing work; return 0, or 1 with a line on standard error."""
    try:
        write_atomic(path, text.encode("ascii"))
    except OSError as error:
        complain(f"{path}: {reason(error)}")
        return 1
    return 0


def launch(argv: Sequence[str], note: tuple[str, str] = NO_NOTE,
           may_begin: Callable[[], bool] = lambda: True, kill_at: Due = _AT_ONCE) -> int:
    """Execute the hook `argv` in this process; if that fails, print the reason and return an exit status.

    `note` is a path and a text. The text, with a line that names this process, is synced to that file before
    the script runs. `may_begin` is called last, because the steps before it may wait for a disk. Instead of a
    script, `argv` may begin with one of `start_and_stop_services.ACTIONS`, which is carried out here. An
    action that stops units polls `kill_at()`, and kills them at that time (ns of CLOCK_MONOTONIC).
    """
    (path, text), (script, *arguments) = note, argv
    own = process_groups.of(os.getpid())
    if path and write_note(path, f"{text}\n{own.number} {own.begun}\n"):
        return NOT_EXECUTABLE
    status, action = NOT_EXECUTABLE, ACTIONS.get(script)
    try:
        if os.geteuid() == 0 and not action:
            files_others_can_write.require_trusted_script(script, arguments, os.getuid())
        words = [] if action else script_interpreter.script_argv(script, arguments)
        if may_begin():
            if action:
                return action(arguments, complain, kill_at)
            os.execvp(words[0], words)
        complaint = "not run: the lease was over before it began"
    except FileNotFoundError as error:
        lacking = "it" if error.filename else "its interpreter"
        complaint, status = f"{lacking} does not exist", NOT_FOUND
    except script_interpreter.NoInterpreter as error:
        complaint, status = str(error), NOT_FOUND
    except (ValueError, RaftctlError) as error:
        complaint = str(error)
    except OSError as error:
        complaint = f"{error.filename or 'exec'}: {reason(error)}"
    complain(f"{script}: {complaint}")
    return status


def fork(act: Callable[[socket.socket], int], *, keeps_ignored: bool = False) -> tuple[int, socket.socket]:
    """Fork a process in a session of its own; return its id, and our end of a socket pair with it.

    The child calls `act` with its end of the socket, and exits with the status that `act` returns. Its
    signals have their default actions; with `keeps_ignored`, signals stay ignored or blocked if they were so
    when this process started. The child has none of our other threads, but may inherit locks that they held:
    `act` must not log, import or look up a name. Raises `OSError`. Main thread.
    """
    ignored = [number for number in _SIGNALS if signal.getsignal(number) == signal.SIG_IGN
               and number not in _IGNORED_BY_PYTHON]
    ours, theirs = socket.socketpair()
    # Signals stay blocked until the child has removed our handlers, so that no signal is lost.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        pid = os.fork()
        if not pid:
            ours.close()
            _run(act, theirs, *((before, ignored) if keeps_ignored else ((), ())))
    except BaseException:
        ours.close()
        raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        theirs.close()
    return pid, ours


def _run(act: Callable[[socket.socket], int], word: socket.socket, mask: Iterable[int], ignored: Iterable[int]
         ) -> NoReturn:
    """Run `act` in the child and exit. `mask`: the signals to block; `ignored`: those that stay ignored."""
    status = NOT_EXECUTABLE
    try:
        os.setsid()
        signal.set_wakeup_fd(-1)
        # An ignored signal stays ignored across exec, so a script would inherit what `nohup` has ignored.
        for number in _SIGNALS.difference(ignored):
            if signal.getsignal(number) not in (signal.SIG_DFL, None):
                # Ignoring a signal drops a pending one: it came before `setsid`, so it was for the guardian.
                signal.signal(number, signal.SIG_IGN)
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        status = act(word)
    except BaseException as fault:
        complain(fault_text(fault))
    finally:
        os._exit(status)


class Forked:
    """A child process that calls `act` and exits with the status that it returns, with the API of `Popen`.

    It inherits no descriptors but standard input and output. A fork costs a sixth of a new interpreter, which
    matters for each health check and before each `leader` hook.
    """

    def __init__(self, act: Callable[[], int], stdin: int, output: int) -> None:
        """Fork, and return once the child leads its group; raise `OSError`. See `fork` for what `act` may do.

        `stdin` and `output` are descriptors; `output` serves as standard output and standard error.
        """
        self.returncode: int | None = None

        def run(word: socket.socket) -> int:
            for ours, its in ((stdin, 0), (output, 1), (output, 2)):
                os.dup2(ours, its)
            os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
            return act()

        self.pid, ours = fork(run)
        with ours:
            # The stream ends when the child has closed inherited descriptors. Nothing before that can hang.
            ours.recv(1)

    def poll(self) -> int | None:
        """Return the exit status as `Popen.returncode` has it, None while the process runs."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode


# --- its time limit and end

# How long the rest of a process group may take to end after KILL, once its first process has ended.
_REST_LASTS_NS = 500_000_000
_OPEN_OUTPUTS_LIMIT = 16


class Outcome(NamedTuple):
    """How a hook ended. `text` is for people: `status 1`, `signal 9 (SIGKILL), time limit of 30 s`.

    `line` is the last line of its output, as `status` shows it. `has_begun` False: its process could not be
    created, as this host is out of memory, processes or descriptors.
    """

    succeeded: bool
    text: str
    line: str = ""
    has_begun: bool = True

    @property
    def full_text(self) -> str:
        """`text` and `line` in one."""
        return f"{self.text}: {self.line}" if self.line else self.text

    def as_report(self) -> dict[str, Any]:
        """Return the fields by which the node learns of a hook that has ended just now."""
        return {"at": time.time(), "status": self.text, "line": self.line}


def exit_text(returncode: int) -> str:
    """Return a `Popen.returncode` in words."""
    if returncode >= 0:
        return f"status {returncode}"
    names = {number.value: number.name for number in signal.Signals}
    return f"signal {-returncode} ({names.get(-returncode, '?')})"


class HookProcess:
    """One run of a hook script. `on_end` is called once, from the loop or `reap`, even if it can't start.

    `on_stuck` is called if the process survives KILL; then `on_end` may never be called. `line` is the last
    line of output so far, as in `Outcome`.
    """

    def __init__(self, loop: Loop, on_line: Callable[[str], None], on_end: Callable[[Outcome], None],
                 on_stuck: Callable[[], None] = lambda: None) -> None:
        self._loop, self._on_line, self._on_end, self._on_stuck = loop, on_line, on_end, on_stuck
        self._process: Forked | None = None
        self._limit = Timer()
        self._termination: Termination | None = None
        self._why = ""
        self._is_over = False
        self.output: Output | None = None
        self.line = ""

    def start(
        self, script: Sequence[str], environment: Mapping[str, str], told: Mapping[str, Any],
        timeout_ns: int | None, note: tuple[str, str] = NO_NOTE,
        may_begin: Callable[[], bool] = lambda: True, kill_at: Due = _AT_ONCE
    ) -> None:
        """Start `script` in a session of its own, with the JSON of `told` on standard input.

        With `timeout_ns` None the caller enforces the time limit. See `launch` for the remaining arguments.
        """
        def become() -> int:
            os.environ.clear()
            os.environ.update(environment)
            return launch(script, note, may_begin, kill_at)

        try:
            self._fork(become, json.dumps(told).encode("ascii") + b"\n")
        except OSError as error:
            self._is_over = True
            outcome = Outcome(False, f"can't be started: {reason(error)}", has_begun=False)
            self._loop.after(0, lambda: self._on_end(outcome))
            return
        if timeout_ns is not None:
            why = f"time limit of {timeout_ns / SECOND:g} s"
            self._limit = self._loop.after(timeout_ns, lambda: self.end(why))

    def _fork(self, become: Callable[[], int], told: bytes) -> None:
        # Standard input is a file in memory: a pipe could block the guardian.
        with open(os.memfd_create("raftctl-hook", os.MFD_CLOEXEC), "wb", buffering=0) as stdin:
            stdin.write(told)
            stdin.seek(0)
            reader, writer = os.pipe()
            self.output = Output(self._loop, reader, self._hear)
            try:
                self._process = Forked(become, stdin.fileno(), writer)
            finally:
                os.close(writer)

    def _hear(self, line: str) -> None:
        self.line = shown_line(line) or self.line
        self._on_line(line)

    @property
    def pid(self) -> int | None:
        """The id of the process, which is also that of its group; None: it could not be started."""
        return self._process.pid if self._process else None

    def end(self, why: str) -> None:
        """Send TERM to the group, and KILL 2 s later; `why` is added to the outcome. Idempotent."""
        self._terminate(why, GRACE_NS)

    def kill(self, why: str) -> None:
        """Send KILL to the group at once."""
        self._terminate(why, 0)

    def _terminate(self, why: str, grace_ns: int) -> None:
        if self._is_over:
            return
        if self._termination:
            self._termination.kill_within(grace_ns)
            return
        self._why = why
        self._termination = Termination(self._loop, Group(self.pid, 0), grace_ns, self._end_of_group,
                                        self._report_stuck)

    def reap(self) -> None:
        """After SIGCHLD: handle the end of the process, if it has ended. Reaps no other process."""
        process = self._process
        if process is None or process.returncode is not None or process.poll() is None or self._is_over:
            return
        if self._termination is None:
            self._finish()
            return
        # The rest of the group may also live until KILL.
        self._loop.at(self._termination.kill_at + _REST_LASTS_NS, self._leave_rest)
        self._termination.look()

    def _end_of_group(self) -> None:
        # A debugger that traces the process reaps it first; SIGCHLD for the guardian comes after that.
        if self._process.poll() is not None:
            self._finish()

    def _leave_rest(self) -> None:
        if not self._is_over:
            self._hear(f"process group {self.pid} has members left after KILL "
                       "(they wait for a disk or a network file system?)")
            self._finish()

    def _report_stuck(self, why: str) -> None:
        self._hear(f"process {self.pid} {why}")
        self._on_stuck()

    def _finish(self) -> None:
        self._settle()
        self.output.drain()
        status = self._process.returncode
        text = exit_text(status) + (f", {self._why}" if self._why else "")
        self._on_end(Outcome(status == 0 and not self._why, text, self.line))

    def _settle(self) -> None:
        self._is_over = True
        self._limit.cancel()
        if self._termination:
            self._termination.cancel()

    def abandon(self) -> None:
        """Kill the group without any callback, because the guardian ends."""
        if not self._is_over and self._process:
            self._settle()
            process_groups.end(Group(self.pid, 0), signal.SIGKILL)


class HookRunner:
    """Runs the hooks of one queue, for the guardian's thread. Each `run` later causes one `on_end`."""

    process_type = HookProcess

    def __init__(self, context: NodeContext, node: NodeConfig, queue: str, on_end: Callable[[Outcome], None],
                 *, is_work: bool = False) -> None:
        """`queue` is its name in `RunningGroups`; `is_work`: its hooks are outgoing work (P6)."""
        self._context, self._queue, self._on_end, self._is_work = context, queue, on_end, is_work
        self._address, self._config = str(node.address), node.path
        self._event = ""
        self._process: HookProcess | None = None
        # Pipes of hooks that have ended: background processes may still write to them.
        self._open_outputs: collections.deque[Output] = collections.deque()
        self.failures: dict[str, int] = {}        # event → how often its hook failed
        self.stuck: Stuck | None = None           # set while a hook survives KILL

    def run(self, event: str, facts: Facts, hook: Hook, attempt: int, note: tuple[str, str] = NO_NOTE,
            may_begin: Callable[[], bool] = lambda: True, kill_at: Due = _AT_ONCE) -> None:
        """Run `hook` for `event`, with `facts`. See `launch` for `note` and the rest."""
        self._event = event
        again = f", try {attempt}" if attempt > 1 else ""
        self._log_event(f"begins, term {facts.term}: {facts.reason or facts.state}{again}")
        told = document(event, self._address, self._config, facts)
        # A line from a background process of this hook may come while the next one runs.
        self._process = self.process_type(
            self._context.loop, lambda line: self._context.log.info("[Event: %s] %s", event, line),
            self._ended, self._report_stuck)
        self._process.start(hook.argv, variables(os.environ, told), told, hook.timeout_ns, note, may_begin,
                            kill_at)
        self._context.groups.name(self._queue, self._process.pid, is_work=self._is_work)

    def _log_event(self, text: str, level: int = logging.INFO) -> None:
        self._context.log.log(level, "[Event: %s] %s", self._event, text)

    def _report_stuck(self) -> None:
        self.stuck = Stuck(f"its {self._event} hook does not end after KILL", time.time())
        self._context.reports.send_soon(ipc.CHECK)

    def _ended(self, outcome: Outcome) -> None:
        output, self._process = self._process.output, None
        self._keep_open(output)
        self._context.groups.name(self._queue, None, is_work=self._is_work)
        if self.stuck:
            self.stuck = None
            self._context.reports.send_soon(ipc.CHECK)
        if outcome.succeeded:
            self._log_event(f"ended: {outcome.text}")
        else:
            self._log_event(f"failed: {outcome.text}", logging.ERROR)
        self._on_end(outcome)

    def _keep_open(self, output: Output | None) -> None:
        outputs = (*self._open_outputs, output)
        self._open_outputs = collections.deque(each for each in outputs if each and each.is_open)
        if len(self._open_outputs) > _OPEN_OUTPUTS_LIMIT:
            self._open_outputs.popleft().close()

    def count_failure(self) -> None:
        """Count a failure of the last hook. The caller leaves out hooks that it has ended itself."""
        self.failures[self._event] = self.failures.get(self._event, 0) + 1
        self._context.reports.send_soon(ipc.HOOKS)

    def end(self, why: str) -> None:
        """Send TERM to the running hook, then KILL; `on_end` is still called."""
        if self._process:
            self._process.end(why)

    def kill(self, why: str) -> None:
        """Send KILL to the running hook at once; `on_end` is still called."""
        if self._process:
            self._process.kill(why)

    def reap(self) -> None:
        """After SIGCHLD: handle the end of the hook, if it has ended."""
        if self._process:
            self._process.reap()

    def close(self) -> None:
        """Kill the running hook and close all pipes; `on_end` is not called any more."""
        self._on_end = lambda outcome: None
        if self._process:
            self._process.abandon()
        for output in self._open_outputs:
            output.close()
