"""Which switchovers a built-in agent's findings and a replica's replay hold up (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import running

from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.findings import NAME_LIMIT, DatabaseFinding, FindingKind
from raftctl.util.refusals import RefusalReason

UNLOGGED = DatabaseFinding(FindingKind.UNLOGGED, ("app.cache",))
LOGICAL = DatabaseFinding(FindingKind.LOGICAL_SLOTS, ("app.feed",))


def with_loss(replicas=1):
    site = running(replicas)
    site.servers[0].findings = (UNLOGGED,)
    site.servers[0].poll()
    return site, *site.servers[:2]


def assert_undisturbed(site):
    site.run(50)
    assert (site.primaries, site.servers[0].promotions) == (site.servers[:1], 1)


def test_p10_a_transfer_is_judged_by_a_fresh_poll():
    site = running()
    h1, h2 = site.servers
    for loss, to in ((UNLOGGED, h2), (LOGICAL, None)):
        h1.findings = (DatabaseFinding(FindingKind.TABLESPACES, ("fast",)), loss)
        refusal = site.transfer(to).refusal
        assert refusal.reason is RefusalReason.DATABASE_LOSS and loss.names[0] in refusal.describe()
    assert_undisturbed(site)
    h1.findings = h1.findings[:1]
    assert site.transfer(h2).code is None


@pytest.mark.parametrize("request_kind", ["drain", "rerun", "remove"])
def test_p10_an_operators_request_does_not_empty_unlogged_tables(request_kind):
    site, h1, _ = with_loss(2 if request_kind == "remove" else 1)
    if request_kind == "drain":
        response = site.transfer(drains=True)
    elif request_kind == "rerun":
        response = site.call(RequestKind.RERUN)
    else:
        response = site.call(RequestKind.REMOVE, encode_removal(h1.node.address, forced=False))
    assert response.refusal.reason is RefusalReason.DATABASE_LOSS
    assert_undisturbed(site)


@pytest.mark.slow
def test_p10_preemption_waits_until_it_would_lose_nothing():
    site, h1, h2 = with_loss()
    h2.node.replica.leadership._preempt_delay_ns = 0
    h2.node.replica.core._state.ranking.change(priority=200)
    site.run(10_000)
    assert_undisturbed(site)
    h1.findings = ()
    site.until(lambda: site.primaries == [h2], 10_000)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["forced", "monitor", "failed unit", "power loss"])
def test_a_move_that_is_not_optional_goes_ahead_despite_a_loss(cause):
    site, h1, h2 = with_loss()
    if cause == "forced":
        assert site.transfer(is_optional=False).code is None
    elif cause == "monitor":
        failure = Cause(Reason.MONITOR_FAILED, "web")
        h1.node.replica.leadership._switchovers.request(0, h2.node.instance, "unhealthy", failure)
    elif cause == "failed unit":
        h1.culprit = "app.service"
        h1.has_failed = True
    else:
        h1.power_off()
    site.until(lambda: site.primaries == [h2])


@pytest.mark.slow
def test_a_switchover_waits_for_the_replay_before_it_stops_anything():
    site = running()
    h1, h2 = site.servers
    h2.is_replaying = True
    h1.node.replica.leadership._switchovers.request(0, h2.node.instance)
    site.run(500)
    assert_undisturbed(site)
    h2.is_replaying = False
    site.until(lambda: site.primaries == [h2], 100)


@pytest.mark.slow
def test_only_an_optional_switchover_is_refused_if_the_replay_lasts():
    site = running()
    h2 = site.servers[1]
    h2.is_replaying = True
    for to in (h2, None):
        assert site.transfer(to).refusal.reason is RefusalReason.DATABASE_BEHIND
    assert_undisturbed(site)
    assert site.transfer(h2, is_optional=False).code is None
    site.until(lambda: site.primaries == [h2], 100)
    assert site.lost == []


def test_the_findings_of_a_peer_are_limited_and_safe_to_display():
    site = running()
    h1, h2 = site.servers
    names = ("a\x1b[2J\n", "b" * 500, *"cdefghijk")
    h2.findings = (DatabaseFinding(FindingKind.SETTINGS, names),) * (len(FindingKind) + 1)
    h2.poll()
    site.run(1100)
    found = h1.node.replica.promotions.exchange.heard[h2.node.instance].report.findings
    assert len(found) == len(FindingKind)
    assert (found[0].names[0], len(found[0].names), found[0].has_more) == ("a?[2J?", NAME_LIMIT, True)
    assert len(found[0].names[1]) < 200
