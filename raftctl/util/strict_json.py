"""Parses an untrusted JSON object strictly, so that no two parsers can disagree about its meaning.

Rejects duplicate keys, NaN and Infinity, integers longer than 20 characters, floats that overflow, lone
surrogates and nesting deeper than 32 levels.
"""

from __future__ import annotations

import json

TYPE_CHECKING = False  # see errors.py
if TYPE_CHECKING:
    from typing import Any

_MAX_INTEGER_LENGTH = 20
# Messages nest five deep. Staying far below the recursion limit keeps code that walks the result safe (P8).
_MAX_DEPTH = 32


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        seen = set()
        for key, _ in pairs:
            if key in seen:
                raise ValueError(f'"{key[:40]}" appears twice; remove one')
            seen.add(key)
    return found


def _integer(digits: str) -> int:
    # int() of a million digits takes seconds on Python versions without a digit limit.
    if len(digits) > _MAX_INTEGER_LENGTH:
        raise ValueError(f"the number {digits[:12]}... is too large")
    return int(digits)


def _float(digits: str) -> float:
    value = float(digits)
    if abs(value) == float("inf"):
        raise ValueError(f"the number {digits[:12]} is too large")
    return value


def _constant(name: str) -> Any:
    raise ValueError(f"{name} is not valid JSON; use a number")


# Creating a decoder takes longer than parsing a request.
_DECODER = json.JSONDecoder(
    object_pairs_hook=_unique, parse_float=_float, parse_int=_integer, parse_constant=_constant
)


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse the single UTF-8 JSON object in `data`. Thread-safe.

    Raises `ValueError` with a one-line message; for a syntax error, its subclass `json.JSONDecodeError`.

    >>> parse_object(b'{"port": 8089}')
    {'port': 8089}
    >>> parse_object(b'{"port": 1, "port": 2}')
    Traceback (most recent call last):
    ValueError: "port" appears twice; remove one
    """
    try:
        found = _DECODER.decode(data.decode("utf-8"))
    except RecursionError:
        raise ValueError("nested too deeply") from None
    except UnicodeDecodeError:
        raise ValueError("not UTF-8") from None
    if isinstance(found, dict):
        if data.count(b"{") + data.count(b"[") > _MAX_DEPTH:
            _check_depth(found)
        if b"\\u" in data:
            _check_surrogates(found)
        return found
    raise ValueError('not a JSON object; write {"name": value}')


def _check_depth(found: dict[str, Any]) -> None:
    level: list[Any] = [found]
    for _ in range(_MAX_DEPTH):
        inner = [value for item in level for value in (item.values() if isinstance(item, dict) else item)]
        level = [value for value in inner if isinstance(value, (dict, list))]
        if not level:
            return
    raise ValueError("nested too deeply")


def _check_surrogates(found: dict[str, Any]) -> None:
    try:
        json.dumps(found, ensure_ascii=False).encode("utf-8")
    except UnicodeEncodeError:
        raise ValueError("invalid Unicode: unpaired surrogate") from None
