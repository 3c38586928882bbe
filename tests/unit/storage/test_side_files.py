"""Corruption and crash safety of the `join`, `peers` and `drained` files."""

from __future__ import annotations

import errno
import logging
import os
import random

import pytest
from support.fakes.disk import Died, FakeDisk

from raftctl.raft.messages import COMMAND, Entry, HardState, Write
from raftctl.storage import side_files
from raftctl.storage.datadir import open_directory, switch_instance
from raftctl.storage.disk_io import Files
from raftctl.storage.side_files import (
    DrainMarker,
    JoinTarget,
    read_join_target,
    read_peers,
    remove_join_target,
    write_join_target,
    write_peers,
)
from raftctl.storage.wal import Wal
from raftctl.util.errors import DiskError

DAMAGE = [
    b"",
    b"\0" * 100,
    b"\xff\xfe",
    b"[" * 100_000,
    b"x" * (side_files.LIMIT + 1),
    b"tcp://h1:8089\n",
    b"{}",
    b"[1]",
    b"tcp://h1\nn1\n",
    "a directory",
    "a fifo",
]


def put(path, content):
    if content == "a directory":
        path.mkdir()
    elif content == "a fifo":
        os.mkfifo(path)
    else:
        path.write_bytes(content)


@pytest.mark.parametrize("content", DAMAGE)
def test_damaged_join_file_is_fatal_only_outside_a_cluster(tmp_path, content, caplog):
    put(tmp_path / "join", content)
    with pytest.raises(DiskError, match=f"{tmp_path}/join: is damaged"):
        read_join_target(str(tmp_path))
    with caplog.at_level(logging.WARNING):
        assert read_join_target(str(tmp_path), in_cluster=True) is None
    assert f"{tmp_path}/join is damaged" in caplog.text


@pytest.mark.parametrize("content", DAMAGE)
def test_damaged_peers_are_ignored(tmp_path, content):
    put(tmp_path / "peers", content)
    assert read_peers(str(tmp_path)) == []


def test_files_round_trip_and_missing_ones_are_empty(tmp_path):
    assert read_join_target(str(tmp_path)) is None and read_peers(str(tmp_path)) == []
    target = JoinTarget("tcp://h1:8089", "n1")
    peers = [{"address": "tcp://h1:8089", "ip": ["::1"], "port": 8089}]
    write_join_target(str(tmp_path), target)
    write_peers(str(tmp_path), peers)
    assert read_join_target(str(tmp_path)) == target and read_peers(str(tmp_path)) == peers


@pytest.mark.parametrize("code", [errno.EMFILE, errno.EIO, errno.EACCES])
def test_read_error_is_never_ignored(tmp_path, code):
    class Refusing(Files):
        def open(self, path, flags, mode=0o600):
            raise OSError(code, os.strerror(code))

    for read in (read_peers, lambda path, files: read_join_target(path, files, in_cluster=True)):
        with pytest.raises(DiskError, match=f"{os.strerror(code).lower()} while reading"):
            read(str(tmp_path), Refusing())


# --- `join` at startup

DATA = "/data"
TARGET = JoinTarget("tcp://h1:8089", "new")


def fresh():
    return FakeDisk(("/", DATA))


def test_p3_removal_of_the_join_file_is_durable():
    disk = fresh()
    write_join_target(DATA, TARGET, disk)
    assert read_join_target(DATA, disk.power_cut()) == TARGET
    remove_join_target(DATA, disk)
    assert read_join_target(DATA, disk.power_cut()) is None
    remove_join_target(DATA, disk)


@pytest.mark.parametrize("nth", range(1, 6))
def test_p3_failed_write_leaves_no_join_file(nth):
    disk = fresh()
    disk.fail_at = nth
    disk.code = errno.ENOSPC
    with pytest.raises(OSError, match="No space"):
        write_join_target(DATA, TARGET, disk)
    assert read_join_target(DATA, disk) is None and read_join_target(DATA, disk.power_cut()) is None


def start(disk):
    """Start a node on `disk`. Return its instance and its log indexes."""
    directory = open_directory(DATA, new_instance=lambda: "another", files=disk)
    directory = switch_instance(directory, lambda: "another", disk)
    _, found = Wal.open(directory.log_path, directory.identity.instance, disk)
    return directory.identity.instance, [entry.index for entry in found.entries]


@pytest.fixture
def used(short_segments):
    """A disk with an instance that has entries."""
    disk = FakeDisk()
    directory = open_directory(DATA, new_instance=lambda: "old", files=disk)
    wal, _ = Wal.open(directory.log_path, "old", disk)
    entries = tuple(Entry(1, index, COMMAND, b"x") for index in (1, 2))
    wal.append(Write(1, HardState(1, "old", 0), entries))
    return disk


@pytest.mark.slow
@pytest.mark.parametrize("keep_probability", [0.0, 0.5, 1.0])
def test_p3_crash_during_a_join_leaves_the_old_data_or_an_empty_node(used, keep_probability):
    coin = random.Random(1)
    outcomes = []
    for step in range(1, 100):
        disk = used.copied()
        disk.die_at = step
        try:
            write_join_target(DATA, TARGET, disk)
            start(disk)
        except Died:
            outcomes.append(start(disk.power_cut(lambda: coin.random() < keep_probability)))
        else:
            break
    assert set(map(str, outcomes)) == {str(("old", [1, 2])), str(("new", []))}
    assert outcomes == sorted(outcomes, reverse=True)


def test_join_file_with_an_instance_that_peers_would_reject_is_damaged(tmp_path):
    put(tmp_path / "join", b"tcp://h1:8089\nn\x001\n")
    with pytest.raises(DiskError):
        read_join_target(str(tmp_path))


def test_unreadable_marker_keeps_the_node_drained(tmp_path):
    assert not DrainMarker(str(tmp_path)).is_on
    (tmp_path / "drained").symlink_to("drained")  # ELOOP, also for root
    drain = DrainMarker(str(tmp_path))
    assert drain.is_on
    drain.set(False)
    assert not drain.is_on and not DrainMarker(str(tmp_path)).is_on
