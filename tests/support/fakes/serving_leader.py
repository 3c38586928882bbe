"""What `SyncSet`, `StallWatch` and `SilenceWatch` see of a leader, with a clock that the test moves."""

from __future__ import annotations

from types import SimpleNamespace

from raftctl.cluster.database.fitness import Fitness
from raftctl.cluster.database.position_exchange import PositionExchange, PositionFrame
from raftctl.cluster.database.silence import SilenceWatch
from raftctl.failover.database.rules import DatabaseReport, DatabaseRole, DataPosition, PrimaryRecord
from raftctl.failover.database.sync_state import SyncMode, SyncState
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND, SECOND

STEP_MS = 100


class ServingLeader:
    """The host "a" is the primary, and "w" a witness. The leader doubles as its own `Core`.

    A subclass defines `poll`, which runs once a second, and `advance`, which runs in each step.
    """

    term = 1

    def __init__(self, *replicas: str, mode: SyncMode) -> None:
        self.now = Instant(1000 * SECOND, 1000 * SECOND)
        self.priorities = dict.fromkeys(("a", *replicas), 100)
        self.silent: set[str] = set()
        self.stopping: set[str] = set()
        self.is_cut_off = self.is_paused = False
        self.offset = 1000
        self.is_busy = True  # a client writes
        self.role = DatabaseRole.PRIMARY
        record = PrimaryRecord("a", "p1", 1)
        self.store = SimpleNamespace(current=record, committed=record)
        self.exchange = PositionExchange(None)
        self.silence = SilenceWatch(self, STEP_MS * MILLISECOND)
        self._acks = dict.fromkeys((*replicas, "w"), self.now)
        self._poll_in_ms = 0
        for each in replicas:
            position = DataPosition(DatabaseRole.REPLICA, "h", self.offset)
            report = DatabaseReport(position, sync=SyncState(mode))
            self.exchange.heard[each] = PositionFrame(report, is_host_eligible=True)

    @property
    def configuration(self) -> SimpleNamespace:
        members = {each: SimpleNamespace(instance=each) for each in (*self.priorities, "w")}
        return SimpleNamespace(members=members.values(), voters=set(members), find=members.get)

    def name(self, instance: str) -> str:
        return instance

    def is_witness(self, instance: str) -> bool:
        return instance == "w"

    def is_stopping(self, instance: str) -> bool:
        return instance in self.stopping

    def last_ack(self, instance: str) -> Instant | None:
        return self._acks.get(instance)

    def report_of(self, instance: str) -> SimpleNamespace:
        return SimpleNamespace(priority=self.priorities[instance])

    @property
    def position(self) -> DataPosition:
        return DataPosition() if self.role is DatabaseRole.DOWN else DataPosition(self.role, "h", self.offset)

    @property
    def fitness(self) -> Fitness:
        reports = {each: frame.report for each, frame in self.exchange.heard.items()}
        context = Fitness().context._replace(is_paused=self.is_paused)
        return Fitness(
            context, self.store.current, self.exchange.report, {"a": self.exchange.report, **reports}
        )

    def change_frame(self, instance: str, **fields: object) -> None:
        self.exchange.heard[instance] = self.exchange.heard[instance]._replace(**fields)

    def change_report(self, instance: str, **fields: object) -> None:
        self.change_frame(instance, report=self.exchange.heard[instance].report._replace(**fields))

    def freeze(self, span_ms: int) -> None:
        self.now = self.now.plus(span_ms * MILLISECOND)

    def run(self, span_ms: int) -> None:
        for _ in range(span_ms // STEP_MS):
            self.freeze(STEP_MS)
            self.offset += 10 * self.is_busy
            self._acks.update({each: self.now for each in self._acks if each not in self.silent})
            self._poll_in_ms -= STEP_MS
            if self._poll_in_ms <= 0:
                self._poll_in_ms = 1000
                self.poll()
            self.silence.observe(self.now, is_cut_off=self.is_cut_off)
            self.advance()
            self.silence.plan(self.now, self.store.current.awaited)

    def poll(self) -> None:
        raise NotImplementedError

    def advance(self) -> None:
        raise NotImplementedError
