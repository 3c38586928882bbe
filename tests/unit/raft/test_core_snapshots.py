"""Snapshot cases that scenarios cannot reach: forged chunks, limits and interrupted installations."""

from __future__ import annotations

import pytest

from raftctl.raft import disk_health, lease, snapshot_transfer
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import APPLY_STEP, Core
from raftctl.raft.inputs import (
    FOLLOWER,
    LEADER,
    Campaign,
    PeerConnected,
    PeerDisconnected,
    Persisted,
    Proposed,
    Received,
    Restored,
    SnapshotTaken,
    TimerFired,
    Timing,
)
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    ORIGIN,
    Append,
    AppendReply,
    Chunk,
    Entry,
    HardState,
    Install,
    InstallReply,
    Position,
    PreVoteReply,
    Release,
    SnapshotMark,
    TimeoutNow,
    VoteReply,
)
from raftctl.raft.role_state import CandidateState
from raftctl.util.errors import InvariantError
from raftctl.util.instants import Instant

MS = 1_000_000
TIMING = Timing(100 * MS, 500 * MS, 1000 * MS)
BODY = encode(configuration("c", [Member(name, name, True) for name in ("n1", "n2")]))


def log_of(terms, first=1):
    entries = [Entry(term, index, COMMAND, b"x") for index, term in enumerate(terms, first)]
    if first == 1:
        entries[0] = entries[0]._replace(kind=CONFIGURATION, body=BODY)
    return tuple(entries)


def mark_of(term, index, size=100):
    return SnapshotMark(Position(term, index), 1, BODY, size)


class Node:
    """The core of `n1` in a two-node cluster. Writes complete immediately unless `stuck` is set."""

    def __init__(self, terms=(1,), base=ORIGIN, marks=(), hard=None):
        self.now = Instant(0, 0)
        entries = log_of(terms, base.index + 1)
        self.core = Core(
            own="n1",
            incarnation=1,
            timing=TIMING,
            restored=Restored(hard or HardState(3), entries, base, marks),
            now=self.now,
            random=lambda: 0.0,
        )
        self.stuck = False
        self.sent = []
        self.writes = []
        self.committed = []
        self.installed = []
        self.chunks = []
        self.give(PeerConnected("n2", 1, 1))

    def give(self, *given):
        for one in given:
            self.core.step(self.now, one)
            self.drain()

    def drain(self):
        while True:
            ready = self.core.ready(self.now)
            self.sent += [message for _, message in ready.messages]
            self.committed += [entry.index for entry in ready.committed]
            self.installed += [ready.installed] if ready.installed else []
            self.chunks += [wanted for _, wanted in ready.chunks]
            if ready.write is None:
                return
            self.writes.append(ready.write)
            if self.stuck:
                return
            self.core.step(self.now, Persisted(ready.write.number))

    def receive(self, message):
        self.sent.clear()
        self.give(Received("n2", 1, message))
        return self.sent[-1] if self.sent else None

    def install(self, mark, offset, data, term=4):
        return self.receive(Install(term, 1, 500 * MS, 1, mark, offset, data))

    def append(self, previous, *entries, commit=0, term=4):
        return self.receive(Append(term, 1, 500 * MS, 1, previous, commit, entries))

    @property
    def state(self):
        return self.core._state


# --- the follower


def test_entries_after_a_matching_snapshot_are_kept():
    node = Node((1, 3, 3, 3, 3))
    assert node.install(mark_of(3, 3), 0, b"x" * 100) == AppendReply(4, 1, 1, True, 3, ORIGIN)
    assert (node.state.log.base, node.state.log.last) == (ORIGIN, Position(3, 5))
    assert (node.installed, node.writes[-1].base) == ([mark_of(3, 3)], None)
    assert node.append(Position(3, 5), commit=5).match == 5
    assert node.committed == [4, 5]


def test_a_snapshot_may_cover_entries_that_still_wait_for_a_slow_disk(monkeypatch):
    monkeypatch.setattr(disk_health, "WRITE_BYTES", 1)  # one entry per write
    node = Node(hard=HardState(4, None, 500 * MS))
    node.stuck = True
    node.append(Position(1, 1), *log_of([4] * 9, first=2))
    node.install(mark_of(4, 9), 0, b"x" * 100)
    for _ in range(3):
        node.give(Persisted(node.writes[-1].number))
    assert node.installed == [mark_of(4, 9)] and node.state.submitted_index < node.state.durable_index
    node.stuck = False
    node.give(Persisted(node.writes[-1].number))
    assert node.append(Position(4, 10), commit=10).match == 10
    assert node.committed == [10]


def test_a_local_snapshot_may_overtake_the_one_being_received():
    last = APPLY_STEP + 10
    node = Node([1] + [4] * (last - 1), hard=HardState(4, None, 500 * MS))
    node.stuck = True
    node.install(mark_of(4, 3), 0, b"x" * 100)
    node.append(Position(4, last), commit=last)
    node.drain()
    node.give(Persisted(node.writes[-1].number), SnapshotTaken(node.core.snapshot_mark(100)))
    node.committed.clear()
    node.give(Persisted(node.writes[-1].number))
    assert node.installed == [mark_of(4, 3)] and node.state.applied_index < node.state.snapshot_index
    node.drain()
    assert node.committed == list(range(4, last + 1))


def test_a_conflicting_log_is_replaced_with_the_last_chunk():
    node = Node((1, 2, 2, 2, 2))
    assert node.install(mark_of(3, 3), 0, b"x" * 60) == InstallReply(4, 1, 1, Position(3, 3), 60)
    assert node.install(mark_of(3, 3), 60, b"x" * 40).match == 3
    assert node.writes[-1].base == Position(3, 3)
    assert node.writes[-1].chunk == Chunk(mark_of(3, 3), 60, b"x" * 40)
    view = node.core.view()
    assert (view.last_index, view.commit_index, view.snapshot_index) == (3, 3, 3)
    assert node.append(Position(3, 3), Entry(4, 4, COMMAND, b"y"), commit=4).match == 4
    assert node.committed == [4]


def test_pitfall_4_3_a_misplaced_chunk_gets_the_current_offset():
    node = Node()
    mark = mark_of(3, 9)
    assert node.install(mark, 50, b"x") == InstallReply(4, 1, 1, Position(3, 9), 0)
    assert node.install(mark, 0, b"x" * 30).offset == 30
    assert node.install(mark, 0, b"x" * 30).offset == 30
    assert node.install(mark, 70, b"x" * 30).offset == 30
    assert [len(write.chunk.data) for write in node.writes if write.chunk] == [0, 30]


@pytest.mark.parametrize("other, term", [(mark_of(3, 8), 4), (mark_of(3, 9, 99), 4), (mark_of(3, 9), 5)])
def test_pitfall_4_3_another_snapshot_or_leader_starts_over(other, term):
    node = Node()
    node.install(mark_of(3, 9), 0, b"x" * 30)
    assert node.install(other, 30, b"x" * 30, term).offset == 0
    assert node.install(other, 0, b"x" * 10, term).offset == 10


def test_a_chunk_is_not_acknowledged_while_the_previous_is_being_written():
    node = Node(hard=HardState(4, None, 500 * MS))
    node.stuck = True
    assert node.install(mark_of(3, 9), 0, b"x" * 30) is None
    assert node.writes[-1].chunk == Chunk(mark_of(3, 9), 0, b"")  # reserves space first
    node.give(Persisted(node.writes[-1].number))
    assert node.sent == [] and node.writes[-1].chunk == Chunk(mark_of(3, 9), 0, b"x" * 30)
    assert node.install(mark_of(3, 9), 30, b"x" * 30) is None
    node.stuck = False
    node.give(Persisted(node.writes[-1].number))
    assert node.sent[-1] == InstallReply(4, 1, 1, Position(3, 9), 30)


def test_a_follower_without_the_earlier_chunks_requests_offset_zero():
    node = Node(hard=HardState(4, None, 500 * MS))
    assert node.install(mark_of(3, 9), 60, b"x" * 40) == InstallReply(4, 1, 1, Position(3, 9), 0)
    assert [write.chunk.data for write in node.writes if write.chunk] == [b""]


def test_p3_a_snapshot_that_does_not_fit_leaves_the_log_intact():
    node = Node((1, 2, 2), hard=HardState(4, None, 500 * MS))
    node.stuck = True
    node.install(mark_of(3, 9), 0, b"x" * 100)
    node.give(Persisted(node.writes[-1].number, False))
    assert node.sent == [] and node.state.partial is None and node.state.log.last == Position(2, 3)
    node.stuck = False
    assert node.install(mark_of(3, 9), 0, b"x" * 100).match == 9


def test_a_write_for_an_abandoned_transfer_acknowledges_nothing():
    node = Node(hard=HardState(5, None, 500 * MS))
    node.stuck = True
    node.install(mark_of(3, 9), 0, b"x" * 30, term=5)
    node.give(Persisted(node.writes[-1].number))
    assert node.install(mark_of(3, 8), 0, b"x" * 20, term=5) is None
    node.sent.clear()
    node.give(Persisted(node.writes[-1].number))
    assert node.sent == [] and node.writes[-1].chunk == Chunk(mark_of(3, 8), 0, b"")


def test_a_chunk_that_waited_for_space_is_dropped_after_a_leader_change():
    """Installing it would take the store back to before entries that have been applied since."""
    node = Node((1, 3, 3, 3, 3), hard=HardState(4, None, 500 * MS))
    node.stuck = True
    node.install(mark_of(3, 3), 0, b"x" * 100)
    reservation = node.writes[-1]
    node.append(Position(3, 5), commit=5, term=5)
    assert node.committed == [1, 2, 3, 4, 5]
    node.stuck = False
    node.give(Persisted(reservation.number))
    assert (node.installed, node.committed) == ([], [1, 2, 3, 4, 5])


def test_an_append_whose_entries_a_snapshot_discards_is_not_acknowledged():
    node = Node(hard=HardState(4, None, 500 * MS))
    node.stuck = True
    node.install(mark_of(4, 9), 0, b"x" * 100)
    reservation = node.writes[-1]
    assert node.append(Position(1, 1), Entry(4, 2, COMMAND, b"y")) is None
    node.give(Persisted(reservation.number))
    assert node.core.is_installing and node.sent == []
    node.give(Persisted(node.writes[-1].number))
    assert node.sent == [AppendReply(4, 1, 1, True, 9, ORIGIN)]


def test_p3_an_installing_follower_acknowledges_no_entries():
    node = Node((1, 2, 2, 2), hard=HardState(4, None, 500 * MS))
    node.append(Position(2, 2), commit=2)
    node.stuck = True
    assert node.install(mark_of(3, 9), 0, b"x" * 100) is None
    node.give(Persisted(node.writes[-1].number))
    assert node.append(ORIGIN, *log_of((1, 2, 3)), commit=3) == AppendReply(4, 1, 1, True, 0, ORIGIN)
    assert node.core.durable[1] == Position(2, 4)  # what a restart would find (P7)
    assert not node.core.may_snapshot and not node.state.can_campaign
    node.stuck = False
    node.give(Persisted(node.writes[-1].number))
    assert node.sent[-1].match == 9 and node.core.durable[1] == Position(3, 9)
    assert node.committed == [1, 2]


def test_p3_an_installing_follower_ignores_other_snapshots_and_timeout_now():
    node = Node((1, 3, 3))
    node.install(mark_of(3, 5), 0, b"x" * 99)
    node.stuck = True
    node.install(mark_of(3, 5), 99, b"x")
    for message in (
        Install(5, 1, 500 * MS, 1, mark_of(4, 6), 0, b"y"),
        TimeoutNow(Release("n2", 1, 5, "n1"), Position(3, 5)),
    ):
        node.receive(message)
        assert (node.core.is_installing, node.core.role, node.core.term) == (True, FOLLOWER, 5)
    node.stuck = False
    node.give(Persisted(node.writes[-1].number))
    assert node.installed == [mark_of(3, 5)]


def test_pitfall_5_5_a_snapshot_that_does_not_fit_can_be_retried():
    node = Node((1, 2, 2), hard=HardState(4, None, 500 * MS))
    mark = mark_of(3, 9)
    node.stuck = True
    for _ in range(2):
        assert node.install(mark, 0, b"x" * 100) is None
        assert node.writes[-1].chunk == Chunk(mark, 0, b"")
        node.give(Persisted(node.writes[-1].number, has_room=False))
        assert node.sent == [] and node.core.durable[1] == Position(2, 3)
    assert node.state.can_campaign and node.append(Position(2, 3)).accepted
    node.stuck = False
    assert node.install(mark, 0, b"x" * 100).match == 9


def test_a_snapshot_from_an_earlier_term_is_rejected():
    node = Node(hard=HardState(5))
    assert node.install(mark_of(3, 9), 0, b"x" * 100, term=4) == AppendReply(5, 1, 0, False, 0, ORIGIN)
    assert node.writes == [] and node.state.partial is None


# --- startup


def test_startup_resumes_after_the_latest_snapshot():
    node = Node((3, 3), Position(3, 7), (mark_of(3, 7), mark_of(3, 8)))
    view = node.core.view()
    assert (view.commit_index, view.last_index, view.snapshot_index) == (8, 9, 8)
    assert view.configuration.voters == ("n1", "n2") and node.committed == []
    assert node.append(Position(3, 9), commit=9).match == 9
    assert node.committed == [9]


@pytest.mark.parametrize("terms", [(1, 2, 2), (1, 2, 2, 2, 2, 2, 2, 2, 2, 2)])
def test_an_interrupted_install_is_completed_at_startup(terms):
    """The snapshot is durable, but the short or conflicting log has not been replaced."""
    node = Node(terms, marks=(mark_of(3, 8),))
    assert (node.writes[0].base, node.core.durable[1]) == (Position(3, 8), Position(3, 8))
    assert node.append(Position(3, 8), Entry(4, 9, COMMAND, b""), commit=9).match == 9
    assert node.committed == [9]


def test_a_log_that_starts_after_its_snapshots_is_rejected():
    with pytest.raises(InvariantError):
        Node((3,), Position(3, 7), (mark_of(3, 6),))


def test_startup_compacts_up_to_the_older_snapshot():
    node = Node((1, 3, 3, 3, 3), marks=(mark_of(3, 2), mark_of(3, 4)))
    assert node.state.log.base == Position(3, 2)
    node.append(Position(3, 5), commit=5)
    assert node.writes[-1].drop_upto == 2
    node.append(Position(3, 5), Entry(3, 6, COMMAND, b""))
    assert node.writes[-1].drop_upto == 0, "sent only once"


# --- the leader


class Leader(Node):
    """The leader of term 4, with `count` entries committed and the log compacted up to `keep`."""

    def __init__(self, count=20, keep=10):
        super().__init__((1,) + (3,) * (count - 2), hard=HardState(3))
        self.give(
            Campaign(), Received("n2", 1, PreVoteReply(4, True, 0)), Received("n2", 1, VoteReply(4, True))
        )
        assert self.core.role == LEADER
        self.acknowledge(count)
        for index in (keep, count):
            self.give(SnapshotTaken(SnapshotMark(self.state.log.position(index), 1, BODY, 100)))
        self.sent.clear()

    def acknowledge(self, match):
        generation = self.state.connections["n2"]
        self.give(Received("n2", generation, AppendReply(4, generation, 1, True, match, ORIGIN)))

    def refuse(self, hint):
        self.state.progress["n2"].match_index = 0
        self.state.progress["n2"].next_index = 21
        self.give(Received("n2", 1, AppendReply(4, 1, 1, False, 0, hint)))

    def answer(self, offset, position=None):
        self.give(Received("n2", 1, InstallReply(4, 1, 1, position or Position(4, 20), offset)))


def test_only_a_peer_below_the_base_gets_the_snapshot():
    leader = Leader()
    assert leader.state.log.base == Position(3, 10)
    leader.refuse(Position(3, 10))
    assert leader.chunks == [] and leader.sent[-1].previous == Position(3, 10)
    leader = Leader()
    leader.refuse(Position(3, 9))
    assert [wanted.offset for wanted in leader.chunks] == [0]
    assert leader.sent[-1].previous == ORIGIN and leader.sent[-1].entries == ()


def test_a_peer_whose_entry_at_the_base_differs_gets_the_snapshot():
    leader = Leader()
    leader.refuse(Position(2, 10))
    assert [wanted.mark.position for wanted in leader.chunks] == [Position(4, 20)]


def test_chunks_are_sent_one_at_a_time_and_followed_by_entries():
    leader = Leader()
    leader.refuse(Position(1, 1))
    leader.answer(40)
    leader.answer(40)  # a duplicate
    leader.answer(80, Position(3, 10))  # for another snapshot
    leader.answer(100)  # completion must be an AppendReply
    leader.give(Proposed(1, COMMAND, b"z"))
    assert [wanted.offset for wanted in leader.chunks] == [0, 40]
    assert not any(message.entries for message in leader.sent)
    leader.acknowledge(20)
    assert [entry.index for entry in leader.sent[-1].entries] == [21]


def test_a_lost_chunk_is_resent_and_heartbeats_continue():
    leader = Leader()
    leader.refuse(Position(1, 1))
    leader.sent.clear()
    for _ in range(9):
        leader.now = leader.now.plus(100 * MS)
        heartbeat = AppendReply(4, 1, leader.state.leading.rounds.current, True, 0, ORIGIN)
        leader.give(Received("n2", 1, heartbeat), TimerFired())
    assert len(leader.chunks) == 1 and len(leader.sent) == 9
    leader.now = leader.now.plus(100 * MS)
    leader.give(TimerFired())
    assert len(leader.chunks) == 2


def test_p2_a_chunk_reply_renews_the_lease():
    leader = Leader()
    leader.refuse(Position(1, 1))
    for _ in range(5):
        leader.now = leader.now.plus(100 * MS)
        leader.give(TimerFired())
    leader.now = leader.now.plus(10 * MS)
    assert not lease.is_held(leader.state, leader.now)
    leader.give(
        Received("n2", 1, InstallReply(4, 2, leader.state.leading.rounds.current, Position(4, 20), 40))
    )
    assert not lease.is_held(leader.state, leader.now)  # from an old connection
    leader.give(
        Received("n2", 1, InstallReply(4, 1, leader.state.leading.rounds.current, Position(4, 20), 40))
    )
    assert lease.is_held(leader.state, leader.now)


def test_a_new_connection_resumes_at_the_peers_offset():
    leader = Leader()
    leader.refuse(Position(1, 1))
    leader.answer(40)
    leader.give(PeerDisconnected("n2"), PeerConnected("n2", 2, 1))
    assert [wanted.offset for wanted in leader.chunks] == [0, 40, 40]
    leader.give(Received("n2", 2, InstallReply(4, 2, 1, Position(4, 20), 0)))
    assert leader.chunks[-1].offset == 0


def test_pitfall_4_1_a_snapshot_of_unsynced_entries_breaks_an_invariant():
    leader = Leader()
    leader.stuck = True
    leader.give(Proposed(1, COMMAND, b"z"))
    leader.acknowledge(21)
    with pytest.raises(InvariantError):
        leader.give(SnapshotTaken(SnapshotMark(Position(4, 21), 1, BODY, 100)))


def take(leader):
    leader.give(Proposed(1, COMMAND, b"z"))
    leader.state.progress["n2"].next_index = 1
    leader.state.commit_index = leader.state.log.last_index
    leader.drain()
    leader.give(SnapshotTaken(leader.core.snapshot_mark(100)))


def test_pitfall_4_2_a_transfer_pins_the_log_up_to_a_limit(monkeypatch):
    leader = Leader()
    leader.refuse(Position(1, 1))
    take(leader)
    assert not leader.core.may_snapshot
    take(leader)  # as if it had already been started
    assert leader.state.log.base == Position(4, 20)
    monkeypatch.setattr(snapshot_transfer, "HELD_BYTES", 0)
    leader.now = leader.now.plus(100 * MS)
    leader.give(TimerFired())
    assert leader.core.may_snapshot and leader.state.log.base == Position(4, 21)
    assert [wanted.mark.position.index for wanted in leader.chunks] == [20, 22]


def test_a_transfer_to_a_dead_peer_is_abandoned():
    leader = Leader()
    leader.refuse(Position(1, 1))
    leader.give(PeerDisconnected("n2"))
    snapshot_transfer.abandon_slow(leader.state, leader.now.plus(10_000 * MS))
    assert leader.state.progress["n2"].sending
    snapshot_transfer.abandon_slow(leader.state, leader.now.plus(10_001 * MS))
    assert not leader.state.progress["n2"].sending


def test_compaction_proceeds_in_steps(monkeypatch):
    monkeypatch.setattr(snapshot_transfer, "COMPACT_STEP", 3)
    leader = Leader(20, 11)
    bases = [leader.state.log.base.index]
    while bases[-1] < 11:
        leader.drain()
        bases.append(leader.state.log.base.index)
    assert bases[-4:] in ([2, 5, 8, 11], [3, 6, 9, 11])


# --- invariants


@pytest.mark.parametrize(
    "part, field, value",
    [
        ("state", "applied_index", 21),
        ("state", "commit_index", 21),
        ("state", "snapshots", (mark_of(4, 21),)),
        ("state", "durable_index", 21),
        ("state", "submitted_index", 21),
        ("state", "role", FOLLOWER),
        ("state", "leading", None),
        ("state", "candidacy", CandidateState(Instant(0, 0))),
        ("peer", "match_index", 21),
        ("peer", "next_index", 22),
    ],
)
def test_an_inconsistent_core_returns_no_effects(part, field, value):
    leader = Leader()
    assert leader.core.ready(leader.now).write is None and leader.state.log.last_index == 20
    setattr(leader.state if part == "state" else leader.state.progress["n2"], field, value)
    with pytest.raises(InvariantError):
        leader.core.ready(leader.now)
