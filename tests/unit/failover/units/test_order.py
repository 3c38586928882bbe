"""Where systemd orders two neighbors in "services", the controller follows systemd (P6.7)."""

from __future__ import annotations

import pytest
from support.in_memory.controller import Host, S

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import After, Emergency, Fault, Kind, OrderFound, Resource, Shutdown
from raftctl.failover.units import order

APP, DB, DISK, WEB = (Resource(Kind.UNIT, name, 90 * S) for name in ("app", "db", "disk", "web"))
FOUND = OrderFound(("app", "db"), (After("app", "db"),))


def running(*resources, found=FOUND):
    host = Host(*resources)
    host.post(found)
    host.settle()
    host.lead()
    host.started = host.settle()
    return host


@pytest.mark.parametrize(
    ("listed", "pairs", "expected"),
    [
        ((APP, DB), "app>db", (DB, APP)),
        ((DB, APP), "app>db", (DB, APP)),
        ((DISK, APP, DB, WEB), "app>db", (DISK, DB, APP, WEB)),
        ((WEB, APP, DB), "web>app web>db app>db", (DB, APP, WEB)),
        pytest.param((APP, DISK, DB), "app>db", (APP, DISK, DB), id="the database may need the disk"),
    ],
)
def test_only_neighbors_change_places(listed, pairs, expected):
    assert order.sort(listed, [After(*pair.split(">")) for pair in pairs.split()]) == expected


@pytest.mark.parametrize(
    "stop", [lambda host: host.demote(lease=True), lambda host: host.post(Shutdown(True))]
)
def test_the_units_start_and_stop_in_the_order_of_systemd(stop):
    host = running(APP, DB)
    assert host.started == ["start db", "start app"]
    assert host.controller.leased_units.names == ("app", "db")
    stop(host)
    assert host.take() == ["stop app"]
    assert host.settle() == ["stop db"]


def test_an_order_that_is_added_later_holds_after_a_crash_and_changes_no_plan():
    host = running(APP, DB, found=OrderFound(("app", "db")))
    host.post(FOUND)
    host.reload(APP, DB)
    assert (host.take(), host.changes, host.journal.resources) == ([], [], (APP, DB))
    assert Host(APP, DB, journal=host.journal).settle() == ["stop app", "stop db"]


def test_an_order_that_is_removed_no_longer_holds():
    host = running(APP, DB)
    host.post(OrderFound(("app", "db")))
    assert Host(APP, DB, journal=host.journal).settle() == ["stop db", "stop app"]


def test_no_unit_starts_while_the_order_is_being_queried():
    host = running(APP, DB, found=OrderFound(is_pending=True))
    assert host.started == []
    host.post(FOUND)
    assert host.settle() == ["start db", "start app"]


def test_a_reload_adds_and_removes_units_in_the_order_of_systemd():
    host = running(WEB, found=OrderFound(("web",)))
    host.post(OrderFound(is_pending=True))
    host.reload(WEB, APP, DB)
    host.post(FOUND)
    assert host.settle() + host.wait(3) + host.settle() + host.wait(3) == ["start db", "start app"]
    assert (host.changes, host.journal.resources) == ([], (WEB, APP, DB))
    host.reload(WEB)
    assert host.settle() == ["stop app", "stop db"]


def test_the_order_outlasts_a_poll_that_omits_a_stopping_unit():
    host = running(APP, DB)
    host.post(Fault(Cause(Reason.LEASE_EXPIRED)))
    host.post(OrderFound(("db",)))
    assert host.take() == ["stop app"]


def test_a_first_installation_keeps_a_database_that_is_listed_after_its_application():
    host = Host(APP, DB)
    host.post(FOUND)
    host.post(Emergency((DB,), 1.0, 1, is_handover=True))
    host.lead()
    assert host.settle() == ["start db", "start app"]
