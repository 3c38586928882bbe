"""Resets the TCP connections on local addresses with ss(8), so that idle clients notice that a VIP moves."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Iterable

from raftctl.util.errors import require
from raftctl.util.fork import fork

_NOT_INSTALLED = 127


def start_reset(addresses: Iterable[str], timeout_ns: int) -> int:
    """Start resetting the connections whose local end is one of the IP `addresses` (at least one).

    Returns the pid of a child, which the caller must reap. SIGALRM kills it after `timeout_ns` (> 0).

    This includes IPv4 connections to a dual-stack listener, but no listening sockets. It does nothing without
    `ss`, CAP_NET_ADMIN or the kernel option CONFIG_INET_DIAG_DESTROY. Raises `OSError`. Main thread only.
    """
    # Without brackets, ss would read the last group of an IPv6 address as a port.
    selector = " or ".join(f"src [{each}]" if ":" in each else f"src {each}" for each in addresses)
    require(bool(selector), "ss would reset every connection")
    argv = ["ss", "-K", "-t", "-n", *selector.split()]

    def child_main(_: socket.socket) -> int:
        # The timer survives exec, so a slow ss is killed even if its parent is gone by then.
        signal.setitimer(signal.ITIMER_REAL, timeout_ns / 1e9)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        with contextlib.suppress(FileNotFoundError, PermissionError):
            os.execvp(argv[0], argv)
        return _NOT_INSTALLED

    # Not `subprocess`, which waits without a deadline for exec, and thus for a disk that may be hung.
    pid, sock = fork(child_main)
    sock.close()
    return pid
