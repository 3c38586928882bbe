"""The alarm, the order of ticks, and which thread runs them."""

from __future__ import annotations

import logging
import queue
import threading
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from support.live.cluster import NEVER_S

from raftctl.cluster.store.requests import NodeResponse, RequestKind
from raftctl.net.listener import FrameIn
from raftctl.observe.metrics import Counters
from raftctl.raft.inputs import FOLLOWER
from raftctl.server.inbox import Inbox, NodeCall, PendingRequests
from raftctl.server.loop import Alarm, HangLog, TickLoop
from raftctl.util import clock
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant

MS = 1_000_000
TIMEOUT_S = 20


@pytest.fixture(autouse=True)
def no_periodic_wakeup(monkeypatch):
    """The node thread must not wake up by itself when a test expects it to be woken."""
    monkeypatch.setattr("raftctl.server.loop.MAX_WAIT_S", NEVER_S)
    monkeypatch.setattr("raftctl.server.loop.MAX_WAIT_NS", NEVER_S * 1000 * MS)


def stopped_clock():
    """Keep a deadline from passing before the test has replaced it."""
    return mock.patch.object(clock, "now", return_value=clock.now())


@pytest.fixture
def rung():
    return threading.Event()


@pytest.fixture
def close_later():
    alarms = []
    yield alarms.append
    for alarm in alarms:
        alarm.close()


def test_alarm_rings_at_the_latest_deadline_set(rung, close_later):
    alarm = Alarm(rung.set)
    close_later(alarm)
    for first_ms, then_ms in ((60_000, 20), (20, 60)):
        with stopped_clock():
            alarm.set(clock.now().plus(first_ms * MS))
            end = clock.now().plus(then_ms * MS)
            alarm.set(end)
        assert rung.wait(TIMEOUT_S) and clock.now().reached(end)
        rung.clear()


def test_none_cancels_the_alarm(rung, close_later):
    alarm = Alarm(rung.set)
    close_later(alarm)
    with stopped_clock():
        alarm.set(clock.now().plus(20 * MS))
        timer = alarm._timer
        alarm.set(None)
    timer.join(TIMEOUT_S)
    assert not rung.is_set()


def idle_node(**steps):
    """Return a stub of an idle follower."""
    return SimpleNamespace(
        tick=lambda now: now.plus(10**12),
        core=SimpleNamespace(role=FOLLOWER),
        call=lambda now, function: function(None, now),
        **steps,
    )


def test_longest_tick_is_measured():
    inbox = Inbox()
    counters = Counters()
    busy_s = 0.03
    loop = TickLoop(idle_node(), inbox, counters, print)
    thread = threading.Thread(target=loop.run, daemon=True)
    thread.start()
    loop.start()
    quiet = NodeCall(lambda node, now: None)
    inbox.post(quiet)
    quiet.wait(TIMEOUT_S)
    time.sleep(2 * busy_s)
    inbox.post(NodeCall(lambda node, now: time.sleep(busy_s)))
    inbox.post(NodeCall(lambda node, now: loop.stop()))
    thread.join(TIMEOUT_S)
    assert counters.longest_iteration_ns >= busy_s * 1e9


def test_p8_malformed_frame_closes_its_connection_and_the_loop_continues():
    received = []
    closed = []

    def frame(now, hello, kind, body):
        received.append(body)
        if body == b"bad":
            raise ProtocolError("malformed")
        loop.stop()

    inbox = Inbox()
    loop = TickLoop(idle_node(receive=frame), inbox, Counters(), lambda *what: closed.append(what))
    hello = SimpleNamespace(address="tcp://h2:8089")
    frames = [FrameIn(hello, 16, body, "192.0.2.2") for body in (b"bad", b"")]
    for one in frames:
        inbox.post_frame("h2", 1, one)
    inbox.post(NodeCall(lambda node, now: loop.start()))
    loop.run()
    assert received == [b"bad", b""]
    assert [(which, str(error)) for which, error in closed] == [(frames[0], "malformed")]


class RunningLoop:
    """A loop whose node thread is asleep. `frames` holds (name of the handling thread, body)."""

    def __init__(self, frame=lambda body: None):
        self.frames = []
        self.inbox = Inbox()
        self.ticks = queue.Queue()
        machine = idle_node(
            receive=lambda now, hello, kind, body: (
                self.frames.append((threading.current_thread().name, body)),
                frame(body),
            )
        )
        machine.tick = self._tick
        self.wait_ns = 10**12
        self.loop = TickLoop(machine, self.inbox, Counters(), print)
        self.thread = threading.Thread(target=self.loop.run, name="node", daemon=True)
        self.thread.start()
        self.loop.start()
        self.sleep()

    def _tick(self, now):
        self.ticks.put(threading.current_thread().name)
        return now.plus(self.wait_ns)

    def sleep(self):
        while not (self.loop._next_tick and self.inbox.is_awaited):
            time.sleep(0.001)

    def deliver(self, body):
        self.loop.tick_or_post(FrameIn(SimpleNamespace(address="tcp://h2:8089"), 16, body, "192.0.2.2"))

    def stop(self):
        self.sleep()
        self.loop.stop()
        self.thread.join(TIMEOUT_S)
        assert not self.thread.is_alive()


def test_reader_runs_the_tick_if_the_node_thread_is_asleep_and_posts_otherwise():
    running = RunningLoop()
    release = threading.Event()
    running.deliver(b"1")
    running.inbox.post(NodeCall(lambda node, now: release.wait(TIMEOUT_S)))
    for body in (b"2", b"3"):
        running.deliver(body)
    release.set()
    running.stop()
    assert running.frames == [(threading.current_thread().name, b"1"), ("node", b"2"), ("node", b"3")]


def test_thread_of_a_lone_client_runs_the_tick_and_concurrent_requests_are_posted():
    running = RunningLoop()
    pending = PendingRequests(running.inbox, lambda: 0.0)
    submitted = queue.Queue()
    running.loop.node.submit = lambda now, request: submitted.put((threading.current_thread(), request))

    def runs_inline(*, is_answered):
        running.sleep()
        pending.key_request(RequestKind.READ, b"k", "k", str, 1.0).start(lambda *_: None)
        thread, request = submitted.get(timeout=TIMEOUT_S)
        if is_answered:
            pending.deliver(request, NodeResponse(None))
        return thread is threading.current_thread()

    found = [runs_inline(is_answered=each) for each in (True, True, False, True, True)]
    assert found == [False, True, True, False, False]
    running.stop()


def test_inline_tick_wakes_the_node_thread_for_an_earlier_deadline():
    running = RunningLoop()
    while not running.ticks.empty():
        running.ticks.get()
    running.wait_ns = 0
    running.deliver(b"1")
    running.wait_ns = 10**12
    threads = [running.ticks.get(timeout=TIMEOUT_S) for _ in range(2)]
    assert threads == [threading.current_thread().name, "node"]
    running.stop()


def test_exception_in_an_inline_tick_ends_the_process(monkeypatch):
    """The connection's reader would mistake an `OSError` for a disconnect."""
    ended = []
    monkeypatch.setattr(threading, "excepthook", lambda given: ended.append(given.exc_type))

    def fail(body):
        raise ConnectionResetError

    running = RunningLoop(fail)
    with pytest.raises(ConnectionResetError):
        running.deliver(b"1")
    assert ended == [ConnectionResetError]
    running.stop()


class Disk:
    active_path = "/data/log/0000000003"
    in_flight_since = None


def at(ms):
    return Instant(ms * MS, ms * MS)


def test_5_5_hang_and_recovery_are_each_logged_once(caplog):
    disk = Disk()
    hangs = HangLog(disk)
    with caplog.at_level(logging.INFO):
        hangs.update(at(0), is_hung=False)
        disk.in_flight_since = at(500)
        for ms in range(1000, 9000, 100):
            hangs.update(at(ms), is_hung=ms >= 2500)
        disk.in_flight_since = None
        for ms in range(9000, 9500, 100):
            hangs.update(at(ms), is_hung=False)
    assert [(record.levelname, record.args) for record in caplog.records] == [
        ("ERROR", (disk.active_path, 2.0)),
        ("WARNING", (disk.active_path, 8.5)),
    ]
