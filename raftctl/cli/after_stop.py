"""The hidden command `after-stop`: cleans up after the service has stopped or a supervisor has died (P6).

`_verify_exited` proves that no process is running as that node any more (P4.3); without that proof nothing is
done. `clean_up` then sends RELEASE and, in parallel, lets the resource controller recover from the journal,
as the next supervisor would.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import functools
import logging
import os
import signal
from collections.abc import Sequence
from typing import Callable, NamedTuple

from raftctl.cli import output, soft_reboot
from raftctl.cli.data.offline import load_as_started
from raftctl.config import permissions
from raftctl.config.loader import default_node, pick
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import Journal, Recover, Shutdown
from raftctl.ipc import PeerEndpoint
from raftctl.lease_state import LeaseState
from raftctl.net.endpoints import known_ips
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.manager import ResourceManager, load_journal
from raftctl.resources.process import GRACE_NS
from raftctl.storage.datadir import LastProcess, locked_directory, read_journal
from raftctl.storage.datadir_origin import read_origin
from raftctl.storage.side_files import read_peers
from raftctl.storage.wal_recovery import read_term
from raftctl.supervisor.peer_notify import PeerNotifier, Sender, usable_endpoints
from raftctl.util import process_groups
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Loop
from raftctl.util.exit_status import DONE
from raftctl.util.fs import reason
from raftctl.util.logs import Logs, close_all, setup
from raftctl.util.process_groups import Termination
from raftctl.util.process_id import Group

_LOCK_TIMEOUT_S = 1.0
# The timeout for reading the log. A disk that needs longer for 16 MiB is considered hung.
_READ_TIMEOUT_NS = 10_000_000_000


def run(options: argparse.Namespace) -> int:
    """Clean up after all configured nodes, or the one named by --node; return the exit status."""
    nodes = _nodes(options)
    published = ((), ()) if options.lease_fd is None else _read_lease_state(options.lease_fd)
    logs: list[Logs] = []
    with contextlib.ExitStack() as held:
        held.callback(close_all, logs)
        found = []
        for node in nodes:
            name = f"after-stop {str(node.address).replace('.', '_')}"
            log = logging.getLogger(name)
            logs.append(_log_to(node, name))
            exited = _verify_exited(held, node, log, published)
            if exited:
                found.append(exited)
        clean_up(found)
        for exited in found:
            soft_reboot.prepare(exited.sender.node, exited.log)
    return DONE


def _nodes(options: argparse.Namespace) -> tuple[NodeConfig, ...]:
    """Return the configured nodes, plus those that left a journal in another data directory of the service.

    The file may have changed since the start, and now be invalid or specify other directories. The resources
    must be stopped regardless (P6). A data directory records which node it belongs to, and its journal
    describes how to stop them.
    """
    found: tuple[NodeConfig, ...] = ()
    problem: UsageError | None = None
    try:
        loaded = load_as_started(options)
        permissions.require_trusted(loaded)
        found = loaded.nodes if options.node is None else (pick(loaded, options.node),)
    except UsageError as error:
        problem = error
    others = [path for path in options.data_dir or () if path not in {node.data_dir for node in found}]
    left = tuple(filter(None, map(_node_with_journal, others)))
    if problem and not left:
        raise problem
    if problem:
        output.report(
            f"{problem}; stopping the resources recorded in {', '.join(node.data_dir for node in left)}"
        )
    return (*found, *left)


def _node_with_journal(data_dir: str) -> NodeConfig | None:
    """Return the node that left a journal in `data_dir`, or None if there is none or it cannot be read."""
    try:
        permissions.require_trusted_data(data_dir)
        origin = read_origin(data_dir)
        if origin is None or read_journal(data_dir) is None:
            return None
        return default_node(origin.config, origin.address, data_dir)
    except (RaftctlError, OSError):
        return None


def _log_to(node: NodeConfig, name: str) -> Logs:
    """Log to the node's log file, or to standard error: an unusable file must not prevent cleanup (P6)."""
    try:
        return setup(node.name, node.log_file, node.log_level, name)
    except UsageError as error:
        target = setup(node.name, None, node.log_level, name)
        logging.getLogger(name).warning("%s; logging to standard error instead", error)
        return target


# The process groups in a lease state: those of resources, and the others.
PublishedGroups = tuple[tuple[Group, ...], tuple[Group, ...]]


def _read_lease_state(descriptor: int) -> PublishedGroups:
    return LeaseState.attach(descriptor).groups()


def _verify_exited(
    held: contextlib.ExitStack, node: NodeConfig, log: logging.Logger, published: PublishedGroups
) -> ExitedNode | None:
    """Lock the node's data directory until `held` is closed, and return what its last process left there.

    Logs the reason and returns None if there is no proof that the process has exited (P4.3).
    """
    try:
        last = held.enter_context(locked_directory(node.data_dir, deadline_s=_LOCK_TIMEOUT_S))
    except FileNotFoundError:
        return None  # no node was ever started there
    except RaftctlError as error:
        log.info("skipping cleanup: %s", error)
        return None
    except OSError as error:
        log.info("skipping cleanup: %s: %s", error.filename or node.data_dir, reason(error))
        return None
    if not last.has_exited:
        log.info(
            "skipping cleanup: %s: the last process may still be running: %s", node.data_dir, last.why_unknown
        )
        return None
    identity = last.identity
    journal = load_journal(read_journal(node.data_dir), node, log)
    if journal and journal.pause:
        log.info("the cluster is paused; leaving this host's resources running")
    sender = Sender(node, identity.cluster_id, identity.instance, identity.incarnation)
    return ExitedNode(
        sender, log, functools.partial(_term, node, last, log), _endpoints(node, log), journal, *published
    )


def _term(node: NodeConfig, last: LastProcess, log: logging.Logger) -> int:
    """Return the term on disk, the latest in which the node can have led, or 0 if it is unknown."""
    if not last.identity.cluster_id:
        return 0
    try:
        return read_term(os.path.join(node.data_dir, "log"), last.identity.instance)
    except RaftctlError as error:
        log.error("cannot release the term: %s", error)
        return 0


def _endpoints(node: NodeConfig, log: logging.Logger) -> tuple[PeerEndpoint, ...]:
    try:
        found = usable_endpoints(
            [
                PeerEndpoint(peer["address"], known_ips(peer), peer["port"])
                for peer in read_peers(node.data_dir)
            ]
        )
        return tuple(endpoint for endpoint in found if endpoint.address != str(node.address))
    except RaftctlError as error:
        log.warning("cannot notify the peers, because the peer list is unreadable: %s", error)
        return ()


# --- cleanup


class ExitedNode(NamedTuple):
    """A node whose last process, `sender`, is known to have exited.

    `read_term` returns the last term in which the node may have led, or 0. It reads the log, which can take
    more than 250 ms, so it runs in a thread while the rest of the cleanup starts. `groups` are the resources'
    process groups from the lease state, and `others` are those of event hooks and checks.
    """

    sender: Sender
    log: logging.Logger
    read_term: Callable[[], int]
    endpoints: tuple[PeerEndpoint, ...]
    journal: Journal | None
    groups: tuple[Group, ...] = ()
    others: tuple[Group, ...] = ()


def clean_up(found: Sequence[ExitedNode]) -> None:
    """Clean up after the nodes in `found` concurrently. Returns when done or on SIGTERM. Main thread."""
    loop = Loop()
    cleanups: list[Cleanup] = []
    stop_signals = []

    def on_signal(number: int) -> None:
        if number == signal.SIGCHLD:
            for cleanup in cleanups:
                cleanup.reap()
        else:
            stop_signals.append(number)

    loop.on_signal = on_signal
    loop.catch((signal.SIGCHLD, signal.SIGTERM, signal.SIGINT))
    try:
        cleanups += [Cleanup(loop, exited) for exited in found]
        loop.run(lambda: bool(stop_signals) or all(cleanup.is_finished for cleanup in cleanups))
    finally:
        for cleanup in cleanups:
            cleanup.close()
        loop.close()


class _Task(enum.Enum):
    READ_TERM = enum.auto()
    STOP_RESOURCES = enum.auto()
    TERMINATE_OTHERS = enum.auto()


class Cleanup:
    """The cleanup for one node. Runs on the event loop."""

    def __init__(self, loop: Loop, exited: ExitedNode) -> None:
        self._loop = loop
        self._exited = exited
        self._log = exited.log
        log = exited.log
        self._peers = PeerNotifier(loop, log)
        self._resources = ResourceManager(
            NodeContext(loop, log, exited.sender.node),
            LeaseWatch(loop, lambda: None),
            self._notify,
            lambda: self._pending.discard(_Task.STOP_RESOURCES),
        )
        self._pending = set(_Task)
        self._released = self._term = 0
        if exited.journal and exited.journal.instance == exited.sender.instance:
            # Release the journal's term now, so that the election does not wait until the log is read.
            self._term = exited.journal.term
            self._release(self._term)
        self._resources.post(Recover(exited.sender.instance, exited.journal, orphans=exited.groups))
        self._resources.post(Shutdown(orderly=False))
        self._terminate_groups(exited.others, lambda: self._pending.discard(_Task.TERMINATE_OTHERS))
        loop.after(_READ_TIMEOUT_NS, lambda: self._on_term_read(None))
        loop.in_thread("read-term", exited.read_term, self._on_term_read)

    @property
    def is_finished(self) -> bool:
        return not (self._pending or self._peers.in_flight or self._resources.is_busy)

    def reap(self) -> None:
        """Collect child processes after SIGCHLD."""
        self._resources.reap()

    def close(self) -> None:
        """Kill all remaining processes, because the loop has stopped."""
        self._resources.close()
        self._peers.close()

    def _release(self, term: int) -> None:
        if term > self._released:
            self._released = term
            self._peers.release(self._exited.sender, term, self._exited.endpoints)

    def _on_term_read(self, term: int | None) -> None:
        """Release `term`, which was read from the log. None means that the read timed out."""
        if _Task.READ_TERM not in self._pending:
            return
        self._pending.remove(_Task.READ_TERM)
        if term is None:
            self._log.error(
                "cannot release %s: timed out reading the log; check for a hung disk",
                f"terms after {self._released}" if self._released else "the term",
            )
        else:
            self._release(term)

    def _notify(self, body: bytes) -> None:
        self._peers.send_notice(self._exited.sender, self._term, body, self._exited.endpoints)

    def _terminate_groups(self, groups: Sequence[Group], on_done: Callable[[], None]) -> None:
        """Terminate the groups in `groups` that still exist, then call `on_done` from the loop."""
        left = [group for group in groups if process_groups.has_leader(group)]

        def finished(group: Group, why: str = "") -> None:
            if why:
                self._log.warning("process group %d %s", group.number, why)
            if group in left:
                left.remove(group)
                if not left:
                    on_done()

        for group in left:
            self._log.warning("terminating leftover process group %d", group.number)
            end = functools.partial(finished, group)
            Termination(self._loop, group, GRACE_NS, on_end=end, on_stuck=end)
        if not left:
            self._loop.after(0, on_done)
