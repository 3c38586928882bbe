"""Tracks changes to the store, for blocking reads and for the age of locks. Pure; use only in a tick."""

from __future__ import annotations

from typing import Callable, NamedTuple

from raftctl.kv.rules import is_own_key
from raftctl.kv.state_machine import Store
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND


class KeyRange(NamedTuple):
    """One key or, if `is_prefix`, all keys that start with `key`."""

    key: bytes
    is_prefix: bool

    def contains(self, key: bytes) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key


class Ages(NamedTuple):
    """The ages of keys that were written since the store was loaded, and that of all other keys."""

    written_ms: dict[str, int]
    unchanged_ms: int


class ChangeTracker:
    """Notifies subscribers of changed keys, and remembers when each of raftctl's own keys last changed."""

    def __init__(self) -> None:
        self.changed: list[bytes] = []  # appended by `Applier`, and consumed by `flush`
        self._loaded_at: Instant | None = None
        self._applied_at: dict[bytes, Instant] = {}
        self._subscribers: dict[KeyRange, list[Callable[[], None]]] = {}

    def subscribe(self, keys: KeyRange, notify: Callable[[], None]) -> None:
        """Call `notify` once, at the next change in `keys`. It must not block."""
        self._subscribers.setdefault(keys, []).append(notify)

    def unsubscribe(self, keys: KeyRange, notify: Callable[[], None]) -> None:
        """Cancel a subscription, unless it has already been notified."""
        remaining = [other for other in self._subscribers.pop(keys, ()) if other != notify]
        if remaining:
            self._subscribers[keys] = remaining

    def flush(self, now: Instant, store: Store) -> None:
        """Process `changed`. `now` must have been read after those entries arrived."""
        self._loaded_at = self._loaded_at or now
        for key in self.changed:
            if is_own_key(key):
                self._applied_at[key] = now
                if store.get(key) is None:
                    del self._applied_at[key]
            if self._subscribers:
                self._notify([keys for keys in self._subscribers if keys.contains(key)])
        self.changed.clear()

    def reset(self, now: Instant) -> None:
        """Handle an installed snapshot, which may have changed any key."""
        self._loaded_at = now
        self._applied_at.clear()
        self._notify(list(self._subscribers))

    def _notify(self, ranges: list[KeyRange]) -> None:
        for keys in ranges:
            for notify in self._subscribers.pop(keys):
                notify()

    def ages(self, now: Instant, keys: KeyRange, present: list[bytes]) -> Ages:
        """Return lower bounds on the time since raftctl's own keys in `keys` were written.

        They count from when this node applied the write, started or installed a snapshot, on the slower clock
        (P2.5). Elections do not affect them. `present` includes all of `keys` that exist.
        """

        def since_ms(start: Instant) -> int:
            return max(min(now.boot - start.boot, now.raw - start.raw), 0) // MILLISECOND

        applied_at = self._applied_at
        candidates = (
            applied_at if len(applied_at) < len(present) else filter(applied_at.__contains__, present)
        )
        written = {key.decode(): since_ms(applied_at[key]) for key in candidates if keys.contains(key)}
        return Ages(written, since_ms(self._loaded_at or now))
