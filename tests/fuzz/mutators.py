"""Turns a valid input into a nearly valid one. The result depends only on the state of `rng`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, Callable

Generator = Callable[[Random], bytes]

_TOKENS = (
    b"\0",
    b"\n",
    b"\r\n",
    b" ",
    b'"',
    b"'",
    b"\\",
    b"%",
    b"$",
    b"{",
    b"[",
    b":",
    b"/",
    b"-",
    b"\xff",
    b"\xed\xa0\x80",
    "\u2028".encode(),
    "\u00b2".encode(),
    b"9" * 5000,
    b"A" * 70_000,
)
# JSON text, because `json.dumps` cannot produce all of these. Some depths parse but overflow a later step.
_VALUES = (
    "null",
    "true",
    "false",
    "0",
    "-1",
    "1",
    "0.5",
    "-0.0",
    "1e308",
    "1e999",
    "1e-999",
    "NaN",
    "-Infinity",
    *(str(2**bits - less) for bits in (16, 31, 32, 63, 64) for less in (0, 1)),
    "9" * 400,
    "9" * 5000,
    '""',
    '" "',
    '"\\u0000"',
    '"\\ud800"',
    '"a\\udc80"',
    '"\\n\\u001b[2J"',
    '"\\u00b2"',
    '"\\ud83d\\ude00"',
    '"{0}%s"',
    '"../.."',
    '"tcp://[::1"',
    '"tcp://a..b:1"',
    '"nan s"',
    f'"{"9" * 400} s"',
    f'"{"a" * 70_000}"',
    "[]",
    "{}",
    "[null]",
    "[[]]",
    '[""]',
    '{"":{}}',
    '{"a":1,"a":2}',
    *("[" * depth + "]" * depth for depth in (30, 400, 970, 20_000)),
    '{"a":' * 5000 + "1" + "}" * 5000,
)
_HOLE = "a hole for JSON text"


def mutate(rng: Random, valid: bytes) -> bytes:
    """Mutate the bytes of `valid` or, more often if it is a JSON document, its structure."""
    try:
        document = json.loads(valid)
    except ValueError:
        document = None
    if isinstance(document, (dict, list)) and document and rng.random() < 0.8:
        return _mutate_json(rng, document)
    return mutate_bytes(rng, valid)


def mutations_of(*valid: bytes) -> Generator:
    return lambda rng: mutate(rng, rng.choice(valid))


def mutate_one(rng: Random, parts: Sequence[bytes]) -> list[bytes]:
    """Return `parts` with one of them mutated, so that the caller can add correct lengths and checksums."""
    chosen = rng.randrange(len(parts))
    return [mutate(rng, part) if number == chosen else part for number, part in enumerate(parts)]


def mutate_bytes(rng: Random, valid: bytes) -> bytes:
    data = bytearray(valid)
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        start = rng.randrange(len(data) + 1)
        size = rng.choice((1, 1, 2, 4, 8))
        old = data[start : start + size]
        # Most replacements keep the length, or a binary format would reject nearly every case at once.
        end, new = rng.choice(
            (
                (start + size, bytes(byte ^ 1 << rng.randrange(8) for byte in old)),
                (start + size, rng.randbytes(size)),
                (start + size, bytes(size)),
                (start + size, b"\xff" * size),
                (start + size, b"\x7f".ljust(size, b"\xff")),
                (start + size, b""),
                (start, rng.choice(_TOKENS)),
                (start, data[start : start + 64] * rng.choice((1, 100))),
                (len(data), b""),
            )
        )
        data[start:end] = new
    return bytes(data)


def _mutate_json(rng: Random, document: Any) -> bytes:
    slots = list(_slots(document))
    parent, key = rng.choice(slots)
    old = parent[key]
    choice = rng.random()
    text = rng.choice(_VALUES)
    if choice < 0.1:
        del parent[key]
    elif choice < 0.2:
        other, other_key = rng.choice(slots)
        parent[key] = _HOLE
        text = json.dumps(other[other_key])
    elif choice < 0.25:
        parent[key] = old * 100 if isinstance(old, list) else [old]
    elif choice < 0.6 and isinstance(old, str):
        parent[key] = mutate_bytes(rng, old.encode()).decode(errors=rng.choice(("surrogateescape", "ignore")))
    else:
        parent[key] = _HOLE
    return json.dumps(document).replace(f'"{_HOLE}"', text).encode()


def _slots(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield (container, key) for every value inside `value`."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from _slots(value[key])
