"""The limit of the store, `storeLimit`: which commands a leader does not propose.

The size limits of one key and one value are in `allowed_keys_and_values.py`.
"""

from __future__ import annotations

from raftctl.base.quantities import render_size
from raftctl.store.command_format import PUT, decode
from raftctl.store.state_machine import Store


class Quota:
    """Limits the total bytes of keys and values: a leader proposes nothing that would exceed the limit.

    Only the leader's own limit counts, and only before it proposes: applying an entry must not depend on it,
    or members with other limits would drift apart (pitfall 2.4). Proposals that are not applied yet count as
    well.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._growth: dict[int, int] = {}      # token of a request → bytes by which it may grow the store
        self._under_way = 0                    # their sum

    def admit(self, store: Store, token: int, body: bytes) -> str:
        """Count the command `body` against the limit until `ended`; return why it is refused, or ""."""
        growth = len(body)                     # an upper bound, refined only near the limit
        if store.bytes + self._under_way + growth > self._limit:
            growth = _growth(store, body)
            if growth > 0 and store.bytes + self._under_way + growth > self._limit:
                return (f"the store is full: it holds {store.bytes} bytes, {render_size(self._limit)} are "
                        "allowed; nothing was changed; delete keys, or raise storeLimit on all nodes")
        self._growth[token] = growth
        self._under_way += growth
        return ""

    def ended(self, token: int) -> None:
        """Stop counting a proposal: it has been applied, or never will be."""
        self._under_way -= self._growth.pop(token, 0)

    def lost(self) -> None:
        """Stop counting all proposals: this node no longer leads, and the next leader decides their fate."""
        self._growth.clear()
        self._under_way = 0


def _growth(store: Store, body: bytes) -> int:
    """Return by how many bytes, at most, the command grows the present store; 0 if it shrinks it."""
    command = decode(body)
    if command.operation != PUT:
        return 0
    present = store.get(command.key)
    new = len(command.key) + len(command.value)
    return max(new - (len(command.key) + len(present[0]) if present else 0), 0)
