"""Keeps the `PrimaryRecord` in the store (P10). Only the leader's node writes it. Pure."""

from __future__ import annotations

import re
from typing import Callable

from raftctl.cluster.records import decode_record, encode_record
from raftctl.cluster.store.applier import Applier
from raftctl.failover.database.rules import PrimaryRecord, lose_sight
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.rules import REPLICATION_KEY
from raftctl.kv.state_machine import Store
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Proposed
from raftctl.raft.messages import COMMAND, Instance, Position
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import LONG_AGO, Instant

# No database fits this record, so only an operator can choose one.
_UNREADABLE = PrimaryRecord(host="unknown", may_have_gaps=True)


def _parse(value: bytes) -> PrimaryRecord:
    try:
        primary = decode_record(PrimaryRecord, value)
    except ProtocolError:
        return _UNREADABLE
    is_valid = (
        re.fullmatch("[0-9A-Za-z]*", primary.promotion)
        and (primary.samples or not primary.is_final)
        and all(0 <= each.age_ms < 1 << 40 for each in primary.samples)
    )
    return primary if is_valid else _UNREADABLE


def _find_value(store: Store) -> bytes | None:
    """Return the key's value, unless a host has since opened a takeover record without a nomination."""
    # A nomination directly precedes its record. A host without `replication` makes none, and may use a
    # database.
    value, revision = store.get(REPLICATION_KEY) or (None, 0)
    return None if store.takeover and store.takeover.index > revision + 1 else value


def carry_over(store: Store, index: int, former: Instance, instance: Instance) -> None:
    """Adapt the record to a new cluster that begins at `index`, and whose first member has a new `instance`.

    The old cluster may have stored later samples, so only the last primary qualifies.
    """
    value = _find_value(store)
    if value is not None:
        primary = _parse(value)
        host = instance if former and primary.host == former else primary.host or _UNREADABLE.host
        primary = lose_sight(primary)._replace(host=host, is_final=False, chosen="", kept=())
        store.apply(index, encode_put(REPLICATION_KEY, encode_record(primary)))


class PrimaryStore:
    """Call only within a tick. `changed_at` is when this node first saw the `current` record."""

    def __init__(self, core: Core, applier: Callable[[], Applier]) -> None:
        self._core = core
        self._applier = applier
        self._value: bytes | None = None
        self._proposed = Position(0, 0)
        self.current = self.committed = PrimaryRecord()
        self.changed_at = LONG_AGO

    @property
    def exists(self) -> bool:
        return self._applier().store.get(REPLICATION_KEY) is not None

    @property
    def applied(self) -> int:
        return self._applier().applied

    @property
    def is_pending(self) -> bool:
        """Whether this leader's last write has yet to be applied. `current` already shows it."""
        term, index = self._proposed
        return self._core.role == LEADER and self._core.term == term and self._applier().applied < index

    @property
    def is_outdated(self) -> bool:
        return not self.is_pending and _find_value(self._applier().store) != self._value

    def refresh(self, now: Instant) -> None:
        if self.is_outdated:
            self._value = _find_value(self._applier().store)
            self.current = PrimaryRecord() if self._value is None else _parse(self._value)
            self.changed_at = now
        if not self.is_pending:
            self.committed = self.current

    def write(self, now: Instant, primary: PrimaryRecord | None, *, is_vital: bool = True) -> bool:
        """Append `primary` to the log, or delete the key if it is None. Return False if that is refused.

        Only a write that `is_vital` is accepted when the disks are full.
        """
        core = self._core
        if core.is_transferring:
            return False  # it would be held back, and perhaps dropped
        value = None if primary is None else encode_record(primary)
        command = encode_delete(REPLICATION_KEY) if value is None else encode_put(REPLICATION_KEY, value)
        before = core.last_index
        core.step(now, Proposed(0, COMMAND, command, is_vital))
        if core.last_index == before:
            return False
        self._proposed = Position(core.term, core.last_index)
        self._value = value
        self.current = primary or PrimaryRecord()
        self.changed_at = now
        return True
