"""Blocking reads: wakeups, and the release of subscriptions and watcher places."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace

import pytest
from support.fakes.peer_sockets import DEADLINE_S
from support.live.cluster import NEVER_S

from raftctl.actions import TOO_MANY_WATCHERS, WatchRequest
from raftctl.cluster.store.key_changes import ChangeTracker, KeyRange
from raftctl.kv.command_format import encode_put
from raftctl.kv.snapshot_format import Contents
from raftctl.kv.state_machine import Store
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.server import watches
from raftctl.server.watches import MAX_WATCHERS, Watches
from raftctl.util import clock
from raftctl.util.errors import TimedOut

KEY = KeyRange(b"k", is_prefix=False)


class InlineNode:
    """Stands in for the inbox, the handle and the node. Runs `after_read` once, right after the next read."""

    cluster_id = "cluster"

    def __init__(self):
        self.store = Store()
        self.changes = ChangeTracker()
        self.after_read = None
        self.reads = 0
        self.applier = self
        self.watches = Watches(self, self)

    def post(self, call):
        call.run(SimpleNamespace(call=lambda now, function: function(self, now)), clock.now())

    def call(self, function, timeout_s):
        result = function(self, clock.now())
        self.reads += 1
        after_read = self.after_read
        self.after_read = None
        if after_read:
            after_read()
        return result

    def put(self, key):
        self.store.apply(self.store.applied + 1, encode_put(key, b"value"))
        self.changes.changed.append(key)
        self.changes.flush(clock.now(), self.store)

    def wait(self, after_read=None, *, wait_ms=NEVER_S * 1000, is_disconnected=lambda: False):
        """Do a blocking read. By default it fails rather than expires, which would also show a change."""
        deadline_s = time.monotonic() + DEADLINE_S

        def poll():
            assert time.monotonic() < deadline_s, "nothing woke the watcher"
            return is_disconnected()

        request = WatchRequest("k", False, self.watches.observe(KEY, 1).version, wait_ms)
        self.after_read = after_read
        self.reads = 0
        return self.watches.wait(KEY, request, Caller(True, "test", "unix", poll), 1)


@pytest.fixture
def node():
    node = InlineNode()
    yield node
    assert not node.changes._subscribers and not node.watches._waiting


def test_a_write_between_the_read_and_the_wait_is_not_missed(node):
    assert node.wait(lambda: node.put(b"k")).items == {b"k": (b"value", 1)}


def test_an_installed_snapshot_wakes_the_watcher(node):
    def install():
        node.store = Store(Contents({b"k": (b"installed", 7)}, 7, 10))
        node.changes.reset(clock.now())

    assert node.wait(install).items == {b"k": (b"installed", 7)}


def test_other_keys_cause_no_reads_until_the_wait_time_ends(node):
    assert node.wait(lambda: node.put(b"k2"), wait_ms=20).items == {}
    assert node.reads <= 2


def test_a_disconnect_ends_the_wait(node, monkeypatch):
    monkeypatch.setattr(watches, "_DISCONNECT_CHECK_S", 0.001)
    answers = iter([False, True])
    with pytest.raises(CommandError):
        node.wait(is_disconnected=lambda: next(answers))


def test_a_shutdown_ends_the_wait(node):
    with pytest.raises(CommandError):
        node.wait(is_disconnected=node.watches.close)  # the last call before the watcher sleeps
    assert node.reads == 2, "only a wakeup causes another read; the periodic check does not"


def test_a_connection_keeps_one_place_until_it_is_closed(node):
    def admit(closed):
        caller = Caller(True, "test", "unix", closed.is_set)
        for _ in range(2):
            node.watches.wait(KEY, WatchRequest("k", wait_ms=1), caller, 1)

    connections = [threading.Event() for _ in range(MAX_WATCHERS)]
    for connection in connections:
        admit(connection)
    with pytest.raises(CommandError) as refused:
        admit(threading.Event())
    assert refused.value.reason == TOO_MANY_WATCHERS
    connections[0].set()
    admit(threading.Event())


def test_a_small_prefix_does_not_copy_the_store(node, monkeypatch):
    for number in range(100):
        node.put(b"%d" % number)
    monkeypatch.setattr(Store, "items", lambda store: pytest.fail("the store was copied"))
    assert list(node.watches.observe(KeyRange(b"77", is_prefix=True), 1).items) == [b"77"]


def test_large_prefixes_are_read_one_at_a_time_without_delaying_small_ones(node):
    prefix = KeyRange(b"", is_prefix=True)
    for number in range(2 * watches._LARGE):
        node.put(b"%d" % number)

    def during_the_scan():
        node.watches.observe(KeyRange(b"77", is_prefix=True), 0.01)
        with pytest.raises(TimedOut):
            node.watches.observe(prefix, 0.01)

    node.after_read = lambda: setattr(node, "after_read", during_the_scan)
    for _ in range(2):
        assert len(node.watches.observe(prefix, 0.01).items) == 2 * watches._LARGE
