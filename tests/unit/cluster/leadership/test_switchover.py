"""A switchover stops the resources before it transfers leadership, and rolls back on failure (P6)."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import MS, TIMING
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import CRASH, LIMIT, RUNNING, STOPPED

from raftctl.cluster.store.requests import NodeResponse, RequestKind
from raftctl.failover.model import Eligibility, State
from raftctl.kv.takeover_record import encode_done
from raftctl.raft.inputs import LEADER, Proposed
from raftctl.raft.messages import TAKEOVER
from raftctl.util.refusals import RefusalReason

ELECTION_MAX_MS = TIMING.election_max // MS


@pytest.fixture
def three():
    return ThreeNodes()


def test_p6_a_leader_with_a_hook_opens_a_record_that_all_apply(three):
    index = three.record(three.leader)
    assert {node.store.takeover.index for node in three.world.nodes.values()} == {index}
    assert three.leader.store.takeover.instance == three.leader.instance


def test_p5_the_leader_hook_may_start_as_soon_as_its_record_is_applied():
    """Waiting for the next heartbeat would lengthen the downtime."""
    three = ThreeNodes(hooked=False)
    while three.leader.replica.core._state.leading.heartbeat_due != three.world.instant.plus(50_000_000):
        three.world.run(1)
    three.report(three.leader, STOPPED)
    three.world.run(5)
    assert three.record(three.leader)


def test_p6_leader_keeps_its_term_until_its_resources_have_stopped(three):
    index = three.start_resources()
    token = three.submit()
    three.world.run(1000)
    assert token not in three.leader.replies
    assert three.leader.state == "CANDIDATE" and three.leader.replica.core.role == "leader"
    assert three.record(three.leader) == 0
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert three.leader.replies[token].code is None
    (second,) = three.world.leaders()
    assert second is not three.leader
    assert second.instance.encode() == three.leader.replies[token].value


def test_p6_stop_is_committed_before_the_release(three):
    index = three.start_resources()
    three.submit()
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(30)
    (second,) = three.world.leaders()
    assert not any("to stop its resources" in line for line in second.decisions)
    last = second.store.takeover
    assert last.instance == second.instance and last.index > index


def test_p2_p6_old_leader_never_reports_leader_again_during_a_switchover(three, monkeypatch):
    """The term is released in the same tick in which the record is closed."""
    index = three.start_resources()
    leader = three.leader
    states = []
    show = leader.publish
    monkeypatch.setattr(leader, "publish", lambda *shown: (show(*shown), states.append(leader.state))[0])
    three.submit()
    three.report(leader, STOPPED, stopped_through=index)
    three.world.run(20)
    assert states[0] == "CANDIDATE" and states[-1] == "FOLLOWER"
    assert "LEADER" not in states


@pytest.mark.slow
def test_p6_stop_timeout_cancels_the_transfer(three):
    three.start_resources()
    token = three.submit()
    three.world.run(LIMIT // 1_000_000 + 10_000 + 200)
    answer = three.leader.replies[token]
    assert answer.refusal.reason is RefusalReason.STOP_TIMEOUT
    assert three.world.leaders() == [three.leader]


def test_p6_a_transfer_that_is_refused_changes_nothing(three):
    index = three.start_resources()
    token = three.submit(to="i9-unknown")
    three.world.run(ELECTION_MAX_MS)
    assert three.leader.replies[token].code == "refused"
    assert three.world.leaders() == [three.leader] and three.record(three.leader) == index
    first = three.submit()
    second = three.submit()
    three.world.run(10)
    assert three.leader.replies[second].refusal.reason is RefusalReason.TRANSFER_IN_PROGRESS
    assert first not in three.leader.replies


def set_health(three, node, ok):
    node.replica.set_drained(not ok)
    node.tick()


def test_p6_a_drained_leader_transfers_leadership_even_if_its_stop_times_out(three):
    """Only another leader can fence this host."""
    three.start_resources()
    set_health(three, three.leader, False)
    three.world.run(LIMIT // MS + 10_000 + 200)
    assert [node.replica.core.role == LEADER for node in three.others].count(True) == 1


def stop(three, node):
    node.kill()
    three.world.run(2 * ELECTION_MAX_MS)


def start(node):
    node.start()
    node.tick()


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", range(5))
def test_transfer_right_after_the_successor_starts_succeeds(after_ms):
    """The leader has no connection to it yet, or no reply from it."""
    three = ThreeNodes(hooked=False)
    other = three.others[0]
    stop(three, other)
    start(other)
    three.world.run(after_ms)
    token = three.submit(to=other.instance)
    three.world.run(20)
    assert three.leader.replies[token] == NodeResponse(None, 0, other.instance.encode())


def test_transfer_to_a_drained_member_suggests_undrain(three):
    other = three.others[0]
    set_health(three, other, False)
    three.world.run(50)
    token = three.submit(to=other.instance)
    three.world.run(ELECTION_MAX_MS)
    refusal = three.leader.replies[token].refusal
    assert refusal.reason is RefusalReason.SUCCESSOR_INELIGIBLE
    assert "raftctl undrain" in refusal.hint


def test_transfer_right_after_the_successor_is_undrained_succeeds():
    three = ThreeNodes(hooked=False)
    other = three.others[0]
    set_health(three, other, False)
    three.world.run(50)
    set_health(three, other, True)
    token = three.submit(to=other.instance)
    three.world.run(20)
    assert three.leader.replies[token] == NodeResponse(None, 0, other.instance.encode())


def test_p6_resources_keep_running_while_a_transfer_waits_for_its_successor(three):
    index = three.start_resources()
    other = three.others[0]
    stop(three, other)
    three.world.run(7)  # so that the deadline does not fall on a heartbeat
    token = three.submit(to=other.instance)
    three.world.run(ELECTION_MAX_MS - 1)
    assert token not in three.leader.replies
    assert three.world.leaders() == [three.leader] and three.record(three.leader) == index
    three.world.run(1)
    assert three.leader.replies[token].refusal.reason is RefusalReason.SUCCESSOR_DISCONNECTED


def test_p6_resources_do_not_stop_for_a_restarted_successor_that_is_still_drained(three):
    """Its previous process replied recently, and the new one has not reported its eligibility yet."""
    index = three.start_resources()
    other = three.others[0]
    set_health(three, other, False)
    three.world.run(50)
    other.kill()
    token = three.submit(to=other.instance)
    other.start()
    set_health(three, other, False)
    for _ in range(ELECTION_MAX_MS):
        three.world.run(1)
        assert three.world.leaders() == [three.leader] and three.record(three.leader) == index
    assert three.leader.replies[token].refusal.reason is RefusalReason.SUCCESSOR_INELIGIBLE


def test_transfer_without_a_target_does_not_wait(three):
    """`drain` uses it and must take effect at once, or an `undrain` or `pause` could overtake it."""
    for other in three.others:
        set_health(three, other, False)
    three.world.run(50)
    token = three.submit()
    assert three.leader.replies[token].refusal.reason is RefusalReason.NO_SUCCESSOR


def test_expired_transfer_never_starts():
    three = ThreeNodes(hooked=False)
    other = three.others[0]
    stop(three, other)
    token = three.submit(to=other.instance)
    three.leader.replica.requests.expire(token)
    start(other)
    three.world.run(2 * ELECTION_MAX_MS)
    assert three.leader.replies[token].code == "no_leader"
    assert three.world.leaders() == [three.leader]


def test_waiting_transfer_does_not_block_other_switchovers():
    three = ThreeNodes(hooked=False)
    down, other = three.others
    stop(three, down)
    token = three.submit(to=down.instance)
    set_health(three, three.leader, False)
    three.world.run(20)
    assert three.world.leaders() == [other]
    assert three.leader.replies[token].code in ("busy", "no_leader")


def test_transfer_to_the_leader_completes_once_its_resources_have_started(three):
    token = three.submit(to=three.leader.instance)
    three.world.run(50)
    assert token not in three.leader.replies
    index = three.start_resources()
    three.world.run(50)
    assert three.leader.replies[token] == NodeResponse(None, 0, three.leader.instance.encode())
    assert three.record(three.leader) == index


def test_p6_an_aborted_transfer_opens_a_new_record(three):
    """The successor dies while the resources are being stopped."""
    index = three.start_resources()
    other = next(node for node in three.world.nodes.values() if node is not three.leader)
    token = three.submit(to=other.instance)
    three.world.run(20)
    other.kill()
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(1500)
    assert three.leader.replies[token].code in ("refused", "timeout")
    assert three.world.leaders() == [three.leader]
    assert three.record(three.leader) > index


def test_p6_taken_over_completes_once_the_resources_have_started(three):
    token = three.submit(RequestKind.TAKEN_OVER)
    three.world.run(50)
    assert token not in three.leader.replies
    three.start_resources()
    three.world.run(5)
    assert three.leader.replies[token].value == three.leader.instance.encode()


def test_p5_taken_over_reports_a_failed_start_even_if_another_host_takes_over(three):
    token = three.submit(RequestKind.TAKEN_OVER)
    index = three.record(three.leader)
    failed = {"eligibility": Eligibility.INELIGIBLE, "cause": CRASH}
    three.report(three.leader, State.STOPPING, index, **failed)
    three.world.run(5)
    assert three.leader.replies[token].code == "refused"
    three.report(three.leader, STOPPED, stopped_through=index, **failed)
    three.world.run(100)
    assert three.world.leaders()[0] is not three.leader


def test_p6_follower_forwards_taken_over(three):
    other = next(node for node in three.world.nodes.values() if node is not three.leader)
    token = three.submit(RequestKind.TAKEN_OVER, node=other)
    three.start_resources()
    three.world.run(20)
    assert other.replies[token].value == three.leader.instance.encode()


def test_taken_over_on_a_frozen_leader_is_forwarded_to_its_successor(three):
    # The node loses leadership and learns of the new leader in the same tick.
    former = three.leader
    token = three.submit(RequestKind.TAKEN_OVER)
    former.alive = False  # like SIGSTOP: connections stay open
    three.world.run(4000)
    (three.leader,) = three.world.leaders()
    while not any(node is former for _, node, *_ in three.world.queue):
        three.world.run(1)
    former.alive = True
    three.world.run(50)
    assert former.state == "FOLLOWER" and token not in former.replies
    three.start_resources()
    three.world.run(20)
    assert former.replies[token].value == three.leader.instance.encode()


def test_p6_shutdown_releases_the_term_only_after_the_stop_is_committed(three):
    index = three.start_resources()
    three.leader.replica.stop(three.world.instant)
    three.leader.tick()
    three.report(three.leader, STOPPED, stopped_through=index)
    three.leader.replica.resign(three.world.instant)
    three.leader.tick()
    assert not three.leader.replica.leadership.has_resigned
    three.world.run(40)
    assert three.leader.replica.leadership.has_resigned
    (second,) = three.world.leaders()
    assert not any("to stop its resources" in line for line in second.decisions)


def test_p6_follower_notifies_the_leader_that_its_resources_have_stopped(three):
    index = three.start_resources()
    three.leader.replica.stop(three.world.instant)
    three.leader.replica.resign(three.world.instant)
    three.leader.tick()
    three.world.run(100)
    assert not three.world.leaders()
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(20)
    (second,) = three.world.leaders()
    assert second is not three.leader


# --- the leader is drained


def drain_leader(three):
    three.leader.replica.set_drained(True)
    three.leader.tick()


def test_p6_drained_leader_stops_its_resources_before_the_transfer(three):
    index = three.start_resources()
    drain_leader(three)
    three.world.run(1000)
    assert three.leader.state == "CANDIDATE" and three.leader.replica.core.role == "leader"
    assert three.record(three.leader) == 0
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    (second,) = three.world.leaders()
    assert second is not three.leader and second.state == "LEADER"
    assert not any("to stop its resources" in line for line in second.decisions)
    three.leader.replica.set_drained(False)
    three.world.run(3000)
    assert three.world.leaders() == [second]  # no failback


def test_1_8_drained_leader_without_a_successor_is_an_interim_leader(three):
    index = three.start_resources()
    for node in three.world.nodes.values():
        if node is not three.leader:
            node.replica.set_drained(True)
            node.tick()
    three.world.run(50)
    drain_leader(three)
    three.world.run(2000)
    assert three.leader.replica.core.role == "leader" and three.leader.state == "CANDIDATE"
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(2000)
    assert not [node for node in three.world.nodes.values() if node.state == "LEADER"]
    (interim,) = [node for node in three.world.nodes.values() if node.replica.core.role == "leader"]
    interim.replica.set_drained(False)
    interim.tick()
    three.world.run(500)
    assert interim.state == "LEADER"


# --- the core recommends another leader


def prefer(three, **eligibility):
    """Give a follower a higher priority and let it preempt; return it."""
    other = next(node for node in three.world.nodes.values() if node is not three.leader)
    other.replica.core._state.ranking.change(priority=200, preempt=True, **eligibility)
    other.tick()
    return other


@pytest.mark.slow
@pytest.mark.parametrize(
    "begin, is_requested",
    [
        (ThreeNodes.submit, True),
        (lambda three: three.submit(RequestKind.RERUN), True),
        (drain_leader, True),
        (prefer, False),
    ],
    ids=["transfer", "rerun", "drain", "preemption"],
)
def test_the_supervisor_learns_whether_an_operator_asked_for_the_stop(three, begin, is_requested):
    three.start_resources()
    begin(three)
    three.world.run(8000)
    assert three.leader.state == "CANDIDATE"
    assert three.leader.published.cluster_view("CANDIDATE").is_stop_requested == is_requested


def test_p6_preempted_leader_stops_its_resources_before_the_transfer(three):
    index = three.start_resources()
    other = prefer(three)
    three.world.run(8000)
    assert three.leader.replica.core.role == "leader" and three.leader.state == "CANDIDATE"
    assert three.leader.published.cause == f"switchover: {other.address[6:]} has priority 200"
    assert three.record(three.leader) == 0
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert three.world.leaders() == [other] and other.state == "LEADER"
    assert not any("to stop its resources" in line for line in other.decisions)


def test_p6_preempted_leader_opens_a_new_record_if_its_successor_dies(three):
    index = three.start_resources()
    other = prefer(three)
    three.world.run(8000)
    other.kill()
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(1000)
    assert three.world.leaders() == [three.leader] and three.record(three.leader) > index


def test_p6_preemption_does_not_interrupt_an_operators_transfer(three):
    index = three.start_resources()
    other = prefer(three)
    third = next(node for node in three.world.nodes.values() if node not in (three.leader, other))
    token = three.submit(to=third.instance)
    three.world.run(4900)
    assert three.leader.replica.core.role == "leader" and token not in three.leader.replies
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert three.leader.replies[token].value == third.instance.encode()


def test_p6_interim_leader_finishes_its_stop_before_transferring_to_an_eligible_host(three):
    index = three.start_resources()
    others = [node for node in three.world.nodes.values() if node is not three.leader]
    for node in others:
        node.replica.set_drained(True)
        node.tick()
    three.world.run(50)
    drain_leader(three)
    three.world.run(2000)
    assert three.leader.replica.core.role == "leader" and three.leader.state == "CANDIDATE"
    others[0].replica.set_drained(False)
    others[0].tick()
    three.world.run(1000)
    assert three.leader.replica.core.role == "leader"
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert three.world.leaders() == [others[0]]
    assert not any("to stop its resources" in line for line in others[0].decisions)


def test_p6_rerun_restarts_the_resources_under_a_new_record(three):
    index = three.start_resources()
    token = three.submit(RequestKind.RERUN)
    three.world.run(1000)
    assert token not in three.leader.replies
    assert three.leader.state == "CANDIDATE" and three.record(three.leader) == 0
    second = three.submit(RequestKind.RERUN)
    three.world.run(10)
    assert three.leader.replies[second].refusal.reason is RefusalReason.TRANSFER_IN_PROGRESS
    three.report(three.leader, STOPPED, stopped_through=index)
    three.world.run(300)
    again = three.record(three.leader)
    assert again > index and three.world.leaders() == [three.leader] and token not in three.leader.replies
    three.report(three.leader, RUNNING, again, stopped_through=index)
    three.world.run(50)
    assert three.leader.replies[token].code is None


def test_rerun_on_a_follower_is_refused_immediately(three):
    other = next(node for node in three.world.nodes.values() if node is not three.leader)
    token = three.submit(RequestKind.RERUN, node=other)
    assert other.replies[token].code == "no_leader"


def test_rerun_on_a_drained_leader_is_refused_immediately(three):
    """An interim leader starts no resources, so the request would otherwise wait forever."""
    for node in (*three.others, three.leader):
        set_health(three, node, False)
        three.world.run(50)
    token = three.submit(RequestKind.RERUN)
    assert three.leader.replies[token].refusal.reason is RefusalReason.LEADER_INELIGIBLE


def test_p6_a_switchover_is_a_handover_for_the_successor_alone(three):
    index = three.start_resources()
    three.submit()
    three.report(three.leader, STOPPED, 0, index)
    three.world.run(200)
    (successor,) = three.world.leaders()
    assert [node for node in three.world.nodes.values() if node.published.is_handed_over] == [successor]


def test_p6_a_record_that_its_host_has_not_closed_is_no_handover(three):
    index = three.start_resources()
    three.leader.kill()
    while not any(node.replica.core.role == LEADER for node in three.others):
        three.world.run(10)
    three.world.run(50)
    (successor,) = (node for node in three.others if node.replica.core.role == LEADER)
    successor.replica.core.step(three.world.instant, Proposed(0, TAKEOVER, encode_done(index)))
    for _ in range(100):
        three.world.run(1)
        assert not successor.published.is_handed_over
    assert successor.store.takeover.index > index
