"""The mutable state of the core, and the operations on it that the other modules share."""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from raftctl.raft import configuration as configurations
from raftctl.raft import disk_health, election_timeout
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.disk_health import NO_HANG
from raftctl.raft.inputs import (
    FOLLOWER,
    LEADER,
    Accepted,
    Decision,
    Proposed,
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
    Release,
    SnapshotMark,
    Write,
)
from raftctl.raft.read_index import Reads, Rounds
from raftctl.util.errors import not_none, require
from raftctl.util.instants import LONG_AGO, Instant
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


class PendingTransfer(NamedTuple):
    """A leadership transfer that is waiting for `successor` to catch up by `deadline`.

    New proposals are `held` meanwhile. `request` is None if no client is waiting for the result.
    """

    request: int | None
    successor: Instance
    deadline: Instant
    held: list[Proposed]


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


class RaftState:
    """All mutable state of one core. Only the thread that steps the core may access it."""

    leader_commit = 0  # the commit index in the last append from a leader

    def __init__(
        self,
        own: Instance,
        incarnation: int,
        timing: Timing,
        restored: Restored,
        now: Instant,
        random: Callable[[], float],
        ranking: Ranking,
        given_name: Callable[[Instance], str],
    ) -> None:
        self.own = own
        self.incarnation = incarnation
        self.timing = timing
        self.random = random
        self._given_name = given_name
        self._restore(restored)
        self._take_newest_configuration()
        # As in `View`.
        self.role = FOLLOWER
        self.released_term = 0
        self.leader: Instance | None = None
        self.ranking = ranking
        self.connections: dict[Instance, int] = {}  # peer -> generation of our outgoing connection
        self.incarnations: dict[Instance, int] = {}  # peer -> latest incarnation seen in a handshake
        self.released: dict[tuple[Instance, int], int] = {}  # (peer, incarnation) -> released term (P4)

        self.persisted_commit = restored.committed  # the last commit index written to disk
        self.commit_index = max(self.snapshot_index, min(restored.committed, self.log.last_index))
        self.applied_index = self.snapshot_index  # the last entry returned in `Ready.committed`
        self.durable_index = self.log.last_index
        self.submitted_index = self.log.last_index  # the last entry returned in `Ready.write`
        self.durable_term = self.hard.term
        self.hard_number = 0  # the write that contains the current hard state
        self.write_number = self.persisted_number = 0
        self.pending_write: _PendingWrite | None = None
        self.written_at = now  # when the last write started
        self.hang_watch = NO_HANG
        self.room = self.disk_left = UNLIMITED  # see `disk_health.update_disk_space`
        self._held: dict[tuple[Instance, type], tuple[int, Message]] = {}  # messages waiting for a write

        self.sticky = Stickiness(None, 0, 0, now.plus(self.hard.sticky_ns))
        self.leader_election_min = 0  # of the leadership in `sticky`; 0 if that is unknown
        self.last_contact = now
        self.election_deadline = self.election_drawn_at = now
        self.election_wait = 0  # the current election timeout, in ns
        self.timer_was_late = False
        self.fast_retry_end = LONG_AGO  # see `election_timeout.enable_fast_retries`
        self.votes: dict[Instance, bool] = {}  # replies in the current pre-vote or election
        self.awaited: dict[Instance, bool] = {}  # voters expected to reply in this election
        self.requested_at = now  # when the first vote request was sent
        self.latency_ns = 0  # time from then until the first rejection
        self.grace_end = now  # our candidate may still win until then
        self.token: Release | None = None  # the RELEASE that named this node as successor
        self.pending_ack: Acknowledgment | None = None

        self.progress: dict[Instance, PeerProgress] = {}  # this block is valid only on the leader
        self.rounds = Rounds()
        self.reads = Reads()
        self.heartbeat_due = LONG_AGO  # read rounds do not postpone it
        # `caught_up_index` trails the commit index by one or two heartbeats. Under constant writes, a peer
        # with a slow disk would never reach the commit index itself (dissertation §4.2.1).
        self.caught_up_index = self.committed_at_heartbeat = 0
        self.uncommitted_bytes = 0  # unapplied entries and held proposals
        self.transfer: PendingTransfer | None = None
        self.term_start = 0  # the index of this term's no-op
        self.lease_end = now
        self.reports_leader = self.is_any_full = False  # `is_any_full`: some peer has a full disk

        self.messages: list[tuple[Instance, Message]] = []
        self.decisions: list[Decision] = []
        self.throttle = DecisionThrottle()
        self.accepted: list[Accepted] = []
        self.refused: list[Rejected] = []
        self.transferred: list[Transferred] = []
        self.confirmed_reads: list[tuple[int, int]] = []
        self.chunks: list[tuple[Instance, Install]] = []

    def _restore(self, restored: Restored) -> None:
        self.log = Log(restored.entries, restored.base)
        self.hard = restored.hard_state
        self.hard_dirty = False
        self.term = self.hard.term  # shorthand for `hard.term`
        self.snapshots = restored.snapshots  # the latest two, oldest first
        self.partial: Partial | None = None  # the snapshot being received
        self.installed: SnapshotMark | None = None  # the snapshot for the next `Ready.installed`
        self.new_base: Position | None = None  # the `base` of the next write
        self.durable_before = restored.base  # see `replace_log`
        self.drop_upto = self.dropped_upto = 0  # compaction index: wanted, and sent to disk
        if len(self.snapshots) == SNAPSHOTS_KEPT:
            self.drop_upto = self.snapshots[0].position.index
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
        return self.ranking.must_report or self.hang_watch is not NO_HANG

    @property
    def can_campaign(self) -> bool:
        """True if this node may campaign once its leader stickiness has expired."""
        return (
            self.is_voter
            and not self.stopping
            and not self.is_removed
            and not self.is_installing
            and not self.hang_watch.is_hung
        )

    @property
    def is_hung_standby(self) -> bool:
        """True if a hung disk makes this node ineligible. A leader stays eligible until it is replaced."""
        return self.hang_watch.is_hung and self.role != LEADER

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
        self.decisions.append(Decision(cause, effect))

    def trace(self, cause: str, effect: str) -> None:
        """Like `decide`, for a step that an operator need not see."""
        self.decisions.append(Decision(cause, effect, is_detail=True))

    def refuse(self, request: int, refusal: Refusal) -> None:
        self.refused.append(Rejected(request, refusal))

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
        self.new_base = base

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
        if self.pending_write and self.pending_write.last_index >= index:
            # The write in progress must not make the replacement entries count as durable.
            self.pending_write = self.pending_write._replace(last_index=index - 1)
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
        if self.pending_write:
            last = min(self.pending_write.last_index, self.commit_index)
            self.pending_write = self.pending_write._replace(last_index=last)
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
            self.hard_dirty = True

    @property
    def hard_is_durable(self) -> bool:
        return not self.hard_dirty and self.persisted_number >= self.hard_number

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
        return now.since(self.written_at) >= IDLE_NS

    def take_write(self, now: Instant) -> Write | None:
        """Take the next batch to write, or None if there is nothing to write or a write is in progress."""
        if self.pending_write is not None:
            return None
        entries = disk_health.next_batch(self) if self.submitted_index < self.log.last_index else ()
        # Persist the commit index so that a restarted node can rebuild its store without a quorum.
        commit_dirty = min(self.commit_index, self.durable_index) > self.persisted_commit
        if not (
            entries
            or self.hard_dirty
            or commit_dirty
            and self._is_idle(now)
            or self.partial
            and self.partial.has_chunk
            or self.new_base
            or self.room != UNLIMITED
            and self.drop_upto > self.dropped_upto
        ):
            return None
        self.write_number += 1
        chunk = self.partial.take_chunk(self.write_number) if self.partial else None
        base = self.new_base
        self.new_base = None
        drop_upto = self.drop_upto if self.drop_upto > self.dropped_upto else 0
        self.dropped_upto = self.drop_upto
        hard = self.hard if self.hard_dirty else None
        if hard is not None:
            self.hard_number = self.write_number
        self.hard_dirty = False
        committed = min(self.commit_index, self.durable_index) if commit_dirty else 0
        self.persisted_commit = committed or self.persisted_commit
        self.written_at = now
        if self.hang_watch is not NO_HANG:
            self.hang_watch = self.hang_watch.begin(now)
        self.pending_write = _PendingWrite(
            self.write_number, self.submitted_index, self.hard.term, now, now.plus(self.hang_watch.span)
        )
        return Write(self.write_number, hard, entries, None, chunk, base, drop_upto, committed)

    def persisted(self, number: int) -> None:
        """Record that write `number` is durable, and send the messages that were waiting for it."""
        write = not_none(self.pending_write)
        require(write.number == number, "unexpected write completion", number)
        self.durable_index = max(self.durable_index, write.last_index)
        self.durable_term = write.term
        self.pending_write = None
        self.persisted_number = number
        if self._held:
            due = [held for held, (need, _) in self._held.items() if need <= number]
            self.messages += [(held[0], self._held.pop(held)[1]) for held in due]

    # --- messages

    def send_now(self, peer: Instance, message: Message) -> None:
        """Send a message without waiting for the disk."""
        self.messages.append((peer, message))

    def send(self, peer: Instance, message: Message) -> None:
        """Send a message once the current hard state is durable (P3).

        Only the latest message of each type is held per peer.
        """
        if not self.hard_dirty and self.persisted_number >= self.hard_number:
            self.messages.append((peer, message))
            return
        need = self.write_number + 1 if self.hard_dirty else self.hard_number
        self._held[peer, type(message)] = need, message

    # --- roles and terms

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
        if self.role == LEADER:
            self.last_contact = now  # this node was the leader until now
        self.role = FOLLOWER
        self.votes = {}
        self.lease_end = LONG_AGO
        self.reports_leader = False
        self.progress = {}
        for request in self.reads.drop():
            self.refuse(request, Refusal(RefusalReason.NO_LEADER))
        transfer = self.transfer
        self.transfer = None
        for held in transfer.held if transfer else ():
            self.refuse(held.request, Refusal(RefusalReason.NO_LEADER))
        if transfer and transfer.request is not None:
            self.refuse(transfer.request, Refusal(RefusalReason.NO_LEADER))
        election_timeout.randomize(self, now)
