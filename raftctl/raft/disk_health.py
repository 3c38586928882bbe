"""Handling of full and hung disks (P3, pitfall 5.5).

A disk is *full* when it cannot reserve another log segment. The last segment still has *room* for the entries
in flight, plus a reserve for votes. Entries that do not fit wait in memory, so a full disk never blocks a
vote. The leader rejects proposals while its own disk is full, or while too few voters have room to form a
quorum. Followers report their remaining room in each reply, and the leader sends no more than that.

A disk is *hung* when a write takes too long. Such a node does not campaign until the write completes
(`priority.disk_hangs`). Heartbeats and their replies do not touch the disk, so a leader keeps its lease, and
releases its term only if the others can do better (`leadership_transfer.release_if_replaceable`). The timeout
backs off, so that a cluster whose disks are all slow can still elect a leader.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from raftctl.raft import election_timeout
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import UNLIMITED, Entry
from raftctl.raft.quorum import quorum_size
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND as MS
from raftctl.util.refusals import Refusal, RefusalReason

if TYPE_CHECKING:
    from raftctl.raft.core_state import RaftState

# A disk counts as hung when a write takes longer than this. Each hang doubles the timeout, up to
# `MAX_HANG_NS`.
HANG_NS = 2_000_000_000
MAX_HANG_NS = 16_000_000_000
# The timeout is reset after this long without a hang.
RESET_NS = 60_000_000_000


class HangWatch(NamedTuple):
    """The state of hang detection.

    `span` is the current write timeout in ns, and is reset at `reset_at`. `is_hung` is set while the write in
    progress is overdue.
    """

    is_hung: bool = False
    span: int = HANG_NS
    reset_at: Instant = LONG_AGO

    def begin(self, now: Instant) -> HangWatch:
        """Return the state for a write that starts now."""
        return NO_HANG if now.reached(self.reset_at) else self

    def end(self, now: Instant) -> HangWatch:
        """Return the state after the overdue write has completed."""
        return HangWatch(False, min(2 * self.span, MAX_HANG_NS), now.plus(RESET_NS))


NO_HANG = HangWatch()  # no hang in the last `RESET_NS`


class DiskHealth:
    """Whether this node's disk is hung, and how many bytes still fit: `UNLIMITED` unless it is full."""

    def __init__(self) -> None:
        self.hang_watch = NO_HANG
        self.room = UNLIMITED  # after the whole log
        self.write_room = UNLIMITED  # after the submitted entries


# Maximum size of a write. If the disk turns out to be full, this write and the next one must still fit.
WRITE_BYTES = 4 << 20
# Worst-case overhead of an entry on disk, in bytes.
ENTRY_COST = 80


def update_disk_space(state: RaftState, room: int) -> None:
    """Record that `room` bytes of entries fit after the durable ones. `UNLIMITED` means not full."""
    if (room == UNLIMITED) != (state.disk.room == UNLIMITED):
        if room == UNLIMITED:
            state.decide("disk is no longer full", "accepts writes")
        else:
            state.decide("disk is full", "rejects writes")
    state.disk.room = state.disk.write_room = room
    if room != UNLIMITED:
        durable = max(state.durable_index, state.log.base.index)
        state.disk.room = max(room - size(state.log.between(durable, state.log.last_index)), 0)
        state.disk.write_room = max(room - size(state.log.between(durable, state.submitted_index)), 0)


def next_batch(state: RaftState) -> tuple[Entry, ...]:
    """Take as many entries as fit in the next write, and mark them as submitted."""
    waiting = state.log.between(state.submitted_index, state.log.last_index)
    batch: tuple[Entry, ...]
    if len(waiting) == 1 and state.disk.write_room == UNLIMITED:
        batch = waiting
    else:
        batch = trim_to_fit(waiting, min(WRITE_BYTES, state.disk.write_room))
    if state.disk.write_room == UNLIMITED:
        batch = batch or waiting[:1]
    else:
        state.disk.write_room -= size(batch)
    if batch:
        state.submitted_index = batch[-1].index
    return batch


def why_refused(state: RaftState) -> Refusal | None:
    """Return why this leader refuses new writes, or None if it accepts them."""
    if state.disk.room != UNLIMITED:
        return Refusal(RefusalReason.LEADER_DISK_FULL)
    return why_no_quorum(state)


def is_any_full(state: RaftState) -> bool:
    """Return True if any peer of this leader has a full disk."""
    return any(progress.room != UNLIMITED for progress in state.progress.values())


def why_no_quorum(state: RaftState) -> Refusal | None:
    """Return a refusal if too few voters have disk space for new entries."""
    voters = state.configuration.voters
    full = sum(peer in voters and progress.room != UNLIMITED for peer, progress in state.progress.items())
    full += state.disk.room != UNLIMITED and state.is_voter
    if full and len(voters) - full < quorum_size(voters):
        return Refusal(RefusalReason.QUORUM_DISKS_FULL, actual=full, limit=len(voters))
    return None


def should_transfer(state: RaftState) -> bool:
    """Return True if this leader's disk is full but another leader could accept writes."""
    return state.disk.room != UNLIMITED and not why_no_quorum(state)


def trim_to_fit(entries: tuple[Entry, ...], room: int) -> tuple[Entry, ...]:
    """Return the longest prefix of `entries` that fits in `room` bytes on disk."""
    if room == UNLIMITED or size(entries) <= room:
        return entries
    count = 0
    for entry in entries:
        room -= size((entry,))
        if room < 0:
            break
        count += 1
    return entries[:count]


def size(entries: Iterable[Entry]) -> int:
    """Return an upper bound on the size of `entries` on disk, in bytes."""
    return sum([len(entry.body) + ENTRY_COST for entry in entries])


def check(state: RaftState, now: Instant) -> str:
    """Detect a hung disk. Return a description for the log if it has just hung, otherwise ""."""
    pending_write = state.writes.pending
    if pending_write is None or state.disk.hang_watch.is_hung or not now.reached(pending_write.hangs_at):
        return ""
    late_ns = pending_write.hangs_at.left_within(now)
    if late_ns > state.timing.heartbeat and not pending_write.was_late:
        # The process was suspended, so the completion may already be in the inbox. Wait for it once.
        state.decide(f"disk check {late_ns // MS} ms late", "waits one more heartbeat")
        state.writes.pending = pending_write._replace(
            hangs_at=now.plus(state.timing.heartbeat), was_late=True
        )
        return ""
    state.disk.hang_watch = state.disk.hang_watch._replace(is_hung=True)
    return f"disk is hung, write pending for {now.since(pending_write.since) // MS} ms"


def hang_ended(state: RaftState, now: Instant, since: Instant) -> None:
    """Allow campaigning again, now that the write started at `since` has completed."""
    state.disk.hang_watch = state.disk.hang_watch.end(now)
    state.decide(
        f"disk recovered after {now.since(since) // MS} ms",
        "keeps leading" if state.role == LEADER else "may campaign",
    )
    election_timeout.randomize(state, now)
    if state.voters == (state.own,):
        state.timer.deadline = now  # there is no other voter to wait for
