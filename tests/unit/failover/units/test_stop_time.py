"""How long a stop may take under the lease: systemd times it, and raftctl ends only a stall."""

from __future__ import annotations

import pytest

from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.failover.units.stop import KillReason, StopStep, UnitStop
from raftctl.util.quantities import SECOND

WEB = "web.service"
DB = "db.service"
ACTIVE = UnitStatus(Activity.ACTIVE, has_processes=True, stop_timeout_ns=10 * SECOND)
QUEUED = ACTIVE._replace(has_job=True)
STOPPING = QUEUED._replace(active=Activity.DEACTIVATING, phase="stop-sigterm")
LEFT = ACTIVE._replace(active=Activity.FAILED, result="timeout")


def signals(stop, statuses, start_s, end_s, **options):
    """Poll once a second, and return second → step for the steps that do more than repeat the request."""
    found = {}
    if isinstance(statuses, UnitStatus):
        statuses = {WEB: statuses}
    for second in range(start_s, end_s):
        step = stop.advance(second * SECOND, statuses, has_lease=True, **options)._replace(stop=())
        if step != StopStep():
            found[second] = step
        if step.kill or step.is_finished:
            break
    return found


def first_kill_s(stop, statuses, start_s=0):
    return min(second for second, step in signals(stop, statuses, start_s, 200).items() if step.kill)


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["stop", "stop-sigterm", "stop-post", "final-sigterm"])
def test_nothing_is_killed_while_systemd_times_a_step_of_the_stop(phase):
    assert not signals(UnitStop(WEB, 0), STOPPING._replace(phase=phase), 0, 3600)


def test_a_part_waits_in_the_queue_for_as_long_as_another_is_stopping():
    statuses = {WEB: STOPPING._replace(members=(DB,)), DB: QUEUED._replace(before=(WEB,))}
    assert not signals(UnitStop(WEB, 0), statuses, 0, 3600)


def test_a_job_that_is_stuck_in_the_queue_leaves_the_order_and_then_gets_its_whole_time():
    stop = UnitStop(WEB, 0)
    assert signals(stop, QUEUED, 0, 16) == {15: StopStep(stop_unordered=(WEB,))}
    assert not signals(stop, STOPPING, 16, 3600)


def test_a_stuck_group_keeps_its_own_order():
    statuses = {WEB: QUEUED._replace(members=(DB,)), DB: QUEUED._replace(before=(WEB,))}
    stop = UnitStop(WEB, 0)
    assert signals(stop, statuses, 0, 16) == {15: StopStep(stop_unordered=(WEB,))}
    statuses[WEB] = UnitStatus(members=(DB,))
    assert signals(stop, statuses, 16, 31) == {30: StopStep(stop_unordered=(DB,))}


def test_a_unit_whose_stop_systemd_rejects_gets_sigterm_and_its_timeout_before_sigkill():
    steps = signals(UnitStop(WEB, 0), ACTIVE, 0, 200)
    assert steps == {15: StopStep(terminate=(WEB,)), 30: StopStep(kill=(WEB,), stop_unordered=(WEB,))}


def test_a_unit_that_refuses_a_manual_stop_gets_its_job_through_a_conflict():
    stop = UnitStop(WEB, 0)
    assert signals(stop, ACTIVE._replace(refuses_stop=True), 0, 1) == {0: StopStep(conflict=(WEB,))}
    assert not signals(stop, QUEUED._replace(refuses_stop=True), 1, 10)


def test_a_unit_that_refuses_a_manual_stop_gets_one_sigterm_and_its_time_if_its_job_waits_for_raftctl():
    steps = signals(UnitStop(WEB, 0), QUEUED._replace(refuses_stop=True), 0, 200, exiting={})
    assert [second for second, step in steps.items() if step.terminate] == [1]
    assert [second for second, step in steps.items() if step.kill] == [16]


def test_spared_processes_get_the_timeout_from_their_sigterm():
    stop = UnitStop(WEB, 0)
    assert not signals(stop, STOPPING, 0, 50)
    assert first_kill_s(stop, LEFT._replace(result="success", kill_mode="process"), 50) == 65


def test_a_unit_that_systemd_may_not_kill_is_killed_once_systemd_has_given_up():
    stop = UnitStop(WEB, 0)
    assert not signals(stop, STOPPING._replace(sends_sigkill=False), 0, 21)
    assert first_kill_s(stop, LEFT._replace(sends_sigkill=False), 21) == 25


def test_a_unit_that_survives_the_sigkill_of_systemd_fails_its_stop_without_further_timeouts():
    stop = UnitStop(WEB, 0)
    dying = STOPPING._replace(phase="stop-sigkill", stop_timeout_ns=900 * SECOND)
    assert first_kill_s(stop, dying) == 5
    assert stop.advance(13 * SECOND, {WEB: dying}, has_lease=True).error


@pytest.mark.parametrize(("known", "limit_s"), [({WEB: STOPPING}, 15), (None, 95)])
def test_a_stop_fails_if_systemd_is_silent_for_the_timeout_of_the_unit(known, limit_s):
    stop = UnitStop(WEB, 0, known=known)
    assert first_kill_s(stop, None) == limit_s
    assert "not responding" in stop.advance((limit_s + 8) * SECOND, None, has_lease=True).error.detail


def test_the_wait_for_a_start_is_no_stall():
    starting = QUEUED._replace(active=Activity.ACTIVATING, remains_after_exit=True, has_stop_command=True)
    assert not signals(UnitStop(WEB, 0), starting, 0, 100)


# --- which kills are reported


def test_a_kill_is_reported_once_and_with_its_first_reason():
    stop = UnitStop(WEB, 0, known={WEB: STOPPING})
    stop.force(0, KillReason.CAP)
    stop.force(0, KillReason.DEADLINE)
    assert (stop.take_casualties([WEB]), stop.kill_reason) == ([WEB], KillReason.CAP)
    assert not stop.take_casualties([WEB])


@pytest.mark.parametrize(
    ("status", "is_reported"),
    [
        pytest.param(STOPPING._replace(phase="stop-sigkill"), False, id="systemd has killed it"),
        pytest.param(LEFT._replace(kill_mode="process"), False, id="its jobs ignore SIGTERM"),
        pytest.param(LEFT._replace(sends_sigkill=False), True, id="systemd would never kill it"),
    ],
)
def test_a_unit_that_ignores_sigterm_until_its_timeout_is_not_reported(status, is_reported):
    stop = UnitStop(WEB, 0)
    first_kill_s(stop, status)
    assert (bool(stop.take_casualties([WEB])), stop.kill_reason) == (is_reported, KillReason.STALLED)


def test_jobs_that_are_killed_before_their_timeout_are_reported():
    stop = UnitStop(WEB, 0)
    assert signals(stop, LEFT._replace(kill_mode="process"), 0, 2) == {0: StopStep(terminate=(WEB,))}
    stop.force(2 * SECOND)
    assert stop.take_casualties([WEB]) == [WEB]
