"""Which database is promoted (P10): real nodes, with minimal supervisors."""

from __future__ import annotations

import pytest
from support.fake_databases import MAX_LAG_MS, Site, running

from raftctl.cluster.hello import POSITION
from raftctl.cluster.position_exchange import PositionFrame
from raftctl.cluster.promotion import CHOICE_NS
from raftctl.cluster.records import encode_record
from raftctl.cluster.requests import RequestKind
from raftctl.failover.replication import EMPTY, UNKNOWN, DatabaseReport, DatabaseRole, UnfitReason
from raftctl.kv.command_format import encode_put
from raftctl.kv.rules import REPLICATION_KEY
from raftctl.raft.inputs import DiskSpace
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import RefusalReason

# Longer than an election, the takeover delay and any wait at the gate.
TAKEOVER_MS = 9000


def stale_site():
    """Return a site whose primary is lost, and whose replica is beyond `maxLag`."""
    site = running()
    h1, h2 = site.servers
    h2.is_linked = False
    site.run(MAX_LAG_MS + 2000)
    h1.power_off()
    site.run(TAKEOVER_MS)
    return site, h1, h2


def cut_link_at_demotion(primary, replica):
    def write_alone():
        replica.is_linked = False
        primary.writes.append(-1)
        primary.site.acknowledged.append(-1)
        primary.before_demote = lambda: None

    primary.before_demote = write_alone


# --- the first primary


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
        node.replica.promotions._listed += ("tcp://h:4",)
    site.run(TAKEOVER_MS)
    assert site.primaries == []


# --- the samples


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
    site.until(lambda: not site.stored.is_unwatched)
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


# --- switchovers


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


# --- failovers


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


def test_after_another_resource_has_failed_a_successor_waits_only_briefly_for_the_last_write():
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
    site.until(lambda: site.primaries)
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


def test_p10_a_replica_that_has_just_lost_its_data_is_not_promoted():
    site = running()
    h1, h2 = site.servers
    h1.role = DatabaseRole.DOWN
    h1.has_failed = True
    h2.history = EMPTY
    site.run(TAKEOVER_MS)
    assert site.primaries == []


# --- the operator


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


def start_emergency(server):
    server.is_marked = True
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


# --- the key


def remove_key(server):
    server.site.world.max_lag_ns.pop(server.node.address)
    server.power_off()
    server.boot()


def test_a_server_without_the_key_does_not_lead_until_it_has_left_all_servers():
    site = running()
    h1, h2 = site.servers
    remove_key(h2)
    site.run(2000)
    assert site.transfer(h2).refusal.reason is RefusalReason.SUCCESSOR_INELIGIBLE
    remove_key(h1)
    site.until(lambda: site.world.leaders() and not site.leader.store.get(REPLICATION_KEY))
    site.run(3000)
    assert [node.published.replication for node in site.nodes] == [None] * 3


def test_p10_the_record_is_void_once_a_host_has_taken_over_without_a_claim():
    site = running()
    h1, h2 = site.servers
    h1.power_off()
    remove_key(h2)
    site.until(lambda: h2.node.published.record)
    h2.power_off()
    h1.boot()
    site.run(TAKEOVER_MS)
    assert (site.primaries, h1.unfit) == ([], UnfitReason.NO_PRIMARY)


@pytest.mark.parametrize("value", [b"", b"[]", b'{"isFinal":true}', b'{"promotion":"$(x)"}'])
def test_p10_an_unreadable_record_promotes_nobody_but_the_operators_choice(value):
    site, h1, _ = stale_site()
    site.call(RequestKind.PROPOSE, encode_put(REPLICATION_KEY, value))
    h1.boot()
    site.run(TAKEOVER_MS)
    assert site.primaries == []
    site.promote(h1)
    site.until(lambda: site.primaries == [h1])


def test_a_frame_is_made_safe_to_display_or_rejected():
    site = running()
    h1, h2, _ = site.nodes
    report = DatabaseReport(progress="\x1b[2J" + "x" * 5000, since=1e300, saved=("a\nb",) * 100)
    h1.replica.receive(site.world.instant, h2.hello(), POSITION, encode_record(PositionFrame(report)))
    h1.tick()
    shown = h1.published.replication.servers[1].report
    assert (shown.progress, shown.since, shown.saved) == ("?[2J" + "x" * 196, 2**40, ("a?b",) * 16)
    with pytest.raises(ProtocolError):
        h1.replica.receive(site.world.instant, h2.hello(), POSITION, b"[")
