"""Changes in place: how far this host has got in following a reloaded configuration (P6.12).

The active host adds or removes one resource at a time, in the order that `plan.py` gives. A standby only
stops the added units once. This module decides what is next, and the controller starts and stops it.
"""

from __future__ import annotations

import enum

from raftctl.failover.causes import Cause
from raftctl.failover.model import Change, ChangeAction, ChangeState, ClusterView, Resource, Role
from raftctl.failover.plan import Plan
from raftctl.util.errors import not_none, require
from raftctl.util.quantities import MINUTE

# For this long after its addition, a unit's failure is more likely a mistake in the edit than in the host.
PROBATION_NS = 5 * MINUTE


class ChangePhase(enum.Enum):
    IDLE = "idle"
    ADDING = "adding"  # waiting for the record and the journal, starting, or settling
    REMOVING = "removing"
    REMOVAL_FAILED = "removal_failed"  # the stop is being retried, and blocks all other changes


class ChangeTrigger(enum.Enum):
    ADD = "add"
    REMOVE = "remove"
    SUCCEED = "succeed"
    FAIL = "fail"
    RELOAD = "reload"
    ABORT = "abort"  # all resources are stopping or have stopped


# An addition that has failed, or is no longer wanted, is undone by a removal.
TRANSITIONS = {
    (ChangePhase.IDLE, ChangeTrigger.ADD): ChangePhase.ADDING,
    (ChangePhase.IDLE, ChangeTrigger.REMOVE): ChangePhase.REMOVING,
    (ChangePhase.ADDING, ChangeTrigger.SUCCEED): ChangePhase.IDLE,
    (ChangePhase.ADDING, ChangeTrigger.FAIL): ChangePhase.REMOVING,
    (ChangePhase.ADDING, ChangeTrigger.REMOVE): ChangePhase.REMOVING,
    (ChangePhase.REMOVING, ChangeTrigger.SUCCEED): ChangePhase.IDLE,
    (ChangePhase.REMOVING, ChangeTrigger.FAIL): ChangePhase.REMOVAL_FAILED,
    (ChangePhase.REMOVAL_FAILED, ChangeTrigger.SUCCEED): ChangePhase.IDLE,
    (ChangePhase.REMOVAL_FAILED, ChangeTrigger.FAIL): ChangePhase.REMOVAL_FAILED,
    (ChangePhase.REMOVAL_FAILED, ChangeTrigger.RELOAD): ChangePhase.REMOVING,
    **{(phase, ChangeTrigger.ABORT): ChangePhase.IDLE for phase in ChangePhase},
}


class InPlaceChanges:
    """The change in progress, and what earlier ones left behind. Part of the controller; not thread-safe.

    `resource` is being added or removed, and is None while IDLE. `new_units` were added by a reload, and have
    been neither started nor stopped since: something else may have started them.
    """

    def __init__(self) -> None:
        self.phase = ChangePhase.IDLE
        self.resource: Resource | None = None
        self.new_units: tuple[Resource, ...] = ()
        self._removal_error: Cause | None = None
        # Not a phase, because they outlast removals: they block only additions, until the next reload.
        self._failed_additions: dict[str, Change] = {}
        self._probation_ends_ns: dict[str, int] = {}
        self._empty_term: int | None = None

    @property
    def adding(self) -> Resource | None:
        return self.resource if self.phase is ChangePhase.ADDING else None

    @property
    def removing(self) -> Resource | None:
        return None if self.phase is ChangePhase.ADDING else self.resource

    def begin_next(self, plan: Plan, running: tuple[Resource, ...]) -> None:
        """Leave IDLE to stop a failed addition or for the first step of `plan`, unless that is blocked."""
        stop = [*(each for each in reversed(running) if self.has_failed(each.name)), *plan.stop]
        if stop:
            self._fire(ChangeTrigger.REMOVE)
            self.resource = stop[0]
            self._probation_ends_ns.pop(stop[0].name, None)
        elif plan.start and not self._failed_additions:
            self._fire(ChangeTrigger.ADD)
            self.resource = plan.start[0]

    def complete_addition(self, now_ns: int) -> None:
        """Return to IDLE, and begin the probation if the resource is a unit."""
        resource = not_none(self.adding)
        if resource.traits.is_systemd_unit:
            self._probation_ends_ns[resource.name] = now_ns + PROBATION_NS
        self._fire(ChangeTrigger.SUCCEED)

    def on_probation(self, now_ns: int) -> list[str]:
        """Return the names of the units whose addition is complete, but that would still fail alone."""
        return [name for name, end_ns in self._probation_ends_ns.items() if now_ns < end_ns]

    def has_failed(self, name: str) -> bool:
        return name in self._failed_additions

    def fail_addition(self, name: str, cause: Cause) -> None:
        """Record that `name` has failed during its addition or probation. It has yet to be stopped."""
        self._failed_additions[name] = Change(name, ChangeAction.ADD, ChangeState.FAILED, cause)
        if self.adding and self.adding.name == name:
            self._fire(ChangeTrigger.FAIL)

    def cancel_addition(self) -> None:
        self._fire(ChangeTrigger.REMOVE)

    def complete_removal(self) -> None:
        self._fire(ChangeTrigger.SUCCEED)

    def fail_removal(self, cause: Cause) -> None:
        self._removal_error = cause
        self._fire(ChangeTrigger.FAIL)

    def abort(self) -> None:
        """Drop the change, failures and probations: the next start uses the configuration as a whole."""
        self._failed_additions.clear()
        self._probation_ends_ns.clear()
        self._fire(ChangeTrigger.ABORT)

    def on_reload(
        self, before: tuple[Resource, ...], wanted: tuple[Resource, ...], running: tuple[Resource, ...]
    ) -> None:
        """Note the units that are new since the configuration `before`, and retry failed changes."""
        known = (*(each for each in before if each not in self.new_units), *running)
        self.new_units = tuple(each for each in wanted if each.traits.is_systemd_unit and each not in known)
        self._failed_additions.clear()
        if self.phase is ChangePhase.REMOVAL_FAILED:
            self._fire(ChangeTrigger.RELOAD)

    def on_managed(self, resource: Resource) -> None:
        """Note that the controller has started or stopped `resource`."""
        self.new_units = tuple(each for each in self.new_units if each != resource)

    def on_empty_leadership(self, term: int) -> None:
        """Note that this host leads without resources. Any that it gets in this term are additions."""
        self._empty_term = term

    def on_activation(self) -> None:
        self._empty_term = None

    def is_empty_leader(self, view: ClusterView) -> bool:
        """Return True if this host has led without resources in the current term, and started none since."""
        return view.role is Role.LEADER and view.term == self._empty_term

    def report_active(self, plan: Plan, *, is_paused: bool) -> tuple[Change, ...]:
        """Return what is left to do on the active host. `plan` must not count `resource` as running."""
        changes = []
        state = ChangeState.PAUSED if is_paused else ChangeState.IN_PROGRESS
        if self.removing and self.phase is ChangePhase.REMOVAL_FAILED:
            name = self.removing.name
            changes.append(Change(name, ChangeAction.REMOVE, ChangeState.FAILED, self._removal_error))
            state = ChangeState.BLOCKED
        elif self.removing:
            changes.append(Change(self.removing.name, ChangeAction.REMOVE, state))
        changes += [Change(each.name, ChangeAction.REMOVE, state) for each in plan.stop]
        added = ChangeState.BLOCKED if self._failed_additions else state
        waiting = [*(Change(each.name, ChangeAction.ADD, added) for each in plan.start), *plan.deferred]
        # A unit that has failed before a later one cannot be added in place, so the plan defers it.
        return (
            *changes,
            *self._failed_additions.values(),
            *(change for change in waiting if not self.has_failed(change.name)),
        )

    def report_standby(self, *, is_paused: bool) -> tuple[Change, ...]:
        """Return what is left to do on a standby."""
        state = ChangeState.PAUSED if is_paused else ChangeState.IN_PROGRESS
        return tuple(Change(each.name, ChangeAction.ADD, state) for each in self.new_units)

    def _fire(self, trigger: ChangeTrigger) -> None:
        require((self.phase, trigger) in TRANSITIONS, "invalid transition", self.phase, trigger)
        self.phase = TRANSITIONS[self.phase, trigger]
        if self.phase is ChangePhase.IDLE:
            self.resource = None
