"""Rules about units that run, or could start, without raftctl."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.config import installed_unit
from raftctl.config.schema import NodeConfig
from raftctl.failover.journal import peek_journal
from raftctl.failover.model import Resource
from raftctl.failover.units import Statuses
from raftctl.preflight.site import Site
from raftctl.resources import emergency
from raftctl.resources.systemd import guards
from raftctl.resources.systemd.systemctl import (
    disable_hint,
    find_aliased,
)
from raftctl.storage.datadir import read_journal
from raftctl.storage.datadir_origin import find_orphaned, has_data
from raftctl.util.errors import RaftctlError


def check_active(site: Site) -> Iterator[str]:
    for unit in _find_rogue(site):
        yield f"{unit} is active, but raftctl did not start it; run: {disable_hint(unit, now=True)}"


def check_enabled(site: Site) -> Iterator[str]:
    rogue = _find_rogue(site)
    for unit, state in _safe_to_disable(site).items():
        if state.starts_at_boot and unit not in rogue:
            yield f"{unit} is enabled at boot, but only raftctl should start it; run: {disable_hint(unit)}"


def check_triggers(site: Site) -> Iterator[str]:
    """Report the timers, sockets and the like that may now start a listed unit."""
    states = site.units.listed
    # Triggers that are stopped together with their unit are skipped: they start nothing.
    found = {
        trigger: unit
        for unit, state in states.items()
        for trigger in state.triggers
        if trigger not in states and trigger not in state.parts
    }
    for trigger, state in site.units.query(tuple(found)).items():
        if state.is_active or state.starts_at_boot:
            yield f"{trigger} may start {found[trigger]}, but only raftctl should; see: raftctl help sockets"


def _find_rogue(site: Site) -> list[str]:
    started = _started_resources(site.node)
    # In an emergency, the only copy runs here.
    if started is None or started or _is_emergency(site.node):
        return []
    return [unit for unit, state in _safe_to_disable(site).items() if state.is_active]


def _safe_to_disable(site: Site) -> Statuses:
    """Return the listed units, except those that would lose a name under which raftctl knows them."""
    states = site.units.listed
    # After an alias was replaced in the file, the unit may still be running under it.
    started = [each.name for each in _started_resources(site.node) or () if each.traits.is_systemd_unit]
    aliased = find_aliased(site.units.query([*states, *started]))
    return {unit: state for unit, state in states.items() if unit not in aliased}


def _started_resources(node: NodeConfig) -> list[Resource] | None:
    """Return the resources that the journal says raftctl has started on this host, or None if unknown."""
    try:
        return [
            each for path in _data_directories(node) for each in peek_journal(read_journal(path)).resources
        ]
    except (OSError, RaftctlError):
        return None  # the directory belongs to another user


def _is_emergency(node: NodeConfig) -> bool:
    """Return whether an emergency start, by the command or by hand, may be in effect on this host."""
    try:
        return guards.is_forced(node.service_name) or any(
            emergency.read(path).resources for path in _data_directories(node)
        )
    except (OSError, RaftctlError):
        return True  # unknown: the file is damaged, or the directory belongs to another user


def _data_directories(node: NodeConfig) -> tuple[str, ...]:
    # A node whose port or "dataDir" changed in the file uses its previous data directory until it stops.
    if has_data(node.data_dir):
        return (node.data_dir,)
    installed = installed_unit.data_dirs_of(installed_unit.unit_of(node.path, node.service_name))
    return (node.data_dir, *installed, *find_orphaned(node.data_dir, node.path, ()))
