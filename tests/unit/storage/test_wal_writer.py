"""The disk thread takes one write at a time and reports it only once it is durable (P3)."""

from __future__ import annotations

import queue
import threading

import pytest
from support.fakes.disk import FakeDisk, HungDisk

from raftctl.raft.messages import COMMAND, Entry, HardState, Write
from raftctl.storage import wal as wal_module
from raftctl.storage.wal import Wal, WalWriter
from raftctl.util import clock
from raftctl.util.errors import DiskError, InvariantError

TIMEOUT_S = 10


class SlowWal:
    """A log whose appends block on `go`, then raise `error` if it is set."""

    def __init__(self):
        self.go = threading.Semaphore(0)
        self.started = queue.Queue()
        self.error = None
        self.closed = False
        self.full = ""
        self.space_left = None
        self.accepts_chunk = True

    def append(self, write):
        self.started.put(write.number)
        assert self.go.acquire(timeout=TIMEOUT_S)
        if self.error:
            raise self.error
        return self.accepts_chunk

    def maintain(self, *, may_grow):
        pass

    def close(self):
        self.closed = True


@pytest.fixture
def world():
    wal = SlowWal()
    events = queue.Queue()
    writer = WalWriter(
        wal,
        lambda number, ok, _: events.put(number if ok else (number, "no chunk")),
        events.put,
        lambda space, full: events.put((space, full)),
        period_s=3600.0,
    )
    writer.start()
    yield writer, wal, events
    wal.go.release(3)
    writer.stop(TIMEOUT_S)


def write(number):
    return Write(number, HardState(number), ())


def test_1_7_write_is_not_reported_before_it_is_durable(world):
    writer, wal, events = world
    writer.submit(write(7))
    assert wal.started.get(timeout=TIMEOUT_S) == 7 and events.empty()
    wal.go.release()
    assert events.get(timeout=TIMEOUT_S) == 7
    writer.submit(write(8))


def test_second_write_in_flight_is_an_invariant_error(world):
    writer, _, _ = world
    writer.submit(write(1))
    with pytest.raises(InvariantError):
        writer.submit(write(2))


@pytest.mark.parametrize("error", [DiskError("full"), InvariantError("bug"), MemoryError()])
def test_p3_failed_write_is_reported_once_and_stops_the_thread(world, error):
    writer, wal, events = world
    wal.error = error
    writer.submit(write(1))
    wal.go.release()
    assert events.get(timeout=TIMEOUT_S) is error
    with pytest.raises(InvariantError):
        writer.submit(write(2))
    assert writer.stop(TIMEOUT_S) and events.empty()


def test_5_5_hung_sync_exposes_the_submit_time():
    disk = HungDisk()
    events = queue.Queue()
    disk.make_directory("/data")
    writer = WalWriter(
        Wal.open("/data/log", "n1", disk)[0],
        lambda number, *_: events.put(number),
        events.put,
        None,
        period_s=3600.0,
    )
    writer.start()
    assert writer.in_flight_since is None
    disk.hang()
    before = clock.now()
    writer.submit(write(1))
    assert disk.hung.wait(TIMEOUT_S)
    since = writer.in_flight_since
    assert before <= since <= clock.now() and events.empty()
    assert not writer.stop(0) and writer.in_flight_since == since
    disk.heal()
    assert events.get(timeout=TIMEOUT_S) == 1
    assert writer.in_flight_since is None
    assert writer.stop(TIMEOUT_S)


def test_5_5_a_failed_write_stays_in_flight(world):
    writer, wal, events = world
    wal.error = DiskError("full")
    writer.submit(write(1))
    since = writer.in_flight_since
    wal.go.release()
    events.get(timeout=TIMEOUT_S)
    assert writer.stop(TIMEOUT_S) and writer.in_flight_since == since is not None


def test_5_5_rejected_chunk_is_reported_with_its_write(world):
    writer, wal, events = world
    wal.accepts_chunk = False
    writer.submit(write(1))
    wal.go.release()
    assert events.get(timeout=TIMEOUT_S) == (1, "no chunk")


@pytest.fixture
def full(monkeypatch):
    """Yield (writer, disk, events) for a disk with no space beyond the preallocated segment."""
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 4096)
    disk = FakeDisk(("/", "/data"))
    events = queue.Queue()
    wal, _ = Wal.open("/data/log", "n1", disk)
    writer = WalWriter(
        wal,
        lambda number, *_: events.put(number),
        events.put,
        lambda space, full: events.put((space, full)),
        wal.maintain,
        period_s=0.05,
    )
    writer.start()
    disk.is_full = True
    yield writer, disk, events
    writer.stop(TIMEOUT_S)


def until_full(writer, events):
    for number in range(1, 9):
        writer.submit(Write(number, None, (Entry(1, number, COMMAND, b"x" * 1000),)))
        assert events.get(timeout=TIMEOUT_S) == number
        if number == 4:
            return events.get(timeout=TIMEOUT_S)
    raise AssertionError("never full")


def test_5_5_space_left_is_reported_after_each_write_on_a_full_disk(full):
    writer, _, events = full
    space, why = until_full(writer, events)
    assert 1000 < space < 3000 and "log/0000000003: no space left on device" in why
    writer.submit(write(5))
    assert events.get(timeout=TIMEOUT_S) == 5
    less, again = events.get(timeout=TIMEOUT_S)
    assert less < space and again == why


def test_5_5_freed_space_is_reported_without_a_write(full):
    writer, disk, events = full
    until_full(writer, events)
    disk.is_full = False
    assert events.get(timeout=TIMEOUT_S) == (None, "")
    writer.submit(write(5))
    assert events.get(timeout=TIMEOUT_S) == 5


def test_5_5_full_disk_is_retried_at_most_once_per_period(full):
    writer, disk, events = full
    writer._period_s = 3600.0
    until_full(writer, events)
    tries = disk.allocations
    for number in range(5, 10):
        writer.submit(write(number))
        assert events.get(timeout=TIMEOUT_S) == number
        events.get(timeout=TIMEOUT_S)
    assert disk.allocations <= tries + 1


def test_5_5_full_disk_is_reported_at_startup(full):
    writer, disk, events = full
    until_full(writer, events)
    second = disk.restarted()
    second.is_full = True
    again = WalWriter(
        Wal.open("/data/log", "n1", second)[0],
        lambda number, *_: events.put(number),
        events.put,
        lambda space, full: events.put((space, full)),
        period_s=3600.0,
    )
    again.start()
    space, why = events.get(timeout=TIMEOUT_S)
    assert space and "no space left" in why
    assert again.stop(TIMEOUT_S)


def test_p3_check_runs_while_idle_and_at_shutdown():
    checks = threading.Semaphore(0)
    writer = WalWriter(SlowWal(), None, None, None, checks.release, period_s=0.01)
    writer.start()
    assert checks.acquire(timeout=TIMEOUT_S) and checks.acquire(timeout=TIMEOUT_S)
    assert writer.stop(TIMEOUT_S)
    checks = threading.Semaphore(0)
    writer = WalWriter(SlowWal(), None, None, None, checks.release, period_s=3600.0)
    writer.start()
    assert writer.stop(TIMEOUT_S) and checks.acquire(blocking=False)


def test_p3_failed_check_is_reported_as_a_failure():
    events = queue.Queue()
    fault = DiskError("gone")

    def check():
        raise fault

    WalWriter(SlowWal(), None, events.put, None, check, period_s=0.0).start()
    assert events.get(timeout=TIMEOUT_S) is fault


def test_stop_returns_whether_the_thread_exited(world):
    writer, wal, events = world
    writer.submit(write(1))
    wal.started.get(timeout=TIMEOUT_S)
    assert not writer.stop(0)
    wal.go.release()
    assert events.get(timeout=TIMEOUT_S) == 1
    assert writer.stop(TIMEOUT_S) and wal.closed
