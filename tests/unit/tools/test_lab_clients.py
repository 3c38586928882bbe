"""Converting the lab clients' logs into a history for the linearizability checker."""

from __future__ import annotations

import json
import sys

import pytest
from support.paths import TOP

sys.path.insert(0, str(TOP / "tests" / "lab"))

from harness import clients
from harness.clients import DONE, FOREVER, REFUSED, UNKNOWN


def lines(*history):
    return [json.dumps(one) + "\n" for one in history]


def request(kind, at, value=None, expected=0):
    return {"kind": kind, "key": "a", "value": value, "expected": expected, "at": at}


def replied(at, **reply):
    return {"reply": reply, "at": at}


def error(at, code, **fields):
    return replied(at, ok=False, error=dict(fields, code=code))


@pytest.mark.parametrize(
    "kind, reply, expected",
    [
        ("put", replied(2, ok=True, revision=7), ("put", DONE, 7, b"v", None, None)),
        ("cas", replied(2, ok=True, revision=7), ("cas", DONE, 7, b"v", None, None)),
        ("cas", error(2, "compare_failed", revision=5), ("cas", DONE, 5, b"v", None, "compare_failed")),
        ("del", error(2, "not_found"), ("delete", DONE, 0, b"v", None, "not_found")),
        ("get", replied(2, ok=True, value="w", revision=7), ("get", DONE, 7, b"v", b"w", None)),
        ("get", error(2, "not_found"), ("get", DONE, 0, b"v", None, "not_found")),
        ("put", error(2, "timeout"), ("put", REFUSED, 0, b"v", None, None)),
        ("put", error(2, "unknown_outcome"), ("put", UNKNOWN, 0, b"v", None, None)),
        ("get", error(2, "unknown_outcome"), ("get", REFUSED, 0, b"v", None, None)),
    ],
)
def test_reply_maps_to_outcome(kind, reply, expected):
    (found,) = clients.operations(lines(request(kind, 1, "v", 3), reply))
    assert (found.kind, found.outcome, found.revision, found.written, found.value, found.code) == expected
    assert (found.key, found.begin, found.end) == (b"a", 1, 2)
    assert found.expected == (3 if kind == "cas" else None)


def test_write_in_flight_at_exit_has_unknown_outcome():
    history = lines(request("put", 1, "v"), replied(2, ok=True, revision=7), request("put", 3, "w"))
    cut = json.dumps(replied(9, ok=True, revision=8))[:20]
    for end in ([], [cut]):
        first, last = clients.operations(history + end)
        assert first.outcome == DONE and (last.outcome, last.end) == (UNKNOWN, FOREVER)
    assert clients.operations(lines(request("get", 1))) == [
        clients.operation(request("get", 1), None, FOREVER)._replace(outcome=REFUSED)
    ]


def test_read_that_misses_an_acknowledged_write_is_detected():
    history = clients.operations(
        lines(
            request("put", 1, "v"), replied(2, ok=True, revision=7), request("get", 3), error(4, "not_found")
        )
    )
    assert clients.find_violation(history) is not None
