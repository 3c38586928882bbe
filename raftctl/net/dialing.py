"""Opens TCP connections to peers. Each step has a deadline, and can be interrupted by a `Waker`."""

from __future__ import annotations

import contextlib
import enum
import errno
import logging
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from raftctl.net.acceptor import is_readable
from raftctl.net.endpoints import SocketAddress
from raftctl.net.handshake import Refused
from raftctl.net.tcp_info import read_tcp_info
from raftctl.util import linux

CONNECT_S = 2.0
# Keep the kernel's send queue short, because a heartbeat cannot overtake bytes already in it.
_SEND_BUFFER = 256 * 1024
_NOTSENT_LOWAT = 16 * 1024
_MS_NS = 1_000_000
# How often a connection in use is checked for a stall, and the shortest interval between attempts to replace
# it. An outage is prolonged by up to this much.
STALL_CHECK_S = 0.05
# How many such attempts overlap. They start at least half a round trip apart, so each has time to connect.
_ATTEMPTS = 4

_log = logging.getLogger(__name__)


class DialFailure(enum.Enum):
    """Why there is no connection to a peer."""

    CONNECTION_REFUSED = "connection_refused"
    TIMED_OUT = "timed_out"
    NO_ROUTE = "no_route"
    UNKNOWN_NAME = "unknown_name"
    LOOKUP_FAILED = "lookup_failed"
    CLOSED = "closed"
    REJECTED = "rejected"  # one side refused the other in the handshake
    OTHER = "other"


_FAILURE_BY_ERRNO = {
    errno.ECONNREFUSED: DialFailure.CONNECTION_REFUSED,
    errno.ETIMEDOUT: DialFailure.TIMED_OUT,
    errno.EHOSTUNREACH: DialFailure.NO_ROUTE,
    errno.ENETUNREACH: DialFailure.NO_ROUTE,
    errno.EPIPE: DialFailure.CLOSED,
}
_FAILURE_TEXT = {
    DialFailure.CONNECTION_REFUSED: "connection refused",
    DialFailure.TIMED_OUT: "timed out",
    DialFailure.NO_ROUTE: "no route to host",
    DialFailure.UNKNOWN_NAME: "unknown name",
    DialFailure.LOOKUP_FAILED: "name lookup failed",
    DialFailure.CLOSED: "connection closed",
}


class Closing(Exception):
    """A wait was interrupted because the connection is being closed."""


class Redial(Exception):
    """The peer has just connected to us, so the dial restarts at its last known address."""


class Waker:
    """Interrupts a current or later `poll` from another thread. `wake` never blocks."""

    def __init__(self) -> None:
        self.is_stopped = False
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        return self._reader.fileno()

    def wake(self) -> None:
        try:
            self._writer.send(b"w")
        except OSError:
            # The buffer is full of earlier wakeups, or the waker is closed.
            return

    def stop(self) -> None:
        """Interrupt the current wait and all later ones."""
        self.is_stopped = True
        self.wake()

    def sleep(self, duration_s: float) -> None:
        """Wait for `duration_s`, or until stopped."""
        end_s = time.monotonic() + duration_s
        while not self.is_stopped and is_readable(self._reader, end_s):
            self.clear()

    def clear(self) -> None:
        """Discard pending wakeups."""
        try:
            self._reader.recv(4096)
        except BlockingIOError:
            return

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def classify(error: Exception) -> DialFailure:
    """Classify an error raised by a dial or a connection."""
    if isinstance(error, Refused):
        return DialFailure.REJECTED
    if isinstance(error, socket.gaierror):
        is_unknown = error.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
        return DialFailure.UNKNOWN_NAME if is_unknown else DialFailure.LOOKUP_FAILED
    if isinstance(error, socket.timeout):
        return DialFailure.TIMED_OUT
    if isinstance(error, OSError) and error.errno in _FAILURE_BY_ERRNO:
        return _FAILURE_BY_ERRNO[error.errno]
    return DialFailure.OTHER


def describe(error: Exception) -> str:
    """Return a short description of a connection error."""
    text = _FAILURE_TEXT.get(classify(error))
    if text:
        return text
    if isinstance(error, ConnectionResetError):
        return "connection reset"
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno).lower()
    return str(error)


def poll(poller: select.poll, until_s: float) -> dict[int, int]:
    """Return the ready descriptors and their events, or {} at the monotonic time `until_s`."""
    return dict(poller.poll(max(0.0, (until_s - time.monotonic()) * 1000 + 1)))


def wait(sock: socket.socket, mask: int, deadline_s: float, waker: Waker, *, is_dial: bool = False) -> bool:
    """Wait until `sock` is ready for `mask` or has failed. Return False at the monotonic time `deadline_s`.

    Raises `Closing` or, if `is_dial`, `Redial`.
    """
    poller = select.poll()
    poller.register(sock, mask)
    poller.register(waker, select.POLLIN)
    while time.monotonic() < deadline_s:
        ready = poll(poller, deadline_s)
        if waker.fileno() in ready:
            waker.clear()
            if waker.is_stopped:
                raise Closing
            if is_dial and sock.fileno() not in ready:
                raise Redial
        if sock.fileno() in ready:
            return True
    return False


def connect(
    targets: Iterable[SocketAddress], silence_ns: int, waker: Waker, source: str | None
) -> socket.socket:
    """Return a connected non-blocking socket. Raises the last attempt's `OSError`, `Closing` or `Redial`.

    `targets` may have to resolve a name, which is the only step that the waker cannot interrupt. `source` is
    the IP address to connect from, if it matters.
    """
    last_error: OSError = OSError(errno.EHOSTUNREACH, "no address")
    for family, sockaddr in targets:
        try:
            sock = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:  # the kernel lacks IPv6
            last_error = error
            continue
        try:
            _configure(sock, silence_ns, source)
            _connect_one(sock, sockaddr, waker)
            return sock
        except OSError as error:
            sock.close()
            last_error = error
        except BaseException:
            sock.close()
            raise
    raise last_error


def connect_while_stalled(
    stalled: socket.socket, target: SocketAddress, silence_ns: int, waker: Waker, source: str | None
) -> socket.socket | None:
    """Return a socket connected to `target`, or None as soon as `stalled` recovers or closes.

    TCP repeats a lost SYN only after 1 s, so this keeps starting new attempts. TCP_USER_TIMEOUT on `stalled`
    is the deadline. Raises `Closing`.
    """
    attempts: deque[socket.socket] = deque()
    next_attempt_s = 0.0
    try:
        while (info := read_tcp_info(stalled)).is_stalled:
            if time.monotonic() >= next_attempt_s:
                next_attempt_s = time.monotonic() + max(STALL_CHECK_S, info.rtt_us / 2e6)
                if len(attempts) == _ATTEMPTS:
                    reset(attempts.popleft())
                if attempt := _start_attempt(target, silence_ns, source):
                    attempts.append(attempt)
            poller = select.poll()
            poller.register(stalled, select.POLLIN)
            poller.register(waker, select.POLLIN)
            for attempt in attempts:
                poller.register(attempt, select.POLLOUT)
            ready = poll(poller, next_attempt_s)
            waker.clear()
            if waker.is_stopped:
                raise Closing
            if stalled.fileno() in ready:
                break
            for attempt in [one for one in attempts if one.fileno() in ready]:
                attempts.remove(attempt)
                if ready[attempt.fileno()] == select.POLLOUT:
                    return attempt
                attempt.close()
        return None
    finally:
        for attempt in attempts:
            reset(attempt)


def _start_attempt(target: SocketAddress, silence_ns: int, source: str | None) -> socket.socket | None:
    """Return a socket that is connecting to `target`, or None after a local error such as a missing route."""
    family, sockaddr = target
    try:
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:
        _log.debug("cannot create a socket: %s", error)
        return None
    with contextlib.suppress(OSError):  # `source` is gone
        _configure(sock, silence_ns, source)
        if sock.connect_ex(sockaddr) in (0, errno.EINPROGRESS):
            return sock
    sock.close()
    return None


def discard_on_close(sock: socket.socket) -> None:
    """Make `close` discard unsent data and reset the connection, which the peer's listener does not log."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def reset(sock: socket.socket) -> None:
    discard_on_close(sock)
    sock.close()


def _connect_one(sock: socket.socket, sockaddr: tuple[Any, ...], waker: Waker) -> None:
    code = sock.connect_ex(sockaddr)
    if code == errno.EINPROGRESS:
        if not wait(sock, select.POLLOUT, time.monotonic() + CONNECT_S, waker, is_dial=True):
            raise socket.timeout("timed out")
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))
    if sock.getsockname() == sock.getpeername():
        # TCP connects a socket to itself when its ephemeral port equals the target port. Reset the connection
        # so that it does not occupy the port that the peer needs.
        discard_on_close(sock)
        raise OSError(errno.ECONNREFUSED, "connected to itself")


def _configure(sock: socket.socket, silence_ns: int, source: str | None) -> None:
    if source:
        sock.bind((source, 0))
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, max(1, silence_ns // _MS_NS))
    sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, _NOTSENT_LOWAT)
