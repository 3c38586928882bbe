"""An operator's choice of a database, by `promote` or by an emergency start (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import TAKEOVER_MS, running, stale_site

from raftctl.cluster.database import manual_promotion
from raftctl.cluster.database.manual_promotion import CHOICE_NS
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.database.rules import EMPTY, UNKNOWN, DatabaseRole, UnfitReason
from raftctl.failover.model import State
from raftctl.util.refusals import RefusalReason


def test_p10_an_operator_can_accept_a_loss():
    site, h1, h2 = stale_site()
    assert site.promote(h2).code is None
    site.until(lambda: site.primaries == [h2], 4000)  # after the takeover delay
    assert site.promote(h2).refusal.reason is RefusalReason.PRIMARY_RUNNING
    h1.boot(UNKNOWN)
    site.until(lambda: h1.saved)


def test_p10_a_choice_is_refused_if_the_databases_have_changed():
    site, h1, h2 = stale_site()
    offer = site.offer(h2)
    h1.has_failed = True
    h1.boot()
    site.run(2000)
    assert site.promote(h2, offer).refusal.reason is RefusalReason.CHOICE_OUTDATED
    assert site.promote(h1).refusal.reason is RefusalReason.SUCCESSOR_INELIGIBLE
    h2.role = DatabaseRole.DOWN
    site.run(1100)
    assert site.promote(h2).refusal.reason is RefusalReason.DATABASE_UNFIT


def test_p10_a_choice_is_void_for_other_data_and_expires():
    site, h1, h2 = stale_site()
    offer = site.offer(h2)
    h2.history = EMPTY
    assert site.promote(h2, offer).code is None
    h1.boot()
    site.run(TAKEOVER_MS)
    assert site.primaries == []
    site.until(lambda: site.primaries == [h1], CHOICE_NS // 1_000_000)


def start_emergency(server):
    server.was_emergency_primary = True
    server.history = "emergency"
    server.writes.append(-1)


def test_p10_the_database_of_an_emergency_start_is_chosen_when_the_quorum_returns():
    site, h1, h2 = stale_site()
    site.nodes[2].kill()
    start_emergency(h2)
    site.run(2000)
    h1.boot()
    site.until(lambda: site.primaries)
    assert (site.primaries, h1.promotions) == ([h2], 1)
    site.until(lambda: h1.saved)


def test_p10_the_cluster_remembers_an_emergency_start_on_the_last_primary():
    site = running()
    h1, h2 = site.servers
    h2.has_failed = h1.has_failed = True
    h1.role = DatabaseRole.DOWN
    site.run(1000)
    h1.role = DatabaseRole.REPLICA
    start_emergency(h1)
    site.run(2000)
    h1.power_off()
    h2.has_failed = False
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.UNWATCHED)


def test_p10_the_cluster_remembers_an_emergency_start_whose_host_is_lost_again():
    site, h1, h2 = stale_site()
    h2.has_failed = True
    start_emergency(h2)
    site.run(2000)
    h2.power_off()
    h1.boot()
    site.run(TAKEOVER_MS)
    assert (site.primaries, h1.unfit) == ([], UnfitReason.UNWATCHED)


def test_p10_an_emergency_start_does_not_count_after_another_promotion():
    site = running()
    h1, h2 = site.servers
    h2.power_off()
    start_emergency(h2)
    site.call(RequestKind.RERUN)
    site.run(100)
    h1.power_off()
    h2.boot()
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.DIVERGED)


# --- a restored database


def restored_site():
    site = running()
    h1, h2 = site.servers
    h2.restore("restored-1")
    site.run(1100)
    return site, h1, h2


@pytest.fixture
def choice_ms(monkeypatch):
    monkeypatch.setattr(manual_promotion, "CHOICE_NS", 2_000_000_000)
    return 2000


def test_p10_only_a_restored_database_can_be_chosen_beside_a_primary():
    site = running()
    assert site.promote(site.servers[1]).refusal.reason is RefusalReason.PRIMARY_RUNNING
    site, h1, h2 = restored_site()
    assert site.transfer(h2).refusal.reason is RefusalReason.DATABASE_UNFIT
    offer = site.offer(h2)
    h2.restore("restored-2")
    site.run(1100)
    assert site.promote(h2, offer).refusal.reason is RefusalReason.CHOICE_OUTDATED
    assert site.promote(h2).code is None
    assert site.primaries == [h1]
    assert site.transfer(h2).code is None
    site.until(lambda: h1.saved)
    assert site.primaries == [h2] and set(site.lost) <= set(h1.saved[0])


@pytest.mark.parametrize("is_paused", [False, True])
def test_p10_the_choice_of_a_restored_database_expires_beside_the_primary(choice_ms, is_paused):
    site, h1, h2 = restored_site()
    assert site.promote(h2).code is None
    if is_paused:
        site.set_paused(is_on=True)
        h1.state = State.UNMANAGED
    site.run(choice_ms + 100)
    assert (site.stored.chosen, site.primaries, h2.unfit) == ("", [h1], UnfitReason.DIVERGED)


def test_the_choice_of_a_restored_database_outlasts_a_slow_stop(choice_ms):
    site, h1, h2 = restored_site()
    assert site.promote(h2).code is None
    site.run(100)
    h1.stop_ms = choice_ms + 500
    assert site.transfer(h2).code is None
    site.until(lambda: site.primaries)
    assert site.primaries == [h2]


def test_p10_a_restore_on_the_primarys_host_is_not_its_final_position():
    site = running()
    h1, h2 = site.servers
    h1.restore("restored-1")
    h1.has_failed = h2.has_failed = True
    site.run(1100)
    h1.has_failed = False
    site.run(TAKEOVER_MS)
    assert (site.primaries, h1.unfit) == ([], UnfitReason.DIVERGED)
