"""Keeps a check or monitor that a reload has added or changed from moving the running resources (P6.12)."""

from __future__ import annotations

from raftctl.failover.causes import Cause
from raftctl.failover.model import Change, ChangeAction, ChangeState, Report, State


class Trials:
    """The new or changed scripts of the configuration `key` that have not passed yet. Not thread-safe.

    Their failure is more likely a typo than an outage, so it is a failed addition and moves nothing. A
    script is identified by its `label`, because names need not be unique.
    """

    def __init__(self, key: str) -> None:
        self.key = key
        self._names: dict[str, str] = {}
        self._failures: dict[str, Cause] = {}

    def __contains__(self, label: str) -> bool:
        return label in self._names

    def on_reload(self, changed: dict[str, str | None]) -> None:
        """Note the `changed` scripts: label → name, or None if removed. Failed ones get another try."""
        self._names = {label: name for label, name in {**self._names, **changed}.items() if name is not None}
        self._failures.clear()

    def on_result(self, label: str, cause: Cause | None, *, has_passed: bool) -> None:
        """Note a run of a script. `cause` is why it fails its trial, if it is on trial and does."""
        if has_passed:
            self._names.pop(label, None)
        elif cause:
            self._failures[label] = cause

    def advance(self, report: Report, waiting: ChangeState) -> tuple[Change, ...]:
        """Return the entries for `Report.trials`. Call this for each report, reload and result.

        `waiting` is the state of a script that has not failed.
        """
        if not (report.record and report.state in (State.STARTING, State.RUNNING, State.UNMANAGED)):
            self._names.clear()  # nothing runs here that a typo could interrupt
        changes = []
        for label, name in self._names.items():
            cause = self._failures.get(label)
            state = ChangeState.FAILED if cause else waiting
            changes.append(Change(f"{self.key} {name}", ChangeAction.ADD, state, cause))
        return tuple(changes)
