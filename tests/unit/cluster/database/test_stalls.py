"""The marks on the replicas of a database whose writes cannot wait, such as Redis (P10)."""

from __future__ import annotations

import pytest
from support.fakes.serving_leader import ServingLeader

from raftctl.cluster.database.stalls import StallWatch
from raftctl.failover.database.rules import DatabaseReport, DatabaseRole, DataPosition
from raftctl.failover.database.sync_state import SyncMode, SyncState


class Leader(ServingLeader):
    """The replica "b" reports once a second, and in the step after a question."""

    def __init__(self, mode=SyncMode.BOUNDED):
        super().__init__("b", mode=mode)
        self.watch = StallWatch("a", self, self.store, self.exchange, self.silence)
        self.mode = mode
        self.lag = 0  # None if nothing arrives
        self.received = self.offset
        self.is_reporting = self.is_answering = True
        self.run(3000)

    @property
    def is_marked(self):
        return self.store.current.stalled == ("b",)

    def poll(self):
        self.exchange.receive_report(self.now, DatabaseReport(self.position, sync=SyncState(self.mode)))
        if self.is_reporting:
            self._report()

    def _report(self):
        self.change_report("b", position=DataPosition(DatabaseRole.REPLICA, "h", self.received))

    def advance(self):
        self.received = self.received if self.lag is None else max(self.received, self.offset - self.lag)
        if self.is_answering and self.exchange.heard["b"].answers != self.exchange.question:
            self._report()
            self.change_frame("b", answers=self.exchange.question)
        self.store.current = self.store.current._replace(stalled=self.watch.advance(self.now, self.fitness))


def marked():
    leader = Leader()
    leader.lag = None
    leader.run(2000)
    assert not leader.is_marked
    leader.run(300)
    assert leader.is_marked
    return leader


def test_p10_a_replica_is_marked_two_polls_after_its_link_breaks_until_it_catches_up():
    leader = marked()
    leader.lag = 1000
    leader.run(9000)
    assert leader.is_marked
    leader.lag = 0
    leader.run(1000)
    assert not leader.is_marked


def test_p10_a_mark_stays_while_the_primary_is_idle_and_the_replica_lacks_writes():
    leader = marked()
    leader.is_busy = False
    leader.run(4000)
    assert leader.is_marked
    leader.lag = 0
    leader.run(1000)
    assert not leader.is_marked


def test_p10_a_mark_outlasts_the_primary():
    leader = marked()
    leader.role = DatabaseRole.DOWN
    leader.run(2000)
    assert leader.is_marked


def test_p10_an_offset_in_another_history_clears_no_mark():
    leader = marked()
    leader.is_reporting = leader.is_answering = False
    leader.change_report("b", position=DataPosition(DatabaseRole.REPLICA, "other", 1 << 40))
    leader.run(1000)
    assert leader.is_marked


def test_p10_a_silent_host_is_marked_without_an_answer():
    leader = Leader()
    leader.is_reporting = leader.is_answering = False
    leader.silent.add("b")
    leader.run(2200)
    assert leader.is_marked


EXCUSES = {
    "an idle primary": lambda leader: setattr(leader, "is_busy", False),
    "a dead primary": lambda leader: setattr(leader, "role", DatabaseRole.DOWN),
    "a large value": lambda leader: leader.change_report("b", is_replaying=True),
    "a lost network": lambda leader: setattr(leader, "is_cut_off", True),
    "an outage": lambda leader: leader.silent.update("bw"),
    "another kind of database": lambda leader: setattr(leader, "mode", SyncMode.UNSUPPORTED),
    "a slow replica": lambda leader: vars(leader).update(offset=leader.offset + 500, lag=500),
    "a slow poll": lambda leader: setattr(leader, "is_answering", False),
}


@pytest.mark.parametrize("excuse", EXCUSES)
def test_p10_no_replica_is_marked_because_of(excuse):
    leader = Leader()
    leader.lag = None
    leader.run(1000)
    EXCUSES[excuse](leader)
    for _ in range(40):
        leader.run(100)
        assert not leader.is_marked


def test_polls_in_quick_succession_count_as_one():
    leader = Leader()
    leader.lag = None
    for _ in range(5):
        leader.poll()
        leader.run(200)
        assert not leader.is_marked
