"""What the supervisor's parts share for one node: its configuration, reports and running process groups.

The groups are written to the node's lease state, so that the node or `after-stop` can terminate those that
outlive the supervisor (P6). Each part of the supervisor registers its own report. Sending never blocks: the
next report replaces a lost one, and the newest history entries are queued until a node process accepts them.
"""

from __future__ import annotations

import collections
import logging
import time
from typing import Callable, TypeVar

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.lease_state import GROUPS_LIMIT, LeaseState
from raftctl.util import listening, process_groups
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.process_id import Group

QUEUE_LIMIT = 32
# The minimum interval between reports that clients or scripts can trigger.
SOON_NS = 100_000_000

_Report = TypeVar("_Report", bound=ipc.ToNode)


class NodeContext:
    """The loop, log, configuration, process groups and reports of one node, across its restarts.

    A reload replaces `config`, so read it when you need it. Not thread-safe: give a worker thread a snapshot.
    """

    def __init__(self, loop: Loop, log: logging.Logger, config: NodeConfig) -> None:
        self.loop = loop
        self.log = log
        self.config = config
        self.groups = RunningGroups()
        self.reports = NodeReports(loop)
        self.read_ports = listening.read_ports  # the simulator replaces it
        self.hook_failures: dict[str, int] = {}  # event → how often its hook has failed


class RunningGroups:
    """Writes the running process groups to the lease state. Each runner has a name and one group."""

    def __init__(self) -> None:
        self._lease_state: LeaseState | None = None
        self._resources: dict[str, Group] = {}
        self._others: dict[str, Group] = {}

    def attach(self, lease_state: LeaseState | None) -> None:
        """Switch to the lease state of a new node process. Pass None when the process has exited."""
        self._lease_state = lease_state
        self._publish()

    def register(self, runner: str, pid: int | None, *, is_resource: bool = False) -> None:
        """Record the process group, led by `pid`, that `runner` is running. None clears the entry.

        `is_resource` means that the group belongs to a resource, so the next leader waits for it to exit
        (P6).
        """
        groups = self._resources if is_resource else self._others
        if pid is None:
            groups.pop(runner, None)
        else:
            groups[runner] = process_groups.of(pid)
        self._publish()

    def _publish(self) -> None:
        if self._lease_state:
            resources = tuple(self._resources.values())
            # There may be one slot too few if the fence hook is still exiting while everything else starts.
            others = tuple(self._others.values())[: GROUPS_LIMIT - 1 - len(resources)]
            self._lease_state.publish_groups(resources, others)


class NodeReports:
    """Sends reports and events to the node. A report is identified by its record type."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._sources: dict[type, Callable[[], ipc.ToNode | None]] = {}
        self._send: Callable[[ipc.ToNode], bool] | None = None
        self._queue: collections.deque[ipc.ToNode] = collections.deque(maxlen=QUEUE_LIMIT)
        self._soon: dict[type[ipc.ToNode], None] = {}  # an ordered set
        self._timer = Timer()

    def add(self, kind: type[ipc.ToNode], source: Callable[[], ipc.ToNode | None]) -> None:
        """Register `source`, which returns the current report of this `kind`, or None if there is none."""
        self._sources[kind] = source

    def publish(self, report: ipc.ToNode) -> bool:
        """Make `report` the current one of its kind. If that is a change, send it and return True."""
        kind = type(report)
        if report == self.current(kind):
            return False
        self.add(kind, lambda: report)
        self.send(kind)
        return True

    def current(self, kind: type[_Report]) -> _Report | None:
        """Return the current report of this `kind`, or None if there is none."""
        report = self._sources[kind]() if kind in self._sources else None
        return report if isinstance(report, kind) else None

    def attach(self, send: Callable[[ipc.ToNode], bool] | None) -> None:
        """Send all reports to a node process that has become ready. Pass None once it has exited."""
        self._send = send
        for kind in self._sources:
            self.send(kind)
        self._send_queue()

    def send(self, kind: type[ipc.ToNode]) -> None:
        """Send the current report of this `kind`, if there is a node process."""
        if self._send and (report := self._sources[kind]()) is not None:
            self._send(report)

    def send_soon(self, kind: type[ipc.ToNode]) -> None:
        """Send the report within `SOON_NS`, coalescing changes until then."""
        self._soon[kind] = None
        self._wake_soon()

    def add_to_history(self, event: HistoryEvent, text: str) -> None:
        """Queue a history entry, which the current or the next node process writes."""
        self.queue(ipc.SupervisorEvent(event, time.time(), text))

    def queue(self, message: ipc.ToNode) -> None:
        """Send `message` soon. If there is no node process, it waits for the next one."""
        self._queue.append(message)
        self._wake_soon()

    def flush(self) -> None:
        """Immediately send everything that `send_soon` and `queue` have deferred."""
        self._timer.cancel()
        soon = self._soon
        self._soon = {}
        for kind in soon:
            self.send(kind)
        self._send_queue()

    def _wake_soon(self) -> None:
        if not self._timer.is_set:
            self._timer = self._loop.after(SOON_NS, self.flush)

    def _send_queue(self) -> None:
        while self._send and self._queue and self._send(self._queue[0]):
            self._queue.popleft()
