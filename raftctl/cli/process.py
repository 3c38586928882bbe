"""The process that `lead`, `lock` and `watch` run CMD in: starting it, signaling it and waiting for it.

CMD leads its own session, so that its processes can be found even if they start new groups. It can still read
a terminal on standard input, whereas a background group in our session would be stopped by SIGTTIN. The
terminal's signals reach only our process, which forwards them.

CMD is not reaped while its session is in use: the zombie keeps the kernel from reusing its ID.
Main thread only.
"""

from __future__ import annotations

import contextlib
import errno
import json
import math
import os
import select
import signal
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Callable

from raftctl.cli import output
from raftctl.util import process_groups
from raftctl.util.exit_status import CANNOT_EXECUTE, COMMAND_NOT_FOUND, INTERRUPTED
from raftctl.util.fork import fork
from raftctl.util.fs import reason

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike
    from typing_extensions import Self

# A shell acts on these only after its current step has exited, so that step must get them too.
_GROUP_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
EXIT_SIGNALS = (*_GROUP_SIGNALS, signal.SIGHUP)
FORWARDED_SIGNALS = (*EXIT_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)

_READY = b"."
_FIRST_POLL_S = 0.005
_MAX_POLL_S = 0.5
# A shorter wait for the rest of the session is not reported: cron would mail the message.
_REPORT_AFTER_S = 5.0
_MAX_REPORTED = 5


class Prefork:
    """The process that becomes CMD. It is forked in advance, and executes CMD after `release`.

    By the time the constructor returns, it is the leader of its own session and process group, `pid`. If its
    parent dies before `release`, it exits without executing anything. The parent must be single-threaded.
    """

    def __init__(self, argv: Sequence[str], to_close: Iterable[int] = (), *, stdin: int = 0) -> None:
        """Fork. The child inherits all descriptors except those in `to_close`. Raises `OSError`."""
        # If SIGCHLD is ignored, the kernel reaps children itself: the status is lost, and the pid reused.
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

        def wait_and_exec(channel: socket.socket) -> int:
            os.dup2(stdin, 0)
            for descriptor in to_close:
                os.close(descriptor)
            channel.send(_READY)
            text = _read_environment(channel)
            return _exec_command(argv, json.loads(text)) if text else CANNOT_EXECUTE

        self._is_interrupted = False
        self._held_signals: set[int] = set()
        self.pid, self._channel = fork(wait_and_exec, keep_ignored=True)
        # Wait until the child has created its session or died.
        self._channel.recv(len(_READY))

    def release(self, environment: Mapping[str, str]) -> None:
        """Let the process execute CMD with `environment`, unless it has already been terminated."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._channel.sendall(json.dumps(dict(environment)).encode("ascii") + b"\n", socket.MSG_NOSIGNAL)
        self._channel.close()

    def has_exited(self) -> bool:
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def forward(self, number: int) -> None:
        """Send SIGINT, SIGQUIT or SIGTERM to the process group, or any other signal to CMD alone."""
        if number == signal.SIGINT and self.has_exited():
            # CMD can no longer report the interruption, and its 0 would let a calling script continue.
            self._is_interrupted = True
        if number in _GROUP_SIGNALS:
            process_groups.signal_groups([self.pid], number)
            self._held_signals.add(number)
        else:
            with contextlib.suppress(PermissionError):  # CMD has become another user
                os.kill(self.pid, number)

    def signal_other_groups(self) -> None:
        """Send the rest of the session the signals that CMD's group has had. Call it once CMD has exited.

        Until then, CMD may be stopping its workers in its own order.
        """
        while self._held_signals:
            others = [group for group in process_groups.session_groups(self.pid) if group != self.pid]
            process_groups.signal_groups(others, self._held_signals.pop())

    def exit_status(self) -> int:
        """Wait for the process to exit, and return its status as a shell would report it."""
        found = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        if found is None:
            raise AssertionError("waitid returned without a child")
        if self._is_interrupted:
            return INTERRUPTED
        return found.si_status if found.si_code == os.CLD_EXITED else 128 + found.si_status

    def reap(self) -> int:
        """Return `exit_status`, and give up the pid. Call this last."""
        status = self.exit_status()
        os.waitpid(self.pid, 0)
        self._channel.close()
        return status


class Waiter:
    """Waits for a command. As a context manager, it forwards the signals `numbers` to the command.

    They are forwarded even while the caller blocks elsewhere, except those that nohup or the like has
    ignored. `received` is the latest one, or 0. `hint` is appended to the message about a long wait.
    `on_wake` is called after each signal, including SIGCHLD.
    """

    def __init__(
        self,
        command: Prefork,
        numbers: Iterable[int],
        hint: str = "",
        on_wake: Callable[[], None] = lambda: None,
    ) -> None:
        """Raises `OSError`."""
        self._command = command
        self._numbers = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
        self._hint = hint
        self._on_wake = on_wake
        self.received = 0
        self._poll_s = _FIRST_POLL_S
        self._report_at_s: float | None = None
        self._cleanup = contextlib.ExitStack()
        # Python runs handlers between bytecodes, so a signal just before `select` would not end it otherwise.
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_out.setblocking(False)

    def __enter__(self) -> Self:
        undo = self._cleanup.callback
        undo(self._wake_in.close)
        undo(self._wake_out.close)
        undo(signal.set_wakeup_fd, signal.set_wakeup_fd(self._wake_out.fileno(), warn_on_full_buffer=False))
        undo(signal.signal, signal.SIGCHLD, signal.signal(signal.SIGCHLD, lambda number, frame: None))
        undo(
            signal.pthread_sigmask,
            signal.SIG_SETMASK,
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD]),
        )
        for number in self._numbers:
            undo(signal.signal, number, signal.signal(number, self._forward))
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _forward(self, number: int, frame: object) -> None:
        self.received = number
        self._command.forward(number)

    def wait_for_command(self) -> None:
        """Wait until CMD itself has exited."""
        while not self._command.has_exited():
            self._sleep(math.inf)

    def wait_for_session(self, timeout_s: float = math.inf, *others: FileDescriptorLike) -> bool:
        """Wait until the session is empty or one of `others` is readable. Return False on timeout."""
        end_s = time.monotonic() + timeout_s
        while True:
            pause_s = math.inf
            if self._command.has_exited():
                self._command.signal_other_groups()
                if not process_groups.is_alive(self._command.pid):
                    return True
                self._report_long_wait()
                # No event signals an empty session.
                pause_s = self._poll_s
                self._poll_s = min(2 * self._poll_s, _MAX_POLL_S)
            left_s = end_s - time.monotonic()
            if left_s <= 0:
                return False
            if self._sleep(min(pause_s, left_s), *others):
                return True

    def _sleep(self, span_s: float, *others: FileDescriptorLike) -> bool:
        """Sleep for `span_s`, or until a signal arrives. Return True if one of `others` is readable."""
        ready = select.select([self._wake_in, *others], [], [], None if span_s == math.inf else span_s)[0]
        if self._wake_in in ready:
            self._wake_in.recv(4096)
            self._on_wake()
        return any(other in ready for other in others)

    def _report_long_wait(self) -> None:
        if self._report_at_s is None:
            self._report_at_s = time.monotonic() + _REPORT_AFTER_S
        elif time.monotonic() >= self._report_at_s and (found := process_groups.members(self._command.pid)):
            self._report_at_s = math.inf
            names = [f"{name} (pid {pid})" for pid, name in found.items()]
            more = f" and {len(names) - _MAX_REPORTED} more" if len(names) > _MAX_REPORTED else ""
            text = f"CMD has exited; waiting for {', '.join(names[:_MAX_REPORTED])}{more}"
            output.report(f"{text}; {self._hint}" if self._hint else text)


def _read_environment(channel: socket.socket) -> bytes:
    """Return the line that `release` sends, b"" if the parent has died before it was complete."""
    found = b""
    while not found.endswith(b"\n"):
        data = channel.recv(65536)
        if not data:
            return b""
        found += data
    return found


def _exec_command(argv: Sequence[str], environment: dict[str, str]) -> int:
    """Execute `argv`; if that fails, report the reason and return the exit status."""
    try:
        os.execvpe(argv[0], list(argv), environment)
    except (OSError, ValueError) as error:
        number = getattr(error, "errno", 0)
        why = reason(error) if isinstance(error, OSError) else error
        if number == errno.ENOENT and "/" in argv[0] and os.path.exists(argv[0]):
            why = "the interpreter in its #! line does not exist"
        output.report(f"{argv[0]}: {why}")
        return COMMAND_NOT_FOUND if number in (errno.ENOENT, errno.ENOTDIR) else CANNOT_EXECUTE
