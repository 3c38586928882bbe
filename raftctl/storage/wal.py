"""The write-ahead log (WAL): its segment files and the thread that writes them.

A batch of entries is one record, one write and one fdatasync, and nothing that depends on it leaves the node
earlier (P3). The next fixed-size segment is preallocated while the current one fills, so a full disk is
detected before a vote has to be written.

See wal_records.py for the format, wal_recovery.py for replay and cluster/store/group_commit.py for batching.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Iterator
from typing import Callable, NamedTuple

from raftctl.raft.messages import ORIGIN, Chunk, Entry, HardState, Position, Write
from raftctl.storage.disk_io import (
    SYSTEM,
    Files,
    disk_fault,
    guarded,
    make_file,
    read_range,
    removed_error,
    write_all,
)
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal_records import (
    HEAD_SIZE,
    SECTOR,
    Segment,
    decode_segment,
    encode_record,
    encode_segment,
)
from raftctl.storage.wal_recovery import (
    Replay,
    check_base,
    missing_log_error,
    read_segment,
    replay_segments,
    segment_numbers,
    segment_path,
)
from raftctl.util import clock
from raftctl.util.errors import DiskFull, not_none, require
from raftctl.util.instants import Instant

SEGMENT_SIZE = 16 << 20
# On a full disk, 1/16 of the last segment is reserved for terms and votes.
VOTES_SHARE = 16


class Recovered(NamedTuple):
    """The contents of the log at startup. `entries` follow `base`.

    `cut_bytes` is the length of a discarded torn tail. `seen_peers` is the encoded record of the members'
    incarnations (P7), or b"". `committed` is as in `Restored`.
    """

    hard_state: HardState
    entries: tuple[Entry, ...]
    cut_bytes: int
    seen_peers: bytes
    base: Position
    committed: int


class Wal:
    """The open log. Only the disk thread calls `append` and `maintain`, which block on disk I/O.

    `path` is the current segment. `active_path` is the file being written, and any thread may read it.
    """

    def __init__(self, log_path: str, instance: str, files: Files, snapshots: Snapshots | None) -> None:
        self._log_path = log_path
        self._instance = instance
        self._files = files
        self._snapshots = snapshots
        self.path = self.active_path = log_path
        self._descriptor: int | None = None
        self._next: int | None = None
        self._number = self._end = self._previous = self._size = self._seed = 0
        self._hard_state = HardState()
        self._seen_peers = b""
        self._committed = 0
        self._last = ORIGIN
        self._max_indexes: list[int] = []  # the highest needed index of each segment; see `Replay`
        self._drop_upto = 0
        self._failed = False
        self.full = ""

    @classmethod
    def open(
        cls,
        log_path: str,
        instance: str,
        files: Files = SYSTEM,
        *,
        must_exist: bool = False,
        snapshots: Snapshots | None = None,
    ) -> tuple[Wal, Recovered]:
        """Open or create the log in the directory `log_path`. Raises `DiskError` if it cannot be trusted.

        Set `must_exist` if the data directory belongs to a cluster. `snapshots` must cover any compacted
        entries. The returned state is durable even if the previous process died before syncing it.
        """
        wal = cls(log_path, instance, files, snapshots)
        try:
            recovered = wal._load(must_exist)
            check_base(log_path, recovered.base, snapshots.marks if snapshots else ())
            wal.maintain()
        except BaseException:
            wal.close()
            raise
        return wal, recovered

    def _load(self, must_exist: bool) -> Recovered:
        files = self._files
        log_path = self._log_path
        with guarded(log_path, "creating the log"):
            if not files.is_directory(log_path) and not must_exist:
                files.make_directory(log_path, 0o700)
            names = files.names(log_path) if files.is_directory(log_path) else []
            if not names and must_exist:
                raise missing_log_error(log_path)
            # If the previous process was killed, the directory entries may not be durable yet either.
            files.sync_directory(log_path)
            files.sync_directory(os.path.dirname(log_path))
        replay = Replay(self._instance)
        numbers = segment_numbers(log_path, names)
        replay_segments(replay, log_path, numbers, self._read, must_exist=must_exist)
        self._hard_state = replay.hard_state
        self._seen_peers = replay.seen_peers
        self._last = replay.last
        self._committed = replay.committed
        self._number = replay.number
        self._max_indexes = replay.max_indexes
        self._end = replay.end
        self._previous = replay.previous
        self._seed = replay.seed
        if self._number:
            self._reopen_last(replay.tail, replay.cut_bytes)
        else:
            self._preallocate_next()
            self._rotate()
        return Recovered(
            replay.hard_state,
            tuple(replay.entries),
            replay.cut_bytes,
            replay.seen_peers,
            replay.base,
            replay.committed,
        )

    def _read(self, number: int) -> bytes:
        path = segment_path(self._log_path, number)
        with guarded(path, "syncing before recovery"):
            # The previous process may have died between write and sync. Sync first, so that replay returns
            # only durable data.
            descriptor = self._files.open(path, os.O_RDWR)
            try:
                self._files.sync(descriptor)
            finally:
                self._files.close(descriptor)
        return read_segment(self._files, path)

    def _reopen_last(self, tail: int, cut_bytes: int) -> None:
        """Open the last segment and rewrite its last record, which may not have reached the disk."""
        self.path = segment_path(self._log_path, self._number)
        with guarded(self.path, "opening"):
            self._descriptor = self._files.open(self.path, os.O_RDWR)
            self._size = self._files.size(self._descriptor)
            last = read_range(self._files, self._descriptor, tail, self._end - tail)
        # Earlier records were synced. If the last sync failed, the kernel marked the pages clean and will
        # never write them. A torn tail is zeroed so that none of it survives behind a shorter record.
        self._write(last + bytes(cut_bytes), tail)

    # --- writing

    def append(self, write: Write) -> bool:
        """Make `write` durable. Return False if there is no space for the snapshot that its chunk starts.

        After a failure the log is unusable and the process must exit (P3).
        """
        require(not self._failed, "append to a failed log", write.number)
        self._failed = True
        has_space = self._install(write.chunk) if write.chunk else True
        self._drop_upto = max(self._drop_upto, write.drop_upto)
        if write.entries or write.hard_state or write.base or write.committed or write.seen_peers is not None:
            self._put(write)
        self._failed = False
        return has_space

    def _install(self, chunk: Chunk) -> bool:
        snapshots = not_none(self._snapshots)
        self.active_path = snapshots.path
        return snapshots.write_chunk(chunk)

    def _put(self, write: Write) -> None:
        """Durably write one record, or several if the entries do not fit in one segment."""
        self._committed = write.committed or self._committed
        while True:
            if self._end == SECTOR:
                write = write._replace(
                    hard_state=write.hard_state or self._hard_state,
                    seen_peers=self._seen_peers if write.seen_peers is None else write.seen_peers,
                )
            record, checksum = encode_record(write, self._end, self._previous, self._committed, self._seed)
            if self._end + len(record) <= self._size:
                break
            if self._end == SECTOR:
                first, write = _split(write, self._size - SECTOR)
                self._put(first)
            else:
                self._rotate()
        self._write(record, self._end)
        self._end = self._end + len(record)
        self._previous = checksum
        self._hard_state = write.hard_state or self._hard_state
        self._seen_peers = self._seen_peers if write.seen_peers is None else write.seen_peers
        if write.base:
            self._last = write.base
            self._max_indexes = [0] * len(self._max_indexes)
        if write.entries:
            self._last = write.entries[-1].position
            self._max_indexes[-1] = self._last.index

    def _write(self, data: bytes, offset: int) -> None:
        files = self._files
        path = self.path
        descriptor = not_none(self._descriptor)
        self.active_path = path
        doing = "writing"
        try:
            write_all(files, path, descriptor, data, offset)
            doing = "syncing"
            files.sync(descriptor)
            is_linked = files.is_linked(descriptor)
        except OSError as error:
            raise disk_fault(path, f"{doing} {len(data)} bytes", error) from error
        if not is_linked:
            raise removed_error(path)  # the write went to an unlinked file

    def _rotate(self) -> None:
        """Switch to the next segment and make its header durable."""
        if self._next is None:
            self._preallocate_next()
        self._seed = int.from_bytes(os.urandom(4), "big")
        header = encode_segment(
            Segment(self._instance, self._number + 1, self._last, self._previous, self._seed)
        )
        if self._descriptor is not None:
            self._files.close(self._descriptor)
        self._descriptor = self._next
        self._next = None
        self._number += 1
        self._max_indexes.append(0)
        self.path = segment_path(self._log_path, self._number)
        self._size = self._files.size(not_none(self._descriptor))
        self._write(header, 0)
        self._end = SECTOR
        self._previous = decode_segment(header)[1]

    # --- between writes

    def maintain(self, *, may_grow: bool = True) -> None:
        """Remove obsolete segments and, with `may_grow`, preallocate the next one.

        If the disk is full, `full` is set to the error message. This may sync several times, so call it only
        after acknowledging a write.
        """
        require(not self._failed, "maintenance of a failed log")
        self._failed = True
        # Until the last segment's first record repeats the hard state and seen peers, an earlier segment
        # holds the only copy.
        while len(self._max_indexes) > 1 and self._max_indexes[0] <= self._drop_upto and self._end > SECTOR:
            path = self.active_path = segment_path(self._log_path, self._number - len(self._max_indexes) + 1)
            with guarded(path, "removing"):
                self._files.unlink(path)
                # Sync each removal, because a gap in the numbering would look like a lost segment.
                self._files.sync_directory(self._log_path)
            self._max_indexes.pop(0)
        if self._next is None and may_grow:
            try:
                self._preallocate_next()
                self.full = ""
            except DiskFull as error:
                self.full = str(error)
        self._failed = False

    def segments(self) -> Iterator[tuple[str, int | None]]:
        """Yield each segment's path and, if it is open, its descriptor. Disk thread only."""
        opened = {self._number: self._descriptor, self._number + 1: self._next}
        first = self._number - len(self._max_indexes) + 1
        for number in range(first, self._number + 1 + (self._next is not None)):
            yield segment_path(self._log_path, number), opened.get(number)

    @property
    def space_left(self) -> int | None:
        """The bytes still available for entries on a full disk, or None if the disk is not full."""
        return max(self._size - self._size // VOTES_SHARE - self._end, 0) if self.full else None

    def _preallocate_next(self) -> None:
        files = self._files
        path = segment_path(self._log_path, self._number + 1)
        self.active_path = path
        descriptor = make_file(files, path, 0, SEGMENT_SIZE)
        try:
            with guarded(path, "syncing"):
                files.sync(descriptor)
                files.sync_directory(self._log_path)
        except BaseException:
            files.close(descriptor)
            raise
        self._next = descriptor

    def close(self) -> None:
        for descriptor in (self._descriptor, self._next):
            if descriptor is not None:
                self._files.close(descriptor)
        self._descriptor = self._next = None


def _split(write: Write, size: int) -> tuple[Write, Write]:
    """Split `write` into the part that fits in a record of `size` bytes and the rest."""
    bare = write._replace(entries=())
    left = size - len(encode_record(bare, 0, 0, 0)[0]) - 2 * HEAD_SIZE
    count = 0
    for entry in write.entries:
        left -= entry.size
        if left < 0:
            break
        count += 1
    require(count > 0, "item too large for a segment", size)
    return write._replace(entries=write.entries[:count]), Write(write.number, None, write.entries[count:])


class WalWriter:
    """The disk thread. Takes one write at a time from the node and reports when it is durable.

    The node loop calls `submit`; all callbacks run on the disk thread. Any thread may read `in_flight_since`,
    the time at which the current write was submitted, or None. It stays set after a failure.
    """

    def __init__(
        self,
        wal: Wal,
        persisted: Callable[[int, bool, Instant], None],
        failed: Callable[[BaseException], None],
        on_space: Callable[[int | None, str], None],
        check: Callable[[], None] = lambda: None,
        *,
        period_s: float,
    ) -> None:
        """`persisted(number, result of Wal.append, submit time)` is called right after each write and may
        submit the next one.

        `on_space(bytes left, message)` reports a full disk, and `on_space(None, "")` its recovery. `check`
        runs between writes every `period_s` seconds, and at shutdown. Any exception goes to `failed`.
        """
        self._wal = wal
        self._persisted = persisted
        self._failed = failed
        self._on_space = on_space
        # Holds at most one write and the None that stops the thread.
        self._writes: queue.SimpleQueue[Write | None] = queue.SimpleQueue()
        self.in_flight_since: Instant | None = None
        self._reported_space: int | None = None
        self._check = check
        self._period_s = period_s
        self._check_at_s = time.monotonic() + period_s
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)

    @property
    def active_path(self) -> str:
        """The file of the current or last write. Thread-safe."""
        return self._wal.active_path

    def start(self) -> None:
        self._thread.start()

    def submit(self, write: Write) -> None:
        """Queue a write without blocking. The previous one must have been reported."""
        require(self.in_flight_since is None, "a write is already in flight", write.number)
        self.in_flight_since = clock.now()
        self._writes.put(write)

    def _run(self) -> None:
        try:
            self._report_space()
            while True:
                try:
                    write = self._writes.get(timeout=max(self._check_at_s - time.monotonic(), 0.0))
                except queue.Empty:
                    self._maintain()
                    continue
                if write is None:
                    break
                has_space = self._wal.append(write)
                since = self.in_flight_since
                self.in_flight_since = None
                self._persisted(write.number, has_space, not_none(since))
                self._maintain()
            self._check()
            self._wal.close()
        except BaseException as error:  # noqa: BLE001 (the node must never outlive its disk thread)
            self._failed(error)

    def _maintain(self) -> None:
        self._wal.maintain(may_grow=not self._wal.full)
        if time.monotonic() >= self._check_at_s:
            self._check()
            self._check_at_s = time.monotonic() + self._period_s
        self._report_space()

    def _report_space(self) -> None:
        space_left = self._wal.space_left
        if space_left != self._reported_space:
            self._reported_space = space_left
            self._on_space(space_left, self._wal.full)

    def stop(self, deadline_s: float) -> bool:
        """Close the log after the last write. Return False if that takes over `deadline_s` seconds."""
        self._writes.put(None)
        self._thread.join(deadline_s)
        return not self._thread.is_alive()
