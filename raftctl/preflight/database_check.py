"""Rules about the "replication" key."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

from raftctl.config.schema import NodeConfig, Replication
from raftctl.failover.database.rules import Verb, parse_position
from raftctl.failover.database.scheduler import VerbRun
from raftctl.failover.notify.events import Facts
from raftctl.preflight import hook_check
from raftctl.preflight.site import Hazard, Manager, Site
from raftctl.resources.database import builtin
from raftctl.resources.database.driver import prepare_verb
from raftctl.resources.process import resolve
from raftctl.resources.systemd import dropins
from raftctl.util import cgroups
from raftctl.util.errors import RaftctlError
from raftctl.util.progress import bounded_wait
from raftctl.util.quantities import SECOND


def check_service(site: Site) -> Iterator[str]:
    service = site.service
    if site.node.replication is None:
        return
    if service.user not in (None, "root") or service.manager is Manager.USER:
        yield (
            '"replication": systemd can demote the database of a frozen raftctl only for a system service '
            'that runs as root; install it without "user", --run-as and --user'
        )
    elif service.is_hardened:
        yield (
            '"replication": the sandbox would keep the agent from becoming the database\'s user, and from '
            'saving its data; install the service without "hardened" and --hardened'
        )


def check_builtin(site: Site) -> Iterator[str]:
    """Report why this host's database cannot be prepared, or its files cannot be updated."""
    replication = site.node.replication
    if not (replication and replication.is_builtin and site.service.is_root):
        return
    try:
        plan = builtin.examine(site.node)
    except RaftctlError as error:
        yield f'"replication": {error}'
        return
    if not plan.is_prepared and (hazard := _find_standby_stop(site, plan.unit)):
        yield hazard.text


def _find_standby_stop(site: Site, unit: str) -> Hazard | None:
    """Return what would keep the database's `unit` from running on a standby."""
    effect = f'{unit}, the database of "replication", so no replica could run'
    if unit in site.units.managed:
        hint = 'remove it, or the unit that it is a part of, from "services"'
        return Hazard("listed", f'"services" manages {effect}', hint)
    node = site.node
    readable = [node.scripts[index] for index in site.items.scripts]
    events = tuple(each for each in node.events if each in readable)
    guarded = hook_check.find_guarded(site.service, node._replace(events=events))
    if unit in dropins.find_managed(node.service_name, guarded, lookup=site.units.query):
        return Hazard("hooks", f"the hooks start and stop {effect}", "remove those commands from the hooks")
    return None


def check_unit(site: Site) -> Iterator[Hazard]:
    """Report a database whose unit raftctl would stop, or a reboot would stop before the switchover."""
    node = site.node
    if not (node.replication and site.service.is_root):
        return
    unit = _find_unit(node, node.replication)
    own = f"{node.service_name}.service"
    if unit in ("", own):
        return
    if hazard := _find_standby_stop(site, unit):
        yield hazard
        return
    later = site.units.query([unit])[unit].before
    # Debian orders a PostgreSQL cluster before postgresql.service, which may have the line instead.
    between = [each for each in later if each.endswith(".service") and own not in later]
    if own not in later and not any(own in each.before for each in site.units.query(between).values()):
        yield Hazard(
            "order",
            f"a reboot can stop {unit} before its last writes have reached a replica",
            f"add Before={own} to the [Unit] section with: systemctl edit {unit}",
        )


def _find_unit(node: NodeConfig, replication: Replication) -> str:
    """Return the system service of the process that `position` names, or "" if there is no evidence."""
    if layout := node.agent_layout:
        prepared = layout.read_site()
        return prepared.unit if prepared else ""
    script, environment, _ = prepare_verb(node, replication.agent, Facts(), VerbRun(Verb.POSITION))
    argv = resolve(script.argv).argv
    if not argv:
        return ""  # the rule about scripts says why
    try:
        with bounded_wait():
            done = subprocess.run(
                argv,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=script.timeout_ns / SECOND,
                check=False,
            )
        _, pid = parse_position(os.fsdecode(done.stdout).strip().rpartition("\n")[2])
        return cgroups.find_system_unit(pid) if pid else ""
    except (OSError, subprocess.TimeoutExpired):
        return ""  # `status` reports a database that does not answer
