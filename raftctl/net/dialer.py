"""Sends a node's frames to its peers, and tells it which of them are connected.

Connections are one-way: the dialer writes and the listener (listener.py) reads, so replies use the peer's own
connection. The node loop writes directly to the socket while nothing is queued; the connection's thread sends
the rest (`connection.py`). A closed connection proves nothing about the peer (P4.4).

With a second network, a peer has a connection on each, and both carry the same stream (`streams.py`). The
node hears of the stream as if it were one connection, which is up while either of them is.
"""

from __future__ import annotations

import itertools
import logging
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Callable, NamedTuple

from raftctl.cluster.hello import SECOND_ADDRESS, Announcement, Hello
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.admission import SUPERSEDED, PeerRefusalCode
from raftctl.cluster.records import encode_record
from raftctl.net.connection import Link, PeerConnection
from raftctl.net.dialing import STALL_CHECK_S, DialFailure, classify, describe
from raftctl.net.endpoints import SocketAddress
from raftctl.net.handshake import AdmissionCheck, Excluded, Refused
from raftctl.net.log_limit import LogLimiter
from raftctl.net.send_queue import Outlet, SendQueue
from raftctl.net.tcp_info import read_tcp_info
from raftctl.util import clock
from raftctl.util.addresses import Address, abbreviate
from raftctl.util.instants import Instant
from raftctl.util.secret import Secret

# An inbound connection is closed after this many times `election max` without data.
SILENT_ELECTIONS = 2
# The redial backoff doubles up to a maximum, which is lower while a node is bootstrapping or joining.
MAX_BACKOFF_S = 1.0
JOINING_BACKOFF_S = 0.25
# An idle connection is pinged after this fraction of the silence timeout.
_PING_FRACTION = 0.6

_log = logging.getLogger(__name__)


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
        self._peers: dict[Address, PeerSender] = {}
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
                address: previous.get(address) or PeerSender(self, address)
                for address in sorted(set(addresses))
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

    def ping_after_s(self, theirs: Hello) -> float:
        """Return how long the connection to the peer that sent `theirs` may be idle."""
        # The peer's silence timeout may be shorter than ours.
        peer_silence_ns = SILENT_ELECTIONS * theirs.election_min_ns or self.silence_ns
        longest_s = min(self.silence_ns, peer_silence_ns) * _PING_FRACTION / 1e9
        second = self.second
        return min(longest_s, second.ping_s) if second else longest_s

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


class PeerSender:
    """The stream to one peer, and its connection on each network. Tells the node what becomes of it."""

    def __init__(self, dialer: Dialer, address: Address) -> None:
        self.dialer = dialer
        self.address = address
        self.queue = SendQueue()
        self.connections: tuple[PeerConnection, ...] = (
            PeerConnection(self),
        )  # the first network's comes first
        self._lock = threading.Lock()  # orders the changes of `stream`, and what is posted about them
        self.stream: Link | None = None  # the link that opened it, which may have closed since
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
            self.connections = (first, PeerConnection(self, route)) if route else (first,)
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
            self._check_stall_at_s = self.queue.last_put_s + STALL_CHECK_S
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

    def joinable(self, connection: PeerConnection) -> int:
        """Return the generation of the stream if another connection carries it, and otherwise 0."""
        stream = self.stream
        is_carried = any(other.works for other in self.connections if other is not connection)
        return stream.own.generation if stream and is_carried else 0

    def up(self, connection: PeerConnection, link: Link, outlet: Outlet) -> bool:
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
