"""The commit index is persisted without delaying writes, and is restored at startup."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import TIMING, World

from raftctl.cluster.store.requests import RequestKind
from raftctl.kv.command_format import encode_put
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import APPLY_STEP, Core
from raftctl.raft.core_state import IDLE_NS, LEADERLESS_ELECTIONS
from raftctl.raft.inputs import Persisted, Received, Restored, Stopping
from raftctl.raft.messages import COMMAND, CONFIGURATION, Append, Entry, HardState, Position, PreVote, Vote
from raftctl.util.errors import InvariantError
from raftctl.util.instants import Instant

MEMBERS = encode(configuration("c", [Member(name, name, True) for name in ("n1", "n2", "n3")]))


class Follower:
    """A core that follows n2 in term 1, with an instant disk. `written` records each write."""

    def __init__(self, committed=0, entries=()):
        self.now = Instant(0, 0)
        self.written = []
        entries = (Entry(1, 1, CONFIGURATION, MEMBERS), *entries)
        restored = Restored(HardState(1), entries, committed=committed)
        self.core = Core(
            own="n1", incarnation=1, timing=TIMING, restored=restored, now=self.now, random=lambda: 0.0
        )

    def give(self, given):
        self.core.step(self.now, given)
        while True:
            ready = self.core.ready(self.now)
            if ready.write is None:
                return
            self.written.append(([entry.index for entry in ready.write.entries], ready.write.committed))
            self.core.step(self.now, Persisted(ready.write.number))

    def append(self, commit, *indexes, after=1):
        """Receive an append from n2 with the entries `indexes`, which follow 1:`after`."""
        entries = tuple(Entry(1, index, COMMAND, b"") for index in indexes)
        previous = Position(1, after)
        self.give(Received("n2", 1, Append(1, 1, TIMING.election_min, 1, previous, commit, entries)))

    def wait(self, span, commit, last):
        """Receive heartbeats for `span` ns."""
        for _ in range(span // TIMING.heartbeat):
            self.now = self.now.plus(TIMING.heartbeat)
            self.append(commit, after=last)


@pytest.fixture
def follower():
    return Follower()


def test_commit_index_is_written_with_the_next_entries_or_when_idle(follower):
    follower.append(1, 2)
    follower.append(2, 3, after=2)
    follower.append(3, after=3)
    assert follower.written == [([2], 1), ([3], 2)]
    follower.wait(IDLE_NS - TIMING.heartbeat, 3, 3)
    assert len(follower.written) == 2
    follower.wait(10 * IDLE_NS, 3, 3)
    assert follower.written[2:] == [([], 3)]


def test_commit_index_write_does_not_delay_a_vote(follower):
    """The leader goes silent before the idle write is due, so the next write is the vote."""
    follower.append(2, 2)
    follower.now = follower.now.plus(2 * IDLE_NS)
    follower.give(Received("n3", 1, PreVote(2, Position(1, 2))))
    assert follower.written == [([2], 1)]
    follower.give(Received("n3", 1, Vote(2, Position(1, 2))))
    assert follower.written == [([2], 1), ([], 2)]
    assert follower.core._state.hard.vote == "n3"


@pytest.mark.parametrize(
    "trigger", [Stopping(), Received("n3", 1, PreVote(1, Position(0, 0)))], ids=["stopping", "leaderless"]
)
def test_leaderless_node_writes_the_commit_index_when_no_election_is_imminent(follower, trigger):
    follower.append(1, 2)
    follower.append(2, after=2)
    follower.now = follower.now.plus(LEADERLESS_ELECTIONS * TIMING.election_max + 1)
    follower.give(trigger)
    assert follower.written == [([2], 1), ([], 2)]


def test_startup_returns_all_known_commits_at_once():
    entries = tuple(Entry(1, index, COMMAND, b"") for index in range(2, 2 * APPLY_STEP + 3))
    follower = Follower(2 * APPLY_STEP, entries)
    assert follower.core.commit_index == 2 * APPLY_STEP
    assert [entry.index for entry in follower.core.take_recovered()] == list(range(1, 2 * APPLY_STEP + 1))
    assert follower.core.take_recovered() == ()
    follower.append(2 * APPLY_STEP + 2, after=2 * APPLY_STEP + 2)
    assert follower.core.commit_index == 2 * APPLY_STEP + 2


def test_p1_leader_cannot_replace_entries_committed_before_the_restart():
    follower = Follower(2, (Entry(1, 2, COMMAND, b""), Entry(1, 3, COMMAND, b"")))
    follower.give(
        Received(
            "n2", 1, Append(2, 1, TIMING.election_min, 1, Position(1, 2), 2, (Entry(2, 3, COMMAND, b""),))
        )
    )
    assert follower.core.view().last_index == 3
    with pytest.raises(InvariantError, match="truncation of committed entries"):
        follower.give(
            Received(
                "n2", 1, Append(2, 1, TIMING.election_min, 1, Position(1, 1), 2, (Entry(2, 2, COMMAND, b""),))
            )
        )


def test_store_is_restored_before_the_first_tick():
    world = World()
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(300)
    assert world.call(world.leaders()[0], RequestKind.PROPOSE, encode_put(b"k", b"v")).code is None
    world.run(1000)
    for node in world.nodes.values():
        node.kill()
    for node in world.nodes.values():
        node.start()
        assert node.replica.requests.look_up(b"k").value == b"v"
        assert node.replica.status().applied == node.replica.core.commit_index > 2


def test_possibly_committed_key_is_not_reported_as_absent():
    """All nodes lose power with the last write on disk, before any has recorded its commit."""
    world = World()
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(300)
    for key in (b"before", b"last"):
        assert world.call(world.leaders()[0], RequestKind.PROPOSE, encode_put(key, b"v")).code is None
    for node in world.nodes.values():
        node.kill()
    lone = next(iter(world.nodes.values()))
    lone.start()
    lone.tick()
    assert lone.replica.applier.undecided_keys() == (b"last",)
    codes = [lone.replica.look_up(key).code for key in (b"before", b"last", b"none")]
    assert codes == [None, "no_leader", "not_found"]
    for node in list(world.nodes.values())[1:]:
        node.start()
        node.tick()
    world.run(3000)
    assert lone.replica.look_up(b"last").value == b"v" and lone.replica.applier.undecided_keys() == ()
