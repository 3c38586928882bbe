"""Refuses the hazards that `svcinstall`, `svcrestart` or `apply` would add; see `preflight.hazards`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftctl import actions, client
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.schema import NodeConfig
from raftctl.preflight import hazards, rules
from raftctl.preflight.rules import Defect, DefectKind
from raftctl.preflight.site import Manager, Service, find_service
from raftctl.util.errors import RaftctlError

_REQUEST_TIMEOUT_S = 15.0


def refuse(
    service: Service,
    findings: Sequence[Defect],
    outcome: str,
    changes: Mapping[str, PendingChanges] | None = None,
) -> None:
    """Raise `UsageError` if a hazard among the `findings` for `service` is new. `outcome` ends the message.

    `changes` has the replies of the running nodes by address, if the caller has already asked them.
    """
    for node in service.loaded.nodes:
        found = [each for each in findings if each.kind is DefectKind.HAZARD and each.node == node]
        if not found:
            continue
        pending = _ask_daemon(node) if changes is None else changes.get(str(node.address))
        accepted = _find_accepted(service, node, pending)
        if accepted is not None:
            rules.refuse([each for each in found if each.key not in accepted], {DefectKind.HAZARD}, outcome)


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
        return daemon[0].call(actions.CHANGES, actions.Empty(), _REQUEST_TIMEOUT_S) if daemon else None
    except RaftctlError:
        return None  # it is not running, or cannot say; the members are asked instead
