"""Enforcement of `storeLimit`, the limit on the total size of keys and values."""

from __future__ import annotations

from raftctl.kv.command_format import PUT, StoreCommand, decode
from raftctl.kv.rules import is_own_key
from raftctl.kv.state_machine import Store
from raftctl.util.refusals import Refusal, RefusalReason

# This many bytes of raftctl's own keys do not count against the limit: the job that cleans up a full store
# may run under `once` or `lock`, and raising the limit takes `svcrestart`. Exempting them all would leave the
# store unbounded.
OWN_ALLOWANCE = 1 << 20


def counted_bytes(store: Store) -> int:
    """Return the bytes that count against the limit. Call only within a tick."""
    return store.bytes - min(store.own_bytes, OWN_ALLOWANCE)


class Quota:
    """Admission control that keeps the store, including proposals in flight, within the limit.

    The leader checks its own limit before proposing. Applying an entry must not depend on the limit, or
    members with different limits would diverge (pitfall 2.4).
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._growth: dict[int, int] = {}  # request token -> bytes that it may add
        self._reserved = 0  # their sum
        self._exempt: dict[int, int] = {}  # request token -> bytes that it may take from `OWN_ALLOWANCE`

    def admit(self, store: Store, token: int, body: bytes) -> Refusal | None:
        """Count the command `body` against the limit until `ended`; return why it is refused, or None."""
        growth = len(body)  # an upper bound, refined only near the limit
        if store.bytes + self._reserved + growth > self._limit:
            command = decode(body)
            growth = _growth(store, command)
            if is_own_key(command.key) and growth <= self._allowance_left(store):
                self._exempt[token] = growth
                return None
            used = counted_bytes(store)
            if growth > 0 and used + self._reserved + growth > self._limit:
                return Refusal(RefusalReason.STORE_FULL, actual=used, limit=self._limit)
        self._growth[token] = growth
        self._reserved += growth
        return None

    def _allowance_left(self, store: Store) -> int:
        return OWN_ALLOWANCE - store.own_bytes - sum(self._exempt.values())

    def ended(self, token: int) -> None:
        """Release the reservation of a proposal that has been applied or has failed."""
        self._reserved -= self._growth.pop(token, 0)
        self._exempt.pop(token, None)

    def lost(self) -> None:
        """Release all reservations, because this node is no longer the leader."""
        self._exempt.clear()
        self._growth.clear()
        self._reserved = 0


def _growth(store: Store, command: StoreCommand) -> int:
    """Return an upper bound, at least 0, on how much the command adds to the store."""
    if command.operation != PUT:
        return 0
    present = store.get(command.key)
    new = len(command.key) + len(command.value)
    return max(new - (len(command.key) + len(present[0]) if present else 0), 0)
