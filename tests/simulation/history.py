"""Checks client histories for linearizability.

A revision is the index of the entry that changed the key, so revisions already give the order of a key's
changes. It remains to check that this order respects real time and explains every read, compare-and-set and
delete. The rules here give specific diagnoses; the search in `linearizability.py` catches everything else.
"""

from __future__ import annotations

from simulation.clients import DONE, UNKNOWN, Operation
from simulation.linearizability import unexplained


def find_violation(history: list[Operation]) -> str | None:
    """Describe a linearizability violation in `history`, or return None if there is none."""
    for key in sorted({operation.key for operation in history}):
        found = _check_key([operation for operation in history if operation.key == key])
        if found:
            return f"key {key.decode()}: {found}"
    return None


def _check_key(history: list[Operation]) -> str | None:
    known = [operation for operation in history if operation.outcome == DONE]
    changes: dict[int, Operation] = {}
    for operation in known:
        if operation.kind != "get" and operation.code is None:
            if operation.revision in changes:
                return f"two changes with revision {operation.revision}: {operation}"
            changes[operation.revision] = operation
    unknown = {operation.written: operation for operation in history if operation.outcome == UNKNOWN}
    for operation in known:
        found = _wrong_value(operation, changes, unknown)
        if found:
            return found
    return (
        _applied_twice(known)
        or _real_time_violation(known, changes)
        or _lost_updates(known, changes)
        or unexplained(history)
    )


def _wrong_value(
    operation: Operation, changes: dict[int, Operation], unknown: dict[bytes | None, Operation]
) -> str | None:
    if operation.kind != "get" or not operation.revision:
        return None
    writer = changes.get(operation.revision)
    if writer is not None and writer.written != operation.value:
        return f"read {operation} of revision {operation.revision}, which wrote {writer.written!r}"
    if writer is None and operation.value not in unknown:
        return f"read {operation}, which was never written"
    return None


def _applied_twice(known: list[Operation]) -> str | None:
    """Values are unique, so each must have one revision, even if its outcome was unknown (pitfall 8.2)."""
    places: dict[bytes | None, int] = {}
    for operation in known:
        is_read = operation.kind == "get" and operation.revision
        if is_read and places.setdefault(operation.value, operation.revision) != operation.revision:
            return f"read {operation}, whose value had revision {places[operation.value]} before"
    return None


def _order(operation: Operation) -> tuple[int, int]:
    """Return a sort key that puts a read after the change that it observed."""
    is_change = operation.kind != "get" and operation.code is None
    return operation.revision, 0 if is_change else 1


def _real_time_violation(known: list[Operation], changes: dict[int, Operation]) -> str | None:
    """An operation that starts after another has finished must not be ordered before it."""
    placed = sorted((operation for operation in known if operation.revision), key=lambda one: one.end)
    newest: Operation | None = None
    ended = 0
    for operation in sorted(placed, key=lambda one: one.begin):
        while ended < len(placed) and placed[ended].end < operation.begin:
            if newest is None or _order(placed[ended]) > _order(newest):
                newest = placed[ended]
            ended += 1
        if newest is not None and _order(operation)[0] < _order(newest)[0]:
            return f"{operation} began after {newest} had finished"
        if newest is not None and _order(newest)[1] and _order(operation) == (_order(newest)[0], 0):
            return f"{operation} wrote a revision that {newest} had already seen"
    return None


def _lost_updates(known: list[Operation], changes: dict[int, Operation]) -> str | None:
    """No known change may lie between a successful compare-and-set and the revision that it expected."""
    order = sorted(changes)
    for operation in known:
        if operation.kind != "cas" or operation.code is not None or not operation.expected:
            continue
        between = [revision for revision in order if operation.expected < revision < operation.revision]
        if between:
            return f"{operation} succeeded although {changes[between[0]]} came before it"
    return None
