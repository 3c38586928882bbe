"""Parses the records of `once` and `lock`, which any privileged client can overwrite. Pure."""

from __future__ import annotations

from typing import TypeVar

from raftctl.kv.jobs import Run
from raftctl.util import codec
from raftctl.util.strict_json import parse_object

T = TypeVar("T")

# Above any real time, duration or count, and low enough for gmtime(3) and for conversions to float.
_NUMBER_LIMIT = 10**11


def parse_record(record_type: type[T], value: bytes) -> T:
    """Return the record in `value`. Raises `ValueError` unless it is safe to compute with and to display."""
    record = codec.decode(record_type, parse_object(value))
    if not _is_in_range(record):
        raise ValueError("a number is out of range")
    return record


def _is_in_range(value: object) -> bool:
    if isinstance(value, Run) and value.period_s <= 0:
        return False
    if isinstance(value, tuple):
        return all(map(_is_in_range, value))
    return not isinstance(value, (int, float)) or abs(value) < _NUMBER_LIMIT
