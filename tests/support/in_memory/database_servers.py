"""Servers with a replicated database on `fake_cluster`. Each has a minimal supervisor that obeys its node."""

from __future__ import annotations

from typing import Callable

from raftctl.cluster.database.manual_promotion import encode_choice
from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.findings import DatabaseFinding
from raftctl.failover.database.rules import (
    EMPTY,
    UNKNOWN,
    AgentKind,
    DatabaseReport,
    DatabaseRole,
    DataPosition,
    PrimaryRecord,
    UnfitReason,
    must_save,
)
from raftctl.failover.model import Eligibility, Report, State
from raftctl.kv.takeover_record import encode_pause
from raftctl.raft.inputs import LEADER
from raftctl.util.quantities import SECOND
from support.in_memory.nodes import Host, World

MAX_LAG_MS = 10_000
STEP_MS = 5
# Longer than an election, the takeover delay and any wait in the promotion check.
TAKEOVER_MS = 9000


class Server:
    """One host. `writes` is its data, and `history` may be UNKNOWN or EMPTY."""

    def __init__(self, site: Site, node: Host, history: str) -> None:
        self.site = site
        self.node = node
        self.history = history
        self.writes: list[int] = [] if history == EMPTY else [0]
        self.role = DatabaseRole.REPLICA
        self.follows = ""
        self.was_emergency_primary = False
        self.is_linked = True  # replication reaches it
        self.is_polled = True
        self.is_replaying = False
        self.agent = AgentKind.OTHER
        self.findings: tuple[DatabaseFinding, ...] = ()
        self.has_failed = False
        self.culprit = "replication"  # the resource that has failed
        self.saved: list[list[int]] = []
        self.promotions = 0
        self.state = State.RUNNING  # of its resources, while it has any
        self.stop_ms = 0  # how much longer their stop takes
        self.before_demote: Callable[[], None] = lambda: None
        self._source: Server | None = None
        self._reset()

    def _reset(self) -> None:
        self._running = self._promoted = self._stopped = self._poll = self._poll_at_ms = 0
        self._is_final = False
        self._sent: Report | None = None

    @property
    def position(self) -> DataPosition:
        if self.role is DatabaseRole.DOWN:
            return DataPosition()
        return DataPosition(self.role, self.history, 0 if self.history == UNKNOWN else len(self.writes))

    @property
    def unfit(self) -> UnfitReason | None:
        servers = self.node.published.replication.servers
        return next(each.unfit for each in servers if each.instance == self.node.instance)

    def power_off(self) -> None:
        self.node.kill()
        self.role = DatabaseRole.DOWN

    def boot(self, history: str | None = None) -> None:
        """Start again as a replica, which reports `history` if that is given."""
        self.role = DatabaseRole.REPLICA
        self.history = history or self.history
        self.writes = [] if history == EMPTY else self.writes
        self._source = None
        self._reset()
        self.node.start()
        self.node.tick()

    def restore(self, history: str) -> None:
        self.role = DatabaseRole.REPLICA
        self.history = history
        self.writes = [0]
        self._source = None

    def step(self) -> None:
        status = self.node.published
        wanted = status.cluster_view(self.node.state).record
        view = status.replication.view if status.replication else None
        if self._running and (self.has_failed or (wanted != self._running and not status.pause.is_on)):
            self._demote()
        elif wanted > self._stopped and not self._running and not self.has_failed:
            self._promote(wanted)
        elif view and view.source and self.role is DatabaseRole.REPLICA and not self.position.is_restored:
            self._follow(view.primary, self.site.at(view.source))
        source = self._source
        is_up = self.is_linked and self.role is DatabaseRole.REPLICA
        if source and is_up and (source.role, source.follows) == (DatabaseRole.PRIMARY, self.follows):
            self.history = source.history
            self.writes = list(source.writes)
        if view and (view.poll != self._poll or view.is_urgent or self.site.now_ms >= self._poll_at_ms):
            self._poll = view.poll
            self.poll()
        self._report(status.pause.index)

    def _promote(self, record: int) -> None:
        self._running = record
        if not self.site.world.max_lag_ns.get(self.node.address):
            return
        view = self.node.published.replication.view
        assert view.record == record, "a takeover record without a nomination"
        assert not [each for each in self.site.primaries if each is not self], "two primaries"
        self.promotions += 1
        self._promoted = record
        self.history = self.follows = view.primary.promotion
        self.role = DatabaseRole.PRIMARY
        self._source = None
        self._is_final = self.was_emergency_primary = False
        self.poll()

    def _demote(self) -> None:
        self.stop_ms -= STEP_MS
        self.state = State.STOPPING if self.stop_ms > 0 else State.RUNNING
        if self.stop_ms > 0:
            return
        self.before_demote()
        if self.role is DatabaseRole.PRIMARY:
            self.role = DatabaseRole.REPLICA
        self._stopped = self._running
        self._running = 0
        self._is_final = True
        self.poll()

    def _follow(self, primary: PrimaryRecord, source: Server) -> None:
        if self.follows != primary.promotion and must_save(primary, self.position, self.follows):
            self.saved.append(list(self.writes))
        elif self.follows != primary.promotion:
            assert self.writes == source.writes[: len(self.writes)], "data is discarded unsaved"
        self.follows = primary.promotion
        self._source = source
        self._is_final = self.was_emergency_primary = False

    def poll(self) -> None:
        self._poll_at_ms = self.site.now_ms + 1000
        if self.is_polled and self.site.world.max_lag_ns.get(self.node.address):
            report = DatabaseReport(
                self.position,
                self._poll,
                self._promoted,
                self._is_final,
                self.follows,
                self.was_emergency_primary,
                agent=self.agent,
                is_replaying=self.is_replaying,
                findings=self.findings,
            )
            self.node.replica.receive_database(self.site.world.instant, report)
            self.node.tick()

    def _report(self, pause_index: int) -> None:
        report = Report(
            self.state if self._running else State.STOPPED,
            idle=not self._running,
            record=self._running,
            stopped_through=self._stopped,
            has_resources=True,
            stop_limit_ns=30 * SECOND,
            pause_index=pause_index,
            eligibility=Eligibility.INELIGIBLE if self.has_failed else Eligibility.ELIGIBLE,
            cause=Cause(Reason.RESOURCE_FAILED, self.culprit) if self.has_failed else None,
        )
        if report != self._sent:
            self._sent = report
            self.node.replica.receive_report(report)
            self.node.tick()


class Site:
    """One server for each of `histories`, and a witness if there are two. A client writes while `is_busy`."""

    def __init__(self, *histories: str) -> None:
        self.world = World()
        ports = (1, 2, 3)
        addresses = [f"tcp://h:{port}" for port in ports]
        self.world.witnesses = tuple(addresses[len(histories) :])
        self.world.max_lag_ns = dict.fromkeys(addresses[: len(histories)], MAX_LAG_MS * 1_000_000)
        self.nodes = [self.world.add(port, ports) for port in ports]
        self.servers = [Server(self, *pair) for pair in zip(self.nodes, histories)]
        self.acknowledged: list[int] = []
        self.is_busy = True

    @property
    def now_ms(self) -> int:
        return self.world.now_ms

    @property
    def primaries(self) -> list[Server]:
        return [each for each in self.servers if each.role is DatabaseRole.PRIMARY]

    @property
    def leader(self) -> Host:
        return next(node for node in self.nodes if node.alive and node.replica.core.role == LEADER)

    @property
    def stored(self) -> PrimaryRecord:
        return self.leader.replica.promotions.store.current

    @property
    def lost(self) -> list[int]:
        """The acknowledged writes that the primary lacks."""
        (primary,) = self.primaries
        return [each for each in self.acknowledged if each not in primary.writes]

    def at(self, address: str) -> Server:
        return next(each for each in self.servers if each.node.address == address)

    def run(self, span_ms: int) -> None:
        for _ in range(span_ms // STEP_MS):
            self.world.run(STEP_MS)
            # The primary goes last, so that a replica that is linked gets each write before a demotion.
            for server in sorted(self.servers, key=lambda each: each.role is DatabaseRole.PRIMARY):
                if server.node.alive:
                    server.step()
            for primary in self.primaries if self.is_busy and self.now_ms % 100 == 0 else ():
                primary.writes.append(self.now_ms)
                self.acknowledged.append(self.now_ms)

    def until(self, is_met: Callable[[], object], limit_ms: int = 15_000) -> int:
        """Run until `is_met`, and return how many ms that took."""
        start_ms = self.now_ms
        while not is_met():
            assert self.now_ms - start_ms < limit_ms, [node.decisions[-3:] for node in self.nodes]
            self.run(STEP_MS)
        return self.now_ms - start_ms

    def call(self, kind: RequestKind, body: bytes = b"", node: Host | None = None) -> NodeResponse:
        node = node or self.leader
        token = self.world.count()
        node.replica.submit(self.world.instant, NodeRequest(token, kind, body))
        node.tick()
        self.until(lambda: token in node.replies)
        return node.replies[token]

    def transfer(self, to: Server | None = None, **options: bool) -> NodeResponse:
        body = encode_transfer(to.node.instance if to else "", "root", **options)
        return self.call(RequestKind.TRANSFER, body)

    def offer(self, server: Server) -> str:
        servers = server.node.published.replication.servers
        return next(each.offer for each in servers if each.instance == server.node.instance)

    def promote(self, server: Server, offer: str = "") -> NodeResponse:
        body = encode_choice(server.node.instance, offer or self.offer(server))
        return self.call(RequestKind.PROMOTE, body, server.node)

    def set_paused(self, *, is_on: bool) -> None:
        response = self.call(RequestKind.PAUSE, encode_pause_request(encode_pause(1, is_on=is_on), 10_000))
        assert response.code is None


def running(replicas: int = 1) -> Site:
    """Return a site whose first server is the primary, and whose replicas are up to date."""
    site = Site("old", *[EMPTY] * replicas)
    site.until(lambda: site.primaries)
    site.run(2000)
    assert site.primaries == site.servers[:1]
    return site


def stale_site():
    """Return a site whose primary is lost, and whose replica is beyond `maxLag`."""
    site = running()
    h1, h2 = site.servers
    h2.is_linked = False
    site.run(MAX_LAG_MS + 2000)
    h1.power_off()
    site.run(TAKEOVER_MS)
    return site, h1, h2


def cut_link_at_demotion(primary, replica):
    def write_alone():
        replica.is_linked = False
        primary.writes.append(-1)
        primary.site.acknowledged.append(-1)
        primary.before_demote = lambda: None

    primary.before_demote = write_alone
