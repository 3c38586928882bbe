"""The handle through which the threads of a node process share its status and call into its event loop."""

from __future__ import annotations

import threading
import time
from typing import Callable, TypeVar

from raftctl import ipc
from raftctl.cluster.bootstrap_status import BootstrapRefusal
from raftctl.cluster.leader_changes import LeaderChange
from raftctl.cluster.node import Node
from raftctl.cluster.ports import Identity
from raftctl.cluster.store.applier import Copy
from raftctl.cluster.visible_state import NodeStatus
from raftctl.config.schema import NodeConfig
from raftctl.failover.causes import summarize
from raftctl.failover.checks.verdict import CheckReport, CheckStatus
from raftctl.failover.model import Report
from raftctl.kv.state_machine import Store
from raftctl.net.protocol import CommandError
from raftctl.observe.metrics import Counters
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import ORIGIN, Position
from raftctl.server.inbox import Inbox, NodeCall
from raftctl.server.quorum_watch import Contacts
from raftctl.storage.datadir_watch import DiskWatch
from raftctl.storage.side_files import DrainMarker
from raftctl.util import clock, node_states
from raftctl.util.addresses import parse
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import TimedOut
from raftctl.util.instants import Instant
from raftctl.util.member_names import member_name

T = TypeVar("T")

# How often a wait for another member checks again. A new connection does not end `wait_for_change`.
CONNECT_POLL_S = 0.02


class NodeHandle:
    """Call `update`, `renew_lease` and `end_lease` from the event loop, and the rest from any thread."""

    # Set by `attach`.
    _node: Node
    latest: NodeStatus

    def __init__(
        self,
        config: NodeConfig,
        identity: Identity,
        inbox: Inbox,
        contacts: Contacts,
        drain: DrainMarker,
        disk_watch: DiskWatch,
    ) -> None:
        self.config = config  # a reload replaces it
        self.identity = identity
        self.address = identity.address
        self.instance = identity.instance
        self.inbox = inbox
        self.contacts = contacts
        self.drain = drain
        self.disk_watch = disk_watch
        self.counters = Counters()
        # The main thread replaces these. A check has no verdict until the supervisor's first report.
        self.checks = CheckReport((CheckStatus("", since=time.time()),) if config.checks else ())
        self.supervisor = ipc.SupervisorReports()
        self.resources = Report()
        # Configuration key → why the node cannot listen on that address yet.
        self.not_listening: dict[str, str] = {}
        self.kept_lock = (0, "")  # as in `HostFacts`; `RestartLockReleaser` replaces it
        self.last_run_at = 0  # as in `MemberReport`; `LastRunRecorder` replaces it
        self._state = node_states.UNINITIALIZED
        self.since = time.time()  # `state_since` as Unix time
        self.state_since = self.leaderless_since = self.lock_since = clock.now()
        self._changed = threading.Condition()

    def attach(self, node: Node) -> None:
        """Call this before any thread starts. The node is built last, because its ports use this handle."""
        self._node = node
        self.latest = node.status()

    def update(self, status: NodeStatus, state: str) -> bool:
        """Replace `latest`; return True if the visible state, term or leader has changed."""
        before = self.latest
        self.latest = status
        if status.leader_address is None and before.leader_address is not None:
            self.leaderless_since = clock.now()
        if status.restart_lock != before.restart_lock:
            self.lock_since = clock.now()
        changed = (state, status.view.term, status.leader_address) != (
            self._state,
            before.view.term,
            before.leader_address,
        )
        self.counters.record_leader(status.view.term, status.leader_address, status.view.released_term)
        if state != self._state:
            self._state = state
            self.since = time.time()
            self.state_since = clock.now()
        if (
            changed
            or status.view.configuration is not before.view.configuration
            or status.joining != before.joining
        ):
            with self._changed:
                self._changed.notify_all()
        return changed

    def renew_lease(self, view: View) -> None:
        """Extend the lease in `latest` to that of `view`."""
        self.latest = self.latest.renewed(view)

    def end_lease(self) -> None:
        """Stop reporting LEADER. Call this before sending any message that lets another node lead (P2)."""
        self.latest = self.latest._replace(view=self.latest.view._replace(lease_end=Instant(0, 0)))

    def wait_for_change(self, timeout_s: float) -> NodeStatus:
        """Wait at most `timeout_s` for a change, then return `latest`.

        Changes to the state, term, leader, configuration and join progress end the wait.
        """
        with self._changed:
            self._changed.wait(timeout_s)
        return self.latest

    def silent_voters(self) -> str:
        """List the other voters that have been silent for half of `election min`; "" if there are none.

        Healthy voters acknowledge heartbeats more often than that.
        """
        others = [
            member
            for member in self.latest.view.configuration.members
            if member.voter and member.instance != self.instance
        ]
        silent = self.contacts.silent(others, clock.now(), self.config.election_min_ns // 2, self.name)
        return ", ".join(silent.values())

    def member_names(self) -> set[str]:
        """Return the names and hosts of all members and of this node, in lower case. Any thread."""
        members = self.latest.view.configuration.members
        addresses = [self.address, *self.identity.listed, *(member.address for member in members)]
        names = [self.config.name, *(self.contacts.name(member.instance) for member in members)]
        return {name.lower() for name in (*names, *(parse(address).host for address in addresses)) if name}

    def given_name(self, instance: str) -> str:
        """Return the name in a member's configuration, or "" if this node has not heard from it."""
        return self.config.name if instance == self.instance else self.contacts.name(instance)

    def name(self, address: str) -> str:
        """Return the name of the host at `address`, for display."""
        members = self.given_names(self.latest.view)
        if address not in members:
            members.setdefault(self.address, self.config.name)
        return member_name(address, members)

    def given_names(self, view: View) -> dict[str, str]:
        return {member.address: self.given_name(member.instance) for member in view.configuration.members}

    def explain(self, change: LeaderChange) -> str:
        """Return the cause of a change of leader, with the host's name as in `status`. Any thread."""
        return summarize(change.cause, self.name(change.former))

    def lease_left_s(self) -> float:
        """Return the seconds remaining on this node's lease; 0 if it has none."""
        return clock.now().left_within(self.latest.view.lease_end) / 1e9

    def check_initialized(self, *, allow_removed: bool = False) -> None:
        """Raise `CommandError` unless this node is a member or, with `allow_removed`, a former member."""
        view = self.latest.view
        if not view.configuration.members or (view.removed != ORIGIN and not allow_removed):
            raise CommandError(
                ErrorCode.NOT_INITIALIZED,
                f"this node is not in a cluster: {self.latest.waiting_for}",
                hint="run raftctl status for the next step",
            )

    def state(self) -> str:
        """Return the visible state. LEADER rests on the lease alone; no quorum has confirmed it."""
        now = clock.now()
        return self.latest.state(now, self.instance)

    def indexes(self) -> tuple[int, int]:
        """Return the current commit and applied indexes; those in `latest` may be a heartbeat behind."""
        return self._node.indexes()

    def last_entry(self) -> Position:
        """Return the last durable log entry."""
        return self._node.durable[1]

    def find(self, key: bytes) -> tuple[bytes, int] | None:
        """Call `ClientRequests.find` in the calling thread."""
        return self._node.requests.find(key)

    def has_successor(self, timeout_s: float) -> bool | None:
        """Return whether another host could take over; None unless this node is an eligible leader.

        Like `ReplyBuilder.member`, this waits for a host that has only just been started or undrained.
        """

        def check(node: Node, now: Instant) -> bool | None:
            if node.core.role != LEADER or node.core.why_ineligible(self.instance):
                return None
            refusal = node.core.why_no_transfer(now, None)
            return refusal is None or refusal.code is not ErrorCode.REFUSED

        end_s = time.monotonic() + min(self.config.election_max_ns / 1e9, timeout_s / 2)
        while True:
            found = self.call(check, timeout_s)
            if found is not False or time.monotonic() >= end_s:
                return found
            self.wait_for_change(CONNECT_POLL_S)

    def read(self, min_index: int, pick: Callable[[Store], T]) -> T | None:
        """Call `ClientRequests.read` in the event loop."""
        return self.call(lambda node, now: node.requests.read(min_index, pick), 1.0)

    def copy_store(self, min_index: int) -> Copy | None:
        """Call `Applier.copy` in the event loop."""
        return self.call(lambda node, now: node.applier.copy(min_index), 1.0)

    def undecided_keys(self) -> tuple[bytes, ...]:
        """Call `Applier.undecided_keys` in the event loop."""
        return self.call(lambda node, now: node.applier.undecided_keys(), 1.0)

    def bootstrap(self, timeout_s: float) -> BootstrapRefusal | None:
        return self.call(lambda node, now: node.bootstrap(now), timeout_s)

    def call(self, function: Callable[[Node, Instant], T], timeout_s: float) -> T:
        """Run `function` in the event loop and return its result; raise `TimedOut` after `timeout_s`."""
        call = NodeCall(function)
        self.inbox.post(call)
        try:
            result: T = call.wait(timeout_s)
        except TimedOut:
            call.drop()  # otherwise clients could queue more calls than they have connections (P8.4)
            raise
        return result

    def ping_loop(self, timeout_s: float) -> None:
        """Return once the event loop has run; raise `TimedOut` after `timeout_s`."""
        self.call(lambda node, now: None, timeout_s)
