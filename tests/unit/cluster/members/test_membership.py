"""When the leader admits, replaces and promotes members (P7.4)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cluster.members.membership import REPLACED_AFTER_ELECTIONS, Additions, JoinRequest
from raftctl.raft.configuration import Member, configuration
from raftctl.raft.leader import PeerProgress
from raftctl.util.instants import Instant
from raftctl.util.limits import MEMBER_LIMIT
from raftctl.util.refusals import RefusalReason

MS = 1_000_000
HEARTBEAT = 100 * MS
ELECTION_MAX = 1000 * MS
SILENCE_MS = REPLACED_AFTER_ELECTIONS * ELECTION_MAX // MS
NOW = Instant(100_000 * MS, 100_000 * MS)


def promoted(match_index=7, ack_age=0, *, may_change=True, has_acked=True):
    """Return whether a leader that had committed 7 entries a heartbeat ago promotes the learner n2 now."""
    progress = PeerProgress(8)
    progress.match_index = match_index
    if has_acked:
        progress.last_ack = NOW.plus(-ack_age)
    members = [Member("n1", "tcp://h:1", True), Member("n2", "tcp://h:2", False)]
    core = SimpleNamespace(
        configuration=configuration("c", members),
        may_change=may_change,
        progress={"n2": progress},
        caught_up_index=7,
    )
    wanted, _ = Additions(HEARTBEAT, ELECTION_MAX).advance(NOW, core, {}, {})
    return wanted is not None and wanted.is_voter("n2")


def test_learner_with_all_committed_entries_is_promoted():
    assert promoted()
    assert promoted(match_index=9)


def test_3_8_lagging_learner_is_not_promoted():
    assert not promoted(match_index=6)


@pytest.mark.parametrize("ack_age, wanted", [(2 * HEARTBEAT, True), (2 * HEARTBEAT + 1, False)])
def test_3_8_promotion_requires_a_recent_ack(ack_age, wanted):
    assert promoted(ack_age=ack_age) == wanted


def test_3_8_learner_without_any_ack_is_not_promoted():
    assert not promoted(match_index=0, has_acked=False)


def test_promotion_waits_for_a_pending_change():
    assert not promoted(may_change=False)


def admits(address, *, count=3, ack_ms=None, led_ms=60_000, reached="new"):
    """Let the instance "new" join at `address`. Return the proposed members there, or the refusal reasons.

    The leader was elected `led_ms` ago. The other members last acknowledged `ack_ms` ago, or never if None.
    """
    progress = PeerProgress(8)
    progress.last_ack = None if ack_ms is None else NOW.plus(-ack_ms * MS)
    members = [Member(f"n{number}", f"tcp://h:{number}", True) for number in range(1, count + 1)]
    core = SimpleNamespace(
        configuration=configuration("c", members),
        may_change=True,
        caught_up_index=7,
        progress={member.instance: progress for member in members},
        last_ack=lambda peer: progress.last_ack,
        led_since=NOW.plus(-led_ms * MS),
    )
    additions = Additions(HEARTBEAT, ELECTION_MAX)
    there = {address: SimpleNamespace(hello=SimpleNamespace(instance=reached))}
    additions.submit(NOW, JoinRequest(address, "new"))
    wanted, replies = additions.advance(NOW, core, there, {})
    assert additions.advance(NOW, core, there, {}) == (wanted, []), "answered once"
    if wanted is None:
        return [reply.refusal.reason for _, reply in replies]
    return [(member.instance, member.voter) for member in wanted.members if member.address == address]


def test_joiner_is_verified_and_admitted_as_a_learner():
    assert admits("tcp://h:9") == [("new", False)]
    assert admits("tcp://h:9", reached="another") == []


def test_p7_wiped_member_is_replaced_even_in_a_full_cluster():
    assert admits("tcp://h:2", count=MEMBER_LIMIT) == [("new", False)]
    assert admits("tcp://h:9", count=MEMBER_LIMIT) == [RefusalReason.CLUSTER_FULL]


@pytest.mark.parametrize(
    "is_settled, lease_ms, is_uninvited", [(True, 100, True), (False, 100, False), (True, 0, False)]
)
def test_p7_only_a_current_leader_declares_a_successor_uninvited(is_settled, lease_ms, is_uninvited):
    """A partitioned leader does not know which nodes have been admitted since."""
    core = SimpleNamespace(
        configuration=configuration("c", [Member("n1", "tcp://h:1", True)]),
        may_change=True,
        is_settled=is_settled,
        view=lambda: SimpleNamespace(lease_end=NOW.plus(lease_ms * MS)),
    )
    additions = Additions(HEARTBEAT, ELECTION_MAX)
    there = {"tcp://h:9": SimpleNamespace(hello=SimpleNamespace(instance="new"))}
    additions.submit(NOW, JoinRequest("tcp://h:9", "new", is_successor=True))
    wanted, ((_, reply),) = additions.advance(NOW, core, there, {})
    assert wanted is None
    assert (reply.is_uninvited, reply.is_final) == (is_uninvited, is_uninvited)


@pytest.mark.parametrize(
    "ack_ms, led_ms, replaces",
    [
        (SILENCE_MS + 1, 60_000, True),
        (SILENCE_MS, 60_000, False),
        (100, 60_000, False),
        (None, SILENCE_MS + 1, True),
        (None, SILENCE_MS, False),
    ],
)
def test_p7_member_that_may_be_alive_is_not_replaced(ack_ms, led_ms, replaces):
    found = admits("tcp://h:2", ack_ms=ack_ms, led_ms=led_ms)
    assert found == ([("new", False)] if replaces else [RefusalReason.PREDECESSOR_ALIVE])
