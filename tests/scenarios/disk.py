"""A simulated disk that completes one write at a time. A crash loses the write in flight."""

from __future__ import annotations

from typing import Callable

from raftctl.raft.inputs import Persisted
from raftctl.raft.messages import ORIGIN, Chunk, Entry, HardState, Position, SnapshotMark, Write
from raftctl.util.errors import require


def _nothing(upto: int) -> list[Entry]:
    return []


class Disk:
    """The durable state of one node (P3). If `delay_ns` is None, syncs never complete.

    `entries` is the whole log from index 1, for the invariants. A restart sees only the entries after `base`.
    Entries covered by a received snapshot are filled in from `committed(upto)`.
    """

    def __init__(self, delay_ns: int | None, committed: Callable[[int], list[Entry]] = _nothing) -> None:
        self.delay_ns = delay_ns
        self.hard_state = HardState()
        self.commit_index = 0
        self.entries: list[Entry] = []
        self.base = ORIGIN
        self.snapshots: dict[SnapshotMark, bytes] = {}
        self.in_flight: Write | None = None
        self.has_room = True  # for received snapshots
        self._committed = committed
        self._partial: tuple[SnapshotMark | None, bytes] = (None, b"")

    @property
    def last_index(self) -> int:
        return len(self.entries)

    @property
    def marks(self) -> tuple[SnapshotMark, ...]:
        return tuple(self.snapshots)

    def submit(self, write: Write) -> None:
        require(self.in_flight is None, "two writes in flight", write.number)
        self.in_flight = write

    def sync(self) -> Persisted:
        """Make the write in flight durable and return its completion."""
        write = self.in_flight
        require(write is not None, "no write in flight")
        assert write is not None
        has_room = self.has_room or write.chunk is None or bool(write.chunk.data)
        if write.chunk is not None and has_room:
            self._take(write.chunk)
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        self.commit_index = write.committed or self.commit_index
        if write.base is not None:
            require(any(mark.position == write.base for mark in self.marks), "a base without its snapshot")
            self.entries = self._committed(write.base.index)
            self.base = write.base
        for entry in write.entries:
            require(
                self.base.index < entry.index <= len(self.entries) + 1,
                "gap in the log on disk",
                entry.position,
            )
            # Overwriting an entry discards all later ones (see `Write`).
            del self.entries[entry.index - 1 :]
            self.entries.append(entry)
        if write.drop_upto > self.base.index:
            require(write.drop_upto <= len(self.entries), "compacted past the log", write.drop_upto)
            self.base = self.entries[write.drop_upto - 1].position
        self.in_flight = None
        return Persisted(write.number, has_room)

    def keep(self, mark: SnapshotMark, data: bytes) -> None:
        """Store a complete snapshot, and retain the latest two."""
        require(len(data) == mark.size, "wrong snapshot size", len(data), mark.size)
        self.snapshots[mark] = data
        newest = sorted(self.snapshots, key=lambda one: one.position.index)[-2:]
        self.snapshots = {one: self.snapshots[one] for one in newest}

    def received(self, position: Position) -> int:
        """Return how many bytes of the snapshot being received are durable."""
        mark, data = self._partial
        return len(data) if mark and mark.position == position else 0

    def _take(self, chunk: Chunk) -> None:
        mark, data = self._partial if chunk.offset else (chunk.mark, b"")
        require((mark, len(data)) == (chunk.mark, chunk.offset), "chunk out of order", chunk.offset)
        self._partial = (chunk.mark, data + chunk.data)
        if chunk.is_last:
            self.keep(chunk.mark, data + chunk.data)
            self._partial = (None, b"")

    def crash(self) -> None:
        self.in_flight = None
        self._partial = (None, b"")
