"""The mutable state of the core, and the operations on it that the other modules share."""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from raftctl.raft import configuration as configurations
from raftctl.raft import disk_health, election_timeout
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.disk_health import NO_HANG
from raftctl.raft.inputs import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    PRE_CANDIDATE,
    Accepted,
    Decision,
    Rejected,
    Restored,
    Timing,
    Transferred,
)
from raftctl.raft.lease import Stickiness
from raftctl.raft.log import Log
from raftctl.raft.messages import (
    CONFIGURATION,
    ORIGIN,
    SNAPSHOTS_KEPT,
    UNLIMITED,
    Entry,
    Install,
    Instance,
    Message,
    Position,
    SnapshotMark,
    Write,
)
from raftctl.raft.role_state import CandidateState, LeaderState
from raftctl.util.errors import not_none, require
from raftctl.util.instants import Instant
from raftctl.util.member_names import member_name
from raftctl.util.quantities import MILLISECOND
from raftctl.util.refusals import Refusal, RefusalReason

if TYPE_CHECKING:
    from raftctl.raft.leader import PeerProgress
    from raftctl.raft.priority import Ranking
    from raftctl.raft.snapshot_transfer import Partial


class Acknowledgment(NamedTuple):
    """An append reply that is waiting for the disk. The logs are known to match up to index `matched`."""

    leader: Instance
    generation: int
    round: int
    matched: int


FIRST_BACKOFF_NS = 1_000_000_000


class _Logged(NamedTuple):
    what: Hashable
    at: Instant
    backoff_ns: int


class DecisionThrottle:
    """Rate-limits repeated decisions in the log, with exponential backoff starting at 1 s.

    Without a quorum, a pre-candidate retries indefinitely, as often as every 12 ms after a RELEASE.
    """

    def __init__(self) -> None:
        self._logged: dict[Hashable, _Logged] = {}

    def is_due(self, now: Instant, about: Hashable, what: Hashable) -> bool:
        """Return True if `what` should be logged now for the topic `about`, and count it as logged."""
        last = self._logged.get(about)
        backoff_ns = FIRST_BACKOFF_NS
        if last is not None and last.what == what:
            if now.since(last.at) < last.backoff_ns:
                return False
            backoff_ns = 2 * last.backoff_ns
        self._logged[about] = _Logged(what, now, backoff_ns)
        return True

    def reset(self) -> None:
        """Reset all rate limits. Called when a leader is elected or released."""
        self._logged.clear()


# A disk counts as idle after this long without a write.
IDLE_NS = 500 * MILLISECOND
# After this many election max without a leader, assume that quorum is lost and no election is imminent.
LEADERLESS_ELECTIONS = 10


class _PendingWrite(NamedTuple):
    number: int
    last_index: int
    term: int
    since: Instant
    hangs_at: Instant
    was_late: bool = False  # the timer for `hangs_at` fired late; see `disk_health.check`
    replaceable_since: Instant | None = None  # see `leadership_transfer.release_if_replaceable`


class WriteState:
    """What has been sent to the disk, and what is waiting for it. Writes are numbered from 1."""

    def __init__(self, now: Instant, persisted_commit: int) -> None:
        self.number = self.persisted_number = 0  # the last write that was started, and that completed
        self.pending: _PendingWrite | None = None
        self.started_at = now  # of the last write
        self.hard_dirty = False
        self.hard_number = 0  # the write that contains the current hard state
        self.persisted_commit = persisted_commit  # the last commit index written to disk
        self.new_base: Position | None = None  # the `base` of the next write
        self.dropped_upto = 0  # the last compaction index sent to disk
        self.held: dict[tuple[Instance, type], tuple[int, Message]] = {}  # messages waiting for a write


class PendingEffects:
    """The effects collected for the next `Ready`, which has fields of the same names."""

    def __init__(self) -> None:
        self.messages: list[tuple[Instance, Message]] = []
        self.decisions: list[Decision] = []
        self.accepted: list[Accepted] = []
        self.refused: list[Rejected] = []
        self.transferred: list[Transferred] = []
        self.chunks: list[tuple[Instance, Install]] = []
        self.installed: SnapshotMark | None = None


class RaftState:
    """All mutable state of one core, under the headings of Raft Figure 2.

    Only the thread that steps the core may access it. `check_invariants` enforces the relations between the
    indexes, and between the role and its state, that the comments below give.
    """

    def __init__(
        self,
        *,
        own: Instance,
        incarnation: int,
        timing: Timing,
        restored: Restored,
        now: Instant,
        random: Callable[[], float],
        ranking: Ranking,
        given_name: Callable[[Instance], str],
    ) -> None:
        # --- Fixed for the life of the core
        self.own = own
        self.incarnation = incarnation
        self.timing = timing
        self.random = random
        self._given_name = given_name

        # --- Persistent state on all servers
        self.hard = restored.hard_state  # currentTerm and votedFor; change it only with `set_hard`
        self.term = self.hard.term  # shorthand for `hard.term`
        self.log = Log(restored.entries, restored.base)
        self.snapshots = restored.snapshots  # the latest two, oldest first (Raft §7); never past commit_index

        # --- Volatile state on all servers
        # How much of the persistent state is on disk.
        self.writes = WriteState(now, restored.committed)
        self._reconcile_log_with_snapshot()  # may replace the log, so it precedes all that is derived from it
        # The last entry returned in `Ready.write`; never past the end of the log.
        self.submitted_index = self.log.last_index
        # The last entry on disk; never past the end of the log. It exceeds submitted_index only if an
        # installed snapshot covers entries that are still waiting for the disk.
        self.durable_index = self.log.last_index
        self.durable_term = self.hard.term
        self.durable_before = restored.base  # see `replace_log`
        self.drop_upto = 0  # the log may be compacted up to this index
        if len(self.snapshots) == SNAPSHOTS_KEPT:
            self.drop_upto = self.snapshots[0].position.index
        self.partial: Partial | None = None  # the snapshot being received
        self.disk = disk_health.DiskHealth()

        # commitIndex never decreases, and is never past the end of the log.
        self.commit_index = max(self.snapshot_index, min(restored.committed, self.log.last_index))
        # lastApplied: the last entry returned in `Ready.committed`; never past commit_index. Installing a
        # snapshot resets it to that snapshot's index, which can be below the latest local snapshot.
        self.applied_index = self.snapshot_index

        # The latest configuration in the log or snapshot.
        self.configuration = NO_MEMBERS
        self.configuration_index = 0
        self.voters = self.configuration.voters
        self._take_newest_configuration()

        # Who leads, as in `View`.
        self.role = FOLLOWER
        self.leader: Instance | None = None
        self.released_term = 0

        # When this node may vote or campaign (P2.2).
        self.sticky = Stickiness(None, 0, 0, now.plus(self.hard.sticky_ns))
        self.leader_election_min = 0  # of the leadership in `sticky`; 0 if that is unknown
        self.last_contact = now
        self.timer = election_timeout.ElectionTimer(now)
        self.grace_end = now  # our candidate may still win until then

        # What it knows about its peers.
        self.ranking = ranking
        self.connections: dict[Instance, int] = {}  # peer -> generation of our outgoing connection
        self.incarnations: dict[Instance, int] = {}  # peer -> latest incarnation seen in a handshake
        self.released: dict[tuple[Instance, int], int] = {}  # (peer, incarnation) -> released term (P4)

        # Output that is waiting for a `Ready`.
        self.effects = PendingEffects()
        self.throttle = DecisionThrottle()
        self.confirmed_reads: list[tuple[int, int]] = []  # (request, index); these outlive the leadership

        # --- Volatile state on followers
        self.leader_commit = 0  # the commit index in the last append from a leader
        self.pending_ack: Acknowledgment | None = None

        # --- Volatile state on candidates: set exactly if the role is PRE_CANDIDATE or CANDIDATE
        self.candidacy: CandidateState | None = None

        # --- Volatile state on leaders: set exactly if the role is LEADER, and new after each election
        self.leading: LeaderState | None = None  # its `progress` has nextIndex and matchIndex

    def check_invariants(self) -> None:
        """Raise `InvariantError` if the fields contradict each other. They may do so only within a step."""
        # This runs several times per write, so it calls `require` only on failure.
        last = self.log.last_index
        snapshot = self.snapshot_index
        applied = self.applied_index
        commit = self.commit_index
        if not (applied <= commit <= last and snapshot <= commit):
            require(False, "invalid snapshot, applied, commit or last index", snapshot, applied, commit, last)
        durable = self.durable_index
        submitted = self.submitted_index
        if not ((durable <= submitted or durable <= snapshot) and submitted <= last):
            require(False, "invalid durable, submitted or last index", durable, submitted, last)
        leading = self.leading
        is_candidate = self.role in (PRE_CANDIDATE, CANDIDATE)
        if (leading is not None) != (self.role == LEADER) or (self.candidacy is not None) != is_candidate:
            require(False, "state of another role", self.role, leading, self.candidacy)
        for peer, progress in leading.progress.items() if leading else ():
            if not progress.match_index < progress.next_index <= last + 1:
                require(False, "invalid progress", peer, progress.match_index, progress.next_index, last)

    def _reconcile_log_with_snapshot(self) -> None:
        require(
            self.snapshot_index >= self.log.base.index,
            "log starts after the latest snapshot",
            self.snapshot_index,
            self.log.base,
        )
        if self.snapshots and not self.log.holds(self.snapshots[-1].position):
            # A crash interrupted an installation. The snapshot is committed, so it overrides a log that is
            # shorter or conflicts with it.
            self._reset_log(self.snapshots[-1].position)

    # --- names and configuration

    @property
    def is_voter(self) -> bool:
        return self.configuration.is_voter(self.own)

    @property
    def stopping(self) -> bool:
        return self.ranking.own.stopping

    @property
    def sends_reports(self) -> bool:
        """True if this node must send eligibility reports, because `DEFAULT_REPORT` may be wrong."""
        return self.ranking.must_report or self.disk.hang_watch is not NO_HANG

    @property
    def can_campaign(self) -> bool:
        """True if this node may campaign once its leader stickiness has expired."""
        return (
            self.is_voter
            and not self.stopping
            and not self.is_removed
            and not self.is_installing
            and not self.disk.hang_watch.is_hung
        )

    @property
    def is_hung_standby(self) -> bool:
        """True if a hung disk makes this node ineligible. A leader stays eligible until it is replaced."""
        return self.disk.hang_watch.is_hung and self.role != LEADER

    @property
    def is_removed(self) -> bool:
        """True if this node has accepted a removal notice (see `configuration.py`)."""
        return self.hard.removed != ORIGIN

    @property
    def peers(self) -> tuple[Instance, ...]:
        return tuple(member.instance for member in self.configuration.members if member.instance != self.own)

    def name(self, instance: Instance | None) -> str:
        """Return a member's name for display, or an instance prefix if it is unknown."""
        member = self.configuration.find(instance) if instance else None
        if member is None:
            return instance[:8] if instance else "none"
        return self.name_at(member.address)

    def name_at(self, address: str) -> str:
        """Return the name of the host at `address`, for display. No decision may depend on it."""
        members = {member.address: self._given_name(member.instance) for member in self.configuration.members}
        return member_name(address, members)

    def decide(self, cause: str, effect: str) -> None:
        self.effects.decisions.append(Decision(cause, effect))

    def trace(self, cause: str, effect: str) -> None:
        """Like `decide`, for a step that an operator need not see."""
        self.effects.decisions.append(Decision(cause, effect, is_detail=True))

    def refuse(self, request: int, refusal: Refusal) -> None:
        self.effects.refused.append(Rejected(request, refusal))

    def _take_newest_configuration(self) -> None:
        # The latest configuration in the log applies, committed or not (dissertation §4.1).
        index, body = self.configuration_at(self.log.last_index)
        self.configuration = configurations.decode(body) if index else NO_MEMBERS
        self.configuration_index = index
        self.voters = self.configuration.voters

    def _configure(self) -> None:
        self._take_newest_configuration()
        if self.is_removed and self.configuration.find(self.own):
            self.set_hard(removed=ORIGIN)

    def configuration_at(self, index: int) -> tuple[int, bytes]:
        """Return (index, body) of the configuration in effect at `index`, which must be >= the base."""
        found = self.log.configuration_index(index)
        if found:
            return found, self.log.entry(found).body
        if self.partial and self.partial.is_complete:
            return self.partial.mark.configuration_index, self.partial.mark.configuration
        if not self.snapshots:
            return 0, b""
        return self.snapshots[-1].configuration_index, self.snapshots[-1].configuration

    # --- snapshots (Raft §7)

    @property
    def snapshot_index(self) -> int:
        return self.snapshots[-1].position.index if self.snapshots else 0

    @property
    def is_installing(self) -> bool:
        """True if a snapshot has been received in full but is not yet durable."""
        return self.partial is not None and self.partial.is_complete

    def _reset_log(self, base: Position) -> None:
        self.log = Log((), base)
        self.writes.new_base = base

    # --- the log

    def append(self, entry: Entry) -> None:
        """Append an entry. A configuration takes effect immediately."""
        self.log.append(entry)
        if entry.kind == CONFIGURATION:
            self._configure()

    def truncate_from(self, index: int) -> None:
        """Remove the entries from `index` on, which conflict with the leader's log (Raft §5.3)."""
        require(index > self.commit_index, "truncation of committed entries", index, self.commit_index)
        self.log.truncate_from(index)
        self.durable_index = min(self.durable_index, index - 1)
        self.submitted_index = min(self.submitted_index, index - 1)
        if self.writes.pending and self.writes.pending.last_index >= index:
            # The write in progress must not make the replacement entries count as durable.
            self.writes.pending = self.writes.pending._replace(last_index=index - 1)
        if self.configuration_index >= index:
            self._take_newest_configuration()

    def replace_log(self, base: Position) -> None:
        """Start an empty log after `base`, the position of a snapshot that is being written.

        Until the snapshot is durable, only entries that were already committed and durable count as durable.
        """
        require(base.index > self.commit_index, "replacing a committed log", base, self.commit_index)
        self.durable_before = self.log.position(self.durable_index)
        self.durable_index = min(self.durable_index, self.commit_index)
        self._reset_log(base)
        self.submitted_index = base.index
        if self.writes.pending:
            last = min(self.writes.pending.last_index, self.commit_index)
            self.writes.pending = self.writes.pending._replace(last_index=last)
        self.pending_ack = None
        self._configure()

    @property
    def durable_position(self) -> Position:
        """The position of the last durable entry."""
        if self.durable_index < self.log.base.index:
            return self.durable_before
        return self.log.position(self.durable_index)

    # --- hard state and the disk

    def set_hard(self, **changes: Any) -> None:
        """Update fields of the hard state. From now on, `send` holds messages until it is durable."""
        changed = self.hard._replace(**changes)
        if changed != self.hard:
            require(changed.term >= self.hard.term, "term decreased", self.hard, changed)
            self.hard = changed
            self.term = changed.term
            self.writes.hard_dirty = True

    @property
    def hard_is_durable(self) -> bool:
        return not self.writes.hard_dirty and self.writes.persisted_number >= self.writes.hard_number

    def _is_idle(self, now: Instant) -> bool:
        """Return True if now is a good time to write only the commit index.

        Such a write should not delay an entry or a vote, and a vote is likely when the leader falls silent.
        """
        if self.role != LEADER:
            silence = now.since(self.last_contact)
            if self.stopping or silence > LEADERLESS_ELECTIONS * self.timing.election_max:
                return True
            if silence > self.timing.heartbeat:
                return False
        return now.since(self.writes.started_at) >= IDLE_NS

    def take_write(self, now: Instant) -> Write | None:
        """Take the next batch to write, or None if there is nothing to write or a write is in progress."""
        if self.writes.pending is not None:
            return None
        entries = disk_health.next_batch(self) if self.submitted_index < self.log.last_index else ()
        # Persist the commit index so that a restarted node can rebuild its store without a quorum.
        commit_dirty = min(self.commit_index, self.durable_index) > self.writes.persisted_commit
        if not (
            entries
            or self.writes.hard_dirty
            or commit_dirty
            and self._is_idle(now)
            or self.partial
            and self.partial.has_chunk
            or self.writes.new_base
            or self.disk.room != UNLIMITED
            and self.drop_upto > self.writes.dropped_upto
        ):
            return None
        self.writes.number += 1
        chunk = self.partial.take_chunk(self.writes.number) if self.partial else None
        base = self.writes.new_base
        self.writes.new_base = None
        drop_upto = self.drop_upto if self.drop_upto > self.writes.dropped_upto else 0
        self.writes.dropped_upto = self.drop_upto
        hard = self.hard if self.writes.hard_dirty else None
        if hard is not None:
            self.writes.hard_number = self.writes.number
        self.writes.hard_dirty = False
        committed = min(self.commit_index, self.durable_index) if commit_dirty else 0
        self.writes.persisted_commit = committed or self.writes.persisted_commit
        self.writes.started_at = now
        if self.disk.hang_watch is not NO_HANG:
            self.disk.hang_watch = self.disk.hang_watch.begin(now)
        self.writes.pending = _PendingWrite(
            self.writes.number, self.submitted_index, self.hard.term, now, now.plus(self.disk.hang_watch.span)
        )
        return Write(
            number=self.writes.number,
            hard_state=hard,
            entries=entries,
            seen_peers=None,
            chunk=chunk,
            base=base,
            drop_upto=drop_upto,
            committed=committed,
        )

    def persisted(self, number: int) -> None:
        """Record that write `number` is durable, and send the messages that were waiting for it."""
        write = not_none(self.writes.pending)
        require(write.number == number, "unexpected write completion", number)
        self.durable_index = max(self.durable_index, write.last_index)
        self.durable_term = write.term
        self.writes.pending = None
        self.writes.persisted_number = number
        if self.writes.held:
            due = [held for held, (need, _) in self.writes.held.items() if need <= number]
            self.effects.messages += [(held[0], self.writes.held.pop(held)[1]) for held in due]

    # --- messages

    def send_now(self, peer: Instance, message: Message) -> None:
        """Send a message without waiting for the disk."""
        self.effects.messages.append((peer, message))

    def send(self, peer: Instance, message: Message) -> None:
        """Send a message once the current hard state is durable (P3).

        Only the latest message of each type is held per peer.
        """
        if not self.writes.hard_dirty and self.writes.persisted_number >= self.writes.hard_number:
            self.effects.messages.append((peer, message))
            return
        need = self.writes.number + 1 if self.writes.hard_dirty else self.writes.hard_number
        self.writes.held[peer, type(message)] = need, message

    # --- roles and terms

    @property
    def progress(self) -> dict[Instance, PeerProgress]:
        """The replication progress of each peer, or empty unless this node leads."""
        return self.leading.progress if self.leading else {}

    def become_follower(self, now: Instant, term: int, leader: Instance | None) -> None:
        """Become a follower in `term` (Raft §5.1). A higher term clears the vote."""
        if (term, leader) != (self.term, self.leader):
            # A pending acknowledgment is valid only for the leader and term that it was made for.
            self.pending_ack = None
        if term > self.term:
            self.set_hard(term=term, vote=None)
        if self.role != FOLLOWER:
            self._leave_role(now)
        self.leader = leader

    def _leave_role(self, now: Instant) -> None:
        if self.leading:
            self.last_contact = now  # this node was the leader until now
            self._refuse_pending(self.leading)
        self.role = FOLLOWER
        self.candidacy = self.leading = None
        election_timeout.randomize(self, now)

    def _refuse_pending(self, leading: LeaderState) -> None:
        for request in leading.reads.drop():
            self.refuse(request, Refusal(RefusalReason.NO_LEADER))
        transfer = leading.transfer
        for held in transfer.held if transfer else ():
            self.refuse(held.request, Refusal(RefusalReason.NO_LEADER))
        if transfer and transfer.request is not None:
            self.refuse(transfer.request, Refusal(RefusalReason.NO_LEADER))
