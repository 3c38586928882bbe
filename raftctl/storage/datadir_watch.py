"""Periodically checks that a running node's files still exist, and retries a full disk.

Writes to a deleted file keep succeeding, so without this check only the next start would notice. If the log
or the lock is gone, the node exits. A deleted `instance` or snapshot is rewritten from memory instead:
the next start would refuse the directory without it, so exiting would lose the data.
"""

from __future__ import annotations

import logging
from typing import Callable

from raftctl.storage.datadir import Directory
from raftctl.storage.disk_io import SYSTEM, DataFileError, disk_fault, file_exists, removed_error
from raftctl.storage.incidents import Incidents
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import free_bytes, reason

_log = logging.getLogger(__name__)

PERIOD_S = 1.0


class DiskWatch:
    """The periodic check. The disk thread calls `check`; any thread may use the attributes."""

    def __init__(
        self, directory: Directory, wal: Wal, snapshots: Snapshots, take_snapshot: Callable[[], None]
    ) -> None:
        """`take_snapshot` requests a snapshot of the in-memory store and must not block."""
        self._directory = directory
        self._wal = wal
        self._snapshots = snapshots
        self._take_snapshot = take_snapshot
        self._last_warning = ""
        # Space available to this user in the data directory, or None if unknown.
        self.free_bytes: int | None = None
        self.incidents = Incidents(directory.path)

    def check(self) -> None:
        """Run one check, at the cost of a stat(2) per segment and two small reads.

        Raises `DataFileError` if the log or the lock is gone, and `DiskError` if the disk fails.
        """
        directory = self._directory
        self._wal.maintain()  # preallocates the next segment once a full disk has space again
        self.free_bytes = free_bytes(directory.path)
        try:
            # Compare inodes only for open segments: some file systems renumber closed files.
            lost = [path for path, opened in self._wal.segments() if not file_exists(SYSTEM, path, opened)]
            is_locked = directory.is_locked
            if lost:
                raise removed_error(lost[0])
            self._restore_identity()
            if not is_locked:
                raise DataFileError(
                    directory.lock_path,
                    "was removed or replaced; exiting because a second raftctl could now open the directory",
                    "restart the node",
                )
            snapshot = self._snapshots.drop_missing()
        except OSError as error:
            # The files may be intact. If the disk is broken, the next write stops the node.
            self._warn(str(disk_fault(directory.path, "checking its files", error)))
            return
        if snapshot:
            self._take_snapshot()
            _log.warning("%s was deleted; taking a new snapshot", snapshot)
        try:
            self.incidents.refresh()
        except OSError as error:
            self._warn(f"cannot read {error.filename or directory.path}: {reason(error)}")

    def _restore_identity(self) -> None:
        try:
            if self._directory.restore_identity():
                _log.warning("%s was deleted or modified; restored it", self._directory.identity_path)
        except RaftctlError as error:
            self._warn(f"{error}; do not restart the node until that file is restored")

    def _warn(self, message: str) -> None:
        if message != self._last_warning:
            _log.warning("%s", message)
        self._last_warning = message
