"""A full disk refuses new writes before they are proposed, but never blocks a vote (P3, pitfall 5.5)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.in_memory.raft_leader import MS, Leader

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import Core
from raftctl.raft.disk_health import ENTRY_COST, DiskHealth, trim_to_fit, why_refused
from raftctl.raft.inputs import (
    DiskSpace,
    PeerConnected,
    Persisted,
    Proposed,
    Received,
    Restored,
    Timing,
)
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    ORIGIN,
    TAKEOVER,
    UNLIMITED,
    Append,
    AppendReply,
    Entry,
    HardState,
    Position,
    Vote,
    VoteReply,
)
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason


class FullLeader(Leader):
    def __init__(self):
        self.refusals = []
        super().__init__()

    def give(self, given):
        self.core.step(self.now, given)
        while True:
            ready = self.core.ready(self.now)
            self.sent += [message for _, message in ready.messages if isinstance(message, Append)]
            self.accepted += len(ready.accepted)
            self.refusals += ready.refused
            if ready.write is None:
                return
            self.core.step(self.now, Persisted(ready.write.number))

    def reply(self, match, room):
        self.give(Received("n2", 1, AppendReply(2, 1, 1, True, match, ORIGIN, room)))

    def lose(self, match):
        """Reconnect, losing the entries in flight. The peer has everything up to `match`."""
        self.give(PeerConnected("n2", 1, 1))
        self.sent.clear()
        self.give(Received("n2", 1, AppendReply(2, 1, 1, False, 0, Position(2, match))))

    @property
    def last(self):
        return self.core.view().last_index


def test_5_5_leader_with_a_full_disk_refuses_writes_and_keeps_leading():
    leader = FullLeader()
    last = leader.last
    leader.give(DiskSpace(1_000_000))
    leader.propose(2)
    assert [one.refusal.reason for one in leader.refusals] == [RefusalReason.LEADER_DISK_FULL] * 2
    assert (leader.last, leader.accepted, leader.core.role) == (last, 0, "leader")
    leader.give(DiskSpace(UNLIMITED))
    leader.propose(1)
    assert (leader.last, leader.accepted) == (last + 1, 1)


def test_5_5_leader_refuses_writes_that_no_quorum_has_space_for():
    leader = FullLeader()
    leader.reply(leader.last, 5_000_000)
    leader.propose(1)
    assert [one.refusal.reason for one in leader.refusals] == [RefusalReason.QUORUM_DISKS_FULL]
    assert leader.refusals[0].refusal == Refusal(RefusalReason.QUORUM_DISKS_FULL, actual=1, limit=2)
    leader.reply(leader.last, UNLIMITED)
    leader.propose(1)
    assert leader.accepted == 1


@pytest.mark.parametrize("full, refuses", [("", False), ("b", False), ("bl", False), ("bc", True)])
def test_5_5_two_of_three_voters_need_space_and_learners_do_not_count(full, refuses):
    members = configuration("c", [Member(name, name, name != "l") for name in "abcl"])
    state = SimpleNamespace(
        disk=DiskHealth(),
        configuration=members,
        progress={peer: SimpleNamespace(room=0 if peer in full else UNLIMITED) for peer in "bcl"},
    )
    assert bool(why_refused(state)) is refuses


def test_5_5_full_disk_and_its_recovery_are_logged_once():
    leader = Leader()
    causes = []
    for room in (UNLIMITED, 9000, 100, UNLIMITED):
        leader.core.step(leader.now, DiskSpace(room))
        causes.append([decision.cause for decision in leader.core.ready(leader.now).decisions])
    assert causes == [[], ["disk is full"], [], ["disk is no longer full"]]


def test_5_5_peer_is_sent_only_what_fits_on_its_disk():
    leader = FullLeader()
    first = leader.last
    leader.propose(8)  # 10,000 bytes each
    leader.sent.clear()
    leader.reply(first, 25_000)
    assert leader.sent == []  # more than that is already in flight
    leader.lose(first)
    assert [len(one.entries) for one in leader.sent] == [2]
    leader.sent.clear()
    leader.reply(first, 25_000)
    assert [len(one.entries) for one in leader.sent] == [2]
    leader.sent.clear()
    leader.reply(first + 2, 4_000)
    assert leader.sent == []
    leader.beat()
    assert [len(one.entries) for one in leader.sent] == [0]
    leader.sent.clear()
    leader.reply(first + 2, UNLIMITED)
    assert sum(len(one.entries) for one in leader.sent) == 6


def test_5_5_reply_from_a_full_peer_triggers_no_message():
    leader = FullLeader()
    leader.propose(3)
    leader.lose(leader.last - 3)
    for _ in range(5):
        leader.sent.clear()
        leader.reply(leader.last - 3, 100)
        assert leader.sent == []


# --- the follower


class Follower:
    """A core that follows n1 in term 2. Its writes complete when `sync` is called."""

    def __init__(self):
        members = [Member("n1", "n1", True), Member("n2", "n2", True)]
        entry = Entry(1, 1, CONFIGURATION, encode(configuration("c", members)))
        self.now = Instant(0, 0)
        self.core = Core(
            own="n2",
            incarnation=1,
            timing=Timing(100 * MS, 500 * MS, 1000 * MS),
            restored=Restored(HardState(1), (entry,)),
            now=self.now,
            random=lambda: 0.0,
        )
        self.write = None
        self.sent = []
        self.round = 0
        self.give(PeerConnected("n1", 1, 1))
        self.append(Position(1, 1))
        self.sync()

    def give(self, given):
        self.core.step(self.now, given)
        ready = self.core.ready(self.now)
        self.sent += [message for _, message in ready.messages]
        self.write = ready.write or self.write

    def sync(self):
        while self.write:
            number = self.write.number
            self.write = None
            self.give(Persisted(number))

    def append(self, previous, *entries):
        self.round += 1
        self.give(Received("n1", 1, Append(2, 1, 500 * MS, self.round, previous, 1, entries)))


def big(index):
    return Entry(2, index, COMMAND, b"x" * 1000)


def test_5_5_full_follower_accepts_what_fits_and_reports_the_remaining_space():
    follower = Follower()
    follower.give(DiskSpace(2 * (1000 + ENTRY_COST) + 500))
    follower.sent.clear()
    follower.append(Position(1, 1), big(2), big(3), big(4))
    follower.sync()
    assert follower.core.view().last_index == 3
    assert [(one.accepted, one.match, one.room) for one in follower.sent] == [(True, 3, 500)]
    follower.sent.clear()
    follower.append(Position(2, 3), big(4))
    follower.sync()
    assert [(one.accepted, one.match, one.room) for one in follower.sent] == [(True, 3, 500)]
    follower.give(DiskSpace(UNLIMITED))
    follower.sent.clear()
    follower.append(Position(2, 3), big(4))
    follower.sync()
    assert [(one.accepted, one.match, one.room) for one in follower.sent] == [(True, 4, UNLIMITED)]


def test_5_5_pending_writes_count_against_the_reported_space():
    follower = Follower()
    follower.append(Position(1, 1), big(2), big(3))
    follower.give(DiskSpace(2 * (1000 + ENTRY_COST) + 500))  # measured after entry 1, the last durable one
    follower.append(Position(2, 3), big(4))
    assert follower.core.view().last_index == 3


def test_5_5_full_follower_does_not_truncate_for_entries_it_cannot_accept():
    follower = Follower()
    follower.append(Position(1, 1), big(2), big(3))
    follower.sync()
    follower.give(DiskSpace(0))
    follower.append(Position(1, 1), Entry(3, 2, COMMAND, b"y" * 1000)._replace(term=2, body=b"y"))
    assert follower.core.view().last_index == 3


def test_p3_a_node_with_a_full_disk_votes():
    follower = Follower()
    follower.give(DiskSpace(0))
    follower.now = follower.now.plus(2000 * MS)
    follower.sent.clear()
    follower.give(Received("n1", 1, Vote(7, Position(2, 9))))
    assert follower.write.hard_state.vote == "n1" and not follower.write.entries
    follower.sync()
    assert VoteReply(7, True, has_waited_out=True) in follower.sent


def test_fitting_returns_a_prefix_of_the_entries():
    entries = tuple(big(index) for index in range(2, 7))
    cost = 1000 + ENTRY_COST
    assert trim_to_fit(entries, UNLIMITED) == trim_to_fit(entries, 5 * cost) == entries
    for room in range(0, 5 * cost, 97):
        assert trim_to_fit(entries, room) == entries[: room // cost]
    assert trim_to_fit((), 0) == ()


# --- entries that wait for space


class SlowLeader(Leader):
    """A leader whose writes complete when `sync` is called."""

    def __init__(self):
        self.write = None
        self.is_slow = False
        super().__init__()
        self.is_slow = True

    def give(self, given):
        self.core.step(self.now, given)
        while True:
            ready = self.core.ready(self.now)
            self.write = ready.write or self.write
            if ready.write is None or self.is_slow:
                return
            self.core.step(self.now, Persisted(ready.write.number))

    def sync(self):
        """Complete the pending write; return the indexes of its entries."""
        done = self.write
        self.write = None
        self.give(Persisted(done.number))
        return [one.index for one in done.entries]


def test_5_5_entries_that_do_not_fit_wait_without_blocking_a_term_change():
    leader = SlowLeader()
    first = leader.core.view().last_index + 1
    leader.propose(8)
    leader.give(DiskSpace(35_000))  # the first is being written; two more fit
    assert leader.sync() == [first]
    assert [one.index for one in leader.write.entries] == [first + 1, first + 2]
    leader.sync()
    assert leader.write is None
    leader.give(Received("n2", 1, AppendReply(9, 1, 1, False, 0, ORIGIN)))  # a newer term must be saved
    assert leader.write.hard_state.term == 9 and leader.write.entries == ()
    leader.sync()
    leader.give(DiskSpace(UNLIMITED))
    assert [one.index for one in leader.write.entries] == list(range(first + 3, first + 8))


def test_5_5_a_write_is_bounded_and_the_next_takes_the_rest(monkeypatch):
    monkeypatch.setattr("raftctl.raft.disk_health.WRITE_BYTES", 30_000)
    leader = SlowLeader()
    first = leader.core.view().last_index + 1
    leader.propose(6)
    assert [leader.sync() for _ in range(4)] == [
        [first],
        [first + 1, first + 2],
        [first + 3, first + 4],
        [first + 5],
    ]
    assert leader.write is None


def test_an_entry_larger_than_a_write_is_written_alone(monkeypatch):
    monkeypatch.setattr("raftctl.raft.disk_health.WRITE_BYTES", 100)
    leader = SlowLeader()
    first = leader.core.view().last_index + 1
    leader.propose(2)
    assert [leader.sync(), leader.sync()] == [[first], [first + 1]]


def test_p6_full_disk_does_not_refuse_a_takeover_record():
    """Like the no-op, the record is needed to start leading."""
    leader = FullLeader()
    last = leader.last
    leader.give(DiskSpace(1_000_000))
    leader.give(Proposed(0, TAKEOVER, b"body"))
    assert leader.refusals == [] and leader.last == last + 1
