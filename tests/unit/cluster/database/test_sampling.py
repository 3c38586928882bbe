"""The stored positions of the primary, also during a pause (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import MAX_LAG_MS, TAKEOVER_MS, running

from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.database.rules import DatabaseRole, UnfitReason
from raftctl.raft.inputs import DiskSpace
from raftctl.util.refusals import RefusalReason


@pytest.mark.slow
def test_the_record_is_written_once_a_second_and_not_at_all_when_idle():
    site = running()
    before = site.leader.replica.core.last_index
    site.run(20_000)
    assert 18 <= site.leader.replica.core.last_index - before <= 20
    site.is_busy = False
    site.run(MAX_LAG_MS + 2000)
    before = site.leader.replica.core.last_index
    site.run(5000)
    assert (site.leader.replica.core.last_index, len(site.stored.samples)) == (before, 1)


def test_p10_a_replica_becomes_unfit_at_max_lag_and_all_members_see_its_lag():
    site = running()
    replica = site.servers[1]
    row = site.nodes[2].published.replication.servers[1]
    assert (row.lag_ms, row.can_take_over) == (0, True)
    replica.is_linked = False
    assert MAX_LAG_MS - 1500 <= site.until(lambda: replica.unfit) <= MAX_LAG_MS + 1000
    site.run(10_000)
    for node in site.nodes:
        row = node.published.replication.servers[1]
        assert (row.unfit, row.can_take_over) == (UnfitReason.LAGGING, False)
        assert 17_000 < row.lag_ms < 21_000
        assert 170 < row.lag_offset < 210
    replica.is_linked = True
    site.until(lambda: not replica.unfit, 1500)


def test_p10_writes_that_were_not_sampled_in_time_are_all_required():
    site = running()
    h1, h2 = site.servers
    h2.is_linked = h1.is_polled = False
    site.run(MAX_LAG_MS + 1000)
    assert h2.unfit is UnfitReason.UNWATCHED
    h1.is_polled = True
    site.until(lambda: not site.stored.may_have_gaps)
    site.run(200)
    assert h2.unfit is UnfitReason.LAGGING


def test_p10_a_full_disk_ends_the_samples_but_not_a_switchover():
    site = running()
    h1, h2 = site.servers
    for node in site.nodes:
        node.replica.core.step(site.world.instant, DiskSpace(100_000))
    assert site.transfer(h2).code is None
    site.until(lambda: site.primaries == [h2])
    assert site.lost == []
    site.until(lambda: h1.unfit is UnfitReason.UNWATCHED)


def test_p10_a_primary_that_is_lost_during_a_pause_has_no_automatic_successor():
    site = running()
    h1, h2 = site.servers
    site.set_paused(is_on=True)
    site.run(2000)
    assert (h2.unfit, h2.node.published.replication.view.source) == (None, "")
    h1.power_off()
    site.run(TAKEOVER_MS)
    assert site.promote(h2).refusal.reason is RefusalReason.PAUSED
    assert site.call(RequestKind.FENCED, h1.node.address.encode()).code is None
    site.run(100)
    site.set_paused(is_on=False)
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.UNWATCHED)


@pytest.mark.slow
def test_a_failover_works_again_after_a_pause():
    site = running()
    h1, h2 = site.servers
    site.set_paused(is_on=True)
    site.run(MAX_LAG_MS * 2)
    site.set_paused(is_on=False)
    h1.power_off()
    site.until(lambda: site.primaries == [h2])


def test_p10_a_database_that_did_not_answer_during_a_pause_has_no_automatic_successor():
    site = running()
    h1, h2 = site.servers
    site.set_paused(is_on=True)
    h1.role = DatabaseRole.DOWN
    site.run(MAX_LAG_MS)
    site.set_paused(is_on=False)
    h1.has_failed = True
    site.run(TAKEOVER_MS)
    assert (site.primaries, h2.unfit) == ([], UnfitReason.UNWATCHED)


def test_p10_a_history_that_began_during_a_pause_does_not_contain_the_last():
    site = running()
    h1, h2 = site.servers
    site.is_busy = h2.is_linked = False
    site.set_paused(is_on=True)
    h1.history = "restored"
    site.until(lambda: h2.unfit is UnfitReason.DIVERGED, 2500)
