"""Recovery from deleted snapshots and transient disk faults."""

from __future__ import annotations

import errno
import os
import queue
from types import SimpleNamespace

import pytest
from support.in_memory.snapshotting import by_role, index_of, three, write

from raftctl.cli.data.recover import first_position, read_survivor, write_data
from raftctl.kv.state_machine import Store
from raftctl.raft.messages import COMMAND, Entry, HardState, Position, SnapshotMark, Write
from raftctl.server.snapshotter import SnapshotSaved, Snapshotter
from raftctl.server.startup import open_data
from raftctl.storage import snapshots as snapshot_files
from raftctl.storage import wal as wal_module
from raftctl.storage.datadir import DirectoryIdentity, open_directory
from raftctl.storage.disk_io import Files
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import DiskError, DiskFull

NOW_S = 1_800_000_000


@pytest.mark.slow
def test_lost_snapshot_is_retaken_once_there_is_space():
    world = three(log_bytes=1 << 20)
    leader, _, _ = by_role(world)
    write(world, leader, 3)
    leader.has_room = False
    leader.replica.call(world.instant, lambda node, now: node.applier.snapshots.lost())
    leader.tick()
    world.run(1000)
    assert index_of(leader) == 0
    leader.has_room = True
    write(world, leader, 3)
    world.run(60_000)
    assert index_of(leader) > 3


def test_restoring_a_backup_twice_repeats_no_fencing_token():
    # The cluster was restored once on a host whose clock was two days ahead; its backup is restored twice.
    backup = first_position(Position(5, 500), NOW_S + 2 * 86_400)
    first = first_position(backup, NOW_S)
    second = first_position(backup, NOW_S + 3600)
    assert second.term > first.term and second.index > first.index


def mark_of(index, size=3):
    return SnapshotMark(Position(1, index), 1, b"", size)


def save_snapshot(snapshots, index):
    draft = snapshots.begin(mark_of(index))
    draft.write(b"abc")
    draft.finish()


def delete_snapshots(directory):
    """Do what an operator with a full disk might: `rm snapshots/*`."""
    for path in (directory / "snapshots").iterdir():
        path.unlink()


def test_deleted_snapshots_release_their_space(tmp_path):
    snapshots = Snapshots.open(str(tmp_path / "snapshots"))
    save_snapshot(snapshots, 5)
    save_snapshot(snapshots, 9)
    delete_snapshots(tmp_path)
    snapshots.drop_missing()
    opened = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
    names = [os.readlink(link) for link in opened if os.path.islink(link)]
    held = [name for name in names if str(tmp_path) in name and "deleted" in name]
    snapshots.close()
    assert not held


def test_snapshot_pruned_during_the_check_is_not_reported_missing(tmp_path, monkeypatch):
    snapshots = Snapshots.open(str(tmp_path / "snapshots"))
    save_snapshot(snapshots, 5)
    save_snapshot(snapshots, 9)

    def exists_after_concurrent_snapshot(*arguments):
        monkeypatch.undo()
        save_snapshot(snapshots, 12)
        return snapshot_files.file_exists(*arguments)

    monkeypatch.setattr(snapshot_files, "file_exists", exists_after_concurrent_snapshot)
    assert snapshots.drop_missing() == ""
    assert snapshots.marks == (mark_of(12), mark_of(9))
    snapshots.close()


@pytest.mark.slow
def test_follower_gets_a_new_snapshot_if_one_is_deleted_mid_transfer():
    world = three()
    world.chunk_bytes = 3
    leader, lagging, _ = by_role(world)
    lagging.kill()
    write(world, leader, 40)
    lagging.start()
    lagging.tick()
    for _ in range(400):
        world.run(1)
        if any("-> receives " in line for line in lagging.decisions):
            break
    assert lagging.store.digest() != leader.store.digest()
    leader.snapshots.clear()  # `rm snapshots/*`
    write(world, leader, 3)  # make the next snapshot differ
    leader.replica.call(world.instant, lambda node, now: node.applier.snapshots.lost())
    leader.tick()
    world.run(60_000)
    assert lagging.store.digest() == leader.store.digest()


def test_startup_fails_if_deleted_snapshots_could_not_be_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 4096)
    snapshots = Snapshots.open(str(tmp_path / "snapshots"))
    wal, _ = Wal.open(str(tmp_path / "log"), "n1", snapshots=snapshots)
    for index in range(1, 12):
        wal.append(Write(index, HardState(1), (Entry(1, index, COMMAND, b"x" * 1000),)))
    save_snapshot(snapshots, 5)
    save_snapshot(snapshots, 9)
    wal.append(Write(12, None, (), drop_upto=5))
    wal.maintain()
    delete_snapshots(tmp_path)
    assert snapshots.drop_missing()
    with monkeypatch.context() as full:
        full.setattr(snapshot_files, "make_file", lambda *_: (_ for _ in ()).throw(DiskFull("no space")))
        with pytest.raises(DiskFull):
            snapshots.begin(mark_of(11))
    wal.close()
    snapshots.close()
    snapshots = Snapshots.open(str(tmp_path / "snapshots"))
    with pytest.raises(DiskError, match="no valid snapshot"):
        Wal.open(str(tmp_path / "log"), "n1", must_exist=True, snapshots=snapshots)
    snapshots.close()


class Flaky(Files):
    """Real files. While `fails` is set, reading a snapshot fails with EIO."""

    fails = False

    def read(self, descriptor, size, offset):
        if self.fails and "/snapshots/" in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return os.pread(descriptor, size, offset)


def test_snapshot_is_reinstated_after_a_transient_read_error(tmp_path):
    files = Flaky()
    snapshots = Snapshots.open(str(tmp_path / "snapshots"), files)
    save_snapshot(snapshots, 9)  # as after `restore`, `recover` or a snapshot transfer
    wal, _ = Wal.open(str(tmp_path / "log"), "n1", files, snapshots=snapshots)
    wal.append(Write(1, HardState(1), (), b"", base=Position(1, 9)))
    wal.append(Write(2, None, (Entry(1, 10, COMMAND, b"acknowledged"),)))
    wal.close()
    snapshots.close()
    files.fails = True
    snapshots = Snapshots.open(str(tmp_path / "snapshots"), files)
    with pytest.raises(DiskError, match="no valid snapshot"):
        Wal.open(str(tmp_path / "log"), "n1", files, must_exist=True, snapshots=snapshots)
    snapshots.close()
    files.fails = False  # the fault clears after a power cycle
    snapshots = Snapshots.open(str(tmp_path / "snapshots"), files)
    wal, found = Wal.open(str(tmp_path / "log"), "n1", files, must_exist=True, snapshots=snapshots)
    assert found.entries[-1].body == b"acknowledged"
    wal.close()
    snapshots.close()


def test_deleting_an_unfinished_snapshot_is_not_fatal(tmp_path):
    """`rm snapshots/*` deletes the draft too, and the in-memory store may be the only copy left."""
    snapshots = Snapshots.open(str(tmp_path / "snapshots"))
    results = queue.SimpleQueue()
    snapshotter = Snapshotter(snapshots, results.put, results.put)

    class Slow:
        def slices(self):
            yield b"ab"
            delete_snapshots(tmp_path)
            yield b"c"

    snapshotter.start()
    snapshotter.take(mark_of(9), Slow())
    result = results.get(timeout=5)
    snapshotter.stop(5)
    assert result == SnapshotSaved(None)


def test_recover_works_after_a_transient_read_error_at_startup(tmp_path):
    node = SimpleNamespace(
        address="tcp://h1:8089",
        data_dir=str(tmp_path / "data"),
        heartbeat_ns=1,
        election_min_ns=10,
        election_max_ns=20,
    )
    open_directory(node.data_dir, new_instance=lambda: "n1").close()
    write_data(node, DirectoryIdentity("", "n1", 1, "", 0, 0), Store(), Position(3, 9), NOW_S)
    directory = open_directory(node.data_dir, new_instance=lambda: "n2")
    directory.close()
    files = Flaky()
    files.fails = True
    with pytest.raises(DiskError, match="no valid snapshot"):
        open_data(directory, files)  # startup while the disk is unreadable
    assert read_survivor(node, directory.identity).last.index > 9
