"""Searches for a linearization of one key's operations (Wing and Gong, with memoization).

The search is depth-first. An operation can come next if it started before any remaining one finished and its
response matches the key's state. Revisions fix the order of changes, so the search rarely branches. An
operation without a response may take effect at any time after it started, or never.
"""

from __future__ import annotations

from typing import NamedTuple

from simulation.clients import DONE, REFUSED, UNKNOWN, Operation

FOREVER = 1 << 62
# A history that needs more steps fails the check rather than passing unverified.
STEPS_LIMIT = 200_000


class _Key(NamedTuple):
    """The state of a key.

    `value` is None if the key is absent. `revision` is its current revision, or None if unknown. `newest` is
    the highest revision so far.
    """

    value: bytes | None
    revision: int | None
    newest: int


def unexplained(history: list[Operation]) -> str | None:
    """Describe the first operation that no linearization explains, or return None if one exists."""
    operations = sorted((one for one in history if one.outcome != REFUSED), key=lambda one: one.begin)
    seen_values = {one.value: one.revision for one in operations if one.kind == "get" and one.value}
    wanted = sum(1 << place for place, one in enumerate(operations) if one.outcome == DONE)
    stack = [(0, _Key(None, 0, 0))]
    dead: set[tuple[int, _Key]] = set()
    furthest = 0
    steps = 0
    while stack:
        placed, key = stack.pop()
        if placed & wanted == wanted:
            return None
        if (placed, key) in dead:
            continue
        dead.add((placed, key))
        steps += 1
        if steps > STEPS_LIMIT:
            return f"no order found in {STEPS_LIMIT} steps"
        if bin(placed & wanted).count("1") > bin(furthest & wanted).count("1"):
            furthest = placed
        stack += _next(operations, placed, key, seen_values)
    left = [one for place, one in enumerate(operations) if one.outcome == DONE and not furthest >> place & 1]
    return f"no order explains {min(left, key=lambda one: one.end)}"


def _next(operations: list[Operation], placed: int, key: _Key, seen_values) -> list[tuple[int, _Key]]:
    left = [(place, one) for place, one in enumerate(operations) if not placed >> place & 1]
    if any(
        one.outcome == DONE and 0 < one.revision <= key.newest and one.revision != key.revision
        for _, one in left
    ):
        return []  # revisions only grow, so the one that it observed cannot recur
    first_end = min(one.end if one.outcome == DONE else FOREVER for _, one in left)
    found = []
    for place, one in left:
        if one.begin > first_end:
            break
        after = _after(one, key, seen_values)
        if after is not None:
            found.append((one.outcome == DONE, placed | 1 << place, after))
    # The stack pops from the end: try completed operations first, earliest first.
    found.reverse()
    found.sort(key=lambda item: item[0])
    return [(mask, after) for _, mask, after in found]


def _after(one: Operation, key: _Key, seen_values) -> _Key | None:
    """Return the key's state after `one`, or None if its response is impossible."""
    if one.outcome == UNKNOWN:
        return _unknown(one, key, seen_values)
    if one.kind == "get":
        return _sees(key, one.revision) if one.value == key.value else None
    if one.code == "not_found":
        return key if key.value is None else None
    if one.code is not None:  # a failed compare-and-set
        return _sees(key, one.revision) if one.revision != one.expected else None
    if one.revision <= key.newest:
        return None
    if one.kind == "delete":
        return _Key(None, 0, one.revision) if key.value is not None else None
    if one.kind == "cas" and _sees(key, one.expected or 0) is None:
        return None
    return _Key(one.written, one.revision, one.revision)


def _sees(key: _Key, revision: int) -> _Key | None:
    """Return the key's state given that `revision` was observed, or None if that is impossible."""
    if key.revision is None and revision > key.newest:
        return key._replace(revision=revision, newest=revision)
    return key if key.revision == revision else None


def _unknown(one: Operation, key: _Key, seen_values) -> _Key | None:
    if one.kind == "delete":
        return None if key.value is None else _Key(None, 0, key.newest)
    if one.kind == "cas" and _sees(key, one.expected or 0) is None:
        return None
    revision = seen_values.get(one.written)
    if revision is None:
        return _Key(one.written, None, key.newest)
    return _Key(one.written, revision, revision) if revision > key.newest else None
