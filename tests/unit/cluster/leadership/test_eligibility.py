"""Choosing a leader when checks, resources or stops fail (P5.5, P5.6, P6.11)."""

from __future__ import annotations

import pytest
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import CRASH, FAILED_CHECK, RUNNING, STOP_FAILED, STOPPED, report

from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.failover.model import Eligibility, Notice
from raftctl.failover.notices import encode_notice
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.locks import DRILL_KEY, DRILL_TTL_MS
from raftctl.util.quantities import MILLISECOND

UNHEALTHY = {"eligibility": Eligibility.UNHEALTHY, "outlook": Eligibility.UNHEALTHY, "cause": FAILED_CHECK}
DEGRADED = {"eligibility": Eligibility.DEGRADED, "outlook": Eligibility.DEGRADED, "cause": FAILED_CHECK}
LAST_RESORT = {"eligibility": Eligibility.LAST_RESORT, "cause": CRASH}
BACKOFF = {"eligibility": Eligibility.INELIGIBLE, "cause": CRASH}


@pytest.fixture
def three():
    return ThreeNodes()


def raft_leader(three):
    (node,) = [
        node for node in three.world.nodes.values() if node.alive and node.replica.core.role == "leader"
    ]
    return node


def rate_standbys(three, *ratings):
    for node, rating in zip(three.others, ratings):
        three.report(node, STOPPED, **rating)
    three.world.run(50)


@pytest.mark.slow
@pytest.mark.parametrize("rating", [UNHEALTHY, DEGRADED])
def test_p5_unhealthy_leader_keeps_resources_until_a_better_host_exists(three, rating):
    old = three.leader
    index = three.start_resources()
    rate_standbys(three, rating, UNHEALTHY)
    three.report(old, RUNNING, index, **rating)
    three.world.run(20_000)
    assert old.state == "LEADER" and three.record(old) == index
    three.report(three.others[1], STOPPED)
    three.world.run(500)
    assert old.state == "CANDIDATE" and raft_leader(three) is old, "its resources stop first"
    three.report(old, STOPPED, stopped_through=index, **rating)
    three.world.run(300)
    assert three.world.leaders() == [three.others[1]]


@pytest.mark.slow
@pytest.mark.parametrize("rating, leaders", [(UNHEALTHY, 0), (DEGRADED, 1), (LAST_RESORT, 1)])
def test_p5_a_standby_is_promoted_unless_a_required_check_fails(three, rating, leaders):
    three.start_resources()
    rate_standbys(three, rating, rating)
    three.leader.kill()
    three.world.run(10_000)
    assert len(three.world.leaders()) == leaders


def test_p5_the_former_leader_restarts_if_its_successor_becomes_unhealthy_first(three):
    old = three.leader
    index = three.start_resources()
    three.report(old, RUNNING, index, **UNHEALTHY)
    three.world.run(500)
    assert old.state == "CANDIDATE"
    rate_standbys(three, UNHEALTHY, UNHEALTHY)
    three.report(old, STOPPED, stopped_through=index, **UNHEALTHY)
    three.world.run(500)
    assert three.world.leaders() == [old] and three.record(old) > index


def test_p5_an_unhealthy_leader_that_lost_its_quorum_leads_again_if_no_host_is_better(three):
    old = three.leader
    index = three.start_resources()
    rate_standbys(three, UNHEALTHY, UNHEALTHY)
    for node in three.others:
        node.kill()
    three.world.run(3000)
    three.report(old, STOPPED, stopped_through=index, **UNHEALTHY)
    for node in three.others:
        node.start()
        three.report(node, STOPPED, **UNHEALTHY)
    three.world.run(5000)
    assert three.world.leaders() == [old]


def test_p5_an_unhealthy_former_leader_is_not_promoted_once_another_host_has_taken_over(three):
    old = three.leader
    index = three.start_resources()
    rate_standbys(three, {}, UNHEALTHY)
    three.report(old, STOPPED, stopped_through=index, **UNHEALTHY)
    three.world.run(1000)
    assert three.world.leaders() == [three.others[0]]
    three.others[0].kill()
    three.world.run(10_000)
    assert three.world.leaders() == []


@pytest.mark.parametrize("better", [0, 1])
def test_p5_a_host_that_failed_earlier_is_the_last_choice(three, better):
    index = three.start_resources()
    rate_standbys(three, *[{} if number == better else LAST_RESORT for number in (0, 1)])
    three.report(three.leader, STOPPED, stopped_through=index, **BACKOFF)
    three.world.run(300)
    assert three.world.leaders() == [three.others[better]]


def test_p5_a_preferred_host_preempts_only_after_it_has_been_healthy_for_the_delay():
    three = ThreeNodes(preempt_delay_ns=3000 * MILLISECOND)
    standby = three.others[0]

    def preempts_after(ms):
        three.world.run(ms)
        return three.leader.replica.core._state.ranking.of(standby.instance).preempt

    assert [preempts_after(0), preempts_after(3000)] == [False, True]
    three.report(standby, STOPPED, **DEGRADED)
    assert not preempts_after(4250)
    three.report(standby, STOPPED)
    assert [preempts_after(2990), preempts_after(30)] == [False, True]


@pytest.mark.slow
def test_a_drill_suspends_preemption_until_its_lock_is_released_or_expires():
    three = ThreeNodes(preempt_delay_ns=0)
    lock = encode_put(DRILL_KEY, b"", None)

    def preempts_after(ms, command=None):
        if command:
            request = NodeRequest(three.world.count(), RequestKind.PROPOSE, command)
            three.leader.replica.submit(three.world.instant, request)
            three.leader.tick()
        three.world.run(ms)
        return three.leader.replica.core._state.ranking.of(three.others[0].instance).preempt

    assert [preempts_after(500), preempts_after(20_000, lock)] == [True, False]
    assert [preempts_after(DRILL_TTL_MS - 500, lock), preempts_after(1000)] == [False, True]
    assert [preempts_after(500, lock), preempts_after(500, encode_delete(DRILL_KEY, None))] == [False, True]


# --- a failed stop


def fail_to_stop(three):
    index = three.start_resources()
    token = three.submit()
    three.report(three.leader, STOP_FAILED, index)
    three.world.run(1000)
    assert three.leader.replies[token].code == "refused"
    return index


@pytest.mark.slow
def test_p6_failed_stop_blocks_failover_until_it_is_verified(three):
    index = fail_to_stop(three)
    assert [node.store.takeover.stop_failures for node in three.world.nodes.values()] == [1, 1, 1]
    three.world.run(60_000)
    assert three.world.leaders() == [] and raft_leader(three) is not three.leader
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(1000)
    assert len(three.world.leaders()) == 1


@pytest.mark.slow
def test_p6_failed_stop_survives_elections_and_the_loss_of_its_host(three):
    fail_to_stop(three)
    three.leader.kill()
    for node in three.others:
        node.kill()
        node.start()
        three.report(node, STOPPED)
    three.world.run(60_000)
    assert three.world.leaders() == []
    assert raft_leader(three).published.fence.member == three.leader.address


@pytest.mark.slow
def test_p6_responsive_host_is_fenced_only_after_its_retry_fails(three):
    index = fail_to_stop(three)
    three.world.run(30_000)
    assert raft_leader(three).published.fence.member == ""
    three.report(three.leader, STOP_FAILED, index, stop_failures=2)
    three.world.run(1000)
    assert raft_leader(three).published.fence.member == three.leader.address


@pytest.mark.slow
def test_p6_a_supervisors_notice_of_a_failed_stop_blocks_the_next_leader(three):
    old = three.leader
    index = three.start_resources()
    old.kill()
    for node in three.others:
        node.replica.leadership.receive_notice(
            three.world.instant, old.instance, encode_notice(Notice.STOP_FAILED, index)
        )
    three.world.run(30_000)
    assert three.world.leaders() == [] and raft_leader(three).store.takeover.stop_failures == 1


@pytest.mark.slow
def test_p6_late_stop_failure_blocks_a_leader_that_has_not_started(three):
    old = three.leader
    index = three.start_resources()
    rate_standbys(three, UNHEALTHY, UNHEALTHY)
    old.kill()
    three.world.run(15_000)
    new = raft_leader(three)
    notice = encode_notice(Notice.STOP_FAILED, index)
    new.replica.leadership.receive_notice(three.world.instant, old.instance, notice)
    three.report(new, STOPPED)
    three.world.run(5000)
    assert three.world.leaders() == []


@pytest.mark.parametrize("standbys", [{}, UNHEALTHY])
def test_p6_fence_confirm_closes_a_failed_stop_even_if_that_host_is_the_raft_leader(three, standbys):
    index = three.start_resources()
    rate_standbys(three, standbys, standbys)
    three.report(three.leader, STOP_FAILED, index)
    three.world.run(1000)
    leader = raft_leader(three)
    assert (leader is three.leader) == bool(standbys)
    token = three.submit(RequestKind.FENCED, three.leader.address, leader)
    three.world.run(500)
    last = leader.store.takeover
    assert leader.replies[token].code is None and (last.done or last.index > index)


def test_p6_a_node_that_shuts_down_commits_its_failed_stop_before_it_resigns(three):
    old = three.leader
    index = three.start_resources()
    old.replica.stop(three.world.instant)
    old.replica.receive_report(report(STOP_FAILED, index))
    old.replica.resign(three.world.instant)
    old.tick()
    while not old.replica.leadership.has_resigned:
        three.world.run(1)
    assert old.store.takeover.stop_failures == 1


def test_a_rerun_whose_stop_fails_is_refused(three):
    index = three.start_resources()
    token = three.submit(RequestKind.RERUN)
    three.report(three.leader, STOP_FAILED, index)
    three.world.run(100)
    assert three.leader.replies[token].code == "refused"
