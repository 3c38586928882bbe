"""The simulated network: TCP-like connections, partitions and resets.

A connection carries frames one way, from the dialer. It never loses, duplicates or reorders them, but they
may arrive after a newer connection is up. Cutting a direction stalls its frames. A connection that stalls for
longer than its silence limit is closed on both sides.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.cluster.hello import REFUSED, Hello
from raftctl.cluster.peers.admission import EXCLUSION_CODES, PeerRefusalCode

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
REDIAL_MS = (5, 250)
# Cap on latency: TCP would give up, and a healed network delivers no ancient frames.
LONGEST_MS = 400
# A supervisor abandons a delivery after one second.
NOTIFY_RETRY_MS = 5
NOTIFY_TRIES = 200


class Connection:
    """One outgoing connection. The dialer's `hello` is delivered with each frame."""

    def __init__(self, dialer: Process, acceptor: Process, hello: Hello, opened: int) -> None:
        self.dialer = dialer
        self.acceptor = acceptor
        self.hello = hello
        self.route = dialer.address, acceptor.address
        self.is_open = True
        self.stalled_since = 0
        self.stalled: list[tuple[int, bytes]] = []
        self.requeued = 0  # leading frames in `stalled` that were in flight when the cut happened
        self.arrives = opened  # arrival time of the latest frame


class Network:
    """All connections, cuts and latencies."""

    def __init__(self, world: World, latency_ms: tuple[float, float], slow: float) -> None:
        """`slow` is the fraction of frames that take ten times as long."""
        self._world = world
        self._latency = latency_ms
        self._slow = slow
        self._rng = world.rng.child("network")
        self._cut: dict[tuple[str, str], int] = {}  # route → number of active cuts
        self._connections: list[Connection] = []
        self._generation = 0
        self.delays: dict[tuple[str, str], float] = {}  # route → latency multiplier

    # --- cuts

    def is_cut(self, source: str, target: str) -> bool:
        return self._cut.get((source, target), 0) > 0

    @property
    def has_cuts(self) -> bool:
        return any(self._cut.values())

    def cut(self, routes: list[tuple[str, str]]) -> None:
        for route in routes:
            self._cut[route] = self._cut.get(route, 0) + 1

    def heal(self, routes: list[tuple[str, str]]) -> None:
        for route in routes:
            self._cut[route] -= 1
        self.flush_stalled()

    def flush_stalled(self) -> None:
        """Deliver stalled frames after a cut has healed or a host has resumed."""
        for connection in list(self._connections):
            if not self.is_cut(*connection.route):
                self._transmit_stalled(connection)

    def _transmit_stalled(self, connection: Connection) -> None:
        stalled = connection.stalled
        connection.stalled = []
        connection.stalled_since = connection.requeued = 0
        if not connection.is_open:
            return
        for kind, body in stalled:
            self._transmit(connection, kind, body)

    # --- connections

    def dial(self, process: Process, address: str) -> None:
        """Try to connect, and keep retrying for as long as `address` is a target of the process."""
        if not process.is_alive or address not in process.targets or address in process.connections:
            return
        host = self._world.host_at(address)
        other = host.process if host else None
        refusal = "no answer"
        exclusion = None
        if other is None or not other.is_reachable:
            refusal = "refused"
        elif process.is_reachable and not (
            self.is_cut(process.address, address) or self.is_cut(address, process.address)
        ):
            refusal, exclusion = self._handshake(process, other, address)
        if refusal:
            process.failed_to_dial(address, refusal, exclusion)
            wait = self._rng.between(REDIAL_MS[0] * MS, REDIAL_MS[1] * MS)
            self._world.after(wait, self.dial, process, address)

    def _handshake(
        self, process: Process, other: Process, address: str
    ) -> tuple[str, PeerRefusalCode | None]:
        """Return the reason for a refusal ("" on success), and its code if the peer excludes `process`."""
        self._generation += 1
        ours = process.hello(address, self._generation)
        theirs = other.hello("", 0)
        seen_peers = self._world.checkers.seen_peers
        for observer, subject, own, hello in ((other, process, theirs, ours), (process, other, ours, theirs)):
            refusal = observer.seen_peers(own, hello)
            if refusal and refusal.code is PeerRefusalCode.CLUSTER:
                process.post(("other_cluster", address, theirs))
            if refusal:
                seen_peers.refused(process, other)
                if observer is process:
                    other.post(("frame", ours, REFUSED, refusal.code.value.encode("ascii")))
                excludes = observer is other and refusal.code in EXCLUSION_CODES
                return refusal.message, refusal.code if excludes else None
            seen_peers.on_handshake(observer, hello, subject)
        connection = Connection(process, other, ours, self._world.now)
        self._connections.append(connection)
        process.connections[address] = connection
        process.connected(address, self._generation, theirs)
        other.accepted(ours)
        # Accepting a handshake resets the acceptor's own dial backoff.
        self._world.after(self.latency((address, process.address)), self.dial, other, process.address)
        return "", None

    def send(self, connection: Connection, kind: int, body: bytes) -> bool:
        """Send a frame from the dialer. Return False if the connection is known to be closed."""
        if not connection.is_open:
            return False
        if self.is_cut(*connection.route) or connection.acceptor.is_deaf:
            self._stall(connection, len(connection.stalled), kind, body)
        else:
            self._transmit(connection, kind, body)
        return True

    def _stall(self, connection: Connection, place: int, kind: int, body: bytes) -> None:
        connection.stalled.insert(place, (kind, body))
        if not connection.stalled_since:
            connection.stalled_since = self._world.now
            self._world.after(connection.dialer.silence_ns, self._check_timeout, connection)

    def _check_timeout(self, connection: Connection) -> None:
        if (
            connection.is_open
            and connection.stalled_since
            and self._world.now - connection.stalled_since >= connection.dialer.silence_ns
        ):
            self.end(connection, "timed out")

    def latency(self, route: tuple[str, str]) -> int:
        low, high = self._latency
        span = (low + self._rng.fraction() * (high - low)) * self.delays.get(route, 1.0)
        span = span * 10 if self._rng.chance(self._slow) else span
        return int(min(span, LONGEST_MS) * MS)

    def _transmit(self, connection: Connection, kind: int, body: bytes) -> None:
        # Frames stay in order within a connection, but a newer connection may overtake them.
        arrives = max(connection.arrives, self._world.now + self.latency(connection.route))
        connection.arrives = arrives
        self._world.at(arrives, self._deliver, connection, kind, body)

    def _deliver(self, connection: Connection, kind: int, body: bytes) -> None:
        acceptor = connection.acceptor
        if not acceptor.is_alive:
            return
        if not self.is_cut(*connection.route):
            acceptor.post(("frame", connection.hello, kind, body))
        elif connection.is_open:
            # A stream has no gaps: retransmit this frame ahead of those not yet sent.
            self._stall(connection, connection.requeued, kind, body)
            connection.requeued += 1

    def end(self, connection: Connection, reason: str) -> None:
        """Close the connection at the dialer. Frames in flight still arrive, as with TCP."""
        if not connection.is_open:
            return
        connection.is_open = False
        self._connections.remove(connection)
        dialer = connection.dialer
        address = connection.acceptor.address
        if dialer.connections.get(address) is connection:
            del dialer.connections[address]
            dialer.disconnected(address, connection.hello.generation, reason)
            self._world.after(
                self._rng.between(REDIAL_MS[0] * MS, REDIAL_MS[1] * MS), self.dial, dialer, address
            )

    def reset(self, source: str, target: str) -> None:
        """Reset the connection from `source` to `target`, as a middlebox would."""
        for connection in [one for one in self._connections if one.route == (source, target)]:
            self.end(connection, "reset")

    def disconnect(self, process: Process) -> None:
        """Close all connections of `process` without notifying it."""
        for connection in [one for one in self._connections if process in (one.dialer, one.acceptor)]:
            if connection.dialer is process:
                connection.is_open = False
                self._connections.remove(connection)
                del process.connections[connection.acceptor.address]
            else:
                self._world.after(self.latency(connection.route), self.end, connection, "closed by the peer")

    def process_exited(self, process: Process, *, closes: bool) -> None:
        """Handle the death of `process`. `closes` is False after a power loss, when peers must time out."""
        for connection in [one for one in self._connections if process in (one.dialer, one.acceptor)]:
            if connection.dialer is process:
                connection.is_open = False
                self._connections.remove(connection)
            elif closes and not self.is_cut(process.address, connection.dialer.address):
                self._world.after(self.latency(connection.route), self.end, connection, "closed by the peer")
            else:
                self._world.after(connection.dialer.silence_ns, self.end, connection, "timed out")

    def notify(self, source: str, supervisor_hello: Hello, kind: int, bodies: dict[str, bytes]) -> None:
        """Send one frame from a supervisor to each reachable peer."""
        for address, body in bodies.items():
            if self.is_cut(source, address) or self.is_cut(address, source):
                continue
            self._world.after(
                self.latency((source, address)), self._notify_peer, address, supervisor_hello, kind, body
            )

    def _notify_peer(
        self, address: str, hello: Hello, kind: int, body: bytes, tries: int = NOTIFY_TRIES
    ) -> None:
        host = self._world.host_at(address)
        if host and host.process and host.process.is_reachable:
            host.process.post(("frame", hello, kind, body))
        elif host and host.is_paused and tries:
            # The kernel has accepted the connection, so the handshake succeeds if the process resumes in
            # time.
            self._world.after(NOTIFY_RETRY_MS * MS, self._notify_peer, address, hello, kind, body, tries - 1)
