"""A node process: the production data directory, WAL, Raft core and `Node` on simulated ports."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Callable

from support.fakes.disk import Died

from raftctl.cluster.hello import NOTICE, PEER, RAFT, VERSION, Hello
from raftctl.cluster.members.bootstrap import Bootstrap
from raftctl.cluster.members.merge import advertised
from raftctl.cluster.networks import Network
from raftctl.cluster.node import Node
from raftctl.cluster.peers.admission import PeerRefusalCode
from raftctl.cluster.ports import Identity, NodeSettings, Ports
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.cluster.visible_state import NodeStatus
from raftctl.config.schema import STORE_LIMIT
from raftctl.failover.causes import Reason
from raftctl.failover.database.rules import AgentKind
from raftctl.failover.notices import decode_notice
from raftctl.ipc import SupervisorReports
from raftctl.kv.snapshot_format import Image
from raftctl.kv.state_machine import Store
from raftctl.lease_state import PublishedLease
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision, DiskSpace, View
from raftctl.raft.messages import UNLIMITED, EligibilityReport, Install, SnapshotMark
from raftctl.raft.wire_format import decode_message
from raftctl.resources.systemd.keeper_file import LeaseEndWriter
from raftctl.server.startup import open_data
from raftctl.storage.datadir import open_directory, switch_instance
from raftctl.storage.side_files import read_join_target, remove_join_target
from raftctl.util.addresses import parse
from raftctl.util.errors import DiskError
from raftctl.util.instants import Instant
from raftctl.version import __version__
from simulation import emergencies, intruders
from simulation.orphans import record_delivery
from simulation.promises import OldCore, as_old_release
from simulation.snapshots import Snapshotter
from simulation.supervisor import HOOK_TIMEOUT_NS
from simulation.two_networks import SECOND_SUFFIX

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.network import Connection

MS = 1_000_000
RETRY_NS = 1000 * MS  # the retry interval of `storage/wal.py`
DATA = "/data"
# Both the sender's and the receiver's checkers decode each message.
_decoded = functools.lru_cache(256)(decode_message)


class Process(Ports):
    """The counterpart of `server/main.py`. Only `Host.end_process` terminates it."""

    def __init__(self, host: Host) -> None:
        """Start from the host's disk. Raises `DiskError` or `Died` if startup fails."""
        self.host = host
        self.world = host.world
        self.address = host.address
        self.is_alive = True
        self.targets: tuple[str, ...] = ()
        self.connections: dict[str, Connection] = {}
        self.published: NodeStatus | None = None
        self.supervisor_reports = SupervisorReports()
        self.lease_state = PublishedLease()
        self.timing = host.timing
        self.silence_ns = 2 * host.timing.election_max
        self._inbox: list[tuple] = []
        self._tick_scheduled = False
        self._alarm: int | None = None
        self._effects = 0
        self.crash_at_effect = 0
        self.pending: Any = None  # the write in flight
        self._room: int | None = None
        self._next_try = 0
        self._led_term = 0
        self._lease_end = LeaseEndWriter(host.keeper)
        self.heard_from: set[str] = set()  # the addresses of the hosts that have sent it a frame
        self.heard: dict[tuple[str, Network], Instant] = {}  # see `last_heard`
        self.is_corrupted = False  # its store was corrupted in memory
        self.on_exit: Callable[[Process], None] = lambda process: None
        self.on_resigned: Callable[[], None] = lambda: None
        self._open()

    def _open(self) -> None:
        host = self.host
        rng = self.host.rng.child(f"start {self.host.starts}")
        self.start_id = f"s{self.host.number}-{self.host.starts}" + ("copy" if host.is_copy else "")
        directory = open_directory(DATA, new_instance=host.new_instance, files=host.disk, deadline_s=0.0)
        self._directory = switch_instance(directory, host.new_instance, host.disk)
        identity = self._directory.identity
        self.instance = identity.instance
        self.incarnation = identity.incarnation
        data = open_data(self._directory, host.disk)
        identity = self._directory.identity
        self._journal = data.wal
        self.snapshots = data.snapshots
        self.seen_peers = data.seen_peers
        self._snapshotter = Snapshotter(self)
        self.key = self.instance + ("/copy" if host.is_copy else "")  # one disk, one process at a time
        self.world.checkers.recovered(self, data.restored)
        profile = self.world.profile
        eligibility = EligibilityReport(host.eligibility.priority, healthy=not profile.checks)
        core = (OldCore if host.has_old_release else Core)(
            own=self.instance,
            incarnation=self.incarnation,
            timing=self.timing,
            restored=data.restored,
            now=self.now,
            random=rng.child("core").fraction,
            report=eligibility,
        )
        bootstrap = None
        if not data.restored.entries and not identity.cluster_id:
            target = read_join_target(DATA, host.disk)
            bootstrap = Bootstrap(
                self.address,
                self.instance,
                host.listed,
                target.address if target else host.join,
                self.world.new_cluster_id,
            )
        settings = NodeSettings(
            self.timing,
            host.takeover_delay,
            STORE_LIMIT,
            self.world.applications.requires_fence(host),
            profile.preempt_ms * MS if host.eligibility.preempt else None,
            profile.log_bytes,
            profile.compare_ms * MS,
            fence_timeout_ns=HOOK_TIMEOUT_NS * profile.fences,
            max_lag_ns=profile.max_lag_ms * MS if host.database else 0,
        )
        own = Identity(self.address, self.instance, self.incarnation, self.start_id, host.listed)
        self.machine = Node(
            identity=own,
            settings=settings,
            ports=self,
            core=core,
            store=data.store,
            seen_peers=self.seen_peers,
            cluster_id=identity.cluster_id,
            bootstrap=bootstrap,
        )
        if host.is_drained:
            self.machine.set_drained(True)

    # --- observable state

    @property
    def store(self) -> Store:
        return self.machine.applier.store

    @property
    def now(self):
        return self.host.clock.at(self.world.now)

    @property
    def is_reachable(self) -> bool:
        """True if the process can complete a handshake."""
        return self.is_alive and not self.host.is_frozen

    @property
    def is_deaf(self) -> bool:
        return self.is_alive and (self.host.is_suspended or self.host.is_stopped)

    @property
    def has_lease(self) -> bool:
        """True if it holds the lease now, according to the lease state that its supervisor reads."""
        return self.lease_state.leading and self.now.within(self.lease_state.lease_end)

    @property
    def sticky_until(self) -> Instant:
        """The end of its leader stickiness."""
        return self.machine.core._state.sticky.until

    @property
    def reports_leader(self) -> bool:
        return (
            self.is_alive
            and self.published is not None
            and self.published.state(self.now, self.instance) == "LEADER"
        )

    def hello(self, expected: str, generation: int) -> Hello:
        status = self.published or self.machine.status()
        term, last = self.machine.durable
        own = Hello(
            VERSION,
            PEER,
            status.cluster_id,
            self.address,
            expected,
            self.instance,
            self.incarnation,
            self.start_id,
            term,
            last,
            status.fresh,
            status.bootstrap_list,
            generation,
            election_min_ns=self.timing.election_min,
            heartbeat_ns=self.timing.heartbeat,
            release=__version__,
            cluster_state=status.cluster_state,
            key_count=status.key_count,
            answers_copies=True,
        )
        return advertised(own, status.joining)

    # --- inputs

    def begin(self) -> None:
        self._report_space()
        self._finish()

    def post(self, item: tuple) -> None:
        """Queue an input for the next tick, which runs shortly or when the process resumes."""
        if self.is_alive:
            self._inbox.append(item)
            self._schedule_tick()

    def resume(self) -> None:
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        if not self._tick_scheduled and not self.host.is_frozen:
            self._tick_scheduled = True
            self.world.after(self.world.tick_delay(), self._tick)

    def _tick(self) -> None:
        self._tick_scheduled = False
        if not self.is_alive or self.host.is_frozen:
            return
        items = self._inbox
        self._inbox = []
        try:
            for item in items:
                _STEPS[item[0]](self, *item[1:])
            self._finish()
        except Died:
            self.world.checkers.died_mid_tick(self)
            self.host.end_process("killed mid-tick")
        except DiskError as fault:
            self.host.disk_failed(fault)

    def _finish(self) -> None:
        due = self.machine.tick(self.now)
        self.world.checkers.after_tick(self)
        self._set_alarm(due)

    def _set_alarm(self, due: Instant | None) -> None:
        alarm = None if due is None else self.host.clock.reaches(self.world.now, due)
        if alarm is not None and alarm != self._alarm:
            self.world.at(alarm, self._on_timer, alarm)
        self._alarm = alarm

    def _on_timer(self, alarm: int) -> None:
        if not self.is_alive or alarm != self._alarm:
            return
        self._alarm = None
        self.post(("timer",))

    def connected(self, address: str, generation: int, hello: Hello) -> None:
        self.post(("connected", address, generation, hello))

    def accepted(self, hello: Hello) -> None:
        self.post(("accepted", hello))

    def disconnected(self, address: str, generation: int, reason: str) -> None:
        self.post(("disconnected", address, generation, reason, None))

    def failed_to_dial(self, address: str, reason: str, exclusion: PeerRefusalCode | None) -> None:
        self.post(("disconnected", address, 0, reason, exclusion))

    # --- ports

    def _effect(self) -> None:
        self._effects += 1
        if self._effects == self.crash_at_effect:
            raise Died(self._effects)

    def submit(self, write: Any) -> None:
        self._effect()
        self.world.checkers.hung_disks.writing(self)
        if write.seen_peers is not None:
            self.world.checkers.seen_peers.writing(self)
        if write.chunk:
            self.world.chunk_triggers.chunk(self.host)
        self.host.write(self, write)

    def take_snapshot(self, mark: SnapshotMark, image: Image) -> None:
        self._effect()
        self._snapshotter.take(mark, image)

    def digest(self, index: int, image: Image) -> None:
        self._effect()
        self._snapshotter.digest(index, image)

    def abort(self, problem: str) -> None:
        if not self.is_corrupted:
            self.world.fail("P1.6: intact store reported as corrupt", f"{self.host.name}: {problem}")
        raise DiskError(problem)

    def read_chunk(self, peer: str, wanted: Install) -> None:
        self._snapshotter.read(peer, wanted)

    def append(self, write: Any) -> None:
        """Complete a write, as the disk thread would."""
        has_room = self._journal.append(write)
        self.world.checkers.hung_disks.written(self)
        self.world.checkers.durable(self, write)
        self.post(("done", write.number, has_room))
        self._maintain_wal()

    def _maintain_wal(self) -> None:
        self._journal.maintain(may_grow=not self._journal.full or self.world.now >= self._next_try)
        self._report_space()

    def _report_space(self) -> None:
        if self._journal.full and self.world.now >= self._next_try:
            self._next_try = self.world.now + RETRY_NS
            self.world.at(self._next_try, self._try_again)
        if self._journal.space_left != self._room:
            self._room = self._journal.space_left
            self.post(("room", UNLIMITED if self._room is None else self._room))

    def _try_again(self) -> None:
        if self.is_alive and self._journal.full:
            try:
                self._maintain_wal()
            except DiskError as fault:
                self.host.disk_failed(fault)

    def append_unreported(self, write: Any) -> None:
        """Perform a dying process's last write, without reporting completion."""
        self._journal.append(write)
        self._journal.maintain()

    def adopt_cluster(self, cluster_id: str) -> None:
        self._effect()
        self._directory.adopt_cluster(cluster_id)

    def adopt_level(self, level: int) -> bool:
        self._effect()
        return self._directory.adopt_level(level)

    def send(self, address: Any, kind: int, body: bytes, urgent: bool) -> bool:
        self._effect()
        connection = self.connections.get(str(address))
        if connection is None:
            return False
        if kind == RAFT:
            body = as_old_release(body) if self.host.has_old_release else body
            message = _decoded(body)
            self.world.checkers.sending(self, connection.acceptor, message)
        return self.world.network.send(connection, kind, body)

    def dial(self, addresses: Any) -> None:
        self._effect()
        self.targets = tuple(map(str, addresses))
        for address in self.targets:
            self.world.after(0, self.world.network.dial, self, address)

    def disconnect(self) -> None:
        self._effect()
        self.targets = ()
        self.world.network.disconnect(self)

    def respond(self, request: NodeRequest, response: NodeResponse) -> None:
        self._effect()
        requester = {
            RequestKind.TRANSFER: self.world.transfers,
            RequestKind.RERUN: self.world.transfers,
            RequestKind.FENCED: self.world.transfers,
            RequestKind.PAUSE: self.world.pauses,
            RequestKind.PROMOTE: self.world.replication,
        }.get(request.kind, self.world.clients)
        requester.on_response(self, request.token, response)

    def last_heard(self, instance: str, network: Network) -> Instant | None:
        return self.heard.get((instance, network))

    def second_ip(self, address: str) -> str:
        return self.world.host_at(address).name + SECOND_SUFFIX

    def unix_time(self) -> float:
        return self.now.boot / 1e9

    def publish_lease(self, view: View, *, renews: bool) -> None:
        self._effect()
        if renews:
            self.published = self.published.renewed(view)
        leads = view.role == LEADER
        if leads:
            self._led_term = view.term
        self.lease_state = PublishedLease(self.incarnation, self._led_term, leads, view.holds_until)
        self.world.promises.observe_lease(self, view)
        self._lease_end.publish(self.now.boot, self.now.left_within(view.holds_until))

    def publish(self, status: NodeStatus, decisions: tuple[Decision, ...]) -> None:
        if self.world.joins and status.view.configuration.members:
            remove_join_target(DATA, self.host.disk)
        if status.wait is None and status.view.role == LEADER and not status.record:
            emergencies.observe_takeover(self)
        self.published = status
        self.world.ledger.observe(self, status)
        self.world.promises.observe(self, status)
        if self.host.supervisor:
            self.host.supervisor.on_publish(self, status)
        for decision in decisions:
            self.world.trace(self.host.name, f"{decision.cause} -> {decision.effect}")

    # --- shutdown and input handlers

    def stop(self, reason: Reason = Reason.DAEMON_STOPPED) -> None:
        self.post(("stop", reason))

    def close(self) -> None:
        """Release the resources of a dead process."""
        self.is_alive = False
        self._snapshotter.interrupt(self.host)
        self._directory.close()
        self._journal.close()
        self.snapshots.close()

    def _frame(self, hello: Hello, kind: int, body: bytes) -> None:
        if hello.instance == intruders.INTRUDER:
            intruders.receive_forgery(self, hello, kind, body)
            return
        self.heard_from.add(hello.address)
        self.machine.receive(self.now, hello, kind, body)
        if kind == RAFT:
            self.world.checkers.seen_peers.observe(self, hello.instance, _decoded(body))
            record_delivery(self, hello, _decoded(body))
        elif kind == NOTICE:
            record_delivery(self, hello, decode_notice(body)[0])

    def _on_connected(self, address: str, generation: int, hello: Hello) -> None:
        self.world.checkers.seen_peers.admitted(self, address)
        self.machine.connected(self.now, parse(address), generation, hello)

    def _on_disconnected(
        self, address: str, generation: int, reason: str, exclusion: PeerRefusalCode | None
    ) -> None:
        if exclusion:
            self.world.checkers.seen_peers.excluded(self, address)
        self.machine.disconnected(self.now, parse(address), generation, reason, exclusion)

    @property
    def is_healthy(self) -> bool:
        """The health last reported to the core. A failing leader reports only after stopping its resources
        (P6).
        """
        return self.machine.core._state.ranking.own.healthy

    def _resign(self) -> None:
        self.machine.resign(self.now)
        self.world.after(0, self._await_release)

    def _orphaned(self) -> None:
        """Shut down as `server/main.py` does when its supervisor has died."""
        self.machine.stop(self.now)
        has_ended = self.machine.leadership.has_only_vips and self.world.kernels.is_clear(self.host)
        self.machine.call(self.now, lambda node, now: node.leadership.orphaned(now, has_stopped=has_ended))
        self.world.after(0, self._await_release)

    def _await_release(self) -> None:
        is_needed = self.machine.departures.is_waiting and self.host.supervisor_alive
        if self.machine.leadership.has_resigned and not is_needed:
            self.on_resigned()
            self.host.stopped(self)
        elif self.is_alive:
            self.world.after(MS, self._await_release)


_STEPS = {
    "frame": Process._frame,
    "timer": lambda process: None,
    "connected": Process._on_connected,
    "disconnected": Process._on_disconnected,
    "other_cluster": lambda process, address, hello: process.machine.found_other_cluster(
        process.now, parse(address), hello
    ),
    "accepted": lambda process, hello: process.machine.accepted(process.now, hello),
    "done": lambda process, *done: process.machine.persisted(process.now, *done),
    "taken": lambda process, mark: process.machine.snapshot_taken(process.now, mark),
    "digested": lambda process, digest: process.machine.digested(digest),
    "chunk_read": lambda process, *read: process.machine.chunk_read(process.now, *read),
    "room": lambda process, room: process.machine.core.step(process.now, DiskSpace(room)),
    "request": lambda process, request: process.machine.submit(process.now, request),
    "expire": lambda process, token: process.machine.requests.expire(token),
    "bootstrap": lambda process: process.machine.call(process.now, Node.bootstrap),
    "report": lambda process, report: process.machine.receive_report(report),
    # The engines stand for the built-in agents, although they run as scripts.
    "database": lambda process, report: process.machine.receive_database(
        process.now, report._replace(agent=AgentKind.BUILTIN)
    ),
    "rebuild": lambda process: process.machine.call(process.now, lambda node, _: node.rebuild_database()),
    "vips": lambda process, vips: process.machine.call(
        process.now, lambda node, _: node.reach.set_vips(*vips)
    ),
    "drain": lambda process, is_drained: process.machine.set_drained(is_drained),
    "off": lambda process, *proof: process.machine.call(
        process.now, lambda node, now: node.leadership.confirm_fenced(*proof)
    ),
    "unfenced": lambda process, *attempt: process.machine.call(
        process.now, lambda node, now: node.leadership.note_fence_failed(*attempt)
    ),
    "unanswered": lambda process, *probes: process.machine.call(
        process.now, lambda node, now: node.leadership.confirm_unanswered(*probes)
    ),
    "stop": lambda process, reason: process.machine.stop(process.now, reason),
    "resign": Process._resign,
    "orphaned": Process._orphaned,
    "call": lambda process, function: function(process),
    "change": lambda process, step: process.machine.core.step(process.now, step),
}
