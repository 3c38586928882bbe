"""Blocking reads: the `watch` request waits until keys differ from the version that the client has seen.

Each waiting request occupies its connection's thread. The node keeps no history of events, so a client that
falls behind simply gets the latest state.
"""

from __future__ import annotations

import threading
import time
from typing import Callable, NamedTuple

from raftctl.actions import TOO_MANY_WATCHERS, WatchRequest
from raftctl.cluster.node import Node
from raftctl.cluster.store.key_changes import Ages, KeyRange
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.server.inbox import Inbox, NodeCall
from raftctl.server.node_handle import NodeHandle
from raftctl.util import node_states
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import TimedOut
from raftctl.util.instants import Instant

# Leaves room for other commands below a listener's connection limit (`acceptor.CAP`).
MAX_WATCHERS = 200
# How often a waiting request checks whether its client is still there.
_DISCONNECT_CHECK_S = 1.0
# A prefix with this many keys is large.
_LARGE = 100


class Observation(NamedTuple):
    """The watched keys at one instant. `items` maps each key, in order, to its value and revision."""

    version: str
    items: dict[bytes, tuple[bytes, int]]
    ages: Ages


class Watches:
    """Serves `watch` requests. Thread-safe."""

    def __init__(self, inbox: Inbox, handle: NodeHandle) -> None:
        self._inbox = inbox
        self._handle = handle
        self._lock = threading.Lock()
        # Large prefixes are read one at a time, or their threads would starve the node of the GIL.
        self._scanning = threading.Lock()
        # A connection keeps its place between requests, so that newcomers cannot displace it.
        self._watchers: list[Caller] = []
        self._waiting: set[threading.Event] = set()
        self._is_closed = False

    def wake_all(self) -> None:
        """Make the waiting requests check the node's state again."""
        with self._lock:
            for wakeup in self._waiting:
                wakeup.set()

    def close(self) -> None:
        """Fail waiting requests from now on, because the node is stopping."""
        self._is_closed = True
        self.wake_all()

    def wait(self, keys: KeyRange, request: WatchRequest, caller: Caller, timeout_s: float) -> Observation:
        """Return the local state of `keys` once it differs from `request.version`, or after its wait time.

        `timeout_s` limits each call into the event loop. Raises `CommandError` or `TimedOut`.
        """
        if not request.wait_ms:
            return self.observe(keys, timeout_s)
        end_s = time.monotonic() + request.wait_ms / 1000
        wakeup = threading.Event()
        self._admit(caller, wakeup)
        try:
            while True:
                wakeup.clear()
                found = self.observe(keys, timeout_s, wakeup.set)
                if (
                    found.version != request.version
                    or time.monotonic() >= end_s
                    or (request.until_leader and self._handle.state() == node_states.LEADER)
                ):
                    return found
                self._sleep(wakeup, end_s, caller)
        finally:
            self._inbox.post(NodeCall(lambda node, now: node.applier.changes.unsubscribe(keys, wakeup.set)))
            with self._lock:
                self._waiting.remove(wakeup)

    def _admit(self, caller: Caller, wakeup: threading.Event) -> None:
        with self._lock:
            if not any(caller is other for other in self._watchers):
                if len(self._watchers) >= MAX_WATCHERS:
                    self._watchers = [other for other in self._watchers if not other.is_disconnected()]
                if len(self._watchers) >= MAX_WATCHERS:
                    raise CommandError(
                        ErrorCode.BUSY,
                        f"this node already serves {MAX_WATCHERS} watchers",
                        "watch a prefix instead of many keys, or use another node",
                        reason=TOO_MANY_WATCHERS,
                    )
                self._watchers.append(caller)
            self._waiting.add(wakeup)

    def _sleep(self, wakeup: threading.Event, end_s: float, caller: Caller) -> None:
        while not (self._is_closed or caller.is_disconnected()):
            left_s = end_s - time.monotonic()
            if left_s <= 0 or wakeup.wait(min(left_s, _DISCONNECT_CHECK_S)):
                return
        raise CommandError(ErrorCode.STOPPING, "this node is stopping")

    def observe(
        self, keys: KeyRange, timeout_s: float, notify: Callable[[], None] | None = None
    ) -> Observation:
        """Return the local state of `keys`, and atomically subscribe `notify` to their next change."""
        found = self._read(keys, timeout_s, notify, _LARGE)
        if len(found.items) < _LARGE:
            return found
        if not self._scanning.acquire(timeout=timeout_s):
            raise TimedOut(f"the node was too busy to respond within {timeout_s:g} s; try again")
        try:
            return self._read(keys, timeout_s, notify, None)
        finally:
            self._scanning.release()

    def _read(
        self, keys: KeyRange, timeout_s: float, notify: Callable[[], None] | None, limit: int | None
    ) -> Observation:
        def read(node: Node, now: Instant) -> tuple[Observation, list[bytes]]:
            store = node.applier.store
            changes = node.applier.changes
            if notify:
                changes.unsubscribe(keys, notify)
                changes.subscribe(keys, notify)
            found = store.keys(keys.key, limit=limit) if keys.is_prefix else [keys.key]
            return Observation(node.cluster_id, store.select(found), changes.ages(now, keys, found)), found

        (cluster_id, copy, ages), found = self._handle.call(read, timeout_s)
        # Filter here, because a large prefix would delay heartbeats if that were done in the tick.
        items = {key: copy[key] for key in found if key in copy}
        # A write raises the newest revision, a deletion lowers the count, and a restore changes the cluster.
        newest = max((revision for _, revision in items.values()), default=0)
        return Observation(f"{cluster_id}:{len(items)}:{newest}", items, ages)
