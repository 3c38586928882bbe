"""What becomes of a unit that is still stopping at its deadline (P6.4)."""

from __future__ import annotations

import pytest
from support.in_memory.controller import Host, S

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Kind, Notice, Op, Resource, Role, Script, State
from raftctl.failover.units.freezing import Freeze, FreezeAction, IdleWatch, find_obstacle, find_timed_out
from raftctl.failover.units.status import Activity, CleanupState, UnitStatus
from raftctl.failover.units.stop import KillReason

DB = Resource(Kind.UNIT, "db", 7200 * S)
WEB = Resource(Kind.UNIT, "web", 7200 * S)
MOUNT = Resource(Kind.UNIT, "data.mount", 90 * S)
HOOKS = Resource(Kind.SCRIPT, "hooks", 30 * S, Script(("/leader",), S), Script(("/follower",), S, 0, True))
STOPPING = UnitStatus(Activity.DEACTIVATING, has_processes=True, main_pid=7, cgroup="/db.service")


def serving(*resources, needs_proof=False, **settings):
    host = Host(*resources, **settings)
    host.lead()
    host.see(needs_proof=needs_proof, delay_ns=3600 * S, stop_limit_ns=10**6 * S)
    if settings.get("watchdog"):
        host.post(model.WatchdogArmed(8))
    host.settle()
    assert host.report.state is State.RUNNING
    return host


def late(*resources, **settings):
    """Return a host that has lost its lease, a moment before the deadline."""
    host = serving(*resources, **settings)
    host.wait(0.1)
    host.lease_ns = 1
    host.post(model.Signal.TICK)
    host.demote(lease=False)
    host.wait(1.9)
    return host


def frozen(*resources):
    host = late(*resources)
    host.wait(0.1)
    for unit in resources:
        host.post(model.Completed(unit, Op.FREEZE))
    assert host.report.frozen == tuple(each.name for each in resources if each.kind is Kind.UNIT)
    host.notices.clear()
    return host


def test_p6_a_record_that_was_held_does_not_thaw_without_the_lease():
    view = model.ClusterView(held_record=10)
    verdicts = [Freeze(0).judge(model.Now(1, lease_ns), view, 10) for lease_ns in (0, S)]
    assert verdicts == [FreezeAction.KEEP, FreezeAction.THAW]


def test_p6_thawed_units_stop_in_order_and_are_frozen_again_without_the_lease():
    host = frozen(DB, WEB)
    host.lease_ns = S
    host.see(held_record=10)
    assert host.take() == ["thaw db", "thaw web", "stop web"]
    assert host.controller.leased_units[2:4] == (False, False)
    host.complete(WEB)
    host.demote(lease=False)
    assert host.wait(2) == ["stop db", "freeze db"]


@pytest.mark.parametrize(("lease_ns", "held_record"), [(0, 10), (S, 0), (S, 11)])
def test_p6_a_thaw_needs_both_the_lease_and_the_record(lease_ns, held_record):
    host = frozen(DB)
    host.lease_ns = lease_ns
    host.see(held_record=held_record)
    assert host.wait(1) == []


@pytest.mark.parametrize("change", [{"last_record": 11}, {"last_closed": True}])
def test_p6_frozen_units_are_killed_once_the_cluster_has_moved_on(change):
    host = frozen(DB)
    host.see(**change)
    assert (host.take(), host.kill_reasons) == (["kill db"], [KillReason.SUPERSEDED])


@pytest.mark.parametrize("event", [model.Shutdown(True), model.Shutdown(False), model.Signal.VIP_TAKEN])
def test_frozen_units_are_killed_in_a_shutdown_and_for_a_successor_with_the_vip(event):
    host = frozen(DB)
    host.post(event)
    assert host.take() == ["kill db"]


def test_units_stay_frozen_for_five_minutes_and_make_no_successor_wait():
    host = frozen(DB)
    assert (host.wait(299), host.notices) == ([], [])
    assert (host.wait(1), host.kill_reasons) == (["kill db"], [KillReason.NOT_THAWED])


def test_a_leader_is_made_to_wait_but_gets_only_three_seconds_to_hand_back():
    host = frozen(DB)
    host.wait(10)
    host.see(role=Role.STANDBY)
    assert host.notices == [(Notice.STOPPING, 10)]
    assert host.wait(2.9) == []
    assert host.wait(0.1) == ["kill db"]


def test_p6_a_successor_is_made_to_wait_for_a_failed_hook_beside_frozen_units():
    host = frozen(DB, HOOKS)
    host.complete(HOOKS, Cause(Reason.SCRIPT_FAILED, "follower"))
    host.notices.clear()
    host.wait(1)
    assert (Notice.STOPPING, 10) in host.notices


@pytest.mark.parametrize(("unit", "kills"), [(DB, ["kill db", "kill web"]), (WEB, ["kill web"])])
def test_p6_a_unit_that_cannot_be_frozen_is_killed_with_those_that_may_use_it(unit, kills):
    host = frozen(DB, WEB)
    host.post(model.MustKill(unit, KillReason.UNFREEZABLE))
    assert (host.take(), set(host.kill_reasons)) == (kills, {KillReason.UNFREEZABLE})


def test_p6_nothing_is_frozen_beside_a_mount():
    assert late(MOUNT, DB).wait(0.1) == ["kill db", "stop data.mount", "kill data.mount"]


@pytest.mark.parametrize("needs_proof", [False, True])
def test_p6_a_watchdog_keeps_the_kill(needs_proof):
    host = late(DB, needs_proof=needs_proof, watchdog="/dev/watchdog", watchdog_timeout_s=8)
    assert host.wait(0.1) == ["kill db"]


def test_p6_the_keeper_is_patient_only_once_the_freeze_is_confirmed():
    host = late(DB)
    host.wait(0.1)
    assert host.controller.leased_units[2:4] == (True, False)
    host.post(model.Completed(DB, Op.FREEZE))
    assert host.controller.leased_units[2:4] == (True, True)


@pytest.mark.parametrize(("age_s", "calls"), [(0, ["thaw db", "stop db"]), (5, [])])
def test_p6_only_an_emergency_start_after_the_freeze_thaws(age_s, calls):
    host = frozen(DB)
    host.post(model.Emergency((DB,), 1.0, host.ns - age_s * S))
    assert host.wait(60) == calls


def test_p6_if_a_successor_needs_proof_units_run_until_an_old_release_would_take_over():
    host = late(DB, needs_proof=True)
    assert host.controller.leased_units.kill_after_ns == 60 * 60 * S
    assert host.wait(60 * 60 - 2) == []
    assert host.wait(0.1) == ["freeze db"]


def test_p6_the_need_for_proof_outlasts_a_crash_but_not_the_record():
    host = Host(DB, journal=serving(DB, needs_proof=True).journal)
    assert host.wait(60) == ["stop db"]
    host.see(last_record=11)
    assert host.take() == ["kill db"]


def test_p6_commands_keep_their_deadline_if_a_successor_needs_proof():
    host = serving(DB, needs_proof=True)
    host.post(model.CommandsChanged(1))
    host.settle()
    host.demote(lease=False)
    assert host.wait(60) == ["stop commands", "stop db", "kill commands"]


@pytest.mark.parametrize(
    ("name", "status", "is_obstacle"),
    [
        ("db.service", STOPPING, False),
        ("db.service", STOPPING._replace(has_stop_command=True), False),
        ("db.service", UnitStatus(Activity.ACTIVE, remains_after_exit=True), False),
        ("job.service", UnitStatus(cleanup=CleanupState.OK), False),
        ("db.service", STOPPING._replace(cleanup=CleanupState.OK), True),
        ("db.service", STOPPING._replace(remains_after_exit=True, has_stop_command=True, main_pid=0), True),
        ("db.service", UnitStatus(has_processes=True), True),
        ("db.service", STOPPING._replace(cgroup=""), True),
        ("cron.service", UnitStatus(has_processes=True, kill_mode="process"), False),
        ("data.mount", UnitStatus(Activity.ACTIVE), True),
    ],
)
def test_p6_only_a_unit_whose_processes_do_its_work_is_frozen(name, status, is_obstacle):
    assert bool(find_obstacle({"all.target": UnitStatus(Activity.ACTIVE), name: status})) is is_obstacle


@pytest.mark.parametrize(
    ("cpu_share", "awaits_disk", "is_idle"), [(0.01, False, True), (0.05, False, False), (0, True, False)]
)
def test_a_thawed_unit_is_saving_for_as_long_as_it_computes_or_waits_for_a_disk(
    cpu_share, awaits_disk, is_idle
):
    watch = IdleWatch()
    for second in range(100, 700):
        watch.observe(second * S, {"db": int(second * S * cpu_share)}, awaits_disk=awaits_disk)
        if watch.is_idle:
            break
    assert second == (110 if is_idle else 699)


@pytest.mark.parametrize(("took_s", "killed"), [(9, []), (10, ["db"])])
def test_a_failed_stop_command_does_not_hide_the_timeout_of_a_frozen_unit(took_s, killed):
    status = UnitStatus(Activity.FAILED, result="exit-code", stop_timeout_ns=10 * S, stop_began_ns=S)
    status = status._replace(main_exited_ns=(1 + took_s) * S)
    assert find_timed_out(["db"], {"db": status, "other": status}, is_thawed=False) == killed
