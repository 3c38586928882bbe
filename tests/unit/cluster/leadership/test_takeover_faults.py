"""After combined faults the resources start again, on exactly one host (P5, P6)."""

from __future__ import annotations

import pytest
from support.in_memory.fencing import awaiting_fence
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import RUNNING, STOPPED

from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.model import Notice
from raftctl.failover.notices import encode_notice


def states(three):
    return {
        node.address: (node.state, node.published.cause) for node in three.world.nodes.values() if node.alive
    }


# --- the awaited host is removed


def remove(three, new, old):
    token = three.submit(RequestKind.REMOVE, encode_removal(old.address, forced=False).decode("latin-1"), new)
    three.world.run(100)
    assert token in new.replies  # removed, or refused


def notify(three, new, old, notice, index, span_ms):
    """Deliver `notice` from the supervisor of `old` every 100 ms."""
    body = encode_notice(notice, index)
    for _ in range(0, span_ms, 100):
        new.replica.call(
            three.world.instant, lambda node, now: node.leadership.receive_notice(now, old.instance, body)
        )
        new.tick()
        three.world.run(100)


def slow_stop(**settings):
    """Kill the leader's node, and let its supervisor report a slow stop."""
    three = ThreeNodes(**settings)
    index = three.start_resources()
    old = three.leader
    three.report(old, RUNNING, index, stop_limit_ns=60_000_000_000)
    three.world.run(50)
    old.kill()
    three.world.run(2500)
    (new,) = (
        node for node in three.world.nodes.values() if node.alive and node.replica.core.role == "leader"
    )
    notify(three, new, old, Notice.STOPPING, index, 3000)
    assert new.state == "CANDIDATE" and "to stop its resources" in new.published.cause
    return three, index, old, new


def test_p6_removing_a_host_does_not_end_the_wait_for_it():
    three, index, old, new = slow_stop()
    remove(three, new, old)
    notify(three, new, old, Notice.STOPPING, index, 2500)
    assert new.state == "CANDIDATE", "split brain"


def test_p6_stopped_notice_counts_after_a_removal_request():
    three, index, old, new = slow_stop(needs_proof=True)
    remove(three, new, old)
    notify(three, new, old, Notice.STOPPED, index, 200)
    assert new.state == "LEADER", new.published.cause


@pytest.mark.slow
def test_p6_fencing_continues_after_a_removal_request():
    three, new, old = awaiting_fence()
    assert new.published.fence.member == old.address
    remove(three, new, old)
    three.world.run(5000)
    assert new.published.fence.member == old.address, new.published.cause


# --- shutdown while a record is being committed


def test_p6_shutdown_closes_a_record_under_which_nothing_started():
    three = ThreeNodes(hooked=False, needs_proof=True)
    for node in three.world.nodes.values():
        three.report(node, STOPPED)  # the leader proposes its record in this tick
    leader = three.leader
    assert leader.store.takeover is None
    leader.replica.stop(three.world.instant)
    leader.replica.resign(three.world.instant)
    leader.tick()
    while not leader.replica.leadership.has_resigned:
        three.world.run(1)
    three.world.run(1)
    leader.kill()
    three.world.run(10_000)
    assert three.world.leaders(), states(three)
