"""The keys of the store in byte order, so that a prefix is found without a scan. Pure.

The index is derived from the store, and is no part of snapshots or digests.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable

# An insertion moves the keys of one run. A run is split at twice this length, and dropped when it is empty.
_RUN = 512


class KeyIndex:
    """A sorted set of keys. It shares them with the store, and adds about 9 bytes to each."""

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        ordered = sorted(keys)
        self._runs = [ordered[start : start + _RUN] for start in range(0, len(ordered) or 1, _RUN)]
        # `_bounds[n]` is above each key of `_runs[n]`, and not above any key of `_runs[n + 1]`.
        self._bounds = ordered[_RUN::_RUN]

    def add(self, key: bytes) -> None:
        """Insert `key`, which must be absent."""
        number = bisect_right(self._bounds, key)
        run = self._runs[number]
        insort(run, key)
        if len(run) >= 2 * _RUN:
            self._runs[number : number + 1] = run[:_RUN], run[_RUN:]
            self._bounds.insert(number, run[_RUN])

    def remove(self, key: bytes) -> None:
        """Remove `key`, which must be present."""
        number = bisect_right(self._bounds, key)
        run = self._runs[number]
        del run[bisect_left(run, key)]
        if not run and self._bounds:
            del self._runs[number], self._bounds[max(number - 1, 0)]

    def find(self, prefix: bytes, after: bytes = b"", limit: int | None = None) -> list[bytes]:
        """Return, in order, the first `limit` keys that start with `prefix` and sort after `after`."""
        low = max(prefix, after + b"\0")
        high = prefix + b"\xff"  # a byte that UTF-8 never uses
        found: list[bytes] = []
        for number in range(bisect_right(self._bounds, low), bisect_right(self._bounds, high) + 1):
            run = self._runs[number]
            found += run[bisect_left(run, low) : bisect_left(run, high)]
            if limit is not None and len(found) >= limit:
                return found[:limit]
        return found
