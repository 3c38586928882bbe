"""The key-value store to which committed entries are applied (Raft §5.3).

The result of applying an entry depends only on the store and the entry (State Machine Safety). Only `get` may
be called concurrently with the node's event loop.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.kv import takeover_record
from raftctl.kv.command_format import PUT, decode
from raftctl.kv.format_level import decode_level
from raftctl.kv.key_index import KeyIndex
from raftctl.kv.rules import OWN_PREFIX, is_own_key
from raftctl.kv.snapshot_format import Contents, Image
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import require

# Looking up one key takes as long as this many take in a copy of the whole dictionary.
_LOOKUP_COST = 25


class ApplyResult(NamedTuple):
    """The result of a command.

    If `ok`, `revision` is that of the change and `code` is None. Otherwise `revision` is the key's current
    revision (0 if absent), and `code` gives the reason.
    """

    ok: bool
    revision: int
    code: ErrorCode | None


class Store:
    """The store as of entry `applied`. A key's revision is the index of the entry that last changed it."""

    def __init__(self, contents: Contents | None = None, index: KeyIndex | None = None) -> None:
        """Start empty, or take ownership of `contents`. Without its `index`, takes 1 s per million keys."""
        # `snapshot_format.py` relies on the items being in revision order, so a changed key moves to the end.
        (self._items, self.applied, self.bytes, self.takeover, self.level, self.pause) = contents or Contents(
            {}, 0, 0
        )
        self._index = index or KeyIndex(self._items)
        # The part of `bytes` that raftctl's own keys and their values take.
        self.own_bytes = sum(len(key) + len(self._items[key][0]) for key in self.keys(OWN_PREFIX.encode()))

    @property
    def count(self) -> int:
        return len(self._items)

    def apply(self, index: int, body: bytes) -> ApplyResult:
        """Apply the command in entry `index`. Indexes must increase, but may have gaps.

        Raise `Malformed`, leaving the store unchanged, if `body` is invalid. The caller must then stop the
        node.
        """
        if index <= self.applied:
            require(False, "entry applied twice or out of order", index, self.applied)
        operation, key, value, if_revision = decode(body)
        self.applied = index
        old_value, revision = self._items.get(key) or (None, 0)
        if if_revision is not None and if_revision != revision:
            return ApplyResult(False, revision, ErrorCode.COMPARE_FAILED)
        if old_value is not None:
            del self._items[key]
            self._count(key, -len(key) - len(old_value))
        elif operation != PUT:
            return ApplyResult(False, 0, ErrorCode.NOT_FOUND)
        if operation == PUT:
            self._items[key] = value, index
            self._count(key, len(key) + len(value))
            if old_value is None:
                self._index.add(key)
        else:
            self._index.remove(key)
        return ApplyResult(True, index, None)

    def _count(self, key: bytes, growth: int) -> None:
        self.bytes += growth
        if is_own_key(key):
            self.own_bytes += growth

    @property
    def pinned_to(self) -> str:
        """The instance whose resources keep running while the cluster is paused, or ""."""
        return self.takeover.instance if self.pause.is_on and self.takeover and not self.takeover.done else ""

    def apply_takeover(self, index: int, term: int, body: bytes) -> None:
        """Apply a TAKEOVER entry, which may change `takeover` and `pause`. Raise like `apply`."""
        require(index > self.applied, "entry applied twice or out of order", index, self.applied)
        found = takeover_record.decode(index, term, body)
        self.takeover, self.pause = takeover_record.apply(self.takeover, self.pause, found)
        self.applied = index

    def apply_level(self, index: int, body: bytes) -> None:
        """Apply a LEVEL entry. The level never decreases. Raise like `apply`."""
        require(index > self.applied, "entry applied twice or out of order", index, self.applied)
        self.level = max(self.level, decode_level(body))
        self.applied = index

    def get(self, key: bytes) -> tuple[bytes, int] | None:
        """Return (value, revision) for `key`, or None if it is absent.

        Safe from any thread, but None is reliable only on the event loop: a key is briefly absent while it
        changes.
        """
        return self._items.get(key)

    def keys(self, prefix: bytes, after: bytes = b"", limit: int | None = None) -> list[bytes]:
        """Call `KeyIndex.find`. Takes 2 ms per 100,000 keys that it returns."""
        return self._index.find(prefix, after, limit)

    def select(self, keys: list[bytes]) -> dict[bytes, tuple[bytes, int]]:
        """Return a copy of at least those of `keys` that exist. Takes no longer than `items`."""
        if len(keys) * _LOOKUP_COST > len(self._items):
            return self.items()
        return {key: found for key, found in zip(keys, map(self._items.get, keys)) if found}

    def items(self) -> dict[bytes, tuple[bytes, int]]:
        """Return a copy of the map from key to (value, revision). Takes 2 ms per 100,000 keys."""
        return dict(self._items)

    def image(self) -> Image:
        """Return a snapshot of the current state. Takes 2 ms per 100,000 keys."""
        return Image(Contents(self.items(), self.applied, self.bytes, self.takeover, self.level, self.pause))

    def digest(self) -> int:
        """Return a digest of the store, recomputed from all data so that it detects memory corruption."""
        return list(self.image().checksums())[-1]
