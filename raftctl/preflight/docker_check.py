"""Rules about units that start Docker containers, which belong to Docker's daemon and not to the unit."""

from __future__ import annotations

import re
from collections.abc import Iterator

from raftctl.preflight.site import Hazard, Site
from raftctl.resources.systemd.systemctl import find_starts
from raftctl.util.quantities import SECOND

_DOCKER_STOP_NS = 10 * SECOND  # the default timeout of docker-stop(1)
_DOCKER_UNITS = frozenset({"docker.service", "docker.socket"})
# A command that starts a container, on its own or as the first one of `sh -c`. Options of Compose may precede
# its verb. Those of docker itself may select another host, so they do not match.
_STARTS_CONTAINER = re.compile(
    r"argv\[]=((\S*/)?(env|(ba|da)?sh -c( exec)?) )?(\S*/)?docker"
    r"(( container)? (run|start)|[ -]compose( -\S+( [^-\s]\S*)?)* (up|start|run)) "
)


def check_containers(site: Site) -> Iterator[Hazard]:
    for unit in _find_starters(site):
        yield Hazard(
            unit,
            f"{unit} starts Docker containers, which raftctl can neither see nor kill, so they can run on "
            "two hosts",
            'use the recipe, with its "monitor" and "takeover delay"; see: raftctl help compose',
        )


def check_dependents(site: Site) -> Iterator[str]:
    """Report the units that may start containers through a script, or may only use Docker's socket."""
    if _has_recipe_keys(site):
        return
    units = [unit for unit, state in site.units.listed.items() if _DOCKER_UNITS.intersection(state.pulls_in)]
    starters = _find_starters(site) if units else ()
    for unit in units:
        if unit not in starters:
            yield (
                f"{unit} depends on Docker; if it starts containers, raftctl can neither see nor kill them, "
                "so they need the recipe; see: raftctl help compose"
            )


def _has_recipe_keys(site: Site) -> bool:
    return bool(site.node.monitors) and site.node.takeover_delay_ns > _DOCKER_STOP_NS


def _find_starters(site: Site) -> list[str]:
    """Return the managed services whose ExecStart= evidently starts a container, without the recipe."""
    if _has_recipe_keys(site):
        return []
    managed = site.units.managed
    # The job of a timer exits by itself, and no monitor could watch it.
    services = [
        unit
        for unit, state in managed.items()
        if unit.endswith(".service") and (state.type != "oneshot" or state.remains_after_exit)
    ]
    # Without Docker's daemon, the command `docker` is Podman's or a client of another host.
    if not services or site.units.query(["docker.service"])["docker.service"].load != "loaded":
        return []
    return [unit for unit, text in find_starts(services).items() if _STARTS_CONTAINER.search(text)]
