"""The periodic check for files deleted under a running node."""

from __future__ import annotations

import os
import shutil

import pytest

from raftctl.raft.messages import COMMAND, Entry, HardState, Position, SnapshotMark, Write
from raftctl.storage import datadir_watch
from raftctl.storage import wal as wal_module
from raftctl.storage.datadir import open_directory
from raftctl.storage.datadir_watch import DiskWatch
from raftctl.storage.disk_io import Files
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import DiskError, DiskFull


@pytest.fixture
def running(tmp_path, monkeypatch):
    """Yield (path, directory, wal, watch) for an open directory with several segments and a snapshot.

    `watch.requests` has one item per requested snapshot.
    """
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 4096)
    directory = open_directory(str(tmp_path / "data"), new_instance=lambda: "n1")
    directory.adopt_cluster("c1")
    wal, _ = Wal.open(directory.log_path, "n1")
    for index in range(1, 8):
        wal.append(Write(index, HardState(1), (Entry(1, index, COMMAND, b"x" * 1000),)))
        wal.maintain()
    snapshots = Snapshots.open(directory.snapshots_path)
    save_snapshot(snapshots)
    requests = []
    watch = DiskWatch(directory, wal, snapshots, lambda: requests.append(1))
    watch.requests = requests
    yield tmp_path / "data", directory, wal, watch
    wal.close()
    snapshots.close()
    directory.close()


def save_snapshot(snapshots):
    """Save a 3-byte snapshot at entry 5."""
    draft = snapshots.begin(SnapshotMark(Position(1, 5), 1, b"", 3))
    draft.write(b"abc")
    draft.finish()


def replace(path):
    """Replace the file with a copy, as `rsync` and `tar` do."""
    shutil.copy(path, f"{path}.copy")
    os.replace(f"{path}.copy", path)


def test_intact_directory_is_not_modified(running):
    path, _, _, watch = running
    before = os.stat(path / "instance").st_ino
    watch.check()
    assert os.stat(path / "instance").st_ino == before


@pytest.mark.parametrize(
    "tamper",
    [
        os.unlink,
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(path.read_bytes().replace(b"c1", b"c2")),
    ],
)
def test_p7_a_deleted_or_modified_instance_file_is_restored(running, tamper):
    path, _, _, watch = running
    content = (path / "instance").read_bytes()
    tamper(path / "instance")
    watch.check()
    assert (path / "instance").read_bytes() == content


@pytest.mark.parametrize("tamper", [os.unlink, replace])
@pytest.mark.parametrize("number", ["first", "open", "next"])
def test_p3_lost_segment_stops_the_node(running, tamper, number):
    path, _, _, watch = running
    names = sorted(os.listdir(path / "log"))
    name = names[{"first": 0, "open": -2, "next": -1}[number]]
    assert len(names) > 3
    tamper(path / "log" / name)
    if tamper is replace and number == "first":
        watch.check()  # some file systems renumber closed files
        return
    os.unlink(path / "instance")
    with pytest.raises(
        DiskError,
        match=f"{name}: was removed or replaced.*if the other members have a "
        "leader .*it may be the last copy",
    ):
        watch.check()
    assert not os.path.exists(path / "instance")


def test_p3_write_to_an_unlinked_segment_fails(running):
    path, _, wal, _ = running
    shutil.rmtree(path)
    with pytest.raises(DiskError, match="was removed or replaced"):
        wal.append(Write(8, HardState(2), ()))


def test_p7_lost_lock_stops_the_node_after_restoring_its_identity(running):
    """`rm dataDir/*` deletes everything except the subdirectories."""
    path, directory, _, watch = running
    for name in ("lock", "instance"):
        os.unlink(path / name)
    with pytest.raises(DiskError, match="lock: was removed"):
        watch.check()
    again = open_directory(str(path), new_instance=lambda: "n2")
    assert again.identity[:3] == ("c1", "n1", directory.identity.incarnation + 1)
    again.close()


def test_p7_instance_written_under_a_new_lock_is_not_overwritten(running):
    path, directory, _, watch = running
    os.unlink(path / "lock")
    other = open_directory(str(path), new_instance=lambda: "n2")
    with pytest.raises(DiskError, match="lock: was removed or replaced"):
        watch.check()
    assert f'"incarnation": {directory.identity.incarnation + 1}' in (path / "instance").read_text()
    other.close()


def test_p7_identity_is_not_restored_after_removal(running):
    path, directory, _, _ = running
    directory.remove_data()
    assert not directory.restore_identity() and not os.path.exists(path / "instance")


@pytest.mark.parametrize("tamper", [shutil.rmtree, lambda path: os.unlink(path / os.listdir(path)[0])])
def test_4_1_deleted_snapshot_is_requested_once_and_rewritten(running, tamper):
    """It may be the only copy of compacted entries, so a restart would fail without it."""
    path, _, _, watch = running
    (name,) = os.listdir(path / "snapshots")
    tamper(path / "snapshots")
    watch.check()
    watch.check()
    assert watch.requests == [1]
    save_snapshot(watch._snapshots)
    assert os.listdir(path / "snapshots") == [name]
    watch.check()
    assert watch.requests == [1]


def test_5_5_check_recovers_from_a_full_disk(running, monkeypatch):
    _, _, wal, watch = running

    def refuse(*_):
        raise DiskFull("no space left on device")

    with monkeypatch.context() as full:
        full.setattr(wal_module, "make_file", refuse)
        for index in range(8, 14):
            wal.append(Write(index, None, (Entry(1, index, COMMAND, b"x" * 1000),)))
            wal.maintain()
            if wal.full:
                break
    assert wal.full and wal.space_left is not None
    watch.check()
    assert not wal.full and wal.space_left is None


class Forbidden(Files):
    """Fails every stat(2) with EACCES."""

    def device_and_inode(self, path_or_descriptor):
        raise PermissionError(13, "Permission denied")


def test_stat_failure_is_logged_once_and_is_not_fatal(running, monkeypatch, caplog):
    path, _, _, watch = running
    os.unlink(path / "instance")
    monkeypatch.setattr(datadir_watch, "SYSTEM", Forbidden())
    watch.check()
    watch.check()
    assert len(caplog.records) == 1


def test_failed_restore_of_the_instance_file_is_retried(running):
    path, _, _, watch = running
    os.unlink(path / "instance")
    os.mkdir(path / "instance.new")
    watch.check()
    assert not os.path.exists(path / "instance")
    os.rmdir(path / "instance.new")
    watch.check()
    assert os.path.exists(path / "instance")
