"""The inputs of `Core.step` and the outputs of `Core.ready`."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, NamedTuple, Union

from raftctl.raft.messages import (
    ORIGIN,
    Entry,
    HardState,
    Install,
    Instance,
    Message,
    Position,
    SnapshotMark,
    Write,
)
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.refusals import Refusal, RefusalReason

if TYPE_CHECKING:
    from raftctl.raft.configuration import Configuration


class RaftRole(str, enum.Enum):
    """The role of a node in the Raft protocol (Raft §5.1; dissertation §9.6)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"

    def __str__(self) -> str:
        return self.value


# The role is checked several times per message, and looking up an enum member is slow.
FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = RaftRole


class Timing(NamedTuple):
    """Durations in ns, with heartbeat < election_min <= election_max."""

    heartbeat: int
    election_min: int
    election_max: int


class Restored(NamedTuple):
    """The state recovered from disk at startup.

    `entries` follow `base`. `snapshots` holds up to two, oldest first, and the latest is at or after `base`.
    If the log ends before that snapshot or conflicts with it, an installation was interrupted, and the core
    completes it. `committed` is a lower bound on the commit index.
    """

    hard_state: HardState
    entries: tuple[Entry, ...]
    base: Position = ORIGIN
    snapshots: tuple[SnapshotMark, ...] = ()
    committed: int = 0


class Received(NamedTuple):
    """A message from `peer`, which is "" for a supervisor. Supervisors send only RELEASE.

    `generation` identifies the connection that delivered the message, and is echoed in the reply (P2).
    """

    peer: Instance
    generation: int
    message: Message


class Proposed(NamedTuple):
    """Propose an entry. The result appears once, in `Ready.accepted` or `Ready.refused`."""

    request: int
    kind: int
    body: bytes
    is_vital: bool = False  # a failover needs it, so it is exempt from limits like a takeover record


class ChangeRequested(NamedTuple):
    """Propose `wanted` as the next configuration (dissertation §4.1). The result is as for `Proposed`."""

    request: int
    wanted: Configuration


class ReadRequested(NamedTuple):
    """Request a read index (dissertation §6.4). The result appears in `Ready.reads` or `Ready.refused`."""

    request: int
    needs_store: bool = True  # False only confirms the leadership, with the read index 0


class Transfer(NamedTuple):
    """Transfer leadership to the voter `to`, or to the best voter if `to` is None.

    The result appears once, in `Ready.transferred` or `Ready.refused`, unless `request` is None. A refused
    transfer changes nothing.
    """

    request: int | None
    to: Instance | None
    cause: str = "transfer requested"


class TimerFired(NamedTuple):
    """`Ready.deadline` may have passed. Spurious wakeups are harmless."""


class DiskSpace(NamedTuple):
    """The disk has space for only `room` more bytes of entries. `UNLIMITED` means it is no longer full."""

    room: int


class Persisted(NamedTuple):
    """Write `number` is durable. `has_room` is False if the snapshot that it started does not fit."""

    number: int
    has_room: bool = True


class SnapshotTaken(NamedTuple):
    """A snapshot of the local store is durable."""

    mark: SnapshotMark


class SnapshotGone(NamedTuple):
    """The file of the snapshot being sent to `peer` has been deleted."""

    peer: Instance
    mark: SnapshotMark


class PeerConnected(NamedTuple):
    """Our outgoing connection to `peer` is up.

    Replies that echo an earlier `generation` no longer count (P2), and messages from an earlier `incarnation`
    of the peer no longer renew stickiness (P4).
    """

    peer: Instance
    generation: int
    incarnation: int


class PeerDisconnected(NamedTuple):
    """Our outgoing connection to `peer` has closed."""

    peer: Instance


class Bootstrapped(NamedTuple):
    """Write entry 1 of a new cluster. It counts as committed because all initial members agree on it."""

    configuration: Configuration


class Campaign(NamedTuple):
    """Start an election now, unless leader stickiness forbids it. Used after bootstrap."""


class Stopping(NamedTuple):
    """Stop reporting LEADER and stop campaigning. A leader keeps sending heartbeats until `Resigned`."""


class EligibilityChanged(NamedTuple):
    """This host has a new rating as a leader, for the reason `cause`.

    The other fields replace those of its own `EligibilityReport`, where `may_lead` is called `healthy`.
    If `preempt` is None, it is left unchanged.
    """

    may_lead: bool
    cause: str = ""
    penalty: int = 0
    preempt: bool | None = None
    outlook: int = 0


class Resigned(NamedTuple):
    """Give up leadership irrevocably and send RELEASE (P4)."""

    cause: str = "resources stopped"


Input = Union[
    Received,
    Proposed,
    ChangeRequested,
    ReadRequested,
    Transfer,
    TimerFired,
    Persisted,
    DiskSpace,
    SnapshotTaken,
    SnapshotGone,
    PeerConnected,
    PeerDisconnected,
    Bootstrapped,
    Campaign,
    Stopping,
    EligibilityChanged,
    Resigned,
]


class Decision(NamedTuple):
    """A decision and its cause, for display only. `effect` continues the words "this node".

    `is_detail` marks a step of the protocol that matters only for debugging.
    """

    cause: str
    effect: str
    is_detail: bool = False


class Rejected(NamedTuple):
    """A request that the core did not carry out, by default because this node is not the leader."""

    request: int
    refusal: Refusal = Refusal(RefusalReason.NO_LEADER)


class Accepted(NamedTuple):
    """A proposal was appended. It succeeds if the entry at this position is committed."""

    request: int
    term: int
    index: int  # type: ignore[assignment]  # shadows tuple.index


class Transferred(NamedTuple):
    """This node has released its term and sent TimeoutNow to `successor`, which may still lose."""

    request: int
    successor: Instance


class Move(NamedTuple):
    """A recommendation that the caller transfer leadership to `successor`.

    The caller must stop its resources first (P6). Until then the core keeps leading, and repeats the
    recommendation periodically.
    """

    successor: Instance
    cause: str


class View(NamedTuple):
    """An immutable summary of the core's state, safe to share with other threads.

    - `lease_end`: the node reports LEADER while `now.within(lease_end)`.
    - `removed`: see `HardState`.
    - `snapshot_index`: the index of the latest snapshot, or 0.
    - `log_count`, `log_bytes`: the size of the log in memory.
    - `is_full`, `is_hung`: the state of the local disk.
    - `released_term`: the last term known to have been released voluntarily by its leader, or 0.
    - `holds_until`: when the lease expires, even if the leader is ineligible and does not report LEADER. No
      other node can be elected before then.
    """

    role: RaftRole
    term: int
    leader: Instance | None
    lease_end: Instant
    commit_index: int
    last_index: int
    configuration: Configuration
    removed: Position = ORIGIN
    snapshot_index: int = 0
    log_count: int = 0
    log_bytes: int = 0
    is_full: bool = False
    is_hung: bool = False
    released_term: int = 0
    holds_until: Instant = LONG_AGO

    @property
    def leader_address(self) -> str | None:
        member = self.configuration.find(self.leader) if self.leader else None
        return member.address if member else None


class Ready(NamedTuple):
    """The effects that the caller must carry out.

    - `messages`: send immediately. Messages that depend on a write appear only after its `Persisted`.
    - `write`: the next batch for the disk. Only one write is in progress at a time.
    - `installed`: a received snapshot, now durable, that replaces the store.
    - `committed`: apply in order, after `installed`.
    - `reads`: (request, index) pairs to serve after applying `committed`.
    - `chunks`: fill each message with up to `snapshot_transfer.CHUNK_BYTES` of the snapshot, and send it.
    - `deadline`: when to step `TimerFired`, or None.
    - `view`: None if nothing changed except the log and the commit index.
    - `renews_lease`: True if `view` merely extends a lease that was still held.
    """

    messages: tuple[tuple[Instance, Message], ...]
    write: Write | None
    committed: tuple[Entry, ...]
    reads: tuple[tuple[int, int], ...]
    accepted: tuple[Accepted, ...]
    refused: tuple[Rejected, ...]
    transferred: tuple[Transferred, ...]
    decisions: tuple[Decision, ...]
    deadline: Instant | None
    view: View | None
    installed: SnapshotMark | None = None
    chunks: tuple[tuple[Instance, Install], ...] = ()
    move: Move | None = None
    renews_lease: bool = False
