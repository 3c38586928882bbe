"""The read-only survey of a data directory matches recovery and locates damage."""

from __future__ import annotations

import os
import re

import pytest
from support import disk_lifecycle
from support.disk_lifecycle import DATA, SEGMENT, Workload, entries, opened
from support.fakes.disk import FakeDisk

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.messages import Chunk, Position, SnapshotMark, Write
from raftctl.storage import reader
from raftctl.storage import wal as wal_module
from raftctl.storage.datadir import DirectoryIdentity, encode_identity, open_directory
from raftctl.storage.disk_io import Files
from raftctl.storage.reader import LockHolder, find_holder, survey
from raftctl.storage.snapshots import encode as encode_snapshot
from raftctl.storage.snapshots import name_of
from raftctl.util.errors import REJOIN_HINT, NotAllowed, RaftctlError, UsageError

MUTATING = (
    "write",
    "sync",
    "allocate",
    "try_lock",
    "truncate",
    "make_directory",
    "rename",
    "unlink",
    "remove_directory",
    "sync_directory",
    "write_atomic",
)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", SEGMENT)
    monkeypatch.setattr(reader, "_PAUSE_S", 0)
    monkeypatch.setattr(disk_lifecycle, "mark", mark)


def mark(index, term, size):
    """Like `disk_lifecycle.mark`, but with a valid configuration."""
    return SnapshotMark(
        Position(term, index), 1, encode(configuration("c1", [Member("n1", "tcp://h1:1", True)])), size
    )


def fresh():
    disk = FakeDisk(("/", "/var", DATA))
    disk.write_atomic(DATA + "/instance", encode_identity(DirectoryIdentity("c1", "n1", 3, "boot", 1, 2)))
    return disk


def filled(*writes):
    disk = fresh()
    wal, snapshots, _ = opened(disk)
    for each in writes:
        wal.append(Write(1, None, **each))
        wal.maintain()
    return disk, snapshots


def read_only_survey(disk):
    """Return the survey and its entries. Fails the test if the disk is modified."""
    for name in MUTATING:
        setattr(disk, name, lambda *_, name=name: pytest.fail(f"{name} called during a survey"))
    try:
        found = survey(DATA, disk)
    finally:
        for name in MUTATING:
            delattr(disk, name)
    return found, found.log.entries


class Checked(Workload):
    """Compares the survey with recovery after each step."""

    checks = 0

    def write(self, **fields):
        accepted = super().write(**fields)
        self.compare()
        return accepted

    def take_snapshot(self, found):
        super().take_snapshot(found)
        self.compare()

    def compare(self):
        self.checks += 1
        found, surveyed = read_only_survey(self.disk)
        assert found.damage == []
        _, snapshots, recovered = opened(self.disk.power_cut(), must_exist=True)
        assert (surveyed, found.log.base, found.log.hard_state, found.log.seen_peers) == (
            list(recovered.entries),
            recovered.base,
            recovered.hard_state,
            recovered.seen_peers,
        )
        assert found.log.last == (surveyed[-1].position if surveyed else found.log.base)
        assert [one.mark for one in found.snapshots if one.mark] == list(reversed(snapshots.marks))


def test_p3_survey_matches_recovery_at_every_step():
    workload = Checked(fresh())
    workload.run()
    assert workload.finished and workload.checks == 21


# --- damage


def change(disk, name, at, value):
    """Overwrite bytes in the cache and on disk. An integer `value` is an XOR mask for one byte."""
    file = disk.names_now[f"{DATA}/{name}"]
    if isinstance(value, int):
        value = bytes([file.cached[at] ^ value])
    file.cached[at : at + len(value)] = value
    file.stored[:] = file.cached


def at_every_byte(disk, name):
    for at in range(len(disk.names_now[f"{DATA}/{name}"].cached)):
        change(disk, name, at, 1)
        yield at
        change(disk, name, at, 1)


@pytest.mark.slow
def test_valid_prefix_is_reported_after_any_bit_flip():
    written = entries(1, 6, 1, 100)
    disk, _ = filled({"entries": written[:2]}, {"entries": written[2:5]}, {"entries": written[5:]})
    end = read_only_survey(disk)[0].segments[0].used
    for at in at_every_byte(disk, "log/0000000001"):
        found, surveyed = read_only_survey(disk)
        assert surveyed == list(written[: len(surveyed)])
        if at >= end:  # preallocated zeros
            assert len(surveyed) == 6
            continue
        assert len(surveyed) < 6
        (fault,) = found.damage
        assert fault.path == DATA + "/log/0000000001" and fault.offset <= at, (at, str(fault))
        assert found.segments[0].state.value == "damaged" and fault.hint.endswith(REJOIN_HINT)


def test_segments_after_the_damage_are_not_read():
    disk, _ = filled(*({"entries": (one,)} for one in entries(1, 14, 1)))
    assert [one.state.value for one in read_only_survey(disk)[0].segments] == ["valid"] * 4 + ["preallocated"]
    change(disk, "log/0000000002", 512 + 500, 1)
    found, surveyed = read_only_survey(disk)
    assert [one.state.value for one in found.segments] == [
        "valid",
        "damaged",
        "unread",
        "unread",
        "preallocated",
    ]
    assert surveyed == list(entries(1, len(surveyed), 1)) and found.segments[0].last <= len(surveyed) < 8
    assert [(fault.path[-2:], fault.offset is not None) for fault in found.damage] == [("02", True)]


@pytest.mark.parametrize("gone, left", [(1, 0), (2, 4), (3, 8), (4, 12)])
def test_missing_segment_is_reported_with_the_entries_before_it(gone, left):
    disk, _ = filled(*({"entries": (one,)} for one in entries(1, 14, 1)))
    disk.unlink(f"{DATA}/log/000000000{gone}")
    found, surveyed = read_only_survey(disk)
    message = [str(fault) for fault in found.damage]
    if gone == 1:  # the log now starts after entry 4, with no snapshot
        assert surveyed == list(entries(5, 14, 1)) and "no valid snapshot" in message[0]
        return
    assert surveyed == list(entries(1, left, 1)) and "missing from the middle" in message[0], message


def test_torn_tail_is_not_damage():
    disk, _ = filled({"entries": entries(1, 2, 1)}, {"entries": entries(3, 4, 1)})
    file = disk.names_now[DATA + "/log/0000000001"]
    last = (len(file.cached.rstrip(b"\0")) - 1) // 512 * 512
    change(disk, "log/0000000001", last, bytes(512))
    found, surveyed = read_only_survey(disk)
    assert surveyed == list(entries(1, 2, 1)) and found.damage == []
    segment, _ = found.segments
    assert segment.state.value == "torn" and 0 < segment.torn <= last - segment.used


@pytest.mark.slow
def test_damaged_snapshot_does_not_affect_the_other():
    disk, snapshots = filled({"entries": entries(1, 9, 1, 20)})
    for one in (mark(4, 1, 600), mark(8, 1, 600)):
        writer = snapshots.begin(one)
        writer.write(b"x" * 600)
        writer.finish()
    for at in at_every_byte(disk, "snapshots/" + read_only_survey(disk)[0].snapshots[1].name):
        found, surveyed = read_only_survey(disk)
        assert [one.state.value for one in found.snapshots] == ["valid", "damaged"], at
        assert len(found.damage) == 1 and len(surveyed) == 9
        assert found.damage[0].path.endswith(found.snapshots[1].name)


def test_gap_between_snapshot_and_log_is_damage():
    disk, _ = filled(
        {"entries": entries(1, 2, 1)},
        {"base": Position(1, 60), "entries": entries(61, 62, 1), "chunk": Chunk(mark(60, 1, 0), 0, b"")},
    )
    found, surveyed = read_only_survey(disk)
    assert (surveyed, found.damage, found.log.base) == (list(entries(61, 62, 1)), [], Position(1, 60))
    disk.unlink(f"{DATA}/snapshots/{found.snapshots[0].name}")
    (fault,) = read_only_survey(disk)[0].damage
    assert "the log starts after entry 60, but no valid snapshot" in str(fault)


def test_unknown_and_unfinished_files_are_reported():
    disk, _ = filled({"entries": entries(1, 2, 1)})
    for name in (
        "log/notes",
        "snapshots/notes",
        "snapshots/1.own",
        "snapshots/1.part",
        "snapshots/1.damaged",
    ):
        disk.write_atomic(f"{DATA}/{name}", b"?")
    found, surveyed = read_only_survey(disk)
    assert [fault.path for fault in found.damage] == [DATA + "/snapshots/notes", DATA + "/log/notes"]
    assert [one.state.value for one in found.snapshots] == [
        "quarantined",
        "unfinished",
        "unfinished",
        "damaged",
    ]
    assert surveyed == list(entries(1, 2, 1))


@pytest.mark.parametrize(
    "name, at, value, message",
    [
        (
            "instance",
            0,
            encode_identity(DirectoryIdentity("c1", "n1", 3, "boot", 1, 2)).replace(
                b'"format": 2', b'"format": 1'
            ),
            "instance: unsupported format 1 (expected 2); no release uses this format",
        ),
        ("log/0000000001", 16, b"\0\0\0\x01", "unsupported format 1 (expected 3)"),
        (
            "snapshots/00000000000000000001-00000000000000000001",
            16,
            b"\0\0\0\x09",
            "unsupported format 9 (expected 1)",
        ),
    ],
)
def test_unsupported_format_is_reported(name, at, value, message):
    disk, snapshots = filled({"entries": entries(1, 2, 1)})
    writer = snapshots.begin(mark(1, 1, 5))
    writer.write(b"x" * 5)
    writer.finish()
    change(disk, name, at, value)
    (fault,) = read_only_survey(disk)[0].damage
    assert message in str(fault)


@pytest.mark.parametrize("name", ["instance", "log/0000000001"])
def test_unreadable_file_is_damage(name):
    disk, _ = filled({"entries": entries(1, 2, 1)})

    def refuse(path, flags, mode=0o600):
        if path == f"{DATA}/{name}":
            raise OSError(5, "Input/output error")
        return FakeDisk.open(disk, path, flags, mode)

    disk.open = refuse
    found = survey(DATA, disk)
    assert [fault.path for fault in found.damage] == [f"{DATA}/{name}"]
    assert "input/output error while reading" in str(found.damage[0])


@pytest.mark.parametrize("name", ["", "/instance", "/lock", "/log", "/log/0000000001", "/snapshots"])
def test_permission_error_is_not_damage(name):
    class Refusing(FakeDisk):
        def open(self, path, flags, mode=0o600):
            self.authorize(path)
            return super().open(path, flags, mode)

        def names(self, path):
            self.authorize(path)
            return super().names(path)

        def authorize(self, path):
            if path == self.refused:
                raise PermissionError(13, "Permission denied")

    disk, _ = filled({"entries": entries(1, 2, 1)})
    disk.write_atomic(DATA + "/lock", b"1\n")
    disk.__class__ = Refusing
    disk.refused = DATA + name
    with pytest.raises(NotAllowed, match=f"^{re.escape(DATA + name)}: permission denied; use sudo"):
        survey(DATA, disk)


def test_log_is_read_without_an_instance_file():
    disk, _ = filled({"entries": entries(1, 2, 1)})
    disk.unlink(DATA + "/instance")
    found, surveyed = read_only_survey(disk)
    assert surveyed == list(entries(1, 2, 1))
    assert [fault.path for fault in found.damage] == [f"{DATA}/instance"]


def test_missing_log_of_a_cluster_member_is_damage():
    (fault,) = read_only_survey(fresh())[0].damage
    assert "the log is missing, but the directory belongs to a cluster" in str(fault)


def test_data_being_removed_is_not_checked():
    disk, _ = filled({"entries": entries(1, 14, 1)})
    disk.write_atomic(
        DATA + "/instance", encode_identity(DirectoryIdentity("c1", "n1", 3, "boot", 1, 2), removed=True)
    )
    disk.unlink(DATA + "/log/0000000001")
    found, surveyed = read_only_survey(disk)
    assert (found.is_being_removed, found.damage, surveyed) == (True, [], [])


# --- invalid paths


def test_path_that_is_not_a_data_directory_is_a_usage_error(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "log").mkdir()  # like /var/log
    (tmp_path / "log" / "syslog").write_bytes(b"")
    (tmp_path / "lock").mkdir()
    (tmp_path / "empty").mkdir()
    for name, message in (
        ("", "not a data directory"),
        ("empty", "not a data directory"),
        ("file", "not a directory"),
        ("nowhere", "no such directory"),
        ("file/below", "not a directory"),
    ):
        with pytest.raises(UsageError, match=message):
            survey(str(tmp_path / name))


def test_io_error_while_listing_is_not_a_usage_error():
    disk = fresh()

    def refuse(path):
        raise OSError(5, "Input/output error")

    disk.names = refuse
    with pytest.raises(
        RaftctlError, match="^/var/data: input/output error while reading; see the kernel"
    ) as raised:
        survey(DATA, disk)
    assert raised.value.exit_status == 1


# --- while a node is running


def test_lock_holder_is_read_from_proc_locks(tmp_path):
    path = str(tmp_path / "lock")
    assert find_holder(Files(), path) == LockHolder(False, None)
    directory = open_directory(str(tmp_path), new_instance=lambda: "n1")
    assert find_holder(Files(), path) == LockHolder(True, os.getpid())
    assert survey(str(tmp_path)).holder == LockHolder(True, os.getpid())
    directory.close()
    assert find_holder(Files(), path) == LockHolder(False, None)


@pytest.mark.parametrize(
    "table, expected",
    [
        ("1: FLOCK  ADVISORY  WRITE 77 {file_id} 0 EOF\n", LockHolder(True, 77)),
        ("1: FLOCK  ADVISORY  WRITE 0 {file_id} 0 EOF\n", LockHolder(True, None)),
        ("1: FLOCK  ADVISORY  WRITE 77 ff:ff:{inode} 0 EOF\n", LockHolder(True, 77)),  # btrfs
        ("1: FLOCK  ADVISORY  WRITE 78 ff:ff:{inode} 0 EOF\n", LockHolder(False, None)),
        ("1: POSIX  ADVISORY  WRITE 77 {file_id} 0 EOF\n", LockHolder(False, None)),
        ("1: -> FLOCK  ADVISORY  WRITE 77 {file_id} 0 EOF\n", LockHolder(False, None)),
        ("1: FLOCK\n", LockHolder(False, None)),
        ("", LockHolder(False, None)),
        (None, LockHolder(None, None)),
    ],
)
def test_proc_locks_parsing(tmp_path, table, expected):
    lock = tmp_path / "lock"
    lock.write_text("77\n")
    status = os.stat(lock)
    if table is not None:
        name = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
        (tmp_path / "locks").write_text(table.format(file_id=name, inode=status.st_ino))
    assert find_holder(Files(), str(lock), str(tmp_path / "locks")) == expected


def test_concurrent_write_is_not_damage(monkeypatch):
    disk, _ = filled({"entries": entries(1, 2, 1)}, {"entries": entries(3, 3, 1)})
    calls = []

    def holder(*_):
        calls.append(1)
        change(disk, "log/0000000001", 600, int(len(calls) < 3))  # corrupt only on the first read
        return LockHolder(False, None)  # as for a node in a container

    monkeypatch.setattr(reader, "find_holder", holder)
    assert (survey(DATA, disk).damage, len(calls)) == ([], 2)


def test_damage_is_reported_if_two_reads_agree(monkeypatch):
    disk, _ = filled({"entries": entries(1, 2, 1)})
    change(disk, "log/0000000001", 600, 1)
    calls = []
    monkeypatch.setattr(reader, "find_holder", lambda *_: calls.append(1) or LockHolder(True, 1))
    assert len(survey(DATA, disk).damage) == 1 and len(calls) == 2


def test_concurrent_segment_removal_is_not_damage():
    disk, _ = filled(*({"entries": (one,)} for one in entries(1, 14, 1)))
    kept = mark(4, 1, 0)
    disk.write_atomic(f"{DATA}/snapshots/{name_of(kept)}", b"".join(encode_snapshot(kept, ())))
    gone = []

    def names(path):
        found = FakeDisk.names(disk, path)
        if path == DATA + "/log" and not gone:
            gone.append(disk.unlink(DATA + "/log/0000000001"))
        return found

    disk.names = names
    found = survey(DATA, disk)
    assert (found.damage, found.log.entries) == ([], list(entries(5, 14, 1)))
