"""Whether a node is the leader right now, given its last report, its lease state and both clocks."""

from __future__ import annotations

import pytest
from support.fakes.hook_processes import OWN, FakeLoop

from raftctl import ipc
from raftctl.failover.model import ClusterView
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.resources.lease import LeaseWatch
from raftctl.util.instants import Instant

MS = 1_000_000
END = Instant(1000 * MS, 2000 * MS)


class World:
    def __init__(self):
        self.loop = FakeLoop()
        self.lease_state = LeaseState.create()
        self.now = Instant(0, 0)
        self.states = []
        self.lease = LeaseWatch(self.loop, self._on_change, lambda: self.now)
        self.lease.attach(self.lease_state)

    def _on_change(self):
        self.states.append(self.lease.facts.state)

    def report(self, state, term):
        self.lease.set_state(ipc.StateChanged(state, "?", term, OWN, "r", (), "", ClusterView()))


@pytest.fixture
def world():
    made = World()
    yield made
    made.lease_state.close()


@pytest.mark.parametrize(
    "now, term, leading, is_leader",
    [
        (Instant(999 * MS, 1999 * MS), 7, True, True),
        (Instant(1000 * MS, 1999 * MS), 7, True, False),
        (Instant(999 * MS, 2000 * MS), 7, True, False),
        (Instant(0, 0), 7, False, False),
        (Instant(0, 0), 8, True, False),
    ],
)
def test_p2_leader_needs_a_lease_for_its_term_that_is_valid_on_both_clocks(
    world, now, term, leading, is_leader
):
    world.lease_state.publish(PublishedLease(1, term, leading, END))
    world.now = now
    world.report("LEADER", 7)
    assert world.lease.is_leader is is_leader
    assert world.lease.facts.reason == ("r" if is_leader else "the lease expired")


def test_p2_lease_expiry_is_detected_without_a_message(world):
    world.lease_state.publish(PublishedLease(1, 7, True, END))
    world.report("LEADER", 7)
    world.loop.run(1000)
    assert world.states == ["LEADER"]
    world.now = END
    world.loop.run(1)
    assert world.states == ["LEADER", "CANDIDATE"]
    world.report("FOLLOWER", 7)
    world.loop.run(10_000)
    assert world.states[-2:] == ["CANDIDATE", "FOLLOWER"]


def test_node_exit_is_a_known_state_change_only_for_a_leader(world):
    world.lease_state.publish(PublishedLease(1, 7, True, END))
    world.report("LEADER", 7)
    world.lease.detach("node exited")
    assert (world.states[-1], world.lease.facts.reason) == ("CANDIDATE", "node exited")
    assert world.lease.is_known
    world.report("FOLLOWER", 7)
    world.lease.detach("node exited")
    assert not world.lease.is_known
