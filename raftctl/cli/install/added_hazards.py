"""Finds the hazards that a command, or a copy of the file, would add; see `preflight.hazards`."""

from __future__ import annotations

import os
from collections.abc import Sequence

from raftctl import actions, client
from raftctl.config.installed_unit import data_dirs_of, find_unit
from raftctl.config.loader import load, pick
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.schema import NodeConfig
from raftctl.preflight import hazards, rules
from raftctl.preflight.rules import Defect, DefectKind
from raftctl.preflight.site import Manager, Service, find_service
from raftctl.storage.datadir_medium import is_in_memory
from raftctl.storage.datadir_origin import has_data
from raftctl.util.errors import RaftctlError, UsageError

# The daemon runs the rules, and a large group is slow to query.
_REQUEST_TIMEOUT_S = 120.0


def refuse(service: Service, findings: Sequence[Defect], outcome: str) -> None:
    """Raise `UsageError` if one of the `findings` is a new hazard. `outcome` ends the message."""
    for node in service.loaded.nodes:
        found = [each for each in findings if each.kind is DefectKind.HAZARD and each.node == node]
        # Unlike the other causes, this one is the host's own, so the cluster's history does not excuse it.
        in_memory = [each for each in found if each.key == "data-in-memory:"]
        if in_memory and not _has_run_in_memory(node):
            rules.refuse(in_memory, {DefectKind.HAZARD}, outcome)
        accepted = _find_accepted(service, node, _ask_daemon(node)) if found else None
        if accepted is not None:
            rules.refuse([each for each in found if each.key not in accepted], {DefectKind.HAZARD}, outcome)


def _has_run_in_memory(node: NodeConfig) -> bool:
    _, unit = find_unit(node.path)
    return any(map(is_in_memory, data_dirs_of(unit))) if unit else has_data(node.data_dir)


def find_added_by_copy(service: Service, found: Sequence[Defect]) -> list[Defect]:
    """Return those of the hazards `found` in a copy that it would add by replacing the installed file."""
    added = []
    for node in service.loaded.nodes:
        own = [each for each in found if each.node == node]
        accepted = _find_installed(service, node) if own and hazards.has_cluster_run(node) else ()
        added += [each for each in own if accepted is not None and each.key not in accepted]
    return added


def _find_installed(service: Service, node: NodeConfig) -> tuple[str, ...] | None:
    try:
        loaded = load(node.path, environ=os.environ, for_client=True, search_path=service.search_path)
        installed = pick(loaded, str(node.address) if loaded.is_cluster else None)
    except UsageError:
        return None  # a new host takes on what the others run, and a broken file must be replaceable
    return hazards.find_accepted(find_service(loaded), installed, node)


def ask(daemon: client.Daemon) -> PendingChanges:
    """Return the pending changes with their hazards. Raises `RaftctlError`."""
    return daemon.call(actions.CHANGES, actions.ChangesRequest(with_hazards=True), _REQUEST_TIMEOUT_S)


def _find_accepted(
    service: Service, node: NodeConfig, changes: PendingChanges | None
) -> tuple[str, ...] | None:
    """Return the keys of the hazards that the cluster already has. None: any of them may be."""
    if changes and changes.hazards is not None:
        return changes.hazards
    if changes is None and not hazards.has_cluster_run(node):
        return ()
    # The file is unedited, or the daemon is stopped or too old to say. The sandbox may be new as well.
    installed = find_service(service.loaded._replace(hardened=False))
    running = hazards.remove_additions(node, (changes and changes.additions) or AddedItems())
    return hazards.find_accepted(service if installed.manager is Manager.NONE else installed, running, node)


def _ask_daemon(node: NodeConfig) -> PendingChanges | None:
    if not hazards.has_host_run(node):
        return None
    try:
        daemon = client.find_all(client.Selection(node.path, str(node.address)))
        return ask(daemon[0]) if daemon else None
    except RaftctlError:
        return None  # it is not running, or cannot say; the members are asked instead
