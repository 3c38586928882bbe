"""`svcuninstall`: removes what `svcinstall` has written. All checks run before the first change."""

from __future__ import annotations

import argparse
import os
import shlex

from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.cli.install import dropin_files, extras, first_install, svcinstall
from raftctl.cli.install.systemd_host import (
    SystemdHost,
    call_systemctl,
    read_file,
    remove_file,
    run_systemctl,
)
from raftctl.client import Selection
from raftctl.config import builtin_agents
from raftctl.config.installed_unit import (
    data_dirs_of,
    origin_of,
    raftctl_command,
    read_units,
    split_origin,
)
from raftctl.failover.causes import describe
from raftctl.failover.journal import peek_journal
from raftctl.resources import emergency
from raftctl.resources.systemd import dropins, freezer
from raftctl.resources.systemd.systemctl import find_linked_file
from raftctl.storage.datadir import locked_directory, read_journal
from raftctl.storage.datadir_origin import find_orphaned
from raftctl.util.errors import NotAllowed, RaftctlError
from raftctl.util.exit_status import DONE, NO
from raftctl.util.fs import reason
from raftctl.util.installation import program

_EXIT_TIMEOUT_S = 5.0


def uninstall(options: argparse.Namespace, host: SystemdHost | None = None) -> int:
    """Stop, disable and remove the unit, keeping data and configuration. Return 1 if there is no unit.

    With --all, this applies to every unit that runs this program.
    """
    if options.all:
        reject_options(options, ["config", "node"], "svcuninstall --all", "it selects all installed services")
    host = host or svcinstall.this_host(options.user)
    if not options.dry_run:
        svcinstall.require_host(options, host)
    units = svcinstall.find_installed(host) if options.all else _find_own(options, host)
    if not units:
        if options.all:
            output.report(f"no service runs {shlex.join(program())}; nothing was removed")
        return NO
    if options.dry_run:
        for name in units:
            output.line(shlex.join([*host.systemctl, "disable", "--now", name]))
            managed = dropin_files.find_guarded(host, name.removesuffix(".service"))
            paths = [dropins.path_of(host.units, unit) for unit in managed]
            for unit in dropin_files.find_enabled(host, managed):
                output.line(shlex.join([*host.systemctl, "disable", unit]))
                if target := find_linked_file(host.units, unit):
                    output.line(shlex.join(["ln", "-s", target, os.path.join(host.units, unit)]))
            output.line(
                shlex.join(
                    [
                        "rm",
                        *(each for path in paths for each in (path, *(dropins.spare_of(path) or ()))),
                        *dropins.plan_pins(host.units, name.removesuffix(".service"), (), {}),
                        os.path.join(host.units, name),
                    ]
                )
            )
        output.line(shlex.join([*host.systemctl, "daemon-reload"]))
        return DONE
    if not options.force:
        _refuse_unmanaged(units)
        _refuse_frozen(host, units)
    if not os.access(host.units, os.W_OK):
        raise NotAllowed(f"{host.units} is not writable", hint="nothing was stopped or removed")
    for name, text in units.items():
        if not options.force:
            _stop_resources(host, name, text)
        _uninstall(host, name)
        for path in _find_data(text):
            first_install.forget(path)
        if not host.for_user and (layout := builtin_agents.find_prepared(name.removesuffix(".service"))):
            output.report(f"{layout.TITLE} stays read-only; to end that, see: raftctl help uninstall")
    if host.share and not read_units(host.units):
        extras.remove(host, host.share)
    output.report(
        "data and configuration were kept; if this node is leaving its cluster permanently, run "
        "on another host: raftctl remove NAME"
    )
    output.report(
        "until it is removed, a voter counts as down; if the others now lack a quorum, their resources stop "
        "and remove fails: then repeat svcinstall here with its original options and --now, and run remove "
        "before svcuninstall"
    )
    return DONE


def _find_own(options: argparse.Namespace, host: SystemdHost) -> dict[str, str]:
    """Return file name → text for this configuration's unit, if any. A foreign one raises `NotAllowed`."""
    unit = svcinstall.render_offline(Selection(options.config, options.node), host)
    path = os.path.join(host.units, unit.file_name)
    before = read_file(path)
    if before is None:
        output.report(f"{path}: no such unit; nothing to remove")
        return {}
    why = svcinstall.why_foreign(before, unit)
    if why and not options.force:
        raise NotAllowed(f"{path}: {why}", hint="not removed (use --force to remove it)")
    return {unit.file_name: before}


def _find_data(text: str) -> list[str]:
    """Return the directories in which the installed unit `text` may have its data."""
    config, _ = split_origin(origin_of(text))
    directories = data_dirs_of(text)
    # The data may have been moved to the directory of a new port since the installation.
    return [*directories, *(path for each in directories for path in find_orphaned(each, config, ()))]


def _refuse_unmanaged(units: dict[str, str]) -> None:
    """Raise `NotAllowed` if resources would outlive their service, because of a pause or an emergency."""
    for name, text in units.items():
        directories = _find_data(text)
        if any(emergency.read(path).is_declared for path in directories):
            config, _ = split_origin(origin_of(text))
            raise NotAllowed(
                f"{name}: an emergency start is in effect, so the resources on this host would keep running",
                hint=f"not removed; first run: {raftctl_command(config)} emergency stop",
            )
        journals = [peek_journal(read_journal(path, of_any_user=True)) for path in directories]
        if any(journal.pause and journal.resources for journal in journals):
            raise NotAllowed(
                f"{name}: the cluster is paused, so the resources on this host would keep running",
                hint="not removed; first run raftctl resume, or use --force",
            )


def _refuse_frozen(host: SystemdHost, units: dict[str, str]) -> None:
    """Raise `NotAllowed` if a listed unit is frozen in its stop, because stopping raftctl would kill it."""
    for name in units:
        for unit in dropin_files.find_guarded(host, name.removesuffix(".service")):
            cgroup = call_systemctl(host, ["show", "--property=ControlGroup", "--value", "--", unit]).stdout
            if cgroup.strip() and freezer.find_frozen(cgroup.strip()):
                raise NotAllowed(
                    f"{name}: {unit} is frozen in its stop, and would lose what it has not saved",
                    hint="not removed; to let it finish, see: raftctl help outage; or use --force",
                )


def _stop_resources(host: SystemdHost, name: str, text: str) -> None:
    """Stop the service. If a resource does not stop, restore the service, and raise `NotAllowed`."""
    was_running = call_systemctl(host, ["is-active", name]).returncode == 0
    run_systemctl(host, ["stop", name])  # succeeds however the service ends
    for path in _find_data(text):
        journal = peek_journal(read_journal(path, of_any_user=True))
        left = [each.name for each in journal.resources if not each.traits.expires_with_lease]
        if not (journal.stop_error or left) or not (was_running or _has_run_since_boot(path)):
            continue
        why = (
            describe(journal.stop_error) if journal.stop_error else f"{', '.join(left)} may still be running"
        )
        start = ["start", name]
        if was_running:
            run_systemctl(host, start)  # only this host's raftctl can retry the stop, and report its success
        retry = "" if was_running else f"run {shlex.join([*host.systemctl, *start])}, "
        raise NotAllowed(f"{name}: {why}", hint=f"not removed; fix that, {retry}and repeat this command")


def _has_run_since_boot(data_dir: str) -> bool:
    try:
        with locked_directory(data_dir, deadline_s=_EXIT_TIMEOUT_S) as last:
            return last.has_exited
    except FileNotFoundError:
        return False
    except OSError as error:
        raise RaftctlError(f"{data_dir}: {reason(error)}") from None


def _uninstall(host: SystemdHost, name: str) -> None:
    run_systemctl(host, ["disable", "--now", name])
    dropin_files.release_units(host, name.removesuffix(".service"))
    for path in host.files_of(name):
        remove_file(path)
    run_systemctl(host, ["daemon-reload"])
    # Otherwise a failed service stays in `systemctl list-units`. This fails if there is nothing to reset.
    call_systemctl(host, ["reset-failed", name])
    svcinstall.sync(host)
    output.report(f"{os.path.join(host.units, name)}: stopped and removed")
