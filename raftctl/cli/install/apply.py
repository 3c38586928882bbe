"""`apply`: brings this host in line with its configuration file.

The daemon says what differs, because a file's meaning depends on the user and the environment that read it.
All checks precede the first change. The order of the steps keeps every managed unit guarded (P6.7): new
drop-ins come before the reload or restart, and old ones go only after their units have stopped.

Standard output lists what was done or, with --dry-run, would be. It is empty if there was nothing to do.
"""

from __future__ import annotations

import argparse
import os
import shlex
import time
from collections.abc import Sequence
from typing import NamedTuple

from raftctl import actions, client, ipc
from raftctl.actions import Empty, StatusRequest
from raftctl.cli import output
from raftctl.cli.install import check_config, rolling_restart, svcinstall, vip_check
from raftctl.cli.install.svcinstall import SystemdHost
from raftctl.cli.install.svcreload import RELOAD_TIMEOUT_S
from raftctl.cli.install.unit_file import Unit
from raftctl.client import Daemon
from raftctl.config import installed_unit, locate
from raftctl.config.loader import pick
from raftctl.config.pending import PendingChanges, quote_keys
from raftctl.config.schema import Config, NodeConfig
from raftctl.failover.model import ChangeAction, ChangeState, State
from raftctl.net.protocol import CommandError
from raftctl.observe.problems import ProblemCode, join_names
from raftctl.observe.report import ChangeSummary, StatusReply
from raftctl.resources import dropins
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import NoLeader, RaftctlError, Unreachable, UsageError
from raftctl.util.exit_status import DONE

_REQUEST_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.2
# Long enough for an election, and for another host of a small cluster to restart.
_QUORUM_TIMEOUT_S = 20.0
# The daemon looks at the drop-ins only every few seconds.
_DROP_IN_TIMEOUT_S = 5.0
_DROP_IN_PROBLEMS = (ProblemCode.DROP_IN_MISSING, ProblemCode.DROP_IN_LEFTOVER)
_WAITS_FOR = {
    ChangeState.DEFERRED: "deferred to the next failover; to apply it now, run: raftctl hook rerun",
    ChangeState.PAUSED: "deferred, because the cluster is paused; it applies after: raftctl resume",
}


class _Service(NamedTuple):
    """The installed unit's `text`, and the `unit` that the configuration calls for."""

    host: SystemdHost
    path: str
    text: str
    unit: Unit

    @property
    def node(self) -> str | None:
        """The address of the only node that the service runs; None if it runs all nodes of the file."""
        return installed_unit.split_origin(self.unit.origin)[1]

    @property
    def needs_restart(self) -> bool:
        return installed_unit.process_settings(self.text) != installed_unit.process_settings(self.unit.text)


class _Node(NamedTuple):
    """A running node, as it was before the first change."""

    daemon: Daemon
    changes: PendingChanges
    status: StatusReply

    @property
    def failed(self) -> list[ChangeSummary]:
        return [each for each in self.status.resources.changes if each.state is ChangeState.FAILED]


def run(options: argparse.Namespace) -> int:
    """Apply the configuration, and return 0 once it is in effect or deferred. Raises `RaftctlError`."""
    loaded, service = _load(options.config)
    if service and not options.dry_run:
        svcinstall.require_host(options, service.host)
    check_config.check_data_location(loaded)
    choice = options.node or (service.node if service else None)
    configured = (pick(loaded, choice),) if choice else loaded.nodes
    check_config.check_prerequisites(loaded, configured)
    nodes = _find_running(argparse.Namespace(config=options.config, node=choice))
    for node in nodes:
        if node.changes.manual:
            raise UsageError(
                f"{loaded.path}: changing {join_names(quote_keys(node.changes.manual))} has its own "
                f"procedure; nothing was changed; see: {node.changes.procedure}"
            )
    _check_added_vips(configured, nodes)
    _Application(loaded, service, nodes, options.timeout, is_dry_run=options.dry_run).run()
    return DONE


def check_unit(options: argparse.Namespace) -> int:
    """`unit-check` (a hidden command): tell the daemon whether `apply` would rewrite its unit."""
    _, service = _load(options.config)
    output.show_json({"isOutdated": service is not None and service.text != service.unit.text})
    return DONE


def _load(config: str | None) -> tuple[Config, _Service | None]:
    """Return the configuration as its daemon sees it, and its service if `svcinstall` has installed one."""
    path, text = installed_unit.find_unit(os.path.abspath(locate.config_path(config, os.environ)))
    if not text:
        return rolling_restart.load_own(config, as_root=os.geteuid() == 0), None
    host = svcinstall.this_host(for_user=os.path.dirname(path) != locate.SYSTEM_UNITS)
    loaded, unit = svcinstall.render_again(
        host, rolling_restart.load_own(config, as_root=not host.for_user), text
    )
    return loaded, _Service(host, path, text, unit)


def _find_running(selection: argparse.Namespace) -> list[_Node]:
    """Ask each running node what has changed. Raises `UsageError` if one of them rejects the file."""
    nodes = []
    for daemon in client.find_all(selection):
        try:
            changes = daemon.call(actions.CHANGES, Empty(), _REQUEST_TIMEOUT_S)
            nodes.append(_Node(daemon, changes, _status(daemon)))
        except Unreachable:
            if any(map(ipc.has_supervisor, daemon.data_dirs)):
                raise  # its node will come back with the old configuration
        except CommandError as error:
            if error.code is not ErrorCode.REFUSED:
                raise
            raise UsageError(error.message) from None
    return nodes


def _check_added_vips(configured: Sequence[NodeConfig], nodes: Sequence[_Node]) -> None:
    """Raise `UsageError` if the edit adds an unusable VIP, because a reload stops the old one first.

    The other VIPs are not checked: an interface that is down must not block an unrelated edit.
    """
    added = {name for node in nodes if "vip" in node.changes.reload for name in node.changes.starts}
    for config in configured:
        vips = tuple(vip for vip in config.virtual_addresses if vip.address in added)
        why = vip_check.why_unusable(config._replace(virtual_addresses=vips))
        if why:
            raise UsageError(f"{config.path}: {why}; nothing was changed")


def _status(daemon: Daemon) -> StatusReply:
    return daemon.call(actions.STATUS, StatusRequest(), _REQUEST_TIMEOUT_S)


class _Application:
    """One run of `apply`. In a dry run, each step only says what it would do."""

    def __init__(
        self,
        loaded: Config,
        service: _Service | None,
        nodes: Sequence[_Node],
        limit_s: float,
        *,
        is_dry_run: bool,
    ) -> None:
        self._loaded = loaded
        self._service = service
        self._nodes = nodes
        self._limit_s = limit_s
        self._is_dry_run = is_dry_run
        self._has_work = False
        self._reload_keys = quote_keys(tuple(key for node in nodes for key in node.changes.reload))
        self._restart_keys = quote_keys(tuple(key for node in nodes for key in node.changes.restart))
        self._restarts_for_unit = any(
            node.changes.unit_restart or (service and service.needs_restart) for node in nodes
        )

    def run(self) -> None:
        self._check()
        if self._reload_keys or self._restart_keys:
            self._say("changed: " + ", ".join(dict.fromkeys((*self._reload_keys, *self._restart_keys))))
        self._update_unit()
        self._update_dropins(may_remove=False)
        # Leave the resources to the restart if they may need the privileges of the new unit, or if they come
        # or go with the role of witness. A new key cannot wait for that: the restart needs the other hosts.
        is_left_to_restart = self._restarts_for_unit or '"witness"' in self._restart_keys
        if not is_left_to_restart or '"secretFile"' in self._reload_keys:
            self._reload()
        if self._restart_keys or self._restarts_for_unit:
            self._restart()
        unfinished = self._wait_for_resources()
        self._update_dropins(may_remove=True)
        if self._has_work and not self._is_dry_run:
            self._wait_for_status()
        self._conclude(unfinished)

    def _say(self, text: str) -> None:
        self._has_work = True
        output.line(text)

    def _step(self, done: str, planned: str) -> None:
        self._say(f"would {planned}" if self._is_dry_run else done)

    def _check(self) -> None:
        """Refuse what `svcinstall` would refuse, and show the warnings if they may be new."""
        service = self._service
        if service:
            svcinstall.refuse_duplicate_or_orphan(service.host, service.unit)
        is_outdated = service is not None and service.text != service.unit.text
        if self._nodes and not (is_outdated or self._reload_keys or self._restart_keys):
            return
        warnings = list(service.unit.warnings) if service and is_outdated else []
        if service:
            warnings += svcinstall.examine(self._loaded, service.host)
        for node in self._loaded.nodes:
            warnings += [f"{node.name}: {warning}" for warning in check_config.config_warnings(node)]
        for warning in dict.fromkeys(warnings):
            output.report(f"warning: {warning}")

    def _update_unit(self) -> None:
        service = self._service
        if service and service.text != service.unit.text:
            if not self._is_dry_run:
                svcinstall.replace_unit(service.host, self._loaded, service.unit)
            self._step(f"updated {service.path}", f"update {service.path}")

    def _update_dropins(self, *, may_remove: bool) -> None:
        """Write the missing drop-ins or, with `may_remove`, remove those of units that have stopped."""
        service = self._service
        if service is None:
            return
        running = None
        if self._nodes and may_remove:
            running = [unit for node in self._nodes for unit in self._units_left(node)]
        planned = svcinstall.plan_dropins(service.host, self._loaded, service.unit.text, running)
        changes = {path: text for path, text in planned.items() if bool(text) != may_remove}
        if not self._is_dry_run:
            svcinstall.update_dropins(service.host, changes)
        done, verb = ("removed", "remove") if may_remove else ("wrote", "write")
        for path in changes:
            self._step(f"{done} {path}", f"{verb} {path}")

    def _units_left(self, node: _Node) -> list[str]:
        """Return the units that may be running once the other steps are done."""
        if self._is_dry_run:
            return [unit for unit in node.status.resources.units if unit not in node.changes.stops]
        return list(_status(node.daemon).resources.units)

    def _reload(self) -> None:
        for node in self._nodes:
            changes = node.changes
            if not (changes.reload or node.failed):
                continue
            name = node.status.state.name
            # One reload serves all nodes of a supervisor, so an earlier one may have covered this node.
            if not self._is_dry_run and (node.failed or self._pending(node).reload):
                node.daemon.call(actions.RELOAD, Empty(), RELOAD_TIMEOUT_S)
            self._step(f"reloaded raftctl on {name}", f"reload raftctl on {name}")
            for change in node.failed:
                if change.action is not ChangeAction.ADD or change.name in changes.starts:
                    self._step(f"retrying {change.name}", f"retry {change.name}")
            if node.status.resources.state is State.RUNNING:
                self._show_plan(changes)
            elif self._is_dry_run and node.status.pause and (changes.stops or changes.starts):
                self._say("the cluster is paused, so the resources would change only after: raftctl resume")

    def _show_plan(self, changes: PendingChanges) -> None:
        for name in changes.stops:
            self._step(f"stopping {name}", f"stop {name}")
        for name in changes.starts:
            self._step(f"starting {name}", f"start {name}")
        if self._is_dry_run:
            for name in changes.defers:
                self._say(f"would defer the change to {name} until the next failover or: raftctl hook rerun")
            if not self._restart_keys:
                self._say("the other resources would not be interrupted")

    def _pending(self, node: _Node) -> PendingChanges:
        return node.daemon.call(actions.CHANGES, Empty(), _REQUEST_TIMEOUT_S)

    def _restart(self) -> None:
        service = self._service
        cause = join_names((*self._restart_keys, *["the systemd unit"] * self._restarts_for_unit))
        if service is None and locate.is_demo_config(self._loaded.path):
            raise RaftctlError(
                f"changes to {cause} need a restart, but start --local deletes its files when it stops; "
                "undo the edit, or write a configuration of your own: raftctl help config"
            )
        manual = RaftctlError(
            f"changes to {cause} need a restart, but no service from svcinstall runs this daemon; stop it, "
            f"then run: {installed_unit.raftctl_command(self._loaded.path)} start"
        )
        if service is None:
            raise manual
        name = service.unit.file_name
        if self._is_dry_run:
            is_active = any(node.status.resources.state is State.RUNNING for node in self._nodes)
            self._say(f"would restart {name} for {cause}")
            self._say(
                "the service would be interrupted, because its resources run on this host"
                if is_active
                else "the service would not be interrupted by this host's restart"
            )
            return
        # A host on which the new resources have just failed could not take over again.
        _raise_failure(self._wait_for_resources())
        self._wait_for_quorum(service)
        output.report(f"restarting {name} for {cause}, once no other host is restarting")
        if not rolling_restart.restart_service(service.host, self._loaded, service.node, self._limit_s):
            raise manual
        self._say(f"restarted {name}")

    def _wait_for_quorum(self, service: _Service) -> None:
        """Fail early if there is no leader to grant the restart lock."""

        def has_quorum() -> bool:
            status = _status(self._nodes[0].daemon)
            return not status.members or status.voters_reachable >= status.voters_needed

        try:
            end_s = time.monotonic() + min(self._limit_s, _QUORUM_TIMEOUT_S)
            rolling_restart.retry(has_quorum, end_s, "the cluster has no quorum")
        except NoLeader as error:
            name = service.unit.file_name
            raise NoLeader(
                f"{name} was not restarted: {error}; run raftctl apply again later or, to restart it anyway, "
                f"run: {shlex.join([*service.host.systemctl, 'restart', name])}"
            ) from None

    def _wait_for_resources(self) -> list[ChangeSummary]:
        """Wait while resources are starting or stopping; return the changes that failed or were deferred."""
        if self._is_dry_run:
            return []
        end_s = time.monotonic() + self._limit_s
        while True:
            changes = [each for node in self._nodes for each in _status(node.daemon).resources.changes]
            busy = [each.name for each in changes if each.state is ChangeState.IN_PROGRESS]
            if not busy:
                return changes
            if time.monotonic() >= end_s:
                raise NoLeader(f"timed out waiting for {join_names(busy)}; see: raftctl status")
            time.sleep(_POLL_INTERVAL_S)

    def _wait_for_status(self) -> None:
        """Give the daemon time to notice the new files, so that a `status` right after this is up to date."""
        end_s = time.monotonic() + _DROP_IN_TIMEOUT_S
        for node in self._nodes:
            self._pending(node)
            while _has_dropin_problem(_status(node.daemon)) and time.monotonic() < end_s:
                time.sleep(_POLL_INTERVAL_S)

    def _leaves_dropin(self, change: ChangeSummary) -> bool:
        if self._service is None or change.action is not ChangeAction.REMOVE:
            return False
        return change.name in dropins.read_installed(self._service.host.units, self._loaded.service_name)

    def _conclude(self, unfinished: Sequence[ChangeSummary]) -> None:
        _raise_failure(unfinished)
        for change in unfinished:
            if change.state in _WAITS_FOR:
                output.report(f"{change.name}: {_WAITS_FOR[change.state]}")
                if self._leaves_dropin(change):
                    output.report(f"{change.name}: once it has stopped, remove its drop-in: raftctl apply")
        if not self._nodes:
            command = installed_unit.start_command(self._loaded.nodes[0])
            if self._service:
                command = shlex.join([*self._service.host.systemctl, "start", self._loaded.service_name])
            output.report(f"raftctl is not running; to start it with this configuration, run: {command}")
        elif not (self._has_work or unfinished):
            output.report("nothing to apply")


def _has_dropin_problem(status: StatusReply) -> bool:
    own = (row.report for row in status.members if row.address == status.state.address)
    return any(problem.code in _DROP_IN_PROBLEMS for report in own if report for problem in report.problems)


def _raise_failure(changes: Sequence[ChangeSummary]) -> None:
    reasons = [
        change.cause.text if change.cause else f"{change.name} failed"
        for change in changes
        if change.state is ChangeState.FAILED
    ]
    if reasons:
        raise RaftctlError(f"{'; '.join(reasons)}; fix the cause or undo the edit, then run: raftctl apply")
