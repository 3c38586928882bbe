"""With nowhere to go, the controller keeps what works (P5.7)."""

from __future__ import annotations

import pytest
from support.in_memory.controller import COMMANDS, Host, S

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.checks.monitors import is_up
from raftctl.failover.model import Eligibility, Kind, Resource, Script, State

PRIMARY = Resource(Kind.REPLICATION, "replication", 30 * S)
VIP = Resource(Kind.VIP, "vip", 2 * S)
DB, WEB, MAIL = (Resource(Kind.UNIT, name, 90 * S) for name in ("db", "web", "mail"))
HOOKS = Resource(Kind.SCRIPT, "hooks", 30 * S, Script(("/leader",), S), Script(("/follower",), S, 0, True))


def failure(resource):
    return Cause(Reason.RESOURCE_FAILED, resource.name)


def crash(host, resource):
    host.post(model.Fault(failure(resource), resource.name))


def last_host(*resources):
    host = Host(*resources)
    host.settle()
    host.lead()
    host.see(is_last_host=True)
    host.settle()
    return host


def without_web(*resources):
    host = last_host(*resources)
    crash(host, WEB)
    host.settle()
    assert host.report.down[0] == "web"
    return host


def test_p5_only_the_failed_unit_and_what_follows_it_restart():
    host = last_host(PRIMARY, VIP, DB, WEB, MAIL, HOOKS)
    host.post(model.CommandsChanged(1))
    host.settle()
    journal = host.journal
    crash(host, WEB)
    assert host.take() == ["stop commands", "stop hooks"]
    assert host.settle() == ["stop mail", "stop web"]
    report = host.report
    assert (report.down, report.down_cause) == (("web", "mail", "hooks", COMMANDS.name), failure(WEB))
    assert report.eligibility is Eligibility.ELIGIBLE and not is_up(report)
    assert host.journal == journal and host.notices == []
    assert host.wait(1) + host.settle() == ["start web", "start mail", "start hooks", "start commands"]
    assert host.report.down == () and is_up(host.report)


def test_p5_the_retries_back_off_from_the_end_of_each_stop():
    host = without_web(DB, WEB)
    for delay_s in 1, 2, 4:
        assert host.wait(delay_s - 0.5) == [] and host.wait(0.5) == ["start web"]
        host.complete(WEB, failure(WEB))
        crash(host, WEB)  # each poll repeats it
        assert host.wait(20) == ["stop web"]
        host.settle()
    assert len(host.report.failures) == 4


@pytest.mark.parametrize(
    "resources, fault, is_last",
    [
        ((VIP, DB, WEB), model.Fault(failure(WEB), "web"), False),
        ((WEB, DB), model.Fault(failure(WEB), "web"), True),
        ((VIP, DB), model.Fault(Cause(Reason.MONITOR_FAILED)), True),
        ((VIP, DB, HOOKS), model.Fault(failure(HOOKS), "hooks"), True),
        ((PRIMARY, VIP, DB), model.Fault(failure(VIP), "vip"), True),
    ],
)
def test_p5_everything_stops_with_a_successor_or_unless_a_later_unit_has_failed(resources, fault, is_last):
    host = last_host(*resources)
    host.see(is_last_host=is_last)
    host.post(fault)
    assert host.settle() == [f"stop {each.name}" for each in reversed(resources)]
    assert host.report.eligibility is Eligibility.INELIGIBLE


def test_p5_an_earlier_unit_that_fails_too_is_stopped_as_well():
    host = without_web(VIP, DB, WEB)
    crash(host, DB)
    assert host.settle() == ["stop web", "stop db"]
    assert host.wait(2) + host.settle() == ["start db", "start web"]


def test_p6_the_rest_stops_with_the_lease_and_covers_the_units_that_are_down():
    host = without_web(VIP, DB, WEB, HOOKS)
    assert host.controller.leased_units.names == ("web", "db")
    host.demote(lease=False)
    assert host.settle() == ["stop web", "stop vip", "stop db"]
    assert host.report.idle and host.report.eligibility is Eligibility.LAST_RESORT


@pytest.mark.parametrize("stuck, reason", [(WEB, Reason.STOP_FAILED), (HOOKS, Reason.SCRIPT_FAILED)])
def test_p6_a_failed_partial_stop_blocks_the_cluster(stuck, reason):
    host = last_host(VIP, DB, WEB, HOOKS)
    crash(host, WEB)
    if stuck is WEB:
        host.complete(HOOKS)
    host.complete(stuck, Cause(reason, stuck.name))
    assert host.settle()[-2:] == ["stop db", "stop vip"]
    assert (host.report.state, host.report.stopped_through) == (State.STOP_FAILED, 0)
    assert host.journal.resources == (stuck,)


def test_a_reload_retries_at_once_and_its_additions_wait():
    host = without_web(DB, WEB)
    host.reload(DB, WEB, MAIL)
    assert host.take() == ["start web"] and host.changes == ["add mail: blocked"]
    assert host.settle() == ["start mail"]


def test_a_reload_can_remove_the_failed_unit():
    host = without_web(DB, WEB, HOOKS)
    host.reload(DB, HOOKS)
    assert host.settle() == ["start hooks"]
    assert (host.report.state, host.report.down, host.changes) == (State.RUNNING, (), [])


def test_a_reload_that_replaces_the_failed_unit_does_not_start_a_later_one_without_it():
    host = without_web(VIP, WEB, DB)
    host.reload(VIP, MAIL, DB)
    assert host.take() == ["start web"] and "add mail: deferred" in host.changes


def test_p6_a_pause_suspends_the_retries_and_a_resume_adopts_the_rest():
    host = without_web(VIP, DB, WEB, HOOKS)
    host.see(pause_index=20, paused=True)
    assert host.settle() == ["detach vip", "detach db", "detach web"]
    assert host.wait(100) == [] and (host.report.pause_index, host.report.interrupted) == (20, True)
    host.see(pause_index=21, paused=False)
    assert host.take() == ["adopt vip", "adopt db"] and host.report.pause_index == 0
    host.complete(VIP)
    host.complete(DB)
    assert host.take() == ["start web"] and host.report.pause_index == 21


def test_p6_after_a_restart_in_the_pause_everything_starts_again():
    host = without_web(DB, WEB)
    host.see(pause_index=20, paused=True)
    host.settle()
    host = Host(DB, WEB, journal=host.journal)
    host.settle()
    host.lead()
    host.see(pause_index=21, paused=False)
    assert host.settle() == ["stop web", "stop db"]


def test_p5_a_standby_says_that_it_keeps_failing_after_three_failures():
    host = last_host(WEB)
    outlooks = []
    for record in 11, 12, 13:
        crash(host, WEB)
        host.settle()
        host.wait(10)
        outlooks.append(host.report.outlook)
        host.lead(record=record)
        host.settle()
    assert outlooks == [Eligibility.ELIGIBLE, Eligibility.ELIGIBLE, Eligibility.LAST_RESORT]
    assert host.report.outlook is Eligibility.ELIGIBLE, "it is the active host again"
