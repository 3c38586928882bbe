"""Crashes and power cuts at every disk operation lose no acknowledged write (P3, P7)."""

from __future__ import annotations

import os
import random

import pytest
from support.fakes.disk import Died, FakeDisk

from raftctl.raft.messages import COMMAND, Entry, HardState, Position, SnapshotMark, Write
from raftctl.storage import wal as wal_module
from raftctl.storage.datadir import open_directory
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.storage.wal_records import SECTOR
from raftctl.storage.wal_recovery import Replay, read_term
from raftctl.util.errors import DiskError

DATA = "/var/data"


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    # Small segments make three writes rotate the log, and keep thousands of fake disks cheap.
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 2048)


def entry(index, term=1, size=100):
    return Entry(term, index, COMMAND, bytes([index % 251 + 1]) * size)


def run(disk, numbers, acknowledged):
    """Open the log and write the entries, adding each to `acknowledged` once it is durable."""
    directory = open_directory(DATA, new_instance=lambda: "n1", files=disk)
    wal, found = Wal.open(directory.log_path, directory.identity.instance, disk)
    for number in numbers:
        wal.append(Write(number, HardState(number, f"v{number}", 0), (entry(number, number, 700),)))
        acknowledged.append(number)
        wal.maintain()
    return directory, found


def recovered(disk):
    return run(disk, (), [])[1]


def recover(data):
    replay = Replay("n1")
    replay.feed("log", 1, bytes(data), is_last=True)
    return replay


def coins(seed):
    source = random.Random(seed)
    return lambda: source.random() < 0.5


def repeat_until_complete(attempt):
    """Call `attempt(1)`, `attempt(2)`, ... until one runs to completion and returns True."""
    for nth in range(1, 200):
        if attempt(nth):
            return nth
    raise AssertionError("no attempt completed")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_p3_power_cut_at_any_operation_loses_no_acknowledged_write(seed):
    def attempt(nth):
        disk = FakeDisk()
        acknowledged = []
        disk.die_at = nth
        try:
            run(disk, (1, 2, 3), acknowledged)
            died = False
        except Died:
            died = True
        found = recovered(disk.power_cut(coins(repr((seed, nth)))))
        assert [each.index for each in found.entries][: len(acknowledged)] == acknowledged, nth
        assert found.hard_state.term >= len(acknowledged)
        return not died

    assert repeat_until_complete(attempt) > 12


def test_p3_recovery_syncs_directory_entries_left_by_a_killed_process():
    def attempt(nth):
        disk = FakeDisk()
        disk.die_at = nth
        try:
            run(disk, (), [])
            died = False
        except Died:
            died = True
        second = disk.restarted()
        acknowledged = []
        run(second, (1, 2), acknowledged)
        assert [each.index for each in recovered(second.power_cut()).entries] == acknowledged, nth
        return not died

    repeat_until_complete(attempt)


def test_5_1_recovered_state_is_durable_even_if_it_was_never_synced():
    def attempt(nth):
        disk = FakeDisk()
        disk.die_at = nth
        try:
            run(disk, (1, 2), [])
            died = False
        except Died:
            died = True
        second = disk.restarted()
        seen = recovered(second)
        assert recovered(second.power_cut())[:2] == seen[:2], nth
        return not died

    repeat_until_complete(attempt)


@pytest.mark.slow
def test_5_1_recovery_after_a_failed_sync_bypasses_the_cache():
    def attempt(nth):
        disk = FakeDisk()
        acknowledged = []
        disk.fail_at = nth
        try:
            run(disk, (1, 2), acknowledged)
            failed = False
        except DiskError:
            failed = True
        second = disk.restarted()
        seen = recovered(second)
        assert [each.index for each in seen.entries][: len(acknowledged)] == acknowledged
        assert recovered(second.power_cut())[:2] == seen[:2], nth
        return not failed

    repeat_until_complete(attempt)


def test_p4_term_is_readable_after_a_kill_at_any_operation():
    """Includes a kill between a segment's header and its first record."""

    def attempt(nth):
        disk = FakeDisk()
        acknowledged = []
        run(disk, (), [])
        disk.die_at = disk.count + nth
        try:
            run(disk, (1, 2, 3), acknowledged)
            died = False
        except Died:
            died = True
        term = read_term(DATA + "/log", "n1", disk.restarted())
        assert len(acknowledged) <= term <= len(acknowledged) + 1, nth
        return not died

    repeat_until_complete(attempt)


def test_5_3_shorter_write_over_a_torn_tail_revives_nothing():
    for seed in range(40):
        disk = FakeDisk()
        run(disk, (1,), [])
        disk.die_at = disk.count + 8
        try:
            run(disk, (2, 3), [])
        except Died:
            pass
        second = disk.power_cut(coins(seed))
        kept = recovered(second)
        wal, _ = Wal.open(DATA + "/log", "n1", second)
        shorter = entry(len(kept.entries) + 1, 9, size=5)
        wal.append(Write(1, None, (shorter,)))
        assert recovered(second.power_cut(coins(seed + 1000))).entries == (*kept.entries, shorter)


def test_zeroed_first_sector_is_corruption_if_records_follow(monkeypatch):
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 8192)
    disk = FakeDisk()
    run(disk, (1, 2, 3, 4), [])
    file = disk.names_now[DATA + "/log/0000000001"]
    starts = [at for at in range(SECTOR, len(file.cached), 16) if file.cached[at : at + 4] == b"btch"]
    for number, at in enumerate(starts, 1):
        data = bytearray(file.cached)
        end = at - at % SECTOR + SECTOR
        data[at:end] = bytes(end - at)
        if number < 4:
            with pytest.raises(DiskError, match="not a torn tail"):
                recover(data)
        else:
            assert len(recover(data).entries) == 3


def test_missing_log_or_instance_is_rejected_without_changes():
    disk = FakeDisk()
    run(disk, (1,), [])
    segment = disk.names_now.pop(DATA + "/log/0000000001")
    with pytest.raises(DiskError, match="log is missing"):
        Wal.open(DATA + "/log", "n1", disk, must_exist=True)
    assert disk.names(DATA + "/log") == ["0000000002"]  # preallocated and empty
    disk.names_now[DATA + "/log/0000000001"] = segment
    del disk.names_now[DATA + "/instance"]
    with pytest.raises(DiskError, match='instance: is missing, but "log" is not empty'):
        recovered(disk)
    assert disk.names_now[DATA + "/log/0000000001"] is segment


def test_snapshots_without_an_instance_are_rejected_and_kept():
    disk = FakeDisk(("/", "/var", DATA, DATA + "/snapshots"))
    disk.close(disk.open(DATA + "/snapshots/x", os.O_CREAT))
    with pytest.raises(DiskError, match='instance: is missing, but "snapshots" is not empty'):
        recovered(disk)
    assert disk.names(DATA + "/snapshots") == ["x"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_p7_interrupted_removal_leaves_the_old_node_or_a_fresh_one(seed):
    def attempt(nth):
        disk = FakeDisk()
        directory, _ = run(disk, (1, 2), [])
        writer = Snapshots.open(directory.snapshots_path, disk).begin(SnapshotMark(Position(1, 1), 1, b"", 0))
        writer.finish()
        disk.die_at = disk.count + nth
        try:
            directory.remove_data()
            died = False
        except Died:
            died = True
        after = disk.power_cut(coins(repr((seed, nth))))
        again = open_directory(DATA, new_instance=lambda: "n2", files=after)
        marks = Snapshots.open(again.snapshots_path, after).marks
        _, found = Wal.open(again.log_path, again.identity.instance, after)
        held = (again.identity.instance, again.identity.incarnation, len(found.entries), len(marks))
        assert held in (("n1", 2, 2, 1), ("n2", 1, 0, 0)), (nth, held)
        return not died

    repeat_until_complete(attempt)


def test_missing_relative_path_is_created(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    directory = open_directory("new/data", new_instance=lambda: "n1")
    directory.close()
    assert directory.path == os.path.join(os.path.realpath(tmp_path), "new", "data")
