"""Snapshots are written in slices with chunk reads in between, and disk failures are reported."""

from __future__ import annotations

import queue
from unittest.mock import Mock

import pytest
from support.fakes.disk import FakeDisk, HungDisk

from raftctl.kv.command_format import encode_put
from raftctl.kv.state_machine import Store
from raftctl.raft.messages import Install, Position, SnapshotMark
from raftctl.raft.snapshot_transfer import CHUNK_BYTES
from raftctl.server.snapshotter import ChunkRead, SnapshotSaved, Snapshotter
from raftctl.server.startup import load_store
from raftctl.storage.snapshots import Draft, Snapshots
from raftctl.util.errors import DiskError, DiskFull

TIMEOUT_S = 10


def store_of(count, size=20_000):
    store = Store()
    for index in range(1, count + 1):
        store.apply(index, encode_put(b"k%d" % index, b"x" * size))
    return store


def mark_of(image, index=40):
    return SnapshotMark(Position(3, index), 1, b"configuration", image.size)


class World:
    def __init__(self, disk):
        self.disk = disk
        self.results = queue.Queue()
        self.snapshots = Snapshots.open("/snapshots", disk)
        self.snapshotter = Snapshotter(self.snapshots, self.results.put, self.results.put)
        self.snapshotter.start()

    def next_result(self):
        return self.results.get(timeout=TIMEOUT_S)

    def take(self, store, index=40):
        mark = mark_of(store.image(), index)
        self.snapshotter.take(mark, store.image())
        assert self.next_result() == SnapshotSaved(mark)
        return mark


@pytest.fixture
def world():
    world = World(FakeDisk())
    yield world
    assert world.snapshotter.stop(TIMEOUT_S)


def wanted(mark, offset):
    return Install(4, 1, 500, 1, mark, offset, b"")


def test_snapshot_is_readable_in_chunks_and_loaded_after_a_restart(world):
    store = store_of(20)
    mark = world.take(store)
    for offset in range(0, mark.size, CHUNK_BYTES):
        world.snapshotter.read("n2", wanted(mark, offset))
    parts = [world.next_result().data for _ in range(0, mark.size, CHUNK_BYTES)]
    assert b"".join(parts) == b"".join(store.image().slices()) and len(parts[0]) == CHUNK_BYTES
    again = Snapshots.open("/snapshots", world.disk.restarted())
    assert load_store(again).digest() == store.digest()


def test_pitfall_4_4_a_chunk_is_read_while_a_snapshot_is_being_written():
    disk = HungDisk()
    world = World(disk)
    # 12 MB, with syncs in between.
    small = store_of(1)
    large = store_of(600)
    mark = world.take(small)
    disk.hang()
    world.snapshotter.take(mark_of(large.image(), 41), large.image())
    assert disk.hung.wait(TIMEOUT_S)
    world.snapshotter.read("n2", wanted(mark, 0))
    disk.heal()
    assert [type(world.next_result()) for _ in range(2)] == [ChunkRead, SnapshotSaved]
    assert world.snapshotter.stop(TIMEOUT_S)


def test_missing_snapshot_reads_as_none(world):
    mark = mark_of(store_of(1).image())
    world.snapshotter.read("n2", wanted(mark, 0))
    assert world.next_result() == ChunkRead("n2", wanted(mark, 0), None)


def test_full_disk_fails_the_snapshot_and_changes_nothing(world, caplog):
    world.disk.is_full = True
    image = store_of(3).image()
    world.snapshotter.take(mark_of(image), image)
    assert world.next_result() == SnapshotSaved(None)
    assert world.snapshots.marks == () and "the log keeps growing" in caplog.text
    world.disk.is_full = False
    world.take(store_of(3))


def test_p3_disk_failure_is_reported_and_stops_the_thread():
    world = World(FakeDisk())
    world.disk.fail_at = world.disk.count + 3
    image = store_of(3).image()
    world.snapshotter.take(mark_of(image), image)
    assert isinstance(world.next_result(), DiskError)
    thread = world.snapshotter._thread
    thread.join(TIMEOUT_S)  # not `stop`, which would end the thread anyway
    assert not thread.is_alive() and world.results.empty()


def test_p3_disk_full_after_preallocation_is_a_failure(monkeypatch):
    error = DiskFull("/snapshots/1: no room")
    monkeypatch.setattr(Draft, "write", Mock(side_effect=error))
    world = World(FakeDisk())
    image = store_of(1).image()
    world.snapshotter.take(mark_of(image), image)
    assert world.next_result() is error


def test_stop_during_a_write_leaves_no_snapshot():
    disk = HungDisk()
    world = World(disk)
    disk.hang()
    large = store_of(600)
    world.snapshotter.take(mark_of(large.image()), large.image())
    assert disk.hung.wait(TIMEOUT_S)
    assert not world.snapshotter.stop(0.05)
    disk.heal()
    assert world.snapshotter.stop(TIMEOUT_S)
    assert Snapshots.open("/snapshots", disk.restarted()).marks == ()


def test_malformed_snapshot_is_rejected_by_name(world):
    mark = SnapshotMark(Position(3, 40), 1, b"configuration", 4)
    draft = world.snapshots.begin(mark)
    draft.write(b"\0\0\0\x01")
    draft.finish()
    with pytest.raises(DiskError, match=r"the snapshot 3:40: store snapshot ends .* move the data aside"):
        load_store(world.snapshots)
