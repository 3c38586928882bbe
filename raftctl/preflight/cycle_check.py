"""Rules about the ordering cycles that a drop-in can close through other units (P6.7).

A drop-in orders its unit before raftctl. If other units order it after raftctl too, and all of them are
active at shutdown, systemd deletes one of the stop jobs, and the shutdown can hang.

A cycle is a hazard if each of its units is active now, or must be active while the resources run. Being
enabled is not enough: a script that has exited closes no cycle. Any other cycle depends on what a timer, a
socket or an operator starts, and gets a warning. Neither changes a drop-in, because a unit that loses its
order can lose data in every reboot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from raftctl.failover.units.order import find_earlier
from raftctl.failover.units.status import Statuses, UnitStatus
from raftctl.preflight.site import Hazard, Manager, Site
from raftctl.resources.systemd.dropins import LATE_TARGETS

# These start before raftctl, and are after most of the host's units, so the search ends at them.
_EARLY_UNITS = ("sysinit.target", "basic.target", "local-fs.target", "network-online.target", "-.mount")


class _Cycle(NamedTuple):
    """The After= `lines` that put the managed `unit` into a cycle."""

    unit: str
    lines: str
    is_certain: bool

    @property
    def hazard(self) -> Hazard:
        return Hazard(
            self.lines,
            f"{self.unit} is indirectly ordered after raftctl, so a shutdown can hang in an ordering cycle, "
            "without a failover",
            f"on each host, remove {self.lines}, then run systemctl daemon-reload and raftctl apply; see: "
            "raftctl help order",
        )


def check_certain(site: Site) -> Iterator[Hazard]:
    return (cycle.hazard for cycle in _find_cycles(site) if cycle.is_certain)


def check_possible(site: Site) -> Iterator[str]:
    return (cycle.hazard.text for cycle in _find_cycles(site) if not cycle.is_certain)


def _find_cycles(site: Site) -> list[_Cycle]:
    """Return each set of After= lines that can put a managed unit into a cycle."""
    if site.service.manager is not Manager.SYSTEM:
        return []  # there are no drop-ins
    managed = site.units.managed
    late = (f"{site.node.service_name}.service", *LATE_TARGETS)
    # Dependencies always show a unit's real name.
    statuses = {status.alias_of or unit: status for unit, status in managed.items()}
    while missing := _find_missing(statuses, late):
        statuses.update(site.units.query(missing))
    orders = _merge_orders(statuses)
    # A oneshot service that has exited gets no stop job, so no cycle leads through it.
    lasting = {name for name, each in statuses.items() if each.type != "oneshot" or each.remains_after_exit}
    # A service that runs several nodes has no drop-ins.
    active = lasting & _find_active(managed, statuses) if len(site.service.loaded.nodes) == 1 else set()
    cycles: dict[str, _Cycle] = {}
    for unit, status in managed.items():
        name = status.alias_of or unit
        is_before_raftctl = orders[name].isdisjoint(late)  # as in `dropins.render`
        if is_before_raftctl and not find_earlier(name, orders, through=lasting).isdisjoint(late):
            # Unlike the other targets, multi-user.target is active on every server.
            reached = find_earlier(name, orders, through=active) & {late[0], "multi-user.target"}
            cycle = _Cycle(unit, _describe_lines(name, orders, late), name in active and bool(reached))
            if cycle.lines not in cycles or cycle.is_certain > cycles[cycle.lines].is_certain:
                cycles[cycle.lines] = cycle
    return list(cycles.values())


def _find_active(managed: Statuses, statuses: Statuses) -> set[str]:
    """Return those of `statuses` that are active now, or whenever the `managed` units are."""
    own = [status.alias_of or unit for unit, status in managed.items()]
    started = list(own)
    for name in started:  # grows as dependencies are found
        started += set(statuses.get(name, UnitStatus()).pulls_in).difference(started)
    return {
        name
        for name, status in statuses.items()
        # A service of these types may be a script that exits.
        if status.is_active
        or name in own
        or (name in started and status.type not in ("simple", "exec", "idle"))
    }


def _find_missing(statuses: Statuses, late: Collection[str]) -> list[str]:
    """Return the units to query next."""
    # A unit that is only pulled in may declare an order with Before=; see `_merge_orders`.
    names = {name for status in statuses.values() for name in (*status.after, *status.pulls_in)}
    return sorted(names - {*statuses, *late, *_EARLY_UNITS})


def _merge_orders(statuses: Statuses) -> dict[str, set[str]]:
    """Return each unit of `statuses` → the units that it is directly ordered after."""
    orders = {name: set(status.after) for name, status in statuses.items()}
    # systemd unloads a stopped unit, so an order may show only in the unit whose file declares it.
    for name, status in statuses.items():
        for later in orders.keys() & status.before:
            orders[later].add(name)
    return orders


def _describe_lines(unit: str, orders: Mapping[str, set[str]], late: Collection[str]) -> str:
    """Name all After= lines that order `unit` after one of `late`, even those in a oneshot service.

    They must go at once. A target waits for an enabled unit that is no longer after it, so a line that is
    left in an earlier unit would close a cycle at boot.
    """
    earlier = sorted(orders.keys() & find_earlier(unit, orders, through=orders))
    return " and ".join(
        f"After={other} from {name}" for name in earlier for other in late if other in orders[name]
    )
