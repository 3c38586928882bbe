"""Reads a data directory for display, without locking or modifying it, even while a node is running.

Uses the same code as startup, but repairs nothing and continues past damage. The whole log is held in memory.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftctl.raft import configuration
from raftctl.raft.configuration import Configuration
from raftctl.raft.messages import CONFIGURATION, Entry, SnapshotMark
from raftctl.storage import datadir, snapshots
from raftctl.storage.datadir import DirectoryIdentity
from raftctl.storage.disk_io import SYSTEM, DataFileError, Files, disk_fault, guarded, read_file, read_range
from raftctl.storage.wal_records import SECTOR
from raftctl.storage.wal_recovery import (
    Replay,
    check_base,
    read_segment,
    replay_segments,
    segment_name,
    segment_number,
    segment_numbers,
    segment_path,
)
from raftctl.util.errors import REJOIN_HINT, Malformed, NotAllowed, RaftctlError, UsageError

LOCKS = "/proc/locks"
_PID_LIMIT = 32
# A running node's writes can look like damage, so damage counts only if two consecutive reads agree.
_MAX_ATTEMPTS = 6
_PAUSE_S = 0.1


class FileState(enum.Enum):
    """The condition of a log segment or snapshot file. The values appear in the output of `inspect`."""

    VALID = "valid"
    TORN = "torn"
    DAMAGED = "damaged"
    PREALLOCATED = "preallocated"
    UNREAD = "unread"  # follows a damaged or missing segment
    QUARANTINED = "quarantined"  # found damaged by an earlier start
    UNFINISHED = "unfinished"


class LockHolder(NamedTuple):
    """Whether the lock is `held` (None: /proc/locks is unreadable), and the `pid` of its holder."""

    held: bool | None
    pid: int | None


class SegmentInfo(NamedTuple):
    """A log segment. `first` and `last` are its lowest and highest index, or 0.

    `used` counts the bytes of the header and valid records, and `torn` those of a torn tail.
    """

    name: str
    state: FileState
    size: int
    used: int = 0
    first: int = 0
    last: int = 0
    torn: int = 0


class SnapshotInfo(NamedTuple):
    """A snapshot file of `size` bytes. `mark` is None unless it is valid."""

    name: str
    state: FileState
    size: int
    mark: SnapshotMark | None = None


class Members(NamedTuple):
    """The latest cluster configuration. `is_committed` is None if this disk cannot tell."""

    entry_index: int
    value: Configuration
    is_committed: bool | None


class Survey(NamedTuple):
    """The contents of a data directory.

    `identity` is None if `instance` is missing or corrupt. `log` is the state up to the first damage.
    `committed` is a lower bound on the commit index.
    """

    path: str
    identity: DirectoryIdentity | None
    is_being_removed: bool
    holder: LockHolder
    log: Replay
    committed: int
    members: Members | None
    segments: Sequence[SegmentInfo]
    snapshots: Sequence[SnapshotInfo]
    damage: Sequence[DataFileError]


def survey(path: str, files: Files = SYSTEM) -> Survey:
    """Read the whole data directory at `path`. Blocks on disk I/O.

    Raises `UsageError` if it is not a data directory, `NotAllowed` if this user cannot read it, and
    `RaftctlError` if it cannot be listed or a newer release wrote it. All other problems are returned in
    `damage`.
    """
    path = os.path.abspath(path)
    before: list[str] = []
    for _ in range(_MAX_ATTEMPTS):
        found = _survey_once(path, files)
        damage = list(map(str, found.damage))
        if damage == before or not damage:
            break
        before = damage
        time.sleep(_PAUSE_S)
    return found


def _survey_once(path: str, files: Files) -> Survey:
    faults: list[DataFileError] = []
    _require_data_dir(path, files)
    holder = LockHolder(None, None)
    lock_path = os.path.join(path, "lock")
    with _collecting(lock_path, faults):
        holder = find_holder(files, lock_path)
    identity = None
    is_being_removed = False
    with _collecting(path, faults):
        found = datadir.read_identity(files, path)
        if found is None:
            datadir.require_no_data(files, path)
        else:
            identity, is_being_removed = found
    problem = datadir.format_level_problem(path, identity.level) if identity else ""
    if problem:
        raise RaftctlError(problem)
    log = _SpanReplay(identity.instance if identity else "")
    segments = []
    kept = []
    # Data that is being removed may be incomplete, so it is not read.
    if not is_being_removed:
        kept = _read_snapshots(os.path.join(path, "snapshots"), files, faults)
        segments = _read_log(
            log, os.path.join(path, "log"), bool(identity and identity.cluster_id), files, faults
        )
    marks = [snapshot.mark for snapshot in reversed(kept) if snapshot.mark]
    committed = max([log.committed, *(mark.position.index for mark in marks)])
    members = None
    with _collecting(path, faults):
        check_base(os.path.join(path, "log"), log.base, marks)
    with _collecting(path, faults):
        members = _newest_members(path, log, marks, committed)
    return Survey(
        path=path,
        identity=identity,
        is_being_removed=is_being_removed,
        holder=holder,
        log=log,
        committed=committed,
        members=members,
        segments=segments,
        snapshots=kept,
        damage=faults,
    )


def find_holder(files: Files, lock_path: str, locks_path: str = LOCKS) -> LockHolder:
    """Return the holder of the flock(2) on `lock_path`, if it is in this pid namespace.

    Reads /proc/locks, because probing the lock could make a starting daemon fail. Raises `OSError` if the
    lock file cannot be examined.
    """
    try:
        device, inode = files.device_and_inode(lock_path)
        recorded_pid = read_file(files, lock_path, _PID_LIMIT).strip()
    except FileNotFoundError:
        return LockHolder(False, None)
    try:
        with open(locks_path, encoding="ascii", errors="replace") as file:
            table = file.read()
    except OSError:
        return LockHolder(None, None)
    # Waiters have "->" before "FLOCK" and do not match.
    for pid, lock_device in re.findall(rf"^\d+: FLOCK +\S+ +\S+ +(\d+) +(\S+):{inode} ", table, re.MULTILINE):
        # On btrfs, stat(2) and /proc/locks report different devices.
        if lock_device == f"{os.major(device):02x}:{os.minor(device):02x}" or pid.encode() == recorded_pid:
            return LockHolder(True, int(pid) or None)
    return LockHolder(False, None)


def _require_data_dir(path: str, files: Files) -> None:
    """Raise `UsageError` unless `path` contains a file that raftctl creates."""
    try:
        names = files.names(path)
        if "instance" in names or "lock" in names and not files.is_directory(os.path.join(path, "lock")):
            return
        for directory, is_ours in (("log", segment_number), ("snapshots", snapshots.is_snapshot_name)):
            inner = os.path.join(path, directory)
            if directory in names and files.is_directory(inner) and any(map(is_ours, files.names(inner))):
                return
    except FileNotFoundError:
        raise UsageError(
            f"{path}: no such directory; specify a data directory, or a configuration file with -c"
        ) from None
    except NotADirectoryError:
        raise UsageError(f"{path}: not a directory; specify a data directory") from None
    except PermissionError as error:
        raise _permission_denied(error.filename or path) from error
    except OSError as error:
        # Not `DiskError`, whose exit status is reserved for a running node.
        raise RaftctlError(str(disk_fault(path, "reading", error))) from error
    raise UsageError(f'{path}: not a data directory: it has no "instance", "lock" or log')


@contextlib.contextmanager
def _collecting(path: str, faults: list[DataFileError]) -> Iterator[None]:
    """Append the block's `DataFileError` to `faults`. Raises `NotAllowed` if permission is denied."""
    try:
        with guarded(path, "reading"):
            yield
    except DataFileError as fault:
        if isinstance(fault.__cause__, PermissionError):
            raise _permission_denied(fault.path) from fault
        faults.append(fault)


def _permission_denied(path: str) -> NotAllowed:
    return NotAllowed(f"{path}: permission denied; use sudo, or run as the daemon's user")


def _read_snapshots(directory: str, files: Files, faults: list[DataFileError]) -> list[SnapshotInfo]:
    """Describe each file in the snapshot directory, oldest first."""
    names: list[str] = []
    with _collecting(directory, faults), contextlib.suppress(FileNotFoundError):
        names = files.names(directory)
    found = []
    for name in names:
        path = os.path.join(directory, name)
        snapshot = SnapshotInfo(name, FileState.DAMAGED, 0)
        with _collecting(path, faults):
            snapshot = snapshot._replace(size=_size_and_head(files, path)[0])
            state, mark = _examine_snapshot(directory, name, files)
            snapshot = snapshot._replace(state=state, mark=mark)
        found.append(snapshot)
    return found


def _examine_snapshot(directory: str, name: str, files: Files) -> tuple[FileState, SnapshotMark | None]:
    """Return a snapshot's state and, if it is valid, its mark. Raises `DataFileError` if it is corrupt."""
    if name.endswith((snapshots.OWN, snapshots.INSTALLED)):
        return FileState.UNFINISHED, None
    if name.endswith(snapshots.DAMAGED):
        return FileState.QUARANTINED, None
    try:
        mark, descriptor = snapshots.open_verified(files, directory, name)
    except Malformed as error:
        raise DataFileError(
            os.path.join(directory, name),
            f"is damaged ({error})",
            "the next start falls back to the previous snapshot; check the disk",
        ) from error
    files.close(descriptor)
    return FileState.VALID, mark


class _SpanReplay(Replay):
    """A `Replay` that records `spans`: each segment's lowest index, highest index and end offset."""

    def __init__(self, instance: str) -> None:
        super().__init__(instance)
        self.spans: dict[int, tuple[int, int, int]] = {}

    def feed(self, path: str, number: int, data: bytes, *, is_last: bool) -> None:
        try:
            super().feed(path, number, data, is_last=is_last)
        finally:
            if self.number == number:
                first, last, _ = self.spans.get(number, (0, 0, 0))
                self.spans[number] = first, last, self.end

    def _apply_entry(self, path: str, offset: int, entry: Entry) -> None:
        first, last, end = self.spans.get(self.number, (entry.index, 0, 0))
        self.spans[self.number] = min(first, entry.index), max(last, entry.index), end
        super()._apply_entry(path, offset, entry)


def _read_log(
    log: _SpanReplay, directory: str, must_exist: bool, files: Files, faults: list[DataFileError]
) -> list[SegmentInfo]:
    """Replay the segments in `directory` into `log`, up to the first gap or damage; describe all segments."""
    names: list[str] = []
    with _collecting(directory, faults), contextlib.suppress(FileNotFoundError):
        names = files.names(directory)
    numbers = list(filter(None, map(segment_number, names)))
    before = len(faults)
    with _collecting(directory, faults):
        segment_numbers(directory, names)
    with _collecting(directory, faults):
        contiguous = [number for offset, number in enumerate(numbers) if number == numbers[0] + offset]
        replay_segments(
            log,
            directory,
            contiguous,
            lambda number: read_segment(files, segment_path(directory, number)),
            must_exist=must_exist,
        )
    broken = [fault.path for fault in faults[before:]]
    found = []
    for number in numbers:
        first, last, end = log.spans.get(number, (0, 0, 0))
        segment = SegmentInfo(segment_name(number), FileState.DAMAGED, 0, end, first, last)
        path = segment_path(directory, number)
        # A broken segment's error has already been recorded.
        with _collecting(path, [] if path in broken else faults):
            size, head = _size_and_head(files, path)
            segment = segment._replace(size=size)
            if path not in broken:
                torn = log.cut_bytes if number == log.number else 0
                if end:
                    state = FileState.TORN if torn else FileState.VALID
                else:
                    state = FileState.UNREAD if any(head) else FileState.PREALLOCATED
                segment = segment._replace(state=state, torn=torn)
        found.append(segment)
    return found


def _newest_members(path: str, log: Replay, marks: Sequence[SnapshotMark], committed: int) -> Members | None:
    """Return the configuration that startup would use, from the log or the newest snapshot."""
    known = [(entry.index, entry.body) for entry in log.entries if entry.kind == CONFIGURATION]
    known += [(mark.configuration_index, mark.configuration) for mark in marks[:1]]
    if not known:
        return None
    index, body = max(known)
    try:
        value = configuration.decode(body)
    except Malformed as error:
        raise DataFileError(os.path.join(path, "log"), f"entry {index}: {error}", REJOIN_HINT) from error
    return Members(index, value, True if index <= committed else None)


def _size_and_head(files: Files, path: str) -> tuple[int, bytes]:
    """Return a file's size and first sector. Raises `OSError`."""
    descriptor = files.open(path, os.O_RDONLY)
    try:
        return files.size(descriptor), read_range(files, descriptor, 0, SECTOR)
    finally:
        files.close(descriptor)
