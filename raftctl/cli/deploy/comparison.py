"""Compares the files of a deployment with what a host has, and says what would change. Does no I/O."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple

from raftctl.cli.deploy import reverts
from raftctl.cli.deploy.directory import ETC, list_settings_files
from raftctl.cli.deploy.host_state import DeployRecord, HostProgram, entry_of
from raftctl.cli.deploy.messages import CONFIG, HostChange, SiteFile
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.schema import Config
from raftctl.failover.notify.event_names import CHECK, MONITOR
from raftctl.util.errors import UsageError


class CurrentHost(NamedTuple):
    """A host before the deployment."""

    record: DeployRecord
    files: Mapping[str, SiteFile]
    """Those in /etc/raftctl that this or the last deployment names."""
    program: HostProgram
    has_this_program: bool = True
    installed: Config | None = None
    """None without a unit, or if the file is invalid."""
    daemon_version: str | None = None
    """None if no daemon is running."""
    is_active: bool = False
    pending: PendingChanges = PendingChanges()
    """What an earlier edit has left for `apply`."""


class WantedFiles(NamedTuple):
    """What a deployment or a rollback puts on the host. See `Stage` for `has_original`."""

    files: Mapping[str, SiteFile]
    secret_name: str = ""
    is_rollback: bool = False
    has_original: bool = False
    hides_config: bool = False
    """config.json must become private, so it is written even if its content is the same."""


class WantedSettings(NamedTuple):
    """What follows from the configuration among the wanted files. `edit` is its difference from today's."""

    loaded: Config
    edit: PendingChanges
    parts: reverts.DeployedParts
    has_new_user: bool = False


def find_own_files(host: CurrentHost, wanted: WantedFiles) -> list[str]:
    """Return the host's files that are as a deployment has left them, and may be replaced or removed."""
    own = [name for name, file in host.files.items() if entry_of(name, file) in host.record.written]
    return [*own, CONFIG] if wanted.has_original else own


def find_removed(host: CurrentHost, wanted: WantedFiles) -> tuple[str, ...]:
    own = find_own_files(host, wanted)
    return tuple(name for name in own if name not in wanted.files and name != wanted.secret_name)


def find_added_units(host: CurrentHost, settings: WantedSettings) -> tuple[str, ...]:
    return tuple(dict.fromkeys(unit for each in _additions(host, settings) for unit in each.units))


def find_edited_probes(host: CurrentHost, loaded: Config, writes: tuple[str, ...]) -> tuple[str, ...]:
    """Return "check" or "monitor", if one keeps its command but gets another script."""
    paths = {os.path.join(ETC, name) for name in writes}
    before = host.installed.nodes[0].scripts if host.installed else ()
    kept = [pair for pair in loaded.nodes[0].scripts if pair in before]
    probes = [name for name, script in kept if name in (CHECK, MONITOR) and paths & {*script.argv}]
    return tuple(dict.fromkeys(probes))


def compare(
    host: CurrentHost, wanted: WantedFiles, settings: WantedSettings, running_units: tuple[str, ...] = ()
) -> HostChange:
    """Return all but `vip_problem`. `running_units` are those of `find_added_units` that run on the host.

    Raises `UsageError` for a rollback that must not be made.
    """
    record = host.record
    program = host.program
    kept = {**host.files, CONFIG: None} if wanted.hides_config else host.files
    differing = tuple(name for name, file in wanted.files.items() if kept.get(name) != file)
    writes = tuple(wanted.files) if settings.has_new_user else differing
    installs = bool(program.path) and not (wanted.is_rollback or host.has_this_program)
    is_stale = record.is_program_new or host.daemon_version != program.version
    is_unfinished = (record.is_open and not wanted.is_rollback) or host.pending != PendingChanges()
    reverted = () if wanted.is_rollback else tuple(reverts.find_reverted(record.history, settings.parts))
    # Only a server that serves has anything to lose.
    before = host.installed if host.is_active and not wanted.is_rollback else None
    node = settings.loaded.nodes[0]
    served = before.nodes[0] if before and node.priority else node
    ran_before = record.running_units if wanted.is_rollback or record.is_open else ()
    releases = _has_builtin(host.installed) and bool(node.priority) and not node.replication
    has_additions = any(any(each) for each in _additions(host, settings))
    return HostChange(
        writes=writes,
        removes=find_removed(host, wanted),
        conflicts=_find_conflicts(host, wanted),
        drops=tuple(unit for unit in served.services if unit not in node.services),
        drops_database=bool(served.replication and not node.replication)
        or (releases and not wanted.is_rollback),
        releases_database=releases,
        reverts=reverted,
        last_operator=record.history[-1].operator if reverted else "",
        version=program.version,
        is_foreign=not program.path,
        installs=installs,
        upgrades=host.daemon_version is not None and (installs or is_stale),
        applies=bool(writes) or is_unfinished,
        has_only_settings=bool(writes) and not is_unfinished and {*writes} <= {*list_settings_files(node)},
        restarts=_needs_restart(host, settings, is_rollback=wanted.is_rollback),
        has_trial=has_additions or bool(find_edited_probes(host, settings.loaded, writes)),
        ran_before=ran_before if wanted.is_rollback else tuple(dict.fromkeys((*ran_before, *running_units))),
    )


def _additions(host: CurrentHost, settings: WantedSettings) -> list[AddedItems]:
    return [each.additions or AddedItems() for each in (settings.edit, host.pending)]


def _find_conflicts(host: CurrentHost, wanted: WantedFiles) -> tuple[str, ...]:
    own = find_own_files(host, wanted)
    return tuple(
        name
        for name, file in wanted.files.items()
        if name in host.files and name not in own and host.files[name].content != file.content
    )


def _needs_restart(host: CurrentHost, settings: WantedSettings, *, is_rollback: bool) -> bool:
    edit = settings.edit
    pending = host.pending
    if is_rollback and (pending.restart, pending.unit_restart) == (edit.restart, edit.unit_restart):
        return False  # the daemon never ran with what is being undone
    restarts = any(each.restart or each.unit_restart or each.unit_outdated for each in (edit, pending))
    is_custom = not (_has_builtin(host.installed) or _has_builtin(settings.loaded))
    if (
        is_rollback
        and restarts
        and is_custom
        and _has_database(host.installed) != _has_database(settings.loaded)
    ):
        # Without the key, the database stays read-only, and any server may get the VIP beside its copy.
        raise UsageError('an edit of "replication" is not rolled back', hint="see: raftctl help replication")
    return restarts


def _has_database(loaded: Config | None) -> bool:
    return bool(loaded and loaded.nodes[0].replication)


def _has_builtin(loaded: Config | None) -> bool:
    return bool(loaded and loaded.nodes[0].replication and loaded.nodes[0].replication.is_builtin)
