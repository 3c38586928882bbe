"""Decides when a hazard is refused: a setup that can lose data or run two copies, or a misread file.

A hazard is refused where someone is at the keyboard and adds it: in a first installation, and in an edit. A
site that already runs with it must stay up and repairable. So the daemon starts regardless, other edits
apply, and a host can be replaced or added. `status` reports the hazard (`supervisor/hazard_watch.py`).

An edit adds a hazard if the new configuration has one whose key the running configuration lacks. Both are
examined now, so a change to a unit or to fstab never counts against an edit of the file.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from raftctl.config import installed_unit
from raftctl.config.pending import AddedItems
from raftctl.config.reloading import compare, update
from raftctl.config.schema import NodeConfig
from raftctl.net.endpoints import read_second_routes
from raftctl.net.probe import probe
from raftctl.preflight import rules
from raftctl.preflight.rules import Defect, DefectKind
from raftctl.preflight.site import Service, make_site
from raftctl.preflight.unit_view import UnitQueryError
from raftctl.storage.datadir_origin import has_data

_PROBE_S = 3.0
# No hazard depends on these keys, so their edits need not wait for systemd.
_HARMLESS_KEYS = frozenset({"logLevel", "secretFile"})


def find_hazards(service: Service, node: NodeConfig, edited: NodeConfig | None = None) -> list[Defect] | None:
    """Return the hazards of `node`, or None if systemd does not answer.

    Scripts that `edited` drops are not read, because the edit may move them off a hung file system.
    """
    site = make_site(service, node)
    commands = [script.argv for _, script in (edited or node).scripts]
    kept = tuple(index for index, (_, script) in enumerate(node.scripts) if script.argv in commands)
    site = site._replace(items=site.items._replace(scripts=kept))
    try:
        site.units.query(node.services)
    except UnitQueryError:
        return None
    # One unrelated unit that cannot be queried must not hide the findings of the other rules.
    found = [each for rule in rules.RULES if rule.kind is DefectKind.HAZARD for each in rules.run(rule, site)]
    return [each for each in found if each.kind is DefectKind.HAZARD]


class Baseline(NamedTuple):
    """The `keys` of the hazards that a site has before a change. Unless that `is_known`, it may have any."""

    keys: tuple[str, ...] = ()
    is_known: bool = True


def find_baseline(
    service: Service, running: NodeConfig | None, edited: NodeConfig, *, has_run: bool = True
) -> Baseline:
    """Return what the change to `edited` is compared with.

    `running` is the node before it, or None if that cannot be read. `has_run`: see `has_cluster_run`.
    """
    if not has_run:
        return Baseline()
    if running is None:
        return Baseline(is_known=False)
    # A witness that becomes a server is like a host that joins: it takes on what the others run.
    found = find_hazards(service, running if running.priority else edited, edited)
    return Baseline(tuple(each.key for each in found or ()), is_known=found is not None)


def select_added(found: Iterable[Defect], baseline: Baseline) -> list[Defect]:
    """Return those of the hazards `found` that are certainly new."""
    return [each for each in found if baseline.is_known and each.key not in baseline.keys]


def find_added(service: Service, running: NodeConfig, edited: NodeConfig) -> list[Defect]:
    """Return the hazards that a reload of `edited` would add. A key that needs a restart keeps its value."""
    if is_harmless(compare(running, edited)[0]):
        return []
    reloaded = update(running, edited)
    found = find_hazards(service, reloaded)
    return select_added(found, find_baseline(service, running, reloaded)) if found else []


def remove_additions(node: NodeConfig, additions: AddedItems) -> NodeConfig:
    """Return as much of the running configuration as a client can tell from the edited `node`."""
    return node._replace(
        services=tuple(unit for unit in node.services if unit not in additions.units),
        virtual_addresses=tuple(vip for vip in node.virtual_addresses if vip.address not in additions.vips),
    )


def is_harmless(keys: Collection[str]) -> bool:
    """Return True if an edit of only these `keys` cannot add a hazard."""
    return _HARMLESS_KEYS.issuperset(keys)


def has_host_run(node: NodeConfig) -> bool:
    """Return True if `node` has ever been started on this host."""
    # The default data directory depends on the user, so the caller's may not be the service's.
    installed = installed_unit.data_dirs_of(installed_unit.unit_of(node.path, node.service_name))
    return any(map(has_data, (node.data_dir, *installed)))


def has_cluster_run(node: NodeConfig) -> bool:
    """Return True if the cluster of `node` has, or may have, had a takeover record. Blocks for 3 s at most.

    False means a first installation: each member that is up knows of no record, and this host has either
    never run or is among them.
    """
    has_run = has_host_run(node)
    asked = [*node.listed_peers, node.address] if has_run else node.listed_peers
    results = probe(asked, node.address, node.secrets, _PROBE_S, read_second_routes(node))
    if has_run and results[str(node.address)].hello is None:
        return True
    if any(result.is_up and not result.hello for result in results.values()):
        return True  # a member runs but cannot say, as when this host has the wrong secret
    hellos = [result.hello for result in results.values() if result.hello]
    return any(hello.cluster_id and not hello.never_ran for hello in hellos)
