"""The counterpart of `server/snapshotter.py`, and triggers that fire when a snapshot chunk is written."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Callable

from support.fakes.disk import Died

from raftctl.cluster.store.consistency import Digest
from raftctl.kv.snapshot_format import Image
from raftctl.raft.messages import Install, SnapshotMark
from raftctl.util.errors import DiskError, DiskFull

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process

MS = 1_000_000


class Snapshotter:
    """Writes and reads the snapshots of one process. Each step is a separate event and takes one sync."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._draft: Any = None
        self._mark: SnapshotMark | None = None
        self._slices: Iterator[bytes] = iter(())

    def take(self, mark: SnapshotMark, image: Image) -> None:
        self._mark = mark
        self._slices = image.slices()
        self._later(self._begin)

    def _later(self, step: Callable[[], None]) -> None:
        host = self._process.host
        host.world.after(host.disk_span(), self._do, step)

    def _do(self, step: Callable[[], None]) -> None:
        host = self._process.host
        if host.process is not self._process:
            return
        if host.is_frozen or host.disk_hangs:
            host.world.after(10 * MS, self._do, step)
            return
        try:
            step()
        except DiskError as fault:
            self._draft = None  # the thread has died, so nothing more is written
            host.disk_failed(fault)

    def _begin(self) -> None:
        try:
            self._draft = self._process.snapshots.begin(self._mark)
        except DiskFull:
            self._process.post(("taken", None))
            return
        self._later(self._write_next)

    def _write_next(self) -> None:
        data = next(self._slices, None)
        if data is not None:
            self._draft.write(data)
            self._later(self._write_next)
            return
        self._draft.finish()
        self._draft = None
        self._process.post(("taken", self._mark))

    def interrupt(self, host: Host) -> None:
        """Write a random prefix of the remaining snapshot, as the process has been killed."""
        if self._draft is None or host.rng.chance(0.3):
            return
        host.disk.die_at = host.disk.count + host.rng.between(1, 7)
        with contextlib.suppress(Died, DiskError):
            for data in self._slices:
                self._draft.write(data)
            self._draft.finish()

    def digest(self, index: int, image: Image) -> None:
        checksum = list(image.checksums())[-1]
        self._later(lambda: self._process.post(("digested", Digest(index, checksum))))

    def read(self, peer: str, wanted: Install) -> None:
        self._later(lambda: self._read(peer, wanted))

    def _read(self, peer: str, wanted: Install) -> None:
        size = self._process.world.profile.chunk_bytes
        data = self._process.snapshots.read(wanted.mark, wanted.offset, size)
        self._process.post(("chunk_read", peer, wanted, data))


class ChunkTriggers:
    """Actions that fire after a given number of chunk writes on any host."""

    def __init__(self) -> None:
        self._waiting: list[list[Any]] = []

    def set(self, count: int, action: Callable[[Host], None]) -> None:
        self._waiting.append([count, action])

    def chunk(self, host: Host) -> None:
        """Count a chunk write on `host`."""
        for trigger in self._waiting:
            trigger[0] -= 1
        fired = [trigger for trigger in self._waiting if trigger[0] <= 0]
        self._waiting = [trigger for trigger in self._waiting if trigger[0] > 0]
        for _, action in fired:
            # Defer the action, since it may kill the process whose tick is running.
            host.world.after(0, action, host)
