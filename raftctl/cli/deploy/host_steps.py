"""Carries out the steps of a deployment on this host. Each can be repeated.

The work is done by the host's own program: `svcinstall`, `apply`, `svcrestart` and `transfer`.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import subprocess
import threading
import time
from collections.abc import Collection, Sequence
from typing import Callable

from raftctl import actions
from raftctl.cli import output
from raftctl.cli.deploy import host_state, host_upgrade
from raftctl.cli.deploy.directory import ETC, is_private, list_settings_files
from raftctl.cli.deploy.host_check import SYSTEMD, StagedFiles, find_running
from raftctl.cli.deploy.host_state import ask_status, entry_of, read_record, write_record
from raftctl.cli.deploy.messages import (
    CONFIG,
    CommandMessage,
    Conclude,
    MarkOutdated,
    SiteFile,
    StepKind,
    read_message,
)
from raftctl.cli.deploy.reverts import HISTORY_LIMIT
from raftctl.cli.install import database_settings, database_setup, dropin_files, rolling_restart
from raftctl.cli.install.systemd_host import remove_file, run_systemctl
from raftctl.cli.waiting import poll
from raftctl.config import installed_unit
from raftctl.config.locate import DEFAULT_CONFIG
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.agent_protocol import Farewell
from raftctl.failover.database.rules import EMPTY, AgentKind, DatabaseRole, UnfitReason
from raftctl.failover.database.sync_state import SyncMode
from raftctl.failover.model import ChangeState
from raftctl.kv.rules import OUTDATED_PREFIX
from raftctl.net.permissions import find_user
from raftctl.net.protocol import CommandError
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import StatusReply
from raftctl.observe.restart_recovery import can_take_over, is_serving
from raftctl.resources.database import builtin
from raftctl.resources.systemd import dropins
from raftctl.util.errors import RaftctlError, TimedOut, not_none
from raftctl.util.fs import make_parents, sync_directory, write_atomic

Say = Callable[[str], None]

_COMMAND_TIMEOUT_S = 3600.0
# A replaced host waits for 29 s by default before it takes a dead member's place.
_SETTLE_S = 60.0
# Long enough for an election, for a check to pass, and for the members to exchange their reports.
_ELECTION_S = 8.0
_SUCCESSOR_S = 30.0
_REPORTS_S = 3.0


def _wait_until(condition: Callable[[StatusReply], bool], limit_s: float) -> bool:
    return poll(
        lambda: bool((status := ask_status()) and condition(status)), bool, time.monotonic() + limit_s
    )


def _run(argv: Sequence[str], say: Say, hidden: Collection[str] = ()) -> None:
    """Pass on a command's output as it comes, but for the topics `hidden`. Raise the cause of a failure."""
    last = CommandMessage("")
    with subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    ) as process:
        timer = threading.Timer(_COMMAND_TIMEOUT_S, process.kill)
        timer.start()
        for line in not_none(process.stdout):
            last = read_message(line.rstrip())
            if last.topic not in hidden:
                say(last.message)
    timer.cancel()
    if process.returncode:
        # The advice after the cause is for an operator on this host.
        raise RaftctlError(last.cause or last.message or f"{argv[-1]} failed")


def _detach_primary(node: NodeConfig) -> None:
    status = ask_status()
    if status and database_setup.choose_farewell(status) is Farewell.KEEP:
        builtin.release(node, Farewell.STOP_WAITING)


def _choose_first_primary(address: str, say: Say) -> None:
    """Wait for a primary. If other databases have data too, choose the one that was in use."""

    def needs_choice(status: StatusReply) -> bool:
        is_heard = all(
            row.database and row.database.role is not DatabaseRole.DOWN
            for row in status.members
            if row.is_server
        )
        others = (row.database for row in status.members if row.address != address)
        has_rival = any(each and each.history != EMPTY for each in others)
        return (
            is_heard
            and has_rival
            and any(each.code is ProblemCode.NO_FIRST_PRIMARY for each in status.problems)
        )

    _wait_until(lambda status: needs_choice(status) or any(map(is_serving, status.members)), _SETTLE_S)
    if _wait_until(needs_choice, 0):
        _run([*host_state.find_program().argv, "promote", "--yes", address], say)


def _show_copies(say: Say) -> None:
    """Print the progress of each database that is copying its primary, until none is."""
    shown: dict[str, str] = {}
    last_s = time.monotonic()

    def is_over(status: StatusReply) -> bool:
        nonlocal last_s
        rows = [(row.name, row.database) for row in status.members if row.database]
        for name, database in rows:
            if database.activity_ms is not None and not database.error:
                last_s = time.monotonic()
                text = database.last_line or ""
                if text and shown.get(name) != text:
                    shown[name] = text
                    say(f"{name}: {database.activity.value}: {text}")
        is_serving = bool(status.replication and status.replication.serving) and not status.pause
        is_waiting = is_serving and any(database.unfit for _, database in rows)
        return not is_waiting or time.monotonic() > last_s + _ELECTION_S

    _wait_until(is_over, _COMMAND_TIMEOUT_S)


def mark_outdated(marks: MarkOutdated, say: Say) -> None:
    """A failure is only a warning, because a cluster without a quorum may need the deployment most."""
    limit_s = host_state.REQUEST_TIMEOUT_S
    try:
        known = host_state.read_outdated()
        daemon = host_state.find_daemon()
        for host, files in marks.hosts.items() - known.items():
            daemon.call(actions.PUT, actions.PutRequest(OUTDATED_PREFIX + host, files), limit_s)
        for host in known.keys() & marks.cleared:
            daemon.call(actions.DELETE, actions.DeleteRequest(OUTDATED_PREFIX + host), limit_s)
    except RaftctlError as error:
        say(f"warning: cannot record which servers have old files: {error}")


def _is_synchronous(status: StatusReply) -> bool:
    """Return False while commits are about to wait for a replica, as after a pause or an upgrade."""
    servers = [row for row in status.members if row.is_server]
    databases = [row.database for row in servers if row.database]
    capable = [
        each for each in databases if each.agent is AgentKind.BUILTIN and each.role is not DatabaseRole.DOWN
    ]
    is_mixed = status.replication and status.replication.mode is SyncMode.MIXED and not status.pause
    if is_mixed and len(capable) == len(servers) > 1:
        return False
    return not any(each.unfit is UnfitReason.NOT_SYNCED for each in databases)


def conclude(request: Conclude, say: Say) -> None:
    """Print the status. Raises `TimedOut` unless the cluster serves, and has the expected voters."""
    expected = request.expected
    if request.first_primary:
        _choose_first_primary(request.first_primary, say)

    def is_settled(status: StatusReply) -> bool:
        voters = {row.address for row in status.members if row.is_voter and not row.problem}
        return voters >= set(expected) and bool(status.pause or any(map(is_serving, status.members)))

    is_ready = not expected or _wait_until(is_settled, _ELECTION_S)
    if not is_ready:
        say("waiting for a leader, and for all hosts to join")
        is_ready = _wait_until(is_settled, _SETTLE_S)
    mark_outdated(request.marks, say)
    if expected:
        _show_copies(say)
        is_ready = is_ready and _wait_until(_is_synchronous, _SETTLE_S)
        _wait_until(lambda status: not status.problems, _REPORTS_S)
    _run([*host_state.find_program().argv, "status"], say)
    if not is_ready:
        raise TimedOut("the files are deployed, but the cluster is not ready; the status above says why")


class StepRunner:
    def __init__(self, staged: StagedFiles, say: Say) -> None:
        self._staged = staged
        self._say = say

    def run(self, kind: StepKind, target: str) -> None:
        """Raises `RaftctlError` or `OSError`."""
        steps: dict[StepKind, Callable[[], None]] = {
            StepKind.SAVE: self._save,
            StepKind.UPGRADE: self._upgrade,
            StepKind.DETACH: lambda: _detach_primary(self._staged.loaded.nodes[0]),
            StepKind.RELOAD: self._configure,
            StepKind.CONFIGURE: self._configure,
            StepKind.TRY: self._try,
            StepKind.CONFIRM: self._confirm,
            StepKind.MOVE: lambda: self._move(target),
            StepKind.REVIVE: self._revive,
            StepKind.FINISH: self._finish,
            StepKind.FORGET: lambda: write_record(read_record().without_previous()),
        }
        steps.get(kind, self._update)()

    def _raftctl(self, *arguments: str) -> None:
        # A rollback takes the steps of `raftctl help undo` itself.
        hidden = (output.BY_HAND,) if self._staged.deployment else (output.BY_HAND, output.UNDO)
        _run([*self._staged.program.argv, *arguments], self._say, hidden)

    def _save(self) -> None:
        """Record what a rollback restores. An unfinished deployment is not worth going back to."""
        staged = self._staged
        record = read_record()
        names = {*staged.files, *staged.change.removes} - {staged.secret_name}
        if record.is_open:
            names -= {*record.previous, *(name for name, _ in record.written)}
            record = record._replace(history=record.history[:-1])
        else:
            record = record.without_previous()._replace(
                base=record.deployment,
                was_installed=bool(installed_unit.find_unit(DEFAULT_CONFIG)[1]),
            )
        added = [unit for unit in staged.added_units if unit not in record.added_units]
        # A unit's parts are disabled with it, and so is a wrapper such as postgresql.service.
        related = [*dropins.find_managed(staged.loaded.service_name, added)]
        related += [f"{unit.partition('@')[0]}.service" for unit in added if "@" in unit]
        found = {name: file for name in sorted(names) if (file := host_state.read_file(name))}
        adopted = [
            entry_of(name, file) for name, file in staged.files.items() if name not in staged.change.writes
        ]
        write_record(
            record._replace(
                deployment=staged.deployment,
                is_open=True,
                history=(*record.history, staged.parts)[-HISTORY_LIMIT:],
                written=tuple(dict.fromkeys((*record.written, *adopted))),
                previous={**record.previous, **found},
                overwritten=(*record.overwritten, *staged.change.conflicts),
                added_units=(*record.added_units, *added),
                running_units=(*record.running_units, *find_running(added)),
                enabled_units=(*record.enabled_units, *dropin_files.find_enabled(SYSTEMD, related)),
            )
        )

    def _write_files(self, wanted: dict[str, SiteFile]) -> None:
        # The configuration goes last, because it may name the others.
        names = sorted(wanted, key=lambda name: name == CONFIG)
        forced = names if self._staged.has_new_user else [CONFIG] if self._staged.hides_config else []
        names = [name for name in names if name in forced or host_state.read_file(name) != wanted[name]]
        files = {name: wanted[name] for name in names}
        if not files:
            return
        record = read_record()
        entries = [entry_of(name, file) for name, file in files.items()]
        write_record(record._replace(written=(*record.written, *entries)))
        for name, file in files.items():
            self._write_file(name, file)
        written = (*(entry for entry in record.written if entry[0] not in files), *entries)
        write_record(record._replace(written=written, user=self._staged.loaded.user or "root"))

    def _write_file(self, name: str, file: SiteFile) -> None:
        path = os.path.join(ETC, name)
        user = find_user(self._staged.loaded.user or "root")
        if name == CONFIG and not (user.pw_uid or self._staged.has_new_user):
            # A drop-in may run the service as another user, who then owns its data.
            with contextlib.suppress(FileNotFoundError, KeyError):
                user = pwd.getpwuid(os.stat(self._staged.loaded.nodes[0].data_dir).st_uid)
        owner = (0, user.pw_gid if user.pw_uid else 0)
        mode = (0o750 if file.is_executable else 0o640) & (0o777 if user.pw_uid else 0o700)
        if name == self._staged.secret_name:
            owner = (user.pw_uid, owner[1])
            mode = 0o600
        elif name == CONFIG and not (self._staged.hides_config or is_private(path)):
            mode |= 0o044
        make_parents(path)
        temporary = os.path.join(os.path.dirname(path), ".deploying")
        write_atomic(temporary, file.content, mode)
        os.chown(temporary, *owner)
        os.replace(temporary, path)
        sync_directory(os.path.dirname(path))

    def _update(self, *, with_files: bool = True) -> None:
        """Bring the program, the files and the service up to date, by whatever that takes."""
        change = self._staged.change
        if change.installs:
            host_upgrade.install_program(self._staged.program)
        if with_files:
            self._write_files(self._staged.files)
        if (change.restarts or change.upgrades) and self._is_cut_off():
            self._say("there is no leader to wait for, so this host restarts at once")
            run_systemctl(SYSTEMD, ["stop", f"{self._staged.loaded.service_name}.service"])
        is_running = ask_status() is not None
        if is_running and not self._staged.deployment:
            self._release_restart_lock()
        if change.upgrades or not is_running:
            host_upgrade.install_service(self._raftctl)
            if is_running:
                self._raftctl("svcrestart")
            host_upgrade.finish()
        if is_running and with_files:
            self._apply()

    def _upgrade(self) -> None:
        staged = self._staged
        previous = staged.change.previous
        in_place = host_upgrade.in_place(staged.program, previous, staged.loaded.service_name, self._raftctl)
        with in_place if previous else contextlib.nullcontext():
            self._update(with_files=False)

    def _apply(self) -> None:
        try:
            self._raftctl("apply")
        except RaftctlError:
            status = ask_status()
            restores_units = not self._staged.deployment and self._staged.change.ran_before
            if not (restores_units and status and host_state.is_active(status)):
                raise
            self._revive()  # a restored check fails until the units that have just stopped run again
            self._raftctl("apply")

    def _release_restart_lock(self) -> None:
        """A host keeps it after a failed restart, to stop the very change that is now being rolled back."""
        with contextlib.suppress(CommandError):  # it is free, or `apply` will say why there is no leader
            request = actions.DeleteRequest(rolling_restart.LOCK_KEY)
            host_state.find_daemon().call(actions.DELETE, request, _REPORTS_S)

    def _is_cut_off(self) -> bool:
        """Return True if no leader could grant the restart lock, and a restart would lose nothing."""

        def has_stake(status: StatusReply) -> bool:
            return bool(status.state.leader or not status.members or status.resources.frozen)

        return ask_status() is not None and not _wait_until(has_stake, _ELECTION_S)

    def _configure(self) -> None:
        """Put the database's settings into effect, ahead of the other files."""
        staged = self._staged
        node = staged.loaded.nodes[0]
        names = list_settings_files(node)
        self._write_files({name: file for name, file in staged.files.items() if name in names})
        for name in {*names} & {*staged.change.removes}:
            remove_file(os.path.join(ETC, name))
        status = ask_status()
        found = database_settings.plan(node, status)
        database_settings.apply(node, found, host_state.find_daemon() if status else None)

    def _try(self) -> None:
        staged = self._staged
        scripts = [name for name in staged.change.writes if name not in (CONFIG, staged.secret_name)]
        before = {name: file for name in scripts if (file := host_state.read_file(name))}
        self._write_files(staged.files)
        self._raftctl("apply", *(["--no-restart"] if staged.change.restarts else []))
        status = ask_status()
        if not status or status.pause or status.resources.changes:
            return
        # The daemon tests a changed command, but does not notice that its script has changed.
        for name in staged.edited_probes:
            try:
                self._raftctl("hook", "test", name)
            except RaftctlError:
                self._write_files(before)  # at once, because a few more failures would cause a failover
                raise RaftctlError(f"the edited script of the {name} fails") from None

    def _confirm(self) -> None:
        def is_released(status: StatusReply) -> bool:
            return all(each.state is not ChangeState.BLOCKED for each in status.resources.changes)

        _wait_until(is_released, _ELECTION_S)
        self._try()

    def _move(self, target: str) -> None:
        def is_ready(status: StatusReply) -> bool:
            return any(row.address == target and can_take_over(row) for row in status.members)

        _wait_until(is_ready, _SUCCESSOR_S)
        try:
            self._raftctl("transfer", target)
        except RaftctlError:
            self._say("the resources stay here, so the units restart")

    def _revive(self) -> None:
        record = read_record()
        guarded = dropins.read_installed(SYSTEMD.units, self._staged.loaded.service_name)
        if left := [unit for unit in record.added_units if unit in guarded]:
            raise RaftctlError(f"raftctl still manages {', '.join(left)}; see: raftctl status")
        if record.running_units:
            run_systemctl(SYSTEMD, ["start", "--", *record.running_units])

    def _finish(self) -> None:
        staged = self._staged
        record = read_record()
        status = ask_status()
        # A hook or a unit whose removal is deferred still needs its files.
        is_deferred = bool(status and (status.resources.changes or status.pause))
        removed = () if is_deferred else staged.change.removes
        for name in removed:
            remove_file(os.path.join(ETC, name))
            with contextlib.suppress(OSError):  # it is not empty
                os.removedirs(os.path.dirname(os.path.join(ETC, name)))
        if not staged.deployment:
            if record.enabled_units:
                run_systemctl(SYSTEMD, ["enable", "--", *record.enabled_units])
            removed += record.overwritten
            record = record.without_previous()._replace(deployment=record.base, history=record.history[:-1])
        write_record(
            record._replace(is_open=False, written=tuple(e for e in record.written if e[0] not in removed))
        )
