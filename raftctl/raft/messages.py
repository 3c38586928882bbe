"""Raft messages, log entries and the valid ranges of their fields (Raft Figure 2; P2, P4).

A member is identified by its *instance*, a short ASCII id created with its data directory. Integers are
unsigned, terms and indexes start at 1, and durations are in ns.

Decoders check every number against its `Bound` and every id with `is_id`, so the core sees only plausible
values. Checks that depend on the receiver's state are in cluster/peers/validation.py.
"""

from __future__ import annotations

import re
from typing import NamedTuple, Union

from raftctl.util.limits import (
    HIGHEST_PRIORITY,
    ID_LIMIT,
    LARGEST_STORE,
    LONGEST_ELECTION,
    LONGEST_TAKEOVER_DELAY,
    SHORTEST_ELECTION,
)
from raftctl.util.quantities import LONGEST

Instance = str

NOOP = 0
COMMAND = 1
CONFIGURATION = 2
TAKEOVER = 3
COMPARISON = 4
LEVEL = 5


class Position(NamedTuple):
    """A position in the log. A greater position is more up-to-date in the sense of Raft §5.4.1."""

    term: int
    index: int  # type: ignore[assignment]  # shadows tuple.index

    def __str__(self) -> str:
        return f"{self.term}:{self.index}"


ORIGIN = Position(0, 0)


# Encoded size of an entry's header: length, kind, term and index.
ENTRY_OVERHEAD = 21


class Entry(NamedTuple):
    """A log entry.

    `kind` determines the format of `body`. COMMAND, TAKEOVER and LEVEL are defined in `kv/`, and
    CONFIGURATION in `configuration.py`. NOOP and COMPARISON (cluster/store/consistency.py) have no body.
    """

    term: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    kind: int
    body: bytes

    @property
    def position(self) -> Position:
        return Position(self.term, self.index)

    @property
    def size(self) -> int:
        """The encoded size in bytes. It includes the header, so that limits also bound empty entries."""
        return ENTRY_OVERHEAD + len(self.body)


class HardState(NamedTuple):
    """State that must be durable before any message that depends on it is sent (Raft Figure 2).

    - `vote`: the instance voted for in `term`, or None.
    - `sticky_ns`: how long the node must stay sticky after a restart (P2), or 0.
    - `removed`: the position in the removal notice that this node accepted, or `ORIGIN`.
    """

    term: int = 0
    vote: Instance | None = None
    sticky_ns: int = 0
    removed: Position = ORIGIN


# If the latest snapshot is corrupt, the store can be rebuilt from the previous one and the log.
SNAPSHOTS_KEPT = 2


class SnapshotMark(NamedTuple):
    """Metadata of a snapshot that covers the log up to `position` and is `size` bytes long.

    `configuration` and `configuration_index` are the body and index of the last CONFIGURATION entry that it
    covers (Raft §7).
    """

    position: Position
    configuration_index: int
    configuration: bytes
    size: int


class Chunk(NamedTuple):
    """Part of a received snapshot to write to disk. Chunks are written in order.

    The first chunk is empty. It makes the disk reserve space for the whole snapshot, or report that it
    cannot, so that a snapshot never uses up the space needed for a vote (P3).
    """

    mark: SnapshotMark
    offset: int
    data: bytes

    @property
    def is_last(self) -> bool:
        return self.offset + len(self.data) == self.mark.size


class Write(NamedTuple):
    """A batch to write with a single sync, in this order: chunk, hard state, base, entries.

    - `number`: increases by one per write, and is echoed in `Persisted`.
    - `hard_state`: None if unchanged.
    - `entries`: an entry whose index was written before replaces that entry and all later ones.
    - `seen_peers`: what this node remembers about its peers (P7), or None if unchanged. Set outside the core.
    - `chunk`: the last chunk of a snapshot must make the snapshot durable under its final name before the
      rest of the batch is written.
    - `base`: discard the log and restart it after this position, which that snapshot covers.
    - `drop_upto`: segments with no entry after this index can be deleted.
    - `committed`: a commit index whose entries were durable before this write, or 0 if unchanged.
    """

    number: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    seen_peers: bytes | None = None
    chunk: Chunk | None = None
    base: Position | None = None
    drop_upto: int = 0
    committed: int = 0


class Release(NamedTuple):
    """Proof that this `incarnation` of `instance` no longer leads any term up to `term` (P4).

    `successor` is the member chosen to lead next, or "". Inside `TimeoutNow` and the resulting `Vote`, a
    `Release` is called the *token*.
    """

    instance: Instance
    incarnation: int
    term: int
    successor: Instance = ""


class PreVote(NamedTuple):
    """A pre-vote request for `term`, the sender's term plus one (dissertation §9.6)."""

    term: int
    last: Position


class PreVoteReply(NamedTuple):
    """The reply to a `PreVote`. `term` is the request's term if granted, otherwise the voter's.

    `sticky_left` is the remaining time of the voter's stickiness or lease, in ns.
    """

    term: int
    granted: bool
    sticky_left: int


class Vote(NamedTuple):
    """RequestVote (Raft §5.2, §5.4.1).

    `token` is set after a leadership transfer (dissertation §3.10), and is valid only if its term is `term -
    1`.
    """

    term: int
    last: Position
    token: Release | None = None


class VoteReply(NamedTuple):
    """The reply to a `Vote`. A grant says whether the voter `has_waited_out` the term of the last entry."""

    term: int
    granted: bool
    has_waited_out: bool = False


class Append(NamedTuple):
    """AppendEntries (Raft §5.3). A heartbeat has no entries.

    A peer that acknowledges the message sticks to this `incarnation` and `term` for `election_min` ns (P2).
    The leader numbers its rounds within a term, and measures its lease from the first send of a `round`.
    """

    term: int
    incarnation: int
    election_min: int
    round: int
    previous: Position
    commit: int
    entries: tuple[Entry, ...]


# The value of `room` for a disk that is not full.
UNLIMITED = 2**64 - 1


class AppendReply(NamedTuple):
    """The reply to an `Append`.

    - `generation`: the connection that delivered the append. Only the current one counts (P2).
    - `round`: echoed from the append, or 0 if its term was stale. Round 0 acknowledges nothing.
    - `match`: if `accepted`, the last index that is durable and matches the leader's log, otherwise 0.
    - `hint`: if rejected, the last position that could match (end of Raft §5.3).
    - `room`: how many more bytes of entries fit on the sender's disk (`disk_health.py`).
    """

    term: int
    generation: int
    round: int
    accepted: bool
    match: int
    hint: Position
    room: int = UNLIMITED


class Install(NamedTuple):
    """InstallSnapshot (Raft §7), carrying one chunk. It renews stickiness like an `Append` (P2)."""

    term: int
    incarnation: int
    election_min: int
    round: int
    mark: SnapshotMark
    offset: int
    data: bytes


class InstallReply(NamedTuple):
    """The snapshot at `position` is durable up to `offset`, where the next chunk should start.

    Once the snapshot is installed, or if its entries were already committed, the follower sends an
    `AppendReply` instead.
    """

    term: int
    generation: int
    round: int
    position: Position
    offset: int


class TimeoutNow(NamedTuple):
    """Tells the successor to campaign immediately (dissertation §3.10).

    `last` is the last position that the receiver acknowledged. If it has lost that entry, it must not
    campaign.
    """

    token: Release
    last: Position


class Removed(NamedTuple):
    """A removal notice: the encoded `configuration`, committed at `position`, excludes the receiver.

    Sent in response to vote requests. It carries no term.
    """

    position: Position
    configuration: bytes


class EligibilityReport(NamedTuple):
    """How suitable the sender is as leader. The defaults apply to members that have not reported.

    - `priority`: 0 to 255. A member with priority 0 is a witness and never reports LEADER.
    - `healthy`: it may lead (`EligibilityChanged.may_lead`), so this is also false for a drained host.
    - `stopping`: it is shutting down and will not campaign.
    - `preempt`: it wants to take over from a leader with a lower priority.
    - `incarnation`: set when sending, so that reports from an earlier process can be ignored.
    - `full`: its disk is full, so as leader it would reject all writes.
    - `penalty`: among healthy members a lower penalty wins, regardless of priority.
    - `outlook`: the penalty that the latest run of its checks, or its repeated failures, point to. Elections
      ignore it.
    """

    priority: int = 100
    healthy: bool = True
    stopping: bool = False
    preempt: bool = False
    incarnation: int = 0
    full: bool = False
    penalty: int = 0
    outlook: int = 0


DEFAULT_REPORT = EligibilityReport()

Message = Union[
    PreVote,
    PreVoteReply,
    Vote,
    VoteReply,
    Append,
    AppendReply,
    Install,
    InstallReply,
    Release,
    TimeoutNow,
    EligibilityReport,
    Removed,
]


class Bound(NamedTuple):
    """The valid range of a numeric field."""

    name: str
    values: range


# Counters stay below 2^63, which leaves headroom for 64-bit arithmetic.
GROWING = range(1 << 63)
TERM = Bound("term", GROWING)
INDEX = Bound("index", GROWING)
ROUND = Bound("round", GROWING)
CONNECTION = Bound("connection", GROWING)
OFFSET = Bound("offset", GROWING)
COUNT = Bound("count", range(1 << 32))
# Enough for one restart per second for 136 years. Peers remember the highest value forever.
INCARNATION = Bound("incarnation", range(1 << 32))
# In ns. The same range as in the configuration file, since followers persist it as `sticky_ns`.
ELECTION_MIN = Bound("election min", range(SHORTEST_ELECTION, LONGEST_ELECTION + 1))
STICKINESS = Bound("stickiness", range(LONGEST_ELECTION + 1))
# In ns. Bounded because the next leader waits this long.
TAKEOVER_DELAY = Bound("takeover delay", range(LONGEST_TAKEOVER_DELAY + 1))
WORK_LIMIT = Bound("stop timeout", range(LONGEST + 1))
FLAG = Bound("flag", range(2))
PRIORITY = Bound("priority", range(HIGHEST_PRIORITY + 1))
PENALTY = Bound("penalty", range(256))
# Includes `UNLIMITED`.
ROOM = Bound("room", range(1 << 64))
# The disk reserves this many bytes for a snapshot. In the worst case, one byte of store takes 15.
IMAGE = Bound("size", range(1, 16 * LARGEST_STORE))

# The largest plausible increase in term: 13 years at ten elections per second.
TERM_JUMP = 1 << 32

_ID = re.compile(f"[A-Za-z0-9-]{{1,{ID_LIMIT}}}")


def is_id(text: str) -> bool:
    """Return True if `text` is a valid instance or cluster ID. Ids appear in hooks, logs and file names."""
    return _ID.fullmatch(text) is not None


def sanitize_text(text: str) -> str:
    """Sanitize text from a peer: the result is one line, with nothing that a shell expands in quotes.

    A backslash stays only where it escapes a byte of a unit's name, as in `srv-my\\x2ddata.mount`.
    """
    printable = "".join(char if char.isprintable() else "?" for char in text)
    return re.sub(r"[$`]|\\(?!x[0-9a-f]{2})", "?", printable)


def is_term_exhausted(term: int) -> bool:
    """Return True if `term` is so high that elections could exhaust the remaining terms."""
    return term + TERM_JUMP not in TERM.values


def is_term_jump(term: int, known: int) -> bool:
    """Return True if `term` is implausibly far above the receiver's term, `known`.

    A node in term 0 is new, and may join a cluster in any term.
    """
    return known > 0 and term > known + TERM_JUMP
