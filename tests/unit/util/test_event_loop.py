"""The supervisor's event loop: descriptors, timers and signals."""

from __future__ import annotations

import os
import signal

import pytest

from raftctl.util.event_loop import READ, Loop

MS = 1_000_000


@pytest.fixture
def loop():
    loop = Loop()
    yield loop
    loop.close()


def test_timers_fire_once_in_order_unless_canceled(loop):
    fired = []
    now = loop.now()
    loop.at(now + 2 * MS, lambda: fired.append("second"))
    loop.at(now + MS, lambda: fired.append("first"))
    timer = loop.at(now + MS, lambda: fired.append("never"))
    timer.cancel()
    loop.at(now + 3 * MS, lambda: loop.after(0, lambda: fired.append("third")))
    loop.run(until=lambda: len(fired) == 3)
    assert fired == ["first", "second", "third"]
    timer.fire()
    assert len(fired) == 3


def test_watch_removed_in_the_same_iteration_is_not_called(loop):
    pipes = [os.pipe(), os.pipe()]
    called = []

    def unwatch_both():
        called.append(1)
        for reader, _ in pipes:
            loop.forget(reader)

    for reader, writer in pipes:
        loop.watch(reader, READ, unwatch_both)
        os.write(writer, b"x")
    loop.run_once()
    assert called == [1]
    for pipe in pipes:
        for fd in pipe:
            os.close(fd)


def test_signal_wakes_the_loop_and_close_restores_the_handlers():
    before = signal.getsignal(signal.SIGUSR2)
    loop = Loop()
    received = []
    loop.on_signal = received.append
    loop.catch([signal.SIGUSR2])
    select = loop._selector.select

    def signal_and_select(timeout_s):
        signal.raise_signal(signal.SIGUSR2)  # any earlier, and the loop would not wait at all
        return select(timeout_s)

    loop._selector.select = signal_and_select
    loop.after(20_000 * MS, lambda: received.append("too late"))
    loop.run_once()
    assert received == [signal.SIGUSR2]
    loop.close()
    assert signal.getsignal(signal.SIGUSR2) is before
    assert signal.set_wakeup_fd(-1) == -1


def test_signal_blocked_by_the_parent_is_still_delivered(loop):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    try:
        received = []
        loop.on_signal = received.append
        loop.catch([signal.SIGUSR1])
        os.kill(os.getpid(), signal.SIGUSR1)
        loop.after(20_000 * MS, lambda: received.append("too late"))
        loop.run(lambda: received)
        assert received == [signal.SIGUSR1]
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def test_no_signal_is_lost_when_the_wake_up_buffer_is_full(loop):
    received = []
    loop.on_signal = received.append
    loop.catch([signal.SIGUSR2])
    with pytest.raises(BlockingIOError):
        while True:
            loop._wake_out.send(b"x" * 4096)
    os.kill(os.getpid(), signal.SIGUSR2)
    loop.run_once()
    assert received == [signal.SIGUSR2]


def test_exception_in_a_callback_stops_the_loop(loop):
    loop.after(0, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loop.run(until=lambda: False)
