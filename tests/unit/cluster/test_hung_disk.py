"""A node with a hung disk (P3; pitfalls 5.5 and 7.3). See also the `hung_*` scenarios."""

from __future__ import annotations

import pytest
from support.in_memory.raft_node import MS, Node, ack

from raftctl.raft.disk_health import HANG_NS, MAX_HANG_NS, RESET_NS, HangWatch
from raftctl.raft.inputs import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    PRE_CANDIDATE,
    Campaign,
    PeerConnected,
    Persisted,
    Proposed,
    Received,
    TimerFired,
    Transfer,
)
from raftctl.raft.messages import (
    COMMAND,
    DEFAULT_REPORT,
    Append,
    AppendReply,
    EligibilityReport,
    Entry,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.util.errors import InvariantError
from raftctl.util.instants import Instant

HANG_MS = HANG_NS // MS
# With `beat`, the leader sees at its second heartbeat that the followers are ahead of it.
RELEASE_MS = 200 + HANG_MS


class HangingNode(Node):
    """A `Node` whose disk can be made to hang."""

    def __init__(self, name, report=DEFAULT_REPORT):
        self.hangs = False
        self.write = None
        self.deadline = None
        super().__init__(name, report)

    def give(self, *inputs):
        for given in inputs:
            self.core.step(self.now, given)
            self._flush()
        return self

    def _flush(self):
        while True:
            ready = self.core.ready(self.now)
            self.sent += ready.messages
            self.replies += ready.accepted + ready.refused + ready.transferred
            self.write = ready.write or self.write
            self.deadline = ready.deadline
            if self.write is None or self.hangs:
                return
            number = self.write.number
            self.write = None
            self.core.step(self.now, Persisted(number))

    def hang(self):
        self.hangs = True
        return self

    def resume(self):
        self.hangs = False
        self._flush()
        return self

    @property
    def is_hung(self):
        return self.core.view().is_hung


@pytest.fixture
def leader():
    """n1, leading term 2 with its no-op replicated at 2:2, and hung on the next write."""
    node = HangingNode("n1").give(
        Campaign(),
        Received("n2", 1, PreVoteReply(2, True, 0)),
        Received("n2", 1, VoteReply(2, True)),
        ack("n2", 2),
        ack("n3", 2),
    )
    assert node.role == LEADER and node.is_leased
    node.hang().give(Proposed(1, COMMAND, b"x"))
    return node


@pytest.fixture
def follower():
    """n2, following n1 in term 2, and hung while writing the no-op."""
    noop = Append(2, 1, 500 * MS, 1, Position(1, 1), 1, (Entry(2, 2, 0, b""),))
    node = HangingNode("n2").hang().give(Received("n1", 1, noop))
    node.sent.clear()
    return node


def beat(leader, first_ms, last_ms):
    """Run heartbeats that both followers acknowledge."""
    for ms in range(first_ms, last_ms + 1, 100):
        leader.at(ms).give(TimerFired(), ack("n2", 3, ms // 100 + 1), ack("n3", 3, ms // 100 + 1))
    return leader


def test_p3_5_5_leader_steps_down_once_the_others_are_ahead_for_two_seconds(leader):
    beat(leader, 100, RELEASE_MS - 100)
    assert leader.is_leased and leader.is_hung and leader.taken((Release, TimeoutNow)) == []
    assert leader.core.why_ineligible("n1") is None
    leader.at(RELEASE_MS).give(TimerFired())
    assert (leader.role, leader.is_leased, leader.is_hung) == (FOLLOWER, False, True)
    token = Release("n1", 1, 2, "n2")
    assert leader.taken((Release, TimeoutNow)) == [("n2", TimeoutNow(token, Position(2, 3))), ("n3", token)]


def test_p2_5_5_acks_do_not_restore_the_lease(leader):
    beat(leader, 100, RELEASE_MS)
    for ms in range(RELEASE_MS, RELEASE_MS + 1000, 100):
        leader.at(ms).give(TimerFired(), ack("n2", 3, 99), ack("n3", 3, 99))
        assert leader.role == FOLLOWER and not leader.is_leased
    leader.resume().give(ack("n2", 3, 99), ack("n3", 3, 99))
    assert leader.role == FOLLOWER and not leader.is_leased


def test_5_5_leader_sets_a_deadline_for_the_hang_between_heartbeats():
    node = HangingNode("n1").give(
        Campaign(),
        Received("n2", 1, PreVoteReply(2, True, 0)),
        Received("n2", 1, VoteReply(2, True)),
        ack("n2", 2),
        ack("n3", 2),
    )
    node.hang().at(30).give(Proposed(1, COMMAND, b"x"))
    beat(node, 100, HANG_MS)
    assert not node.is_hung and node.deadline == Instant(2030 * MS, 2030 * MS)


def test_5_5_pending_transfer_fails_and_the_most_current_peer_takes_over(leader):
    beat(leader, 100, RELEASE_MS - 100)
    leader.give(Proposed(2, COMMAND, b"y"), Transfer(7, "n2"), ack("n3", 4, 22))
    leader.at(RELEASE_MS).give(TimerFired())
    sent = leader.taken(TimeoutNow)
    assert [peer for peer, _ in sent] == ["n3"]
    assert [
        answer.refusal.code
        for answer in leader.replies
        if getattr(answer, "request", 0) == 7 and hasattr(answer, "refusal")
    ] == ["no_leader"]


@pytest.mark.parametrize("number", [-1, 1])
def test_p3_2_3_completion_of_the_wrong_write_breaks_an_invariant(leader, number):
    with pytest.raises(InvariantError):
        leader.core.step(leader.now, Persisted(leader.write.number + number))
    assert leader.core.durable[1] == Position(2, 2)


def test_5_5_hang_and_recovery_are_reported_to_peers(follower):
    bad = EligibilityReport(healthy=False, incarnation=1)
    good = EligibilityReport(incarnation=1)
    follower.at(HANG_MS).give(TimerFired())
    assert follower.taken(EligibilityReport) == [("n1", bad), ("n3", bad)]
    follower.give(PeerConnected("n3", 2, 1))
    assert follower.taken(EligibilityReport) == [("n3", bad)]
    follower.resume()
    assert follower.taken(EligibilityReport) == [("n1", good), ("n3", good)] and not follower.is_hung


@pytest.mark.parametrize(
    "given",
    [
        Campaign(),
        TimerFired(),
        Received("n1", 1, TimeoutNow(Release("n1", 1, 2, "n2"), Position(2, 2))),
        Received("n1", 1, Release("n1", 1, 2)),
    ],
)
def test_5_5_hung_follower_does_not_campaign(follower, given):
    follower.at(HANG_MS).give(TimerFired())
    for ms in range(HANG_MS, 9000, 500):
        follower.at(ms).give(given, TimerFired())
        assert follower.role == FOLLOWER and follower.taken((PreVote, Vote)) == []
    follower.resume()
    assert follower.role == FOLLOWER, "the election timeout was not reset"
    follower.at(9000).give(TimerFired())
    assert follower.role == PRE_CANDIDATE


def test_5_5_only_the_newest_replies_wait_for_a_hung_disk(follower):
    for round_ in range(2, 1000):
        follower.give(
            Received("n1", 1, Append(2, 1, 500 * MS, round_, Position(1, 1), 1, ())),
            Received("n3", 1, Vote(1, Position(1, 1))),
        )
    assert follower.taken((AppendReply, VoteReply)) == []
    follower.resume()
    (leader, newest), (candidate, _) = follower.taken((AppendReply, VoteReply))
    assert (leader, newest.round, candidate) == ("n1", 999, "n3")


def test_p3_pending_ack_is_dropped_when_the_node_becomes_a_candidate(follower):
    """Its own candidacy raised the term, so following the same leader again does not change the term."""
    follower.at(1000).give(TimerFired()).at(1100).give(TimerFired())
    follower.give(Received("n3", 1, PreVoteReply(3, True, 0)))
    assert (follower.role, follower.core.term) == (CANDIDATE, 3)
    follower.give(Received("n1", 1, Append(3, 1, 500 * MS, 1, Position(3, 2), 1, ())))
    follower.sent.clear()
    assert follower.resume().taken(AppendReply) == [("n1", AppendReply(3, 1, 1, False, 0, Position(2, 2)))]


def test_5_5_hung_pre_candidate_gives_up():
    node = HangingNode("n2").hang().give(Received("n1", 1, Append(2, 1, 500 * MS, 1, Position(1, 1), 1, ())))
    node.at(1800).give(TimerFired()).at(1900).give(TimerFired())
    assert node.role == PRE_CANDIDATE
    node.at(HANG_MS).give(TimerFired())
    node.give(TimerFired(), Received("n1", 1, PreVoteReply(3, True, 0)))
    assert node.role == FOLLOWER and node.core.view().term == 2


def test_5_5_hung_node_grants_no_pre_vote(follower):
    request = Received("n3", 1, PreVote(3, Position(2, 2)))
    follower.at(HANG_MS).give(TimerFired(), request)
    assert [reply.granted for _, reply in follower.taken(PreVoteReply)] == [False]
    follower.resume().give(request)
    assert [reply.granted for _, reply in follower.taken(PreVoteReply)] == [True]


def test_7_3_late_timer_gives_the_disk_a_chance_to_complete(leader):
    beat(leader, 100, 1500)
    leader.at(HANG_MS + 101).give(TimerFired(), ack("n2", 3, 16), ack("n3", 3, 16))
    assert leader.role == LEADER and not leader.is_hung
    assert leader.resume().role == LEADER
    assert HangWatch() == leader.core._state.disk.hang_watch


def test_7_3_late_timer_is_excused_only_once(leader):
    beat(leader, 100, 1500)
    leader.at(HANG_MS + 101).give(TimerFired(), ack("n2", 3, 16), ack("n3", 3, 16))
    leader.at(HANG_MS + 400).give(TimerFired())
    assert leader.is_hung


def test_5_5_threshold_doubles_with_each_hang_in_the_last_minute():
    watch = HangWatch()
    now = Instant(0, 0)
    spans = []
    for _ in range(5):
        spans.append(watch.begin(now).span)
        watch = watch.begin(now).end(now)
        now = now.plus(RESET_NS - 1)
    assert spans == [HANG_NS, 2 * HANG_NS, 4 * HANG_NS, 8 * HANG_NS, 8 * HANG_NS] and spans[-1] == MAX_HANG_NS
    assert watch.begin(now.plus(1)) == HangWatch()


def test_5_5_threshold_resets_after_a_minute_without_hangs(follower):
    follower.at(HANG_MS).give(TimerFired()).resume()
    begin_ms = HANG_MS + RESET_NS // MS
    follower.at(begin_ms).hang().give(
        Received("n1", 1, Append(2, 1, 500 * MS, 2, Position(2, 2), 2, (Entry(2, 3, COMMAND, b""),)))
    )
    assert not follower.is_hung
    assert follower.at(begin_ms + HANG_MS).give(TimerFired()).is_hung


def test_5_5_node_does_not_preempt_for_a_minute_after_a_hang():
    node = HangingNode("n2", EligibilityReport(200, preempt=True)).hang()
    node.give(Received("n1", 1, Append(2, 1, 500 * MS, 1, Position(1, 1), 1, ())))
    node.at(HANG_MS).give(TimerFired()).resume()
    heartbeat = Append(2, 1, 500 * MS, 2, Position(1, 1), 1, ())

    def preempt_flags(ms):
        node.sent.clear()
        node.at(ms).give(Received("n1", 1, heartbeat), TimerFired())
        return [report.preempt for _, report in node.taken(EligibilityReport)]

    assert preempt_flags(HANG_MS + RESET_NS // MS - 1) == [False, False]
    assert preempt_flags(HANG_MS + RESET_NS // MS + 1001) == [True, True]
