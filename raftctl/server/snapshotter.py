"""The thread that writes snapshots, reads snapshot chunks for followers, and computes store digests.

This keeps that work from delaying log writes or the node thread. Snapshots and digests are processed in
slices, with reads in between. As everywhere, a disk failure terminates the node (P3).
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Generator
from typing import Callable, NamedTuple

from raftctl.cluster.store.consistency import Digest
from raftctl.kv.snapshot_format import Image
from raftctl.raft.messages import Install, SnapshotMark
from raftctl.raft.snapshot_transfer import CHUNK_BYTES
from raftctl.storage.snapshots import DraftDeleted, Snapshots
from raftctl.util.errors import DiskFull

_log = logging.getLogger(__name__)


class SnapshotSaved(NamedTuple):
    """The snapshot `mark` is durable. `mark` is None if the disk was full or the file was deleted."""

    mark: SnapshotMark | None


class ChunkRead(NamedTuple):
    """A snapshot chunk that was read for `peer`. `data` is None if the snapshot no longer exists."""

    peer: str
    wanted: Install
    data: bytes | None


class Snapshotter:
    """Runs snapshot jobs, and passes `SnapshotSaved`, `Digest` and `ChunkRead` results to `post`.

    Call `take`, `digest` and `read` only in a tick. They never block.
    """

    def __init__(
        self,
        snapshots: Snapshots,
        post: Callable[[SnapshotSaved | Digest | ChunkRead], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._snapshots = snapshots
        self._post = post
        self._failed = failed
        # At most one snapshot, one digest and one read for each peer are pending at a time, so the
        # SimpleQueue needs no bound.
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        # The snapshot and the digest in progress. Each step processes one slice.
        self._in_progress: list[Generator[None, None, None]] = []
        self._thread = threading.Thread(target=self._run, name="snapshots", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def take(self, mark: SnapshotMark, image: Image) -> None:
        """Make a snapshot durable; `SnapshotSaved` must have been posted for the previous one."""
        self._jobs.put(lambda: self._in_progress.append(self._write(mark, image)))

    def digest(self, index: int, image: Image) -> None:
        """Compute the digest of the store as of entry `index`; the previous one must have been posted."""
        self._jobs.put(lambda: self._in_progress.append(self._compute(index, image)))

    def read(self, peer: str, wanted: Install) -> None:
        self._jobs.put(lambda: self._read(peer, wanted))

    def _run(self) -> None:
        try:
            while True:
                try:
                    job = self._jobs.get(block=not self._in_progress)
                except queue.Empty:
                    if next(self._in_progress[0], True):  # None: there are more slices
                        del self._in_progress[0]
                    continue
                if job is None:
                    break
                job()
            for each in self._in_progress:
                each.close()
            self._snapshots.close()
        except BaseException as error:  # noqa: BLE001 (any error here ends the process)
            self._failed(error)

    def _write(self, mark: SnapshotMark, image: Image) -> Generator[None, None, None]:
        try:
            draft = self._snapshots.begin(mark)
        except DiskFull as error:
            self._give_up(error)
            return
        try:
            for data in image.slices():
                draft.write(data)
                yield
        except GeneratorExit:
            draft.abandon()
            raise
        try:
            draft.finish()
        except DraftDeleted as error:  # the in-memory store is intact, and may be the only copy
            self._give_up(error)
            return
        self._post(SnapshotSaved(mark))

    def _give_up(self, error: Exception) -> None:
        _log.warning("the snapshot failed, so the log keeps growing: %s", error)
        self._post(SnapshotSaved(None))

    def _compute(self, index: int, image: Image) -> Generator[None, None, None]:
        digest = Digest(index, 0)
        for checksum in image.checksums():
            digest = digest._replace(checksum=checksum)
            yield
        self._post(digest)

    def _read(self, peer: str, wanted: Install) -> None:
        data = self._snapshots.read(wanted.mark, wanted.offset, CHUNK_BYTES)
        self._post(ChunkRead(peer, wanted, data))

    def stop(self, timeout_s: float) -> bool:
        """Abandon any unfinished snapshot and close; return False if that takes longer than `timeout_s`."""
        self._jobs.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()
