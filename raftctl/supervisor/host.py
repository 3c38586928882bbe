"""Everything that the supervisor runs on this host for one node: resources, checks, fence, hooks and alerts.

`Host` passes the node's messages on to those parts. It outlives the node's processes.
"""

from __future__ import annotations

import socket
from typing import Callable

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.config.vips import VirtualAddress
from raftctl.failover.model import (
    ChangeState,
    ClusterView,
    HealthChanged,
    Journal,
    Kind,
    NodeReady,
    Recover,
    Report,
    Shutdown,
    Signal,
)
from raftctl.lease_state import LeaseState
from raftctl.preflight.script_check import ScriptCheck
from raftctl.resources.alert import AlertCommand
from raftctl.resources.check import HealthChecks, Monitors
from raftctl.resources.context import NodeContext
from raftctl.resources.disk import DiskCheck, WriteCheck
from raftctl.resources.event_hooks import EventHooks
from raftctl.resources.failed_starts import FailedStarts
from raftctl.resources.fence import Fence
from raftctl.resources.fence_tester import FenceTester
from raftctl.resources.file_watch import FileWatch
from raftctl.resources.lead import CommandDriver
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.manager import LINUX, Platform, ResourceManager, load_journal
from raftctl.resources.settings import controller_settings
from raftctl.resources.systemd.dropins import DropInWatch
from raftctl.resources.systemd.keeper import KeeperUnit
from raftctl.resources.vip.interfaces import InterfaceWatch
from raftctl.resources.vip.placement import PlacementWatch
from raftctl.resources.vip.presence import PresenceWatch
from raftctl.resources.vip.probe import SuccessorProbe, TakeoverProbe
from raftctl.resources.watchdog_health import WatchdogCheck
from raftctl.supervisor.readiness_watch import ReadinessWatch
from raftctl.util import clock, node_states
from raftctl.util.instants import Instant


class Host:
    """Runs on the event loop. See `ResourceManager` for `notify` and `on_shutdown`."""

    interfaces_type = InterfaceWatch
    keeper_type = KeeperUnit
    placement_type = PlacementWatch
    presence_type = PresenceWatch
    readiness_type = ReadinessWatch
    scripts_type = ScriptCheck
    starts_type = FailedStarts
    writes_type = WriteCheck

    def __init__(
        self,
        context: NodeContext,
        notify: Callable[[bytes], None],
        on_shutdown: Callable[[], None],
        now: Callable[[], Instant] = clock.now,
        platform: Platform = LINUX,
    ) -> None:
        self._context = context
        self._platform = platform
        self._view = ClusterView()
        self._reach = HealthChanged("network", None)
        self.placement = self.placement_type(context)
        self.lease = LeaseWatch(context.loop, self._lease_changed, now)
        self.event_hooks = EventHooks(context)
        self.fence = Fence(context, self.lease)
        self.fence_tester = FenceTester(context, self.lease)
        self._probe = TakeoverProbe(
            context, platform.probe_vips, lambda vips: self.resources.drivers[Kind.VIP].on_unanswered(vips)
        )
        self._successor = SuccessorProbe(
            context, platform.probe_vips, lambda: self.resources.post(Signal.VIP_TAKEN)
        )
        self.alert = AlertCommand(context, self.lease)
        self._starts = self.starts_type(context)
        self._monitors = Monitors(
            context, self.lease, lambda event: self.resources.post(event), self._starts.on_monitors
        )
        self._dropins = DropInWatch(context, lambda event: self.resources.post(event))
        self._scripts = self.scripts_type(context)
        self._readiness = self.readiness_type(context)
        self._keeper = self.keeper_type(context, lambda: self.resources.post(Signal.TICK))
        self._followers = [
            self._dropins.follow,
            self._keeper.follow,
            self._monitors.follow,
            self._readiness.follow,
            self._scripts.follow,
            self._successor.follow,
        ]
        self._presence = self.presence_type(
            context, lambda absent: self.resources.drivers[Kind.VIP].on_presence(absent)
        )
        self.resources: ResourceManager = ResourceManager(
            context, self.lease, notify, on_shutdown, self._report_changed, platform, self._starts.observe
        )
        self.resources.guard_hook_units()
        post = self.resources.post
        self.check = HealthChecks(context, self.lease, post)
        self._followers.append(self.check.follow)  # only now, because creating it causes a report
        self._disk = DiskCheck(context, context.config.data_dir, platform.probe_disk, post)
        self._writes = self.writes_type(context, context.config.data_dir)
        self._watchdog = WatchdogCheck(context, platform.inspect_watchdog, self.resources)
        self._files = FileWatch(context)
        self._interfaces: dict[VirtualAddress, InterfaceWatch] = {}
        self._watch_interfaces(may_block=True)

    @property
    def shutdown_limit_ns(self) -> int:
        """The longest time from `shut_down` to `on_shutdown`."""
        return self.resources.controller.shutdown_limit_ns

    def recover(self, opened: ipc.DirectoryOpened) -> None:
        """Recover from the previous run, using the journal that the first node process read."""
        same_lock = opened.same_lock
        same_boot = opened.same_boot
        text = opened.journal
        if text is not None and same_boot and not same_lock:
            self._context.log.warning("the data directory is a copy; not stopping the original's resources")
            text = None
        journal = load_journal(text, self._context.config, self._context.log)
        if journal and not same_lock:
            # The journal comes from another host, where the same paths may refer to different scripts.
            journal = Journal(resources=controller_settings(self._context.config).resources)
        was_reset = bool(journal and journal.watchdog and self._platform.has_watchdog_fired(journal.watchdog))
        self.resources.post(Recover(opened.instance, journal, same_boot, was_reset=was_reset))
        self.resources.database.watch(is_copy=not (same_lock or opened.is_renumbered))
        self._keeper.follow(self.resources.report)
        self._watchdog.poll()

    def attach(self, lease_state: LeaseState) -> None:
        """Use the lease state of a new node process."""
        self._context.groups.attach(lease_state)
        self.lease.attach(lease_state)
        self.check.start()

    def node_ready(self, instance: str) -> None:
        self.resources.post(NodeReady(instance))
        self.event_hooks.set_ready()
        self.alert.poll()

    def receive_state(self, message: ipc.StateChanged) -> None:
        if message.state == node_states.CANDIDATE and self.lease.reported.state == node_states.FOLLOWER:
            self.resources.drivers[Kind.UNIT].prepare()
        if message.view.is_handed_over:
            self.resources.drivers[Kind.VIP].on_handover(message.term)
        self._view = message.view
        self.lease.set_state(message)
        self.alert.poll()

    def receive_cluster(self, message: ipc.ClusterChanged) -> None:
        self.lease.set_members(message.members)
        self.event_hooks.observe_cluster(message.members, message.has_quorum, message.reason)

    def listen_for_commands(self, listener: socket.socket | None) -> None:
        driver = self.resources.drivers[Kind.COMMAND]
        if isinstance(driver, CommandDriver):
            driver.listen(listener)

    def detach(self, reason: str) -> None:
        """Handle the exit of the node process. `reason` is passed to the hooks."""
        self._context.groups.attach(None)
        self._view = ClusterView()
        self.lease.detach(reason)
        self.resources.database.on_node_exit()

    def reload(self, node: NodeConfig) -> str:
        """Apply a new configuration. Return a message if part of it is deferred, otherwise ""."""
        self._context.config = node
        for part in (self.fence, self.resources, self.check, self._monitors, self.alert, self._scripts):
            part.reload()
        self._dropins.reload()
        self.fence_tester.reload()
        self.placement.reload()
        self._files.reload()
        self._watch_interfaces(may_block=False)
        deferred = [each.name for each in self.resources.report.changes if each.state is ChangeState.DEFERRED]
        if not deferred:
            return ""
        return (
            f"changes to {', '.join(deferred)} apply at the next failover; "
            "to apply them now, run: raftctl hook rerun"
        )

    def shut_down(self, *, orderly: bool) -> None:
        """Stop the resources, and run the `stop` hook if the shutdown is `orderly`."""
        self.resources.post(Shutdown(orderly))

    def force_stop(self) -> None:
        """Kill whatever is stopping, because of a second stop signal."""
        self.resources.post(Signal.FORCE_STOP)
        self.event_hooks.force_stop()

    def reap(self) -> None:
        """Collect child processes after SIGCHLD."""
        for part in (self.resources, self.event_hooks.runner, self.fence.runner, self.check, self._monitors):
            part.reap()
        self.alert.runner.reap()
        self.fence_tester.runner.reap()
        self._keeper.reap()

    def close(self) -> None:
        """Kill all child processes, because the supervisor is exiting."""
        for part in (
            self.fence,
            self.fence_tester,
            self.resources,
            self.event_hooks,
            self.alert,
            self.check,
            self._monitors,
            self._disk,
            self._writes,
            self._files,
            self._watchdog,
            self._dropins,
            self._keeper,
            self._scripts,
            self._readiness,
            self._presence,
            self.placement,
            self._successor,
            self._starts,
        ):
            part.close()
        for watch in self._interfaces.values():
            watch.close()

    def _watch_interfaces(self, *, may_block: bool) -> None:
        vips = self._context.config.virtual_addresses
        for vip in [each for each in self._interfaces if each not in vips]:
            self._interfaces.pop(vip).withdraw()
        for vip in [each for each in vips if each not in self._interfaces]:
            self._interfaces[vip] = self.interfaces_type(
                self._context,
                vip,
                lambda: self.lease.is_leader,
                self.resources.post,
                election_min_ns=self._context.config.election_min_ns,
                may_block=may_block,
            )

    def _report_changed(self, report: Report) -> None:
        for follow in self._followers:
            follow(report)
        self._presence.wake()
        self.event_hooks.observe_health(report)

    def _lease_changed(self) -> None:
        if self._reach.problem != self._view.cut_off:
            self._reach = self._reach._replace(problem=self._view.cut_off)
            self.resources.post(self._reach)
        self.resources.post(self._view)
        self._probe.follow(self._view, self._context.config.virtual_addresses)
        if self.lease.is_known:
            self.event_hooks.observe_state(self.lease.facts)
