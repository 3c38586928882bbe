"""Watches the file system of the data directory, like an optional `check` that is built in (P5.6).

An idle cluster writes nothing, so the log cannot reveal a full or read-only disk, although the service on the
same disk is failing. The probe writes nothing either. It runs in a thread, because a file system may hang.

Only a write reveals a disk that hangs. `WriteCheck` makes one every minute, but only for `status`: a backup
that freezes the file system must not move the resources.
"""

from __future__ import annotations

import errno
import os
from typing import Callable, Optional

from raftctl.config.schema import CHECK_INTERVAL_NS, FALL, RISE
from raftctl.failover.causes import Cause, Reason, describe
from raftctl.failover.checks.verdict import CheckStatus, Result, Verdict
from raftctl.failover.model import HealthChanged
from raftctl.ipc import DiskStalled
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Post
from raftctl.storage.datadir import IDENTITY_FILE, LOCK_FILE
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.fs import reason
from raftctl.util.quantities import SECOND

# File systems refuse writes before their count of free blocks reaches zero.
_FULL_BELOW_BYTES = 1 << 20
_WRITE_INTERVAL_NS = 60 * SECOND
# A write that takes this long counts as hung. With the interval, `status` reports a hung disk within 85 s.
_STALLED_AFTER_NS = 25 * SECOND

ProbeDisk = Callable[[Loop, str, Callable[[Optional[Cause]], None]], None]


def find_disk_problem(data_dir: str) -> Cause | None:
    """Return why the file system of `data_dir` cannot take writes, or None. May block indefinitely."""
    try:
        # After an error, recent ext4 does not set ST_RDONLY, but it refuses to open a file for writing.
        os.close(os.open(os.path.join(data_dir, IDENTITY_FILE), os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW))
        space = os.statvfs(data_dir)
    except OSError as error:
        # A file system that has shut down returns EIO. The node itself reports missing or inaccessible files.
        return Cause(Reason.DISK_READ_ONLY, data_dir) if error.errno in (errno.EROFS, errno.EIO) else None
    # The blocks reserved for root do not count, because most services run as another user. A total of zero
    # means that the file system has no such limit.
    lacks_blocks = space.f_blocks > 0 and space.f_bavail * space.f_frsize < _FULL_BELOW_BYTES
    lacks_inodes = space.f_files > 0 and space.f_favail == 0
    return Cause(Reason.DISK_FULL, data_dir) if lacks_blocks or lacks_inodes else None


def probe_disk(loop: Loop, data_dir: str, on_done: Callable[[Cause | None], None]) -> None:
    """Run `find_disk_problem` in a thread, then call `on_done` on the loop with its result."""
    loop.in_thread("disk probe", lambda: find_disk_problem(data_dir), on_done)


class DiskCheck:
    """Probes the disk with the default timing of a `check`. Runs on the event loop.

    Probes never overlap, so the verdict stands while one hangs. The Raft core handles a hung disk (P3.6).
    """

    def __init__(self, context: NodeContext, data_dir: str, probe: ProbeDisk, post: Post) -> None:
        self._loop = context.loop
        self._log = context.log
        self._data_dir = data_dir
        self._probe = probe
        self._post = post
        self._status = CheckStatus("", Verdict.PASSING)
        self._health = HealthChanged("disk", None, required=False)
        self._is_closed = False
        self._timer = self._loop.after(CHECK_INTERVAL_NS, self._run)

    def close(self) -> None:
        """Stop probing, because the supervisor is exiting."""
        self._is_closed = True
        self._timer.cancel()

    def _run(self) -> None:
        self._probe(self._loop, self._data_dir, self._record)

    def _record(self, found: Cause | None) -> None:
        if self._is_closed:
            return
        self._timer = self._loop.after(CHECK_INTERVAL_NS, self._run)
        self._status = self._status.after(Result(passed=found is None), fall=FALL, rise=RISE, unix_time=0.0)
        before = self._health
        problem = before.problem if self._status.is_changing else found
        self._health = before._replace(problem=problem, is_changing=self._status.is_changing)
        if problem != before.problem:
            self._log.warning("%s: %s", self._data_dir, describe(problem) if problem else "disk recovered")
        if self._health != before:
            self._post(self._health)


def sync_lock_file(data_dir: str) -> str:
    """Update and sync the timestamp of the lock file; return an error, or "". May block indefinitely.

    That takes no space, and leaves no file behind.
    """
    try:
        lock = os.open(os.path.join(data_dir, LOCK_FILE), os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
        try:
            os.utime(lock)
            os.fsync(lock)
        finally:
            os.close(lock)
    except OSError as error:
        # `DiskCheck` reports the first two, and the node the last.
        return "" if error.errno in (errno.ENOSPC, errno.EROFS, errno.ENOENT) else reason(error)
    return ""


class WriteCheck:
    """Reports a write that hangs or keeps failing. Runs on the event loop; writes never overlap.

    The write has a thread of its own, so that `DiskCheck` goes on while it hangs.
    """

    def __init__(self, context: NodeContext, data_dir: str) -> None:
        self._context = context
        self._data_dir = data_dir
        self._report = DiskStalled()
        self._error = ""
        self._is_closed = False
        self._deadline = Timer()
        self._timer = context.loop.after(_WRITE_INTERVAL_NS, self._begin)
        context.reports.add(DiskStalled, lambda: self._report)

    def close(self) -> None:
        """Stop writing, because the supervisor is exiting."""
        self._is_closed = True
        self._timer.cancel()
        self._deadline.cancel()

    def _begin(self) -> None:
        self._deadline = self._context.loop.after(_STALLED_AFTER_NS, lambda: self._publish(is_stalled=True))
        self._write()

    def _write(self) -> None:
        self._context.loop.in_thread("disk write", lambda: sync_lock_file(self._data_dir), self._finish)

    def _finish(self, error: str) -> None:
        if self._is_closed:
            return
        self._error = error
        if error:
            self._timer = self._context.loop.after(CHECK_INTERVAL_NS, self._write)
            return
        self._deadline.cancel()
        self._timer = self._context.loop.after(_WRITE_INTERVAL_NS, self._begin)
        if self._report.is_stalled:
            self._publish(is_stalled=False)

    def _publish(self, *, is_stalled: bool) -> None:
        outcome = (self._error or "no response") if is_stalled else "disk recovered"
        self._context.log.warning("%s: test write: %s", self._data_dir, outcome)
        self._report = DiskStalled(is_stalled)
        self._context.reports.send(DiskStalled)
