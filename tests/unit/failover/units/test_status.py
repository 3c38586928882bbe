"""Classification of systemd unit states as started, failed or stopped."""

from __future__ import annotations

import pytest
from support.samples import unit_properties

from raftctl.failover.causes import Reason
from raftctl.failover.units import status as unit_status
from raftctl.failover.units import stop as unit_stop
from raftctl.failover.units.status import Activity, UnitStatus, UnitWatch
from raftctl.failover.units.stop import StopStep, UnitStop
from raftctl.util.quantities import HOUR, SECOND

WEB = "web.service"
PART = "part.service"
MOUNT = "data.mount"
STARTED_NS = 100
INACTIVE = UnitStatus()
ACTIVE = UnitStatus(Activity.ACTIVE, has_processes=True, start_began_ns=110, main_started_ns=110)
CRASHED = ACTIVE._replace(
    active=Activity.FAILED, result="exit-code", has_processes=False, main_exited_ns=200, stop_began_ns=201
)
EXITED_NONZERO_ON_STOP = CRASHED._replace(main_exited_ns=202)
EXEC_STOP_FAILED = CRASHED._replace(remains_after_exit=True, main_exited_ns=120, stop_command_incomplete=True)
LEFTOVERS = UnitStatus(has_processes=True, kill_mode="none")


def faults(*polls):
    """Return (second, reason, unit) for each fault in polls of (second, status or statuses)."""
    watch = UnitWatch(WEB, STARTED_NS)
    return [
        (second, cause.reason, cause.subject)
        for second, seen in polls
        for cause in watch.observe(second * SECOND, seen if isinstance(seen, dict) else {WEB: seen})
    ]


def test_p5_a_crash_without_a_restart_is_a_failure_at_once():
    assert faults((0, ACTIVE), (1, CRASHED)) == [(1, Reason.RESOURCE_FAILED, WEB)]


@pytest.mark.parametrize(
    ("result", "was_killed"), [("signal", True), ("core-dump", False), ("exit-code", False)]
)
def test_a_crash_says_whether_the_unit_was_killed(result, was_killed):
    (cause,) = UnitWatch(WEB, STARTED_NS).observe(0, {WEB: CRASHED._replace(result=result)})
    assert cause.was_killed is was_killed


def test_p5_each_automatic_restart_counts_once_even_across_a_manual_restart():
    polls = [(second, ACTIVE._replace(restarts=count)) for second, count in enumerate((7, 7, 9, 9, 0, 2, 1))]
    assert faults(*polls) == [(second, Reason.RESTARTED, WEB) for second in (2, 2, 5, 5, 6)]


@pytest.mark.parametrize(
    ("last", "ran_ns", "restarts", "has_succeeded", "failures"),
    [
        (Activity.ACTIVE, 5 * SECOND, 1, True, 0),
        (Activity.AUTO_RESTART, 5 * SECOND, 1, True, 0),
        (Activity.ACTIVE, 5 * SECOND - 1, 1, True, 1),
        (Activity.ACTIVE, HOUR, 1, False, 1),
        (Activity.ACTIVE, HOUR, 3, True, 2),
        (Activity.ACTIVATING, HOUR, 1, True, 1),  # the main process's start time is that of an earlier run
    ],
)
def test_p5_a_restart_is_no_failure_after_a_long_successful_run(
    last, ran_ns, restarts, has_succeeded, failures
):
    watch = UnitWatch(WEB, STARTED_NS)
    watch.observe(0, {WEB: ACTIVE._replace(active=last, invocation="first")})
    seen = {
        WEB: ACTIVE._replace(
            invocation="second", restarts=restarts, stop_began_ns=ACTIVE.main_started_ns + ran_ns
        )
    }
    clean_runs = watch.long_runs(seen) if has_succeeded else []
    assert len(watch.observe(SECOND, seen, clean_runs)) == failures
    assert not watch.long_runs(seen)


def test_a_manual_restart_is_no_fault_however_long_it_takes():
    stopping = ACTIVE._replace(active=Activity.DEACTIVATING, has_job=True)
    assert not faults(
        (0, ACTIVE), (1, stopping), (900, stopping), (901, CRASHED._replace(has_job=True)), (902, ACTIVE)
    )


@pytest.mark.parametrize("stopped", [INACTIVE, EXITED_NONZERO_ON_STOP])
def test_p5_a_stopped_unit_moves_after_ten_seconds_in_a_row(stopped):
    assert faults((0, stopped), (9, stopped), (10, ACTIVE), (11, stopped), (20, stopped), (21, stopped)) == [
        (21, Reason.STOPPED_EXTERNALLY, WEB)
    ]


def test_p5_a_unit_that_waits_too_long_for_its_restart_has_failed():
    waiting = CRASHED._replace(active=Activity.AUTO_RESTART)
    assert faults((0, waiting), (199, waiting), (200, waiting)) == [(200, Reason.RESOURCE_FAILED, WEB)]


@pytest.mark.parametrize(
    ("owner", "part", "is_fault"),
    [
        ({"members": (PART,)}, CRASHED, True),
        ({"members": (PART,)}, INACTIVE, False),
        ({"members": (PART,)}, CRASHED._replace(start_began_ns=STARTED_NS - 1), False),
        ({"members": (PART,)}, CRASHED._replace(triggers=("part.timer",)), False),
        ({"triggered": (PART,)}, CRASHED, False),
    ],
)
def test_p5_only_members_that_should_be_running_are_watched(owner, part, is_fault):
    seen = {WEB: ACTIVE._replace(**owner), PART: part}
    assert faults((0, seen), (60, seen))[:1] == [(0, Reason.RESOURCE_FAILED, PART)] * is_fault


@pytest.mark.parametrize(
    ("status", "hint"),
    [
        (UnitStatus(conditions_met=False), "condition"),
        (UnitStatus(type="oneshot"), "RemainAfterExit"),
        (UnitStatus(type="oneshot"), "timer or path unit starts it, list that unit instead"),
        (INACTIVE, "exited"),
        (CRASHED, "exit-code"),
        (UnitStatus(load="masked"), "masked"),
    ],
)
def test_p5_a_unit_that_is_not_active_after_its_start_has_failed(status, hint):
    assert hint in unit_status.start_failure(WEB, status, "").detail


@pytest.mark.parametrize(
    ("unit", "status", "reason"),
    [
        (WEB, INACTIVE, None),
        (WEB, EXITED_NONZERO_ON_STOP._replace(stop_command_incomplete=True), None),
        (WEB, CRASHED._replace(stop_command_incomplete=True), None),
        (WEB, EXEC_STOP_FAILED, Reason.STOP_UNVERIFIABLE),
        (
            WEB,
            EXEC_STOP_FAILED._replace(main_started_ns=0, remains_after_exit=False, has_processes=True),
            Reason.STOP_UNVERIFIABLE,
        ),
        (WEB, EXEC_STOP_FAILED._replace(stop_command_incomplete=False), None),
        (WEB, EXEC_STOP_FAILED._replace(start_began_ns=300), None),
        (MOUNT, ACTIVE, Reason.STOP_FAILED),
    ],
)
def test_p6_a_stop_is_judged_by_what_it_leaves(unit, status, reason):
    step = UnitStop(unit, STARTED_NS).advance(0, {unit: status}, has_lease=True)
    assert step.is_finished and (step.error and step.error.reason) is reason


def test_p6_a_failed_stop_command_from_before_the_start_does_not_count():
    assert UnitStop(WEB, 300).advance(0, {WEB: EXEC_STOP_FAILED}, has_lease=False) == StopStep(True)


def test_p6_leftover_processes_fail_the_stop_under_the_lease():
    stop = UnitStop(WEB, STARTED_NS)
    assert not stop.advance(0, {WEB: LEFTOVERS}, has_lease=True).is_finished
    assert stop.advance(2 * SECOND, {WEB: LEFTOVERS}, has_lease=True).error.reason is Reason.STOP_FAILED


@pytest.mark.parametrize("seen", [{WEB: LEFTOVERS}, {WEB: ACTIVE}, None])
def test_p6_without_the_lease_a_stop_fails_only_after_a_kill(seen):
    stop = UnitStop(WEB, STARTED_NS)
    assert not any(stop.advance(now_ns, seen, has_lease=False).is_finished for now_ns in (0, HOUR))
    stop.force(HOUR)
    assert stop.advance(HOUR, seen, has_lease=False).kill == (WEB,)
    assert (
        stop.advance(HOUR + unit_stop.KILLED_WAIT_NS, seen, has_lease=False).error.reason
        is Reason.STOP_FAILED
    )


def test_p6_a_pending_start_job_is_canceled():
    step = UnitStop(WEB, STARTED_NS).advance(0, {WEB: UnitStatus(has_job=True)}, has_lease=True)
    assert step == StopStep(stop=(WEB,))


def test_p6_parts_are_stopped_even_after_systemd_has_forgotten_their_owner():
    stop = UnitStop(WEB, STARTED_NS)
    for owner in (UnitStatus(triggered=(PART,)), INACTIVE):
        assert stop.advance(0, {WEB: owner, PART: ACTIVE}, has_lease=True) == StopStep(stop=(PART,))


def test_p6_during_a_shutdown_a_group_stops_in_its_own_order_without_waiting_for_raftctl():
    stop = UnitStop(WEB, STARTED_NS)
    queued = ACTIVE._replace(has_job=True)
    part = queued._replace(before=(WEB, "raftctl.service"))
    for owner, due in ((queued._replace(members=(PART,)), WEB), (INACTIVE, PART)):
        step = stop.advance(0, {WEB: owner, PART: part}, has_lease=True, exiting={})
        assert step == StopStep(stop_unordered=(due,))


@pytest.mark.parametrize(("user", "due"), [(Activity.DEACTIVATING, ()), (Activity.ACTIVE, (MOUNT,))])
def test_p6_during_a_shutdown_a_mount_waits_only_for_users_that_are_already_stopping(user, due):
    mount = ACTIVE._replace(has_job=True, before=(WEB,))
    step = UnitStop(MOUNT, STARTED_NS).advance(
        0, {MOUNT: mount}, has_lease=True, exiting={WEB: UnitStatus(user, has_job=True)}
    )
    assert step == StopStep(stop_unordered=due)


OWN_UNIT = "raftctl.service"
QUEUED = ACTIVE._replace(has_job=True, before=(OWN_UNIT,), after=("db.service", "basic.target", WEB))


@pytest.mark.parametrize(
    ("part", "needed"),
    [
        (QUEUED, ("basic.target", "db.service")),
        (QUEUED._replace(active=Activity.DEACTIVATING), ("basic.target", "db.service")),
        pytest.param(QUEUED._replace(has_job=False), ("basic.target", "db.service"), id="a failed unmount"),
        (QUEUED._replace(active=Activity.INACTIVE, has_job=False), ("basic.target",)),
        (QUEUED._replace(active=Activity.FAILED, has_job=False), ("basic.target",)),
        pytest.param(QUEUED._replace(before=()), ("basic.target",), id="not ordered before raftctl"),
    ],
)
def test_p6_a_shutdown_keeps_the_other_units_that_a_running_member_is_ordered_after(part, needed):
    statuses = {
        WEB: QUEUED._replace(members=(PART,), after=("basic.target",)),
        PART: part,
        "another.service": QUEUED._replace(after=("cache.service",)),
    }
    assert UnitStop(WEB, STARTED_NS).outside_dependencies(statuses, OWN_UNIT) == needed


def test_p6_a_shutdown_keeps_the_dependencies_of_a_part_whose_owner_was_unloaded():
    stop = UnitStop(WEB, STARTED_NS)
    stop.advance(0, {WEB: ACTIVE._replace(members=(PART,)), PART: QUEUED}, has_lease=True, exiting={})
    assert "db.service" in stop.outside_dependencies({WEB: INACTIVE, PART: QUEUED}, OWN_UNIT)


def test_p6_at_the_deadline_a_busy_mount_is_retried_while_its_users_are_being_killed():
    stop = UnitStop(MOUNT, STARTED_NS)
    stop.force(0)
    assert stop.advance(SECOND, {MOUNT: ACTIVE}, has_lease=False) == StopStep(stop_unordered=(MOUNT,))
    assert stop.advance(2 * SECOND, {MOUNT: ACTIVE}, has_lease=False).error.reason is Reason.STOP_FAILED


def test_p6_during_a_shutdown_a_busy_mount_is_retried_for_a_while_after_its_first_failure():
    stop = UnitStop(MOUNT, STARTED_NS)

    def advance(now_ns, mount):
        return stop.advance(now_ns, {MOUNT: mount}, has_lease=True, exiting={})

    assert not advance(0, ACTIVE._replace(has_job=True)).is_finished
    assert advance(HOUR, ACTIVE).stop_unordered == (MOUNT,)
    assert not advance(HOUR + SECOND, ACTIVE._replace(active=Activity.DEACTIVATING)).is_finished
    assert advance(HOUR + unit_stop.UNMOUNT_RETRY_NS - 1, ACTIVE).stop_unordered == (MOUNT,)
    assert advance(HOUR + unit_stop.UNMOUNT_RETRY_NS, ACTIVE).error.reason is Reason.STOP_FAILED


def test_a_member_that_a_timer_starts_may_finish():
    watch = UnitWatch("db", 0)
    db = UnitStatus(Activity.ACTIVE, members=("backup",))
    for second, activity in ((1, Activity.ACTIVE), (2, Activity.INACTIVE), (60, Activity.INACTIVE)):
        backup = UnitStatus(activity, triggers=("backup.timer",))
        assert watch.observe(second * 10**9, {"db": db, "backup": backup}) == []


def test_a_member_that_has_been_removed_is_not_restarting():
    watch = UnitWatch("db", 0)
    db = UnitStatus(Activity.ACTIVE, members=("old",))
    for activity in (Activity.ACTIVE, Activity.INACTIVE):
        watch.observe(1, {"db": db, "old": UnitStatus(activity)})
    assert watch.is_restarting
    watch.observe(2, {"db": db._replace(members=())})
    assert not watch.is_restarting


def test_the_message_of_systemctl_is_kept_only_if_the_unit_has_not_failed():
    assert unit_status.start_failure(WEB, CRASHED, "See the journal").output == ""
    assert unit_status.start_failure(WEB, INACTIVE, "Access denied").output == "Access denied"


def test_a_unit_whose_dependency_has_failed_is_not_said_to_have_succeeded():
    error = "A dependency job for web.service failed. See 'journalctl -xe' for details."
    cause = unit_status.start_failure(WEB, INACTIVE, error)
    assert (cause.detail, cause.output) == (f"it did not start; see: systemctl status {WEB}", error)


# --- real packages

POSTFIX_CRASHED = unit_properties.parse(unit_properties.POSTFIX_CRASHED)
RUNNING = unit_properties.parse(unit_properties.DHCP_RUNNING)
EXITED = unit_properties.parse(unit_properties.DHCP_CRASHED)
HUNG = unit_properties.parse(unit_properties.HUNG_AFTER_CRASH)
ORPHANED = unit_properties.parse(unit_properties.SUPERVISOR_ORPHANED)


def test_p6_a_crashed_postfix_blocks_no_failover():
    assert UnitStop(WEB, STARTED_NS).advance(0, {WEB: POSTFIX_CRASHED}, has_lease=True) == StopStep(True)


def test_p6_the_programs_of_a_crashed_supervisord_are_terminated_before_a_failover():
    stop = UnitStop(WEB, STARTED_NS)
    assert stop.advance(0, {WEB: ORPHANED}, has_lease=True) == StopStep(terminate=(WEB,))
    assert stop.advance(1, {WEB: ORPHANED._replace(has_processes=False)}, has_lease=True) == StopStep(True)


def test_an_init_script_without_processes_has_not_failed_because_its_daemon_may_be_elsewhere():
    assert not faults((0, RUNNING), (1, EXITED), (3600, EXITED))


def test_p6_the_failed_stop_of_an_init_script_is_never_excused():
    failed = EXITED._replace(active=Activity.FAILED, result="exit-code", stop_began_ns=HOUR)
    step = UnitStop(WEB, STARTED_NS).advance(HOUR, {WEB: failed}, has_lease=True)
    assert step.error.reason is Reason.STOP_UNVERIFIABLE


@pytest.mark.parametrize(
    ("status", "is_hung"),
    [
        pytest.param(HUNG, True, id="a crash"),
        pytest.param(HUNG._replace(stop_timeout_ns=HOUR - 1), False, id="systemd will kill it"),
        pytest.param(HUNG._replace(result="success"), False, id="the main process has finished"),
        pytest.param(HUNG._replace(main_exited_ns=0), False, id="a stop, and the main process is left"),
        pytest.param(HUNG._replace(main_exited_ns=HUNG.stop_began_ns + 1), False, id="a stop"),
    ],
)
def test_p5_a_unit_that_would_hang_for_ever_after_a_crash_fails_and_is_killed(status, is_hung):
    limit_ns = HUNG.stop_began_ns + unit_status.DOWN_LIMIT_NS
    for now_ns, is_due in (limit_ns - 1, False), (limit_ns, is_hung):
        causes = UnitWatch(WEB, STARTED_NS).observe(now_ns, {WEB: status})
        assert [cause.reason for cause in causes] == [Reason.RESOURCE_FAILED] * is_due
        for exiting in None, {}:
            step = UnitStop(WEB, STARTED_NS).advance(now_ns, {WEB: status}, has_lease=True, exiting=exiting)
            assert step == StopStep(kill=(WEB,) * is_due)


def advance_held(stop, now_ns, **options):
    return stop.advance(now_ns, {MOUNT: INACTIVE}, held=[MOUNT], **{"has_lease": True, **options})


@pytest.mark.parametrize(
    ("options", "is_forced", "wait_ns"),
    [
        ({}, False, unit_stop.LEFTOVER_WAIT_NS),
        ({"has_lease": False}, False, unit_stop.LEFTOVER_WAIT_NS),
        ({"exiting": {}}, False, unit_stop.UNMOUNT_RETRY_NS),
        ({"has_lease": False}, True, unit_stop.KILLED_WAIT_NS),
    ],
)
def test_p6_a_mount_fails_to_stop_if_its_disk_is_not_released_in_time(options, is_forced, wait_ns):
    stop = UnitStop(MOUNT, STARTED_NS)
    if is_forced:
        stop.force(0)
    assert advance_held(stop, 0, **options) == advance_held(stop, wait_ns - 1, **options) == StopStep()
    assert advance_held(stop, wait_ns, **options).error[:2] == (Reason.STOP_FAILED, MOUNT)


def test_a_retry_waits_for_the_disk_only_if_the_last_attempt_failed_for_another_reason():
    busy = UnitStop(MOUNT, STARTED_NS).advance(0, {MOUNT: ACTIVE}, has_lease=True).error
    second = UnitStop(MOUNT, STARTED_NS, busy)
    assert not advance_held(second, 0).is_finished
    held = advance_held(second, HOUR).error
    assert advance_held(UnitStop(MOUNT, STARTED_NS, held), 0) == StopStep(True, held)


def test_the_held_disk_of_another_group_does_not_fail_a_stop():
    assert UnitStop(WEB, STARTED_NS).advance(0, {WEB: INACTIVE}, has_lease=True, held=[MOUNT]).is_finished


@pytest.mark.parametrize(
    ("other", "disk", "is_held"),
    [
        (ACTIVE, "sda", False),
        (ACTIVE, "sdb", True),
        (INACTIVE, "sda", True),
        (ACTIVE._replace(pulls_in=(MOUNT,)), "sda", True),
    ],
)
def test_p6_only_a_mount_that_will_check_the_same_disk_excuses_another(other, disk, is_held):
    held = unit_stop.held_mounts({MOUNT: INACTIVE, "b.mount": other}, {MOUNT: "sda", "b.mount": disk})
    assert (MOUNT in held) is is_held
