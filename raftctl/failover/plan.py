"""Decides which differences between the running and the configured resources can be applied in place.

The controller carries out the plan, and `apply --dry-run` shows it. Carrying out a step and planning again
gives the rest of the same plan, so the controller keeps no queue.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Sequence
from typing import NamedTuple

from raftctl.failover.model import Change, ChangeAction, ChangeState, Resource


class Plan(NamedTuple):
    """The resources to `stop` and then to `start`, each in that order, and the changes that must wait."""

    stop: tuple[Resource, ...] = ()
    start: tuple[Resource, ...] = ()
    deferred: tuple[Change, ...] = ()

    def before(self, name: str) -> Plan:
        """Return the steps to take while `name` cannot start. A unit that it may replace keeps serving."""
        start = tuple(itertools.takewhile(lambda each: each.name != name, self.start))
        if start != self.start and _units(self.stop):
            return Plan(deferred=self.deferred)
        return self._replace(start=start)


def plan_changes(
    running: Sequence[Resource], wanted: Sequence[Resource], retries: Container[str] = ()
) -> Plan:
    """Return how to get from `running` to `wanted`, both in start order, without touching what they share.

    VIPs are independent of each other. Units change only at the end of their list, because a later unit may
    depend on an earlier one, such as a mount. Any other kind of workload, such as the hooks, can only be
    added, and only if it is the whole workload. A change to one kind defers nothing of another. `lead`
    commands are not configured, so they are ignored.

    The units named in `retries` have already run in their places, so they may start again under later ones.
    """
    old_units, new_units = _after_common_prefix(_units(running), _units(wanted))
    deferred: list[Change] = []
    others = [each for each in new_units if each in old_units or each.name not in retries]
    displaced, _ = _after_common_prefix(old_units, others)
    if any(each in new_units for each in displaced):
        deferred += _defer(old_units, new_units)
    kinds = dict.fromkeys(each.kind for each in _other_workload((*running, *wanted)))
    for kind in kinds:
        old, new = ([each for each in resources if each.kind is kind] for resources in (running, wanted))
        is_alone = not (old or _units(wanted) or len(kinds) > 1)
        if old != new and (not is_alone or new[0].traits.is_primary_role):
            deferred += _defer(old, new)
    names = [change.name for change in deferred]

    def missing(resources: Sequence[Resource], others: Sequence[Resource]) -> tuple[Resource, ...]:
        return tuple(
            each
            for each in resources
            if each not in others and each.name not in names and not each.traits.is_on_demand
        )

    return Plan(missing(running, wanted)[::-1], missing(wanted, running), tuple(deferred))


def _units(resources: Sequence[Resource]) -> list[Resource]:
    return [each for each in resources if each.traits.is_systemd_unit]


def _other_workload(resources: Sequence[Resource]) -> list[Resource]:
    return [each for each in resources if each.traits.is_workload and not each.traits.is_systemd_unit]


def _after_common_prefix(old: list[Resource], new: list[Resource]) -> tuple[list[Resource], list[Resource]]:
    length = 0
    while length < min(len(old), len(new)) and old[length] == new[length]:
        length += 1
    return old[length:], new[length:]


def _defer(old: Sequence[Resource], new: Sequence[Resource]) -> list[Change]:
    actions = {each.name: ChangeAction.REMOVE for each in old}
    for each in new:
        actions[each.name] = ChangeAction.RESTART if each.name in actions else ChangeAction.ADD
    return [Change(name, action, ChangeState.DEFERRED) for name, action in actions.items()]
