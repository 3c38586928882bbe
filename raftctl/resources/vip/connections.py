"""Resets the TCP connections on a local address with ss(8), so that idle clients notice that a VIP moves."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket

from raftctl.util.fork import fork

_NOT_INSTALLED = 127


def reset(address: str, timeout_ns: int) -> None:
    """Reset the connections whose local end is the IP address `address`. Returns within `timeout_ns` (> 0).

    This includes IPv4 connections to a dual-stack listener, but no listening sockets. It does nothing without
    `ss`, CAP_NET_ADMIN or the kernel option CONFIG_INET_DIAG_DESTROY. Raises `OSError`. Main thread only.
    """
    timeout_s = timeout_ns / 1e9
    # Without brackets, ss would read the last group of an IPv6 address as a port.
    argv = ["ss", "-K", "-t", "-n", "src", f"[{address}]" if ":" in address else address]

    def child_main(sock: socket.socket) -> int:
        # The timer survives exec, so a slow ss is killed even if its parent is gone by then.
        signal.setitimer(signal.ITIMER_REAL, timeout_s)
        sock.set_inheritable(True)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        with contextlib.suppress(FileNotFoundError, PermissionError):
            os.execvp(argv[0], argv)
        return _NOT_INSTALLED

    # Not `subprocess`, which waits without a deadline for exec, and thus for a disk that may be hung.
    pid, sock = fork(child_main)
    with sock:
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        if poller.poll(1000 * timeout_s):
            os.waitpid(pid, 0)
