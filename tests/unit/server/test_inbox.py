"""The inbox bounds each peer's frames and drops nothing else."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace

from support.live.cluster import NEVER_S, wait_for

from raftctl.server.inbox import FRAME_BYTES_LIMIT, FRAME_COST, TICK_LIMIT, Inbox


def take_all(inbox):
    taken = []
    while True:
        batch = inbox.take(0.0)
        if not batch:
            return taken
        taken += batch


def test_overflow_drops_only_that_peers_oldest_frames():
    inbox = Inbox()
    inbox.post("control")
    inbox.post_frame("h2", 10, "small")
    for number in range(20):
        inbox.post_frame("h1", 1 << 20, number)
    taken = take_all(inbox)
    assert taken[0] == "control" and "small" in taken
    kept = [item for item in taken if isinstance(item, int)]
    assert kept == list(range(inbox.dropped, 20)) and 0 < inbox.dropped < 20


def test_p8_empty_frames_are_bounded_too():
    inbox = Inbox()
    for _ in range(FRAME_BYTES_LIMIT // FRAME_COST + 1000):
        inbox.post_frame("h1", 0, None)
    assert inbox.dropped == 1000
    assert len(inbox.take(0.0)) == TICK_LIMIT
    assert len(take_all(inbox)) == FRAME_BYTES_LIMIT // FRAME_COST - TICK_LIMIT
    inbox.post_frame("h1", 1 << 20, "again")
    assert take_all(inbox) == ["again"] and inbox.dropped == 1000


def test_consumer_receives_all_items_in_order():
    inbox = Inbox()
    taken = []

    def take():
        while "end" not in taken:
            taken.extend(inbox.take(NEVER_S))

    consumer = threading.Thread(target=take, daemon=True)
    consumer.start()
    for number in range(2000):
        inbox.post(number)
        if number % 3 == 0:
            inbox.post_frame("h1", 1, None)
    wait_for(lambda: inbox.is_awaited, "the consumer sleeps")
    inbox.post("end")
    consumer.join(60)
    assert not consumer.is_alive()
    assert [item for item in taken if isinstance(item, int)] == list(range(2000))


def test_timed_out_wait_leaves_no_spurious_wakeup():
    inbox = Inbox()
    for number in range(3):
        assert inbox.take(0.0) == inbox.take(0.001) == []
        inbox.post(number)
        inbox.post(number)
        assert inbox.take(60) == [number, number]
    started = time.monotonic()
    assert inbox.take(0.05) == []
    assert time.monotonic() - started >= 0.05


def test_item_posted_as_a_wait_times_out_is_not_lost():
    inbox = Inbox()
    wakeup = inbox._wakeup

    def acquire(timeout=-1):
        is_notified = wakeup.acquire(timeout=timeout)
        if not is_notified:
            inbox.post("late")
        return is_notified

    inbox._wakeup = SimpleNamespace(acquire=acquire, release=wakeup.release)
    # A wakeup that was left over from the first wait would end the second one early, with nothing.
    assert [inbox.take(0.001), inbox.take(0.001)] == [["late"], ["late"]]
    assert inbox.take(0.0) == []
