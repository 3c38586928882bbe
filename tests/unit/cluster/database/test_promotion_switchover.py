"""A switchover of a replicated database (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import MAX_LAG_MS, TAKEOVER_MS, cut_link_at_demotion, running

from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.database.rules import UNKNOWN, DatabaseRole, UnfitReason
from raftctl.util.refusals import RefusalReason


def test_p10_a_switchover_loses_nothing_saves_nothing_and_has_no_fixed_wait():
    site = running()
    for successor in site.servers[::-1] * 2:
        start_ms = site.now_ms
        assert site.transfer(successor).code is None
        site.until(lambda successor=successor: site.primaries == [successor])
        assert site.now_ms - start_ms <= 50
        site.run(1500)
    assert site.lost == []
    assert not any(each.saved for each in site.servers)


def test_p10_a_switchover_to_a_replica_that_cannot_catch_up_stops_nothing():
    site = running()
    h1, h2 = site.servers
    h2.is_linked = False
    site.run(500)
    assert site.transfer(h2).refusal.reason is RefusalReason.DATABASE_BEHIND
    site.run(MAX_LAG_MS)
    for to in (h2, None):
        assert site.transfer(to).refusal.describe() == "the database on h:2 is too far behind the primary"
    assert (site.primaries, h1.promotions) == ([h1], 1)


@pytest.mark.slow
def test_a_brief_lag_delays_a_switchover_without_an_interruption():
    site = running()
    h1, h2 = site.servers
    h2.is_linked = False
    site.run(500)
    h1.node.replica.leadership._switchovers.request(0, h2.node.instance)
    site.run(3000)
    assert site.primaries == [h1]
    h2.is_linked = True
    site.until(lambda: site.primaries == [h2], 100)
    assert (site.lost, h1.promotions) == ([], 1)


@pytest.mark.slow
@pytest.mark.parametrize("lagging", [1, 2])
def test_a_switchover_without_a_name_finds_the_replica_that_is_up_to_date(lagging):
    site = running(2)
    site.servers[lagging].is_linked = False
    site.run(500)
    assert site.transfer().value.decode() == site.servers[3 - lagging].node.instance


def test_p10_a_successor_that_lacks_the_last_write_hands_back_and_says_why():
    site = running()
    h1, h2 = site.servers
    cut_link_at_demotion(h1, h2)
    assert site.transfer(h2).code is None
    refusal = site.call(RequestKind.TAKEN_OVER, node=h1.node).refusal
    assert refusal.describe() == "the database on h:2 lacks the primary's last writes"
    site.until(lambda: site.primaries, 500)
    assert (site.primaries, site.lost, h2.promotions) == ([h1], [], 0)


@pytest.mark.slow
def test_a_successor_waits_for_as_long_as_it_makes_progress():
    site = running()
    h1, h2 = site.servers

    def write_alone():
        h2.is_linked = False
        h1.writes += range(-4, 0)

    h1.before_demote = write_alone
    site.transfer(h2)
    while h2.writes != h1.writes:
        site.run(2000)
        assert (site.primaries, site.world.leaders()) == ([], [])
        h2.writes = h1.writes[: len(h2.writes) + 1]
    site.until(lambda: site.primaries == [h2], 50)


def test_p10_a_reboot_loses_nothing_and_leaves_no_copy():
    site = running()
    h1, h2 = site.servers
    cut_link_at_demotion(h1, h2)
    h1.node.replica.stop(site.world.instant)
    h1.node.tick()
    site.until(lambda: not site.primaries)
    h1.node.replica.resign(site.world.instant)
    site.run(100)
    h1.power_off()
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.INCOMPLETE)
    h2.power_off()
    h1.boot(UNKNOWN)
    h2.boot(UNKNOWN)
    h2.is_linked = True
    site.until(lambda: site.primaries == [h1] and not h2.unfit)
    assert (site.lost, h1.saved, h2.saved) == ([], [], [])


def test_p10_without_a_final_position_only_the_last_primary_takes_over():
    site = running()
    h1, h2 = site.servers
    h1.before_demote = lambda: setattr(h1, "role", DatabaseRole.DOWN)
    site.transfer(h2)
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.UNWATCHED)
    h1.role = DatabaseRole.REPLICA
    site.until(lambda: site.primaries == [h1])
