"""Corrects the order of `services` where it contradicts systemd's After= and Before= (P6.7)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from raftctl.failover.model import After, Resource
from raftctl.failover.units.status import Statuses, is_mount


def find(units: Collection[str], managed: Statuses) -> tuple[After, ...]:
    """Return how systemd orders `units` among themselves. `managed` includes their parts."""
    groups = {unit: _group(unit, managed) for unit in units}
    pairs = [After(unit, other) for unit in groups for other in groups if _is_after(unit, other, groups)]
    orders = {unit: {pair.other for pair in pairs if pair.unit == unit} for unit in groups}
    # Through their parts, groups can be ordered in a circle, which no list can follow.
    earlier = {unit: find_earlier(unit, orders, through=groups) for unit in groups}
    return tuple(pair for pair in pairs if pair.unit not in earlier[pair.other])


def sort(resources: Iterable[Resource], pairs: Collection[After]) -> tuple[Resource, ...]:
    """Return `resources` in start order.

    The list also expresses needs that systemd does not know, such as that of a database for its disk. So two
    units change places only if systemd orders those two, and no other is between them.
    """
    found: list[Resource] = []
    for resource in resources:
        position = len(found)
        while position and (found[position - 1].name, resource.name) in pairs:
            position -= 1
        found.insert(position, resource)
    return tuple(found)


def find_earlier(unit: str, orders: Mapping[str, set[str]], *, through: Collection[str]) -> set[str]:
    """Return the units that `unit` is ordered after, directly or `through` other units.

    `orders` maps `unit`, and each of `through`, to the units that it is directly after.
    """
    found = list(orders[unit])
    for name in found:  # grows as units are found
        if name in through:
            found += orders[name].difference(found)
    return set(found)


def _group(unit: str, managed: Statuses) -> Statuses:
    """Return `unit` and its parts by their real names, which are the ones that an order shows."""
    names = [unit]
    for name in names:  # grows as parts are found
        names += [part for part in managed[name].parts if part in managed and part not in names]
    return {managed[name].alias_of or name: managed[name] for name in names}


def _is_after(unit: str, other: str, groups: Mapping[str, Statuses]) -> bool:
    """Return True if `unit` or one of its parts is directly ordered after `other` or one of its parts."""
    # A unit in both groups, such as a socket's service, stops with whichever stops first.
    # A target is after whatever it pulls in, although that may need the target's parts.
    own = {
        name: status
        for name, status in groups[unit].items()
        if name not in groups[other]
        and not (name.endswith(".target") and groups[other].keys() & status.pulls_in)
        and (name == unit or name not in groups)
    }
    if is_mount(other) and unit in groups[unit]:
        own[unit] = groups[unit][unit]  # even as a part of the mount, it must not start before it
    earlier = set(groups[other])
    for status in groups[other].values():
        # systemd unloads a stopped unit, so an order may show only in the unit whose file declares it.
        if own.keys() & status.before:
            return True
        # postgresql@15-main is a part of postgresql.service and before it, so After= may name either.
        earlier |= {*status.part_of} & {*status.before}
    return any(earlier.intersection(status.after) for status in own.values())
