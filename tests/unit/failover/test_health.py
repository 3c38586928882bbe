"""How health problems and resource failures rate a host (P5.5, P5.6)."""

from __future__ import annotations

import pytest

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.health import HealthTracker, backoff_ns
from raftctl.failover.model import Eligibility, Failure, HealthChanged, Now
from raftctl.util.quantities import HOUR, SECOND

WEB = "web.service"
DB = "db.service"
VIP = "192.0.2.1"
CRASH = Cause(Reason.RESOURCE_FAILED, WEB)
RESTART = Cause(Reason.RESTARTED, WEB)
DB_CRASH = Cause(Reason.RESOURCE_FAILED, DB)
DB_RESTART = Cause(Reason.RESTARTED, DB)
STOPPED = Cause(Reason.STOPPED_EXTERNALLY, WEB)
REQUIRED = HealthChanged("required", Cause(Reason.CHECK_FAILED, "required"))
OPTIONAL = HealthChanged("optional", Cause(Reason.CHECK_FAILED, "optional"), required=False)
UNLOADABLE = HealthChanged("unit", Cause(Reason.UNIT_UNLOADABLE, WEB))
NO_CARRIER = HealthChanged("interface", Cause(Reason.INTERFACE_DOWN, VIP))
ELIGIBLE = Eligibility.ELIGIBLE, None
DEGRADED = Eligibility.DEGRADED, OPTIONAL.problem
LAST_RESORT = Eligibility.LAST_RESORT, CRASH
UNHEALTHY = Eligibility.UNHEALTHY, REQUIRED.problem
INELIGIBLE = Eligibility.INELIGIBLE, CRASH
BACKOFF_ENDS = "the backoff ends"


def at(seconds):
    return Now(seconds * SECOND, unix_time=1000.0 + seconds)


def solved(change):
    return change._replace(problem=None)


def changing(change):
    return change._replace(is_changing=True)


def tracker(*history):
    """Return a tracker that has seen these changes, failures and `BACKOFF_ENDS`, all within 5 minutes."""
    health = HealthTracker()
    seconds = 0
    for event in history:
        if isinstance(event, HealthChanged):
            health.update(event)
        elif isinstance(event, Cause):
            health.record(at(seconds), event)
        else:
            health.advance(seconds * SECOND, stopped=True)
            seconds += 60
            health.advance(seconds * SECOND, stopped=True)
    return health


def causes(health):
    return [failure.cause for failure in health.failures]


@pytest.mark.parametrize(
    ("history", "standby", "active", "outlook"),
    [
        ([], ELIGIBLE, ELIGIBLE, ELIGIBLE),
        ([OPTIONAL], DEGRADED, DEGRADED, DEGRADED),
        ([REQUIRED], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        ([OPTIONAL, REQUIRED], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        ([REQUIRED, OPTIONAL], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        # Among equals, the cause is the oldest problem, or the latest failure.
        ([OPTIONAL, UNLOADABLE._replace(required=False)], DEGRADED, DEGRADED, DEGRADED),
        ([REQUIRED, UNLOADABLE], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        ([DB_CRASH, CRASH], INELIGIBLE, INELIGIBLE, ELIGIBLE),
        ([DB_CRASH, CRASH, BACKOFF_ENDS], LAST_RESORT, ELIGIBLE, ELIGIBLE),
        # A backoff outranks everything.
        ([CRASH], INELIGIBLE, INELIGIBLE, ELIGIBLE),
        ([CRASH, OPTIONAL], INELIGIBLE, INELIGIBLE, DEGRADED),
        ([CRASH, REQUIRED], INELIGIBLE, INELIGIBLE, UNHEALTHY),
        # An earlier failure ranks between the two kinds of check, and only on a standby.
        ([CRASH, BACKOFF_ENDS], LAST_RESORT, ELIGIBLE, ELIGIBLE),
        ([CRASH, BACKOFF_ENDS, OPTIONAL], LAST_RESORT, DEGRADED, DEGRADED),
        ([CRASH, BACKOFF_ENDS, REQUIRED], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        ([RESTART], (Eligibility.LAST_RESORT, RESTART), ELIGIBLE, ELIGIBLE),
        ([STOPPED, BACKOFF_ENDS], ELIGIBLE, ELIGIBLE, ELIGIBLE),
        # Each source is solved on its own.
        ([solved(REQUIRED)], ELIGIBLE, ELIGIBLE, ELIGIBLE),
        ([REQUIRED, OPTIONAL, solved(REQUIRED)], DEGRADED, DEGRADED, DEGRADED),
        ([REQUIRED, OPTIONAL, solved(OPTIONAL)], UNHEALTHY, UNHEALTHY, UNHEALTHY),
        # Only the outlook follows a run that has not changed the verdict yet.
        ([changing(solved(REQUIRED))], ELIGIBLE, ELIGIBLE, UNHEALTHY),
        ([changing(solved(OPTIONAL))], ELIGIBLE, ELIGIBLE, DEGRADED),
        ([REQUIRED, changing(REQUIRED)], UNHEALTHY, UNHEALTHY, ELIGIBLE),
        ([changing(REQUIRED), OPTIONAL], UNHEALTHY, UNHEALTHY, DEGRADED),
        ([changing(OPTIONAL)], DEGRADED, DEGRADED, ELIGIBLE),
    ],
)
def test_p5_the_worst_finding_decides_the_rating_and_the_outlook(history, standby, active, outlook):
    health = tracker(*history)
    assert health.rate(active=False) == standby
    assert health.rate(active=True) == active
    assert health.outlook(standby[0]) is outlook[0]


@pytest.mark.parametrize(
    ("history", "rating"),
    [
        ([UNLOADABLE], ELIGIBLE),
        ([UNLOADABLE._replace(required=False)], ELIGIBLE),
        ([UNLOADABLE, OPTIONAL], DEGRADED),
        ([UNLOADABLE, REQUIRED], UNHEALTHY),
        ([UNLOADABLE, CRASH], INELIGIBLE),
    ],
)
def test_p5_an_exempt_resource_hides_only_its_own_problems(history, rating):
    assert tracker(*history).rate(active=True, exempt={WEB}) == rating


def test_each_source_reports_its_latest_problem():
    again = REQUIRED._replace(problem=REQUIRED.problem._replace(detail="status 2"))
    health = tracker(REQUIRED, UNLOADABLE, OPTIONAL, again, solved(UNLOADABLE))
    assert health.problems == (again.problem, OPTIONAL.problem)


# --- what counts a failure


@pytest.mark.parametrize(
    ("history", "cause", "moves"),
    [
        ([], RESTART, False),
        ([RESTART], RESTART, False),
        ([RESTART, RESTART], RESTART, True),
        ([RESTART, RESTART, RESTART, BACKOFF_ENDS], RESTART, True),
        ([CRASH, BACKOFF_ENDS], RESTART, False),
        ([CRASH, BACKOFF_ENDS, RESTART], RESTART, True),
        ([CRASH, CRASH, BACKOFF_ENDS], RESTART, True),
        ([DB_RESTART, DB_CRASH, BACKOFF_ENDS, RESTART], RESTART, False),
        ([STOPPED, STOPPED, BACKOFF_ENDS], RESTART, False),
        ([], CRASH, True),
        ([], Cause(Reason.MONITOR_FAILED), True),
        ([], STOPPED, True),
    ],
)
def test_p5_a_failure_moves_the_resources_unless_it_is_one_of_two_restarts(history, cause, moves):
    health = tracker(*history)
    assert health.tolerates(cause) is not moves
    assert health.record(at(100), cause) is moves
    assert health.is_backing_off is moves


@pytest.mark.slow
def test_p5_each_of_512_units_that_restart_in_step_reaches_its_third_failure():
    restarts = [Cause(Reason.RESTARTED, f"worker@{number}.service") for number in range(512)]
    health = tracker(*restarts, *restarts)
    assert not health.is_backing_off
    assert not any(map(health.tolerates, restarts))


def test_the_oldest_failures_are_forgotten_in_a_flood():
    assert tracker(RESTART, RESTART, *[DB_CRASH] * 1023).tolerates(RESTART)


def test_the_latest_32_failures_are_reported_with_their_times():
    health = HealthTracker()
    for seconds in range(40):
        health.record(at(seconds), CRASH)
    assert health.failures == tuple(Failure(CRASH, at(seconds).unix_time) for seconds in range(8, 40))


# --- the backoff


def test_p5_the_backoff_doubles_up_to_a_minute():
    counts = (0, 1, 2, 3, 4, 5, 6, 7, 1000)
    assert [backoff_ns(count) / SECOND for count in counts] == [1, 1, 2, 4, 8, 16, 32, 60, 60]


@pytest.mark.parametrize(
    ("history", "backoff_s"),
    [
        ([CRASH], 1),
        ([STOPPED], 1),
        ([STOPPED, STOPPED, CRASH], 1),
        ([CRASH, CRASH], 2),
        ([DB_CRASH, CRASH], 2),
        ([RESTART, RESTART, RESTART], 4),
        ([DB_RESTART, DB_RESTART, CRASH], 1),
        ([DB_RESTART, DB_RESTART, DB_RESTART, CRASH], 2),
        ([CRASH, DB_RESTART], 1),
    ],
)
def test_p5_every_failure_lengthens_the_backoff_except_the_restarts_of_other_units(history, backoff_s):
    health = tracker(*history)
    end_ns = backoff_s * SECOND
    assert health.advance(0, stopped=True) == health.advance(end_ns - 1, stopped=True) == end_ns
    assert health.is_backing_off
    assert health.advance(end_ns, stopped=True) == (300 * SECOND if health.failures else None)
    assert not health.is_backing_off


def test_p5_the_backoff_begins_only_when_the_resources_have_stopped():
    health = tracker(CRASH)
    assert health.advance(HOUR, stopped=False) is None
    assert health.rate(active=False) == INELIGIBLE
    assert health.advance(2 * HOUR, stopped=True) == 2 * HOUR + SECOND


def test_p5_another_failure_restarts_the_backoff_unless_it_is_tolerated():
    health = tracker(CRASH)
    health.advance(0, stopped=True)
    health.record(at(0), DB_RESTART)
    assert health.advance(SECOND // 2, stopped=True) == SECOND
    health.record(at(0), CRASH)
    assert health.advance(SECOND // 2, stopped=True) == SECOND // 2 + 2 * SECOND


# --- what clears or keeps a failure


def test_p5_each_failure_expires_after_five_minutes():
    health = tracker(RESTART, RESTART)
    health.record(at(10), DB_RESTART)
    assert health.advance(300 * SECOND - 1, stopped=False) == 300 * SECOND
    assert causes(health) == [RESTART, RESTART, DB_RESTART]
    assert health.advance(300 * SECOND, stopped=False) == 310 * SECOND
    assert causes(health) == [DB_RESTART] and health.tolerates(RESTART)
    assert health.advance(310 * SECOND, stopped=False) is None
    assert health.rate(active=False) == ELIGIBLE


def test_a_failure_that_expires_during_a_backoff_is_the_next_event():
    health = tracker(DB_CRASH)
    health.record(at(299), CRASH)
    assert health.advance(299 * SECOND, stopped=True) == 300 * SECOND
    assert health.advance(300 * SECOND, stopped=True) == 301 * SECOND


VIP_FAILED = Cause(Reason.RESOURCE_FAILED, VIP)
CHECK_OF_WEB = HealthChanged("check", Cause(Reason.CHECK_FAILED, WEB))


@pytest.mark.parametrize(
    ("problem", "failures", "kept", "backs_off"),
    [
        (UNLOADABLE, [CRASH], [], False),
        (NO_CARRIER, [VIP_FAILED], [], False),
        (UNLOADABLE, [RESTART], [], False),
        (UNLOADABLE, [DB_CRASH, RESTART, CRASH], [DB_CRASH], False),
        (UNLOADABLE, [CRASH, DB_CRASH], [DB_CRASH], True),
        (NO_CARRIER, [CRASH], [CRASH], True),
        (CHECK_OF_WEB, [CRASH], [CRASH], True),
        # Every poll reports that the unit loads, which solves nothing.
        (solved(UNLOADABLE), [CRASH], [CRASH], True),
    ],
)
def test_p5_a_solved_problem_clears_only_the_failures_that_it_explains(problem, failures, kept, backs_off):
    health = tracker(problem, *failures)
    health.advance(0, stopped=True)
    health.update(solved(problem))
    assert causes(health) == kept
    assert health.is_backing_off is backs_off
    assert (health.advance(0, stopped=True) in (None, 300 * SECOND)) is not backs_off


def test_clearing_the_failures_ends_the_backoff_but_keeps_the_problems():
    health = tracker(OPTIONAL, DB_RESTART, CRASH)
    health.advance(0, stopped=True)
    health.clear_failures()
    assert health.failures == ()
    assert health.rate(active=False) == DEGRADED
    assert health.advance(0, stopped=True) is None
