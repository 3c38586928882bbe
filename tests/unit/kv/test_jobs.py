"""Periods, slots and claims of `once`."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

import pytest

from raftctl.kv.jobs import (
    DAY_S,
    SILENCE_MS,
    WEEK_S,
    Claim,
    JobRecord,
    Run,
    SlotState,
    check_slot,
    parse_period,
)
from raftctl.util.errors import UsageError

FREE = SlotState.FREE
TAKEN = SlotState.TAKEN
HOUR_S = 3600


def claim(local_time, claim_id="ours"):
    moment = datetime.fromisoformat(local_time)
    return Claim(claim_id, int(moment.timestamp()), int(moment.utcoffset().total_seconds()), "")


def utc(at):
    return 0


def check(period_s, last_time, our_time, offset_at_last=None):
    """If the two times have different offsets, the clocks have changed just before `our_time`."""
    last = claim(last_time, "theirs")
    ours = claim(our_time)
    before = last.utc_offset if offset_at_last is None else offset_at_last
    return check_slot(
        JobRecord((last,)), ours, period_s, ours.at, lambda at: before if at < ours.at else ours.utc_offset
    )


def claimed_at(*times):
    record = JobRecord()
    for at in times:
        record = record.with_claim(Claim(str(at), at, 0, ""))
    return record


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("minute", 60),
        ("hour", 3600),
        ("day", DAY_S),
        ("week", WEEK_S),
        ("10min", 600),
        ("1s", 1),
        ("24h", DAY_S),
    ],
)
def test_period_is_a_word_or_a_duration_that_divides_a_day(text, seconds):
    assert parse_period(text) == seconds


@pytest.mark.parametrize("text", ["", "month", "7min", "48h", "0s", "-1h", "500ms", "60000", "1e999s"])
def test_other_periods_are_refused(text):
    with pytest.raises(UsageError):
        parse_period(text)


@pytest.mark.parametrize(
    ("period_s", "last", "ours", "expected"),
    [
        (600, "2026-05-05T10:00:00+00:00", "2026-05-05T10:09:59+00:00", TAKEN),
        (600, "2026-05-05T10:09:59+00:00", "2026-05-05T10:10:00+00:00", FREE),
        (3600, "2026-05-05T10:00:00+05:30", "2026-05-05T10:59:59+05:30", TAKEN),
        (DAY_S, "2026-05-05T00:00:00+09:00", "2026-05-05T23:59:59+09:00", TAKEN),
        (DAY_S, "2026-05-05T23:59:59+09:00", "2026-05-06T00:00:00+09:00", FREE),
        # May 4 is a Monday.
        (WEEK_S, "2026-05-04T00:00:00-07:00", "2026-05-10T23:59:59-07:00", TAKEN),
        (WEEK_S, "2026-05-03T23:59:59-07:00", "2026-05-04T00:00:00-07:00", FREE),
        (WEEK_S, "2026-12-31T12:00:00+00:00", "2027-01-01T12:00:00+00:00", TAKEN),
    ],
)
def test_slot_boundaries(period_s, last, ours, expected):
    assert check(period_s, last, ours) is expected


@pytest.mark.parametrize(
    ("period_s", "last", "ours", "expected"),
    [
        (3600, "2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+01:00", FREE),  # the repeated hour
        (DAY_S, "2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+01:00", TAKEN),
        (DAY_S, "2026-10-25T00:00:00+02:00", "2026-10-25T23:59:59+01:00", TAKEN),  # a day of 25 hours
        (DAY_S, "2026-03-29T00:00:00+01:00", "2026-03-30T00:00:00+02:00", FREE),  # a day of 23 hours
    ],
)
def test_daylight_saving_time_neither_repeats_nor_drops_a_slot(period_s, last, ours, expected):
    assert check(period_s, last, ours) is expected


class ClockChange(NamedTuple):
    """At the local time `when`, the clocks move by `by_s` seconds."""

    when: str
    by_s: int

    def offset_at(self, at):
        change = claim(self.when)
        return change.utc_offset + (self.by_s if at >= change.at else 0)

    def local(self, at):
        return at + self.offset_at(at)

    def times(self):
        """Return every fifth minute, as Unix time, from a day before the change to a day after it."""
        change = claim(self.when).at
        return range(change - DAY_S, change + DAY_S, 300)

    def runs(self, period_s, times):
        """Invoke `once` at each of `times`, and return those at which it gets a slot."""
        record = JobRecord()
        runs = []
        for at in times:
            ours = Claim(str(len(runs)), at, self.offset_at(at), "")
            if check_slot(record, ours, period_s, at, self.offset_at) is FREE:
                record = record.with_claim(ours)
                runs.append(at)
        return runs


FORWARD = {
    "London": ClockChange("2027-03-28T01:00+00:00", HOUR_S),
    "Berlin": ClockChange("2027-03-28T02:00+01:00", HOUR_S),
    "Chicago": ClockChange("2027-03-14T02:00-06:00", HOUR_S),
    "Santiago": ClockChange("2027-09-05T00:00-04:00", HOUR_S),
    "Lord Howe": ClockChange("2027-10-03T02:00+10:30", HOUR_S // 2),
}
BACK = {
    "London": ClockChange("2027-10-31T02:00+01:00", -HOUR_S),
    "Berlin": ClockChange("2027-10-31T03:00+02:00", -HOUR_S),
    "Chicago": ClockChange("2027-11-07T02:00-05:00", -HOUR_S),
    "Santiago": ClockChange("2027-04-04T00:00-03:00", -HOUR_S),
}
CHANGES = [*FORWARD.values(), *BACK.values()]
PERIODS = [600, 1800, *(hours * HOUR_S for hours in (1, 2, 3, 4, 6, 8, 12))]


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES, ids=str)
def test_a_cron_line_with_a_wildcard_runs_once_each_time_it_fires_while_the_clocks_change(change):
    """As in `M */6 * * *`, which cron fires whenever the clock matches. Two hosts invoke each run."""
    for period_s in PERIODS:
        for minute_s in range(0, min(period_s, HOUR_S), 900):
            fired = [at for at in change.times() if change.local(at) % period_s == minute_s]
            assert change.runs(period_s, sorted([*fired, *(at + 90 for at in fired)])) == fired, period_s


@pytest.mark.slow
@pytest.mark.parametrize("change", FORWARD.values(), ids=FORWARD)
def test_a_run_that_cron_catches_up_on_does_not_take_the_next_slot(change):
    """As in `0 1-23/2 * * *`, which cron fires right after the change if the clock has skipped its time."""
    for period_s in (each for each in PERIODS if each > HOUR_S):
        for phase_s in range(0, period_s, 1800):
            fired = [
                at
                for at in change.times()
                if (change.local(at) - phase_s) // period_s > (change.local(at - 1) - phase_s) // period_s
            ]
            assert change.runs(period_s, sorted([*fired, *(at + 30 for at in fired)])) == fired, period_s


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES, ids=str)
def test_frequent_invocations_run_only_when_the_clock_reaches_a_multiple_of_the_period(change):
    first, *rest = change.times()
    for period_s in PERIODS:
        starts = [
            at
            for at in rest
            if change.local(at) % period_s == 0
            or change.local(at) // period_s > change.local(at - 1) // period_s
        ]
        assert change.runs(period_s, change.times()) == [first, *starts], period_s


@pytest.mark.parametrize(
    ("period_s", "expected"),
    [
        (WEEK_S, SlotState.OTHER_ZONE),
        (DAY_S, SlotState.OTHER_ZONE),
        (6 * HOUR_S, SlotState.OTHER_ZONE),
        (HOUR_S, TAKEN),
    ],
)
def test_another_time_zone_is_an_error_only_if_its_slots_differ(period_s, expected):
    assert check(period_s, "2026-05-05T23:00:00+00:00", "2026-05-06T01:00:00+02:00", 7200) is expected


@pytest.mark.parametrize(
    ("local_time", "expected"),
    [("2026-05-06T03:00:00+02:00", SlotState.OTHER_ZONE), ("2026-05-06T05:00:00+02:00", FREE)],
)
def test_another_time_zone_is_an_error_only_for_one_period(local_time, expected):
    assert check(DAY_S, "2026-05-05T03:00:00+00:00", local_time, 7200) is expected


def test_claim_from_the_future_is_reported_but_slight_skew_is_not():
    assert check(DAY_S, "2026-05-05T12:00:00+00:00", "2026-05-05T10:00:00+00:00") is SlotState.FUTURE_CLAIM
    assert check(DAY_S, "2026-05-05T10:00:05+00:00", "2026-05-05T10:00:00+00:00") is TAKEN


def test_only_the_id_makes_a_claim_ours():
    ours = Claim("ours", 600, 0, "")
    assert check_slot(JobRecord((ours,)), ours, 60, 600, utc) is SlotState.OURS
    assert check_slot(JobRecord((ours._replace(id="theirs"),)), ours, 60, 600, utc) is TAKEN


@pytest.mark.parametrize(("at", "expected"), [(60, SlotState.FORGOTTEN), (2400, TAKEN), (2340, FREE)])
def test_late_invocation_gets_its_slot_only_if_that_certainly_has_not_run(at, expected):
    record = claimed_at(60, *range(120, 2401, 120), 2520)
    assert check_slot(record, Claim("late", at, 0, ""), 60, 2520, utc) is expected


def test_dropping_future_claims_keeps_a_concurrent_one():
    assert claimed_at(540, 601, 9000).without_future(599) == claimed_at(540, 601)


def test_run_is_running_until_it_ends_or_goes_silent():
    run = Run(Claim("a", 0, 0, ""), 60, "h1", 0.0)
    assert JobRecord(run=run).is_running(SILENCE_MS)
    assert not JobRecord(run=run).is_running(SILENCE_MS + 1)
    assert not JobRecord(run=run._replace(exit_status=0)).is_running(0)
