"""Decides what a replica does with its replication slots, which PostgreSQL does not replicate. Pure.

A replica keeps a copy of each physical slot of the primary, so that its consumer can go on after a failover.
A slot that the primary lacks would keep all WAL. It is dropped, unless it is in use or is the replica's
*own*: one that somebody else has made there while it was a replica. If the consumer stays with a server
that has become a replica, the primary's slot follows that one's instead.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, Optional


class PgSlot(NamedTuple):
    """`offset` is where the WAL that it keeps begins; None if it keeps none."""

    is_logical: bool = False
    is_active: bool = False
    offset: Optional[int] = None
    keeps_rows: bool = False


class SlotOwners(NamedTuple):
    """A file in the data directory. `known` are the slots at the last look; None if that saw a primary."""

    own: tuple[str, ...] = ()
    known: Optional[tuple[str, ...]] = ()

    def update(self, present: Collection[str]) -> SlotOwners:
        """Return the owners of the slots that are now `present` on a replica."""
        known = present if self.known is None else self.known
        own = sorted(name for name in present if name in self.own or name not in known)
        return SlotOwners(tuple(own), tuple(sorted(present)))


class SlotAction(enum.Enum):
    CREATE = enum.auto()
    ADVANCE = enum.auto()
    DROP = enum.auto()
    REPORT = enum.auto()


def plan_slots(
    local: Mapping[str, PgSlot],
    primary: Mapping[str, PgSlot],
    own: Collection[str],
    redo: int,
    horizon: int,
    *,
    keeps_logical: bool = True,
) -> Iterator[tuple[SlotAction, str]]:
    """Yield the steps in order. A slot that is created now would begin at `redo`.

    A slot before `horizon` keeps more WAL than the server's own limits allow. Until then, a former primary
    `keeps_logical` slots, whose subscribers would go on after a switchover back.
    """
    for name, slot in local.items():
        theirs = primary.get(name)
        if slot.is_active:
            continue
        is_overdue = slot.offset is not None and slot.offset < horizon
        if slot.is_logical or theirs is None or theirs.is_logical:
            is_useful = keeps_logical and slot.is_logical and theirs is None and slot.offset is not None
            if name not in own:
                yield SlotAction.REPORT if is_useful and not is_overdue else SlotAction.DROP, name
            elif is_overdue:
                yield SlotAction.REPORT, name
        elif name not in own and _must_replace(slot, theirs, redo):
            yield from ((SlotAction.DROP, name), (SlotAction.CREATE, name))
        elif slot.offset is not None and slot.offset < (theirs.offset or 0):
            yield SlotAction.ADVANCE, name
    for name, theirs in primary.items():
        if name not in local and not theirs.is_logical:
            yield SlotAction.CREATE, name


def find_overtaken(
    local: Mapping[str, PgSlot], primary: Mapping[str, PgSlot], own: Collection[str]
) -> dict[str, int]:
    """Return the primary's slots whose consumer reads from this replica instead, and where that one is."""
    return {
        name: slot.offset
        for name, slot in local.items()
        if (slot.is_active or name in own) and slot.offset is not None and not slot.is_logical
        if (theirs := primary.get(name)) and not (theirs.is_active or theirs.is_logical)
        if theirs.offset is not None and theirs.offset < slot.offset
    }


def _must_replace(slot: PgSlot, theirs: PgSlot, redo: int) -> bool:
    if slot.offset is None or theirs.offset is None:
        return slot.offset != theirs.offset
    # Nothing else releases the rows that a former primary kept for the consumer's queries.
    return slot.keeps_rows and redo <= theirs.offset
