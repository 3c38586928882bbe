"""Rules about the order of the units in "services"."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping

from raftctl.failover.units import Statuses, is_mount
from raftctl.preflight.cycle_check import find_earlier
from raftctl.preflight.site import Site


def check_sockets(site: Site) -> list[str]:
    """Report each socket whose service would be running before its turn in the list.

    systemd refuses to start the socket of a running service, and stopping that socket stops the service too.
    A socket that an earlier unit pulls in is not late, because systemd starts it before its service.
    """
    sockets = [unit for unit in site.items.units if unit.endswith(".socket")]
    if not sockets:
        return []
    listed = site.units.listed
    others = site.units.find_pulled_in(listed)
    # `others` lacks a service that is enabled at boot.
    services = site.units.query([service for socket in sockets for service in listed[socket].triggered])
    known = {state.alias_of or unit: state for unit, state in {**others, **services, **listed}.items()}
    found = []
    started: set[str] = set()
    for unit, state in listed.items():
        real_name = state.alias_of or unit
        if unit in sockets and real_name not in started:
            found += [
                f'"services": {unit} cannot start after {service}; see: raftctl help sockets'
                for service in state.triggered
                if service in started
            ]
        names = [real_name]
        for name in names:  # grows as dependencies are found
            if name in known and name not in started:
                started.add(name)
                names += known[name].pulls_in
    return found


def check_added_sockets(site: Site) -> Iterator[str]:
    """Report a stopped socket that a reload adds together with its running service."""
    sockets = [unit for unit in site.items.units if unit.endswith(".socket")]
    states = site.units.query(site.items.units if sockets else ())
    running = {state.alias_of or unit for unit, state in states.items() if state.is_active}
    for socket in sockets:
        for service in states[socket].triggered:
            if service in running and not states[socket].is_active:
                yield (
                    f'"services": {socket} cannot start while {service} is running; add the service first, '
                    "and the socket in a second edit"
                )


def check_order(site: Site) -> list[str]:
    """Report each unit that is listed before one that it is ordered after."""
    units = site.node.services
    if len(units) < 2:
        return []  # a large group can be slow to query
    managed = site.units.managed
    groups = {unit: _group(unit, managed) for unit in units}
    orders = {unit: {other for other in units if _is_after(unit, other, groups)} for unit in units}
    return [
        # Either unit may be the one to move, depending on needs that only the list expresses.
        f'{unit} or a part of it is ordered after {later}, which "services" lists later; list each unit '
        "after all that it needs; see: raftctl help order"
        for unit, later in itertools.combinations(units, 2)
        # Through their parts, groups can be ordered in a circle, which no list can follow.
        if later in orders[unit] and unit not in find_earlier(later, orders, through=units)
    ]


def _group(unit: str, managed: Statuses) -> Statuses:
    """Return `unit` and its parts by their real names, which are the ones that an order shows."""
    names = [unit]
    for name in names:  # grows as parts are found
        names += [part for part in managed[name].parts if part in managed and part not in names]
    return {managed[name].alias_of or name: managed[name] for name in names}


def _is_after(unit: str, other: str, groups: Mapping[str, Statuses]) -> bool:
    """Return True if `unit` or one of its parts is directly ordered after `other` or one of its parts."""
    # A unit in both groups, such as a socket's service, stops with whichever stops first.
    own = {name: status for name, status in groups[unit].items() if name not in groups[other]}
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
