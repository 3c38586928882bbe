"""Outbound peer connections. Each has a thread that dials, backs off, pings and flushes.

Connections are one-way: the dialer writes and the listener (listener.py) reads, so replies use the peer's own
connection. The node loop writes directly to the socket while nothing is queued; the connection's thread sends
the rest. A closed connection proves nothing about the peer (P4.4).

TCP doubles its retransmission timeout during an outage, so a connection can stay silent for as long again
after the network is back. A stalled connection is therefore replaced, but only once a new one is established:
if the peer is down or the old connection recovers first, nothing is lost.

With a second network, a peer has a connection on each, and both carry the same stream (`streams.py`). The
node hears of the stream as if it were one connection, which is up while either of them is.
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
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Callable, NamedTuple

from raftctl.cluster.admission import SUPERSEDED, PeerRefusalCode, check_hello
from raftctl.cluster.hello import PING, SECOND_ADDRESS, Announcement, Hello
from raftctl.cluster.networks import Network
from raftctl.cluster.records import encode_record
from raftctl.net.acceptor import is_readable, shutdown
from raftctl.net.endpoints import SocketAddress, candidates, discard_on_close, socket_addresses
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
from raftctl.net.send_queue import Outlet, SendQueue
from raftctl.net.tcp_info import read_tcp_info
from raftctl.util import clock, linux
from raftctl.util.addresses import Address, abbreviate
from raftctl.util.errors import ProtocolError, RaftctlError, not_none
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
# The second network waits this long before it opens a stream, so that it usually joins the first's instead.
_HEAD_START_S = 0.1
# A network counts as lost once it has not worked for this long. Both may take as long to notice a dead host.
LOST_S = 3.0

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
    # Each network, and why it is lost or None. Empty unless both ends have an address on the second.
    networks: tuple[tuple[Network, str | None], ...] = ()


class SecondRoutes(NamedTuple):
    """The IP addresses on the second network. `own` is "" if this host has none; then `peers` is empty."""

    own: str
    peers: Mapping[str, str]  # by configured address
    ping_s: float  # the longest silence on any connection


class _Link(NamedTuple):
    """A socket that has completed the handshake."""

    sock: socket.socket
    established: Established
    own: Hello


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
        self._peers: dict[Address, _Peer] = {}
        self.second: SecondRoutes | None = None
        self._closed = False

    def set_targets(self, addresses: Iterable[Address]) -> None:
        """Maintain connections to exactly `addresses`. Others are closed without a `ConnectionDown`."""
        with self._lock:
            if self._closed:
                return
            previous = self._peers
            # Replace the dictionary, because `send` reads it without the lock.
            self._peers = {
                address: previous.get(address) or _Peer(self, address) for address in sorted(set(addresses))
            }
            for address, peer in previous.items():
                if address not in self._peers:
                    peer.stop(0.0)
            for peer in self._peers.values():
                peer.start()

    def set_second(self, second: SecondRoutes | None) -> None:
        """Use these addresses on the second network, or only the first network for None. Thread-safe."""
        with self._lock:
            if second != self.second:
                self.second = second
                for peer in self._peers.values():
                    peer.start()
                    peer.wake()

    @property
    def second_address(self) -> str | None:
        """The value for that field of this node's hello."""
        second = self.second
        return second.own if second else None

    def set_secrets(self, secrets: tuple[Secret, ...]) -> None:
        """Switch to `secrets` and redial connections that used any other. Thread-safe."""
        self.secrets = secrets
        for peer in self._peers.values():
            peer.wake()

    def send(self, address: Address, kind: int, body: bytes, urgent: bool = False) -> bool:
        """Send or queue a frame without blocking. Return False if there is no connection."""
        peer = self._peers.get(address)
        return peer is not None and peer.send(kind, body, urgent)

    def redial(self, address: Address) -> None:
        """Redial `address` without backoff, because that peer has just connected to us. Thread-safe."""
        peer = self._peers.get(address)
        for connection in peer.connections if peer else ():
            connection.redial()

    def status(self) -> dict[Address, ConnectionStatus]:
        """Return the state of each connection, sorted by address. Thread-safe."""
        return {address: peer.status for address, peer in self._peers.items()}

    def round_trips(self) -> dict[Address, float]:
        """Return the kernel's recent minimum round-trip time, in ms, to each connected peer. Thread-safe.

        The mean would be inflated by delayed acknowledgments.
        """
        rtts = {address: read_tcp_info(one.sock).min_rtt_ms for address, one in self._peers.items()}
        return {address: rtt_ms for address, rtt_ms in rtts.items() if rtt_ms is not None}

    def endpoints(self) -> dict[Address, Address]:
        """Return the IP address and port at which each connected peer was reached. Thread-safe."""
        found = {}
        for address, peer in self._peers.items():
            sock = peer.sock
            if sock is None:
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
            peers = self._peers
            self._peers = {}
        for peer in peers.values():
            peer.stop(end_s)
        for peer in peers.values():
            for connection in peer.connections:
                connection.join(max(0.0, end_s - time.monotonic()))


class _Peer:
    """The stream to one peer, and its connection on each network. Tells the node what becomes of it."""

    def __init__(self, dialer: Dialer, address: Address) -> None:
        self.dialer = dialer
        self.address = address
        self.queue = SendQueue()
        self.connections: tuple[_Connection, ...] = (_Connection(self),)  # the first network's comes first
        self._lock = threading.Lock()  # orders the changes of `stream`, and what is posted about them
        self.stream: _Link | None = None  # the link that opened it, which may have closed since
        self._since: Instant | None = None
        self._announced: str | None = None  # the second address that the peer has from this stream
        self._error: Exception | None = None  # why the last dial or stream ended
        self._refused_hello: Hello | None = None
        self._check_stall_at_s = 0.0
        self.is_stopped = False

    @property
    def status(self) -> ConnectionStatus:
        error = self._error
        connections = self.connections
        networks = tuple((one.network, one.why_lost) for one in connections) if len(connections) > 1 else ()
        if error is None:
            return ConnectionStatus(self._since, None, self.queue.dropped, networks=networks)
        return ConnectionStatus(
            self._since,
            describe(error),
            self.queue.dropped,
            self._refused_hello,
            classify(error),
            error.code if isinstance(error, Refused) else None,
            networks,
        )

    @property
    def sock(self) -> socket.socket | None:
        """The socket of a connection, preferably of one that works."""
        return max(self.connections, key=lambda one: (one.works, one.sock is not None)).sock

    def start(self) -> None:
        """Start the connections that the dialer's addresses call for. Only under the dialer's lock."""
        second = self.dialer.second
        target = second.peers.get(str(self.address)) if second else None
        route = (second.own, target) if second and target else None
        first, *others = self.connections
        if route != (others[0].route if others else None):
            for connection in others:
                connection.stop(0.0)
            self.connections = (first, _Connection(self, route)) if route else (first,)
            first.working_at_s = time.monotonic()
        for connection in self.connections:
            connection.start()

    def wake(self) -> None:
        for connection in self.connections:
            connection.waker.wake()

    def stop(self, flush_until_s: float) -> None:
        self.is_stopped = True
        for connection in self.connections:
            connection.stop(flush_until_s)

    def send(self, kind: int, body: bytes, urgent: bool) -> bool:
        """Send or queue a frame. Checking for a stall here spares the connections' threads from polling."""
        is_connected = self.queue.put(kind, body, urgent)
        if self.queue.last_put_s >= self._check_stall_at_s:
            self._check_stall_at_s = self.queue.last_put_s + _STALL_CHECK_S
            for connection in self.connections:
                if connection.is_stalled():
                    connection.waker.wake()
        return is_connected

    def announce(self) -> None:
        """Tell the peer if this host's address on the second network has changed since its hello."""
        with self._lock:
            own = self.dialer.second_address
            if own != self._announced:
                self._announced = own
                self.queue.put(SECOND_ADDRESS, encode_record(Announcement(own)), urgent=True)

    def joinable(self, connection: _Connection) -> int:
        """Return the generation of the stream if another connection carries it, and otherwise 0."""
        stream = self.stream
        is_carried = any(other.works for other in self.connections if other is not connection)
        return stream.own.generation if stream and is_carried else 0

    def up(self, connection: _Connection, link: _Link, outlet: Outlet) -> bool:
        """Open or join the stream, as the hello of `link` said. Return False if that is no longer right."""
        theirs = link.established.theirs
        with self._lock:
            stream = self.stream
            if link.own.joins != self.joinable(connection):
                return False
            if stream and link.own.joins:
                # A release without the key would take the connection for a new one.
                can_join = theirs.second_address is not None
                is_same = theirs.start_id == stream.established.theirs.start_id
                return can_join and is_same and self.queue.join(outlet) and connection.use(link.sock, outlet)
            for each in self.connections:
                each.abandon()
            # Attach first, because the node may send a frame as soon as it sees `ConnectionUp`.
            self.queue.attach(outlet)
            connection.use(link.sock, outlet)
            if stream:  # the node must learn that frames were lost
                self.dialer.post(ConnectionDown(self.address, stream.own.generation, "stalled"))
            self.stream = link
            self._since = clock.now()
            self._announced = link.own.second_address
            self._error = self._refused_hello = None
            self.dialer.post(ConnectionUp(self.address, link.own.generation, theirs))
            return True

    def down(self, error: Exception, theirs: Hello | None = None, *, is_dial: bool) -> None:
        """Report a closed connection or a failed dial, unless the other network carries the stream."""
        with self._lock:
            stream = self.stream
            if self.queue.outlets or is_dial == bool(stream):
                return
            self.stream = self._since = None
            if self.is_stopped:
                return
            self._error = error
            code = error.code if isinstance(error, Refused) else None
            self._refused_hello = theirs if code in SUPERSEDED else None
            if code is PeerRefusalCode.CLUSTER and theirs:
                self.dialer.post(ForeignClusterSeen(self.address, theirs))
            generation = stream.own.generation if stream else 0
            exclusion = code if isinstance(error, Excluded) else None
            self.dialer.post(
                ConnectionDown(self.address, generation, describe(error), exclusion, code is not None)
            )


class _Connection:
    """Keeps a connection to a peer on one network. On the second, `route` is the own and the peer's IP."""

    def __init__(self, peer: _Peer, route: tuple[str, str] | None = None) -> None:
        self._peer = peer
        self._dialer = peer.dialer
        self._address = address = peer.address
        self.route = route
        self.network = Network.SECOND if route else Network.FIRST
        self._log_source = self.network.value + str(address)
        self.waker = Waker()
        self._thread = threading.Thread(
            target=self._run, name=f"out-{route[1] if route else address.host}:{address.port}", daemon=True
        )
        self._flush_until_s = 0.0
        self._redial_requested = threading.Event()
        self._error: Exception | None = None  # why the last dial or connection ended
        self.sock: socket.socket | None = None  # of the current connection
        self._outlet: Outlet | None = None
        self.working_at_s = time.monotonic()  # when it last worked, or last had no chance to
        # The peer's last known IP addresses, and whether to try them before resolving its name.
        self._cached_addresses = (
            socket_addresses(route[1:], address.port) if route else self._dialer.cached_addresses(address)
        )
        self._prefer_cached = True

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def join(self, timeout_s: float) -> None:
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def is_stalled(self) -> bool:
        return read_tcp_info(self.sock).is_stalled

    @property
    def works(self) -> bool:
        """Whether it carries the stream, and TCP is getting through."""
        return self._outlet in self._peer.queue.outlets and not self.is_stalled()

    @property
    def why_lost(self) -> str | None:
        """Why the network has not worked for `LOST_S`, or None."""
        if self.works or time.monotonic() < self.working_at_s + LOST_S:
            return None
        if getattr(self._error, "errno", None) == errno.EADDRNOTAVAIL:
            return "its address there is gone"
        return describe(self._error or socket.timeout())

    def use(self, sock: socket.socket, outlet: Outlet) -> bool:
        """Record that `sock` now carries the stream, in place of any stalled socket. Returns True."""
        self._release()
        self.sock = sock
        self._outlet = outlet
        self._error = None
        return True

    def _release(self) -> None:
        if self._outlet:
            self._peer.queue.detach(self._outlet)
        self.sock = self._outlet = None

    def abandon(self) -> None:
        """Make the thread reset its connection, or its frames could arrive after those of a new stream."""
        self.working_at_s = time.monotonic()
        if sock := self.sock:
            with contextlib.suppress(OSError):  # it has just been closed
                discard_on_close(sock)
            shutdown(sock, socket.SHUT_RD)

    def redial(self) -> None:
        if self.sock is None:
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
            self.waker.close()

    def _connect_and_serve(self) -> bool:
        """Dial and run the connection until it closes. Return True if it lasted for `_STABLE_NS`."""
        link = self._dial()
        if link is None:
            return False
        connected_at = clock.now()
        outcome: Exception = BrokenPipeError(errno.EPIPE, "closed by this node")
        try:
            while isinstance(served := self._serve(link), _Link):
                _reset(link.sock)  # or its frames could arrive after newer ones
                link = served
            outcome = served
        finally:
            self._release()
            link.sock.close()
            self._log_failure(outcome)
            self._peer.down(outcome, is_dial=False)
        return clock.now().since(connected_at) >= _STABLE_NS

    def _dial(self) -> _Link | None:
        """Return a connection that carries the stream, or None. Raises `_Closing`."""
        handshake: Handshake | None = None
        try:
            self.waker.clear()  # discard a wakeup from the backoff period
            if self.route and not self._peer.stream:
                self.waker.sleep(_HEAD_START_S)
            if self.waker.is_stopped:
                raise _Closing
            sock = connect(self._targets(), self._dialer.silence_ns, self.waker, self._source)
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(sock.close)
                handshake = self._new_handshake()
                established = complete(sock, handshake, time.monotonic() + HANDSHAKE_S, self._is_readable)
                self._cached_addresses = [(sock.family, sock.getpeername())]
                self._prefer_cached = True
                self._redial_requested.clear()
                link = _Link(sock, established, handshake.own)
                if not self._up(link):
                    return None
                cleanup.pop_all()
                return link
        except _Redial:
            self._prefer_cached = True
        except (OSError, RaftctlError) as error:
            # The peer may have moved, so resolve its name first next time, unless resolving is what failed.
            self._prefer_cached = isinstance(error, socket.gaierror)
            # Refusals and protocol errors do not clear by themselves, so they are warnings.
            self._log_failure(error, logging.WARNING if isinstance(error, RaftctlError) else logging.INFO)
            theirs = handshake.theirs if handshake else None
            # Another host may have the peer's second address by now, and says nothing about the peer.
            if not self.route or (theirs and theirs.address == str(self._address)):
                self._peer.down(error, theirs, is_dial=True)
        return None

    @property
    def _source(self) -> str | None:
        return self.route[0] if self.route else None

    def _targets(self) -> Iterator[SocketAddress]:
        if self.route:
            yield from self._cached_addresses
            return
        # The name may have an address on each network.
        second = [one.route[1] for one in self._peer.connections if one.route]
        preferred = self._cached_addresses if self._prefer_cached else ()
        skipped = []
        has_first = False
        for target in candidates(self._address, preferred, self._dialer.cached_addresses):
            if target[1][0] in second:
                skipped.append(target)
            else:
                has_first = True
                yield target
        yield from () if has_first else skipped

    def _new_handshake(self) -> Handshake:
        dialer = self._dialer
        own = dialer.own_hello(str(self._address), next(dialer.generations))
        own = own._replace(on_second=bool(self.route), joins=self._peer.joinable(self))
        # See the listener for why a connection that joins is not checked for a rollback.
        return Handshake(True, own, dialer.secrets, check_hello if own.joins else dialer.check_peer)

    def _is_readable(self, sock: socket.socket, deadline_s: float) -> bool:
        return _wait(sock, select.POLLIN, deadline_s, self.waker)

    @property
    def _name(self) -> str:
        where = f" on the {self.network.value} network" if len(self._peer.connections) > 1 else ""
        return self._dialer.name(str(self._address)) + where

    def _up(self, link: _Link) -> bool:
        outlet = Outlet(link.sock.send, link.established.session.encrypt, self.waker.wake)
        if not self._peer.up(self, link, outlet):
            return False
        line = f"connected to {self._name}, instance {link.established.theirs.instance}"
        self._dialer.log_limiter.recovered(self._log_source, line, or_new=True)
        return True

    def _log_failure(self, error: Exception, level: int = logging.INFO) -> None:
        self._error = error
        if not self.waker.is_stopped:
            reason = describe(error)
            line = f"no connection to {self._name}: {reason}"
            self._dialer.log_limiter.problem(self._log_source, reason, line, level)

    def _replace(self, stalled: socket.socket) -> _Link | None:
        """Return a new connection that is in use, or None as soon as `stalled` recovers or closes.

        Raises `OSError` or `RaftctlError` if the handshake fails, and `_Closing`.
        """
        dialer = self._dialer
        target = self._cached_addresses[0]
        sock = _connect_while_stalled(stalled, target, dialer.silence_ns, self.waker, self._source)
        if sock is None:
            return None
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(_reset, sock)
            handshake = self._new_handshake()
            deadline_s = time.monotonic() + HANDSHAKE_S
            while self.is_stalled():
                if established := advance(sock, handshake):
                    link = _Link(sock, established, handshake.own)
                    line = f"replaced a stalled connection to {self._name}"
                    # With a source of its own, so that no "connected" line follows.
                    dialer.log_limiter.problem(line, "stalled", line, logging.INFO)
                    if not self._up(link):
                        return None
                    cleanup.pop_all()
                    return link
                if time.monotonic() >= deadline_s:
                    raise socket.timeout("timed out")
                self._is_readable(sock, time.monotonic() + _STALL_CHECK_S)
        return None

    def _serve(self, link: _Link) -> Exception | _Link:
        """Flush and ping. Return the cause when the connection closes, or its replacement if it stalls."""
        sock, established, _ = link
        queue = self._peer.queue
        outlet = not_none(self._outlet)
        waker = self.waker
        # The peer's silence timeout may be shorter than ours.
        peer_silence_ns = SILENT_ELECTIONS * established.theirs.election_min_ns or self._dialer.silence_ns
        longest_s = min(self._dialer.silence_ns, peer_silence_ns) * _PING_FRACTION / 1e9
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        poller.register(waker, select.POLLIN)
        while not waker.is_stopped:
            if established.is_revoked(self._dialer.secrets):
                return ProtocolError("its key was removed from the secret file")
            self._peer.announce()
            second = self._dialer.second
            ping_after_s = min(longest_s, second.ping_s) if second else longest_s
            ready = _poll(poller, queue.last_put_s + ping_after_s)
            if waker.fileno() in ready:
                waker.clear()
            if outlet not in queue.outlets:
                discard_on_close(sock)
                return outlet.broken or socket.timeout("timed out")
            if ready.get(sock.fileno(), 0) & ~select.POLLOUT:
                return _close_cause(sock)
            try:
                if not self.is_stalled():
                    self.working_at_s = time.monotonic()
                elif replacement := self._replace(sock):
                    return replacement
            except (OSError, RaftctlError) as error:
                # The next dial reports the cause, if it persists.
                _log.debug("cannot replace a stalled connection: %s", error)
                discard_on_close(sock)
                return socket.timeout("timed out")
            is_empty = queue.flush(outlet)
            if outlet.broken is not None:
                return outlet.broken
            poller.modify(sock, select.POLLIN if is_empty else select.POLLIN | select.POLLOUT)
            if time.monotonic() >= queue.last_put_s + ping_after_s:
                queue.put(PING, b"", urgent=True)
        poller = select.poll()
        poller.register(sock, select.POLLOUT)
        while not queue.flush(outlet) and time.monotonic() < self._flush_until_s:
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
    targets: Iterable[SocketAddress], silence_ns: int, waker: Waker, source: str | None
) -> socket.socket:
    """Return a connected non-blocking socket. Raises the last attempt's `OSError`, `_Closing` or `_Redial`.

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


def _connect_while_stalled(
    stalled: socket.socket, target: SocketAddress, silence_ns: int, waker: Waker, source: str | None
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
                if attempt := _start_attempt(target, silence_ns, source):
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


def _reset(sock: socket.socket) -> None:
    discard_on_close(sock)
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
