"""A scripted workload for crash tests, from a node's first write through several snapshots.

`Workload.run` continues until the disk fails. `Workload.check` compares the recovered state with the
acknowledged one.
"""

from __future__ import annotations

from raftctl.raft.messages import COMMAND, ORIGIN, Chunk, Entry, HardState, Position, SnapshotMark, Write
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import DiskFull

DATA = "/var/data"
SEGMENT = 2048


def entry(index, term=1, size=260):
    return Entry(term, index, COMMAND, bytes([(index * 7 + term) % 251 + 1]) * size)


def mark(index, term, size):
    return SnapshotMark(Position(term, index), 1, b"configuration %d" % index, size)


def body(found):
    return bytes([found.position.index % 251 + 1]) * found.size


def entries(first, last, term, size=260):
    return tuple(entry(index, term, size) for index in range(first, last + 1))


def opened(disk, must_exist=False):
    snapshots = Snapshots.open(DATA + "/snapshots", disk)
    wal, found = Wal.open(DATA + "/log", "n1", disk, must_exist=must_exist, snapshots=snapshots)
    return wal, snapshots, found


class Model:
    """The expected state of the log. Entries through index `dropped` may have been compacted."""

    def __init__(self):
        self.hard = HardState()
        self.seen_peers = b""
        self.base = ORIGIN
        self.entries = []
        self.dropped = 0
        self.committed = 0

    def copy(self):
        other = Model()
        other.__dict__.update(self.__dict__, entries=list(self.entries))
        return other

    def apply(self, write):
        self.hard = write.hard_state or self.hard
        self.seen_peers = self.seen_peers if write.seen_peers is None else write.seen_peers
        self.committed = write.committed or self.committed
        if write.base:
            self.base = write.base
            self.entries = []
        for each in write.entries:
            del self.entries[each.index - self.base.index - 1 :]
            self.entries.append(each)
        self.dropped = max(self.dropped, write.drop_upto)

    def matches(self, found):
        """Return True if `found` equals this state, allowing for compaction."""
        if (found.hard_state, found.seen_peers, found.committed) != (
            self.hard,
            self.seen_peers,
            self.committed,
        ):
            return False
        gone = found.base.index - self.base.index
        positions = [self.base, *(each.position for each in self.entries)]
        return (
            0 <= gone < len(positions)
            and found.base == positions[gone]
            and (not gone or found.base.index <= self.dropped)
            and list(found.entries) == self.entries[gone:]
        )


class Workload:
    """`acknowledged` and `in_flight` model the log without and with the write that may be interrupted."""

    def __init__(self, disk):
        self.disk = disk
        self.finished = False
        self.acknowledged = self.in_flight = Model()
        self.marks = []  # durable, newest first
        self.pending = None  # a snapshot that may have become durable
        self.refused = 0  # snapshots rejected for lack of space
        self.full_seen = 0

    def begin(self):
        self.wal, self.snapshots, _ = opened(self.disk)

    def write(self, **fields):
        """Append a write. `between` lists the partial states that a large write passes through."""
        one = Write(1, fields.pop("hard", None), fields.pop("entries", ()), **fields)
        self.between = []
        self.in_flight = self.acknowledged.copy()
        for count in range(1, len(one.entries)):
            part = self.acknowledged.copy()
            part.apply(one._replace(entries=one.entries[:count]))
            self.between.append(part)
        self.in_flight.apply(one)
        if one.chunk and one.chunk.is_last:
            self.pending = one.chunk.mark
        accepted = self.wal.append(one)
        self._durable(self.pending)
        self.acknowledged = self.in_flight
        self.wal.maintain()
        self.full_seen += bool(self.wal.full)
        return accepted

    def _durable(self, found):
        if found:
            self.marks = sorted([found, *self.marks], key=lambda one: -one.position.index)[:2]
        self.pending = None

    def take_snapshot(self, found):
        self.pending = found
        try:
            writer = self.snapshots.begin(found)
        except DiskFull:
            self.refused += 1
            self.pending = None
            return
        for offset in range(0, found.size, 400):
            writer.write(body(found)[offset : offset + 400])
        writer.finish()
        self._durable(found)

    def install(self, found, size, **last):
        while not self.write(chunk=Chunk(found, 0, b"")):
            self.refused += 1
        for offset in range(0, found.size, size):
            chunk = Chunk(found, offset, body(found)[offset : offset + size])
            self.write(chunk=chunk, **(last if chunk.is_last else {}))

    def run(self):
        self.begin()
        self.write(hard=HardState(1, "n1", 5), entries=entries(1, 2, 1), seen_peers=b"one")
        self.write(entries=entries(3, 4, 1))
        self.write(hard=HardState(2, "n2", 5), committed=3)
        self.write(entries=entries(5, 7, 2))  # starts a segment
        self.take_snapshot(mark(4, 1, 1000))
        self.write(entries=entries(6, 9, 3), seen_peers=b"two")  # overwrites across a segment boundary
        self.take_snapshot(mark(7, 3, 900))
        self.write(entries=entries(10, 11, 3), drop_upto=4)
        self.write(entries=entries(12, 24, 3), committed=10)  # larger than two segments
        self.write(entries=(entry(20, 4),), drop_upto=4)  # overwrites an earlier segment
        self.take_snapshot(mark(19, 3, 10))
        self.write(hard=HardState(5, None, 6), drop_upto=7)
        self.write(committed=19)
        self.install(mark(60, 5, 1100), 500, base=Position(5, 60), entries=entries(61, 62, 5))
        self.write(entries=entries(63, 64, 5), drop_upto=19)
        self.take_snapshot(mark(63, 5, 0))
        self.write(entries=entries(65, 66, 5), seen_peers=b"", drop_upto=60)
        self.write(hard=HardState(6, "n3", 6), entries=entries(66, 70, 6))
        self.finished = True

    def check(self, disk):
        """Assert that recovery finds everything acknowledged. Return (wal, snapshots, recovered state)."""
        wal, snapshots, found = opened(disk)
        states = [self.acknowledged, *getattr(self, "between", ()), self.in_flight]
        assert any(state.matches(found) for state in states), (found, self.acknowledged.__dict__)
        self._check_marks(snapshots)
        return wal, snapshots, found

    def _check_marks(self, snapshots):
        kept = list(snapshots.marks)
        with_pending = sorted(
            self.marks + [self.pending] if self.pending else self.marks, key=lambda one: -one.position.index
        )[:2]
        assert kept in (self.marks, with_pending), (kept, self.marks, self.pending)
        assert not snapshots.warnings
        for one in kept:
            assert snapshots.read(one, 0, one.size + 1) == body(one)
