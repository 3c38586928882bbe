"""Connects the resource controller to its drivers, the journal, the watchdog, the node and the peers.

This module makes no decisions. The supervisor, `after-stop` and the simulator each create a manager.
"""

from __future__ import annotations

import collections
import contextlib
import logging
import os
import time
from collections.abc import Mapping
from typing import Callable, NamedTuple

from raftctl.config.schema import NodeConfig
from raftctl.failover import model, promise
from raftctl.failover.causes import Cause, Reason, describe
from raftctl.failover.controller import Controller
from raftctl.failover.journal import encode_journal, parse_journal
from raftctl.failover.model import HookGuard, Journal, Kind, Now, Report, State
from raftctl.failover.notices import encode_notice
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.failover.watchdog import describe_reboot
from raftctl.resources import watchdog_device
from raftctl.resources.context import NodeContext
from raftctl.resources.database.driver import DatabaseDriver
from raftctl.resources.database.local_data import DatabaseFile
from raftctl.resources.disk import ProbeDisk, probe_disk
from raftctl.resources.driver import Driver, Post
from raftctl.resources.emergency import EmergencyFile
from raftctl.resources.lead import CommandDriver
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.orphans import OrphanDriver
from raftctl.resources.script import ScriptDriver
from raftctl.resources.settings import controller_settings
from raftctl.resources.systemd.driver import UnitDriver
from raftctl.resources.systemd.exits import ExitWatch
from raftctl.resources.systemd.guards import StartFlag
from raftctl.resources.systemd.hook_flag import HookFlag
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.resources.systemd.keeper_renewal import LeaseRenewal
from raftctl.resources.vip.driver import VipDriver
from raftctl.resources.vip.probe import ProbeVips, probe_vips
from raftctl.storage.datadir import JOURNAL_FILE
from raftctl.util import node_states
from raftctl.util.errors import not_none
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.fs import reason, sync_directory, write_atomic
from raftctl.util.quantities import SECOND


def make_drivers(context: NodeContext, lease: LeaseWatch, post: Post, flag: StartFlag) -> dict[Kind, Driver]:
    """Return the driver for each kind of resource but REPLICATION, which the manager adds."""
    scripts = ScriptDriver(context, lease, post)
    return {
        Kind.VIP: VipDriver(context, lease, post),
        Kind.UNIT: UnitDriver(context, lease, post, flag),
        Kind.SCRIPT: scripts,
        Kind.COMMAND: CommandDriver(context, lease, post),
        Kind.ORPHANS: OrphanDriver(context, post),
        Kind.HOOK: scripts,
    }


def save_journal(loop: Loop, data_dir: str, journal: Journal | None, on_done: Callable[[str], None]) -> None:
    """Durably replace or delete the journal in a thread, then call `on_done` on the loop with any error."""
    path = os.path.join(data_dir, JOURNAL_FILE)

    def save() -> str:
        try:
            if journal:
                write_atomic(path, encode_journal(journal))
            else:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)
                    sync_directory(data_dir)
        except OSError as error:
            return f"{path}: {reason(error)}"
        return ""

    loop.in_thread("journal", save, on_done)


def load_journal(text: str | None, node: NodeConfig, log: logging.Logger) -> Journal | None:
    """Parse the journal file. If it is damaged, any of the configured resources may be running."""
    if text is None:
        return None
    try:
        return parse_journal(text)
    except ValueError:
        log.warning("the resource journal is unreadable; stopping all configured resources")
        return Journal(resources=controller_settings(node).resources)


class Platform(NamedTuple):
    """The parts that touch the host. The simulator replaces them."""

    make_drivers: Callable[[NodeContext, LeaseWatch, Post, StartFlag], Mapping[Kind, Driver]] = make_drivers
    save_journal: Callable[[Loop, str, Journal | None, Callable[[str], None]], None] = save_journal
    probe_disk: ProbeDisk = probe_disk
    probe_vips: ProbeVips = probe_vips
    start_flag: Callable[[str], StartFlag] = StartFlag
    hook_flag: Callable[[NodeConfig], HookFlag] = HookFlag
    lease_file: Callable[[NodeConfig], LeaseFile] = LeaseFile
    arm_watchdog: Callable[[str, int], watchdog_device.ArmedDevice] = watchdog_device.arm
    disarm_watchdog: Callable[[str], None] = watchdog_device.disarm
    inspect_watchdog: Callable[[str, int], str | None] = watchdog_device.inspect
    has_watchdog_fired: Callable[[str], bool] = watchdog_device.has_fired
    database_file: Callable[[Loop, str], DatabaseFile] = DatabaseFile
    database_exit: Callable[[Loop, Callable[[], None]], ExitWatch] = ExitWatch


LINUX = Platform()


class ResourceManager:
    """Runs the controller of one node on the event loop.

    `notify` sends the body of a NOTICE frame to all peers. `on_shutdown` is called once for each
    `Shutdown` event. `on_report` is called with each new report, before the actions that go with it.
    `on_step` is called with each step, after its actions.
    """

    emergency_type = EmergencyFile

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        notify: Callable[[bytes], None],
        on_shutdown: Callable[[], None],
        on_report: Callable[[Report], None] = lambda report: None,
        platform: Platform = LINUX,
        on_step: Callable[[Now, model.Event, list[model.Action]], None] = lambda now, event, actions: None,
    ) -> None:
        self._context = context
        self._lease = lease
        self._platform = platform
        self._notify = notify
        self._on_shutdown = on_shutdown
        self._on_report = on_report
        self._on_step = on_step
        self.controller = Controller(controller_settings(context.config))
        self.report = self.controller.report()
        self.is_saving = False
        self._journal_error = ""
        self._watchdog: watchdog_device.ArmedDevice | None = None
        self._events: collections.deque[model.Event] = collections.deque()
        self._is_stepping = self._is_closed = self._has_recovered = False
        self._timer = Timer()
        self._timer_ns = 0
        context.reports.add(Report, lambda: self.report)
        self._emergency = self.emergency_type(context, context.config.data_dir, self.post)
        flag = platform.start_flag(context.config.service_name)
        self._hook_flag = platform.hook_flag(context.config)
        self._hook_guard = HookGuard.UNDECIDED
        file = platform.database_file(context.loop, context.config.data_dir)
        self.database = DatabaseDriver(
            context, lease, self.post, file, platform.database_exit, self._emergency.refresh
        )
        drivers = platform.make_drivers(context, lease, self.post, flag)
        self.drivers = {Kind.REPLICATION: self.database, **drivers}
        terms = platform.lease_file(context.config)
        self._renewal = LeaseRenewal(
            context, lease, self.post, flag, terms, self.drivers[Kind.UNIT].known_groups
        )

    @property
    def is_busy(self) -> bool:
        """True while an exit would cut short a write, or the cleanup of an interrupted verb."""
        return self.is_saving or self.database.scheduler.is_busy

    def guard_hook_units(self) -> None:
        """Keep the hook units from starting until the controller has decided. Call before the node starts."""
        self._warn(self._hook_flag.prepare())

    def post(self, event: model.Event) -> None:
        """Step the controller with `event`. An event posted during a step is handled right after it."""
        if isinstance(event, (model.Recover, model.ClusterView)):
            self._emergency.refresh()  # these start or stop resources, so they cannot wait for the next poll
        self._events.append(event)
        if self._is_stepping:
            return
        self._is_stepping = True
        while self._events:
            self._step(self._events.popleft())
        self._is_stepping = False

    def reload(self) -> None:
        for driver in self._distinct_drivers():
            driver.reload()
        self.post(model.Reload(controller_settings(self._context.config)))

    def reap(self) -> None:
        """Collect child processes after SIGCHLD."""
        for driver in self._distinct_drivers():
            driver.reap()

    def close(self) -> None:
        """Kill the drivers' processes and do nothing more."""
        self._is_closed = True
        self._emergency.close()
        self._renewal.close()
        self._warn(self._hook_flag.close())
        self._timer.cancel()
        for driver in self._distinct_drivers():
            driver.close()

    def _warn(self, error: str) -> None:
        if error:
            self._context.log.warning("%s", error)

    def _distinct_drivers(self) -> list[Driver]:
        return list(dict.fromkeys(self.drivers.values()))

    def _step(self, event: model.Event) -> None:
        if self._is_closed:
            return
        loop = self._context.loop
        now = Now(loop.now(), self._lease.left_ns, time.time())
        actions = self.controller.step(now, event)
        deadline_ns = self.controller.deadline_ns
        if deadline_ns is not None and not (self._timer.is_set and self._timer_ns <= deadline_ns):
            self._timer.cancel()
            self._timer = loop.at(deadline_ns, lambda: self.post(model.Signal.TICK))
            self._timer_ns = deadline_ns
        # Until it has read the journal, the controller does not know what the previous supervisor has left.
        self._has_recovered |= isinstance(event, model.Recover)
        if self._has_recovered:
            # This comes before any start, and before the report that lets a successor trust the lease again.
            self._renewal.follow(self.controller.leased_units)
        report = self.controller.report()
        self._follow_hook_units(report, is_poll=isinstance(event, model.HookUnitsChecked))
        if report.emergency != self.report.emergency:
            for driver in self._distinct_drivers():
                driver.on_emergency(report.emergency)
        if report.to_check != self.report.to_check:
            self.drivers[Kind.UNIT].check(report.to_check)
        if report.blocking_duplicate != self.report.blocking_duplicate and any(report.blocking_duplicate):
            self._context.log.info("%s starts once %s has stopped its copy", *report.blocking_duplicate)
        if promise.is_binding(report.promise_ns) and report.promise_ns != self.report.promise_ns:
            self._context.log.info("promises to halt within %.1f s of its lease", report.promise_ns / SECOND)
        elif promise.is_binding(self.report.promise_ns) and report.promise_ns > self.report.promise_ns:
            self._context.log.info("withdraws its promise; a successor would wait the whole takeover delay")
        if report != self.report:
            # The node must know that something may run before it does, in case this process dies (P6.5).
            self.report = report
            self._context.reports.send(Report)
            self._on_report(report)
        self.database.follow(self.controller.agent_mode)
        for action in actions:
            self._perform(action)
        self._on_step(now, event, actions)

    def _follow_hook_units(self, report: Report, *, is_poll: bool) -> None:
        # An operator may have changed the files, so each poll sets them again.
        is_due = is_poll or report.hook_guard is not self._hook_guard
        if is_due and self._has_recovered and report.hook_guard is not HookGuard.UNDECIDED:
            self._hook_guard = report.hook_guard
            self._warn(self._hook_flag.set(is_blocked=report.hook_guard is HookGuard.BLOCKED))
        # A start changes the parts of the units, and a stop makes the poll in progress stale.
        has_settled = report.state is not self.report.state and report.state in (State.RUNNING, State.STOPPED)
        if has_settled or report.follower.units != self.report.follower.units:
            self.drivers[Kind.UNIT].watch_hook_units(report.follower.units)

    def _perform(self, action: model.Action) -> None:
        log = self._context.log
        if isinstance(action, model.Call):
            getattr(self.drivers[action.resource.kind], action.op.value)(action)
        elif isinstance(action, model.WriteJournal):
            self.is_saving = True
            data_dir = self._context.config.data_dir
            self._platform.save_journal(self._context.loop, data_dir, action.journal, self._saved)
        elif isinstance(action, model.WatchdogCall):
            self._operate_watchdog(action)
        elif isinstance(action, model.WatchdogUnfed):
            when = "soon" if action.left_ns is None else f"in {action.left_ns / SECOND:.1f} s"
            log.warning("the watchdog is no longer fed; it resets this host %s unless it is disarmed", when)
        elif isinstance(action, model.ArmedReboot):
            log.warning("%s", describe_reboot(action))
            self._context.reports.add_to_history(HistoryEvent.WATCHDOG, describe_reboot(action))
        elif isinstance(action, model.Notify):
            self._notify(encode_notice(action.notice, action.record))
        elif isinstance(action, model.EndEmergency):
            self._emergency.end()
        elif isinstance(action, model.Transition):
            why = f" ({self._explain(action.cause)})" if action.cause else ""
            log.info("resources: %s%s", action.state.value.replace("_", " "), why)
        elif isinstance(action, model.LogServiceGone):
            log.warning(
                "the follower hook has failed, but its service is gone, because port %d has closed; "
                "failing over, and retrying the hook until it succeeds",
                action.port,
            )
        elif isinstance(action, model.LogFailure):
            log.error("%s", describe(action.cause))
            # The script driver records each failed attempt of a hook itself.
            if action.stop_failed or action.cause.reason is not Reason.SCRIPT_FAILED:
                event = HistoryEvent.STOP_FAILED if action.stop_failed else HistoryEvent.RESOURCE_FAILED
                self._context.reports.add_to_history(event, describe(action.cause, with_output=True))
        else:
            self._on_shutdown()

    def _operate_watchdog(self, call: model.WatchdogCall) -> None:
        log = self._context.log
        try:
            if call.op is model.WatchdogOp.ARM:
                self._watchdog = self._platform.arm_watchdog(call.device, call.timeout_s)
                log.info("watchdog armed: %s, timeout %d s", call.device, self._watchdog.timeout_s)
                self.post(model.WatchdogArmed(self._watchdog.timeout_s))
            elif call.op is model.WatchdogOp.FEED:
                not_none(self._watchdog).feed()
            else:
                self._disarm_watchdog(call.device)
                log.info("watchdog disarmed")
        except watchdog_device.WatchdogError as error:
            if call.op is model.WatchdogOp.ARM:
                self.post(model.WatchdogArmed(error=str(error)))
            else:
                log.error("cannot %s the watchdog: %s", call.op.value, error)

    def _disarm_watchdog(self, device: str) -> None:
        armed = self._watchdog
        self._watchdog = None
        if armed:
            armed.disarm()
        else:
            self._platform.disarm_watchdog(device)

    def _explain(self, cause: Cause) -> str:
        """Describe `cause`. The controller knows only that the node was demoted; the node reports why."""
        facts = self._lease.facts
        if cause.reason is Reason.DEMOTED and facts.state != node_states.LEADER:
            cause = cause._replace(detail=facts.reason)
        return describe(cause)

    def _saved(self, error: str) -> None:
        if error and error != self._journal_error:
            self._context.log.error("cannot write the resource journal, will retry: %s", error)
        self.is_saving = False
        self._journal_error = error
        self.post(model.JournalWritten(error))
