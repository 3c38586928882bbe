"""Rules about the units that the hooks start and stop (P6.19)."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.config.schema import NodeConfig
from raftctl.failover.units.hook_scripts import HookUnits
from raftctl.preflight.site import Manager, Service, Site
from raftctl.resources.systemd import hook_units


def _read(service: Service, node: NodeConfig) -> HookUnits:
    """Only a service of root with one node can guard a unit."""
    can_guard = service.user in (None, "root") and service.manager is not Manager.USER
    return (hook_units.read(node) if can_guard and len(service.loaded.nodes) == 1 else None) or HookUnits()


def find_guarded(service: Service, node: NodeConfig) -> list[str]:
    return list(_read(service, node).names)


def check_doubts(site: Site) -> Iterator[str]:
    for unit, doubt in _read(site.service, site.node).doubts:
        yield (
            f'"events": the hooks may start and stop {unit or "a unit"}, but raftctl cannot keep it off '
            f"standbys, because {doubt.value}; see: raftctl help hook units"
        )
