"""Checks the files of a deployment on this host, and finds what they would change. Changes nothing.

The files are staged in a directory that looks as /etc/raftctl will: whatever else is there appears as a
symbolic link. The checks are those of `svcinstall` and `apply`, which run again when the files are in place.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from raftctl import actions
from raftctl.cli.commands import LONGEST_REPLY_S
from raftctl.cli.deploy import bootstrap, comparison, host_state, host_upgrade, reverts
from raftctl.cli.deploy.comparison import CurrentHost, WantedFiles, WantedSettings
from raftctl.cli.deploy.directory import ETC, is_private
from raftctl.cli.deploy.host_state import HostProgram
from raftctl.cli.deploy.messages import CONFIG, HostChange, SiteFile, Stage
from raftctl.cli.install import (
    added_hazards,
    apply,
    database_settings,
    database_setup,
    old_releases,
    svcinstall,
)
from raftctl.cli.install.systemd_host import BOOTED, SystemdHost, call_systemctl
from raftctl.cli.install.unit_file import Overrides
from raftctl.config import installed_unit
from raftctl.config.json_file import read_object
from raftctl.config.loader import load
from raftctl.config.locate import DEFAULT_CONFIG
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.reloading import find_changes
from raftctl.config.schema import Config, NodeConfig
from raftctl.failover.model import ChangeState
from raftctl.net.protocol import CommandError
from raftctl.observe.report import StatusReply
from raftctl.preflight import reload_check, rules
from raftctl.preflight.rules import DefectKind
from raftctl.preflight.site import service_search_path
from raftctl.resources.database import builtin
from raftctl.storage.datadir import format_level_problem
from raftctl.util.errors import UsageError, not_none
from raftctl.util.fs import make_parents
from raftctl.util.installation import single_file
from raftctl.version import __version__

SYSTEMD = SystemdHost(is_root=True)
_STAGED = "/etc/.raftctl-staged"


class StagedFiles(NamedTuple):
    """What the steps need to know. `loaded` is the configuration among `files`, as it will be in place."""

    deployment: str  # "" in a rollback
    files: dict[str, SiteFile]
    secret_name: str
    loaded: Config
    program: HostProgram
    change: HostChange
    added_units: tuple[str, ...]
    edited_probes: tuple[str, ...]  # "check" or "monitor", if a script of theirs is replaced
    parts: reverts.DeployedParts
    has_new_user: bool  # so every file needs another owner
    hides_config: bool


def stage(request: Stage, secret_name: str) -> StagedFiles:
    """Raises `RaftctlError` if a step would refuse the files."""
    if not os.path.isdir(BOOTED):
        raise UsageError("this host does not run systemd")
    record = host_state.read_record()
    files = _restore_files(record, secret_name) if request.files is None else _keep_run_bits(request.files)
    hides_config = request.is_private and not is_private(DEFAULT_CONFIG)
    wanted = WantedFiles(files, secret_name, request.files is None, request.has_original, hides_config)
    status = host_state.ask_status()
    _, unit = installed_unit.find_unit(DEFAULT_CONFIG)
    _check_daemon(status, unit)
    host = _read_host(record, wanted, status, unit)
    with _staging(files, comparison.find_removed(host, wanted)):
        staged = load(
            os.path.join(_STAGED, CONFIG), environ=os.environ, as_root=True, search_path=service_search_path()
        )
        settings = _read_settings(request, host, wanted, _unstage(staged), unit)
        loaded = settings.loaded
        added = comparison.find_added_units(host, settings)
        change = comparison.compare(host, wanted, settings, find_running(added))
        change = change._replace(vip_problem=_find_vip_problem(host.installed, loaded))
        if status and host.installed and change.upgrades and not change.restarts:
            previous = host_upgrade.find_previous(host.program, host.installed.nodes[0], status)
            change = change._replace(previous=previous)
        change = _add_database(change, staged.nodes[0]._replace(path=loaded.path), status)
        if change.applies or change.removes or change.upgrades or not status:
            _check(staged, loaded, settings.edit, change, status)
            _check_program(host.program)
    return StagedFiles(
        request.deployment,
        files,
        secret_name,
        loaded,
        host.program,
        change,
        added,
        () if wanted.is_rollback else comparison.find_edited_probes(host, loaded, change.writes),
        settings.parts,
        settings.has_new_user,
        hides_config,
    )


def _add_database(change: HostChange, node: NodeConfig, status: StatusReply | None) -> HostChange:
    """Raises `UsageError` if the database of a built-in agent cannot be prepared or released."""
    is_running = status is not None and database_setup.is_running_builtin(status) and not change.upgrades
    if change.releases_database and not is_running and database_setup.has_followed(node):
        raise UsageError(
            'removing "replication" needs this release running on every server',
            hint="deploy once with the key",
        )
    if not node.agent_layout:
        return change
    plan = builtin.examine(node)
    settings = database_settings.plan(node, status)
    return change._replace(
        database=plan,
        settings=settings,
        applies=change.applies or bool(plan.writes),
        has_only_settings=change.has_only_settings and bool(settings.writes) and not plan.writes,
    )


def _read_host(
    record: host_state.DeployRecord, wanted: WantedFiles, status: StatusReply | None, unit: str
) -> CurrentHost:
    names = dict.fromkeys((*wanted.files, *(name for name, _ in record.written)))
    program = host_state.find_program()
    return CurrentHost(
        record,
        {name: file for name in names if (file := host_state.read_file(name))},
        program,
        has_this_program=bool(program.path) and _is_this_program(program.path),
        installed=host_state.load_installed() if unit else None,
        daemon_version=status.state.version if status else None,
        is_active=status is not None and host_state.is_active(status),
        pending=_ask_pending(status),
    )


def _read_settings(
    request: Stage, host: CurrentHost, wanted: WantedFiles, loaded: Config, unit: str
) -> WantedSettings:
    """Call while the files are staged. Raises `UsageError` if they are for another host."""
    if str(loaded.nodes[0].address) != request.address:
        raise UsageError(f"ssh has reached {loaded.nodes[0].name} instead; check its configuration")
    if unit:
        loaded, _ = svcinstall.render_again(SYSTEMD, loaded, unit)
    former_user = host.record.user or (unit and installed_unit.service_user(loaded.nodes[0])) or "root"
    written = read_object(os.path.join(_STAGED, CONFIG))
    return WantedSettings(
        loaded,
        _compare_settings(host.installed, loaded, unit),
        reverts.DeployedParts(
            request.operator, reverts.digest_parts(wanted.files, written, wanted.secret_name)
        ),
        has_new_user=former_user != (loaded.user or "root"),
    )


def find_running(units: Sequence[str]) -> tuple[str, ...]:
    states = call_systemctl(SYSTEMD, ["is-active", "--", *units]).stdout.split() if units else []
    return tuple(unit for unit, state in zip(units, states) if state in ("active", "activating", "reloading"))


def _restore_files(record: host_state.DeployRecord, secret_name: str) -> dict[str, SiteFile]:
    """A rollback keeps the secret, but may have to give it back to the previous user."""
    secret = host_state.read_file(secret_name) if secret_name else None
    return {**record.previous, secret_name: secret} if secret else record.previous


def _keep_run_bits(files: dict[str, SiteFile]) -> dict[str, SiteFile]:
    """A checkout or a copy may have lost them, and no check sees what a script or a unit calls."""

    def is_program(name: str) -> bool:
        present = host_state.read_file(name)
        return present.is_executable if present else files[name].content.startswith(b"#!")

    return {name: SiteFile(f.content, f.is_executable or is_program(name)) for name, f in files.items()}


def _find_vip_problem(installed: Config | None, loaded: Config) -> str:
    known = installed.nodes[0].virtual_addresses if installed else ()
    new = AddedItems(vips=tuple(vip.address for vip in loaded.nodes[0].virtual_addresses if vip not in known))
    service = svcinstall.plan_service(loaded, SYSTEMD)
    found = rules.examine(service, loaded.nodes, {DefectKind.VIP_UNUSABLE}, only=new)
    return found[0].text if found else ""


def _is_this_program(path: str) -> bool:
    own = not_none(single_file())
    return os.path.realpath(own) == path or bootstrap.digest_program(path) == bootstrap.digest_program(own)


@contextlib.contextmanager
def _staging(files: dict[str, SiteFile], removes: Sequence[str]) -> Iterator[None]:
    shutil.rmtree(_STAGED, ignore_errors=True)  # left by a power loss
    os.mkdir(_STAGED, 0o700)
    try:
        for name in removes:  # or a link to its directory would show it
            make_parents(os.path.join(_STAGED, name))
        for name, file in files.items():
            path = os.path.join(_STAGED, name)
            make_parents(path)
            content = file.content
            with open(
                os.open(path, os.O_WRONLY | os.O_CREAT, 0o700 if file.is_executable else 0o600), "wb"
            ) as f:
                f.write(
                    content.replace(f"{ETC}/".encode(), f"{_STAGED}/".encode()) if name == CONFIG else content
                )
        for directory, _, _ in list(os.walk(_STAGED)):
            real = _unstage(directory)
            for entry in os.listdir(real) if os.path.isdir(real) else ():
                target = os.path.join(real, entry)
                if os.path.relpath(target, ETC) not in removes:
                    with contextlib.suppress(FileExistsError):
                        os.symlink(target, os.path.join(directory, entry))
        yield
    except UsageError as error:
        # The operator's side adds the outcome.
        raise UsageError(_unstage(error.cause), hint=_unstage(error.hint)) from None
    finally:
        shutil.rmtree(_STAGED)


def _unstage(value: Any) -> Any:
    """Return `value`, a text or a record, with /etc/raftctl for the staging directory."""
    if isinstance(value, tuple):
        items = map(_unstage, value)
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return value.replace(_STAGED, ETC) if isinstance(value, str) else value


def _compare_settings(installed: Config | None, loaded: Config, unit: str) -> PendingChanges:
    if installed is None:
        return PendingChanges(unit_restart=bool(unit))  # there is no telling what the daemon runs with
    installed, before = svcinstall.render_again(SYSTEMD, installed, unit)
    _, after = svcinstall.render_again(SYSTEMD, loaded, unit)
    changes = find_changes(installed, loaded, installed.nodes[0], loaded.nodes[0])
    settings = installed_unit.process_settings
    return changes._replace(unit_restart=settings(before.text) != settings(after.text))


def _ask_pending(status: StatusReply | None) -> PendingChanges:
    """Return what an earlier edit has left for `apply`, such as that of an interrupted deployment."""
    if status is None:
        return PendingChanges()
    try:
        daemon = host_state.find_daemon()
        found = daemon.call(actions.CHANGES, actions.ChangesRequest(), LONGEST_REPLY_S)
    except CommandError:
        return PendingChanges(reload=(CONFIG,))  # it cannot read the installed file
    has_failed = any(each.state is ChangeState.FAILED for each in status.resources.changes)
    if found.reload or found.restart or found.unit_outdated or found.unit_restart:
        return found
    return PendingChanges(reload=(CONFIG,) if has_failed or apply.has_dropin_problem(status) else ())


def _check(
    staged: Config, loaded: Config, edit: PendingChanges, change: HostChange, status: StatusReply | None
) -> None:
    # Only the scripts and the secret are taken from the staging directory.
    final = loaded.nodes[0]
    node = staged.nodes[0]._replace(path=final.path, data_dir=final.data_dir, log_file=final.log_file)
    service = svcinstall.plan_service(loaded._replace(nodes=(node,)), SYSTEMD)
    service = service._replace(holds_watchdog=bool(status) and "watchdog" not in edit.restart)
    stops = {*rules.STOPS_ANY_CHANGE, *rules.STOPS_INSTALL} - {DefectKind.PROGRAM_MISSING}
    if change.restarts or change.upgrades or not status or {*change.writes, *change.removes} - {CONFIG}:
        stops |= rules.STOPS_START - {DefectKind.PROGRAM_MISSING}
    if not status or {"watchdog", "takeover delay"} & {*edit.restart}:
        stops.add(DefectKind.WATCHDOG_UNUSABLE)
    if status:
        apply.check_edit(loaded, edit, status)
        reload_check.require_usable(service, [reload_check.EditedNode(node, edit, ())])
    findings = rules.examine(
        service,
        [node],
        {*stops, DefectKind.HAZARD, DefectKind.FILE_TEMPORARY, DefectKind.SCRIPT_OUTSIDE_PATH},
    )
    findings = [each._replace(key=_unstage(each.key)) for each in findings]
    rules.refuse(findings, stops)
    _, unit = installed_unit.find_unit(DEFAULT_CONFIG)
    svcinstall.check_replacement(SYSTEMD, loaded, Overrides.of_unit(unit))
    if unit:
        hazards = [each for each in findings if each.kind is DefectKind.HAZARD]
        rules.refuse(added_hazards.find_added_by_copy(service, hazards), {DefectKind.HAZARD})
    else:
        svcinstall.check_new_service(service, findings)


def _check_daemon(status: StatusReply | None, unit: str) -> None:
    if status and not unit:
        raise UsageError("raftctl is running, but not as a service from svcinstall; stop it first")
    if status:
        old_releases.check_status(status)
    if status and (too_new := format_level_problem("raftctl", status.format_level)):
        raise UsageError(too_new)


def _check_program(program: HostProgram) -> None:
    if program.path or program.version == __version__:
        return
    try:
        host_state.run_briefly([*program.argv, "-c", os.path.join(_STAGED, CONFIG), "unit-check"])
    except UsageError as error:
        raise UsageError(
            f"raftctl {program.version} refuses the file ({error}); deploy leaves a package alone, so first "
            f"upgrade {program.argv[-1]} the way that it was installed"
        ) from None
