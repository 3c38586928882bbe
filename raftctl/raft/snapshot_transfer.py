"""Log compaction and InstallSnapshot (Raft §7).

Two snapshots are kept and the log starts after the *older* one. Corruption of the latest snapshot therefore
loses nothing, and a peer that lags slightly can catch up from the log.

A peer that needs compacted entries receives the latest snapshot, one acknowledged chunk at a time. After a
reconnect, the transfer resumes at the offset that the peer reports. The snapshot and the log after it are
retained until the transfer ends, or a slow peer would always need another snapshot. `abandon_slow` bounds
this: a peer cannot catch up anyway if the log grows by twice the snapshot's size during the transfer.

The peer acknowledges only durable bytes (P3). While the last chunk is being written, the peer is
*installing*: it follows the leader but neither accepts entries nor campaigns. A change of leader does not
interrupt this, because a snapshot contains only committed entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.raft import follower
from raftctl.raft.core_state import Acknowledgment, RaftState
from raftctl.raft.inputs import Persisted
from raftctl.raft.messages import (
    SNAPSHOTS_KEPT,
    Chunk,
    Install,
    InstallReply,
    Instance,
    Position,
    SnapshotMark,
)
from raftctl.util.errors import not_none, require
from raftctl.util.instants import Instant

if TYPE_CHECKING:
    from raftctl.raft.leader import PeerProgress


class Partial:
    """A snapshot being received. It accepts data for only one term and mark (pitfall 4.3).

    `received` bytes have arrived, of which `durable` are on disk. `generation` and `round` come from the
    latest message and are echoed in the reply. `early` buffers the first chunk until the disk has reserved
    space.
    """

    __slots__ = (
        "_chunk",
        "_number",
        "durable",
        "early",
        "generation",
        "has_room",
        "leader",
        "mark",
        "received",
        "round",
        "term",
    )

    def __init__(self, term: int, mark: SnapshotMark, leader: Instance) -> None:
        self.term = term
        self.mark = mark
        self.leader = leader
        self.generation = self.round = 0
        self.received = self.durable = 0
        self.has_room = False
        self.early = b""
        self._chunk: Chunk | None = Chunk(mark, 0, b"")
        self._number = 0

    @property
    def is_complete(self) -> bool:
        return self.received == self.mark.size

    @property
    def is_settled(self) -> bool:
        """True if the disk has reserved space and all received bytes are durable."""
        return self.has_room and self.received == self.durable

    @property
    def has_chunk(self) -> bool:
        """True if a chunk is waiting to be written."""
        return self._chunk is not None

    def receive(self, data: bytes) -> None:
        """Accept the next chunk. All earlier chunks must be durable."""
        self._chunk = Chunk(self.mark, self.received, data)
        self.received += len(data)

    def take_chunk(self, number: int) -> Chunk | None:
        """Take the waiting chunk, if any, for write `number`."""
        taken = self._chunk
        self._chunk = None
        if taken is not None:
            self._number = number
        return taken

    def persisted(self, number: int) -> bool:
        """Record that write `number` is durable. Return True if it contained a chunk of this snapshot."""
        if number != self._number:
            return False
        self._number = 0
        self.durable = self.received
        return True


# A chunk and its headers fit in one frame, so that heartbeats can overtake it.
CHUNK_BYTES = 60 * 1024
# Abandon the transfer of an outdated snapshot when the log exceeds 2 * (this + the snapshot's size).
HELD_BYTES = 32 << 20
# Also abandon a transfer when the peer is disconnected and has been silent for this many election max.
SILENT_ELECTIONS = 10
# Maximum entries to compact per `Ready`. Freeing more at once would delay messages.
COMPACT_STEP = 4096


class Sending:
    """A snapshot being sent. The peer has it up to `offset`, where the next chunk starts."""

    __slots__ = ("mark", "offset", "requested_at")

    def __init__(self, mark: SnapshotMark) -> None:
        self.mark = mark
        self.offset = 0
        self.requested_at: Instant | None = None


def taken(state: RaftState, mark: SnapshotMark) -> None:
    """Record that a snapshot of the local store is durable."""
    require(
        mark.position.index <= min(state.durable_index, state.applied_index),
        "snapshot is ahead of the log",
        mark.position,
        state.durable_index,
        state.applied_index,
    )
    remember(state, mark)
    kept = f"compacts log up to {state.drop_upto}" if state.drop_upto else "keeps the whole log"
    state.decide(f"snapshot {mark.position} of {mark.size} bytes", kept)


def remember(state: RaftState, mark: SnapshotMark) -> None:
    """Add `mark` to the retained snapshots, and allow compaction up to the older one."""
    others = [one for one in state.snapshots if one.position != mark.position]
    known = sorted(others + [mark], key=lambda one: one.position.index)
    state.snapshots = tuple(known[-SNAPSHOTS_KEPT:])
    if len(state.snapshots) == SNAPSHOTS_KEPT:
        state.drop_upto = state.snapshots[0].position.index


def compact(state: RaftState) -> None:
    """Compact the in-memory log by up to `COMPACT_STEP` entries."""
    base = state.log.base.index
    if state.drop_upto <= base:
        return
    held = [transfer.mark.position.index for transfer in _transfers(state)]
    upto = min([state.drop_upto, base + COMPACT_STEP] + held)
    if upto > base:
        state.log.compact(upto)


def may_take(state: RaftState) -> bool:
    """Return False while a snapshot is being installed, or a new one would displace one being sent."""
    if state.is_installing:
        return False
    return len(state.snapshots) < SNAPSHOTS_KEPT or not any(
        transfer.mark == state.snapshots[0] for transfer in _transfers(state)
    )


def _transfers(state: RaftState) -> list[Sending]:
    return [progress.sending for progress in state.progress.values() if progress.sending]


def must_install(state: RaftState, progress: PeerProgress) -> bool:
    """Return True if the peer needs entries that have been compacted."""
    return progress.next_index <= state.log.base.index


def send(state: RaftState, now: Instant, peer: Instance, progress: PeerProgress) -> None:
    """Request the next chunk for `peer`. Retry after election max without a reply."""
    transfer = progress.sending
    if transfer is None:
        mark = state.snapshots[-1]
        progress.sending = transfer = Sending(mark)
        state.decide(
            f"{state.name(peer)} needs {progress.next_index}, log starts after {state.log.base}",
            f"sends snapshot {mark.position} of {mark.size} bytes",
        )
    if transfer.requested_at and now.since(transfer.requested_at) < state.timing.election_max:
        return
    transfer.requested_at = now
    state.effects.chunks.append(
        (
            peer,
            Install(
                state.term,
                state.incarnation,
                state.timing.election_min,
                not_none(state.leading).rounds.current,
                transfer.mark,
                transfer.offset,
                b"",
            ),
        )
    )


def abandon_slow(state: RaftState, now: Instant) -> None:
    """Abandon transfers that pin too much of the log, or whose peer is gone."""
    silence_ns = SILENT_ELECTIONS * state.timing.election_max
    for peer, progress in state.progress.items():
        transfer = progress.sending
        if transfer is None:
            continue
        silent_since = progress.last_ack or state.last_contact
        if peer not in state.connections and now.since(silent_since) > silence_ns:
            progress.sending = None
        elif transfer.mark != state.snapshots[-1] and state.log.size > 2 * (HELD_BYTES + transfer.mark.size):
            state.decide(
                f"{state.name(peer)} is too slow receiving snapshot {transfer.mark.position}",
                "switches to the latest snapshot",
            )
            progress.sending = None


def gone(state: RaftState, peer: Instance, mark: SnapshotMark) -> None:
    """Restart the transfer to `peer` with a newer snapshot, if any, because `mark` has been deleted."""
    progress = state.progress.get(peer)
    if progress and progress.sending and progress.sending.mark == mark != state.snapshots[-1]:
        state.decide(f"snapshot {mark.position} was deleted", f"sends {state.name(peer)} the latest snapshot")
        progress.sending = None


def received(transfer: Sending, position: Position, offset: int) -> bool:
    """Record that the peer has the snapshot up to `offset`. Return True if the offset changed."""
    if transfer.mark.position != position or offset == transfer.offset or offset >= transfer.mark.size:
        return False
    transfer.offset = offset
    transfer.requested_at = None
    return True


def receive_install(
    state: RaftState, now: Instant, peer: Instance, generation: int, message: Install
) -> None:
    """Handle InstallSnapshot: follow the sender and accept the next chunk."""
    if not follower.accept_leader(state, now, peer, generation, message):
        return
    partial = state.partial
    if partial and partial.is_complete:  # already installing
        partial.generation = generation
        partial.round = message.round
        return
    index = message.mark.position.index
    if index <= state.commit_index:
        state.partial = None
        state.pending_ack = Acknowledgment(peer, generation, message.round, index)
        follower.acknowledge(state)
        return
    if partial is None or (partial.term, partial.mark) != (message.term, message.mark):
        state.partial = partial = Partial(message.term, message.mark, peer)
    partial.generation = generation
    partial.round = message.round
    if not partial.has_room and message.offset == 0:
        partial.early = message.data
    if not partial.is_settled:
        return  # reply once the previous chunk is durable
    if message.offset != partial.received:
        _acknowledge(state, partial)
    else:
        _take(state, partial, message.data)


def _take(state: RaftState, partial: Partial, data: bytes) -> None:
    mark = partial.mark
    if not partial.received:
        state.decide(
            f"{state.name(partial.leader)} sends snapshot {mark.position}", f"receives {mark.size} bytes"
        )
    partial.receive(data)
    if partial.is_complete:
        _reconcile_log(state, mark)


def _reconcile_log(state: RaftState, mark: SnapshotMark) -> None:
    """Discard the log unless it contains the snapshot's last entry (Raft §7)."""
    if state.log.holds(mark.position):
        return
    state.decide(f"log {state.log.last} lacks {mark.position}", "discards log")
    state.replace_log(mark.position)


def persisted(state: RaftState, now: Instant, done: Persisted) -> None:
    """Acknowledge a chunk that has become durable, or install the snapshot if it was the last."""
    partial = state.partial
    if partial is None or not partial.persisted(done.number):
        return
    if not partial.has_room:
        _handle_reservation(state, now, partial, has_room=done.has_room)
    elif partial.is_complete:
        _complete(state, partial)
    else:
        _acknowledge(state, partial)


def _handle_reservation(state: RaftState, now: Instant, partial: Partial, *, has_room: bool) -> None:
    """Accept the first chunk if the disk has reserved space. Otherwise wait for the leader to retry."""
    mark = partial.mark
    if not has_room:
        state.partial = None
        if state.throttle.is_due(now, "room", mark.position):
            state.decide(f"no space for snapshot {mark.position} of {mark.size} bytes", "waits for a retry")
        return
    partial.has_room = True
    if partial.early and _still_follows(state, partial):
        _take(state, partial, partial.early)
    else:
        _acknowledge(state, partial)
    partial.early = b""


def _complete(state: RaftState, partial: Partial) -> None:
    mark = partial.mark
    state.partial = None
    remember(state, mark)
    index = mark.position.index
    state.commit_index = max(state.commit_index, index)
    state.applied_index = index
    state.durable_index = max(state.durable_index, index)
    state.effects.installed = mark
    state.decide(f"snapshot {mark.position} is durable", f"resumes after {index}")
    if _still_follows(state, partial):
        state.pending_ack = Acknowledgment(partial.leader, partial.generation, partial.round, index)


def _acknowledge(state: RaftState, partial: Partial) -> None:
    if _still_follows(state, partial):
        state.send(
            partial.leader,
            InstallReply(
                state.term, partial.generation, partial.round, partial.mark.position, partial.durable
            ),
        )


def _still_follows(state: RaftState, partial: Partial) -> bool:
    return (state.leader, state.term) == (partial.leader, partial.term)
