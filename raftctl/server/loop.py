"""The node's event loop: feeds the inbox to `cluster/node.py` and performs its effects. Decides nothing.

A *tick* processes the inputs that have arrived and performs their effects (`TickLoop`). Only one thread runs
a tick at a time: the node thread or, while that is asleep, a thread that delivers a peer's frame, a
completed write or a lone client's request. "Use only in a tick" in a docstring means that only the thread
running the tick may make the call. `NodePorts` connects the node to the disk, peers, clients and the
supervisor.

`Alarm` keeps one deadline on a `threading.Timer`. Postponing it does not restart the timer, which fires early
and then waits again. A follower's deadline moves with every heartbeat, and this avoids starting a
thread each time.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import Any, Callable

from raftctl import ipc
from raftctl.cluster.networks import Network
from raftctl.cluster.node import Node
from raftctl.cluster.ports import Identity
from raftctl.cluster.store.consistency import Digest
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RemoteAction
from raftctl.cluster.visible_state import NodeStatus
from raftctl.failover.database.rules import ReplicationView
from raftctl.failover.notify.events import FenceTarget
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.net.dialer import ConnectionDown, ConnectionUp, Dialer, ForeignClusterSeen
from raftctl.net.listener import FrameIn
from raftctl.observe.history import History
from raftctl.observe.metrics import Counters
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.inputs import LEADER, Decision, DiskSpace, Persisted, View
from raftctl.raft.messages import ORIGIN, UNLIMITED
from raftctl.resources.systemd.keeper_file import LeaseEndWriter
from raftctl.server.api import CommandHandlers
from raftctl.server.inbox import DiskSpaceChanged, Expiry, Inbox, NodeCall, PeerDialed, Wake
from raftctl.server.node_handle import NodeHandle
from raftctl.server.quorum_watch import Quorum
from raftctl.server.snapshotter import ChunkRead, SnapshotSaved, Snapshotter
from raftctl.storage.datadir import Directory
from raftctl.storage.disk_io import DataFileError
from raftctl.storage.wal import WalWriter
from raftctl.util import clock, node_states
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import REJOIN_HINT, ProtocolError
from raftctl.util.instants import Instant

_log = logging.getLogger(__name__)

# An upper bound on the node thread's sleep. A follower's deadlines are delivered by the alarm.
MAX_WAIT_S = 5.0
MAX_WAIT_NS = 5_000_000_000
# A tick that is due sooner than this gets no alarm, because starting the timer thread would take as long.
_SOON_NS = 200_000


class Alarm:
    """Calls `ring` on the timer thread once both clocks have reached the deadline. Thread-safe."""

    def __init__(self, ring: Callable[[], None]) -> None:
        self._on_wake = ring
        self._lock = threading.Lock()
        self._deadline: Instant | None = None
        self._timer: threading.Timer | None = None
        self._fires: Instant | None = None
        self._closed = False

    def set(self, deadline: Instant | None) -> None:
        """Replace the deadline; None cancels it."""
        if deadline is None is self._deadline:
            return  # the usual case on a leader, at every heartbeat
        with self._lock:
            self._deadline = deadline
            if deadline is not None and (self._fires is None or deadline < self._fires):
                self._arm(deadline)

    def _arm(self, deadline: Instant) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = self._fires = None
        if self._closed:
            return
        timer = threading.Timer(clock.now().until(deadline) / 1e9, self._fire)
        timer.name = "alarm"
        timer.daemon = True
        timer.start()
        self._timer = timer
        self._fires = deadline

    def _fire(self) -> None:
        while True:
            with self._lock:
                timer = self._timer
                if timer is not threading.current_thread():
                    return  # replaced while it fired
                due = self._deadline
                left_ns = clock.now().until(due) if due else 0
                if not left_ns:
                    self._timer = self._fires = self._deadline = None
                    break
                self._fires = due
            if timer.finished.wait(left_ns / 1e9):
                return  # canceled
        if due:
            self._on_wake()

    def close(self) -> None:
        with self._lock:
            self._closed = True
            if self._timer is not None:
                self._timer.cancel()


class TickLoop:
    """Runs the node's ticks.

    The node thread calls `run`, which only serves `NodeCall`s until `start`, and then runs ticks until
    `stop`.
    """

    def __init__(
        self,
        node: Node,
        inbox: Inbox,
        counters: Counters,
        close_connection: Callable[[FrameIn, ProtocolError], None],
    ) -> None:
        """`close_connection` closes the connection of a peer that violated the protocol (`PeerServer`)."""
        self.node = node
        self._inbox = inbox
        self._counters = counters
        self._close_connection = close_connection
        self._alarm = Alarm(lambda: inbox.post(Wake()))
        # Until ticks have started, this process cannot have led, so it has nothing to release.
        self.is_running = False
        self._stopped = False
        self._tick_lock = threading.Lock()
        self._next_tick: Instant | None = None  # the node thread's deadline; None before its first tick
        inbox.tick_or_post = self.tick_or_post

    def first_tick(self) -> None:
        """Run the first tick, from a `NodeCall`: the node publishes its state and dials its peers."""
        self._tick([])

    def start(self) -> None:
        """Allow further ticks after `first_tick`. Any thread."""
        self.is_running = True
        self._inbox.post(Wake())

    def stop(self) -> None:
        self._stopped = True
        self._inbox.post(Wake())

    def run(self) -> None:
        items = self._serve_calls()
        while not self._stopped:
            with self._tick_lock:
                next_tick = self._next_tick = self._tick(items)
            items = self._inbox.take(clock.now().until(next_tick) / 1e9)
        self._alarm.close()

    def tick_or_post(self, item: object) -> None:
        """Run a tick for `item` on the calling thread if the node thread is asleep; otherwise post it.

        This saves a thread wakeup, and gives 20% more linearizable reads per second. The caller must not hold
        any lock.
        """
        if not (self._next_tick and self._inbox.is_awaited and self._tick_lock.acquire(blocking=False)):
            if isinstance(item, FrameIn):
                self._inbox.post_frame(item.hello.address, len(item.body), item)
            else:
                self._inbox.post(item)
            return
        try:
            is_early = self._tick([item]) < self._next_tick
        except Exception as error:
            # End the process, as in any tick: the caller might mistake this for a lost connection.
            threading.excepthook(
                threading.ExceptHookArgs(
                    (type(error), error, error.__traceback__, threading.current_thread())
                )
            )
            raise
        finally:
            self._tick_lock.release()
        if is_early:
            self._inbox.post(Wake())

    def _tick(self, items: list[object]) -> Instant:
        """Deliver `items` and tick the node; return when the node thread must run next."""
        started = clock.now()  # after all `items` arrived, because leader stickiness starts here
        for item in items:
            try:
                _HANDLERS[type(item)](self.node, started, item)
            except ProtocolError as error:
                if not isinstance(item, FrameIn):
                    raise
                # The frame has changed nothing (P8).
                self._close_connection(item, error)
        due = self.node.tick(clock.now())
        ended = clock.now()
        self._counters.record_iteration(ended.since(started))
        if self.node.core.role == LEADER or ended.until(due) <= _SOON_NS:
            # A leader's heartbeats are due several times a second, and each Timer is a new thread.
            self._alarm.set(None)
            return due
        self._alarm.set(due)
        return ended.plus(MAX_WAIT_NS)

    def _serve_calls(self) -> list[object]:
        """Serve calls and expire requests until `start`; return the other items that arrived meanwhile."""
        held: list[object] = []
        while not (self.is_running or self._stopped):
            for item in self._inbox.take(MAX_WAIT_S):
                if isinstance(item, NodeCall):
                    item.run(self.node, clock.now())
                elif isinstance(item, Expiry):
                    requests = [each for each in held if isinstance(each, NodeRequest)]
                    for request in (each for each in requests if each.token == item.token):
                        held.remove(request)
                        self.node.ports.respond(request, NodeResponse(ErrorCode.NO_LEADER))
                else:
                    held.append(item)
        return held


def _on_wake(node: Node, now: Instant, item: Wake) -> None:
    if item.callback:
        item.callback()


def _on_disk_space_changed(node: Node, now: Instant, item: DiskSpaceChanged) -> None:
    is_full = item.room is not None
    if is_full and not node.core.is_full:
        _log.warning("%s; until then this node rejects writes, but still votes and follows", item.why)
    elif node.core.is_full and not is_full:
        _log.warning("the disk has free space again; accepting writes")
    node.core.step(now, DiskSpace(UNLIMITED if item.room is None else item.room))


# The type of an inbox item → its handler, which receives an item of that type.
_HANDLERS: dict[type, Callable[[Node, Instant, Any], object]] = {
    ConnectionUp: lambda node, now, item: node.connected(now, item.address, item.generation, item.hello),
    ConnectionDown: lambda node, now, item: node.disconnected(
        now, item.address, item.generation, item.reason, item.exclusion, is_up=item.is_up
    ),
    ForeignClusterSeen: lambda node, now, item: node.found_other_cluster(now, item.address, item.hello),
    FrameIn: lambda node, now, item: node.receive(now, item.hello, item.kind, item.body),
    Persisted: lambda node, now, item: node.persisted(now, *item),
    DiskSpaceChanged: _on_disk_space_changed,
    SnapshotSaved: lambda node, now, item: node.snapshot_taken(now, item.mark),
    ChunkRead: lambda node, now, item: node.chunk_read(now, item.peer, item.wanted, item.data),
    Digest: lambda node, now, item: node.digested(item),
    PeerDialed: lambda node, now, item: node.accepted(now, item.hello),
    Wake: _on_wake,
    NodeRequest: lambda node, now, item: node.submit(now, item),
    Expiry: lambda node, now, item: node.requests.expire(item.token),
    NodeCall: lambda node, now, item: item.run(node, now),
}


class HangLog:
    """Logs when a disk write hangs, and when it finally completes."""

    def __init__(self, writer: WalWriter) -> None:
        self._writer = writer
        self._since: Instant | None = None  # when the hung write started

    def update(self, now: Instant, *, is_hung: bool) -> None:
        """Log any change of `View.is_hung`."""
        since = self._writer.in_flight_since
        path = self._writer.active_path
        if is_hung and self._since is None and since is not None:
            self._since = since
            _log.error(
                "%s: the disk is not responding: a write has been blocked for %.1f s; this node will "
                "not store data or campaign until it completes; check the kernel log (dmesg)",
                path,
                now.since(since) / 1e9,
            )
        elif not is_hung and self._since is not None:
            _log.warning(
                "%s: the disk is responding again; a write took %.1f s", path, now.since(self._since) / 1e9
            )
            self._since = None


class NodePorts:
    """Implements `Ports` with the real disk, network, clients and supervisor.

    `notify` sends a message to the supervisor and must not block.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        directory: Directory,
        writer: WalWriter,
        snapshotter: Snapshotter,
        dialer: Dialer,
        handlers: CommandHandlers,
        handle: NodeHandle,
        lease_state: LeaseState,
        lease_end: LeaseEndWriter,
        notify: Callable[[ipc.FromNode], None],
        members_changed: Callable[[tuple[str, ...]], None],
        history: History,
        quorum: Quorum,
        run_remote_action: Callable[[NodeRequest, RemoteAction], None],
        disconnect: Callable[[], None],
        last_heard: Callable[[str, Network], Instant | None],
        second_ip: Callable[[str], str],
    ) -> None:
        self.submit = writer.submit
        self.respond = handlers.deliver
        self.take_snapshot = snapshotter.take
        self.read_chunk = snapshotter.read
        self.digest = snapshotter.digest
        self.adopt_cluster = directory.adopt_cluster
        self.adopt_level = directory.adopt_level
        self.send = dialer.send
        self.dial = dialer.set_targets
        self.run_remote_action = run_remote_action
        self.disconnect = disconnect
        self.last_heard = last_heard
        self.second_ip = second_ip
        self.unix_time = time.time
        self._identity = identity
        self._data_dir = directory.path
        self._handle = handle
        self._lease_state = lease_state
        self._lease_end = lease_end
        self._watches = handlers.watches
        self._notify = notify
        self._members_changed = members_changed
        self._history = history
        self._quorum = quorum
        self._reported_members: tuple[Member, ...] | None = None
        self._hang_log = HangLog(writer)
        self._published = PublishedLease()
        self._led_term = 0
        self._state = ""
        self._previous = node_states.UNINITIALIZED
        self._configuration: Configuration | None = None
        self._members: tuple[str, ...] = ()
        self._waiting: str | None = None
        self._resource_state: tuple[object, ...] = ()
        self._fence = FenceTarget()
        self._replication: ReplicationView | None = None

    def abort(self, problem: str) -> None:
        raise DataFileError(
            self._data_dir,
            f"{problem}; this host's memory or disk has corrupted it",
            f"check both; {REJOIN_HINT}",
        )

    def publish_lease(self, view: View, *, renews: bool) -> None:
        if renews:
            self._handle.renew_lease(view)
        leads = view.role == LEADER
        if leads:
            self._led_term = view.term
        state = PublishedLease(self._identity.incarnation, self._led_term, leads, view.holds_until)
        if state != self._published:
            self._published = state
            now = clock.now()
            self._lease_end.publish(now.boot, now.left_within(view.holds_until))
            self._lease_state.publish(state)
            if not leads:
                self._handle.end_lease()

    def publish(self, status: NodeStatus, decisions: tuple[Decision, ...]) -> None:
        for decision in decisions:
            level = logging.DEBUG if decision.is_detail else logging.INFO
            _log.log(level, "term %d: %s; this node %s", status.view.term, decision.cause, decision.effect)
        now = clock.now()
        self._hang_log.update(now, is_hung=status.view.is_hung)
        state = status.state(now, self._identity.instance)
        if status.view.configuration is not self._configuration:
            self._set_configuration(status.view.configuration)
        self._report_cluster(now, status)
        self._history.observe(status, state == node_states.LEADER, decisions)
        if (
            self._handle.config.replication
            and status.replication
            and status.replication.view != self._replication
        ):
            self._replication = status.replication.view
            self._notify(self._replication)
        resources = status.cluster_view(state)
        if self._handle.update(status, state) or resources != self._resource_state:
            self._resource_state = resources
            self._report_state(status, state, self._members)
        if status.fence != self._fence:
            self._fence = status.fence
            self._notify(self._fence._replace(name=self._handle.name(self._fence.member)))
        if status.waiting_for != self._waiting:
            self._waiting = status.waiting_for
            _log.info("%s", status.waiting_for or "member of a cluster")
            self._report_status_line(status, state)

    def _set_configuration(self, configuration: Configuration) -> None:
        members = tuple(member.address for member in configuration.members)
        if self._configuration is None or members != self._members:
            self._members_changed(members)
        self._configuration = configuration
        self._members = members

    def _report_cluster(self, now: Instant, status: NodeStatus) -> None:
        """Send the supervisor the members and the quorum state, for its hooks and reloads."""
        members = status.view.configuration.members if status.view.removed == ORIGIN else ()
        if self._quorum.check(now, status) or members != self._reported_members:
            self._reported_members = members
            addresses = tuple(member.address for member in members)
            voters = tuple(member.address for member in members if member.voter)
            self._notify(ipc.ClusterChanged(addresses, self._quorum.has_quorum, self._quorum.reason, voters))

    def _report_state(self, status: NodeStatus, state: str, members: tuple[str, ...]) -> None:
        view = status.view
        if state != self._state:
            self._previous = self._state or self._previous
            _log.info(
                "%s -> %s in term %d, leader %s",
                self._state or "start",
                state,
                view.term,
                self._leader_name(status),
            )
            self._watches.wake_all()
        change = (
            status.leader_change
            if state in (node_states.LEADER, node_states.FOLLOWER) and not status.stopping
            else None
        )
        reason = self._handle.explain(change) if change else status.cause
        self._notify(
            ipc.StateChanged(
                state=state,
                previous=self._previous,
                term=view.term,
                leader=status.leader_address,
                reason=reason,
                members=members,
                cluster_id=status.cluster_id,
                view=status.cluster_view(state),
            )
        )
        self._report_status_line(status, state)
        self._state = state

    def _leader_name(self, status: NodeStatus) -> str:
        return self._handle.name(status.leader_address) if status.leader_address else "unknown"

    def _report_status_line(self, status: NodeStatus, state: str) -> None:
        """Send the supervisor the text for the "Status:" line of `systemctl status`."""
        text = status.waiting_for or f"{state} in term {status.view.term}, leader {self._leader_name(status)}"
        self._notify(ipc.StatusLine(text))
