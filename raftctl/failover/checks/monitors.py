"""Decides from the controller's reports when a `monitor` script runs, and when its failure counts."""

from __future__ import annotations

from raftctl.failover.model import COMMANDS, ChangeAction, ChangeState, Report, State

_DUE = ChangeState.IN_PROGRESS, ChangeState.FAILED, ChangeState.BLOCKED


def is_up(report: Report) -> bool:
    """Return True if no resource that a monitor may test is stopped, starting or restarting."""
    # A monitor that tests an added resource must not turn its failure to start into a failover.
    if any(change.action is ChangeAction.ADD and change.state in _DUE for change in report.changes):
        return False
    # A `lead` command that connects later takes the controller through STARTING, but restarts nothing.
    return report.state in (State.STARTING, State.RUNNING) and set(report.waiting_for) <= {COMMANDS}


def starts_over(before: Report, report: Report, *, has_passed: bool) -> bool:
    """Return True if a monitor forgets its failures, and gets a new start period once the resources are up.

    `before` is the previous report. A unit's restart has this effect only if the monitor `has_passed` since
    it last started over. Otherwise a service that keeps restarting and never works would never fail.
    """
    if report.record != before.record or not (report.state is State.RUNNING or is_up(report)):
        return True
    return has_passed and (report.restarts != before.restarts or not is_up(report))


def waiting_state(report: Report) -> ChangeState:
    """Return the state of a monitor that is on trial and has not failed."""
    if report.state is State.UNMANAGED:
        return ChangeState.PAUSED
    stuck = ChangeState.FAILED, ChangeState.BLOCKED
    if not is_up(report) and any(change.state in stuck for change in report.changes):
        return ChangeState.BLOCKED
    return ChangeState.IN_PROGRESS
