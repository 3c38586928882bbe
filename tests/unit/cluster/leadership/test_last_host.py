"""A leader that has no successor, and on which a unit is down (P5.7)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import MAX_LAG_MS, running
from support.in_memory.nodes import bootstrapped

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Report, State

FAILURE = Cause(Reason.RESOURCE_FAILED, "web.service")


@pytest.mark.parametrize("phase_ms", [0, 500])
def test_p5_a_leader_knows_at_once_that_its_last_standby_is_drained(phase_ms):
    world, leader = bootstrapped(2, span_ms=10_000 + phase_ms)
    (standby,) = (each for each in world.nodes.values() if each is not leader)
    assert not leader.published.is_last_host
    standby.replica.call(world.instant, lambda node, _: node.leadership.set_drained(True))
    standby.tick()
    world.run(50)
    assert leader.published.is_last_host


def test_p10_the_last_host_stays_the_primary_until_a_replica_is_fit_and_then_loses_nothing():
    site = running()
    h1, h2 = site.servers
    assert not h1.node.published.is_last_host
    h2.is_linked = False
    site.until(lambda: h1.node.published.is_last_host, 2 * MAX_LAG_MS)
    record = h1.node.published.record
    report = Report(State.STARTING, idle=False, record=record, has_resources=True, stop_limit_ns=10**10)
    h1.node.replica.receive_report(report._replace(down=(FAILURE.subject,), down_cause=FAILURE))
    site.run(5000)
    assert (site.primaries, h1.promotions) == ([h1], 1)
    h2.is_linked = True
    site.until(lambda: site.primaries == [h2])
    assert site.lost == [] and not h1.saved
