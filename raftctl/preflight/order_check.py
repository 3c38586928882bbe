"""Rules about the order of the units in "services"."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from raftctl.failover.units import order
from raftctl.preflight.site import Hazard, Site
from raftctl.resources.settings import configured_resources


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


def check_order(site: Site) -> Iterator[Hazard]:
    """Report each unit that would still start before one that it is ordered after."""
    if len(site.node.services) < 2:
        return  # a large group can be slow to query
    pairs = order.find(site.node.services, site.units.managed)
    for unit, later in itertools.combinations(order.sort(configured_resources(site.node), pairs), 2):
        if (unit.name, later.name) in pairs:
            # Either unit may be the one to move, depending on needs that only the list expresses.
            yield Hazard(
                f"{unit.name} {later.name}",
                f'{unit.name} or a part of it is ordered after {later.name}, which "services" lists later, '
                "with others in between",
                "list each unit after all that it needs; see: raftctl help order",
            )
