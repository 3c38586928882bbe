"""The state of a node that users see (LEADER, CANDIDATE, LEARNER and so on), and its cause. Pure.

A tick that changes the state replaces `NodeStatus` as a whole. Other threads read it, so clients get a reply
even while the node is busy.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.cluster.bootstrap_status import JoinProgress, Waiting
from raftctl.cluster.hello import ClusterState
from raftctl.cluster.leader_changes import Election, LeaderChange
from raftctl.cluster.peers.admission import PeerRefusal
from raftctl.cluster.peers.split_brain import OtherCluster
from raftctl.cluster.store.consistency import Drift
from raftctl.failover.causes import Cause, Reason, summarize
from raftctl.failover.database.rules import ReplicationStatus
from raftctl.failover.model import ClusterView, FollowerRuns, PeerDuplicates, Role
from raftctl.failover.notify.events import FenceTarget
from raftctl.kv.format_level import FIRST_LEVEL
from raftctl.kv.takeover_record import Pause, Record
from raftctl.raft.inputs import FOLLOWER, LEADER, Decision, View
from raftctl.raft.messages import ORIGIN, Instance
from raftctl.util import node_states
from raftctl.util.instants import LONG_AGO, Instant

STARTING = Decision("starting", "no decision yet")


class SilentHost(NamedTuple):
    """The host that the fence hook must power off. `record` is the index of its open takeover record.

    `address` is "" for a former member, which is known only by its `instance`.
    """

    record: int
    instance: Instance
    address: str

    @property
    def key(self) -> str:
        """What identifies the host in a fence confirmation: its address, or else an instance prefix."""
        return self.address or self.instance[:8]


class Wait(NamedTuple):
    """Why an elected leader has not taken over yet. `until` is the latest end of the wait, if known.

    `is_long` means that it is waiting for a host to stop its resources, not just for an entry to be applied.
    With `needs_proof`, only proof that they have stopped ends the wait. `silent` is the host to fence.
    `probe` is the takeover record whose VIPs should be probed for, or 0. `emergency` is the address of the
    host whose emergency start it is waiting for, or "".
    """

    reason: str
    until: Instant | None
    is_long: bool
    needs_proof: bool = False
    silent: SilentHost | None = None
    probe: int = 0
    emergency: str = ""


class NodeStatus(NamedTuple):
    """An immutable snapshot of the node's state, for other threads."""

    view: View
    applied: int = 0
    cluster_id: str = ""
    leader_address: str | None = None
    waiting: Waiting | None = None  # why this node is not a member
    join_refusal: str = ""  # why it is not admitted, if waiting will not help
    stopping: bool = False
    fresh: bool = False  # as in `Hello`
    last_decision: Decision = STARTING  # of the core; for display only
    bootstrap_list: tuple[str, ...] = ()  # as in `Hello`
    wait: Wait | None = None  # why it may not take over (P6)
    record: int = 0  # the index of this leader's takeover record
    joining: JoinProgress | None = None  # the request to leave for another cluster
    has_started: bool = False  # this leader's resources have started
    last_record: Record | None = None  # the latest takeover record, of any host
    cluster_state: ClusterState = ClusterState.NO_LEADER
    key_count: int = 0
    other_clusters: tuple[OtherCluster, ...] = ()
    drift: Drift | None = None
    level: int = FIRST_LEVEL
    next_level: int = 0  # the level that `upgrade --finish` would set; 0 for none
    moving: PeerRefusal | None = None  # why this node refuses connections after an address change
    refused_by: tuple[str, ...] = ()  # peers that refuse its data as outdated or copied
    pause: Pause = Pause()  # the last pause or resume that was applied
    runs_at: str = ""  # the host of the open takeover record, if any
    conflict: OtherCluster | None = None  # the cluster that keeps this one from leading
    lagging: tuple[Instance, ...] = ()
    outdated: tuple[Instance, ...] = ()  # the members that `deploy` has left with old files
    restart_lock: tuple[bytes, int] | None = None  # the value and revision of `RESTART_LOCK_KEY`
    upgrade_pause: tuple[bytes, int] | None = None  # likewise, of `UPGRADE_PAUSE_KEY`
    elections: tuple[Election, ...] = ()  # the latest ones, ending with the current leader's; () if unknown
    is_configuration_committed: bool = False
    must_yield: bool = False  # as in `ClusterView`
    is_stop_requested: bool = False  # as in `ClusterView`
    follower_runs: FollowerRuns | None = None  # as in `ClusterView`
    is_host_stopping: bool = False  # as in `ClusterView`
    held_record: int = 0  # as in `ClusterView`
    is_last_host: bool = False  # as in `ClusterView`
    cut_off: Cause | None = None  # as in `ClusterView`
    is_drained: bool = False  # as in `ClusterView`
    is_handed_over: bool = False  # as in `ClusterView`
    asked: tuple[str, ...] = ()  # as in `ClusterView`
    peer_duplicates: tuple[PeerDuplicates, ...] = ()
    replication: ReplicationStatus | None = None  # None unless the cluster has a replicated database

    def renewed(self, view: View) -> NodeStatus:
        """Return a copy with `view` if that renews the current lease; otherwise return `self`."""
        is_renewal = view.term == self.view.term and self.view.lease_end != LONG_AGO
        return self._replace(view=view) if is_renewal else self

    @property
    def leader_change(self) -> LeaderChange | None:
        """Why the current leader was elected, if that is known."""
        return self.elections[-1].change if self.elections else None

    @property
    def waiting_for(self) -> str:
        """`waiting` as text; "" for a member."""
        return self.waiting.message if self.waiting else ""

    @property
    def cause(self) -> str:
        """The reason for the current state, for operators and hooks."""
        if self.stopping:
            return summarize(Cause(Reason.SHUTDOWN))
        return self.waiting_for or (self.wait.reason if self.wait else self.last_decision.cause)

    @property
    def fence(self) -> FenceTarget:
        """The host that the fence hook must power off, if any."""
        if self.wait is None or self.wait.silent is None or not self.wait.silent.address:
            return FenceTarget()
        return FenceTarget(self.view.term, self.wait.silent.record, self.wait.silent.address)

    def cluster_view(self, state: str) -> ClusterView:
        """Return what the resource controller needs to know. `state` is the result of `state`."""
        is_standby = state == node_states.FOLLOWER and self.leader_address is not None
        role = Role.LEADER if state == node_states.LEADER else Role.STANDBY if is_standby else Role.UNKNOWN
        view = ClusterView(
            role=role,
            term=self.view.term,
            record=self.record if role is Role.LEADER else 0,
            pause_index=self.pause.index,
            paused=self.pause.is_on,
            probe=self.wait.probe if self.wait else 0,
            held_record=self.held_record,
            must_yield=self.must_yield,
            is_stop_requested=self.is_stop_requested,
            follower_runs=self.follower_runs,
            is_only_member=len(self.view.configuration.members) == 1,
            is_host_stopping=self.is_host_stopping,
            is_last_host=self.is_last_host,
            cut_off=self.cut_off,
            is_drained=self.is_drained,
            is_handed_over=self.is_handed_over,
            asked=self.asked,
            peers=self.peer_duplicates,
        )
        last = self.last_record
        if last is None:
            return view
        return view._replace(
            delay_ns=last.delay_ns,
            stop_limit_ns=last.stop_time_ns,
            needs_proof=last.needs_proof,
            promise_ns=last.promise_ns(self.view.term),
            last_record=last.index,
            last_closed=last.done,
            last_stop_failed=last.stop_failures > 0,
        )

    def state(self, now: Instant, own: str) -> str:
        """Return the state that users see. LEADER ends when the lease expires, without waiting for a tick."""
        view = self.view
        member = view.configuration.find(own)
        if member is None or view.removed != ORIGIN:
            return node_states.UNINITIALIZED
        if not member.voter:
            return node_states.LEARNER
        if view.role == LEADER:
            leads = now.within(view.lease_end) and not self.stopping and self.wait is None
            return node_states.LEADER if leads else node_states.CANDIDATE
        return node_states.FOLLOWER if view.role == FOLLOWER else node_states.CANDIDATE
