"""Tracking the last contact with each peer, and whether a quorum is reachable."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.fakes.peer_sockets import hello, supervisor
from support.in_memory import nodes

from raftctl.net.dialer import SILENT_ELECTIONS
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.messages import ORIGIN, Position
from raftctl.server.quorum_watch import _LIMIT, Contacts, Quorum
from raftctl.util.addresses import parse
from raftctl.util.instants import Instant

MS = 1_000_000


def at(milliseconds):
    return Instant(milliseconds * MS, milliseconds * MS)


def test_contacts_are_tracked_by_instance_not_address():
    contacts = Contacts()
    contacts.record(hello("h2", instance="i2"), at(10))
    contacts.record(hello("h2", instance="i2"), at(30))
    contacts.record(hello("h2", instance="wiped"), at(70))
    assert contacts.age_ms("i2", at(100)) == 70
    assert contacts.age_ms("wiped", at(100)) == 30
    assert contacts.age_ms("i3", at(100)) is None


def test_last_reported_name_is_kept():
    contacts = Contacts()
    contacts.record(hello("h2", instance="i2")._replace(name="south"), at(10))
    contacts.record(supervisor("h2", instance="i2"), at(20))
    assert (contacts.name("i2"), contacts.name("i3")) == ("south", "")


def test_supervisor_does_not_count_as_contact():
    contacts = Contacts()
    contacts.record(supervisor("h2", instance="i2"), at(10))
    assert contacts.age_ms("i2", at(20)) is None


def test_oldest_contact_is_evicted_first():
    contacts = Contacts()
    for number in range(_LIMIT):
        contacts.record(hello("h2", instance=f"i{number}"), at(number))
    contacts.record(hello("h2", instance="i0"), at(_LIMIT))
    contacts.record(hello("h2", instance="one more"), at(_LIMIT + 1))
    assert contacts.age_ms("i1", at(_LIMIT + 1)) is None
    assert contacts.age_ms("i0", at(_LIMIT + 1)) == 1
    assert contacts.age_ms("one more", at(_LIMIT + 1)) == 0


SILENCE_MS = 2000


class World:
    """Node i1 among `count` voters, checked every 100 ms. The `active` peers send before each check."""

    def __init__(self, count=3):
        self.contacts = Contacts()
        self.now_ms = 0
        self.quorum = Quorum("i1", self.contacts, SILENCE_MS * MS // SILENT_ELECTIONS)
        self.configuration = self.of(*(f"i{number}" for number in range(1, count + 1)))
        self.leader = None
        self.removed = ORIGIN
        self.active = []

    @staticmethod
    def of(*instances, learners=()):
        return Configuration(
            "c",
            tuple(
                Member(instance, f"tcp://{instance}:1", instance not in learners) for instance in instances
            ),
        )

    def run(self, span_ms):
        """Return the changes during `span_ms`, as (ms, has_quorum)."""
        changes = []
        for _ in range(0, span_ms, 100):
            self.now_ms += 100
            now = Instant(self.now_ms * MS, self.now_ms * MS)
            for instance in self.active:
                self.contacts.record(hello(instance, instance=instance), now)
            view = SimpleNamespace(configuration=self.configuration, removed=self.removed)
            if self.quorum.check(now, SimpleNamespace(view=view, leader_address=self.leader)):
                changes.append((self.now_ms, self.quorum.has_quorum))
        return changes


def test_one_voter_is_its_own_majority():
    assert World(1).run(300) == [(100, True)]


def test_quorum_is_gained_immediately_and_lost_after_a_silence():
    world = World()
    world.active = ["i2"]
    assert world.run(5000) == [(100, True)]
    world.active = []
    # The last contact is at 5000 ms, and the second failed check reports the loss.
    assert world.run(5000) == [(7100, False)]
    assert world.quorum.reason == (
        "1 of 3 voters are reachable, 2 are needed: i2:1 silent for 5000 ms, i3:1 never seen"
    )
    world.active = ["i3"]
    assert world.run(300) == [(10100, True)]


def test_peers_have_a_grace_period_at_startup():
    assert World().run(5000) == [(2200, False)]


def test_new_voter_has_a_grace_period():
    world = World(1)
    world.run(5000)
    world.configuration = world.of("i1", "i2")
    assert world.run(5000) == [(7200, False)]


def test_suspended_process_reads_pending_frames_before_reporting_a_loss():
    """Pitfall 7.3: a stalled node acts on old knowledge when it wakes."""
    world = World()
    world.active = ["i2"]
    world.run(3000)
    world.active = []
    world.now_ms += 10_000
    assert world.run(100) == []
    world.active = ["i2"]
    assert world.run(3000) == []


def test_contact_with_a_leader_implies_a_quorum():
    world = World(5)
    world.active = ["i2"]
    world.leader = "tcp://i2:1"
    assert world.run(5000) == [(100, True)]
    world.leader = None
    assert world.run(1000) == [(5200, False)]


def test_own_leadership_or_a_silent_leader_does_not_imply_a_quorum():
    for leader in ("tcp://i1:1", "tcp://i2:1"):
        world = World()
        world.leader = leader
        assert world.run(5000) == [(2200, False)]


def test_learners_do_not_count():
    """Pitfall 1.6."""
    world = World()
    world.configuration = world.of("i1", "i2", "i3", "i4", learners=("i3", "i4"))
    world.active = ["i3", "i4"]
    assert world.run(5000) == [(2200, False)]


def test_learner_counts_only_voters():
    world = World()
    world.configuration = world.of("i1", "i2", learners=("i1",))
    world.active = ["i2"]
    assert world.run(5000) == [(100, True)]


def test_quorum_is_unknown_outside_a_cluster():
    world = World()
    world.configuration = world.of()
    assert world.run(5000) == []
    world.configuration = world.of("i1")
    assert world.run(300) == [(5100, True)]
    world.removed = Position(3, 7)
    assert world.run(300) == [(5400, None)]


def test_checks_are_rate_limited():
    world = World()
    world.quorum.check(
        Instant(0, 0),
        SimpleNamespace(
            view=SimpleNamespace(configuration=world.of("i1"), removed=ORIGIN), leader_address=None
        ),
    )
    assert world.quorum.check(Instant(99 * MS, 99 * MS), None) is False


def watch_quorum(node):
    """Have `node` watch its quorum as `server/loop.py` does."""
    contacts = Contacts()
    node.quorum = Quorum(node.instance, contacts, nodes.TIMING.election_max)
    publish = node.publish
    receive = node.replica.receive
    accepted = node.replica.accepted
    node.publish = lambda status, decisions: (
        publish(status, decisions),
        node.quorum.check(node.world.instant, status),
    )
    node.replica.receive = lambda now, hello, *rest: (contacts.record(hello, now), receive(now, hello, *rest))
    node.replica.accepted = lambda now, hello: (contacts.record(hello, now), accepted(now, hello))


def cut_all(world):
    world.unreachable = set(world.nodes)
    for node in world.nodes.values():
        for address in list(node.up):
            node.up.discard(address)
            node.replica.disconnected(world.instant, parse(address), 0, "gone", "")
            node.tick()


@pytest.mark.slow
def test_new_leader_reports_the_regained_quorum_promptly():
    """Handshake, election and first commit can fall between two checks, and an idle leader rarely checks."""
    delays = []
    for span_ms in range(5000, 7000, 50):
        world, _ = nodes.bootstrapped()
        for node in world.nodes.values():
            watch_quorum(node)
        world.run(1000)
        cut_all(world)
        world.run(span_ms)
        assert not any(node.quorum.has_quorum for node in world.nodes.values())
        world.unreachable = set()
        while not world.leaders():
            world.run(1)
        leader = world.leaders()[0]
        elected_ms = world.now_ms
        while not leader.quorum.has_quorum:
            world.run(1)
        delays.append(world.now_ms - elected_ms)
    assert max(delays) <= 200, delays
