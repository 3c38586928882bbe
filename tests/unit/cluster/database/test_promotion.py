"""The first primary, and which database a failover promotes (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import TAKEOVER_MS, Site, cut_link_at_demotion, running, stale_site

from raftctl.cluster.hello import POSITION
from raftctl.cluster.records import encode_record
from raftctl.failover.database.rules import EMPTY, UNKNOWN, AgentKind, DatabaseRole, UnfitReason
from raftctl.util.refusals import RefusalReason


def test_p10_a_failover_loses_less_than_max_lag_and_the_old_primary_saves_it():
    site = running()
    h1, h2 = site.servers
    h2.is_linked = False
    site.run(3000)
    h1.power_off()
    site.until(lambda: site.primaries == [h2])
    assert 29 <= len(site.lost) <= 31
    h1.boot()
    site.until(lambda: h1.saved)
    assert set(site.lost) <= set(h1.saved[0])


def test_the_crash_of_a_database_costs_no_wait():
    site = running()
    h1, h2 = site.servers
    h1.role = DatabaseRole.DOWN
    h1.has_failed = True
    assert site.until(lambda: site.primaries == [h2]) <= 40


def test_p10_the_failure_of_a_unit_loses_no_write():
    site = running()
    h1, h2 = site.servers
    cut_link_at_demotion(h1, h2)
    h1.has_failed, h1.culprit = True, "app.service"
    site.until(lambda: h2.unfit is UnfitReason.INCOMPLETE)
    h1.has_failed = False
    site.until(lambda: site.primaries)
    assert (site.primaries, site.lost) == ([h1], [])


def test_a_unit_that_fails_with_its_database_does_not_block_the_failover():
    site = running()
    h1, h2 = site.servers
    h1.role = DatabaseRole.DOWN
    h1.has_failed, h1.culprit = True, "app.service"
    assert site.until(lambda: site.primaries == [h2]) <= 40


@pytest.mark.slow
def test_after_the_database_has_failed_a_successor_waits_only_briefly_for_the_last_write():
    site = running()
    h1, h2 = site.servers
    cut_link_at_demotion(h1, h2)
    h1.has_failed = True
    assert 3000 <= site.until(lambda: site.primaries == [h2]) <= 3500
    site.until(lambda: h1.saved)


def test_p10_a_stale_replica_is_not_promoted_and_the_last_primary_is():
    site, h1, h2 = stale_site()
    assert (site.primaries, site.world.leaders(), h2.unfit) == ([], [], UnfitReason.LAGGING)
    h1.boot(UNKNOWN)
    site.until(lambda: site.primaries)
    assert (site.primaries, site.lost) == ([h1], [])


def test_p10_a_primary_that_returns_empty_is_not_promoted():
    site, h1, _ = stale_site()
    h1.boot(EMPTY)
    site.run(TAKEOVER_MS)
    assert (site.primaries, h1.unfit) == ([], UnfitReason.EMPTY)


@pytest.mark.parametrize("lagging", [1, 2])
def test_p10_the_newest_replica_is_promoted(lagging):
    site = running(2)
    site.servers[lagging].is_linked = False
    site.run(2000)
    site.servers[0].power_off()
    # An election and one takeover delay, whichever replica is elected.
    site.until(lambda: site.primaries, 4200)
    assert site.primaries == [site.servers[3 - lagging]]


@pytest.mark.parametrize("lagging", [1, 2])
def test_p10_a_failover_compares_fresh_positions(lagging):
    site = running(2)
    h1 = site.servers[0]
    newest = site.servers[3 - lagging]
    site.is_busy = False
    site.run(2000)
    h1.before_demote = lambda: setattr(newest, "writes", [*newest.writes, -1])
    h1.role = DatabaseRole.DOWN
    h1.has_failed = True
    site.until(lambda: site.primaries)
    assert site.primaries == [newest]


def test_p10_a_leader_waits_for_the_answer_of_a_slower_server():
    site = running(2)
    site.is_busy = False
    site.run(2000)
    site.servers[0].power_off()
    site.run(2000)
    (other,) = (each for each in site.servers[1:] if each.node is not site.leader)
    other.is_polled = False
    other.writes.append(-1)
    site.until(lambda: site.leader.replica.promotions.exchange.question)
    site.run(500)
    assert site.primaries == []
    other.is_polled = True
    other.poll()
    site.until(lambda: site.primaries)
    assert site.primaries == [other]


def test_p10_a_leader_waits_for_a_fresh_position_of_its_own_database():
    site = running()
    h1, h2 = site.servers
    h1.power_off()
    site.until(lambda: h2.node.published.wait)
    site.run(2000)
    h2.is_polled = False
    h2.history = EMPTY
    last_poll = h2.node.published.replication.view.poll
    site.until(lambda: h2.node.published.replication.view.poll > last_poll)
    site.run(500)
    assert site.primaries == []


def test_p10_a_replica_that_has_just_lost_its_data_is_not_promoted():
    site = running()
    h1, h2 = site.servers
    h1.role = DatabaseRole.DOWN
    h1.has_failed = True
    h2.history = EMPTY
    site.run(TAKEOVER_MS)
    assert site.primaries == []


@pytest.mark.parametrize("histories", [("old", EMPTY), (EMPTY, UNKNOWN), (EMPTY, EMPTY, "old")])
def test_p10_the_only_database_with_data_is_the_first_primary(histories):
    site = Site(*histories)
    site.until(lambda: site.primaries)
    site.run(2000)
    assert site.primaries == [each for each, history in zip(site.servers, histories) if history != EMPTY]
    assert not any(each.saved or each.unfit for each in site.servers)


def test_one_of_several_empty_databases_is_promoted():
    site = Site(EMPTY, EMPTY)
    site.until(lambda: site.primaries)


def test_p10_an_operator_chooses_between_two_databases_with_data():
    site = Site("one", "other")
    h1, h2 = site.servers
    site.run(TAKEOVER_MS)
    assert (site.primaries, site.world.leaders()) == ([], [])
    assert h1.unfit is h2.unfit is UnfitReason.NO_PRIMARY
    assert site.promote(h2).code is None
    site.until(lambda: h1.saved)
    assert site.primaries == [h2]


def test_p10_there_is_no_first_primary_until_every_server_has_reported():
    site = Site(EMPTY, "old")
    site.servers[1].is_polled = False
    site.run(TAKEOVER_MS)
    assert site.primaries == []


def test_p10_there_is_no_first_primary_while_a_listed_host_is_not_a_member():
    site = Site(EMPTY, EMPTY)
    for node in site.nodes:
        node.replica.promotions._judge._listed += ("tcp://h:4",)
    site.run(TAKEOVER_MS)
    assert site.primaries == []


def test_p10_only_a_built_in_replica_of_a_primary_that_serves_is_rebuilt():
    site = running()
    h1, h2 = site.servers

    def ask(node):
        refusal = node.replica.rebuild_database()
        node.tick()
        return refusal

    assert "custom agent" in ask(h2.node).describe()
    h1.agent = h2.agent = AgentKind.BUILTIN
    site.run(1000)
    assert "is the primary" in ask(h1.node).describe()
    assert ask(site.nodes[2]).reason is RefusalReason.NO_DATABASE
    assert ask(h2.node) is None
    site.set_paused(is_on=True)
    site.until(lambda: h2.node.published.pause.is_on)
    assert "pause" in ask(h2.node).describe()
    site.set_paused(is_on=False)
    h2.role = DatabaseRole.DOWN
    site.run(1000)
    h1.power_off()
    site.run(3000)
    assert "no primary" in ask(h2.node).describe()
    assert h2.node.published.replication.view.rebuild == 1


def test_only_a_frame_with_news_makes_the_leader_reconcile():
    site = running()
    node = site.leader.replica
    ((sender, frame),) = node.promotions.exchange.heard.items()
    hello = site.servers[1].node.hello()
    assert hello.instance == sender
    for body, is_news in (frame, False), (frame._replace(lag_ms=12345), True):
        site.leader.tick()
        node.receive(site.world.instant, hello, POSITION, encode_record(body))
        assert node._must_reconcile is is_news
