"""The checks that an edit must pass before a reload, which stops the old resources before it starts new ones.

The supervisor runs them on every reload, and `apply` also before its first change. They cover only what has
changed: an interface that is down must not block an unrelated edit. Everything here may block.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Sequence
from typing import NamedTuple

from raftctl.config import installed_unit, locate
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.reloading import compare
from raftctl.config.schema import NodeConfig
from raftctl.net.endpoints import read_second_routes, second_routes
from raftctl.net.probe import probe
from raftctl.preflight import hazards, order_check, rules
from raftctl.preflight.rules import Defect, DefectKind
from raftctl.preflight.site import Service, make_site
from raftctl.raft.quorum import is_quorum
from raftctl.resources.systemd import dropins, guards
from raftctl.storage.side_files import read_peers
from raftctl.util import progress
from raftctl.util.addresses import abbreviate, parse
from raftctl.util.errors import UsageError
from raftctl.util.quantities import SECOND

_PROBE_S = 3.0


class EditedNode(NamedTuple):
    """A running node's new `config`. `voters` are the addresses of all voters, or () if it has no quorum."""

    config: NodeConfig
    changes: PendingChanges
    voters: tuple[str, ...]

    @property
    def additions(self) -> AddedItems:
        """What to check."""
        return self.changes.additions or AddedItems()


def require_usable(service: Service, nodes: Sequence[EditedNode]) -> None:
    """Raise `UsageError` if one of the `nodes` of a daemon could not use a new unit, VIP, script or key."""
    for node in nodes:
        kinds = _stopping_kinds(node)
        found = rules.examine(
            service, [node.config], {*kinds, DefectKind.SCRIPT_OUTSIDE_PATH}, only=node.additions
        )
        rules.refuse(found, kinds)
        rules.refuse_missing_interpreters(found)
        why = next(order_check.check_added_sockets(make_site(service, node.config, node.additions)), "")
        why = why or _why_quorum_is_lost(node, [each.config for each in nodes])
        why = why or _why_second_network_is_needed(node)
        if why:
            raise UsageError(f"{node.config.path}: {why}")


def require_no_new_hazard(service: Service, running: NodeConfig, edited: NodeConfig) -> None:
    """Raise `UsageError` if a reload of `edited` would add a hazard. `apply` has its own check.

    These rules also read the scripts that the edit keeps. One that hangs must not block the edit, so this
    then returns, and leaves any hazard to `status`.
    """
    added: list[Defect] = []
    work = progress.ThreadProgress()
    find = functools.partial(hazards.find_added, service, running, edited)
    thread = threading.Thread(target=lambda: added.extend(work.run(find)), name="hazards", daemon=True)
    thread.start()
    while thread.is_alive():
        if why := work.poll():
            logging.getLogger().warning("reloading without the check for an unsafe setup, which %s", why)
            return
        with progress.bounded_wait():
            thread.join(progress.POLL_NS / SECOND)
    # The remedy may be in the file already, in a key that a reload leaves alone.
    outcome = "if the file already has the remedy, run: raftctl apply" if compare(running, edited)[1] else ""
    rules.refuse(added, {DefectKind.HAZARD}, outcome)


def require_dropins(node: EditedNode) -> None:
    """Raise `RaftctlError` if an added unit would run unguarded (P6.7). `apply` writes the files instead."""
    config = node.config
    name = config.service_name
    # The flag's directory outlives the service, so it alone does not prove that there is one.
    if not (node.additions.units and guards.is_in_use(name) and installed_unit.unit_of(config.path, name)):
        return
    installed = dropins.read_installed(locate.SYSTEM_UNITS, name)
    for unit in dropins.find_wanted(name, node.additions.units, tuple(installed)):
        if unit not in installed:
            raise UsageError(
                f'{config.path}: "services": {unit} has no drop-in to keep it from starting on a standby; '
                f"run: {installed_unit.raftctl_command(config.path)} apply"
            )


def _stopping_kinds(node: EditedNode) -> set[DefectKind]:
    kinds = {DefectKind.VIP_UNUSABLE, DefectKind.SCRIPT_UNTRUSTED, DefectKind.SCRIPT_UNUSABLE}
    if node.additions.units:
        kinds |= {DefectKind.UNITS_NOT_ALLOWED, DefectKind.UNIT_UNAVAILABLE, DefectKind.SOCKET_LATE}
    # A listed target may still start a unit that was removed from the list.
    if "services" in node.changes.reload:
        kinds.add(DefectKind.UNIT_UNGUARDED)
    if "secondNetwork" in node.changes.reload:
        kinds.add(DefectKind.SUBNET_UNUSABLE)
    # A host that had only VIPs has not needed its device so far.
    may_need_device = node.additions.units or "events" in node.changes.reload
    if may_need_device and "watchdog" not in node.changes.restart:
        kinds.add(DefectKind.WATCHDOG_UNUSABLE)
    return kinds


def _why_quorum_is_lost(node: EditedNode, together: Sequence[NodeConfig]) -> str:
    """Try the new keys on the voters. The nodes `together`, which include this one, change theirs at once."""
    secrets = node.config.secrets
    if not (node.changes.reloads_secret and secrets and node.voters):
        return ""
    local = {str(each.address): each.secrets for each in together}
    remote = [parse(voter) for voter in node.voters if voter not in local]
    results = probe(remote, node.config.address, secrets, _PROBE_S, read_second_routes(node.config))
    reached = [address for address, result in results.items() if result.hello]
    reached += [address for address, keys in local.items() if secrets[0] in keys and keys[0] in secrets]
    if is_quorum(reached, node.voters):
        return ""
    lost = ", ".join(abbreviate(voter) for voter in node.voters if voter not in reached)
    return (
        f'"secretFile": this host would lose its quorum, because it cannot connect to {lost} with the new '
        "secret; restore the previous file, then see: raftctl help rotate"
    )


def _why_second_network_is_needed(node: EditedNode) -> str:
    """Refuse to leave a subnet while that is the only way to a voter."""
    config = node.config
    if "secondNetwork" not in node.changes.reload:
        return ""
    routes = second_routes(read_peers(config.data_dir))
    voters = [parse(voter) for voter in node.voters if voter in routes]
    first = probe(voters, config.address, config.secrets, _PROBE_S / 2)
    missing = [parse(voter) for voter, result in first.items() if not result.hello]
    either = probe(missing, config.address, config.secrets, _PROBE_S / 2, routes)
    names = ", ".join(abbreviate(voter) for voter, result in either.items() if result.hello)
    return names and (
        f'"secondNetwork": this host reaches {names} only on the current second network; repair the first '
        "network before you change this key"
    )
