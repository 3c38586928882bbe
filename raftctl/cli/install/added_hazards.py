"""Finds the hazards that a command, or a copy of the file, would add; see `preflight.hazards`."""

from __future__ import annotations

import os
from collections.abc import Sequence

from raftctl import actions, client
from raftctl.cli.commands import LONGEST_REPLY_S
from raftctl.config.loader import load, pick
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.schema import NodeConfig
from raftctl.preflight import hazards, rules
from raftctl.preflight.rules import Defect, DefectKind
from raftctl.preflight.site import Manager, Service, find_service
from raftctl.util.errors import RaftctlError, UsageError


def refuse(service: Service, findings: Sequence[Defect], outcome: str) -> None:
    """Raise `UsageError` if one of the `findings` is a new hazard. `outcome` ends the message."""
    for node in service.loaded.nodes:
        found = [each for each in findings if each.kind is DefectKind.HAZARD and each.node == node]
        rules.refuse(filter(_is_new_to_host, found), {DefectKind.HAZARD}, outcome)
        if found:
            added = hazards.select_added(found, _ask_baseline(service, node))
            rules.refuse(added, {DefectKind.HAZARD}, outcome)


def _is_new_to_host(hazard: Defect) -> bool:
    has_run_with = hazard.rule and hazard.rule.has_run_with
    return not has_run_with(hazard.node) if has_run_with else False


def find_added_by_copy(service: Service, found: Sequence[Defect]) -> list[Defect]:
    """Return those of the hazards `found` in a copy that it would add by replacing the installed file."""
    added = []
    for node in service.loaded.nodes:
        if own := [each for each in found if each.node == node]:
            installed, before = _load_installed(service, node)
            baseline = hazards.find_baseline(installed, before, node, has_run=hazards.has_cluster_run(node))
            added += hazards.select_added(own, baseline)
    return added


def _load_installed(service: Service, node: NodeConfig) -> tuple[Service, NodeConfig | None]:
    try:
        loaded = load(node.path, environ=os.environ, for_client=True, search_path=service.search_path)
        installed = pick(loaded, str(node.address) if loaded.is_cluster else None)
    except UsageError:
        # A new host takes on what the others run, and a broken file must be replaceable.
        return service, None
    return find_service(loaded), installed


def ask(daemon: client.Daemon) -> PendingChanges:
    """Return the pending changes with their hazards. Raises `RaftctlError`."""
    return daemon.call(actions.CHANGES, actions.ChangesRequest(with_hazards=True), LONGEST_REPLY_S)


def _ask_baseline(service: Service, node: NodeConfig) -> hazards.Baseline:
    """Return the baseline of a file that has been edited in place. Only the daemon has the previous one."""
    changes = _ask_daemon(node)
    if changes and changes.hazards is not None:
        return hazards.Baseline(changes.hazards)
    # The file is unedited, or the daemon is stopped or cannot say. The sandbox may be new as well.
    installed = find_service(service.loaded._replace(hardened=False))
    return hazards.find_baseline(
        service if installed.manager is Manager.NONE else installed,
        hazards.remove_additions(node, (changes and changes.additions) or AddedItems()),
        node,
        has_run=changes is not None or hazards.has_cluster_run(node),
    )


def _ask_daemon(node: NodeConfig) -> PendingChanges | None:
    if not hazards.has_host_run(node):
        return None
    try:
        daemon = client.find_all(client.Selection(node.path, str(node.address)))
        return ask(daemon[0]) if daemon else None
    except RaftctlError:
        return None  # it is not running, or cannot say; the members are asked instead
