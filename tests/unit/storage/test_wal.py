"""The log recovers synced writes, discards a torn tail and rejects other damage (P3)."""

from __future__ import annotations

import errno
import os

import pytest

from raftctl.raft.messages import COMMAND, Entry, HardState, Write
from raftctl.storage import wal_records
from raftctl.storage.disk_io import Files
from raftctl.storage.wal import Wal
from raftctl.storage.wal_records import HEAD_SIZE, SECTOR
from raftctl.storage.wal_recovery import Replay, segment_name
from raftctl.util.errors import REJOIN_HINT, DiskError, InvariantError


def entry(index, term=1, size=100):
    return Entry(term, index, COMMAND, bytes([index % 251 + 1]) * size)


def write(number, *entries, hard=None):
    return Write(number, hard, entries)


class Failing(Files):
    """Real files, except that operation `nth` fails with errno `code`. `count` counts the operations."""

    OPERATIONS = (
        "open",
        "read",
        "write",
        "sync",
        "allocate",
        "sync_directory",
        "make_directory",
        "unlink",
        "rename",
    )

    def __init__(self, nth=0, code=errno.EIO, short=False):
        self.count = 0
        self._nth = nth
        self._code = code
        self._short = short

    def __getattribute__(self, name):
        found = super().__getattribute__(name)
        if name not in Failing.OPERATIONS:
            return found

        def counted(*arguments):
            self.count += 1
            if self.count == self._nth:
                if self._short and name == "write":
                    descriptor, data, offset = arguments
                    return os.pwrite(descriptor, data[:7], offset)
                raise OSError(self._code, os.strerror(self._code))
            return found(*arguments)

        return counted


def opened(directory, files=None):
    return Wal.open(os.path.join(str(directory), "log"), "n1", *([files] if files else []))


def recover(data, instance="n1"):
    """Replay a log that consists of one segment."""
    replay = Replay(instance)
    replay.feed("log", 1, data, is_last=True)
    return replay


def filled(directory, *writes):
    """Write a log. Return the segment's bytes and the end offset of each record."""
    wal, _ = opened(directory)
    ends = []
    for each in writes:
        wal.append(each)
        ends.append(wal._end)
    wal.close()
    with open(os.path.join(str(directory), "log", segment_name(1)), "rb") as file:
        # Skip most of the preallocated zeros, since tests scan these bytes thousands of times.
        return file.read(ends[-1] + 2 * SECTOR), ends


def test_implausible_term_is_rejected_and_kept(tmp_path):
    data, _ = filled(tmp_path, write(1, entry(1), hard=HardState(2**64 - 1)))
    with pytest.raises(DiskError) as caught:
        opened(tmp_path)
    assert caught.value.path == f"{tmp_path}/log/{segment_name(1)}"
    assert str(2**64 - 1) in caught.value.problem and caught.value.hint == REJOIN_HINT
    with open(tmp_path / "log" / segment_name(1), "rb") as file:
        assert file.read(len(data)) == data


def test_p3_restart_recovers_hard_state_and_entries(tmp_path):
    filled(tmp_path, write(1, entry(1), hard=HardState(3, "n2", 500)), write(2, entry(2, 3), entry(3, 3)))
    wal, found = opened(tmp_path)
    wal.close()
    assert found[:3] == (HardState(3, "n2", 500), (entry(1), entry(2, 3), entry(3, 3)), 0)


def test_2_3_conflicting_entries_are_overwritten_repeatedly(tmp_path):
    filled(
        tmp_path,
        write(1, entry(1), entry(2), entry(3)),
        write(2, entry(2, 2)),
        write(3, entry(2, 1), entry(3, 4)),
    )
    wal, found = opened(tmp_path)
    wal.close()
    assert found.entries == (entry(1), entry(2, 1), entry(3, 4))


@pytest.mark.parametrize("size", [10, 100, 3000])
def test_p3_file_truncated_inside_a_record_is_rejected(tmp_path, size):
    """Segments are preallocated, so a crash cannot cause this."""
    data, ends = filled(tmp_path, write(1, entry(1)), write(2, entry(2, size=size)))
    for length in range(ends[0] + 1, ends[1], 1 if size < 1000 else 13):
        with pytest.raises(DiskError, match=f"record at byte {ends[0]} is damaged.*move the data aside"):
            recover(data[:length])


def test_torn_tail_loses_only_the_unsynced_write(tmp_path):
    data, ends = filled(tmp_path, write(1, entry(1)), write(2, entry(2, size=3000)))
    for length in range(ends[0] - ends[0] % SECTOR + SECTOR, ends[1], SECTOR):
        found = recover(data[:length] + bytes(len(data) - length))
        assert (found.entries, found.end) == ([entry(1)], ends[0]), length
        assert found.cut_bytes == length - ends[0]


@pytest.mark.slow
def test_5_2_any_bit_flip_in_the_last_synced_batch_is_rejected(tmp_path):
    data, ends = filled(
        tmp_path, write(1, entry(1)), write(2, entry(2, size=600), hard=HardState(2, "n1", 7))
    )
    for position in range(ends[0], ends[1]):
        for bit in range(8):
            broken = bytearray(data)
            broken[position] ^= 1 << bit
            with pytest.raises(DiskError, match=r"byte \d+ is damaged.*move the data aside"):
                recover(bytes(broken))


def test_record_with_a_missing_sector_is_discarded_only_at_the_tail(tmp_path):
    data, ends = filled(tmp_path, write(1, entry(1)), write(2, entry(2, size=3000)), write(3, entry(3)))
    first = ends[0] - ends[0] % SECTOR + SECTOR
    for sector in range(first, ends[1] - SECTOR, SECTOR):
        torn = bytearray(data)
        torn[sector : sector + SECTOR] = bytes(SECTOR)
        with pytest.raises(DiskError):
            recover(bytes(torn))
        torn[ends[1] :] = bytes(len(torn) - ends[1])
        found = recover(bytes(torn))
        # The preallocated space after the record does not count as discarded.
        assert found.entries == [entry(1)] and 0 <= ends[1] - ends[0] - found.cut_bytes < HEAD_SIZE


def test_5_3_stale_bytes_after_a_shorter_write_never_revive(tmp_path):
    data, ends = filled(tmp_path, write(1, entry(1)), write(2, entry(2, size=2000)), write(3, entry(3)))
    path = os.path.join(str(tmp_path), "log", segment_name(1))
    torn = ends[1] - ends[1] % SECTOR
    with open(path, "r+b") as file:
        file.truncate(torn)
        file.truncate(len(data))
    wal, found = opened(tmp_path)
    assert found.cut_bytes == torn - ends[0]
    wal.append(write(1, entry(2, 5, size=10)))
    wal.close()
    wal, found = opened(tmp_path)
    wal.close()
    assert found.entries == (entry(1), entry(2, 5, size=10))


def test_5_3_record_from_another_history_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "urandom", bytes)  # give both segments the same seed
    logs = []
    for term in (1, 2):
        (tmp_path / str(term)).mkdir()
        logs.append(filled(tmp_path / str(term), write(1, entry(1, term)), write(2, entry(2, term))))
    (one, ends), (other, same_ends) = logs
    assert ends == same_ends and len(recover(one).entries) == len(recover(other).entries) == 2
    with pytest.raises(DiskError, match=f"the record at byte {ends[0]} is damaged"):
        recover(one[: ends[0]] + other[ends[0] :])


def test_unknown_format_and_foreign_instance_are_rejected(tmp_path):
    data, _ = filled(tmp_path, write(1, entry(1)))
    with pytest.raises(DiskError, match="unsupported format 9"):
        recover(data[:16] + (9).to_bytes(4, "big") + data[20:])
    with pytest.raises(DiskError, match="belongs to instance n1"):
        recover(data, "n2")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["0000000000", "00000000002", "1", "0000000001.new", ".hidden", "notes"])
def test_unknown_file_is_rejected_and_kept(tmp_path, name):
    filled(tmp_path, write(1, entry(1)))
    (tmp_path / "log" / name).write_bytes(b"unknown")
    with pytest.raises(DiskError, match=f"log/{name}: unexpected file.*use the raftctl release"):
        opened(tmp_path)
    assert (tmp_path / "log" / name).read_bytes() == b"unknown"
    (tmp_path / "log" / name).unlink()
    assert opened(tmp_path)[1].entries == (entry(1),)


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_p3_failure_of_any_operation_loses_nothing_acknowledged(tmp_path, code):
    nth = 0
    while True:
        nth += 1
        directory = tmp_path / str(nth)
        directory.mkdir()
        files = Failing(nth, code)
        acknowledged = []
        failed = False
        try:
            wal, _ = opened(directory, files)
            for number in range(1, 4):
                wal.append(write(number, entry(number)))
                acknowledged.append(entry(number))
        except DiskError as fault:
            failed = True
            assert os.strerror(code).lower() in str(fault) and "log" in str(fault)
        wal, found = opened(directory)
        wal.close()
        assert found.entries[: len(acknowledged)] == tuple(acknowledged)
        if not failed:
            break
    assert nth > 8


@pytest.mark.slow
def test_a_short_write_is_continued(tmp_path):
    count = Failing()
    (tmp_path / "a").mkdir()
    opened(tmp_path / "a", count)[0].append(write(1, entry(1)))
    for nth in range(1, count.count + 1):
        directory = tmp_path / f"b{nth}"
        directory.mkdir()
        try:
            wal, _ = opened(directory, Failing(nth, short=True))
            wal.append(write(1, entry(1)))
        except DiskError:
            continue
        wal.close()
        assert opened(directory)[1].entries == (entry(1),)


def test_5_1_append_after_a_failed_sync_is_rejected(tmp_path):
    wal, _ = opened(tmp_path)
    wal._files = Failing(2)
    with pytest.raises(DiskError):
        wal.append(write(1, entry(1)))
    with pytest.raises(InvariantError):
        wal.append(write(2, entry(1)))


def test_value_that_mimics_a_record_does_not_block_recovery(tmp_path):
    """Otherwise a client could prevent nodes from restarting after a power cut."""
    wal, _ = opened(tmp_path)
    wal.append(write(1, entry(1), hard=HardState(1, "n1", 0)))
    start = wal._end
    head = wal_records.encode_record(write(9, entry(9)), 0, 0, 0)[0][:HEAD_SIZE]
    value = b"".join(
        bytes([1]) * before + head + bytes([1]) * (HEAD_SIZE - before) for before in range(HEAD_SIZE)
    )
    wal.append(write(2, Entry(1, 2, COMMAND, bytes([2]) * 1200 + value)))
    wal.close()
    path = tmp_path / "log" / segment_name(1)
    data = bytearray(path.read_bytes())
    end = start - start % SECTOR + SECTOR
    data[start:end] = bytes(end - start)  # the record's first sector never reached the disk
    path.write_bytes(data)
    _, found = opened(tmp_path)
    assert [one.index for one in found.entries] == [1]
