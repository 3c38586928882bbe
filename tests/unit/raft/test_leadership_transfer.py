"""Leadership transfer in a single core (dissertation §3.10; P2, P4; pitfalls 1.1, 1.9).

See also the scenarios `transfer_*`, `token_*` and `timeout_now_*`.
"""

from __future__ import annotations

import pytest
from support.in_memory.raft_node import MS, ack, follower, leader  # noqa: F401 (fixtures)

from raftctl.raft.inputs import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    Accepted,
    PeerConnected,
    PeerDisconnected,
    Proposed,
    ReadRequested,
    Received,
    Rejected,
    Resigned,
    Stopping,
    TimerFired,
    Transfer,
    Transferred,
)
from raftctl.raft.leader import UNCOMMITTED_LIMIT
from raftctl.raft.messages import (
    COMMAND,
    ORIGIN,
    Append,
    AppendReply,
    EligibilityReport,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

TOKEN = Release("n1", 1, 2, "n2")
TIMEOUT_NOW = TimeoutNow(TOKEN, Position(2, 2))


def test_p4_the_token_goes_to_the_successor_and_the_release_to_the_others(leader):
    leader.give(Transfer(7, "n2"))
    assert leader.sent == [("n2", TIMEOUT_NOW), ("n3", TOKEN)]
    assert leader.replies == [Transferred(7, "n2")]
    assert (leader.role, leader.core.view().term) == (FOLLOWER, 2)


def test_p2_acks_never_restore_the_lease_of_a_released_term(leader):
    leader.at(100).give(TimerFired(), Transfer(7, "n2"))
    assert not leader.is_leased
    leader.give(ack("n2", 2, 2), ack("n3", 2, 2))
    for ms in range(200, 1500, 100):
        leader.at(ms).give(TimerFired(), ack("n2", 2, ms), ack("n3", 2, ms))
        assert not leader.is_leased and leader.role != LEADER


def test_p4_release_waits_for_the_successor_to_catch_up(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"), ack("n3", 3))
    assert leader.taken((TimeoutNow, Release)) == [] and leader.role == LEADER
    leader.give(ack("n2", 3))
    assert leader.taken((TimeoutNow, Release)) == [("n2", TimeoutNow(TOKEN, Position(2, 3))), ("n3", TOKEN)]


def test_proposals_are_held_and_refused_at_the_release(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"), Proposed(2, COMMAND, b"y"))
    assert leader.core.view().last_index == 3 and not leader.core.may_change
    leader.give(ack("n2", 3))
    assert leader.replies == [Accepted(1, 2, 3), Rejected(2), Transferred(7, "n2")]


def test_held_proposals_are_appended_if_the_transfer_aborts(leader):
    leader.give(
        Proposed(1, COMMAND, b"x"), Transfer(7, "n2"), Proposed(2, COMMAND, b"y"), PeerDisconnected("n2")
    )
    assert leader.replies == [
        Accepted(1, 2, 3),
        Accepted(2, 2, 4),
        Rejected(7, Refusal(RefusalReason.SUCCESSOR_DISCONNECTED, "n2")),
    ]
    assert leader.is_leased and leader.core.may_change


def test_held_proposals_are_bounded(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"))
    body = b"x" * (UNCOMMITTED_LIMIT // 4)
    leader.give(*(Proposed(request, COMMAND, body) for request in range(2, 10)))
    assert [answer for answer in leader.replies if isinstance(answer, Rejected)] == [
        Rejected(request, Refusal(RefusalReason.BUSY)) for request in range(6, 10)
    ]
    leader.give(PeerDisconnected("n2"))
    assert len([answer for answer in leader.replies if isinstance(answer, Accepted)]) == 5


def test_reads_are_accepted_until_the_release(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"), ReadRequested(8))
    assert leader.replies == [Accepted(1, 2, 3)]
    leader.give(ack("n2", 3))
    assert leader.replies[1:] == [Rejected(8), Transferred(7, "n2")]


def test_a_transfer_times_out_after_election_min(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"))
    for ms in range(100, 500, 100):
        leader.at(ms).give(TimerFired(), ack("n2", 2, ms // 100), ack("n3", 3, ms // 100))
    assert leader.replies == [Accepted(1, 2, 3)]
    leader.at(500).give(TimerFired())
    assert leader.replies[1:] == [Rejected(7, Refusal(RefusalReason.SUCCESSOR_BEHIND, "n2"))]
    assert leader.role == LEADER


def test_a_slow_peer_counts_as_caught_up_under_constant_writes(leader):
    """n2 is the only eligible successor. It needs only what was committed a heartbeat ago."""
    leader.give(Received("n3", 1, EligibilityReport(healthy=False, incarnation=1)))
    for beat in range(1, 10):
        leader.at(100 * beat).give(
            TimerFired(),
            ack("n2", max(beat, 2), beat),
            Proposed(beat, COMMAND, b"x"),
            ack("n3", beat + 2, beat),
        )
        assert leader.core.commit_index == beat + 2
        assert leader.core.why_no_transfer(leader.now, None) is None
    for beat in range(10, 13):
        leader.at(100 * beat).give(TimerFired(), ack("n2", 9, beat), ack("n3", 11, beat))
    assert leader.core.why_no_transfer(leader.now, None) == Refusal(RefusalReason.NO_SUCCESSOR)


def test_stopping_during_a_transfer_defers_the_release(leader):
    leader.give(Proposed(1, COMMAND, b"x"), Transfer(7, "n2"), Stopping())
    assert leader.replies[-1].refusal.code == "stopping"
    leader.give(ack("n2", 3))
    assert leader.role == LEADER and leader.taken((TimeoutNow, Release)) == []
    leader.give(Resigned())
    assert leader.taken((TimeoutNow, Release)) == [("n2", TimeoutNow(TOKEN, Position(2, 3))), ("n3", TOKEN)]


def test_a_voter_with_a_full_disk_is_chosen_last(leader):
    full = AppendReply(2, 1, 2, True, 2, ORIGIN, room=1000)
    leader.give(Received("n2", 1, full), Transfer(7, None))
    assert leader.replies == [Transferred(7, "n3")]


def test_the_successor_skips_the_pre_vote(follower):
    follower.give(Received("n1", 1, TIMEOUT_NOW))
    assert (follower.role, follower.core.view().term) == (CANDIDATE, 3)
    assert follower.sent == [("n1", Vote(3, Position(2, 2), TOKEN)), ("n3", Vote(3, Position(2, 2), TOKEN))]


def test_the_successor_rejects_a_late_heartbeat(follower):
    heartbeat = Append(2, 1, 500 * MS, 2, Position(2, 2), 2, ())
    follower.give(Received("n1", 1, TIMEOUT_NOW), Received("n1", 1, heartbeat))
    assert (follower.role, follower.core.view().term) == (CANDIDATE, 3)
    assert follower.taken(AppendReply) == [("n1", AppendReply(3, 1, 0, False, 0, ORIGIN))]


def test_p4_the_token_is_used_in_one_election_only(follower):
    follower.give(
        Received("n1", 1, TIMEOUT_NOW),
        Received("n1", 1, VoteReply(3, False)),
        Received("n3", 1, VoteReply(3, False)),
    )
    follower.sent.clear()
    follower.at(20).give(TimerFired())
    assert follower.taken(PreVote) == [("n1", PreVote(4, Position(2, 2))), ("n3", PreVote(4, Position(2, 2)))]
    follower.give(Received("n1", 1, PreVoteReply(4, True, 0)))
    assert follower.taken(Vote) == [("n1", Vote(4, Position(2, 2))), ("n3", Vote(4, Position(2, 2)))]


def test_p4_a_voter_that_connects_late_gets_the_token(follower):
    follower.give(Received("n1", 1, TIMEOUT_NOW), PeerDisconnected("n3"))
    follower.sent.clear()
    follower.give(PeerConnected("n3", 2, 1))
    assert follower.taken(Vote) == [("n3", Vote(3, Position(2, 2), TOKEN))]


def test_p4_a_stopping_successor_refuses(follower):
    follower.give(Stopping(), Received("n1", 1, TIMEOUT_NOW))
    assert (follower.role, follower.core.view().term) == (FOLLOWER, 2) and follower.taken(Vote) == []


@pytest.mark.parametrize(
    "vote, granted",
    [
        (Vote(3, Position(2, 2), Release("n1", 1, 2, "n3")), True),
        (Vote(3, Position(2, 2)), False),
        (Vote(4, Position(2, 2), Release("n1", 1, 2, "n3")), False),  # a second election
        (Vote(3, Position(2, 2), Release("n1", 2, 2, "n3")), False),  # another incarnation
        (Vote(3, Position(2, 2), Release("n3", 1, 2, "n3")), False),  # another leader
        (Vote(3, Position(2, 2), Release("n1", 1, 1, "n3")), False),  # an earlier term
        (Vote(3, Position(1, 1), Release("n1", 1, 2, "n3")), False),  # a stale log
    ],
)
def test_p4_only_a_matching_token_ends_stickiness(follower, vote, granted):
    follower.give(Received("n3", 1, vote))
    assert [message.granted for _, message in follower.taken(VoteReply)] == [granted]


def test_p4_others_wait_one_heartbeat_for_the_successor(follower):
    follower.give(Received("n1", 1, Release("n1", 1, 2, "n3")))
    assert follower.core.ready(follower.now).deadline == Instant(100 * MS, 100 * MS)


def test_p4_nobody_waits_for_a_successor_that_is_not_a_voter(follower):
    follower.give(Received("n1", 1, Release("n1", 1, 2, "n9")))
    assert follower.core.ready(follower.now).deadline == follower.now


def test_p4_a_release_is_remembered_until_a_later_incarnation_connects(follower):
    for instance, incarnation in (("n1", 2), ("n1", 3), ("n3", 9)):
        follower.give(
            PeerConnected(instance, incarnation, incarnation),
            Received("", 0, Release(instance, incarnation, 2)),
        )
    follower.give(Received("", 0, Release("n1", 4, 2)), Received("", 0, Release("n1", 3, 3)))
    assert follower.core._state.released == {("n1", 3): 3, ("n3", 9): 2, ("n1", 4): 2}
