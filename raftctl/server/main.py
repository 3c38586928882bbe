"""The node process: builds all parts of a node, starts their threads, and handles the supervisor's messages.

The main thread owns the socket to the supervisor. A bug in any thread terminates the process with exit status
70, and a disk failure with 74 (P3). The exception is a thread that serves an unauthenticated client: see
P8.3.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from typing import Callable, TypeVar

from raftctl import ipc
from raftctl.cluster.bootstrap_status import Waiting, WaitingFor
from raftctl.cluster.hello import PEER, VERSION, Hello
from raftctl.cluster.leadership.role import RESIGN_NS
from raftctl.cluster.members.bootstrap import Bootstrap
from raftctl.cluster.members.merge import advertised
from raftctl.cluster.networks import Network
from raftctl.cluster.node import Node
from raftctl.cluster.ports import Identity, NodeSettings, Ports
from raftctl.config.loader import load, pick
from raftctl.config.own_address import assume
from raftctl.config.reloading import deserialize, reread, update
from raftctl.config.schema import NodeConfig
from raftctl.failover.causes import Cause, Reason, summarize
from raftctl.failover.checks.verdict import CheckReport
from raftctl.failover.database.rules import DatabaseReport
from raftctl.failover.journal import peek_journal
from raftctl.failover.model import Report
from raftctl.failover.notify.history_entry import BY_SUPERVISOR, HistoryEvent
from raftctl.lease_state import LeaseState
from raftctl.net.acceptor import PartialMessages
from raftctl.net.dialer import JOINING_BACKOFF_S, MAX_BACKOFF_S, SILENT_ELECTIONS, Dialer
from raftctl.net.endpoints import has_second_address
from raftctl.net.listener import FrameIn, PeerServer
from raftctl.net.log_limit import LogLimiter
from raftctl.net.sockets import RETRY_S, AddressUnavailable
from raftctl.observe.history import History
from raftctl.raft.core import Core
from raftctl.raft.inputs import Persisted, Timing
from raftctl.raft.messages import EligibilityReport
from raftctl.resources.process import exit_text
from raftctl.resources.systemd.keeper_file import LeaseEndWriter, LeaseFile
from raftctl.resources.systemd.systemctl import shutdown_reason
from raftctl.server import supervisor_channel
from raftctl.server.admin import AcceptedJoin, ClusterJoiner
from raftctl.server.alert_observer import AlertObserver
from raftctl.server.api import CommandHandlers
from raftctl.server.doctor import DOCTOR, DoctorReporter
from raftctl.server.fence_requests import FENCE_TOPIC, find_targets
from raftctl.server.file_listing import FileLister
from raftctl.server.inbox import DiskSpaceChanged, Inbox, NodeCall, PeerDialed, Wake
from raftctl.server.last_run import LastRunRecorder
from raftctl.server.listeners import ClientListeners
from raftctl.server.loop import NodePorts, TickLoop
from raftctl.server.node_handle import NodeHandle
from raftctl.server.peer_calls import STATUS, RemoteActions
from raftctl.server.quorum_watch import Contacts, Quorum
from raftctl.server.resolver import PeerAddresses
from raftctl.server.restart_lock import RestartLockReleaser
from raftctl.server.second_network import SecondNetwork
from raftctl.server.snapshotter import Snapshotter
from raftctl.server.startup import Data, open_data
from raftctl.server.status import ReplyBuilder
from raftctl.server.supervisor_channel import Directive, SupervisorChannel
from raftctl.storage.datadir import open_directory, read_journal, switch_instance
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.storage.datadir_watch import PERIOD_S, DiskWatch
from raftctl.storage.side_files import DrainMarker, read_join_target, remove_join_target, write_join_target
from raftctl.storage.wal import WalWriter
from raftctl.util import clock, errors, exit_status, node_states
from raftctl.util.addresses import abbreviate, parse
from raftctl.util.clock import random_fraction, random_id
from raftctl.util.installation import child_program
from raftctl.util.instants import Instant
from raftctl.util.logs import Logs, open_target, setup
from raftctl.util.member_names import given_name
from raftctl.version import __version__

T = TypeVar("T")

_log = logging.getLogger(__name__)

# The number of allocations that triggers a garbage collection. Reference counting frees nearly everything;
# with the default of 700, an idle follower spent 13% of its CPU time in the collector (measured with perf).
GC_THRESHOLD = 20_000
# Python's default of 5 ms lets one busy thread delay heartbeats by that long (p50 5.5 against 0.2 ms).
SWITCH_INTERVAL_S = 0.0005
CLOSE_S = 2.0
RESIGN_POLL_S = 0.003
# A node without a supervisor releases its term within this time; otherwise `after-stop` does.
ORPHAN_S = 0.3
# The timeout for calls on the node thread that must not be abandoned, however busy the host is. If the node
# thread hangs, the supervisor kills the process sooner.
CALL_TIMEOUT_S = 60.0
# If resolving its own name takes longer than this, the node reports that it is waiting.
SLOW_LOOKUP_S = 1.0
# Without an answer the node assumes a shutdown for P6.18, so the question must not hold up the stop.
STOP_REASON_TIMEOUT_NS = 500_000_000
DEPARTURE_POLL_S = 0.1
_STANDARD_INPUT = 0


def main(argv: Sequence[str]) -> int:
    """Run the hidden `node` command, which the supervisor invokes; return the exit status.

    `argv` is `[-c FILE] [--join ADDRESS] node --node ADDRESS --supervisor-fd N --lease-fd N`.
    """
    rest = [argument for argument in argv if argument != "node"]
    options = dict(zip(rest[::2], rest[1::2]))
    try:
        own = options["--node"]
        supervisor_fd = int(options["--supervisor-fd"])
        lease_fd = int(options["--lease-fd"])
    except (KeyError, ValueError):
        raise errors.UsageError("the `node` command is internal; see: raftctl help start") from None
    with open(_STANDARD_INPUT, "rb", closefd=False) as stdin:
        node = deserialize(stdin.read()) or _read_file(options)
    after_stop = [*child_program(), "-c", node.path, "--node", own, "after-stop", "--data-dir", node.data_dir]
    return run(node, supervisor_fd, lease_fd, after_stop)


def _read_file(options: Mapping[str, str]) -> NodeConfig:
    """Load the configuration file, because the supervisor runs another release and its copy is unreadable."""
    # The supervisor has already determined which listed address is ours. The network may be down by now, so
    # that cannot be repeated here.
    own = options["--node"]
    node = pick(load(options.get("-c"), environ=os.environ, bind_problem=assume(parse(own).host)), own)
    return node._replace(join=parse(options["--join"])) if "--join" in options else node


def run(node: NodeConfig, supervisor_fd: int, lease_fd: int, after_stop: Sequence[str]) -> int:
    """Run the node until the supervisor stops it; return the exit status. Main thread.

    If the supervisor dies, this process execs `after_stop`.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    logs = setup(node.name, node.log_file, node.log_level)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, _dump_threads)
    # Ctrl-C reaches every process on the terminal, but stopping the node is the supervisor's job.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    threading.excepthook = lambda args: _die(logs, args.exc_value)
    try:
        return RunningNode(node, supervisor_fd, lease_fd, logs, after_stop).run()
    except errors.RaftctlError as error:
        _log.error("%s", error)
        return error.exit_status
    except Exception as error:  # noqa: BLE001 (a bug is logged and ends the process)
        _die(logs, error)
        return exit_status.FAULT
    finally:
        logs.close()


def _dump_threads(number: int, frame: object) -> None:
    """Signal handler: write the stack of each thread to standard error, to help debug a hang.

    Another signal may interrupt this handler at any point. It therefore avoids `traceback.format_stack`,
    which imports a module to read source lines, and the buffered `sys.stderr`; both have crashed the node
    this way. `faulthandler` reads stacks while they are changing, and has caused segmentation faults.
    """
    lines = []
    for thread, top in sys._current_frames().items():
        lines.append(f"thread {thread:#x} (most recent call first):")
        lines += [
            f"  {each.f_code.co_filename}:{line} in {each.f_code.co_name}"
            for each, line in traceback.walk_stack(top)
        ]
    with contextlib.suppress(OSError):  # standard error has no reader
        os.write(2, "\n".join([*lines, ""]).encode(errors="replace"))


def _die(logs: Logs, error: BaseException | None) -> None:
    """Log `error` and exit immediately, so that the process never runs without one of its threads."""
    if isinstance(error, errors.RaftctlError):
        _log.error("%s", error)
        status = error.exit_status
    else:
        _log.critical("%s", errors.describe_crash(error), exc_info=error)
        status = exit_status.FAULT
    logs.flush()
    os._exit(status)


def _tune_gc() -> None:
    """Exempt all existing objects from garbage collection, and collect new ones rarely."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)


def _stop_reason() -> Reason | None:
    """Return why the daemon is stopping, or None if unknown. Blocks for up to `STOP_REASON_TIMEOUT_NS`."""
    if "INVOCATION_ID" not in os.environ:  # not a service; see systemd.exec(5)
        return Reason.DAEMON_STOPPED
    try:
        return shutdown_reason(STOP_REASON_TIMEOUT_NS) or Reason.DAEMON_STOPPED
    except errors.RaftctlError as error:
        _log.info("cannot tell whether the host is shutting down: %s", error)
        return None


def _node_settings(config: NodeConfig) -> NodeSettings:
    return NodeSettings(
        Timing(config.heartbeat_ns, config.election_min_ns, config.election_max_ns),
        config.takeover_delay_ns,
        config.store_limit,
        config.fence_is_required,
        config.preempt_delay_ns if config.preempt else None,
        fence_timeout_ns=config.fence_timeout_ns,
        max_lag_ns=config.replication.max_lag_ns if config.replication else 0,
    )


class RunningNode:
    """The node process, which is a child of the supervisor. Built and run by the main thread."""

    def __init__(
        self, config: NodeConfig, supervisor_fd: int, lease_fd: int, logs: Logs, after_stop: Sequence[str]
    ) -> None:
        self._config = config
        self._logs = logs
        self._after_stop = after_stop
        self._lease_state = LeaseState.attach(lease_fd)
        self._supervisor = SupervisorChannel(
            supervisor_fd,
            self._on_message,
            lambda: _die(logs, errors.RaftctlError("the supervisor has stopped reading messages; exiting")),
        )
        self._notify = self._supervisor.send
        self._inbox = Inbox()
        self._contacts = Contacts()
        self._log_limiter = LogLimiter(_log)
        self._accepted_join: AcceptedJoin | None = None
        opened = self._directory = open_directory(config.data_dir, new_instance=random_id)
        self._notify(
            ipc.DirectoryOpened(
                opened.identity.instance,
                opened.journal,
                opened.same_lock,
                opened.same_boot,
                opened.is_renumbered,
            )
        )
        self._directory = switch_instance(self._directory, random_id)
        self._peers: PeerServer | None = None  # None until the peer port is bound
        self._build(open_data(self._directory))

    def _join_address(self) -> str | None:
        """Return the address to join, from the data directory or else from the configuration."""
        target = read_join_target(self._config.data_dir, in_cluster=bool(self._directory.identity.cluster_id))
        if target:
            return target.address
        return str(self._config.join) if self._config.join else None

    def _build(self, data: Data) -> None:
        config = self._config
        own = self._directory.identity
        listed = tuple(str(address) for address in config.cluster_nodes)
        identity = self._identity = Identity(
            str(config.address), own.instance, own.incarnation, random_id(8), listed
        )
        # The parts call back into this object, but only from threads that `run` starts.
        self._build_storage(data)
        drain = DrainMarker(config.data_dir)
        self._handle = NodeHandle(config, identity, self._inbox, self._contacts, drain, self._disk_watch)
        settings = _node_settings(config)
        drained = drain.is_on
        core = Core(
            own=own.instance,
            incarnation=own.incarnation,
            timing=settings.timing,
            restored=data.restored,
            now=clock.now(),
            random=random_fraction,
            report=EligibilityReport(config.priority, healthy=not (drained or config.checks)),
            given_name=self._handle.given_name,
        )
        self._write_origin()
        self._build_network(data)
        self._build_api(core)
        bootstrap = None
        if not data.restored.entries and not own.cluster_id:
            bootstrap = Bootstrap(identity.address, own.instance, listed, self._join_address(), random_id)
        self._node: Node = Node(
            identity=identity,
            settings=settings,
            ports=self._make_ports(),
            core=core,
            store=data.store,
            seen_peers=data.seen_peers,
            cluster_id=own.cluster_id,
            bootstrap=bootstrap,
        )
        self._node.set_drained(drained)
        self._handle.attach(self._node)
        self._loop = TickLoop(self._node, self._inbox, self._handle.counters, self._close_connection)
        self._node_thread = threading.Thread(target=self._loop.run, name="node", daemon=True)
        self._loaded = ipc.NodeLoaded(
            own.instance, own.incarnation, data.restored.hard_state.term, own.cluster_id
        )

    def _build_network(self, data: Data) -> None:
        config = self._config
        self._seen_peers = data.seen_peers
        self._partial_messages = PartialMessages()
        self._silence_ns = SILENT_ELECTIONS * config.election_max_ns
        self._peer_addresses = PeerAddresses(
            self._notify,
            self._identity.address,
            config.data_dir,
            lambda: self._peers.listen_at_new_addresses() if self._peers else None,
        )
        self._dialer = Dialer(
            own_hello=self._hello,
            secrets=config.secrets,
            check_peer=data.seen_peers,
            post=self._inbox.post,
            silence_ns=self._silence_ns,
            cached_addresses=self._peer_addresses.cached_addresses,
            max_backoff_s=lambda: JOINING_BACKOFF_S if self._handle.latest.fresh else MAX_BACKOFF_S,
            name=self._handle.name,
        )
        self._second_network = SecondNetwork(config, self._dialer, self._peer_addresses)

    def _build_storage(self, data: Data) -> None:
        self._disk_watch = DiskWatch(
            self._directory,
            data.wal,
            data.snapshots,
            lambda: self._inbox.post(NodeCall(lambda node, now: node.applier.snapshots.lost())),
        )
        self._writer = WalWriter(
            data.wal,
            self._synced,
            lambda error: _die(self._logs, error),
            lambda room, why: self._inbox.post(DiskSpaceChanged(room, why)),
            self._check_files,
            period_s=PERIOD_S,
        )
        self._snapshotter = Snapshotter(
            data.snapshots, self._inbox.post, lambda error: _die(self._logs, error)
        )

    def _build_api(self, core: Core) -> None:
        config = self._config
        self._history = History(
            os.path.join(config.data_dir, "history"),
            self._handle.silent_voters,
            core.term,
            core.durable[1].index,
            self._handle.explain,
            self._handle.name,
        )
        self._replies = ReplyBuilder(self._handle, self._dialer, self._writer, self._history)
        joining = ClusterJoiner(
            self._handle,
            self._on_node_thread,
            self._leave_for,
            self._join_address() if core.is_empty else None,
        )
        self._report = DoctorReporter(config, self._handle.counters, self._dialer)
        self._handlers = CommandHandlers(
            self._inbox,
            self._handle,
            self._replies,
            joining,
            self._history,
            self._report.make,
            self._notify,
        )
        self._alert_observer = AlertObserver(self._handlers.cluster_status, self._notify)
        self._lock_releaser = RestartLockReleaser(self._handle, self._handlers, self._identity.incarnation)
        self._last_run = LastRunRecorder(self._handle)
        self._listeners = ClientListeners(
            config,
            self._handlers,
            self._handle,
            self._history,
            lambda: self._logs.dropped,
            self._partial_messages,
        )

    def _make_ports(self) -> Ports:
        topics = {STATUS: lambda timeout_s: self._replies.report(), DOCTOR: self._report.make}
        topics[FENCE_TOPIC] = self._handlers.fence_tests.test_own
        files = FileLister(lambda: self._handle.config)
        remote = RemoteActions(self._inbox, self._handlers.handle, {**topics, **files.topics})
        quorum = Quorum(
            self._identity.instance, self._contacts, self._config.election_max_ns, self._handle.name
        )
        return NodePorts(
            identity=self._identity,
            directory=self._directory,
            writer=self._writer,
            snapshotter=self._snapshotter,
            dialer=self._dialer,
            handlers=self._handlers,
            handle=self._handle,
            lease_state=self._lease_state,
            lease_end=LeaseEndWriter(LeaseFile(self._config)),
            notify=self._notify,
            members_changed=self._members_changed,
            history=self._history,
            quorum=quorum,
            run_remote_action=remote.execute,
            disconnect=self._disconnect,
            last_heard=self._last_heard,
            second_ip=lambda address: self._peer_addresses.second.get(address, ("", ""))[1],
        )

    def _bind_peers(self) -> PeerServer:
        config = self._config
        return PeerServer(
            host=config.listen_host,
            port=config.address.port,
            own_hello=self._hello,
            secrets=config.secrets,
            check_peer=self._seen_peers,
            post=self._on_frame,
            silence_ns=self._silence_ns,
            insecure=config.insecure,
            accepted=self._accepted,
            pinged=lambda hello: self._contacts.record(hello, clock.now()),
            name=self._handle.name,
            partial_messages=self._partial_messages,
            is_member=bool(self._loaded.cluster_id),
            announced=self._second_network.note,
            has_second_address=has_second_address(config),
        )

    def _last_heard(self, instance: str, network: Network) -> Instant | None:
        return (
            self._peers.last_heard(instance, network) if self._peers and self._config.second_network else None
        )

    def _close_connection(self, frame: FrameIn, error: errors.ProtocolError) -> None:
        if self._peers:
            self._peers.close_connection(frame, error)

    def _write_origin(self) -> None:
        config = self._config
        try:
            write_origin(config.data_dir, Origin(config.path, str(config.address)))
        except (OSError, errors.DiskError) as error:
            _log.warning(
                "cannot record the node's address in %s, so this data directory will not be found "
                "if the port changes: %s",
                config.data_dir,
                error,
            )

    def _check_files(self) -> None:
        self._disk_watch.check()
        self._listeners.check_socket_files()

    def _synced(self, number: int, has_room: bool, since: Instant) -> None:
        self._handle.counters.record_sync(since, clock.now())
        self._loop.tick_or_post(Persisted(number, has_room))

    def _hello(self, expected: str, generation: int) -> Hello:
        status = self._handle.latest
        config = self._config
        identity = self._identity
        term, last = self._node.durable
        own = Hello(
            version=VERSION,
            role=PEER,
            cluster_id=status.cluster_id,
            address=identity.address,
            expected_address=expected,
            instance=identity.instance,
            incarnation=identity.incarnation,
            start_id=identity.start_id,
            term=term,
            last=last,
            fresh=status.fresh,
            bootstrap_list=status.bootstrap_list,
            generation=generation,
            election_min_ns=config.election_min_ns,
            heartbeat_ns=config.heartbeat_ns,
            release=__version__,
            answers_copies=True,
            second_address=self._dialer.second_address,
            cluster_state=status.cluster_state,
            key_count=status.key_count,
            level=status.level,
            # A node that has just started has not applied its log yet.
            never_ran=status.last_record is None
            and bool(status.leader_address)
            and status.applied >= last.index,
            name=given_name(config.name, config.address),
        )
        return advertised(own, status.joining)

    def _disconnect(self) -> None:
        self._dialer.set_targets(())
        if self._peers:
            self._peers.disconnect()

    def _on_frame(self, frame: FrameIn) -> None:
        self._contacts.record(frame.hello, clock.now())
        self._loop.tick_or_post(frame)

    def _accepted(self, hello: Hello) -> None:
        self._contacts.record(hello, clock.now())
        if hello.role == PEER:
            self._peer_addresses.set_name(hello.address, hello.name)
            self._dialer.redial(parse(hello.address))
            self._inbox.post(PeerDialed(hello))

    # --- life cycle

    def run(self) -> int:
        """Start all threads, report readiness, and run until the supervisor stops the node or dies."""
        self._notify(self._loaded)
        self._writer.start()
        self._snapshotter.start()
        self._history.start()
        self._history.record(
            HistoryEvent.STARTED, f"start {self._identity.incarnation} of this data directory"
        )
        self._node_thread.start()
        self._listeners.start(lambda descriptor: self._notify(ipc.LeadSocket(), descriptor))
        directive = self._listen()
        if self._peers:
            # Send the initial state before READY, so that the `start` hook has it. Send changes only after
            # READY, so that `start` is the first hook to run.
            self._on_node_thread(lambda node, now: self._loop.first_tick())
            self._peers.start()
            self._second_network.start(self._peers)
            _tune_gc()
            self._supervisor.send_ready()
            self._loop.start()
            directive = self._supervisor.wait()
        reason = _stop_reason() if directive is Directive.STOP else Reason.DAEMON_STOPPED
        if directive is Directive.STOP:
            known = reason or Reason.DAEMON_STOPPED
            text = "shutdown requested" if known is Reason.DAEMON_STOPPED else summarize(Cause(known))
            self._stop_leading(known, text)
            directive = self._supervisor.wait()
        if directive is not Directive.EXIT:
            return self._exit_as_orphan()
        # The RELEASE is sent only once the cluster knows that the resources have stopped.
        self._on_node_thread(lambda node, now: node.resign(now, is_reason_unknown=reason is None))
        self._keep_voting()
        self._wait_for_release(RESIGN_NS / 1e9 + CLOSE_S)
        self._close()
        return self._finish()

    def _exit_as_orphan(self) -> int:
        """Clean up after a dead or hung supervisor, release the term, and exec `after-stop` (P6)."""
        _log.error("the supervisor is gone; exiting")
        self._history.record(HistoryEvent.EXITED, "its supervisor is gone")
        is_paused = peek_journal(read_journal(self._directory.path)).pause
        spared = self._lease_state.groups()[0] if is_paused else ()
        supervisor_channel.terminate_groups(self._lease_state, spared)
        supervisor_channel.resign(self._resign_now)
        self._history.flush(ORPHAN_S)
        self._listeners.prepare_exec()
        self._logs.flush()
        supervisor_channel.exec_after_stop(self._after_stop, self._lease_state)
        return exit_status.FAULT

    def _resign_now(self) -> None:
        self._on_node_thread(lambda node, now: node.stop(now), ORPHAN_S)
        # The report also names a VIP that a reload has removed, but it may not have arrived yet.
        vips = [*map(str, self._config.virtual_addresses), *self._handle.resources.vips]
        has_stopped = self._on_node_thread(
            lambda node, now: node.leadership.has_only_vips, ORPHAN_S
        ) and supervisor_channel.wait_for_vip_removal(vips, self._lease_state)
        self._on_node_thread(
            lambda node, now: node.leadership.orphaned(now, has_stopped=has_stopped), ORPHAN_S
        )
        self._wait_for_release(ORPHAN_S, tick_s=ORPHAN_S)

    def _listen(self) -> Directive | None:
        """Bind the client and peer sockets, retrying while the peer address or port is unavailable.

        Return None once everything is bound, or the directive that interrupted the wait.
        """
        try:
            self._listeners.bind()
            directive = None
            while directive is None and not self._try_bind_peer_port():
                directive = self._supervisor.wait(timeout_s=RETRY_S)
            return directive
        except errors.UsageError:
            self._listeners.close(0.0)
            raise

    def _try_bind_peer_port(self) -> bool:
        """Bind the peer port; report the reason and return False if it is not available yet."""
        # A resolver may take minutes to time out.
        slow = threading.Timer(
            SLOW_LOOKUP_S, lambda: self._report_waiting(f"still resolving {self._config.listen_host}")
        )
        slow.start()
        problem = ""
        try:
            self._peers = self._replies.peer_server = self._bind_peers()
        except AddressUnavailable as error:
            problem = str(error)
        finally:
            slow.cancel()
            slow.join()
        if problem:
            self._report_waiting(problem)
            return False
        if self._handlers.cannot_listen:
            _log.info("listening at %s", self._config.address)
        self._handlers.cannot_listen = ""
        self._handle.not_listening.pop("address", None)
        return True

    def _report_waiting(self, problem: str) -> None:
        """Report `problem` in the log, to the service manager, and in `state` and `status`."""
        if problem == self._handlers.cannot_listen:
            return
        self._handlers.cannot_listen = self._handle.not_listening["address"] = problem
        self._on_node_thread(
            lambda node, now: self._handle.update(
                node.status()._replace(waiting=Waiting(WaitingFor.LISTENER, detail=problem)),
                node_states.UNINITIALIZED,
            )
        )
        # All problems share one rate limit, because their text may differ on every attempt.
        self._log_limiter.problem("", problem, f"waiting to listen: {problem}")
        self._notify(ipc.WaitingToListen(f"waiting to listen: {problem}"))

    def _stop_leading(self, reason: Reason, text: str) -> None:
        """Start a graceful shutdown: demote this node, and have the supervisor stop the resources."""
        self._handlers.stopping = True
        self._handlers.watches.close()
        self._history.record(HistoryEvent.STOPPING, text)
        self._on_node_thread(lambda node, now: node.stop(now, reason))
        self._notify(ipc.NodeStopping())

    def _keep_voting(self) -> None:
        """Wait while the leader needs this node's vote (P6.18), unless the supervisor dies."""
        while self._loop.is_running and self._on_node_thread(lambda node, now: node.departures.is_waiting):
            self._notify(ipc.NodeNeeded())
            if self._supervisor.wait(timeout_s=DEPARTURE_POLL_S) is Directive.ORPHANED:
                return

    def _wait_for_release(self, timeout_s: float, tick_s: float = CALL_TIMEOUT_S) -> None:
        """Wait up to `timeout_s` for the RELEASE to be sent. `tick_s` is the timeout for each tick."""
        deadline_s = time.monotonic() + timeout_s
        # `has_resigned` becomes True only in a tick after the resignation, when the RELEASE has been sent.
        while (
            self._loop.is_running
            and time.monotonic() < deadline_s
            and not self._on_node_thread(lambda node, now: node.has_resigned, tick_s)
        ):
            time.sleep(RESIGN_POLL_S)

    def _close(self) -> None:
        self._listeners.close(CLOSE_S)
        self._second_network.close()
        self._dialer.close(CLOSE_S)
        self._peer_addresses.close()
        if self._peers:
            self._peers.close(CLOSE_S)
        self._loop.stop()
        self._node_thread.join(CLOSE_S)
        # Stop the writer first, because its last write may contain a snapshot chunk.
        if self._writer.stop(CLOSE_S):
            self._snapshotter.stop(CLOSE_S)
        self._history.stop(CLOSE_S)

    def _finish(self) -> int:
        if self._accepted_join:
            self._save_join_target(self._accepted_join)
        self._directory.close()
        return exit_status.AGAIN if self._accepted_join else exit_status.DONE

    def _save_join_target(self, join: AcceptedJoin) -> None:
        """Make the next start use the instance that another cluster admitted, unless keys would be lost."""
        count = self._node.applier.store.count
        if count and not join.discards:
            # Hooks can write keys until they exit.
            _log.error(
                "not joining %s: the store now holds %d key(s); repeat join with --discard-data",
                abbreviate(join.target.address),
                count,
            )
            return
        try:
            write_join_target(self._directory.path, join.target)
        except OSError as error:
            _log.error(
                "not joining %s: cannot record the join in the data directory: %s",
                abbreviate(join.target.address),
                error,
            )

    def _on_node_thread(self, function: Callable[[Node, Instant], T], timeout_s: float = CALL_TIMEOUT_S) -> T:
        call = NodeCall(function)
        self._inbox.post(call)
        return call.wait(timeout_s)

    def _on_message(self, message: ipc.ToNode) -> None:
        """Handle a message from the supervisor."""
        self._handle.supervisor = self._handle.supervisor.updated(message)
        if isinstance(message, ipc.Ping):
            self._reply_to_ping()
            self._lock_releaser.poll()
            self._last_run.poll()
        elif isinstance(message, Report):
            self._on_report(message)
        elif isinstance(message, DatabaseReport):
            self._inbox.post(NodeCall(lambda node, now: node.receive_database(now, message)))
        elif isinstance(message, CheckReport):
            self._on_check(message)
        elif isinstance(message, ipc.FenceResult):
            self._on_fence_result(message)
        elif isinstance(message, ipc.VipsUnanswered):
            self._on_vips_unanswered(message)
        elif isinstance(message, ipc.VipNetworks):
            first, second = message
            self._inbox.post(NodeCall(lambda node, now: node.reach.set_vips(first, second)))
        elif isinstance(message, ipc.FenceTestDue):
            self._inbox.post(NodeCall(lambda node, now: self._notify(find_targets(node))))
        elif isinstance(message, ipc.AlertPoll):
            self._alert_observer.poll()
        elif isinstance(message, ipc.NodeExited):
            self._history.record(
                HistoryEvent.EXITED,
                f"node exited, {exit_text(message.status)}",
                by=BY_SUPERVISOR,
                at_s=message.at,
            )
        elif isinstance(message, ipc.SupervisorEvent):
            self._history.record(message.event, message.text, by=BY_SUPERVISOR, at_s=message.at)
        elif isinstance(message, ipc.ReloadNode):
            self._reload(message)

    def _reply_to_ping(self) -> None:
        """Send PONG from a tick, unless a listener is stalled: the supervisor then restarts this node."""
        stalled = ", ".join(self._listeners.stalled() + (self._peers.stalled() if self._peers else []))
        if stalled:
            self._log_limiter.problem(
                "stalled",
                stalled,
                f"connections to {stalled} are not being accepted; "
                "this node will be restarted unless that recovers",
                logging.ERROR,
            )
        else:
            self._inbox.post(Wake(lambda: self._notify(ipc.Pong())))

    def _on_report(self, report: Report) -> None:
        self._handle.resources = report
        self._history.observe_emergency(report)
        self._inbox.post(NodeCall(lambda node, now: node.receive_report(report)))

    def _on_check(self, report: CheckReport) -> None:
        before = self._handle.checks
        self._handle.checks = report
        for check in report.changes_since(before):
            self._history.record(HistoryEvent.CHECK, check.explain(with_output=True), by=BY_SUPERVISOR)

    def _on_fence_result(self, result: ipc.FenceResult) -> None:
        if result.is_off:
            self._inbox.post(
                NodeCall(lambda node, now: node.leadership.confirm_fenced(result.term, result.record))
            )
        else:
            self._inbox.post(
                NodeCall(lambda node, now: node.leadership.note_fence_failed(result.term, result.record))
            )

    def _on_vips_unanswered(self, result: ipc.VipsUnanswered) -> None:
        self._inbox.post(
            NodeCall(lambda node, now: node.leadership.confirm_unanswered(result.term, result.record))
        )

    def _reload(self, message: ipc.ReloadNode) -> None:
        """Apply the settings that the supervisor has read from the configuration and checked."""
        before = self._config
        try:
            # As at startup, read the file if the supervisor runs another release.
            config = update(before, deserialize(message.config) or reread(before))
        except errors.UsageError as error:
            _log.error("reload failed, this node's configuration is unchanged: %s", error)
            return
        try:
            descriptor = None if config.log_file == before.log_file else open_target(config.log_file)
        except errors.UsageError as error:
            _log.error("%s; this node keeps logging to the previous destination", error)
            config = config._replace(log_file=before.log_file)
            descriptor = None
        self._logs.switch(config.log_file, descriptor, config.log_level)
        self._config = config
        self._report.config = config
        self._handle.config = config
        self._inbox.post(
            NodeCall(lambda node, now: node.leadership.set_fence_timeout(config.fence_timeout_ns))
        )
        self._second_network.reload(config)
        self._dialer.set_secrets(config.secrets)
        if self._peers:
            self._peers.set_secrets(config.secrets)

    def _members_changed(self, members: tuple[str, ...]) -> None:
        if members:
            remove_join_target(self._config.data_dir)  # the node is admitted, and its log lists the members
        self._peer_addresses.set_members(members)
        self._second_network.set_members(members)

    def _leave_for(self, join: AcceptedJoin) -> None:
        """Shut down after being admitted by another cluster. The node restarts as a member of it."""
        self._accepted_join = join
        self._stop_leading(
            Reason.DAEMON_STOPPED, f"leaving for the cluster of {abbreviate(join.target.address)}"
        )
