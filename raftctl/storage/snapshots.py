"""Snapshot files: their format, and writing, installing, reading and pruning them (P3).

The two newest are kept. If the newest is corrupt, the older one plus the log yields the same store.

    file:     header, body, CRC-32 u32 of both
    header:   magic, format version u32, term u64 and index u64 of the last entry in it, index of the
              configuration u64, size of the body u64, configuration (size u32, bytes), CRC-32 u32

Integers are big-endian. A file gets its final name only once it is durable, so an incomplete file with such a
name is corrupt.
"""

from __future__ import annotations

import errno
import functools
import itertools
import os
import struct
import threading
import zlib
from collections.abc import Iterable, Iterator
from typing import Callable

from raftctl.raft.messages import SNAPSHOTS_KEPT, Chunk, Position, SnapshotMark
from raftctl.storage.disk_io import (
    SYSTEM,
    DataFileError,
    Files,
    disk_fault,
    file_exists,
    guarded,
    make_file,
    read_range,
    write_all,
)
from raftctl.util.errors import DiskFull, Malformed, not_none, require

OWN = ".own"
INSTALLED = ".part"
DAMAGED = ".damaged"
_UNKNOWN_FILE_HINT = "use the raftctl release that wrote it, or move it out of the directory"

MAGIC = b"raftctl\x00snapshot"
FORMAT_VERSION = 1
SLICE = 1 << 20
# Sync this often, so that no single sync delays the log's.
SYNC_BYTES = 4 << 20

_HEAD = struct.Struct("!16sIQQQQI")
_U32 = struct.Struct("!I")
_CONFIGURATION_LIMIT = 1 << 20


class Snapshots:
    """The snapshots of one data directory.

    `marks` identifies the retained snapshots, newest first. `warnings` describes the corrupt ones that `open`
    found.

    Only the disk thread calls `write_chunk`, and one other thread at a time may write a `Draft`. Any thread
    may use `marks` or call `read`, which blocks on disk I/O.
    """

    def __init__(self, path: str, files: Files) -> None:
        self.path = path
        self._files = files
        self.marks: tuple[SnapshotMark, ...] = ()
        self.warnings: list[str] = []
        self._lock = threading.Lock()
        self._publishing = threading.Lock()
        self._open_files: dict[SnapshotMark, int] = {}
        self._part: Draft | None = None

    @classmethod
    def open(cls, path: str, files: Files = SYSTEM) -> Snapshots:
        """Open or create the directory and verify every snapshot.

        Corrupt snapshots are renamed and reported in `warnings`; leftover temporary files are removed. Raises
        `DiskError` for an unrecognized file.
        """
        snapshots = cls(path, files)
        try:
            snapshots._load()
        except BaseException:
            snapshots.close()
            raise
        return snapshots

    def _load(self) -> None:
        files = self._files
        path = self.path
        with guarded(path, "opening the snapshots"):
            if not files.is_directory(path):
                files.make_directory(path, 0o700)
            names = files.names(path)
            files.sync_directory(path)
            files.sync_directory(os.path.dirname(path))
        for name in names:
            if name.endswith((OWN, INSTALLED)):
                with guarded(os.path.join(path, name), "removing"):
                    files.unlink(os.path.join(path, name))
            elif name.endswith(DAMAGED):
                self._reinstate(name)
            else:
                self._examine(name)
        self._prune(include_damaged=False)

    def _examine(self, name: str) -> None:
        files = self._files
        path = os.path.join(self.path, name)
        try:
            mark, descriptor = open_verified(files, self.path, name)
        except Malformed as error:
            with guarded(path, "renaming"):
                files.rename(path, path + DAMAGED)
                files.sync_directory(self.path)
            self.warnings.append(
                f"{path} is damaged ({error}); renamed it to {name}{DAMAGED} and fell back "
                "to the previous snapshot; check the disk"
            )
        else:
            self._add(mark, descriptor)

    def _reinstate(self, name: str) -> None:
        """Reinstate a quarantined snapshot if it now verifies. The read error may have been transient."""
        files = self._files
        path = os.path.join(self.path, name)
        try:
            mark, descriptor = open_backup(path, files)
        except (Malformed, OSError):
            return
        if name != name_of(mark) + DAMAGED or mark in self.marks:
            files.close(descriptor)
            return
        with guarded(path, "renaming"):
            files.rename(path, self._path_of(mark))
            files.sync_directory(self.path)
        self._add(mark, descriptor)

    # --- writing

    def begin(self, mark: SnapshotMark) -> Draft:
        """Start a snapshot of the local store. Raises `DiskFull` without changing anything."""
        return self._draft(mark, OWN)

    def write_chunk(self, chunk: Chunk) -> bool:
        """Write a chunk of a snapshot sent by the leader. The snapshot is durable after the last chunk.

        A chunk at offset 0 starts a new file, discarding an unfinished one. If that chunk is empty it only
        reserves the space, returning False if the disk is full, and the next chunk at offset 0 continues the
        file.
        """
        part = self._part
        is_reserved = part is not None and (part.mark, part.length) == (chunk.mark, 0)
        if chunk.offset == 0 and not (is_reserved and chunk.data):
            self._part = None
            if part:
                part.abandon()
            try:
                part = self._part = self._draft(chunk.mark, INSTALLED)
            except DiskFull:
                if chunk.data:
                    raise
                return False
        part = not_none(part)
        require(
            (part.mark, part.length) == (chunk.mark, chunk.offset),
            "chunk out of order",
            chunk.mark.position,
            chunk.offset,
        )
        part.write(chunk.data)
        if chunk.is_last:
            self._part = None
            part.finish()
        return True

    def _draft(self, mark: SnapshotMark, suffix: str) -> Draft:
        return Draft(self._files, self._path_of(mark) + suffix, mark, self._publish)

    def _publish(self, draft: Draft) -> None:
        """Durably rename a finished draft, and only then prune older snapshots."""
        files = self._files
        path = self._path_of(draft.mark)
        with self._publishing:
            if any(mark.position == draft.mark.position for mark in self.marks):
                draft.abandon()  # a snapshot of the same entry has the same contents
                return
            with guarded(path, "renaming the snapshot"):
                if not file_exists(files, draft.path, draft.descriptor):
                    files.close(draft.descriptor)
                    raise DraftDeleted(
                        draft.path, "was deleted while being written", "restart the node if it has exited"
                    )
                files.rename(draft.path, path)
                files.sync_directory(self.path)
            self._add(draft.mark, draft.descriptor)
            self._prune(include_damaged=True)

    def _add(self, mark: SnapshotMark, descriptor: int) -> None:
        with self._lock:
            known = sorted((*self.marks, mark), key=lambda one: one.position.index, reverse=True)
            # A pruned snapshot stays open until the next one arrives, because a transfer may be reading it.
            # `mark` itself may be open if its file was deleted and has now been rewritten.
            for gone in [one for one in self._open_files if one not in self.marks or one == mark]:
                self._files.close(self._open_files.pop(gone))
            self.marks = tuple(known[:SNAPSHOTS_KEPT])
            self._open_files[mark] = descriptor

    def drop_missing(self) -> str:
        """Drop the `marks` whose files were deleted. Return the path of one, or "" if there are none.

        Recreates a missing directory. Raises `OSError`. Thread-safe.
        """
        gone = [mark for mark in self.marks if not file_exists(self._files, self._path_of(mark))]
        if gone and not self._files.is_directory(self.path):
            self._files.make_directory(self.path, 0o700)
            self._files.sync_directory(os.path.dirname(self.path))
        with self._lock:
            # Ignore snapshots that `_publish` has pruned in the meantime.
            gone = [mark for mark in gone if mark in self.marks]
            self.marks = tuple(mark for mark in self.marks if mark not in gone)
            for mark in gone:  # release the disk space for the next snapshot
                if mark in self._open_files:
                    self._files.close(self._open_files.pop(mark))
        return self._path_of(gone[0]) if gone else ""

    def _path_of(self, mark: SnapshotMark) -> str:
        return os.path.join(self.path, name_of(mark))

    def _prune(self, *, include_damaged: bool) -> None:
        """Remove every snapshot that is not in `marks`."""
        kept = [name_of(mark) for mark in self.marks]
        with guarded(self.path, "removing older snapshots"):
            gone = [
                name
                for name in self._files.names(self.path)
                if name not in kept and (is_snapshot_name(name) or include_damaged and name.endswith(DAMAGED))
            ]
            for name in gone:
                self._files.unlink(os.path.join(self.path, name))
            if gone:
                self._files.sync_directory(self.path)

    # --- reading

    def read(self, mark: SnapshotMark, offset: int, size: int) -> bytes | None:
        """Read up to `size` bytes of the body at `offset`. Return None if the snapshot is gone."""
        with self._lock:
            if mark not in self._open_files:
                return None
            size = max(min(size, mark.size - offset), 0)
            with guarded(self._path_of(mark), "reading"):
                begin = _body_offset(mark) + offset
                return read_range(self._files, self._open_files[mark], begin, size)

    def body(self, mark: SnapshotMark) -> Iterator[bytes]:
        """Yield the body of a retained snapshot in slices."""
        for offset in range(0, mark.size, SLICE):
            yield self.read(mark, offset, SLICE) or b""

    def close(self) -> None:
        """Close all files. No other thread may still be using them."""
        for descriptor in self._open_files.values():
            self._files.close(descriptor)
        self._open_files.clear()
        if self._part:
            self._files.close(self._part.descriptor)


class DraftDeleted(DataFileError):
    """A `Draft`'s file was deleted. Nothing else has changed."""


class Draft:
    """A snapshot being written under a temporary name. Blocks on disk I/O; one thread at a time."""

    def __init__(self, files: Files, path: str, mark: SnapshotMark, publish: Callable[[Draft], None]) -> None:
        """Preallocate the file, or raise `DiskFull` without changing anything.

        `publish` is called to rename the file once it is durable.
        """
        self.path = path
        self.mark = mark
        self.length = 0
        self._files = files
        self._publish = publish
        self._unsynced = 0
        head = _encode_head(mark)
        self.descriptor = make_file(files, path, os.O_EXCL, file_size(mark))
        self._offset = 0
        self._crc = 0
        self._put(head)

    def write(self, data: bytes) -> None:
        """Append `data` to the body."""
        require(self.length + len(data) <= self.mark.size, "snapshot longer than declared", self.mark)
        self._put(data)
        self.length += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._sync()

    def finish(self) -> None:
        """Make the snapshot durable and publish it, which removes older ones."""
        require(self.length == self.mark.size, "snapshot shorter than declared", self.length)
        self._put(_U32.pack(self._crc))
        self._sync()
        self._publish(self)

    def abandon(self) -> None:
        self._files.close(self.descriptor)
        with guarded(self.path, "removing"):
            self._files.unlink(self.path)

    def _put(self, data: bytes) -> None:
        with guarded(self.path, f"writing {len(data)} bytes"):
            write_all(self._files, self.path, self.descriptor, data, self._offset)
        self._offset += len(data)
        self._unsynced += len(data)
        self._crc = zlib.crc32(data, self._crc)

    def _sync(self) -> None:
        with guarded(self.path, "syncing"):
            self._files.sync(self.descriptor)
        self._unsynced = 0


def open_backup(path: str, files: Files = SYSTEM) -> tuple[SnapshotMark, int]:
    """Open and verify a snapshot under any file name. Return its mark and descriptor.

    Raises `Malformed` if it is corrupt or not a snapshot, and `OSError` if it cannot be opened.
    """
    descriptor = files.open(path, os.O_RDONLY)
    try:
        return _examine(files, path, descriptor), descriptor
    except BaseException:
        files.close(descriptor)
        raise


def read_body(files: Files, mark: SnapshotMark, descriptor: int) -> Iterator[bytes]:
    """Yield the body of the open snapshot `mark` in slices."""
    for offset in range(0, mark.size, SLICE):
        yield read_range(files, descriptor, _body_offset(mark) + offset, min(SLICE, mark.size - offset))


def read_stream(read: Callable[[int], bytes]) -> tuple[SnapshotMark, list[bytes]]:
    """Read and verify a snapshot from a stream. Return its mark and its body in slices.

    `read(size)` may return fewer bytes only at end of stream. Raises `Malformed`.
    """
    mark, head = _read_head(lambda _, size: read(size))
    body = []
    crc = zlib.crc32(head)
    for offset in range(0, mark.size, SLICE):
        size = min(SLICE, mark.size - offset)
        body.append(read(size))
        if len(body[-1]) < size:
            raise Malformed(f"truncated, expected {file_size(mark)} bytes")
        crc = zlib.crc32(body[-1], crc)
    if read(_U32.size + 1) != _U32.pack(crc):
        raise Malformed("checksum or length mismatch")
    return mark, body


def open_verified(files: Files, directory: str, name: str) -> tuple[SnapshotMark, int]:
    """Open and verify the snapshot `name`. Return its mark and descriptor.

    Raises `Malformed` if it is corrupt, and `DiskError` for an unrecognized file.
    """
    path = os.path.join(directory, name)
    if not is_snapshot_name(name):
        raise DataFileError(path, "unexpected file in the snapshot directory", _UNKNOWN_FILE_HINT)
    try:
        with guarded(path, "opening"):
            mark, descriptor = open_backup(path, files)
    except UnknownFormat as error:
        raise DataFileError(path, str(error), _UNKNOWN_FILE_HINT) from error
    if name_of(mark) != name:
        files.close(descriptor)
        raise Malformed(f"its header is for position {mark.position}")
    return mark, descriptor


def name_of(mark: SnapshotMark) -> str:
    """Return the file name: index, then term."""
    return f"{mark.position.index:020d}-{mark.position.term:020d}"


def is_snapshot_name(name: str) -> bool:
    """Return whether `name` has the form of a finished snapshot's name."""
    index, _, term = name.partition("-")
    return len(index) == len(term) == 20 and name.isascii() and (index + term).isdigit()


# --- file format


class NotASnapshot(Malformed):
    """The file does not begin with a snapshot header, but with `head`."""

    def __init__(self, message: str, head: bytes) -> None:
        super().__init__(message)
        self.head = head


class UnknownFormat(Malformed):
    """The file was written by another release, or its version number is damaged."""


def _encode_head(mark: SnapshotMark) -> bytes:
    length = len(mark.configuration)
    require(length <= _CONFIGURATION_LIMIT, "configuration too large", length)
    fields = (
        _HEAD.pack(MAGIC, FORMAT_VERSION, *mark.position, mark.configuration_index, mark.size, length)
        + mark.configuration
    )
    return fields + _U32.pack(zlib.crc32(fields))


def encode(mark: SnapshotMark, body: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the `file_size(mark)` bytes of a snapshot file, given the body in pieces."""
    crc = 0
    for part in itertools.chain((_encode_head(mark),), body):
        crc = zlib.crc32(part, crc)
        yield part
    yield _U32.pack(crc)


def has_valid_checksum(data: bytes | bytearray) -> bool:
    """Return True if `data` ends with a valid checksum of the rest, as the output of `encode` does."""
    view = memoryview(data)
    return len(data) > _HEAD.size and view[-_U32.size :] == _U32.pack(zlib.crc32(view[: -_U32.size]))


def file_size(mark: SnapshotMark) -> int:
    return _HEAD.size + len(mark.configuration) + _U32.size + mark.size + _U32.size


def _body_offset(mark: SnapshotMark) -> int:
    return _HEAD.size + len(mark.configuration) + _U32.size


def _examine(files: Files, path: str, descriptor: int) -> SnapshotMark:
    """Verify the whole file and return its mark. Raises `Malformed`."""
    try:
        # The page cache may have data that never reached the disk (P3.3).
        files.forget_cached(descriptor)
        mark, head = _read_head(functools.partial(read_range, files, descriptor))
        size = file_size(mark)
        crc = zlib.crc32(head)
        if files.size(descriptor) != size:
            raise Malformed(f"has {files.size(descriptor)} bytes instead of {size}")
        for part in read_body(files, mark, descriptor):
            crc = zlib.crc32(part, crc)
        if read_range(files, descriptor, size - _U32.size, _U32.size) != _U32.pack(crc):
            raise Malformed("checksum mismatch")
        return mark
    except OSError as error:
        if error.errno == errno.EIO:
            # Disks report a bad sector as EIO.
            raise Malformed(f"{os.strerror(errno.EIO).lower()} while reading") from error
        raise disk_fault(path, "reading", error) from error


def _read_head(read: Callable[[int, int], bytes]) -> tuple[SnapshotMark, bytes]:
    """Return the mark and the raw header. Calls `read(offset, size)` on consecutive ranges."""
    raw = read(0, _HEAD.size)
    if len(raw) < _HEAD.size:
        raise NotASnapshot(f"too short for a snapshot: {len(raw)} bytes", raw)
    magic, version, term, index, configuration_index, body_size, length = _HEAD.unpack(raw)
    if magic != MAGIC:
        raise NotASnapshot("the file is not a raftctl snapshot, or its header is damaged", raw)
    if version != FORMAT_VERSION:
        raise UnknownFormat(f"unsupported format {version} (expected {FORMAT_VERSION}), or a damaged header")
    # A corrupt length could exhaust memory.
    size = length + _U32.size if length <= _CONFIGURATION_LIMIT else 0
    rest = read(_HEAD.size, size)
    if rest[length:] != _U32.pack(zlib.crc32(raw + rest[:length])):
        raise Malformed("its header is damaged")
    return SnapshotMark(Position(term, index), configuration_index, rest[:length], body_size), raw + rest
