"""Decides from the controller's reports when a `monitor` script runs, and when its failure counts."""

from __future__ import annotations

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.checks import CheckStatus
from raftctl.failover.model import COMMANDS, Change, ChangeAction, ChangeState, Report, State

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


class UntestedMonitors:
    """The monitors that a reload has added or changed, and that have not passed yet (P6.12). Not thread-safe.

    Their failure is more likely a typo than an outage, so it is a failed addition and moves nothing. A
    monitor is identified by its `label`, because names need not be unique.
    """

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        self._failures: dict[str, Cause] = {}

    def on_reload(self, changed: dict[str, str | None]) -> None:
        """Note the `changed` monitors: label → name, or None if removed. Failed ones get another try."""
        self._names = {label: name for label, name in {**self._names, **changed}.items() if name is not None}
        self._failures.clear()

    def on_result(self, label: str, status: CheckStatus) -> Cause | None:
        """Note a monitor's `status` after a run, and return the resource failure that it means, if any."""
        cause = status.problem(Reason.MONITOR_FAILED)
        if label not in self._names:
            return cause
        if status.last and status.last.passed:
            del self._names[label]
        elif cause:
            self._failures[label] = cause
        return None

    def advance(self, report: Report) -> tuple[Change, ...]:
        """Return what `Report.untested_monitors` should be. Call this for each report, reload and result."""
        if not (report.record and report.state in (State.STARTING, State.RUNNING, State.UNMANAGED)):
            self._names.clear()  # after the next start, a failure may well mean that the service is broken
        changes = []
        for label, name in self._names.items():
            cause = self._failures.get(label)
            state = ChangeState.FAILED if cause else _waiting_state(report)
            changes.append(Change(f"monitor {name}", ChangeAction.ADD, state, cause))
        return tuple(changes)


def _waiting_state(report: Report) -> ChangeState:
    if report.state is State.UNMANAGED:
        return ChangeState.PAUSED
    if not is_up(report) and any(change.state is ChangeState.FAILED for change in report.changes):
        return ChangeState.BLOCKED
    return ChangeState.IN_PROGRESS
