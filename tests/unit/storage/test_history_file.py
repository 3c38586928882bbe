"""The history file stays bounded and survives torn writes."""

from __future__ import annotations

import os
import stat

import pytest

from raftctl.failover.notify.history_entry import PROGRAM_EVENTS, HistoryEntry, HistoryEvent
from raftctl.storage import history_file
from raftctl.storage.history_file import ENTRY_LIMIT, LIMIT_BYTES, append_entries, read


def entry(number, cause="votes 2/3"):
    return HistoryEntry("2026-12-01T09:00:00.000Z", HistoryEvent.ELECTED, number, "tcp://h1:8089", cause)


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / "history")


def terms(path, count=1000):
    return [found.term for found in read(path, count)]


def test_entries_are_read_back_oldest_first(path):
    assert read(path, 5) == []
    append_entries(path, [entry(1), entry(2)])
    append_entries(path, [entry(3)])
    assert read(path, 5) == [entry(1), entry(2), entry(3)]
    assert terms(path, 2) == [2, 3]
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o600


def at(second, event):
    return HistoryEntry(f"2026-12-01T09:00:0{second}.000Z", HistoryEvent(event))


def test_late_exit_entry_is_moved_into_time_order(path):
    append_entries(
        path, [at(7, "lost"), at(1, "leading"), at(4, "started"), at(5, "elected"), at(3, "exited")]
    )
    # The clock was set back before "leading".
    assert [(found.time[18], found.event.value) for found in read(path, 9)] == [
        ("7", "lost"),
        ("1", "leading"),
        ("3", "exited"),
        ("4", "started"),
        ("5", "elected"),
    ]


def test_entries_from_the_supervisor_and_other_hosts_are_in_time_order(path):
    removed = at(1, "vip-removed")._replace(by="supervisor")
    append_entries(path, [at(2, "lost"), removed, at(6, "started"), at(4, "elected"), at(3, "paused")])
    assert [found.time[18] for found in read(path, 9)] == list("12346")


def test_exit_entry_does_not_move_past_a_clock_step(path):
    append_entries(path, [at(7, "started"), at(8, "leading"), at(4, "started"), at(3, "exited")])
    assert [(found.time[18], found.event.value) for found in read(path, 9)] == [
        ("7", "started"),
        ("8", "leading"),
        ("3", "exited"),
        ("4", "started"),
    ]


@pytest.mark.slow
def test_torn_tail_loses_only_one_entry(path):
    line = len(history_file._line(entry(2)))
    for cut in range(1, line + 1):
        with open(path, "wb") as file:
            file.write(history_file._line(entry(1)) + history_file._line(entry(2))[:-cut])
        # An entry that lacks only its newline is still complete.
        kept = [1, 2] if cut == 1 else [1]
        assert terms(path) == kept
        append_entries(path, [entry(3)])
        assert terms(path) == [*kept, 3]


def test_invalid_lines_are_skipped(path):
    with open(path, "wb") as file:
        file.write(
            b"\0" * 100
            + b"\n[1]\n{}\n"
            + b'{"time": 1, "event": "x"}\n'
            + b"[" * 100_000
            + b"\n"
            + history_file._line(entry(7))
        )
    assert terms(path) == [7]


@pytest.mark.slow
def test_file_stays_bounded_and_keeps_the_newest_entries(path):
    for number in range(0, 6000, 100):
        append_entries(path, [entry(number + each) for each in range(100)])
        assert os.path.getsize(path) <= LIMIT_BYTES + 100 * 200
    found = terms(path, 10_000)
    assert found == list(range(found[0], 6000)) and len(found) > 1000


@pytest.mark.slow
def test_frequent_program_events_do_not_evict_leader_changes(path):
    append_entries(path, [entry(1)])
    for number in range(100):
        append_entries(path, [entry(2)._replace(event=event) for event in PROGRAM_EVENTS] * 50)
        append_entries(path, [entry(100 + number)])
        assert os.path.getsize(path) <= LIMIT_BYTES + 100 * 200
    assert terms(path, 1) == [199]
    found = [one.term for one in read(path, 1000, programs=False)]
    assert found == [1, *range(100, 200)]


def test_failed_compaction_keeps_the_old_file(path, monkeypatch):
    append_entries(path, [entry(number) for number in range(100)])
    monkeypatch.setattr(history_file, "LIMIT_BYTES", 1000)

    def die(*arguments):
        raise OSError(28, "no space left on device")

    monkeypatch.setattr(history_file, "write_atomic", die)
    with pytest.raises(OSError):
        append_entries(path, [entry(100)])
    assert terms(path, 2) == [99, 100]


def test_oversized_cause_is_truncated(path):
    append_entries(path, [entry(1, cause="x" * 100_000)])
    assert os.path.getsize(path) < ENTRY_LIMIT
    assert read(path, 1)[0].cause == "x" * 256


def test_fifo_does_not_block(tmp_path):
    os.mkfifo(tmp_path / "history")
    for use in (lambda path: read(path, 1), lambda path: append_entries(path, [])):
        with pytest.raises(OSError, match="No such device or address"):
            use(str(tmp_path / "history"))
