"""The leader of a replicated database on which a unit is down (P5.7)."""

from __future__ import annotations

from support.fake_databases import MAX_LAG_MS, running

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Report, State

FAILURE = Cause(Reason.RESOURCE_FAILED, "web.service")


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
