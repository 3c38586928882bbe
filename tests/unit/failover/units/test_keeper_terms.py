"""When the keeper steps in for the supervisor, and for which units (P6.4)."""

import pytest

from raftctl.failover.units.keeper_terms import LeasedUnits, Terms, names_in_group, renew, renewal_interval_ns
from raftctl.failover.units.status import UnitStatus
from raftctl.util.quantities import SECOND

KILL_AFTER = 12 * SECOND
UNITS = LeasedUnits(("app.service", "db.service"), KILL_AFTER)
GROUPS = (("app.service", "worker.service"), ("db.service",))
LEASED = Terms(102 * SECOND, 102 * SECOND, KILL_AFTER, GROUPS)


def times_s(terms):
    return terms.stop_at_ns / SECOND, terms.kill_at_ns / SECOND


def test_p6_a_silent_supervisor_loses_its_units_after_the_lease():
    assert renew(Terms(), 100 * SECOND, 2 * SECOND, UNITS, {"app.service": GROUPS[0]}) == LEASED
    assert times_s(LEASED) == (103, 114)


def test_a_supervisor_that_has_stalled_does_not_shorten_the_lease_that_its_node_has_written():
    assert renew(LEASED, 95 * SECOND, 2 * SECOND, UNITS, {}).lease_end_ns == LEASED.lease_end_ns


def test_the_supervisor_extends_the_lease_for_a_node_that_does_not():
    terms = renew(LEASED, 101 * SECOND, 2 * SECOND, UNITS, {})
    assert terms.lease_end_ns == 103 * SECOND
    assert 101 * SECOND + renewal_interval_ns(terms, 2 * SECOND) < terms.lease_end_ns


def test_p6_a_lease_that_ends_early_brings_the_deadline_forward():
    assert times_s(renew(LEASED, 100 * SECOND, 0, UNITS, {})) == (101, 112)


def test_after_stop_has_a_head_start_when_the_node_of_a_dead_supervisor_releases_the_lease():
    assert times_s(LEASED._replace(lease_end_ns=100 * SECOND)) == (102, 112)


def test_a_supervisor_that_is_stopping_the_units_keeps_the_keeper_waiting():
    terms = renew(LEASED, 110 * SECOND, 0, UNITS, {})
    assert times_s(terms) == (111, 114)
    assert 110 * SECOND + renewal_interval_ns(terms, 0) < terms.stop_at_ns


@pytest.mark.parametrize(("are_halted", "kill_at_s"), [(False, 115), (True, 121)])
def test_p6_only_a_kill_postpones_the_deadline(are_halted, kill_at_s):
    terms = renew(LEASED, 120 * SECOND, 0, UNITS._replace(are_halted=are_halted), {})
    assert terms.kill_at_ns == kill_at_s * SECOND


def test_a_stop_after_a_pause_has_the_whole_time():
    assert times_s(renew(LEASED._replace(groups=()), 500 * SECOND, 0, UNITS, {})) == (501, 512)


def test_p6_a_new_process_keeps_the_groups_of_its_predecessor_until_it_knows_better():
    assert renew(LEASED, 100 * SECOND, 0, UNITS, {}).groups == GROUPS
    known = {"app.service": ("app.service",)}
    assert renew(LEASED, 100 * SECOND, 0, UNITS, known).groups == (("app.service",), ("db.service",))


def test_p6_a_group_includes_the_connections_that_a_socket_has_yet_to_accept():
    statuses = {
        "shop.target": UnitStatus(members=("ftp.socket", "dump.timer")),
        "ftp.socket": UnitStatus(triggered=("ftp@1.service",), accepts=True),
        "ftp@1.service": UnitStatus(),
        "dump.timer": UnitStatus(triggered=("dump.service",)),
        "dump.service": UnitStatus(),
    }
    expected = "shop.target", "ftp.socket", "dump.timer", "dump.service", "ftp@*.service"
    assert names_in_group("shop.target", statuses) == expected
