"""Changes in place: how far this host has got in following a reloaded configuration (P6.12).

The active host adds or removes one resource at a time, in the order that `plan.py` gives. A standby only
stops the added units once and, if it is drained, runs a new `follower` hook. This module decides what is
next, and the controller starts and stops it.
"""

from __future__ import annotations

import enum
import itertools

from raftctl.failover.causes import Cause
from raftctl.failover.model import (
    After,
    Change,
    ChangeAction,
    ChangeState,
    ClusterView,
    Kind,
    Now,
    Resource,
    Role,
    UnitTrial,
)
from raftctl.failover.plan import Plan, plan_changes
from raftctl.failover.units import order
from raftctl.failover.units.status import is_mount
from raftctl.util.errors import not_none, require
from raftctl.util.quantities import MINUTE, SECOND

# For this long after its addition, a unit's failure is more likely a mistake in the edit than in the host.
TRIAL_NS = 5 * MINUTE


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
        self._new_hooks: tuple[Resource, ...] = ()  # like `new_units`; see `note_hooks`
        self._removal_error: Cause | None = None
        # Not a phase, because they outlast removals: they block only additions, until the next reload.
        self._failed_additions: dict[str, Change] = {}
        # The same failures, but until the resource has started or has left the configuration.
        self._down: dict[str, Change] = {}
        self._needs_trial: dict[str, bool] = {}  # for each configured resource, as of the edit that added it
        self._trials: dict[str, UnitTrial] = {}  # including those that have ended
        self._empty_term: int | None = None

    @property
    def adding(self) -> Resource | None:
        return self.resource if self.phase is ChangePhase.ADDING else None

    @property
    def removing(self) -> Resource | None:
        return None if self.phase is ChangePhase.ADDING else self.resource

    def plan(
        self, running: tuple[Resource, ...], wanted: tuple[Resource, ...], pairs: tuple[After, ...] = ()
    ) -> Plan:
        """Like `plan_changes`, but sorted by `pairs`, and a unit that has failed its trial may return."""
        # A mount would hide what the later units have written in the meantime.
        retries = [name for name in self._down if name in self._trials and not is_mount(name)]
        # A unit that starts after all the running ones is at the end, wherever it is listed.
        units = [each for each in order.sort(wanted, pairs) if each.traits.is_systemd_unit]
        retries += [each.name for each in itertools.takewhile(lambda unit: unit not in running, units[::-1])]
        stop, start, deferred = plan_changes(running, wanted, retries)
        return Plan(order.sort(stop[::-1], pairs)[::-1], order.sort(start, pairs), deferred)

    def assign_trials(self, running: tuple[Resource, ...], wanted: tuple[Resource, ...]) -> None:
        """Decide which of the units that are new in `wanted` will be on trial. Call it before `begin_next`.

        A trial exists only to protect an older service. Once a unit is removed, any new one may be its
        replacement, which has to fail over as that unit would have.
        """
        names = [each.name for each in wanted]
        if any(each.traits.is_systemd_unit and each not in wanted for each in running):
            self._needs_trial = dict.fromkeys(names, False)
            self._trials = {name: UnitTrial(name) for name in self._trials}
        has_service = any(not (each.traits.expires_with_lease or is_mount(each.name)) for each in running)
        self._needs_trial = {name: self._needs_trial.get(name, has_service) for name in names}

    def begin_next(self, plan: Plan, running: tuple[Resource, ...]) -> None:
        """Leave IDLE to stop a failed addition or for the first step of `plan`, unless that is blocked."""
        stop = [*(each for each in reversed(running) if self.has_failed(each.name)), *plan.stop]
        if stop:
            self._fire(ChangeTrigger.REMOVE)
            self.resource = stop[0]
        elif plan.start and not self._failed_additions:
            self._fire(ChangeTrigger.ADD)
            self.resource = plan.start[0]

    def complete_addition(self, now: Now) -> None:
        """Return to IDLE, and begin the trial of a unit that needs one."""
        resource = not_none(self.adding)
        name = resource.name
        self._down.pop(name, None)
        if resource.traits.is_systemd_unit and self._needs_trial[name]:
            self._trials[name] = UnitTrial(name, now.ns + TRIAL_NS, now.unix_time + TRIAL_NS / SECOND)
        self._fire(ChangeTrigger.SUCCEED)

    def on_trial(self, now_ns: int, running: tuple[Resource, ...]) -> dict[str, UnitTrial]:
        """Return those of the `running` units that would still fail alone, by name."""
        trials = (self._trials[each.name] for each in running if each.name in self._trials)
        return {trial.name: trial for trial in trials if now_ns < trial.ends_ns}

    def has_failed(self, name: str) -> bool:
        return name in self._failed_additions

    def fail_addition(self, name: str, cause: Cause) -> None:
        """Record that `name` has failed during its addition or trial. It has yet to be stopped."""
        self._failed_additions[name] = self._down[name] = Change(
            name, ChangeAction.ADD, ChangeState.FAILED, cause
        )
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
        """Drop the change, failures and trials: the next start uses the configuration as a whole."""
        self._failed_additions.clear()
        self._down.clear()
        self._needs_trial.clear()
        self._trials.clear()
        self._fire(ChangeTrigger.ABORT)

    def on_reload(
        self, before: tuple[Resource, ...], wanted: tuple[Resource, ...], running: tuple[Resource, ...]
    ) -> None:
        """Note the units that are new since the configuration `before`, and retry failed changes."""
        known = (*(each for each in before if each not in self.new_units), *running)
        self.new_units = tuple(each for each in wanted if each.traits.is_systemd_unit and each not in known)
        self._down = {each.name: self._down[each.name] for each in wanted if each.name in self._down}
        # A failure that cannot be retried in place is still an outage.
        plan = self.plan(tuple(each for each in running if each != self.removing), wanted)
        deferred = [change.name for change in plan.deferred if change.action is ChangeAction.ADD]
        self._failed_additions = {name: self._down[name] for name in deferred if name in self._down}
        if self.phase is ChangePhase.REMOVAL_FAILED:
            self._fire(ChangeTrigger.RELOAD)

    def note_hooks(self, old: tuple[Resource, ...], wanted: tuple[Resource, ...], view: ClusterView) -> None:
        """Note a `follower` hook that a reload has given to a drained host.

        Another program, such as keepalived, may have promoted this host, and only the hook demotes it. Any
        other standby may still be the one that serves, because the leader may not have run `leader` yet.
        """
        hooks = tuple(each for each in wanted if each.kind is Kind.SCRIPT and each.stop)
        commands = [each.stop.argv for each in old if each.stop]
        is_new = any(not_none(each.stop).argv not in commands for each in hooks)
        self._new_hooks = hooks if self._new_hooks or (is_new and view.is_drained) else ()

    def due_on_standby(self, view: ClusterView) -> tuple[Resource, ...]:
        """Return what a standby must stop now. New hooks wait until another host runs its resources."""
        return (*self.new_units, *self._new_hooks) if view.is_served_elsewhere else self.new_units

    def on_running_part(self, unit: Resource) -> None:
        """Treat `unit` as new, because it has gained a part that was already running."""
        self.new_units = tuple(dict.fromkeys((*self.new_units, unit)))

    def on_managed(self, resource: Resource) -> None:
        """Note that the controller has started or stopped `resource`."""
        self.new_units = tuple(each for each in self.new_units if each != resource)
        self._new_hooks = tuple(each for each in self._new_hooks if each != resource)

    def on_empty_leadership(self, term: int) -> None:
        """Note that this host leads without resources. Any that it gets in this term are additions."""
        self._empty_term = term

    def on_activation(self) -> None:
        self._empty_term = None

    def is_empty_leader(self, view: ClusterView) -> bool:
        """Return True if this host has led without resources in the current term, and started none since."""
        return view.role is Role.LEADER and view.term == self._empty_term

    def report_active(self, plan: Plan, *, is_paused: bool, blocked: str) -> tuple[Change, ...]:
        """Return what is left to do on the active host. `plan` must not count `resource` as running.

        The unit `blocked`, if any, waits for another server's copy.
        """
        free = plan if is_paused else plan.before(blocked)
        changes = []
        state = ChangeState.PAUSED if is_paused else ChangeState.IN_PROGRESS
        if self.removing and self.phase is ChangePhase.REMOVAL_FAILED:
            name = self.removing.name
            changes.append(Change(name, ChangeAction.REMOVE, ChangeState.FAILED, self._removal_error))
            state = ChangeState.BLOCKED
        elif self.removing:
            changes.append(Change(self.removing.name, ChangeAction.REMOVE, state))
        removed = state if free.stop else ChangeState.BLOCKED
        changes += [Change(each.name, ChangeAction.REMOVE, removed) for each in plan.stop]
        starts = () if self._failed_additions else free.start
        waiting = [
            Change(each.name, ChangeAction.ADD, state if each in starts else ChangeState.BLOCKED)
            for each in plan.start
            if not self.has_failed(each.name)
        ]
        return (*changes, *self._failed_additions.values(), *waiting, *plan.deferred)

    def report_standby(self, view: ClusterView, *, is_paused: bool) -> tuple[Change, ...]:
        """Return what is left to do on a standby."""
        state = ChangeState.PAUSED if is_paused else ChangeState.IN_PROGRESS
        return tuple(Change(each.name, ChangeAction.ADD, state) for each in self.due_on_standby(view))

    def _fire(self, trigger: ChangeTrigger) -> None:
        require((self.phase, trigger) in TRANSITIONS, "invalid transition", self.phase, trigger)
        self.phase = TRANSITIONS[self.phase, trigger]
        if self.phase is ChangePhase.IDLE:
            self.resource = None
