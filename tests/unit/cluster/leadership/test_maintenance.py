"""During a pause resources are left alone, and a silent host is not assumed to have stopped (P6.10)."""

from __future__ import annotations

import pytest
from support.in_memory.paused_cluster import PausableCluster, pause_body
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import LIMIT, STOP_FAILED, STOPPED, report

from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.leadership.takeover import NO_RECORD, LeaderView, Takeover
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.kv import takeover_record
from raftctl.kv.takeover_record import (
    Managed,
    Pause,
    Record,
    decode,
    encode_managed,
    encode_open,
    encode_pause,
)
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

OPENED = Record(20, 3, "n1", 3, 40)


# --- the replicated state


def apply(last, pause, index, body):
    return takeover_record.apply(last, pause, decode(index, 3, body))


def test_p6_record_stays_unmanaged_until_its_host_confirms_the_resume():
    last, pause = apply(OPENED, Pause(), 21, encode_pause(1000, is_on=True))
    assert (last, pause) == (OPENED._replace(is_managed=False), Pause(21, True, 1000))
    assert apply(last, pause, 22, encode_pause(2000, is_on=True)) == (last, pause), "idempotent"
    last, pause = apply(last, pause, 23, encode_pause(3000, is_on=False))
    assert (last.is_managed, pause) == (False, Pause(23, False, 3000))
    for body in (encode_managed(20, 21), encode_managed(19, 23)):
        assert apply(last, pause, 24, body) == (last, pause), "wrong pause or record"
    assert apply(last, pause, 25, encode_managed(20, 23)) == (OPENED, pause)
    assert decode(1, 1, encode_managed(20, 23)) == Managed(20, 23)


def test_p6_record_committed_after_a_pause_is_ignored_and_proposed_again():
    """Otherwise resources could start after the operator was told that none are running."""
    for last in (None, OPENED._replace(done=True)):
        assert apply(last, Pause(21, True), 22, encode_open("n1", 3, 40)) == (last, Pause(21, True))
    takeover = Takeover("n1", 3, str)
    takeover.local_report = report(STOPPED, 0, 0, True, LIMIT)
    now = Instant(0, 0)
    proposals = [
        takeover.decide(now, NO_RECORD, LeaderView(2, now, True, pause=pause)).propose
        for pause in (Pause(), Pause(), Pause(21, True), Pause(23, False))
    ]
    assert proposals == [proposals[0], None, None, proposals[0]] and proposals[0]
    kept = OPENED._replace(is_managed=False)
    assert apply(kept, Pause(21, True), 22, encode_open("n1", 5, 50))[0] == kept._replace(
        delay_ns=5, stop_limit_ns=50
    )


# --- the leader


def test_p6_pause_completes_once_the_active_host_has_applied_it():
    """The operator may restart the daemon immediately afterward."""
    cluster = PausableCluster()
    other = next(node for node in cluster.world.nodes.values() if node is not cluster.leader)
    token = cluster.request_pause(other)
    assert cluster.leader.published.pause.is_on and token not in other.replies
    cluster.confirm_pause(cluster.leader)
    cluster.world.run(50)
    address = cluster.leader.address.encode()
    assert other.replies[token] == NodeResponse(None, cluster.leader.published.pause.index, address)
    again = cluster.request_pause(other)
    assert other.replies[again] == NodeResponse(None, 0, address), "idempotent"


def test_p6_resume_cancels_an_uncommitted_pause():
    cluster = PausableCluster()
    cluster.request_pause(run_ms=0)
    assert not cluster.leader.published.pause.is_on, "not committed yet"
    token = cluster.request_pause(is_on=False, run_ms=0)
    assert token not in cluster.leader.replies
    cluster.world.run(50)
    cluster.confirm_pause(cluster.leader)
    cluster.world.run(50)
    assert cluster.leader.replies[token].revision and not cluster.leader.published.pause.is_on


def test_p6_new_leader_applies_earlier_entries_before_it_answers_a_resume():
    """Otherwise it would report a paused cluster as not paused."""
    cluster = PausableCluster()
    cluster.request_pause(run_ms=0)
    while not cluster.leader.published.pause.is_on:
        cluster.world.run(1)
    cluster.leader.kill()
    while not cluster.raft_leaders():
        cluster.world.run(1)
    (new,) = cluster.raft_leaders()
    assert not new.published.pause.is_on, "it does not know yet that the pause is committed"
    token = cluster.request_pause(new, is_on=False, run_ms=8000)
    response = new.replies[token]
    assert new.published.pause.is_on and response.refusal.reason is RefusalReason.ACTIVE_HOST_UNREACHABLE


def test_p6_latest_of_a_pending_pause_and_resume_wins():
    """Otherwise the two would keep undoing each other."""
    cluster = PausableCluster()
    first = cluster.request_pause()
    assert cluster.leader.published.pause.is_on and first not in cluster.leader.replies
    second = cluster.request_pause(is_on=False)
    cluster.confirm_pause(cluster.leader)
    cluster.world.run(200)
    replies = cluster.leader.replies
    assert replies[first].code == "unknown_outcome", "it is in the log"
    assert replies[first].refusal.reason is RefusalReason.SUPERSEDED
    assert replies[second].code is None and not cluster.leader.published.pause.is_on
    assert cluster.leader.store.applied < 12


def test_p6_pause_waits_until_the_resources_have_started():
    """Otherwise the cluster could be paused in mid-failover, with the resources running nowhere."""
    three = ThreeNodes()
    token = three.world.count()
    request = NodeRequest(token, RequestKind.PAUSE, pause_body(is_on=True))
    three.leader.replica.submit(three.world.instant, request)
    three.leader.tick()
    three.world.run(50)
    assert not three.leader.published.pause.is_on
    three.start_resources()
    three.world.run(50)
    assert three.leader.published.pause.is_on


def test_p6_silent_active_host_blocks_failover_during_and_after_a_pause():
    cluster = PausableCluster()
    cluster.pause()
    old = cluster.leader
    new = cluster.lose_leader()
    assert new.state == "CANDIDATE" and new.published.wait.until is None
    assert new.published.cause == f"the cluster is paused, and its resources are on {abbreviate(old.address)}"
    assert new.published.fence.record == 0, "no fencing during a pause"
    token = cluster.request_pause(new, is_on=False)
    response = new.replies[token]
    assert response.refusal == Refusal(RefusalReason.ACTIVE_HOST_UNREACHABLE, abbreviate(old.address))
    assert new.published.pause.is_on
    cluster.submit(RequestKind.FENCED, old.address, new)
    cluster.world.run(50)
    assert new.state == "LEADER" and new.published.record == 0, "still paused: nothing starts"
    token = cluster.request_pause(new, is_on=False)
    assert new.replies[token].code is None
    assert new.published.record


def test_p6_leadership_moves_only_to_the_active_host():
    cluster = PausableCluster()
    cluster.pause()
    old = cluster.leader
    new = cluster.lose_leader()
    other = next(node for node in cluster.world.nodes.values() if node.alive and node is not new)
    token = cluster.submit(RequestKind.TRANSFER, other.instance, new)
    cluster.world.run(50)
    assert new.replies[token].refusal.reason is RefusalReason.PAUSED
    old.start()
    cluster.world.run(100)
    cluster.confirm_pause(old)
    cluster.world.run(4000)
    assert cluster.raft_leaders() == [old] and old.state == "LEADER"
    assert old.published.record == cluster.index, "the same record"
    token = cluster.request_pause(new, is_on=False)
    assert token not in new.replies and not old.store.takeover.is_managed
    cluster.confirm_pause(old)
    cluster.world.run(50)
    assert new.replies[token].code is None and old.store.takeover.is_managed


def test_p6_drain_during_a_pause_takes_effect_after_the_resume():
    cluster = PausableCluster()
    cluster.pause()
    old = cluster.leader
    old.replica.set_drained(True)
    old.tick()
    cluster.world.run(1000)
    assert old.state == "LEADER"
    cluster.request_pause(old, is_on=False)
    assert old.state == "LEADER", "the resume is still pending"
    cluster.confirm_pause(old)
    cluster.world.run(50)
    assert old.state == "CANDIDATE", "the switchover has started"


def test_p6_join_is_refused_during_a_pause():
    cluster = PausableCluster()
    cluster.pause()
    refusal = cluster.leader.replica.request_join(cluster.world.instant, "tcp://h9:1", "i9", discards=True)
    assert refusal.reason is RefusalReason.PAUSED


def test_repeated_join_during_a_pause_reports_already_member():
    cluster = PausableCluster()
    cluster.pause()
    other = next(node for node in cluster.world.nodes.values() if node is not cluster.leader)
    refusal = cluster.leader.replica.request_join(cluster.world.instant, other.address, "i9", discards=False)
    assert refusal == Refusal(RefusalReason.ALREADY_MEMBER, abbreviate(other.address))


def test_p6_resume_waits_for_a_restarting_daemon_and_moves_nothing():
    """`systemctl restart raftctl; raftctl resume` must not cause a failover."""
    cluster = PausableCluster()
    cluster.pause()
    old = cluster.leader
    old.replica.stop(cluster.world.instant)
    early = cluster.request_pause(old, is_on=False)
    assert old.published.pause.is_on and early not in old.replies, "a stopping node does not resume"
    old.replica.resign(cluster.world.instant)
    old.tick()
    cluster.world.run(30)
    (new,) = cluster.raft_leaders()
    assert new is not old and new.replica.core.last_ack(old.instance), "it has responded to the new leader"
    old.kill()
    token = cluster.request_pause(new, is_on=False)
    assert new.published.pause.is_on and token not in new.replies
    old.start()
    cluster.world.run(3000)
    cluster.confirm_pause(old)
    cluster.world.run(50)
    assert new.replies[token].code is None and cluster.raft_leaders() == [old] and old.state == "LEADER"
    assert old.published.record == cluster.index and old.store.takeover.is_managed


@pytest.mark.slow
def test_p6_other_leader_cannot_confirm_a_pause_for_the_active_host():
    cluster = PausableCluster()
    token = cluster.request_pause()
    old = cluster.leader
    new = cluster.lose_leader()
    assert token not in old.replies and new.published.pause.is_on
    old.start()
    cluster.world.run(20)
    token = cluster.request_pause(new)
    assert token not in new.replies, "not journaled yet"
    cluster.world.run(3000)
    cluster.confirm_pause(old)
    cluster.world.run(50)
    assert new.replies[token].code is None


def test_p6_uncommitted_pause_has_an_unknown_outcome():
    """The next leader may still commit it."""
    cluster = PausableCluster()
    leader = cluster.leader
    others = [node for node in cluster.world.nodes.values() if node is not leader]
    for node in others:
        node.kill()
    token = cluster.request_pause()
    cluster.world.run(5000)
    assert leader.replica.core.role != "leader" and leader.replies[token].code == "unknown_outcome"
    for node in others:
        node.start()
    cluster.world.run(5000)
    assert leader.published.pause.is_on


def test_p6_leader_without_resources_closes_the_record_of_a_dead_host():
    """Otherwise a pause would keep the record open, and the resume would wait forever."""
    cluster = PausableCluster()
    for node in cluster.world.nodes.values():
        if node is not cluster.leader:
            cluster.report(node, STOPPED, has_resources=False)
    new = cluster.lose_leader()
    assert new.state == "LEADER" and new.store.takeover.done
    for is_on in (True, False):
        token = cluster.request_pause(new, is_on=is_on)
        assert (new.replies[token].code, new.replies[token].value) == (None, b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x03",
        encode_pause_request(encode_managed(1, 1), 1),
        encode_pause_request(encode_pause(0, is_on=True), 10**6),
        encode_pause_request(encode_pause(1 << 63, is_on=True), 1),
    ],
)
def test_malformed_pause_request_is_rejected(body):
    cluster = PausableCluster()
    request = NodeRequest(cluster.world.count(), RequestKind.PAUSE, body)
    with pytest.raises(ProtocolError):
        cluster.leader.replica.submit(cluster.world.instant, request)


@pytest.mark.slow
def test_pause_is_refused_at_once_after_a_failed_stop():
    cluster = PausableCluster()
    cluster.submit()
    cluster.report(cluster.leader, STOP_FAILED, cluster.index)
    cluster.world.run(15_000)
    (leader,) = cluster.raft_leaders()
    assert leader is not cluster.leader
    token = cluster.request_pause(leader)
    assert leader.replies[token].refusal.reason is RefusalReason.PAUSE_BLOCKED
    assert not leader.published.pause.is_on
