"""The data directory, its `lock` file, and its identity in the `instance` file (P7).

`instance` is JSON holding the cluster ID, the instance ID and the last incarnation number. It is checksummed
because corruption there could not be detected any other way.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shlex
import stat
import threading
import time
import zlib
from collections.abc import Iterator
from typing import Callable, NamedTuple

from raftctl.config.permissions import is_foreign, reclaim_command
from raftctl.raft.messages import INCARNATION, is_id
from raftctl.storage import side_files
from raftctl.storage.disk_io import (
    SYSTEM,
    DataFileError,
    Files,
    disk_fault,
    file_exists,
    guarded,
    guarded_path,
    read_file,
)
from raftctl.storage.replacement import finish_replacement, remove_content
from raftctl.storage.side_files import read_join_target
from raftctl.util.errors import (
    REJOIN_HINT,
    SEE_DATA_DIRECTORY,
    DiskError,
    DiskFull,
    Malformed,
    NotAllowed,
    UsageError,
)
from raftctl.util.fs import open_regular
from raftctl.version import FORMAT_LEVEL

_DATA = ("log", "snapshots")
IDENTITY_FILE = "instance"
LOCK_FILE = "lock"
JOURNAL_FILE = "resources.json"
# The journal contains the arguments of two scripts, each limited by `execve`.
_JOURNAL_LIMIT = 128 << 10
_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_LOCK_RETRY_S = 0.05
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
# Format 1 had no checksum and was never released.
FORMAT = 2


class DirectoryIdentity(NamedTuple):
    """The contents of `instance`.

    `incarnation` through `lock_inode` describe the last start (P4). `level` is the format level needed to
    read the data.
    """

    cluster_id: str
    instance: str
    incarnation: int
    boot_id: str
    lock_device: int
    lock_inode: int
    level: int = 1


_FIELDS = dict(zip((*DirectoryIdentity._fields, "removed"), (str, str, int, str, int, int, int, bool)))


class UnknownIdentityFormat(Exception):
    """The file has an unsupported format version, which is the exception's argument."""


class DirectoryInUse(NotAllowed):
    """Another process holds the directory's lock. `problem` is the message without the hint."""

    def __init__(self, problem: str, hint: str) -> None:
        super().__init__(f"{problem}; {hint}")
        self.problem = problem


class DirectoryHasCluster(UsageError):
    """A directory that must be new already belongs to a cluster."""


class Directory:
    """An open data directory, locked until `close` or process exit."""

    def __init__(
        self,
        path: str,
        lock: int,
        identity: DirectoryIdentity,
        files: Files,
        before: DirectoryIdentity,
        journal: str | None,
    ) -> None:
        """`before` is the identity at the previous start; on a first start only its instance is set.

        `journal` is what `read_journal` returned at this start.
        """
        self.path = path
        self.identity = identity
        self.journal = journal
        self._lock = lock
        self._files = files
        self._before = before
        # The node loop writes `instance` and the disk thread restores it.
        self._writing = threading.Lock()
        self._is_being_removed = False

    @property
    def lock_path(self) -> str:
        return os.path.join(self.path, LOCK_FILE)

    @property
    def identity_path(self) -> str:
        return os.path.join(self.path, IDENTITY_FILE)

    @property
    def log_path(self) -> str:
        return os.path.join(self.path, "log")

    @property
    def snapshots_path(self) -> str:
        return os.path.join(self.path, "snapshots")

    @property
    def same_lock(self) -> bool:
        """True if the previous process ran in this directory. False if the directory was copied since."""
        return _has_same_lock(self._before, self.identity)

    @property
    def is_renumbered(self) -> bool:
        """True if only the lock's device number has changed, and in a reboot, which can renumber disks."""
        return self._before.lock_inode == self.identity.lock_inode and not (self.same_lock or self.same_boot)

    @property
    def same_boot(self) -> bool:
        """True if the previous process started during the current boot."""
        return self._before.boot_id == self.identity.boot_id

    @property
    def is_locked(self) -> bool:
        """True if `lock` is still the file that this process locked. Raises `OSError`."""
        return file_exists(self._files, self.lock_path, self._lock)

    def adopt_cluster(self, cluster_id: str) -> None:
        """Durably record the id of the cluster that this node joins. Call once, from the node loop."""
        with self._writing:
            self.identity = self.identity._replace(cluster_id=cluster_id)
            _write_identity(self._files, self.path, self.identity)

    def adopt_level(self, level: int) -> bool:
        """Durably raise the format level. Return False if the disk is full. Node loop only."""
        with self._writing:
            if level > self.identity.level:
                identity = self.identity._replace(level=level)
                try:
                    _write_identity(self._files, self.path, identity)
                except DiskFull:
                    return False  # a full disk must not stop a running node
                self.identity = identity
            return True

    def restore_identity(self) -> bool:
        """Rewrite `instance` and return True if it is missing or modified. Disk thread only.

        Does nothing if `lock` was replaced, since `instance` may then belong to another process. Raises
        `RaftctlError` if the write fails.
        """
        with self._writing:
            with guarded(self.lock_path, "checking the lock"):
                is_lock_replaced = not self.is_locked and file_exists(self._files, self.lock_path)
            # Compare contents, because an overwritten file keeps its inode.
            expected = encode_identity(self.identity)
            found = b""
            with guarded(self.identity_path, "reading"), contextlib.suppress(FileNotFoundError):
                found = read_file(self._files, self.identity_path, len(expected) + 1)
            if self._is_being_removed or is_lock_replaced or found == expected:
                return False
            _write_identity(self._files, self.path, self.identity)
            return True

    def remove_data(self) -> None:
        """Delete all data. The next open completes an interrupted removal and creates a new instance.

        `instance` is durably marked as removed first and deleted last, so a log without `instance` always
        indicates damage.
        """
        with self._writing:
            self._is_being_removed = True
            _write_identity(self._files, self.path, self.identity, removed=True)
            _remove_data(self._files, self.path)

    def close(self) -> None:
        self._files.close(self._lock)


def open_directory(
    path: str, *, deadline_s: float = 2.0, new_instance: Callable[[], str], files: Files = SYSTEM
) -> Directory:
    """Create the directory if needed, lock it within `deadline_s` seconds, and start a new incarnation.

    An empty directory gets the instance ID from its `join` file, or else `new_instance()`. Raises
    `NotAllowed` if another daemon holds the lock, `UsageError` if the path is unusable or /proc is missing,
    `DiskFull` if a retry may help, and `DiskError` otherwise.
    """
    path = os.path.abspath(path)
    lock = _open_lock(files, path)
    try:
        _take_lock(files, path, lock, deadline_s)
        journal = read_journal(path)
        identity, before = _start_incarnation(files, path, lock, new_instance)
    except BaseException:
        files.close(lock)
        raise
    return Directory(path, lock, identity, files, before, journal)


def switch_instance(
    directory: Directory, new_instance: Callable[[], str], files: Files = SYSTEM
) -> Directory:
    """Return `directory`, wiped and reopened if its `join` file names a different instance."""
    target = read_join_target(directory.path, files, in_cluster=bool(directory.identity.cluster_id))
    if target is None or target.instance == directory.identity.instance:
        return directory
    directory.remove_data()
    directory.close()
    return open_directory(directory.path, new_instance=new_instance, files=files)


class LastProcess(NamedTuple):
    """The last process that used a directory, and whether it has provably exited (P4).

    Holding the lock proves that only if the process started during this boot and in this same directory.
    Otherwise `why_unknown` explains which condition failed.
    """

    identity: DirectoryIdentity
    has_exited: bool
    why_unknown: str


@contextlib.contextmanager
def locked_directory(path: str, *, deadline_s: float, files: Files = SYSTEM) -> Iterator[LastProcess]:
    """Lock a directory without starting an incarnation or creating any file.

    Raises `NotAllowed` if another process holds the lock, `FileNotFoundError` if no node ever ran there, and
    `DiskError` if `instance` is unreadable.
    """
    path = os.path.abspath(path)
    name = os.path.join(path, LOCK_FILE)
    try:
        lock = files.open(name, os.O_RDWR)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        # A disk error may leave the file system read-only, and `after-stop` must still stop the resources.
        lock = files.open(name, os.O_RDONLY)
    try:
        _take_lock(files, path, lock, deadline_s)
        found = _read_identity(files, path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, "no instance", path)
        now = _with_current_boot(found, files, path, lock)
        why_unknown = ""
        if found.boot_id != now.boot_id:
            why_unknown = "it was started before this host was booted"
        elif not _has_same_lock(found, now):
            why_unknown = "it was started in the directory that this one was copied from"
        yield LastProcess(found, not why_unknown, why_unknown)
    finally:
        files.close(lock)


@contextlib.contextmanager
def locked_new_directory(path: str, *, deadline_s: float, files: Files = SYSTEM) -> Iterator[None]:
    """Lock a directory that holds no cluster data, creating it if needed, without starting an incarnation.

    Raises like `open_directory`, and `DirectoryHasCluster` if the directory belongs to a cluster.
    """
    path = os.path.abspath(path)
    lock = _open_lock(files, path)
    try:
        _take_lock(files, path, lock, deadline_s)
        found = _read_identity(files, path)
        if found is None:
            _prepare_empty(files, path)
        elif found.cluster_id:
            raise DirectoryHasCluster(
                f"{path} already belongs to cluster {found.cluster_id}; nothing was changed"
            )
        yield
    finally:
        files.close(lock)


def _open_lock(files: Files, path: str) -> int:
    """Open the `lock` file, creating it and the directory if needed."""
    _make_directories(files, path)
    lock_path = os.path.join(path, LOCK_FILE)
    with guarded_path(lock_path, "opening the lock"):
        return files.open(lock_path, os.O_RDWR | os.O_CREAT)


def read_journal(data_dir: str, *, of_any_user: bool = False) -> str | None:
    """Return the text of the resource journal, or None if there is none.

    Returns "" if it is unreadable, or if another user could have written it, since it names a script to run.
    Only a caller that runs nothing from it may pass `of_any_user`.
    """
    path = os.path.join(data_dir, JOURNAL_FILE)
    opener = open_regular if of_any_user else _open_trusted
    try:
        with open(path, encoding="ascii", errors="replace", opener=opener) as file:
            return file.read(_JOURNAL_LIMIT)
    except FileNotFoundError:
        return None
    except OSError:
        return ""


def _open_trusted(path: str, flags: int) -> int:
    """Open a regular file that only this user or root can have written; raise `OSError` for any other."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    file = os.fstat(descriptor)
    directory = os.stat(os.path.dirname(path))
    trusted = (0, os.geteuid())
    if (
        not stat.S_ISREG(file.st_mode)
        or file.st_uid not in trusted
        or directory.st_uid not in trusted
        or (file.st_mode | directory.st_mode) & _WRITABLE_BY_OTHERS
    ):
        os.close(descriptor)
        raise PermissionError(errno.EPERM, "writable by other users", path)
    return descriptor


def require_private(data_dir: str, user: int | None = None) -> None:
    """Raise `UsageError` if others can write `data_dir`, so that `read_journal` would distrust its journal.

    `user` is the daemon's uid. If it is None, only the mode is checked.
    """
    if not os.path.isdir(data_dir):
        return
    found = os.stat(data_dir)
    if found.st_mode & _WRITABLE_BY_OTHERS:
        problem = f"is writable by other users (mode {stat.S_IMODE(found.st_mode):04o})"
        fix = f"run: chmod go-w {shlex.quote(data_dir)}"
    elif user is not None and found.st_uid not in (0, user):
        problem = f"belongs to user {found.st_uid}"
        if is_foreign(data_dir):
            raise UsageError(
                f'{data_dir}: the directory {problem} and has other files; use another "dataDir"'
            )
        fix = (
            f"change its owner {SEE_DATA_DIRECTORY}"
            if user
            else f"run: {reclaim_command(os.path.realpath(data_dir))}"
        )
    else:
        return
    raise UsageError(f'{data_dir}: the data directory {problem}; use another "dataDir", or {fix}')


def _make_directories(files: Files, path: str) -> None:
    for directory in (*reversed(_parents(path)), path):
        if not files.is_directory(directory):
            with guarded_path(directory, "creating the directory"), contextlib.suppress(FileExistsError):
                # Parents may be shared with other users' services. The data directory itself can be
                # traversed, to reach the command socket, but not listed.
                files.make_directory(directory, 0o711 if directory == path else 0o755)


def _parents(path: str) -> list[str]:
    """Return the ancestors of `path`, nearest first."""
    parent = os.path.dirname(path)
    return [] if parent == path else [parent, *_parents(parent)]


def _take_lock(files: Files, path: str, lock: int, deadline_s: float) -> None:
    # After a quick restart, the previous process may still be exiting.
    end = time.monotonic() + deadline_s
    with guarded_path(path, "locking", retry_if_full=True):
        while not files.try_lock(lock):
            if time.monotonic() >= end:
                holder = files.read(lock, 32, 0).decode("ascii", "replace").strip() or "unknown"
                raise DirectoryInUse(
                    f"{path} is in use by another raftctl (pid {holder})",
                    'stop that process, or give this node its own "dataDir"',
                )
            time.sleep(_LOCK_RETRY_S)
        pid_line = f"{os.getpid()}\n".encode()
        # Write before truncating: on a full disk another process may take the freed block, and `after-stop`
        # must not fail.
        try:
            files.write(lock, pid_line, 0)
            files.truncate(lock, len(pid_line))
        except OSError as error:
            if error.errno != errno.EBADF:  # opened read-only
                raise


def _start_incarnation(
    files: Files, path: str, lock: int, new_instance: Callable[[], str]
) -> tuple[DirectoryIdentity, DirectoryIdentity]:
    before = _read_identity(files, path)
    if before is None:
        _prepare_empty(files, path)
        target = read_join_target(path, files)
        before = DirectoryIdentity("", target.instance if target else new_instance(), 0, "", 0, 0)
    problem = format_level_problem(path, before.level)
    if problem:
        raise DiskError(problem)
    identity = _with_current_boot(before, files, path, lock)._replace(incarnation=before.incarnation + 1)
    if before.boot_id == identity.boot_id and not _has_same_lock(before, identity):
        # This is a copy. Its journal belongs to the original, which may be the leader, and the copy's next
        # start would mistake it for its own.
        _remove_journal(files, path)
    _write_identity(files, path, identity)
    return identity, before


def _has_same_lock(one: DirectoryIdentity, other: DirectoryIdentity) -> bool:
    return (one.lock_device, one.lock_inode) == (other.lock_device, other.lock_inode)


def _remove_journal(files: Files, path: str) -> None:
    with guarded(path, "removing state files copied from another directory"):
        with contextlib.suppress(FileNotFoundError):
            files.unlink(os.path.join(path, JOURNAL_FILE))
        files.sync_directory(path)


def _with_current_boot(identity: DirectoryIdentity, files: Files, path: str, lock: int) -> DirectoryIdentity:
    """Return `identity` with the current boot id and the device and inode of `lock`."""
    with guarded(path, "checking the lock"):
        device, inode = files.device_and_inode(lock)
    try:
        with open(_BOOT_ID, encoding="ascii") as file:
            return identity._replace(boot_id=file.read().strip(), lock_device=device, lock_inode=inode)
    except OSError as error:
        raise UsageError(
            f"{_BOOT_ID}: {(error.strerror or str(error)).lower()}, so reboots cannot be "
            "detected; mount /proc, even in a container or chroot"
        ) from error


def _prepare_empty(files: Files, path: str) -> None:
    """Reject data without an `instance` file, then sync the ancestors to make the directory durable."""
    require_no_data(files, path)
    for directory in _parents(path):
        try:
            files.sync_directory(directory)
        except OSError as error:
            # The parent is unreadable or cannot be synced (squashfs, autofs). Either way, we created nothing
            # in it.
            if error.errno in (errno.EACCES, errno.EPERM, errno.EINVAL):
                return
            raise disk_fault(directory, "syncing the directory", error) from error


def require_no_data(files: Files, path: str) -> None:
    """Raise `DataFileError` if a directory without `instance` contains a log or snapshots.

    If `log` belongs to another program, as in /var, raises `UsageError` instead, so that the user is not told
    to move it.
    """
    with guarded(path, "checking for a log"):
        found = {
            name: files.names(os.path.join(path, name))
            for name in _DATA
            if files.is_directory(os.path.join(path, name))
        }
    # Segment names are numeric.
    foreign = next((name for name in found.get("log", ()) if not name[:1].isdigit()), None)
    if foreign:
        raise UsageError(f'{path}: log/{foreign} belongs to another program; use a dedicated "dataDir"')
    data = [name for name in _DATA if found.get(name)]
    if data:
        raise DataFileError(
            os.path.join(path, "instance"),
            f'is missing, but "{data[0]}" is not empty',
            f"restore it; or {REJOIN_HINT}",
        )


def _read_identity(files: Files, path: str) -> DirectoryIdentity | None:
    finish_replacement(files, path)
    found = read_identity(files, path)
    if found is None:
        return None
    identity, removed = found
    if removed:
        _remove_data(files, path)
        return None
    return identity


def read_identity(files: Files, path: str) -> tuple[DirectoryIdentity, bool] | None:
    """Return the identity in directory `path` and whether its data is being removed.

    Returns None if there is no `instance`. Raises `DataFileError` if it is corrupt.
    """
    try:
        return side_files.read(path, "instance", decode_identity, files, hint=REJOIN_HINT)
    except UnknownIdentityFormat as error:
        (number,) = error.args
        hint = "upgrade raftctl" if number > FORMAT else f"no release uses this format; {REJOIN_HINT}"
        why = f"unsupported format {number} (expected {FORMAT})"
        raise DataFileError(os.path.join(path, "instance"), why, hint) from error


def format_level_problem(subject: str, level: int) -> str:
    """Return why this build cannot read data at format `level`, or "" if it can.

    `subject` is the data directory or service to name in the message.
    """
    if level <= FORMAT_LEVEL:
        return ""
    return (
        f"{subject}: the cluster was upgraded to format level {level}, but this release supports only "
        f"{FORMAT_LEVEL}; install the release that the other members run"
    )


def _write_identity(files: Files, path: str, identity: DirectoryIdentity, *, removed: bool = False) -> None:
    name = os.path.join(path, "instance")
    with guarded_path(name, "writing", retry_if_full=True):
        files.write_atomic(name, encode_identity(identity, removed=removed))


def _remove_data(files: Files, path: str) -> None:
    with guarded(path, "removing its data"):
        for directory in (os.path.join(path, name) for name in _DATA):
            if files.is_directory(directory):
                remove_content(files, directory)
                files.sync_directory(directory)
        files.unlink(os.path.join(path, "instance"))
        files.sync_directory(path)


def encode_identity(identity: DirectoryIdentity, *, removed: bool = False) -> bytes:
    """Serialize `instance`. `removed` marks the data as being removed."""
    return _as_json({"format": FORMAT, **identity._asdict(), "removed": removed})


def decode_identity(raw: bytes) -> tuple[DirectoryIdentity, bool]:
    """Parse `instance` into the identity and the removed flag. Raises `Malformed` or `UnknownIdentityFormat`.

    The version is checked first, because a later format may compute the checksum differently.
    """
    try:
        found = json.loads(raw)
    except (ValueError, RecursionError) as error:
        raise Malformed(str(error)) from error
    if not isinstance(found, dict):
        raise Malformed("not a JSON object")
    number = found.get("format")
    if type(number) is int and number != FORMAT:
        raise UnknownIdentityFormat(number)
    found.pop("crc", None)
    if raw != _as_json(found):
        raise Malformed("checksum mismatch")
    invalid = [name for name, kind in _FIELDS.items() if type(found.get(name)) is not kind]
    if invalid:
        raise Malformed(f"{invalid[0]} is missing")
    identity = DirectoryIdentity(*(found[name] for name in DirectoryIdentity._fields))
    if not is_id(identity.instance) or identity.incarnation not in INCARNATION.values[1:]:
        raise Malformed("invalid instance or incarnation")
    if (identity.cluster_id and not is_id(identity.cluster_id)) or not identity.boot_id.isprintable():
        raise Malformed("invalid cluster ID or boot ID")
    return identity, found["removed"]


def _as_json(fields: dict[str, object]) -> bytes:
    bare = json.dumps(fields, indent=1).encode()
    return json.dumps({**fields, "crc": f"{zlib.crc32(bare):08x}"}, indent=1).encode() + b"\n"
