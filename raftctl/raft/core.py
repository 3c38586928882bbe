"""The public interface of the Raft core: `step` dispatches inputs and `ready` collects effects."""

from __future__ import annotations

from typing import Any, Callable

from raftctl.raft import configuration as configurations
from raftctl.raft import (
    disk_health,
    election,
    election_timeout,
    follower,
    leader,
    leadership_transfer,
    lease,
    priority,
    snapshot_transfer,
)
from raftctl.raft.core_state import RaftState
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.raft.inputs import (
    FOLLOWER,
    LEADER,
    Bootstrapped,
    Campaign,
    ChangeRequested,
    DiskSpace,
    EligibilityChanged,
    Input,
    PeerConnected,
    PeerDisconnected,
    Persisted,
    Proposed,
    RaftRole,
    ReadRequested,
    Ready,
    Received,
    Resigned,
    Restored,
    SnapshotGone,
    SnapshotTaken,
    Stopping,
    TimerFired,
    Timing,
    Transfer,
    View,
)
from raftctl.raft.leader import PeerProgress
from raftctl.raft.messages import (
    CONFIGURATION,
    DEFAULT_REPORT,
    UNLIMITED,
    Append,
    AppendReply,
    EligibilityReport,
    Entry,
    Install,
    InstallReply,
    Instance,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    Removed,
    SnapshotMark,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.priority import Ranking
from raftctl.util.errors import require
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.refusals import Refusal, RefusalReason

# Maximum entries per `Ready`. Applying a long log all at once would delay heartbeats.
APPLY_STEP = 4096


class Core:
    """The Raft state machine of one node. Not thread-safe. `now` must never go backward on either clock."""

    def __init__(
        self,
        *,
        own: Instance,
        incarnation: int,
        timing: Timing,
        restored: Restored,
        now: Instant,
        random: Callable[[], float],
        report: EligibilityReport = DEFAULT_REPORT,
        given_name: Callable[[Instance], str] = lambda instance: "",
    ) -> None:
        """Start as a follower, with the startup stickiness that `restored` requires (P2).

        `random` must return floats in [0, 1). `given_name` returns a member's configured name, or "".
        """
        ranking = Ranking(own, report)
        self._state = RaftState(
            own=own,
            incarnation=incarnation,
            timing=timing,
            restored=restored,
            now=now,
            random=random,
            ranking=ranking,
            given_name=given_name,
        )
        self._published: tuple[object, ...] = ()  # the state at the last `Ready`, to detect changes
        self._published_lease = LONG_AGO
        if self._state.configuration.voters == (own,):
            self._state.timer.deadline = now  # there is no other voter to wait for
        else:
            election_timeout.randomize(self._state, now)

    def step(self, now: Instant, event: Input) -> None:
        """Process one input. The next `ready` returns its effects."""
        _STEPS[type(event)](self._state, now, event)
        leading = self._state.leading
        if leading and leading.transfer:
            leadership_transfer.proceed(self._state, leading, now)

    def ready(self, now: Instant) -> Ready:
        """Replicate new entries, start the next write and return all pending effects.

        Raises `InvariantError` if the state is inconsistent, so that none of its effects leaves the node.
        """
        state = self._state
        effects = state.effects
        leading = state.leading
        if leading:
            leader.replicate(state, leading, now)
        if state.drop_upto > state.log.base.index:
            snapshot_transfer.compact(state)
        write = state.take_write(now)
        committed = _take_committed(state) if state.applied_index < state.commit_index else ()
        reads = _take_reads(state) if state.confirmed_reads else ()
        state.check_invariants()
        summary = (
            state.role,
            state.leader,
            state.hard,
            leading is not None and leading.reports_leader,
            state.configuration,
            state.snapshots,
            state.disk.room == UNLIMITED,
            state.disk.hang_watch.is_hung,
        )
        lease_end = leading.lease_end if leading else LONG_AGO
        changed = summary != self._published or bool(effects.decisions)
        view = self.view() if changed or lease_end != self._published_lease else None
        renews_lease = view is not None and not changed and now.within(self._published_lease)
        self._published = summary
        self._published_lease = lease_end
        installed = effects.installed
        effects.installed = None
        move = state.ranking.pending_move
        state.ranking.pending_move = None
        ready = Ready(
            messages=tuple(effects.messages),
            write=write,
            committed=committed,
            reads=reads,
            accepted=tuple(effects.accepted),
            refused=tuple(effects.refused),
            transferred=tuple(effects.transferred),
            decisions=tuple(effects.decisions),
            deadline=self._deadline(now),
            view=view,
            installed=installed,
            chunks=tuple(effects.chunks),
            move=move if state.role == LEADER else None,
            renews_lease=renews_lease,
        )
        for taken in (
            effects.messages,
            effects.accepted,
            effects.refused,
            effects.transferred,
            effects.decisions,
            effects.chunks,
        ):
            if taken:
                taken.clear()
        return ready

    def take_recovered(self) -> tuple[Entry, ...]:
        """Take the entries that were known to be committed before this process started.

        The caller must apply them before it serves clients.
        """
        return _take_committed(self._state, self._state.commit_index)

    def undecided(self) -> tuple[Entry, ...]:
        """Return the entries that have not been applied. A leader may still commit or replace them."""
        state = self._state
        return () if state.is_installing else state.log.between(state.applied_index, state.log.last_index)

    def view(self) -> View:
        state = self._state
        leading = state.leading
        lease_end = leading.lease_end if leading and leading.reports_leader else LONG_AGO
        log = state.log
        return View(
            role=state.role,
            term=state.term,
            leader=state.leader,
            lease_end=lease_end,
            commit_index=state.commit_index,
            last_index=log.last_index,
            configuration=state.configuration,
            removed=state.hard.removed,
            snapshot_index=state.snapshot_index,
            log_count=log.last_index - log.base.index,
            log_bytes=log.size,
            is_full=self.is_full,
            is_hung=state.disk.hang_watch.is_hung,
            released_term=state.released_term,
            holds_until=leading.lease_end if leading else LONG_AGO,
        )

    @property
    def role(self) -> RaftRole:
        return self._state.role

    @property
    def term(self) -> int:
        return self._state.term

    @property
    def commit_index(self) -> int:
        return self._state.commit_index

    @property
    def configuration(self) -> configurations.Configuration:
        """The latest configuration in the log, committed or not (dissertation §4.1).

        The same object is returned until the configuration changes.
        """
        return self._state.configuration

    @property
    def progress(self) -> dict[Instance, PeerProgress]:
        """The replication progress of each peer, or empty unless this node leads. Do not modify."""
        return self._state.progress

    def name(self, instance: Instance) -> str:
        """Return a member's name for display, or an instance prefix if it is not a member."""
        return self._state.name(instance)

    def name_at(self, address: str) -> str:
        """Return the name of the host at `address`, for display."""
        return self._state.name_at(address)

    def last_ack(self, peer: Instance) -> Instant | None:
        """Return when `peer` last replied to this leader, or None if it never has."""
        progress = self._state.progress.get(peer)
        return progress.last_ack if progress else None

    @property
    def bootstrap_entry(self) -> Entry | None:
        """Entry 1, which holds the bootstrap configuration, or None if it is not in the log."""
        log = self._state.log
        return log.entry(1) if log.last_index and not log.base.index else None

    @property
    def is_empty(self) -> bool:
        """True if this node has neither entries nor a snapshot."""
        return not self._state.log.last_index

    @property
    def is_installing(self) -> bool:
        """True if a snapshot has been received in full but is not yet durable."""
        return self._state.is_installing

    @property
    def may_snapshot(self) -> bool:
        """True if a new snapshot would not interfere with one being sent or installed."""
        return snapshot_transfer.may_take(self._state)

    def snapshot_mark(self, size: int) -> SnapshotMark:
        """Return the metadata for a snapshot of `size` bytes that covers all applied entries."""
        state = self._state
        position = state.log.position(state.applied_index)
        return SnapshotMark(position, *state.configuration_at(state.applied_index), size)

    @property
    def durable(self) -> tuple[int, Position]:
        """The durable term and last durable position. A handshake must report nothing newer (P7)."""
        return self._state.durable_term, self._state.durable_position

    @property
    def acknowledged(self) -> tuple[tuple[Instance, int], ...]:
        """The highest committed index that each peer has acknowledged to this leader (P7)."""
        state = self._state
        return tuple(
            [
                (peer, min(progress.match_index, state.commit_index))
                for peer, progress in state.progress.items()
            ]
        )

    @property
    def is_full(self) -> bool:
        """True if this node's disk is full."""
        return self._state.disk.room != UNLIMITED

    def is_full_at(self, member: Instance) -> bool:
        """Return True if `member` last reported a full disk."""
        return self._state.ranking.of(member).full

    @property
    def is_settled(self) -> bool:
        """True if the latest configuration is known to be committed."""
        return self._state.configuration_index <= self._state.commit_index

    def removal_notice(self, peer: Instance) -> Removed | None:
        """Return a removal notice for `peer`, or None unless its removal is known to be committed."""
        return configurations.removal_notice(self._state, peer)

    @property
    def led_since(self) -> Instant:
        """When this node was elected or, if it is not the leader, when it last heard from one."""
        return self._state.last_contact

    def silence_before_election(self, peer: Instance) -> int:
        """See `lease.silence_before_election`. Valid only on the leader."""
        return lease.silence_before_election(self._state, peer)

    @property
    def outlasted_term(self) -> int:
        """The previous leader's term, if this node was elected after that lease had run out; otherwise 0."""
        return self._state.leading.outlasted_term if self._state.leading else 0

    @property
    def term_start(self) -> int:
        """The index of the no-op that began this term, or 0 unless this node leads."""
        leading = self._state.leading
        return leading.term_start if leading else 0

    @property
    def last_index(self) -> int:
        return self._state.log.last_index

    @property
    def caught_up_index(self) -> int:
        """The index that a peer must reach to count as caught up (dissertation §4.2.1)."""
        leading = self._state.leading
        return leading.caught_up_index if leading else 0

    @property
    def leader_commit(self) -> int:
        """The commit index in the last append received. It may be beyond the end of this log."""
        return self._state.leader_commit

    @property
    def is_transferring(self) -> bool:
        """True while a leadership transfer is in progress and can still be aborted."""
        leading = self._state.leading
        return leading is not None and leading.transfer is not None

    @property
    def may_lead(self) -> bool:
        """True unless the last `EligibilityChanged` input said otherwise."""
        return self._state.ranking.own.healthy

    def best_successor(self, now: Instant, unless_outlook: int | None = None) -> Instance | None:
        """Return the voter to which this leader would transfer now, or None."""
        return leadership_transfer.best_successor(self._state, now, unless_outlook=unless_outlook)

    def may_have_successor(self, now: Instant, unless_outlook: int) -> bool:
        """See `leadership_transfer.may_have_successor`. Valid only on the leader."""
        return leadership_transfer.may_have_successor(self._state, now, unless_outlook)

    def better_successor(self, now: Instant, among: tuple[Instance, ...] | None = None) -> Instance | None:
        """Return the best successor that is healthier than this leader by both penalty and outlook, or None.

        Hosts do not run their checks in step. When a shared dependency fails or recovers, their penalties
        therefore differ for a moment, but their latest runs agree (P5.6).
        """
        own = self._state.ranking.own
        below = min(own.penalty, own.outlook)
        return leadership_transfer.best_successor(self._state, now, below=below, among=among)

    def report_of(self, member: Instance) -> EligibilityReport:
        """Return what `member` has last said about its eligibility. Members repeat that periodically."""
        return self._state.ranking.of(member)

    def why_ineligible(self, member: Instance) -> IneligibleReason | None:
        """Return why `member` could only be an interim leader, or None. Stopping members are not reported."""
        is_hung = member == self._state.own and self._state.is_hung_standby
        return self._state.ranking.why_interim(member) or (IneligibleReason.UNHEALTHY if is_hung else None)

    def is_witness(self, member: Instance) -> bool:
        return self.why_ineligible(member) is IneligibleReason.WITNESS

    def is_stopping(self, member: Instance) -> bool:
        """Return True if the latest process of `member` has reported that it is shutting down."""
        return self._state.ranking.of(member).stopping

    def why_no_transfer(self, now: Instant, to: Instance | None) -> Refusal | None:
        """Return why a transfer to `to` (None: the best voter) would be refused, or None."""
        return leadership_transfer.why_not(self._state, now, to)

    def contradicts(self, message: Append) -> bool:
        """Return True if `message` conflicts with a committed entry. A correct leader never sends one."""
        return follower.contradicts(self._state, message)

    @property
    def may_change(self) -> bool:
        """True if this node is a leader that can start a membership change now."""
        state = self._state
        leading = state.leading
        return (
            leading is not None
            and not state.stopping
            and state.commit_index >= leading.term_start
            and self.is_settled
            and leading.transfer is None
        )

    def _deadline(self, now: Instant) -> Instant | None:
        state = self._state
        if state.applied_index < min(state.commit_index, state.durable_index) and not state.is_installing:
            return now  # there is more to apply
        due: Instant | None
        leading = state.leading
        if leading:
            due = leading.heartbeat_due
            due = leading.lease_end if leading.reports_leader and leading.lease_end < due else due
        else:
            # `can_campaign` matters only once the timeout has expired, which heartbeats prevent.
            due = state.timer.deadline
            if now.reached(due):
                due = election_timeout.campaign_due(state) if state.can_campaign else None
        pending_write = state.writes.pending
        if (
            pending_write
            and not state.disk.hang_watch.is_hung
            and (due is None or pending_write.hangs_at < due)
        ):
            return pending_write.hangs_at
        return due


# --- inputs


def _received(state: RaftState, now: Instant, event: Received) -> None:
    message = event.message
    if isinstance(message, Append):
        follower.receive_append(state, now, event.peer, event.generation, message)
        if state.sends_reports:
            priority.repeat_report(state, now)
        return
    if isinstance(message, Install):
        snapshot_transfer.receive_install(state, now, event.peer, event.generation, message)
        return
    if isinstance(message, Release):
        lease.receive_release(state, now, message, by=event.peer)
        return
    _RECEIVERS[type(message)](state, now, event.peer, message)


def _read_requested(state: RaftState, now: Instant, event: ReadRequested) -> None:
    leading = state.leading
    if leading is None:
        state.refuse(event.request, Refusal(RefusalReason.NO_LEADER))
        return
    leading.reads.add(event.request, needs_store=event.needs_store)


def _timer_fired(state: RaftState, now: Instant, event: TimerFired) -> None:
    hang = disk_health.check(state, now)
    if hang:
        priority.disk_hangs(state, now, hang)
    if state.role == LEADER and leadership_transfer.release_if_replaceable(state, now):
        priority.broadcast_report(state, now)
    if state.leading:
        leader.on_timer(state, state.leading, now)
        priority.repeat_report(state, now)
        if state.leading:  # it may have stepped down
            priority.recommend_transfer(state, state.leading, now)
    else:
        election.on_timer(state, now)


def _persisted(state: RaftState, now: Instant, event: Persisted) -> None:
    if state.disk.hang_watch.is_hung and state.writes.pending:
        disk_health.hang_ended(state, now, state.writes.pending.since)
        priority.broadcast_report(state, now)
    state.persisted(event.number)
    if state.partial:
        snapshot_transfer.persisted(state, now, event)
    leading = state.leading
    if leading:
        if state.durable_index > state.commit_index:
            leader.advance_commit(state, leading)
        if not leading.reports_leader:
            lease.renew(state, leading, now)
    elif state.role == FOLLOWER:
        follower.acknowledge(state)
    else:
        election.count_votes(state, now)


def _disk_space(state: RaftState, now: Instant, event: DiskSpace) -> None:
    disk_health.update_disk_space(state, event.room)
    priority.update_disk_space(state, now)


def _peer_connected(state: RaftState, now: Instant, event: PeerConnected) -> None:
    known = state.incarnations.get(event.peer, 0)
    state.incarnations[event.peer] = max(known, event.incarnation)
    state.ranking.forget_older(event.peer, event.incarnation)
    leader.peer_connected(state, event.peer, event.generation, has_restarted=event.incarnation > known)
    election.peer_connected(state, now, event.peer)
    priority.peer_connected(state, now, event.peer)


def _bootstrapped(state: RaftState, now: Instant, event: Bootstrapped) -> None:
    require(not state.log.last_index, "bootstrap with a non-empty log", state.log.last)
    state.set_hard(term=max(state.term, 1))
    state.append(Entry(1, 1, CONFIGURATION, configurations.encode(event.configuration)))
    # Entry 1 counts as committed: all initial members hold the same bytes before any can be elected.
    state.commit_index = 1
    election_timeout.randomize(state, now)
    state.decide("bootstrap", f"creates a {len(event.configuration.members)}-member cluster")


def _campaign(state: RaftState, now: Instant, event: Campaign) -> None:
    election_timeout.enable_fast_retries(state, now)
    state.timer.deadline = now
    election.on_timer(state, now)


def _take_committed(state: RaftState, count: int = APPLY_STEP) -> tuple[Entry, ...]:
    """Take up to `count` entries that are committed, locally durable and not yet applied.

    Waiting for local durability ensures that a restart never rolls back a store that clients have seen.
    """
    upto = min(state.commit_index, state.durable_index)
    if upto <= state.applied_index or state.partial and state.is_installing:
        return ()
    committed = state.log.between(state.applied_index, min(upto, state.applied_index + count))
    state.applied_index += len(committed)
    if state.leading:
        state.leading.uncommitted_bytes -= leader.size_on_wire(committed)
    return committed


def _take_reads(state: RaftState) -> tuple[tuple[int, int], ...]:
    """Take the confirmed reads whose read index has been applied."""
    reads = tuple(read for read in state.confirmed_reads if read[1] <= state.applied_index)
    state.confirmed_reads = [read for read in state.confirmed_reads if read[1] > state.applied_index]
    return reads


_STEPS: dict[type, Callable[[RaftState, Instant, Any], object]] = {
    Received: _received,
    Proposed: leader.propose,
    ReadRequested: _read_requested,
    Persisted: _persisted,
    TimerFired: _timer_fired,
    PeerConnected: _peer_connected,
    PeerDisconnected: lambda state, now, event: state.connections.pop(event.peer, None),
    ChangeRequested: leader.change_members,
    Transfer: leadership_transfer.start,
    DiskSpace: _disk_space,
    SnapshotTaken: lambda state, now, event: snapshot_transfer.taken(state, event.mark),
    SnapshotGone: lambda state, now, event: snapshot_transfer.gone(state, *event),
    Bootstrapped: _bootstrapped,
    Campaign: _campaign,
    EligibilityChanged: priority.set_rating,
    Stopping: lambda state, now, event: priority.stop(state, now),
    Resigned: lambda state, now, event: leadership_transfer.resign(state, now, event.cause),
}
_RECEIVERS: dict[type, Callable[[RaftState, Instant, Instance, Any], None]] = {
    PreVote: election.receive_pre_vote,
    PreVoteReply: election.receive_pre_vote_reply,
    Vote: election.receive_vote,
    VoteReply: election.receive_vote_reply,
    AppendReply: leader.receive_append_reply,
    InstallReply: leader.receive_install_reply,
    TimeoutNow: leadership_transfer.receive_timeout_now,
    Removed: configurations.receive_removed,
    EligibilityReport: priority.receive_report,
}
