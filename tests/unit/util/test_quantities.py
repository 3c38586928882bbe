"""Parsing and formatting of durations."""

from __future__ import annotations

import pytest

from raftctl.util import quantities
from raftctl.util.errors import UsageError
from raftctl.util.quantities import DAY, HOUR, MILLISECOND, MINUTE, SECOND, parse_duration, render_duration


@pytest.mark.parametrize(
    "value, expected",
    [
        ("200 millisecond", 200 * MILLISECOND),
        ("200 milliseconds", 200 * MILLISECOND),
        ("200ms", 200 * MILLISECOND),
        ("1 second", SECOND),
        ("1.5s", 1500 * MILLISECOND),
        ("1.5 Sec", 1500 * MILLISECOND),
        ("2 min", 2 * MINUTE),
        ("2 Minutes", 2 * MINUTE),
        ("1m", MINUTE),
        ("1 h", HOUR),
        ("3 days", 3 * DAY),
        ("  7  s ", 7 * SECOND),
        ("250", 250 * MILLISECOND),
        ("0.1 s", 100 * MILLISECOND),
        ("0.0000000019 s", 1),
        ("0", 0),
        (200, 200 * MILLISECOND),
        (0, 0),
        (0.5, MILLISECOND // 2),
        (1.1, 1_100_000),
        (1e3, SECOND),
    ],
)
def test_duration_is_parsed_without_rounding_errors(value, expected):
    assert parse_duration(value) == expected


@pytest.mark.parametrize(
    "value, message",
    [
        ("", '"" is not a duration; use "200 ms" or "1.5 s"'),
        ("fast", '"fast" is not a duration; use "200 ms" or "1.5 s"'),
        ("1,5 s", '"1,5 s" is not a duration; use "200 ms" or "1.5 s"'),
        ("1 s 5 ms", '"1 s 5 ms" is not a duration; use "200 ms" or "1.5 s"'),
        ("1.s", '"1.s" is not a duration; use "200 ms" or "1.5 s"'),
        ("1 s\n", '"1 s\\n" is not a duration; use "200 ms" or "1.5 s"'),
        ("\u0661 s", '"\\u0661 s" is not a duration; use "200 ms" or "1.5 s"'),
        ("1 \u017f", '"1 \\u017f" is not a duration; use "200 ms" or "1.5 s"'),
        ("5 weeks", '"weeks" in "5 weeks" is not a time unit; use ms, s, min or h'),
        ("-1 s", '"-1 s" is negative'),
        (-1, "-1 is negative"),
        ("1001 days", '"1001 days" is too long; at most 24000 h'),
        (10**30, f"{10**30} is too long; at most 24000 h"),
        (float("inf"), 'Infinity is not a duration; use "200 ms" or "1.5 s"'),
        (float("nan"), 'NaN is not a duration; use "200 ms" or "1.5 s"'),
        (True, 'true is not a duration; use "200 ms" or "1.5 s"'),
        (None, 'null is not a duration; use "200 ms" or "1.5 s"'),
    ],
)
def test_invalid_duration_is_rejected_with_a_hint(value, message):
    with pytest.raises(UsageError) as refused:
        parse_duration(value)
    assert str(refused.value) == message


@pytest.mark.parametrize(
    "span, expected",
    [
        (0, "0 ms"),
        (250_000, "0.25 ms"),
        (50 * MILLISECOND, "50 ms"),
        (999 * MILLISECOND, "999 ms"),
        (SECOND, "1 s"),
        (1500 * MILLISECOND, "1.5 s"),
        (1043 * MILLISECOND, "1.043 s"),
        (MINUTE, "1 min"),
        (90 * SECOND, "90 s"),
        (90 * MINUTE, "90 min"),
        (2 * HOUR, "2 h"),
        (quantities.LONGEST, "24000 h"),
        (-5 * SECOND, "-5 s"),
    ],
)
def test_duration_is_rendered_in_a_suitable_unit(span, expected):
    assert render_duration(span) == expected


def test_rendered_duration_round_trips():
    spans = [
        n * MILLISECOND for n in (1, 3, 100, 999, 1000, 1001, 59_999, 60_000, 61_500, 3_600_000, 86_400_000)
    ]
    assert [parse_duration(render_duration(span)) for span in spans] == spans
