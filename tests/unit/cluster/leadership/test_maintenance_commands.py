"""No other command moves the resources while the cluster is paused (P6.10)."""

from __future__ import annotations

from support.in_memory.paused_cluster import PausableCluster
from support.samples.reports import RUNNING, STOPPED

from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.util.refusals import RefusalReason


def remove(cluster, node, *, forced=False):
    token = cluster.world.count()
    body = encode_removal(node.address, forced=forced)
    cluster.leader.replica.submit(cluster.world.instant, NodeRequest(token, RequestKind.REMOVE, body))
    cluster.leader.tick()
    cluster.world.run(50)
    return cluster.leader.replies[token]


def test_p6_rerun_and_transfer_are_refused():
    cluster = PausableCluster()
    cluster.pause()
    for kind in (RequestKind.RERUN, RequestKind.TRANSFER):
        token = cluster.submit(kind)
        cluster.world.run(50)
        answer = cluster.leader.replies[token]
        assert answer.refusal.reason is RefusalReason.PAUSED
    assert cluster.leader.state == "LEADER"


def test_p6_active_host_cannot_be_removed():
    """A removed host would never learn of the resume."""
    cluster = PausableCluster()
    cluster.pause()
    for forced in (False, True):
        answer = remove(cluster, cluster.leader, forced=forced)
        assert answer.refusal.reason is RefusalReason.MEMBER_PAUSED
    other = next(node for node in cluster.world.nodes.values() if node is not cluster.leader)
    assert remove(cluster, other).code is None


def test_p6_host_drained_during_a_pause_leads_until_the_resume():
    cluster = PausableCluster()
    cluster.pause()
    cluster.leader.replica.set_drained(True)
    cluster.leader.tick()
    old = cluster.leader
    new = cluster.lose_leader()
    old.start()
    cluster.world.run(100)
    cluster.confirm_pause(old)
    old.replica.set_drained(True)
    old.tick()
    cluster.world.run(4000)
    assert cluster.raft_leaders() == [old] and old.state == "LEADER", "the active host leads again"
    token = cluster.request_pause(new, is_on=False)
    cluster.confirm_pause(old)
    cluster.world.run(50)
    assert new.replies[token].code is None, "answered before the switchover"
    assert old.state == "CANDIDATE" and old.published.cause == "drained by an operator"
    cluster.report(old, STOPPED, stopped_through=cluster.index)
    cluster.world.run(300)
    (after,) = cluster.world.leaders()
    assert after is not old and after.published.record > cluster.index
    cluster.report(after, RUNNING, after.published.record)
