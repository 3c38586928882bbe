"""Responses to pause and resume stay accurate under partitions, lost leases and races (P6.10)."""

from __future__ import annotations

import pytest
from support.in_memory.partitions import cut
from support.in_memory.paused_cluster import PausableCluster, pause_body
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import RUNNING, STARTING, STOPPED, report

from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.failover.model import Notice, State
from raftctl.failover.notices import encode_notice
from raftctl.util.refusals import RefusalReason


def send_report(cluster, node, state=RUNNING, **fields):
    """Deliver a supervisor report to `node`. By default the resources run and the pause is applied."""
    defaults = {"record": cluster.index, "pause_index": node.published.pause.index}
    host_report = report(state, **{**defaults, **fields})
    node.replica.call(cluster.world.instant, lambda machine, now: machine.receive_report(host_report))
    node.tick()


class IdleCluster(PausableCluster):
    """A cluster in which no host has resources."""

    def __init__(self):
        ThreeNodes.__init__(self, hooked=False)
        self.index = 0
        for node in self.world.nodes.values():
            send_report(self, node, state=STOPPED, has_resources=False)
        self.world.run(300)


# --- a deposed leader that does not know it yet


def test_p6_deposed_leader_does_not_answer_a_resume():
    cluster = IdleCluster()
    old = cluster.leader
    cut(cluster.world, old)
    while len(cluster.raft_leaders()) < 2:
        cluster.world.run(1)
    new = next(node for node in cluster.raft_leaders() if node is not old)
    token = cluster.request_pause(new, run_ms=150)
    assert new.replies[token].code is None and new.replies[token].revision, "paused"
    token = cluster.request_pause(old, is_on=False, run_ms=0)
    assert token not in old.replies, '"the cluster was not paused"'


def test_p6_deposed_leader_does_not_answer_a_pause():
    """The operator would trust the response and restart the database, causing a failover."""
    cluster = PausableCluster()
    cluster.pause()
    # The daemon of `host` is being restarted.
    host = cluster.leader
    stale = cluster.lose_leader()
    cut(cluster.world, stale)
    host.start()
    cluster.world.run(20)
    cluster.confirm_pause(host)
    while host.state != "LEADER":
        cluster.world.run(1)
    token = cluster.request_pause(host, is_on=False, run_ms=60)
    cluster.confirm_pause(host)
    cluster.world.run(60)
    assert host.replies[token].code is None and host.store.takeover.is_managed, "resumed"
    token = cluster.request_pause(stale, run_ms=0)
    assert token not in stale.replies, '"paused already"'


# --- the resources are stopping


def outcome(cluster, token):
    """Stop the resources. Return (response during the stop, is paused, record is closed)."""
    leader = cluster.leader
    send_report(cluster, leader, State.STOPPING, pause_index=0)
    cluster.world.run(50)
    response = leader.replies.get(token)
    send_report(cluster, leader, state=STOPPED, record=0, stopped_through=cluster.index)
    cluster.world.run(3000)
    return response, leader.store.pause.is_on, leader.store.takeover.done


def test_p6_switchover_does_not_overtake_a_pause():
    cluster = PausableCluster()
    token = cluster.request_pause(run_ms=0)
    moved = cluster.submit(RequestKind.TRANSFER)  # like a failed check, drain or preemption
    cluster.world.run(50)
    assert cluster.leader.replies[moved].code == "refused" and cluster.leader.state == "LEADER"
    assert cluster.leader.published.pause.is_on
    assert outcome(cluster, token) == (None, True, True), "the pause is never confirmed"


def test_p6_pause_is_not_confirmed_while_resources_stop_after_a_lease_gap():
    cluster = PausableCluster()
    leader = cluster.leader
    heal = cut(cluster.world, leader)
    while leader.published.state(cluster.world.instant, leader.instance) == "LEADER":
        cluster.world.run(1)
    cluster.world.run(30)
    heal()
    cluster.world.run(200)
    assert leader.state == "LEADER" and leader.replica.core.term == 2, "the same leadership; `follower` runs"
    send_report(cluster, leader, State.STOPPING, pause_index=0)
    token = cluster.request_pause()
    assert outcome(cluster, token) == (None, True, True), "the pause is never confirmed"


def test_p6_stopping_daemon_does_not_confirm_a_pause():
    cluster = PausableCluster()
    token = cluster.request_pause(run_ms=0)
    cluster.leader.replica.stop(cluster.world.instant)
    cluster.leader.tick()
    cluster.world.run(50)
    assert outcome(cluster, token)[0] is None


# --- the resources have not started yet


def test_p6_pause_waits_for_a_leader_hook_added_by_a_reload():
    cluster = IdleCluster()
    leader = cluster.leader
    send_report(cluster, leader, state=STOPPED)
    cluster.world.run(50)
    cluster.index = leader.published.record
    send_report(cluster, leader, STARTING)  # the hook runs
    token = cluster.request_pause()
    send_report(cluster, leader, STARTING, pause_index=0)
    assert token not in leader.replies


def test_p6_pause_waits_for_the_leader_hook_after_a_lease_gap():
    cluster = PausableCluster()
    leader = cluster.leader
    first = cluster.index
    heal = cut(cluster.world, leader)
    while leader.published.state(cluster.world.instant, leader.instance) == "LEADER":
        cluster.world.run(1)
    heal()
    cluster.world.run(200)
    send_report(cluster, leader, state=STOPPED, record=0, stopped_through=first)
    cluster.world.run(200)
    cluster.index = leader.published.record
    assert leader.state == "LEADER" and cluster.index > first, "another record"
    send_report(cluster, leader, STARTING, stopped_through=first)  # its hook runs
    token = cluster.request_pause()
    send_report(cluster, leader, STARTING, stopped_through=first, pause_index=0)
    assert token not in leader.replies


# --- a request whose entry is applied must not be passed to the next leader


def test_p6_a_pause_takes_effect_once():
    cluster = PausableCluster()
    old = cluster.leader
    paused = cluster.request_pause()
    assert old.published.pause.is_on and paused not in old.replies
    old.alive = False  # SIGSTOP before the pause is journaled, so resources stop
    cluster.world.run(3000)
    (new,) = cluster.raft_leaders()
    notice = encode_notice(Notice.STOPPED, cluster.index)
    new.replica.call(
        cluster.world.instant,
        lambda machine, now: machine.leadership.receive_notice(now, old.instance, notice),
    )
    new.tick()
    cluster.world.run(200)
    resumed = cluster.request_pause(new, is_on=False, run_ms=100)
    assert new.replies[resumed].code is None and new.replies[resumed].revision, "resumed"
    cluster.index = new.published.record
    cluster.confirm_pause(new)
    old.alive = True
    cluster.world.run(2000)
    assert not new.store.pause.is_on, "the pause was not repeated"


def test_p6_applied_pause_is_not_retried_after_a_leader_change():
    cluster = PausableCluster()
    old = cluster.leader
    token = cluster.request_pause()
    heal = cut(cluster.world, old)
    while old.replica.core.role == "leader":
        cluster.world.run(1)
    cluster.confirm_pause(old)
    heal()
    cluster.world.run(6000)
    assert old.replies[token].code == "unknown_outcome" and old.store.pause.index == 4


# --- a refused request must not take effect


def test_p6_a_pause_that_is_in_the_log_is_not_refused():
    cluster = PausableCluster()
    leader = cluster.leader
    others = [node for node in cluster.world.nodes.values() if node is not leader]
    for node in others:
        node.kill()  # no quorum for a while
    first = cluster.request_pause()
    second = cluster.request_pause(is_on=False)
    assert leader.replies[first].code == "unknown_outcome"
    cluster.world.run(5000)
    leader.replica.call(cluster.world.instant, lambda machine, now: machine.requests.expire(second))
    leader.tick()
    for node in others:
        node.start()
    cluster.world.run(5000)
    assert leader.store.pause.is_on, "so the first one must not have response that it was refused"


# --- the active host never received the pause


def test_p6_pause_is_unconfirmed_if_the_active_host_never_received_it():
    cluster = PausableCluster()
    old = cluster.leader
    cluster.request_pause(run_ms=0)
    cluster.world.run(1)  # the followers have the entry, but the leader has no ack
    cut(cluster.world, old)
    cluster.world.run(3000)
    assert not old.published.pause.is_on and old.state != "LEADER", "so its supervisor runs `follower`"
    (new,) = cluster.raft_leaders()
    token = cluster.request_pause(new, run_ms=3000)
    assert new.replies[token].refusal.reason is RefusalReason.PAUSE_UNCONFIRMED


# --- the client has timed out


@pytest.mark.slow
def test_p6_pause_does_not_take_effect_after_its_timeout():
    three = ThreeNodes()
    other = next(node for node in three.world.nodes.values() if node is not three.leader)
    token = three.world.count()
    body = pause_body(is_on=True, timeout_ms=5000)
    other.replica.submit(three.world.instant, NodeRequest(token, RequestKind.PAUSE, body))
    other.tick()
    three.world.run(5000)
    other.replica.call(three.world.instant, lambda machine, now: machine.requests.expire(token))
    other.tick()
    assert other.replies[token].code == "unknown_outcome"
    three.world.run(60_000)  # a slow `leader` hook, or a wait for fencing
    three.start_resources()
    three.world.run(300)
    assert not three.leader.store.pause.is_on
