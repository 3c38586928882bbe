"""What can outlive a stop: the work of a cleanup, jobs, bound units and an unfinished start."""

from __future__ import annotations

import pytest

from raftctl.failover.causes import Reason
from raftctl.failover.units import status as unit_status
from raftctl.failover.units import stop as unit_stop
from raftctl.failover.units.status import Activity, CleanupState, UnitStatus, UnitWatch
from raftctl.failover.units.stop import StopStep, UnitStop
from raftctl.util.quantities import HOUR, SECOND

WEB = "web.service"
WORKER = "worker.service"
OWN_UNIT = "raftctl.service"
STARTED_NS = 100
STOPPED = UnitStatus()
ACTIVE = UnitStatus(Activity.ACTIVE, has_processes=True, start_began_ns=110, main_started_ns=110)
FAILED = ACTIVE._replace(active=Activity.FAILED, has_processes=False, stop_began_ns=200, main_exited_ns=201)
FAILED_START = FAILED._replace(remains_after_exit=True, has_stop_command=True, stop_began_ns=0)
FAILED_ONESHOT = FAILED._replace(remains_after_exit=True, main_exited_ns=120)
JOBS = UnitStatus(has_processes=True, kill_mode="process", stop_timeout_ns=HOUR)
STARTING = ACTIVE._replace(active=Activity.ACTIVATING, remains_after_exit=True, has_stop_command=True)


def poll(stop, status, now_ns=0, *, has_lease=True):
    return stop.advance(now_ns, status if isinstance(status, dict) else {WEB: status}, has_lease=has_lease)


def is_verified(step):
    assert step.is_finished and (step.error is None or step.error.reason is Reason.STOP_UNVERIFIABLE)
    return step.error is None


def stopping(phase, cleanup=CleanupState.OK):
    return ACTIVE._replace(active=Activity.DEACTIVATING, phase=phase, cleanup=cleanup)


def forced(known=None):
    stop = UnitStop(WEB, STARTED_NS, known=known and {WEB: known})
    stop.force(0)
    return stop


# --- the cleanup


@pytest.mark.parametrize(
    ("status", "cleanup", "expected"),
    [
        pytest.param(FAILED, CleanupState.KILLED, False, id="killed"),
        pytest.param(FAILED, CleanupState.FAILED, True, id="after the daemon has exited"),
        pytest.param(
            FAILED._replace(stop_began_ns=0), CleanupState.FAILED, True, id="a daemon did not start"
        ),
        pytest.param(FAILED_START, CleanupState.FAILED, False, id="after a failed start"),
        pytest.param(FAILED_START, CleanupState.OK, True, id="it has undone a failed start"),
        pytest.param(FAILED_START, CleanupState.UNAVAILABLE, True, id="not installed"),
        pytest.param(FAILED_ONESHOT, CleanupState.FAILED, False, id="the only stop command"),
        pytest.param(FAILED_ONESHOT, CleanupState.UNAVAILABLE, False, id="the only stop command is missing"),
        pytest.param(
            FAILED_ONESHOT._replace(has_stop_command=True), CleanupState.FAILED, True, id="after ExecStop"
        ),
    ],
)
def test_p6_a_stop_is_judged_by_its_cleanup(status, cleanup, expected):
    status = status._replace(cleanup=cleanup)
    assert is_verified(poll(UnitStop(WEB, STARTED_NS), status)) is expected
    assert is_verified(poll(UnitStop(WEB, 300), status))


def test_p6_a_cleanup_that_fails_after_a_kill_fails_the_stop_and_its_retry():
    stop = forced()
    assert stop.first_step().kill == (WEB,)
    failed = FAILED._replace(cleanup=CleanupState.FAILED)
    step = poll(stop, failed)
    assert not is_verified(step)
    assert poll(UnitStop(WEB, STARTED_NS, step.error), failed) == step
    assert is_verified(poll(UnitStop(WEB, STARTED_NS, step.error), failed._replace(active=Activity.INACTIVE)))


def test_p6_a_cleanup_is_never_killed_and_fails_the_stop_if_it_lasts():
    stop = forced(stopping("stop"))
    assert not stop.first_step().kill
    assert poll(stop, stopping("stop-post")) == StopStep()
    assert not stop.advance(1, None, has_lease=False).kill
    assert poll(stop, stopping("stop-post"), unit_stop.KILLED_WAIT_NS).error.reason is Reason.STOP_FAILED


@pytest.mark.parametrize(
    ("status", "is_repeated"),
    [
        (stopping("stop-sigterm"), False),
        (stopping("stop"), True),
        (stopping("stop-sigterm", CleanupState.NONE), True),
    ],
)
def test_p6_a_kill_is_not_repeated_just_before_a_cleanup(status, is_repeated):
    stop = forced()
    assert poll(stop, status).kill == (WEB,)
    assert bool(poll(stop, status).kill) is is_repeated


def test_p6_a_kill_that_may_have_been_lost_is_repeated():
    stop = forced()
    poll(stop, stopping("stop-sigterm"))
    assert stop.advance(0, None, has_lease=False).kill == (WEB,)
    assert poll(stop, stopping("stop-sigterm")).kill == (WEB,)


# --- jobs


@pytest.mark.parametrize("has_lease", [True, False])
def test_p6_jobs_get_one_sigterm_and_are_killed_only_at_the_deadline(has_lease):
    stop = UnitStop(WEB, STARTED_NS)
    assert poll(stop, JOBS._replace(active=Activity.DEACTIVATING), has_lease=has_lease) == StopStep()
    assert poll(stop, JOBS, has_lease=has_lease) == StopStep(terminate=(WEB,))
    assert poll(stop, JOBS, HOUR, has_lease=has_lease) == StopStep()
    stop.force(HOUR)
    assert poll(stop, JOBS, HOUR, has_lease=has_lease) == StopStep(kill=(WEB,))
    assert poll(stop, JOBS, HOUR + unit_stop.KILLED_WAIT_NS).error.reason is Reason.STOP_FAILED


def test_p6_the_daemon_of_an_init_script_is_terminated_although_its_stop_command_has_failed():
    failed = FAILED_ONESHOT._replace(kill_mode="process", stop_command_incomplete=True)
    stop = UnitStop(WEB, STARTED_NS)
    assert poll(stop, failed._replace(has_processes=True)) == StopStep(terminate=(WEB,))
    assert not is_verified(poll(stop, failed))


def test_a_mount_that_the_jobs_of_its_group_keep_busy_is_retried():
    group = {WEB: JOBS._replace(members=("data.mount",)), "data.mount": ACTIVE}
    stop = UnitStop(WEB, STARTED_NS)
    assert [poll(stop, group).stop for _ in range(3)] == [("data.mount",)] * 3


# --- bound units


def test_p6_a_bound_unit_is_awaited_and_killed():
    worker = stopping("stop-sigterm", CleanupState.NONE)
    statuses = {WEB: STOPPED._replace(bound=(WORKER,)), WORKER: worker}
    stop = UnitStop(WEB, STARTED_NS)
    assert poll(stop, statuses) == StopStep()
    stop.force(0)
    assert poll(stop, statuses).kill == (WORKER,)


def test_the_crash_of_a_bound_unit_causes_no_failover():
    watch = UnitWatch(WEB, STARTED_NS)
    for worker in ACTIVE, FAILED._replace(result="core-dump"):
        assert not watch.observe(0, {WEB: ACTIVE._replace(bound=(WORKER,)), WORKER: worker})


def test_p6_in_a_shutdown_a_bound_unit_outlives_a_listed_one_that_is_after_it():
    web = ACTIVE._replace(bound=(WORKER,), after=(WORKER,), before=(OWN_UNIT,))
    assert UnitStop(WEB, STARTED_NS).outside_dependencies({WEB: web, WORKER: ACTIVE}, OWN_UNIT) == (WORKER,)


def test_raftctl_never_waits_for_its_own_stop():
    statuses = {WEB: ACTIVE._replace(bound=(OWN_UNIT, WORKER)), OWN_UNIT: ACTIVE._replace(bound=(WEB,))}
    assert [each.bound for each in unit_status.without_bound(statuses, OWN_UNIT).values()] == [(WORKER,), ()]


# --- an unfinished start


def test_p6_a_stop_lets_a_start_finish_so_that_the_stop_command_runs():
    stop = UnitStop(WEB, STARTED_NS, known={WEB: STARTING._replace(active=Activity.INACTIVE)})
    assert stop.first_step() == poll(stop, STARTING) == StopStep()
    assert poll(stop, STARTING._replace(active=Activity.ACTIVE), SECOND) == StopStep(stop=(WEB,))


@pytest.mark.parametrize(
    "other", [{"remains_after_exit": False}, {"has_stop_command": False}, {"cleanup": CleanupState.OK}]
)
def test_any_other_start_is_interrupted_at_once(other):
    stop = UnitStop(WEB, STARTED_NS, known={WEB: STARTING._replace(**other)})
    assert stop.first_step() == poll(stop, STARTING._replace(**other)) == StopStep(stop=(WEB,))


@pytest.mark.parametrize(("kind", "expected"), [("oneshot", False), ("forking", True)])
@pytest.mark.parametrize("is_killed", [False, True])
def test_p6_an_interrupted_start_fails_the_stop_unless_it_leaves_only_processes(kind, expected, is_killed):
    starting = STARTING._replace(type=kind, stop_timeout_ns=unit_stop.DEFAULT_STOP_NS)
    stop = UnitStop(WEB, STARTED_NS)
    assert poll(stop, starting) == StopStep()
    if is_killed:
        stop.force(SECOND)
    else:
        assert poll(stop, starting, unit_stop.START_WAIT_NS) == StopStep(stop=(WEB,))
    assert is_verified(poll(stop, FAILED_START)) is expected


def test_a_start_that_fails_by_itself_blocks_no_failover():
    stop = UnitStop(WEB, STARTED_NS)
    poll(stop, STARTING._replace(type="oneshot"))
    assert is_verified(poll(stop, FAILED_START))


def test_without_the_lease_the_start_of_an_init_script_is_interrupted_at_once():
    step = poll(UnitStop(WEB, STARTED_NS), STARTING._replace(type="forking"), has_lease=False)
    assert step == StopStep(stop=(WEB,))
