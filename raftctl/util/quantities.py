"""Parses and formats durations ("200 ms", "1.5 s") and sizes ("64 MiB").

Sizes take only binary units, because "MB" is ambiguous.
"""

from __future__ import annotations

import re

from raftctl.util.errors import UsageError, excerpt

MILLISECOND = 1_000_000
SECOND = 1_000 * MILLISECOND
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# Longer than any sensible duration, and far from overflowing a C long in ns.
LONGEST = 1000 * DAY

_TIME_UNITS = {
    "": MILLISECOND,
    "ms": MILLISECOND,
    "msec": MILLISECOND,
    "millisecond": MILLISECOND,
    "milliseconds": MILLISECOND,
    "s": SECOND,
    "sec": SECOND,
    "second": SECOND,
    "seconds": SECOND,
    "m": MINUTE,
    "min": MINUTE,
    "minute": MINUTE,
    "minutes": MINUTE,
    "h": HOUR,
    "hour": HOUR,
    "hours": HOUR,
    "d": DAY,
    "day": DAY,
    "days": DAY,
}
# The largest float has 309 digits.
_TIME_FORM = re.compile(r" *(-?)([0-9]{1,309})(?:\.([0-9]{1,18}))? *([A-Za-z]*) *")


def parse_duration(value: str | float) -> int:
    """Parse a duration into whole ns. A number without a unit means milliseconds.

    Raises `UsageError` unless the result is between 0 and `LONGEST`.

    >>> parse_duration("1.5 s"), parse_duration(200)
    (1500000000, 200000000)
    >>> parse_duration("2 weeks")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: "weeks" in "2 weeks" is not a time unit; use ms, s, min or h
    """
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    written = f"{value:f}" if isinstance(value, float) else str(value) if is_number else value
    found = _TIME_FORM.fullmatch(written) if isinstance(written, str) else None
    if not found:
        raise UsageError(f'{excerpt(value)} is not a duration; use "200 ms" or "1.5 s"')
    sign, whole, fraction, unit = found.groups("")
    scale = _TIME_UNITS.get(unit.lower())
    if scale is None:
        raise UsageError(f'"{unit}" in {excerpt(value)} is not a time unit; use ms, s, min or h')
    span: int = int(whole) * scale + int(fraction or 0) * scale // 10 ** len(fraction)
    if sign and span:
        raise UsageError(f"{excerpt(value)} is negative")
    if span > LONGEST:
        raise UsageError(f"{excerpt(value)} is too long; at most {render_duration(LONGEST)}")
    return span


def render_duration(span_ns: int) -> str:
    """Format a duration, such as `500 ms`, `1.5 s`, `90 s` or `2 min`, with at most three decimals.

    `parse_duration` accepts the result.
    """
    for unit, scale in (("h", HOUR), ("min", MINUTE)):
        if span_ns and span_ns % scale == 0:
            return f"{span_ns // scale} {unit}"
    unit, scale = ("s", SECOND) if abs(span_ns) >= SECOND else ("ms", MILLISECOND)
    text = f"{span_ns / scale:.3f}".rstrip("0").rstrip(".")
    return f"{text} {unit}"


def render_age(span_ms: int) -> str:
    """Return an age for display: `1.5 s`, `119 min`, `2 h`, `2 d`. Units above seconds are rounded down."""
    if span_ms < 1000:
        return f"{span_ms} ms"
    for unit, scale in (("d", DAY), ("h", HOUR), ("min", MINUTE)):
        if span_ms * MILLISECOND >= 2 * scale:
            return f"{span_ms * MILLISECOND // scale} {unit}"
    return f"{span_ms / 1000:.1f} s"


_SIZE_UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_FOLDED = {unit.lower(): size for unit, size in _SIZE_UNITS.items()}
_SIZE_FORM = re.compile(r" *([0-9]{1,15}) *([A-Za-z]*) *")


def parse_size(value: str | int) -> int:
    """Parse a size into bytes: an integer, or text with a unit. Raises `UsageError`.

    >>> parse_size("64 KiB"), parse_size(512)
    (65536, 512)
    >>> parse_size("64 MB")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: "64 MB" is not a size; use a number of bytes, KiB, MiB or GiB
    """
    if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
        return value
    found = _SIZE_FORM.fullmatch(value) if isinstance(value, str) else None
    unit = _FOLDED.get(found.group(2).lower()) if found else None
    if not found or unit is None:
        raise UsageError(f"{excerpt(value)} is not a size; use a number of bytes, KiB, MiB or GiB")
    return int(found.group(1)) * unit


def render_size(size: int) -> str:
    """Format `size` in the largest unit that divides it."""
    unit = next(unit for unit in ("GiB", "MiB", "KiB", "B") if size % _SIZE_UNITS[unit] == 0)
    return f"{size // _SIZE_UNITS[unit]} {unit}"
