"""All hosts report the same time and cause for a leader change."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import World, bootstrapped

from raftctl.cluster.leader_changes import (
    Downtime,
    Election,
    LeaderChange,
    LeaderChanges,
    RunState,
    decode_change,
    decode_elections,
    encode_elections,
)
from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.records import encode_record
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Eligibility, Emergency, Failure, Kind, Report, Resource, State
from raftctl.kv.command_format import encode_put
from raftctl.kv.rules import RESTART_LOCK_KEY
from raftctl.util.errors import ProtocolError


@pytest.fixture
def world():
    return bootstrapped(3, 400, World())[0]


def agreed(world):
    """Return the former leader and the cause that all running nodes show."""
    (change,) = {node.published.leader_change for node in world.nodes.values() if node.alive}
    return change.former, change.cause


def test_the_first_leader_has_no_predecessor(world):
    assert agreed(world) == ("", Cause(Reason.STARTUP))


def test_vanished_leader_is_reported_as_unreachable_even_by_itself(world):
    (leader,) = world.leaders()
    leader.kill()
    world.run(3000)
    leader.start()
    world.run(3000)
    assert agreed(world) == (leader.address, Cause(Reason.UNREACHABLE))


def transfer(node, now, *, drains=False):
    node.submit(now, NodeRequest(1, RequestKind.TRANSFER, encode_transfer("", "root@h2", drains=drains)))


def test_returning_host_learns_the_time_and_cause_of_each_election_that_it_missed(world):
    (first,) = world.leaders()
    first.kill()
    world.run(3000)
    (second,) = world.leaders()
    second.replica.call(world.instant, transfer)
    second.tick()
    world.run(3000)
    returned_ms = first.unix_time() * 1000
    first.start()
    world.run(3000)
    (elections,) = {node.published.elections for node in world.nodes.values()}
    assert [(each.change.former, each.change.cause.reason) for each in elections] == [
        ("", Reason.STARTUP),
        (first.address, Reason.UNREACHABLE),
        (second.address, Reason.TRANSFER),
    ]
    assert elections[0].at_ms < elections[1].at_ms < elections[2].at_ms < returned_ms


def report(eligibility, reason):
    cause = Cause(reason, "web", "status 1", "pw=x")
    rating = Report(eligibility=eligibility, outlook=eligibility, cause=cause)
    return lambda node, now: node.receive_report(rating)


@pytest.mark.slow
@pytest.mark.parametrize(
    "act, cause",
    [
        (transfer, Cause(Reason.TRANSFER, "root@h2")),
        (lambda node, now: transfer(node, now, drains=True), Cause(Reason.DRAINED, "root@h2")),
        (lambda node, now: node.set_drained(True), Cause(Reason.DRAINED)),
        (report(Eligibility.UNHEALTHY, Reason.CHECK_FAILED), Cause(Reason.CHECK_FAILED, "web")),
        (report(Eligibility.INELIGIBLE, Reason.RESOURCE_FAILED), Cause(Reason.RESOURCE_FAILED, "web")),
        (lambda node, now: (node.stop(now), node.resign(now)), Cause(Reason.DAEMON_STOPPED)),
        (lambda node, now: (node.stop(now, Reason.HOST_REBOOT), node.resign(now)), Cause(Reason.HOST_REBOOT)),
        (lambda node, now: (node.stop(now), node.leadership.orphaned(now)), Cause(Reason.CRASHED)),
    ],
)
def test_step_down_cause_is_shared_without_script_output(world, act, cause):
    (leader,) = world.leaders()
    leader.replica.call(world.instant, act)
    leader.tick()
    world.run(1000)
    assert agreed(world) == (leader.address, cause)


@pytest.mark.parametrize("act", [transfer, lambda node, now: (node.stop(now), node.resign(now))])
@pytest.mark.parametrize("is_holder", [True, False])
def test_leader_that_holds_the_restart_lock_steps_down_for_a_planned_restart(world, act, is_holder):
    (leader,) = world.leaders()
    holder = leader.address if is_holder else "tcp://h9:1"
    assert world.call(leader, RequestKind.PROPOSE, encode_put(RESTART_LOCK_KEY, holder.encode())).code is None
    leader.replica.call(world.instant, act)
    leader.tick()
    world.run(1000)
    assert (agreed(world)[1].reason is Reason.PLANNED_RESTART) == is_holder


def test_release_by_a_followers_supervisor_is_not_a_crash(world):
    """`after-stop` releases the term on disk whenever the service stops, also on a follower."""
    (leader,) = world.leaders()
    follower = next(node for node in world.nodes.values() if node is not leader)
    for node in world.nodes.values():
        node.replica._leader_changes.receive_crash(leader.replica.core.term, follower.address)
    leader.replica.call(world.instant, transfer)
    leader.tick()
    world.run(1000)
    assert agreed(world) == (leader.address, Cause(Reason.TRANSFER, "root@h2"))


def test_reason_from_a_newer_release_is_unknown():
    body = encode_record(LeaderChange(3, "tcp://h1:8089", Cause(Reason.DRAINED)))
    assert decode_change(body.replace(b"drained", b"eclipse")).cause == Cause(Reason.UNKNOWN)


@pytest.mark.parametrize(
    "body", [b"", b"\xff", b"[]", b'{"term":1}', b'{"term":1,"former":"[","cause":{"reason":"drained"}}']
)
def test_p8_malformed_frame_is_a_protocol_error(body):
    with pytest.raises(ProtocolError):
        decode_change(body)


@pytest.mark.parametrize("leader, at_ms", [("[", 0), ("tcp://h1:8089", -1), ("tcp://h1:8089", 10**18)])
def test_p8_election_that_cannot_be_shown_is_a_protocol_error(leader, at_ms):
    election = Election(leader, at_ms, 0, LeaderChange(3, "", Cause(Reason.STARTUP)))
    with pytest.raises(ProtocolError):
        decode_elections(encode_elections((election,)))


def set_resources(world, node, state):
    node.replica.receive_report(Report(state, has_resources=True))
    node.tick()
    world.run(200)


def recover(world):
    """Start the leader's resources, and return its election as all running nodes know it."""
    (leader,) = [node for node in world.nodes.values() if node.alive and node.replica.requests.leads]
    set_resources(world, leader, State.RUNNING)
    (election,) = {node.published.elections[-1] for node in world.nodes.values() if node.alive}
    return election


@pytest.mark.slow
@pytest.mark.parametrize("stops_first", [False, True])
def test_cause_and_outage_date_from_the_failure_and_not_from_the_election(world, stops_first):
    (leader,) = world.leaders()
    assert recover(world).outage is None
    world.run(2000)
    failed_ms = leader.unix_time() * 1000
    if stops_first:
        set_resources(world, leader, State.STOPPING)
        world.run(2000)
        leader.replica.call(world.instant, lambda node, now: (node.stop(now), node.resign(now)))
        leader.tick()
    else:
        leader.kill()
    world.run(5000)
    down_ms = leader.unix_time() * 1000 - failed_ms
    election = recover(world)
    assert election.change.at_ms == pytest.approx(failed_ms, abs=150)
    assert election.outage == pytest.approx((failed_ms, down_ms), abs=150)


@pytest.mark.parametrize(
    "between, is_paused, is_known",
    [
        (RunState.PENDING, False, True),
        (RunState.PENDING, True, False),
        (RunState.STOPPED, False, False),
        (RunState.UNKNOWN, False, False),
    ],
)
def test_outage_spans_other_terms_only_if_nothing_can_have_run(world, between, is_paused, is_known):
    (leader,) = world.leaders()
    now = world.instant
    view = leader.replica.core.view()
    changes = LeaderChanges(view.leader, leader.address, lambda *_: None, lambda: None, leader.unix_time)
    for term, run_state in ((97, RunState.RUNNING), (98, between)):
        election = Election("tcp://h9:1", 0, 0, LeaderChange(term, "", Cause(Reason.STARTUP)), run_state)
        changes.receive_elections(now, "other", (election,), view)
    view = view._replace(term=99)
    changes.observe(view)
    changes.advance(now, view, is_paused=is_paused)
    changes.receive_report(view, Report(State.RUNNING, has_resources=True))
    changes.advance(now, view, is_paused=False)
    assert (changes.elections(view)[-1].outage is not None) == is_known


@pytest.mark.parametrize("at_ms, outage", [(10**18, None), (0, Downtime(-1, 0)), (0, Downtime(0, 10**18))])
def test_p8_cause_or_outage_out_of_range_is_a_protocol_error(at_ms, outage):
    change = LeaderChange(3, "", Cause(Reason.STARTUP), at_ms)
    with pytest.raises(ProtocolError):
        decode_elections(encode_elections((Election("tcp://h1:8089", 0, 0, change, outage=outage),)))


def test_a_failed_start_keeps_its_time_if_the_leader_steps_down_later(world):
    (leader,) = world.leaders()
    failure = Failure(Cause(Reason.RESOURCE_FAILED, "web"), leader.unix_time())
    world.run(2000)
    leader.replica.receive_report(
        Report(eligibility=Eligibility.INELIGIBLE, cause=failure.cause, failures=(failure,))
    )
    leader.tick()
    world.run(1000)
    assert recover(world).change.at_ms == int(failure.at * 1000)


def test_the_time_of_an_emergency_start_is_not_reported_as_an_outage(world):
    (leader,) = world.leaders()
    recover(world)
    set_resources(world, leader, State.STOPPED)
    emergency = Emergency((Resource(Kind.UNIT, "web", 0),))
    leader.replica.receive_report(Report(has_resources=True, emergency=emergency))
    world.run(1000)
    assert recover(world).outage is None
