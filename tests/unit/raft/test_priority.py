"""Eligibility reports, interim leaders, preemption and campaign order."""

from __future__ import annotations

import pytest
from support.in_memory.raft_node import MS, Node, ack, follower, leader  # noqa: F401  (fixtures)

from raftctl.raft.ineligibility import IneligibleReason
from raftctl.raft.inputs import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    PRE_CANDIDATE,
    Campaign,
    DiskSpace,
    EligibilityChanged,
    PeerConnected,
    Proposed,
    Received,
    Stopping,
    TimerFired,
)
from raftctl.raft.messages import (
    COMMAND,
    ORIGIN,
    UNLIMITED,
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
from raftctl.raft.priority import MIN_TENURE, Ranking
from raftctl.util.instants import Instant


def reports(peer, *fields, **more):
    """Return an eligibility report from the first incarnation of `peer`."""
    return Received(peer, 1, EligibilityReport(*fields, **more)._replace(incarnation=1))


def table_of(own, **peers):
    table = Ranking("n1", EligibilityReport(own))
    for peer, report in peers.items():
        table.update(peer, report)
    return table


def test_ineligibility_reasons():
    table = table_of(
        100, n2=EligibilityReport(0), n3=EligibilityReport(healthy=False), n4=EligibilityReport(stopping=True)
    )
    assert [table.why_ineligible(member) for member in ("n1", "n2", "n3", "n4")] == [
        None,
        IneligibleReason.WITNESS,
        IneligibleReason.UNHEALTHY,
        IneligibleReason.STOPPING,
    ]
    assert table.why_interim("n4") is None


def test_a_peer_has_the_default_report_until_it_sends_one():
    table = table_of(100)
    assert table.of("n2") == EligibilityReport()
    assert table.update("n2", EligibilityReport(0)) and not table.update("n2", EligibilityReport(0))
    assert table.of("n2") == EligibilityReport(0)
    table.forget_older("n2", 1)
    table.forget_older("n3", 1)
    assert table.of("n2") == EligibilityReport()


@pytest.mark.parametrize(
    "own, peers, least, most",
    [
        (100, {}, 0.0, 1.0),
        (100, {"n2": EligibilityReport(50), "n3": EligibilityReport(50)}, 0.0, 0.4),
        (50, {"n2": EligibilityReport(100), "n3": EligibilityReport(50)}, 0.5, 0.9),
        (50, {"n2": EligibilityReport(200), "n3": EligibilityReport(100)}, 2 / 3, 2 / 3 + 0.8 / 3),
        # ineligible rivals
        (50, {"n2": EligibilityReport(0), "n3": EligibilityReport(200, healthy=False)}, 0.0, 1.0),
        (50, {"n2": EligibilityReport(200, stopping=True), "n3": EligibilityReport(50)}, 0.0, 1.0),
    ],
)
def test_a_higher_priority_gets_an_earlier_timeout_slot(own, peers, least, most):
    table = table_of(own, **peers)
    rivals = list(peers) or ["n2", "n3"]
    assert table.place_in_range(0.0, rivals) == pytest.approx(least)
    assert table.place_in_range(1.0, rivals) == pytest.approx(most)


def test_a_node_with_the_default_report_sends_none(leader):
    for ms in range(100, 3000, 100):
        leader.at(ms).give(
            TimerFired(), ack("n2", 2, ms // 100), ack("n3", 2, ms // 100), PeerConnected("n2", 1, 1)
        )
    assert leader.role == LEADER and leader.taken(EligibilityReport) == []


def test_a_change_is_broadcast_immediately_and_repeated_every_election_max(follower):
    bad = EligibilityReport(healthy=False, incarnation=1)
    good = EligibilityReport(incarnation=1)
    follower.give(EligibilityChanged(False), EligibilityChanged(False))
    assert follower.taken(EligibilityReport) == [("n1", bad), ("n3", bad)]
    for ms in (100, 999, 1000, 1100, 2000):
        heartbeat = Append(2, 1, 500 * MS, 2, Position(2, 2), 2, ())
        follower.at(ms).give(Received("n1", 1, heartbeat))
        expected = [("n1", bad), ("n3", bad)] if ms in (1000, 2000) else []
        assert follower.taken(EligibilityReport) == expected, ms
    follower.give(EligibilityChanged(True))
    assert follower.taken(EligibilityReport) == [("n1", good), ("n3", good)]
    follower.at(3100).give(Received("n1", 1, Append(2, 1, 500 * MS, 3, Position(2, 2), 2, ())))
    assert follower.taken(EligibilityReport) == [("n1", good), ("n3", good)]


def test_a_new_connection_gets_the_report(follower):
    follower.give(EligibilityChanged(False))
    follower.sent.clear()
    follower.give(PeerConnected("n3", 2, 1))
    assert follower.taken(EligibilityReport) == [("n3", EligibilityReport(healthy=False, incarnation=1))]


def test_a_stopping_node_notifies_its_peers(follower):
    follower.give(Stopping())
    stopping = EligibilityReport(stopping=True, incarnation=1)
    assert follower.taken(EligibilityReport) == [("n1", stopping), ("n3", stopping)]


def test_only_a_later_incarnation_resets_the_report(leader):
    leader.give(
        reports("n2", 0),
        reports("n3", 0),
        PeerConnected("n2", 2, 1),
        PeerConnected("n3", 2, 2),
        Received("n3", 2, AppendReply(2, 2, 1, True, 2, ORIGIN)),
        EligibilityChanged(False),
    )
    assert [peer for peer, _ in leader.taken(TimeoutNow)] == ["n3"]


def test_a_move_is_recommended_once_and_only_while_leading(leader):
    leader.core.step(leader.now, EligibilityChanged(False))
    move = leader.core.ready(leader.now).move
    assert (move.successor, move.cause) == ("n2", "this node is unhealthy") and leader.core.ready(
        leader.now
    ).move is None
    assert not leader.core.is_transferring  # resources must stop first (P6)
    leader.at(1000)
    leader.core.step(leader.now, ack("n2", 2, 2))
    leader.core.step(leader.now, TimerFired())
    leader.core.step(leader.now, Received("n3", 1, Append(3, 1, 500 * MS, 1, Position(2, 2), 2, ())))
    assert leader.role == FOLLOWER and leader.core.ready(leader.now).move is None


def test_a_report_from_an_earlier_incarnation_is_ignored(leader):
    leader.give(PeerConnected("n2", 2, 2), reports("n2", 0))
    assert leader.core._state.ranking.of("n2") == EligibilityReport()
    report = EligibilityReport(0, incarnation=3)
    leader.give(Received("n2", 1, report), PeerConnected("n2", 3, 3))  # before our handshake
    assert leader.core._state.ranking.of("n2") == report


def test_a_report_from_a_non_member_is_ignored(leader):
    leader.give(reports("n9", 0))
    assert leader.core._state.ranking.of("n9") == EligibilityReport()


def test_an_unhealthy_leader_transfers_to_a_healthy_voter(leader):
    leader.give(reports("n2", healthy=False), EligibilityChanged(False))
    assert not leader.is_leased and leader.role == FOLLOWER
    assert leader.taken(TimeoutNow) == [("n3", TimeoutNow(Release("n1", 1, 2, "n3"), Position(2, 2)))]


def test_an_interim_leader_accepts_writes_until_a_voter_is_healthy(leader):
    leader.give(reports("n2", 0), reports("n3", healthy=False), EligibilityChanged(False))
    assert leader.role == LEADER and not leader.is_leased
    leader.give(Proposed(1, COMMAND, b"x"), ack("n2", 3), ack("n3", 3))
    assert leader.core.view().commit_index == 3 and not leader.is_leased
    leader.give(reports("n3"))
    assert leader.role == FOLLOWER and len(leader.taken(TimeoutNow)) == 1


def test_an_interim_leader_waits_for_its_successor_to_catch_up(leader):
    leader.give(reports("n3", 0), Proposed(1, COMMAND, b"x"), ack("n3", 3), EligibilityChanged(False))
    assert leader.role == LEADER and leader.taken((TimeoutNow, Release)) == []
    leader.give(ack("n2", 3)).at(100).give(TimerFired())
    assert [peer for peer, _ in leader.taken(TimeoutNow)] == ["n2"]


def test_an_interim_leader_retries_every_election_max(leader):
    leader.give(reports("n3", 0), Proposed(1, COMMAND, b"x"), EligibilityChanged(False))
    tries = []
    for ms in range(0, 2000, 100):  # no peer receives the entry
        leader.at(ms).give(TimerFired(), ack("n2", 2, ms // 100), ack("n3", 2, ms // 100))
        tries.append(leader.core.is_transferring)
    assert tries == ([True] * 5 + [False] * 5) * 2


def test_a_recovered_leader_reports_leader_in_the_same_term(leader):
    leader.give(reports("n2", 0), reports("n3", 0), EligibilityChanged(False))
    assert not leader.is_leased
    leader.give(EligibilityChanged(True))
    assert leader.is_leased and leader.core.view().term == 2


def test_leadership_does_not_move_to_a_voter_that_has_recovered(leader):
    leader.give(reports("n2"), reports("n2", healthy=False), reports("n2"))
    for beat in range(1, 2 * MIN_TENURE * 10):  # election max is 10 heartbeats
        leader.at(beat * 100).give(TimerFired(), ack("n2", 2, beat + 1), ack("n3", 2, beat + 1))
    assert leader.taken(TimeoutNow) == [] and leader.is_leased


def test_an_unhealthy_node_campaigns_one_election_max_later(follower):
    assert follower.core.ready(follower.now).deadline == Instant(500 * MS, 500 * MS)
    follower.give(EligibilityChanged(False))
    follower.at(500)
    assert follower.core.ready(follower.now).deadline == Instant(1500 * MS, 1500 * MS)
    follower.at(1500).give(TimerFired())
    assert follower.role == PRE_CANDIDATE and len(follower.taken(PreVote)) == 2
    follower.give(Received("n3", 1, PreVoteReply(3, True, 0)))
    assert follower.role == CANDIDATE
    follower.give(Received("n3", 1, VoteReply(3, True)))
    assert follower.role == LEADER and not follower.is_leased


def test_flapping_health_does_not_postpone_a_campaign(follower):
    for ms in range(0, 1000, 50):
        follower.at(ms).give(EligibilityChanged(ms % 100 == 0))
    follower.at(1000).give(EligibilityChanged(True), TimerFired())
    follower.at(1100).give(TimerFired())  # a late timer waits one more heartbeat
    assert follower.role == PRE_CANDIDATE


@pytest.mark.parametrize("own, theirs", [(255, 0), (255, 1), (100, 100), (0, 255)])
def test_priority_never_refuses_a_vote(own, theirs):
    node = Node("n2", EligibilityReport(own))
    node.give(
        reports("n3", theirs),
        Received("n3", 1, PreVote(2, Position(1, 1))),
        Received("n3", 1, Vote(2, Position(1, 1))),
    )
    assert [message.granted for _, message in node.taken((PreVoteReply, VoteReply))] == [True, True]


def preempted(ms, report, own=100):
    """Return the successors that n1, with priority `own`, has named `ms` after its election."""
    node = Node("n1", EligibilityReport(own))
    node.give(
        Campaign(),
        Received("n2", 1, PreVoteReply(2, True, 0)),
        Received("n2", 1, VoteReply(2, True)),
        ack("n2", 2),
        ack("n3", 2),
        reports("n2", *report),
    )
    for beat in range(1, ms // 100 + 1):
        node.at(beat * 100).give(TimerFired(), ack("n2", 2, beat + 1), ack("n3", 2, beat + 1))
    return [peer for peer, _ in node.taken(TimeoutNow)]


@pytest.mark.parametrize(
    "ms, report, expected",
    [
        (4900, EligibilityReport(200, preempt=True), []),
        (5000, EligibilityReport(200, preempt=True), ["n2"]),
        (9000, EligibilityReport(200), []),
        (9000, EligibilityReport(100, preempt=True), []),
        (9000, EligibilityReport(200, preempt=True, healthy=False), []),
        (9000, EligibilityReport(200, preempt=True, stopping=True), []),
    ],
)
def test_leadership_moves_to_a_higher_priority_that_preempts(ms, report, expected):
    assert preempted(ms, report) == expected


def successor_when_full(ms, *rooms, since=0, **theirs):
    """Return the successors that n1 has named `ms` after its election, with a full disk from `since` ms.

    `rooms` is the space that n2 and n3 report.
    """
    node = Node("n1")
    node.give(
        Campaign(),
        Received("n2", 1, PreVoteReply(2, True, 0)),
        Received("n2", 1, VoteReply(2, True)),
        ack("n2", 2),
        ack("n3", 2),
        *(reports(peer, **report) for peer, report in theirs.items()),
    )
    for beat in range(1, ms // 100 + 1):
        full = [DiskSpace(5000)] if beat * 100 == max(since, 100) else []
        node.at(beat * 100).give(
            *full,
            TimerFired(),
            *(
                Received(peer, 1, AppendReply(2, 1, beat + 1, True, 2, ORIGIN, room))
                for peer, room in zip(("n2", "n3"), rooms)
            ),
        )
    return [peer for peer, _ in node.taken(TimeoutNow)]


@pytest.mark.parametrize(
    "ms, rooms, expected",
    [
        (4900, (UNLIMITED, UNLIMITED), []),  # before the minimum tenure
        (5100, (UNLIMITED, UNLIMITED), ["n2"]),
        (9000, (5000, UNLIMITED), []),  # n3 would have no quorum with space either
        (9000, (5000, 5000), []),
    ],
)
def test_a_leader_with_a_full_disk_transfers_if_a_quorum_has_space(ms, rooms, expected):
    assert successor_when_full(ms, *rooms) == expected


def test_a_long_serving_leader_with_a_full_disk_transfers_immediately():
    assert successor_when_full(8100, UNLIMITED, UNLIMITED, since=8000) == ["n2"]
    assert successor_when_full(8100, UNLIMITED, UNLIMITED, since=8000, n2={"healthy": False}) == ["n3"]
    assert (
        successor_when_full(8100, UNLIMITED, UNLIMITED, since=8000, n2={"priority": 0}, n3={"stopping": True})
        == []
    )


def test_a_voter_with_a_full_disk_does_not_preempt():
    wants = {"priority": 200, "preempt": True}
    assert successor_when_full(6000, UNLIMITED, UNLIMITED, since=7000, n2=wants) == ["n2"]
    assert successor_when_full(6000, 5000, UNLIMITED, since=7000, n2=wants) == []


def test_a_full_disk_and_its_recovery_are_broadcast(follower):
    follower.give(DiskSpace(5000), DiskSpace(4000))
    full = EligibilityReport(full=True, incarnation=1)
    assert follower.taken(EligibilityReport) == [("n1", full), ("n3", full)]
    assert follower.core.is_full_at("n2") and not follower.core.is_full_at("n3")
    follower.give(DiskSpace(UNLIMITED), reports("n3", full=True))
    cleared = EligibilityReport(incarnation=1)
    assert follower.taken(EligibilityReport) == [("n1", cleared), ("n3", cleared)]
    assert follower.core.is_full_at("n3") and not follower.core.is_full_at("n2")


def test_a_node_with_a_full_disk_campaigns_last():
    table = table_of(100, n2=EligibilityReport(100))
    table.change(full=True)
    assert table.place_in_range(0.0, ["n2"]) == 0.5
    assert table_of(50, n2=EligibilityReport(200, full=True)).place_in_range(0.0, ["n2"]) == 0.0
