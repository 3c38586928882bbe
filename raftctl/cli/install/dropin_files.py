"""Writes and removes the drop-ins of the units in `services` (P6.7) and of the hook units (P6.19).

`raftctl.resources.systemd.dropins` decides which there should be, and what they say.

A running daemon does not let a unit start that it has not loaded, and does not notice that the unit is down.
New drop-ins are therefore written only just before the reload or restart that loads their units.
"""

from __future__ import annotations

import fnmatch
import os
from collections.abc import Sequence

from raftctl import actions, client, ipc
from raftctl.cli import output
from raftctl.cli.commands import LONGEST_REPLY_S
from raftctl.cli.install import unit_file
from raftctl.cli.install.systemd_host import (
    SystemdHost,
    call_systemctl,
    failure_as_warning,
    read_file,
    remove_file,
    run_command,
    run_systemctl,
    write_file,
)
from raftctl.config.installed_unit import data_dirs_of, origin_of, read_unit, split_origin
from raftctl.config.loader import pick
from raftctl.config.pending import PendingChanges
from raftctl.config.running import require_same_file
from raftctl.config.schema import Config, NodeConfig
from raftctl.failover.journal import peek_journal
from raftctl.preflight import disk_check
from raftctl.resources.systemd import dropins, guards, hook_units
from raftctl.resources.systemd.systemctl import find_linked_file
from raftctl.storage.datadir import read_journal
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import make_parents

# These decide which units a daemon manages; a witness has none.
_UNIT_KEYS = frozenset({"services", "priority", "witness"})


def find_pending(host: SystemdHost, loaded: Config, node: str | None) -> PendingChanges | None:
    """Return what a running daemon has yet to load from the file, or None if it cannot say."""
    installed = data_dirs_of(read_unit(os.path.join(host.units, f"{loaded.service_name}.service")))
    if not any(map(ipc.has_supervisor, (*installed, *(each.data_dir for each in loaded.nodes)))):
        return PendingChanges()
    try:
        daemon = client.find_all(client.Selection(loaded.path, node))[0]
        require_same_file(loaded.path, daemon.data_dirs)
        return daemon.call(actions.CHANGES, actions.ChangesRequest(), LONGEST_REPLY_S)
    except RaftctlError:
        # Only a preview runs without privileges.
        return None if host.is_root or host.for_user else PendingChanges()


def may_change_units(pending: PendingChanges | None) -> bool:
    """Return True if the daemon may manage other units than the file lists."""
    return pending is None or not _UNIT_KEYS.isdisjoint((*pending.reload, *pending.restart))


def find_new_units(host: SystemdHost, node: NodeConfig) -> list[str]:
    """Return the units in `services` that have no drop-in yet."""
    installed = dropins.read_installed(host.units, node.service_name)
    return [unit for unit in node.services if unit not in installed]


def sync_dropins(host: SystemdHost, loaded: Config) -> None:
    """Make the drop-ins of the installed service match `services`; raise `RaftctlError`."""
    text = read_file(os.path.join(host.units, f"{loaded.service_name}.service")) or ""
    is_own = split_origin(origin_of(text))[0] == loaded.path
    changes = plan_dropins(host, loaded, text) if is_own else {}
    allow_in_pause(loaded)
    update_dropins(host, changes)
    report_dropins(changes)


def allow_in_pause(loaded: Config) -> None:
    """Keep a first unit startable on the active host of a pause, whose daemon takes it over only later."""
    node = loaded.nodes[0]
    journal = peek_journal(read_journal(node.data_dir))
    flag = guards.StartFlag(loaded.service_name)
    is_active = journal.pause and journal.intact and not journal.stop_error
    if is_active and node.services and not flag.is_allowed and (error := flag.allow(node.services[0])):
        raise RaftctlError(error)


def update_dropins(host: SystemdHost, changes: dict[str, str]) -> None:
    """Carry out the result of `plan_dropins`, and have systemd load it. Raises `RaftctlError`."""
    if changes:
        change_dropins(changes)
        run_systemctl(host, ["daemon-reload"])


def plan_dropins(
    host: SystemdHost,
    loaded: Config,
    unit_text: str,
    running: Sequence[str] | None = None,
) -> dict[str, str]:
    """Return the changes that the service of `unit_text` needs: path → new text, or "" to remove it.

    A unit that is no longer in `services` keeps its drop-in while it may be `running` (P6.7). By default, the
    journal says which those are.
    """
    installed = dropins.read_installed(host.units, loaded.service_name)
    for_hooks = dropins.read_installed(host.units, loaded.service_name, for_hooks=True)
    services: Sequence[str] = ()
    node = None
    if unit_file.supports_dropins(unit_text, loaded.service_name):
        _, address = split_origin(origin_of(unit_text))
        node = pick(loaded, address) if address else loaded.nodes[0]
        if running is None:
            journal = peek_journal(read_journal(node.data_dir))
            running = [
                each.name
                for each in journal.resources
                if each.traits.is_systemd_unit and each.name not in journal.follower.units
            ]
        services = (*node.services, *(unit for unit in running if unit not in node.services))
    with failure_as_warning():
        managed = dropins.find_managed(loaded.service_name, services, tuple(installed))
        wanted = {
            **(dropins.render_for_hooks(node, hook_units.read(node), for_hooks) if node else {}),
            **dropins.render_all(loaded.service_name, managed),
        }
        present = {**for_hooks, **installed}
        return {
            **dropins.plan_disabling(host.units, services, managed, tuple(installed)),
            **dropins.plan_pins(host.units, loaded.service_name, services, managed),
            **{
                dropins.path_of(host.units, unit): wanted.get(unit, "")
                for unit in {**wanted, **present}
                if wanted.get(unit) != present.get(unit)
            },
        }
    return {}


def change_dropins(changes: dict[str, str]) -> None:
    """Carry out the result of `plan_dropins`, also for the spares. Raises `RaftctlError`."""
    for path, text in changes.items():
        if spare := dropins.spare_of(path):
            _change_spare(*spare, text)
        _change(path, text)


def _change_spare(path: str, link: str, text: str) -> None:
    if not text and os.path.islink(link):
        _change(link, "")
    _change(path, text)
    # A portable service has a directory of its own there, and goes without a spare.
    if text and not os.path.lexists(link):
        try:
            make_parents(link)
            os.symlink(os.path.dirname(path), link)  # systemd 252 ignores a relative link
        except OSError as error:
            raise output.not_written(link, error) from None


def _change(path: str, text: str) -> None:
    if text:
        write_file(path, text.encode())
        return
    directory, name = os.path.split(path)
    if fnmatch.fnmatch(path, f"{dropins.INIT_LINKS}*"):
        # update-rc.d(8) can enable a script again only if its link has become one that stops it.
        run_command(["mv", "-T", path, os.path.join(directory, f"K{name[1:]}")])
    remove_file(path)
    if os.path.isdir(directory) and not (os.path.islink(directory) or os.listdir(directory)):
        os.rmdir(directory)


def report_dropins(changes: dict[str, str]) -> None:
    for path, text in changes.items():
        if text:
            output.report(f"{path}: written", output.BY_HAND)
        else:
            output.report(f"{path}: removed")


def find_guarded(host: SystemdHost, service_name: str) -> list[str]:
    """Return the units that have a drop-in, for `services` or for the hooks."""
    kinds = (dropins.read_installed(host.units, service_name, for_hooks=each) for each in (False, True))
    return [unit for installed in kinds for unit in installed]


def release_units(host: SystemdHost, service_name: str) -> None:
    """Disable the managed units, so that they do not start on every host at boot, and remove the drop-ins."""
    units = find_guarded(host, service_name)
    for unit in find_enabled(host, units):
        _disable(host, unit)
        output.report(f"{unit}: disabled, so that it does not start on every host at boot")
    removals = {}
    with failure_as_warning():
        removals.update(dropins.plan_disabling(host.units, (), {}, units))
    with failure_as_warning():
        for hazard in disk_check.find_fstab_hazards(units):
            output.report(f"warning: {hazard.text}")
    removals.update({dropins.path_of(host.units, unit): "" for unit in units})
    removals.update(dropins.plan_pins(host.units, service_name, (), {}))
    change_dropins(removals)
    report_dropins(removals)
    if units:
        remove_file(guards.flag_path(service_name))
        output.report(
            f"left disabled: {', '.join(units)}; once raftctl is uninstalled on all hosts, enable and start "
            "what you still need, on one host only; see: raftctl help uninstall"
        )


def _disable(host: SystemdHost, unit: str) -> None:
    """Disable `unit` and those in its Also=, but keep the links to their unit files."""
    targets = {name: find_linked_file(host.units, name) for name in os.listdir(host.units)}
    try:
        run_systemctl(host, ["disable", unit])
    finally:
        for name, target in targets.items():
            path = os.path.join(host.units, name)
            if target and not os.path.lexists(path):
                run_command(["ln", "-s", target, path])


def find_enabled(host: SystemdHost, units: Sequence[str]) -> list[str]:
    return [unit for unit in units if call_systemctl(host, ["is-enabled", unit]).stdout.strip() == "enabled"]
