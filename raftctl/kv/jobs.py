"""The record and the decisions of `raftctl once`. Pure.

A claim stores the time of its invocation rather than a slot number, so a job's period can be changed at any
time. The record keeps the last few claims, so a slot that is claimed late is told apart from one that ran.
"""

from __future__ import annotations

import enum
from typing import Callable, NamedTuple, Optional

from raftctl.kv.rules import OWN_PREFIX
from raftctl.util import quantities
from raftctl.util.errors import UsageError

JOB_PREFIX = OWN_PREFIX + "once/"
DAY_S = 86_400
WEEK_S = 7 * 86_400
# A running `once` updates the record at this interval. After `SILENCE_MS`, its run is unknown. That is about
# one election, so a run whose host lost power hardly delays the next leader.
HEARTBEAT_S = 1.0
SILENCE_MS = 3000

_PERIODS = {"minute": 60, "hour": 3600, "day": DAY_S, "week": WEEK_S}
_FIRST_MONDAY_S = 4 * DAY_S  # 1970-01-05
_CLAIMS_KEPT = 8
_CLOCK_SKEW_S = 60
# When the clocks go forward, cron(8) starts the jobs of the skipped time within this long.
_CATCH_UP_S = 60

# This host's time zone: Unix time → UTC offset in seconds.
TimeZone = Callable[[int], int]


def parse_period(text: str) -> int:
    """Return the period in seconds. Raises `UsageError`."""
    if text in _PERIODS:
        return _PERIODS[text]
    try:
        # A bare number would mean milliseconds.
        period_ns = quantities.parse_duration(text) if text[-1:].isalpha() else 0
    except UsageError:
        period_ns = 0
    if not period_ns or period_ns % quantities.SECOND or quantities.DAY % period_ns:
        raise UsageError(
            f'invalid period "{text}"; use minute, hour, day, week, or a duration that divides '
            "a day, such as 10min"
        )
    return period_ns // quantities.SECOND


class Claim(NamedTuple):
    """One invocation of `once` at Unix time `at`. `utc_offset` is in seconds, and `zone` is for display."""

    id: str
    at: int
    utc_offset: int
    zone: str

    def slot(self, period_s: int, offset_at: TimeZone) -> int:
        """Return the start of the slot: in Unix time below a day, and otherwise in local time.

        Slots follow the local clock, as cron does. One that is shorter than a day starts each time the clock
        shows a multiple of the period, so daylight saving time can make it shorter or longer.
        """
        local = self.at + self.utc_offset
        elapsed_s = (local - _FIRST_MONDAY_S) % period_s
        if period_s >= DAY_S:
            return local - elapsed_s
        start = self.at - elapsed_s
        # If the clocks have changed by whole periods, no boundary has moved.
        change_s = offset_at(self.at) - offset_at(start)
        return start + change_s if change_s % period_s else start

    def is_future(self, now: int) -> bool:
        return self.at > now + _CLOCK_SKEW_S


class Run(NamedTuple):
    """The latest claim whose command was started. Times are Unix time; `exit_status` is set at the end."""

    claim: Claim
    period_s: int
    host: str
    started: float
    heartbeats: int = 0
    exit_status: Optional[int] = None
    duration_s: Optional[float] = None


class JobRecord(NamedTuple):
    """The value of a job's key. `claims` is oldest first, and includes slots that were skipped."""

    claims: tuple[Claim, ...] = ()
    run: Optional[Run] = None
    last_success: Optional[float] = None
    skipped: Optional[Claim] = None  # the latest claim that `run` has kept from starting

    def with_claim(self, claim: Claim) -> JobRecord:
        claims = sorted((*self.claims, claim), key=lambda each: each.at)
        return self._replace(claims=tuple(claims[-_CLAIMS_KEPT:]))

    def without_future(self, now: int) -> JobRecord:
        """Drop the claims that `check_slot` reports as from the future. Others still protect their slots."""
        return self._replace(claims=tuple(claim for claim in self.claims if not claim.is_future(now)))

    def is_running(self, age_ms: int) -> bool:
        """Return True if the last run has neither finished nor gone silent. `age_ms` is that of the key."""
        return self.run is not None and self.run.exit_status is None and age_ms <= SILENCE_MS


class SlotState(enum.Enum):
    FREE = enum.auto()
    OURS = enum.auto()
    TAKEN = enum.auto()
    FORGOTTEN = enum.auto()  # older than every kept claim, so it may have run
    FUTURE_CLAIM = enum.auto()
    OTHER_ZONE = enum.auto()


def check_slot(record: JobRecord, claim: Claim, period_s: int, now: int, offset_at: TimeZone) -> SlotState:
    """Decide whether `claim` may be made at the Unix time `now`."""
    if not record.claims:
        return SlotState.FREE
    last = record.claims[-1]
    if claim in record.claims or (record.run and record.run.claim == claim):
        return SlotState.OURS
    if last.is_future(now):
        return SlotState.FUTURE_CLAIM
    # Offsets at the same instant differ between time zones, but not because of daylight saving time.
    difference_s = last.utc_offset - offset_at(last.at)
    has_other_slots = difference_s and (period_s >= DAY_S or difference_s % period_s)
    # After a full period, the last claim is in an earlier slot in any time zone.
    if has_other_slots and claim.at - last.at < period_s:
        return SlotState.OTHER_ZONE
    slots = [_intended_slot(record, other, period_s, offset_at) for other in record.claims]
    if _intended_slot(record, claim, period_s, offset_at) in slots:
        return SlotState.TAKEN
    oldest = record.claims[0].slot(period_s, offset_at)
    if len(slots) == _CLAIMS_KEPT and claim.slot(period_s, offset_at) <= oldest:
        return SlotState.FORGOTTEN
    return SlotState.FREE


def _intended_slot(record: JobRecord, claim: Claim, period_s: int, offset_at: TimeZone) -> int:
    """Return the slot of `claim`, or the previous one if cron is catching up on that.

    If the clocks go from 01:00 to 02:00, `0 1-23/2 * * *` fires at 02:00. That must not block 03:00.
    """
    earlier_at = claim.at - _CATCH_UP_S
    skipped_s = offset_at(claim.at) - offset_at(earlier_at)
    if 0 < skipped_s < period_s < DAY_S:
        earlier = claim._replace(at=earlier_at, utc_offset=claim.utc_offset - skipped_s)
        previous = earlier.slot(period_s, offset_at)
        if all(other.slot(period_s, offset_at) != previous for other in record.claims):
            return previous
    return claim.slot(period_s, offset_at)
