"""The helper process of `lead` and `lock`, which is the parent of CMD and adopts its orphaned descendants.

    lead or lock  ->  helper  ->  CMD  ->  descendants

Both are child subreapers, so the descendants can be found if either is killed (`raftctl.util.descendants`).
The helper terminates CMD when its channel closes, and `lead` or `lock` does so when the helper dies.
Main thread only.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Iterator
from typing import Callable

from raftctl.cli import output
from raftctl.cli.process import FORWARDED_SIGNALS
from raftctl.util import linux, process_groups
from raftctl.util.descendants import Descendants, reap_orphans, reaper_name
from raftctl.util.event_loop import Loop
from raftctl.util.fork import fork
from raftctl.util.fs import reason
from raftctl.util.process_groups import Termination
from raftctl.util.process_id import Group

_REAP_EVERY_NS = 10_000_000


class Reaper:
    """The handle of the helper process `pid`. This process is a subreaper until `close`."""

    def __init__(self, role: str, main: Callable[[socket.socket], int]) -> None:
        """Fork a helper that is named after `role`, and runs `main` with its channel. Raises `OSError`."""
        name = reaper_name(role, os.getpid())
        self._can_adopt = True
        try:
            linux.set_child_subreaper(enabled=True)
        except OSError as error:
            self._can_adopt = False
            output.report(f"cannot track processes that leave the session of CMD: {reason(error)}")

        def run(channel: socket.socket) -> int:
            # Stopping a service signals the helper together with its parent, which forwards the signal.
            # Unlike SIG_IGN, a handler is not passed on to CMD.
            for number in (*FORWARDED_SIGNALS, signal.SIGPIPE, signal.SIGXFSZ):
                if signal.getsignal(number) != signal.SIG_IGN:
                    signal.signal(number, lambda number, frame: None)
            if self._can_adopt:
                linux.set_child_subreaper(enabled=True)
                linux.set_process_name(name)
            return main(channel)

        # If SIGCHLD is ignored, the kernel reaps children itself: the status is lost, and the pid reused.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        try:
            self.pid, self.channel = fork(run, keep_ignored=True)
        except OSError:
            self._stop_adopting()
            raise

    def send(self, message: bytes) -> None:
        """Send the helper a short message without blocking, unless it has died."""
        with contextlib.suppress(OSError):
            self.channel.send(message, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    @contextlib.contextmanager
    def forwarding(self, encode: Callable[[int], bytes]) -> Iterator[None]:
        """Send the helper `encode(number)` for each signal, except those that nohup or the like ignores."""
        with contextlib.ExitStack() as undo:
            for number in FORWARDED_SIGNALS:
                if signal.getsignal(number) != signal.SIG_IGN:
                    previous = signal.signal(number, lambda number, frame: self.send(encode(number)))
                    undo.callback(signal.signal, number, previous)
            yield

    def resume(self) -> None:
        """Continue the helper if it is stopped."""
        os.kill(self.pid, signal.SIGCONT)

    def wait(self) -> int | None:
        """Wait for the helper to exit, without reaping it. Return its status, or None if it was killed."""
        while True:
            found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
            if found is None:
                raise AssertionError("waitid returned without a child")
            if found.si_pid != self.pid:
                os.waitpid(found.si_pid, os.WNOHANG | os.WUNTRACED)
            elif found.si_code == os.CLD_STOPPED:
                self.resume()
            else:
                return found.si_status if found.si_code == os.CLD_EXITED else None

    def close(self) -> None:
        """Reap the helper, which must have exited."""
        self.channel.close()
        with contextlib.suppress(ChildProcessError):  # `terminate` has reaped it
            os.waitpid(self.pid, 0)
        self._stop_adopting()

    def _stop_adopting(self) -> None:
        if self._can_adopt:
            linux.set_child_subreaper(enabled=False)


def terminate(group: Group, grace_ns: int, *, is_signaled: bool = False) -> str:
    """Terminate the session of `group`, and the descendants that this process has gained since it started.

    The group's leader is not reaped. For `is_signaled`, see `Termination`. Return "", or why a process is
    left. Other events have to wait.
    """
    results: list[str] = []
    with contextlib.closing(Loop()) as loop:

        def reap() -> None:
            reap_orphans(group.number)
            loop.after(_REAP_EVERY_NS, reap)

        reap()
        Termination(
            loop,
            group,
            grace_ns,
            lambda: results.append(""),
            results.append,
            with_session=True,
            detached=Descendants([process_groups.of(os.getpid())], group.start_ticks),
            is_signaled=is_signaled,
        ).poll()
        loop.run(lambda: bool(results))
    reap_orphans(group.number)
    return results[0]
