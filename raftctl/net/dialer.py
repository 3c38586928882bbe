"""Outbound peer connections. Each has a thread that dials, backs off, pings and flushes.

Connections are one-way: the dialer writes and the listener (listener.py) reads, so replies use the peer's own
connection. The node loop writes directly to the socket while nothing is queued; the connection's thread sends
the rest. A closed connection proves nothing about the peer (P4.4).

TCP doubles its retransmission timeout during an outage, so a connection can stay silent for as long again
after the network is back. A stalled connection is therefore replaced, but only once a new one is established:
if the peer is down or the old connection recovers first, nothing is lost.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import itertools
import logging
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Callable, NamedTuple

from raftctl.cluster.admission import SUPERSEDED, PeerRefusalCode
from raftctl.cluster.hello import PING, Hello
from raftctl.net.endpoints import SocketAddress, candidates
from raftctl.net.handshake import (
    HANDSHAKE_S,
    AdmissionCheck,
    Established,
    Excluded,
    Handshake,
    Refused,
    advance,
    complete,
)
from raftctl.net.log_limit import LogLimiter
from raftctl.net.send_queue import SendQueue
from raftctl.net.tcp_info import read_tcp_info
from raftctl.util import clock, linux
from raftctl.util.addresses import Address, abbreviate
from raftctl.util.errors import ProtocolError, RaftctlError
from raftctl.util.instants import Instant
from raftctl.util.secret import Secret

CONNECT_S = 2.0
# An inbound connection is closed after this many times `election max` without data.
SILENT_ELECTIONS = 2
# The redial backoff doubles up to a maximum, which is lower while a node is bootstrapping or joining.
_FIRST_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
JOINING_BACKOFF_S = 0.25
# A connection that closes sooner than this does not reset the backoff.
_STABLE_NS = 1_000_000_000
# An idle connection is pinged after this fraction of the silence timeout.
_PING_FRACTION = 0.6
# Keep the kernel's send queue short, because a heartbeat cannot overtake bytes already in it.
_SEND_BUFFER = 256 * 1024
_NOTSENT_LOWAT = 16 * 1024
_MS_NS = 1_000_000
# How often a connection in use is checked for a stall, and the shortest interval between attempts to replace
# it. An outage is prolonged by up to this much.
_STALL_CHECK_S = 0.05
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


class ConnectionUp(NamedTuple):
    """The connection to `address` is established; `hello` is the peer's."""

    address: Address
    generation: int
    hello: Hello


class ConnectionDown(NamedTuple):
    """Connection `generation` has closed, or a dial has failed (generation 0).

    `exclusion` is the code with which the peer rejected this node's data directory (P7), if it did. `is_up`
    means that a raftctl daemon responded, but one side refused the other.
    """

    address: Address
    generation: int
    reason: str
    exclusion: PeerRefusalCode | None = None
    is_up: bool = False


class ForeignClusterSeen(NamedTuple):
    """The node at `address`, which sent `hello`, belongs to another cluster."""

    address: Address
    hello: Hello


class ConnectionStatus(NamedTuple):
    """The state of the connection to one peer. `connected_since` is None while disconnected.

    `problem` describes the last failure and `dropped` counts frames lost to queue overflow. `refused_hello`
    is the peer's authenticated hello if either side found the other's data directory stale or copied (P7).
    """

    connected_since: Instant | None
    problem: str | None
    dropped: int
    refused_hello: Hello | None = None
    failure: DialFailure | None = None  # the kind of `problem`
    refusal_code: PeerRefusalCode | None = None  # set if `failure` is REJECTED


class _Link(NamedTuple):
    """A socket that has completed the handshake."""

    sock: socket.socket
    established: Established
    generation: int


class Dialer:
    """Maintains a node's outbound connections.

    Connection threads call `own_hello(expected address, generation)` for each dial, and pass `ConnectionUp`,
    `ConnectionDown` and `ForeignClusterSeen` to `post`, which must not block. `check_peer` is the
    `LockedSeenPeers` shared with the listener.

    A connection is pinged before it has been idle for `silence_ns`, and closed if TCP sees no acknowledgment
    for that long. `cached_addresses` returns a peer's cached IP addresses and triggers a refresh. Only when
    it has none does the connection's thread call the resolver, which can take a minute to fail.
    `name(address)` returns a peer's name for the log.
    """

    def __init__(
        self,
        own_hello: Callable[[str, int], Hello],
        secrets: tuple[Secret, ...],
        check_peer: AdmissionCheck,
        post: Callable[[object], None],
        *,
        silence_ns: int,
        max_backoff_s: Callable[[], float] = lambda: MAX_BACKOFF_S,
        cached_addresses: Callable[[Address], Sequence[SocketAddress]] = lambda address: (),
        name: Callable[[str], str] = abbreviate,
    ) -> None:
        self.own_hello = own_hello
        self.secrets = secrets
        self.check_peer = check_peer
        self.post = post
        self.silence_ns = silence_ns
        self.max_backoff_s = max_backoff_s
        self.cached_addresses = cached_addresses
        self.name = name
        self.log_limiter = LogLimiter(_log)
        # Shared by all peers, so that a peer that is removed and added again never reuses a generation.
        self.generations = itertools.count(1)
        self._lock = threading.Lock()
        self._connections: dict[Address, _Connection] = {}
        self._closed = False

    def set_targets(self, addresses: Iterable[Address]) -> None:
        """Maintain connections to exactly `addresses`. Others are closed without a `ConnectionDown`."""
        with self._lock:
            if self._closed:
                return
            previous = self._connections
            # Replace the dictionary, because `send` reads it without the lock.
            self._connections = connections = {
                address: previous.get(address) or _Connection(self, address)
                for address in sorted(set(addresses))
            }
        for address, connection in previous.items():
            if address not in connections:
                connection.stop(0.0)
        for connection in connections.values():
            connection.start()

    def set_secrets(self, secrets: tuple[Secret, ...]) -> None:
        """Switch to `secrets` and redial connections that used any other. Thread-safe."""
        self.secrets = secrets
        for connection in self._connections.values():
            connection.waker.wake()

    def send(self, address: Address, kind: int, body: bytes, urgent: bool = False) -> bool:
        """Send or queue a frame without blocking. Return False if there is no connection."""
        connection = self._connections.get(address)
        return connection is not None and connection.send(kind, body, urgent)

    def redial(self, address: Address) -> None:
        """Redial `address` without backoff, because that peer has just connected to us. Thread-safe."""
        connection = self._connections.get(address)
        if connection is not None:
            connection.redial()

    def status(self) -> dict[Address, ConnectionStatus]:
        """Return the state of each connection, sorted by address. Thread-safe."""
        return {address: connection.status for address, connection in self._connections.items()}

    def round_trips(self) -> dict[Address, float]:
        """Return the kernel's recent minimum round-trip time, in ms, to each connected peer. Thread-safe.

        The mean would be inflated by delayed acknowledgments.
        """
        rtts = {address: read_tcp_info(one.sock).min_rtt_ms for address, one in self._connections.items()}
        return {address: rtt_ms for address, rtt_ms in rtts.items() if rtt_ms is not None}

    def endpoints(self) -> dict[Address, Address]:
        """Return the IP address and port at which each connected peer was reached. Thread-safe."""
        found = {}
        for address, connection in self._connections.items():
            sock = connection.sock
            if sock is None or not connection.status.connected_since:
                continue
            try:
                # Unlike `getpeername` alone, this keeps the zone of a link-local address.
                host, _ = socket.getnameinfo(
                    sock.getpeername(), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
                )
            except OSError:
                continue  # the connection has just closed
            found[address] = Address(host, address.port)
        return found

    def close(self, deadline_s: float) -> None:
        """Flush queued frames and close all connections within `deadline_s` seconds."""
        end_s = time.monotonic() + deadline_s
        with self._lock:
            self._closed = True
            connections = self._connections
            self._connections = {}
        for connection in connections.values():
            connection.stop(end_s)
        for connection in connections.values():
            connection.join(max(0.0, end_s - time.monotonic()))


class _Connection:
    def __init__(self, dialer: Dialer, address: Address) -> None:
        self._dialer = dialer
        self._address = address
        self.waker = Waker()
        self.queue = SendQueue(self.waker.wake)
        self._thread = threading.Thread(
            target=self._run, name=f"out-{address.host}:{address.port}", daemon=True
        )
        self._flush_until_s = 0.0
        self._check_stall_at_s = 0.0
        self._redial_requested = threading.Event()
        self._since: Instant | None = None
        self._error: Exception | None = None  # why the last dial or connection ended
        self._refused_hello: Hello | None = None
        self.sock: socket.socket | None = None  # of the current connection
        # The peer's last known IP addresses, and whether to try them before resolving its name.
        self._cached_addresses = dialer.cached_addresses(address)
        self._prefer_cached = True

    @property
    def status(self) -> ConnectionStatus:
        error = self._error
        if error is None:
            return ConnectionStatus(self._since, None, self.queue.dropped)
        return ConnectionStatus(
            self._since,
            describe(error),
            self.queue.dropped,
            self._refused_hello,
            classify(error),
            error.code if isinstance(error, Refused) else None,
        )

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def join(self, timeout_s: float) -> None:
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def send(self, kind: int, body: bytes, urgent: bool) -> bool:
        """Send or queue a frame. Checking for a stall here spares the connection's thread from polling."""
        is_connected = self.queue.put(kind, body, urgent)
        if self.queue.last_put_s >= self._check_stall_at_s:
            self._check_stall_at_s = self.queue.last_put_s + _STALL_CHECK_S
            if self._is_stalled():
                self.waker.wake()
        return is_connected

    def _is_stalled(self) -> bool:
        return read_tcp_info(self.sock).is_stalled

    def redial(self) -> None:
        if self._since is None:
            self._redial_requested.set()
            self.waker.wake()

    def stop(self, flush_until_s: float) -> None:
        """Stop the thread after flushing until the monotonic time `flush_until_s` at most."""
        self._flush_until_s = flush_until_s
        self.waker.stop()
        self._redial_requested.set()

    def _run(self) -> None:
        backoff_s = _FIRST_BACKOFF_S
        try:
            while not self.waker.is_stopped:
                if self._connect_and_serve():
                    backoff_s = _FIRST_BACKOFF_S
                max_s = self._dialer.max_backoff_s()
                if self._redial_requested.wait(min(backoff_s, max_s)):
                    backoff_s = _FIRST_BACKOFF_S
                    if not self.waker.is_stopped:
                        self._redial_requested.clear()
                else:
                    backoff_s = min(backoff_s * 2, max_s)
        except _Closing:
            return
        finally:
            self.queue.detach()
            self.waker.close()

    def _connect_and_serve(self) -> bool:
        """Dial and run the connection until it closes. Return True if it lasted for `_STABLE_NS`."""
        dialer = self._dialer
        generation = next(self._dialer.generations)
        sock: socket.socket | None = None
        handshake: Handshake | None = None
        try:
            self.waker.clear()  # discard a wakeup from the backoff period
            if self.waker.is_stopped:
                raise _Closing
            preferred = self._cached_addresses if self._prefer_cached else ()
            sock = connect(self._address, preferred, dialer.cached_addresses, dialer.silence_ns, self.waker)
            own = dialer.own_hello(str(self._address), generation)
            handshake = Handshake(True, own, dialer.secrets, dialer.check_peer)
            established = complete(sock, handshake, time.monotonic() + HANDSHAKE_S, self._is_readable)
            self._cached_addresses = [(sock.family, sock.getpeername())]
            self._prefer_cached = True
            self._redial_requested.clear()
        except _Redial:
            self._prefer_cached = True
            return False
        except (OSError, RaftctlError) as error:
            is_foreign = isinstance(error, Refused) and error.code is PeerRefusalCode.CLUSTER
            if is_foreign and handshake and handshake.theirs:
                dialer.post(ForeignClusterSeen(self._address, handshake.theirs))
            is_outdated = isinstance(error, Refused) and error.code in SUPERSEDED
            self._refused_hello = handshake.theirs if handshake and is_outdated else None
            # The peer may have moved, so resolve its name first next time, unless resolving is what failed.
            self._prefer_cached = isinstance(error, socket.gaierror)
            # Refusals and protocol errors do not clear by themselves, so they are warnings.
            level = logging.WARNING if isinstance(error, RaftctlError) else logging.INFO
            self._down(0, error, level)
            return False
        else:
            self._refused_hello = None
            link = _Link(sock, established, generation)
            self._up(link)
            connected_at = clock.now()
            while isinstance(outcome := self._serve(link.sock, link.established), _Link):
                self._replace(link, outcome)
                link = outcome
                sock = link.sock
            self._down(link.generation, outcome)
            return clock.now().since(connected_at) >= _STABLE_NS
        finally:
            self.queue.detach()
            self._since = self.sock = None
            if sock is not None:
                sock.close()

    def _is_readable(self, sock: socket.socket, deadline_s: float) -> bool:
        return _wait(sock, select.POLLIN, deadline_s, self.waker)

    def _up(self, link: _Link) -> None:
        sock, established, generation = link
        # Attach first, because the node may send a frame as soon as it sees `ConnectionUp`.
        self.queue.attach(sock.send, established.session.encrypt)
        self._since = clock.now()
        self._error = None
        self.sock = sock
        self._dialer.log_limiter.recovered(
            str(self._address),
            f"connected to {self._dialer.name(str(self._address))}, instance {established.theirs.instance}",
            or_new=True,
        )
        self._dialer.post(ConnectionUp(self._address, generation, established.theirs))

    def _down(self, generation: int, error: Exception, level: int = logging.INFO) -> None:
        self.queue.detach()
        self._since = None
        if self.waker.is_stopped:
            return
        self._error = error
        reason = describe(error)
        line = f"no connection to {self._dialer.name(str(self._address))}: {reason}"
        self._dialer.log_limiter.problem(str(self._address), reason, line, level)
        exclusion = error.code if isinstance(error, Excluded) else None
        is_up = isinstance(error, Refused)
        self._dialer.post(ConnectionDown(self._address, generation, reason, exclusion, is_up))

    def _replace(self, old: _Link, new: _Link) -> None:
        self.queue.detach()
        _reset(old.sock)  # or its frames could arrive after newer ones
        line = f"replaced a stalled connection to {self._dialer.name(str(self._address))}"
        # With a source of its own, so that no "connected" line follows.
        self._dialer.log_limiter.problem(line, "stalled", line, logging.INFO)
        # The node must learn that frames were lost.
        self._dialer.post(ConnectionDown(self._address, old.generation, "stalled"))
        self._up(new)

    def _dial_replacement(self, stalled: socket.socket) -> _Link | None:
        """Return a new connection, or None as soon as `stalled` recovers or closes.

        Raises `OSError` or `RaftctlError` if the handshake fails, and `_Closing`.
        """
        dialer = self._dialer
        sock = _connect_while_stalled(stalled, self._cached_addresses[0], dialer.silence_ns, self.waker)
        if sock is None:
            return None
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(_reset, sock)
            generation = next(dialer.generations)
            own = dialer.own_hello(str(self._address), generation)
            handshake = Handshake(True, own, dialer.secrets, dialer.check_peer)
            deadline_s = time.monotonic() + HANDSHAKE_S
            while self._is_stalled():
                if established := advance(sock, handshake):
                    cleanup.pop_all()
                    return _Link(sock, established, generation)
                if time.monotonic() >= deadline_s:
                    raise socket.timeout("timed out")
                self._is_readable(sock, time.monotonic() + _STALL_CHECK_S)
        return None

    def _serve(self, sock: socket.socket, established: Established) -> Exception | _Link:
        """Flush and ping. Return the cause when the connection closes, or its replacement if it stalls."""
        queue = self.queue
        waker = self.waker
        # The peer's silence timeout may be shorter than ours.
        peer_silence_ns = SILENT_ELECTIONS * established.theirs.election_min_ns or self._dialer.silence_ns
        ping_after_s = min(self._dialer.silence_ns, peer_silence_ns) * _PING_FRACTION / 1e9
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        poller.register(waker, select.POLLIN)
        while not waker.is_stopped:
            if established.is_revoked(self._dialer.secrets):
                return ProtocolError("its key was removed from the secret file")
            ready = _poll(poller, queue.last_put_s + ping_after_s)
            if waker.fileno() in ready:
                waker.clear()
            if ready.get(sock.fileno(), 0) & ~select.POLLOUT:
                return _close_cause(sock)
            try:
                if self._is_stalled() and (replacement := self._dial_replacement(sock)):
                    return replacement
            except (OSError, RaftctlError) as error:
                # The next dial reports the cause, if it persists.
                _log.debug("cannot replace a stalled connection: %s", error)
                _discard_on_close(sock)
                return socket.timeout("timed out")
            is_empty = queue.flush()
            if queue.broken is not None:
                return queue.broken
            poller.modify(sock, select.POLLIN if is_empty else select.POLLIN | select.POLLOUT)
            if time.monotonic() >= queue.last_put_s + ping_after_s:
                queue.put(PING, b"", urgent=True)
        poller = select.poll()
        poller.register(sock, select.POLLOUT)
        while not queue.flush() and queue.broken is None and time.monotonic() < self._flush_until_s:
            _poll(poller, self._flush_until_s)
        return BrokenPipeError(errno.EPIPE, "closed by this node")


def _poll(poller: select.poll, until_s: float) -> dict[int, int]:
    """Return the ready descriptors and their events, or {} at the monotonic time `until_s`."""
    return dict(poller.poll(max(0.0, (until_s - time.monotonic()) * 1000 + 1)))


def _close_cause(sock: socket.socket) -> Exception:
    """Return why a send-only socket became readable: a close, an error or a protocol violation."""
    try:
        data = sock.recv(4096)
    except OSError as error:
        return error
    if not data:
        return BrokenPipeError(errno.EPIPE, "closed by the peer")
    return ProtocolError(f"{len(data)} unexpected bytes arrived on a send-only connection")


# --- Dialing. Each step has a deadline and can be interrupted by the waker.


class _Closing(Exception):
    """A wait was interrupted because the connection is being closed."""


class _Redial(Exception):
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


def _wait(sock: socket.socket, mask: int, deadline_s: float, waker: Waker, *, is_dial: bool = False) -> bool:
    """Wait until `sock` is ready for `mask` or has failed. Return False at the monotonic time `deadline_s`.

    Raises `_Closing` or, if `is_dial`, `_Redial`.
    """
    poller = select.poll()
    poller.register(sock, mask)
    poller.register(waker, select.POLLIN)
    while time.monotonic() < deadline_s:
        ready = _poll(poller, deadline_s)
        if waker.fileno() in ready:
            waker.clear()
            if waker.is_stopped:
                raise _Closing
            if is_dial and sock.fileno() not in ready:
                raise _Redial
        if sock.fileno() in ready:
            return True
    return False


def connect(
    address: Address,
    preferred: Sequence[SocketAddress],
    lookup: Callable[[Address], Sequence[SocketAddress]],
    silence_ns: int,
    waker: Waker,
) -> socket.socket:
    """Return a connected non-blocking socket. Raises the last attempt's `OSError`, `_Closing` or `_Redial`.

    Tries `preferred` first, so that members can connect during a DNS outage, and then `lookup(address)`. If
    that is empty, resolves the name, which is the only step that the waker cannot interrupt.
    """
    last_error: OSError = OSError(errno.EHOSTUNREACH, "no address")
    for family, sockaddr in candidates(address, preferred, lookup):
        try:
            sock = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:  # the kernel lacks IPv6
            last_error = error
            continue
        try:
            _configure(sock, silence_ns)
            _connect_one(sock, sockaddr, waker)
            return sock
        except OSError as error:
            sock.close()
            last_error = error
        except BaseException:
            sock.close()
            raise
    raise last_error


def _connect_while_stalled(
    stalled: socket.socket, target: SocketAddress, silence_ns: int, waker: Waker
) -> socket.socket | None:
    """Return a socket connected to `target`, or None as soon as `stalled` recovers or closes.

    TCP repeats a lost SYN only after 1 s, so this keeps starting new attempts. TCP_USER_TIMEOUT on `stalled`
    is the deadline. Raises `_Closing`.
    """
    attempts: deque[socket.socket] = deque()
    next_attempt_s = 0.0
    try:
        while (info := read_tcp_info(stalled)).is_stalled:
            if time.monotonic() >= next_attempt_s:
                next_attempt_s = time.monotonic() + max(_STALL_CHECK_S, info.rtt_us / 2e6)
                if len(attempts) == _ATTEMPTS:
                    _reset(attempts.popleft())
                if attempt := _start_attempt(target, silence_ns):
                    attempts.append(attempt)
            poller = select.poll()
            poller.register(stalled, select.POLLIN)
            poller.register(waker, select.POLLIN)
            for attempt in attempts:
                poller.register(attempt, select.POLLOUT)
            ready = _poll(poller, next_attempt_s)
            waker.clear()
            if waker.is_stopped:
                raise _Closing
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
            _reset(attempt)


def _start_attempt(target: SocketAddress, silence_ns: int) -> socket.socket | None:
    """Return a socket that is connecting to `target`, or None after a local error such as a missing route."""
    family, sockaddr = target
    try:
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:
        _log.debug("cannot create a socket: %s", error)
        return None
    _configure(sock, silence_ns)
    if sock.connect_ex(sockaddr) in (0, errno.EINPROGRESS):
        return sock
    sock.close()
    return None


def _discard_on_close(sock: socket.socket) -> None:
    """Make `close` discard unsent data and reset the connection, which the peer's listener does not log."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def _reset(sock: socket.socket) -> None:
    _discard_on_close(sock)
    sock.close()


def _connect_one(sock: socket.socket, sockaddr: tuple[Any, ...], waker: Waker) -> None:
    code = sock.connect_ex(sockaddr)
    if code == errno.EINPROGRESS:
        if not _wait(sock, select.POLLOUT, time.monotonic() + CONNECT_S, waker, is_dial=True):
            raise socket.timeout("timed out")
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))
    if sock.getsockname() == sock.getpeername():
        # TCP connects a socket to itself when its ephemeral port equals the target port. Reset the connection
        # so that it does not occupy the port that the peer needs.
        _discard_on_close(sock)
        raise OSError(errno.ECONNREFUSED, "connected to itself")


def _configure(sock: socket.socket, silence_ns: int) -> None:
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, max(1, silence_ns // _MS_NS))
    sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, _NOTSENT_LOWAT)
