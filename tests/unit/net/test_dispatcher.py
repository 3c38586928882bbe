"""Races in the dispatcher. See also test_rpc_replies.py."""

from __future__ import annotations

import math
import queue
import socket
import threading
from types import SimpleNamespace

import pytest
from support.fakes.peer_sockets import DEADLINE_S, wait_until

from raftctl.net.rpc import Dispatcher


class FakeConnection:
    """Calls `on_due` whenever the dispatcher reads its deadline, which is overdue after `dispatch`."""

    def __init__(self, on_due=lambda: None):
        self.client, self.sock = socket.socketpair()
        self.wakeups = queue.SimpleQueue()
        self.on_due = on_due
        self.is_dispatched = False
        self.returned = []

    def dispatch(self, data):
        self.is_dispatched = True
        return True

    @property
    def due_s(self):
        self.on_due()
        return 0.0 if self.is_dispatched else math.inf

    def park_in(self, dispatcher):
        thread = threading.Thread(target=lambda: self.returned.append(dispatcher.park(self)), daemon=True)
        thread.start()
        wait_until(lambda: self in dispatcher._parked.values())
        return thread


@pytest.fixture
def dispatcher():
    instance = Dispatcher()
    instance.start()
    yield instance
    instance.close()


def test_connection_is_not_parked_if_epoll_rejects_it(dispatcher):
    connection = FakeConnection()
    with open("/dev/null", "rb") as unwatchable:  # epoll_ctl(2): EPERM for a file
        connection.sock.close()
        connection.sock = unwatchable
        with pytest.raises(OSError, match="not permitted"):
            dispatcher.park(connection)
    assert not dispatcher._parked


def test_connection_can_park_while_deadlines_are_scanned(dispatcher):
    added = []

    def park_another():
        added.append(FakeConnection())
        added[-1].park_in(dispatcher)

    first = FakeConnection(park_another)
    second = FakeConnection(park_another)
    threads = [connection.park_in(dispatcher) for connection in (first, second)]
    for connection in (first, second):
        connection.client.sendall(b"x")
    for thread in threads:
        thread.join(DEADLINE_S)
    assert first.returned == second.returned == [None] and added


def test_late_wakeup_is_safe_while_a_connection_parks_again(dispatcher):
    """The connection's thread has already sent the deferred reply when the dispatcher handles the wakeup."""
    connection = FakeConnection()
    poller = dispatcher._poller

    def register(sock, events):
        dispatcher.wake(connection)
        dispatcher._thread.join(0.05)
        poller.register(sock, events)

    dispatcher._poller = SimpleNamespace(
        register=register, unregister=poller.unregister, poll=poller.poll, close=poller.close
    )
    thread = threading.Thread(
        target=lambda: connection.returned.append(dispatcher.park(connection)), daemon=True
    )
    thread.start()
    thread.join(DEADLINE_S)
    assert connection.returned == [None] and dispatcher._thread.is_alive()
