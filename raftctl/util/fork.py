"""Forks a child that keeps running Python code: the VIP process, a helper, or a command before exec."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterable
from typing import Callable, NoReturn

from raftctl.util.errors import describe_crash

_CRASHED = 126
_SIGNALS = signal.valid_signals()
# Python ignores these at startup; other programs expect their default action.
_IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


def fork(
    child_main: Callable[[socket.socket], int], *, keep_ignored: bool = False
) -> tuple[int, socket.socket]:
    """Fork a child in a new session. Return its pid and the parent's end of a socket pair.

    The child calls `child_main` with the other end and exits with the returned status. Signals are reset to
    their defaults; with `keep_ignored`, those that were ignored or blocked at startup stay that way. The
    child may inherit locks held by other threads, so it must not log, import or resolve names.

    Raises `OSError`. Main thread only.
    """
    ignored = [
        number
        for number in _SIGNALS
        if signal.getsignal(number) == signal.SIG_IGN and number not in _IGNORED_BY_PYTHON
    ]
    ours, theirs = socket.socketpair()
    # Block signals until the child has removed the parent's handlers, so that none is lost.
    saved_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        pid = os.fork()
        if not pid:
            ours.close()
            _run(child_main, theirs, *((saved_mask, ignored) if keep_ignored else ((), ())))
    except BaseException:
        ours.close()
        raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, saved_mask)
        theirs.close()
    return pid, ours


def _run(
    child_main: Callable[[socket.socket], int],
    sock: socket.socket,
    mask: Iterable[int],
    ignored: Iterable[int],
) -> NoReturn:
    """Run `child_main` in the child with the signals in `mask` blocked and those in `ignored` left alone."""
    status = _CRASHED
    try:
        os.setsid()
        signal.set_wakeup_fd(-1)
        # An ignored signal stays ignored across exec, so a script would inherit what `nohup` has ignored.
        for number in _SIGNALS.difference(ignored):
            if signal.getsignal(number) not in (signal.SIG_DFL, None):
                # SIG_IGN discards a pending signal, which predates `setsid` and was meant for the parent.
                signal.signal(number, signal.SIG_IGN)
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        status = child_main(sock)
    except BaseException as error:  # noqa: BLE001 (the child must not return into the parent's code)
        # After a fork, the lock of `sys.stderr` may be held forever.
        os.write(2, f"{describe_crash(error)}\n".encode("utf-8", "backslashreplace"))
    finally:
        os._exit(status)
