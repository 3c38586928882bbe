"""When an alert is sent, and what it says, on a fake clock."""

from __future__ import annotations

import pytest

from raftctl.failover.model import Role
from raftctl.failover.notify.alerts import (
    DELAYED_NS,
    PROBLEM_LIMIT,
    SUMMARY_LIMIT,
    Alerts,
    AlertSeverity,
    ObservedProblem,
    StatusObservation,
    Subject,
    compose,
)
from raftctl.util.quantities import SECOND

DOWN = ObservedProblem(Subject("down", "h2"), "h2 down", "start it")
FULL = ObservedProblem(Subject("full", "h2"), "h2 full")
NO_QUORUM = ObservedProblem(Subject("no_quorum"), "no quorum")
PAUSED = ObservedProblem(Subject("paused"), "paused", delay_ns=DELAYED_NS)
OUTAGE = ObservedProblem(Subject("resources_down"), "web down")
LOST = ObservedProblem(Subject("alert_failed", "h1"), "alert lost", delay_ns=None)


class World:
    """One host, which observes once per second. `sent` has the second and the summary of each report."""

    def __init__(self, running_term=0):
        self.alerts = Alerts(running_term)
        self.second = 0
        self.sent = []
        self.is_relay_up = True
        self.last = None

    def run(self, seconds, *problems, role=Role.LEADER, **fields):
        """Observe the same state for `seconds`; return the summaries of the reports sent meanwhile."""
        before = len(self.sent)
        for _ in range(seconds):
            self.alerts.observe(
                StatusObservation(role=role, problems=problems, **fields), self.second * SECOND
            )
            if message := self.alerts.take(self.second * SECOND):
                self.sent.append((self.second, message.summary))
                self.last = message
                self.alerts.finish(self.second * SECOND, succeeded=self.is_relay_up)
            self.second += 1
        return [summary for _, summary in self.sent[before:]]

    def lead(self, seconds, term, *problems):
        return self.run(seconds, *problems, running_term=term, move="moved")

    @property
    def gaps_s(self):
        return [later - former for (former, _), (later, _) in zip(self.sent, self.sent[1:])]


@pytest.fixture
def world():
    return World()


def test_problem_is_reported_once_after_ten_seconds_and_again_when_it_clears(world):
    world.run(1000, DOWN)
    world.run(1000)
    assert world.sent == [(12, "h2 down"), (1007, "cleared: h2 down")]


def test_short_problems_are_not_reported(world):
    for _ in range(5):
        world.run(9, DOWN)
        world.run(6)
    assert world.sent == []


def test_short_gap_neither_restarts_nor_clears_a_problem(world):
    for _ in range(20):
        world.run(4, DOWN)
        world.run(2)
    assert [summary for _, summary in world.sent] == ["h2 down"]


def test_problem_keeps_its_identity_when_its_text_changes(world):
    for second in range(30):
        world.run(1, DOWN._replace(text=f"for {second} s"))
    world.run(30)
    assert [summary for _, summary in world.sent] == ["for 12 s", "cleared: for 12 s"]


def test_delayed_problem_counts_after_ten_minutes(world):
    assert world.run(599, PAUSED) + world.run(10) + world.run(600, PAUSED) == []
    assert world.run(3, PAUSED) == ["paused"]


def test_failed_alert_triggers_none_but_is_listed(world):
    assert world.run(1000, LOST) == []
    assert world.lead(5, 1, LOST) + world.lead(100, 1) == ["moved"]
    assert "alert lost" in compose(StatusObservation(problems=(LOST,)), ["moved"]).text


def test_changes_that_happen_together_share_a_report(world):
    assert world.run(1, DOWN) + world.run(20, DOWN, FULL) == ["h2 down; h2 full"]
    assert world.run(3, FULL) + world.run(20) == ["cleared: h2 down; cleared: h2 full"]


def test_failover_sends_three_reports(world):
    world.run(5, role=Role.STANDBY)
    world.run(4, DOWN, role=Role.UNKNOWN)
    assert world.lead(60, 2, DOWN) + world.lead(60, 2) == ["moved", "h2 down", "cleared: h2 down"]


def test_short_problem_that_a_report_has_listed_is_cleared(world):
    assert world.lead(4, 2, DOWN) + world.lead(60, 2) == ["moved", "cleared: h2 down"]


def test_standby_is_silent_until_it_leads(world):
    assert world.run(100, FULL, role=Role.STANDBY) + world.run(9, FULL, role=Role.UNKNOWN) == []
    assert world.lead(100, 2, FULL) == ["moved; h2 full"]


def test_host_without_a_leader_speaks_for_itself_and_clears_as_a_standby(world):
    assert world.run(100, NO_QUORUM, DOWN, role=Role.UNKNOWN) == ["no quorum; h2 down"]
    assert world.run(100, DOWN, role=Role.STANDBY) == ["cleared: no quorum"]
    assert world.run(100, role=Role.STANDBY) == ["cleared: h2 down"]


def test_standby_that_has_a_leader_again_leaves_new_problems_to_it(world):
    assert world.run(100, DOWN, role=Role.UNKNOWN) == ["h2 down"]
    assert world.run(100, DOWN, FULL, role=Role.STANDBY) == []


def test_problem_of_a_silent_host_does_not_clear(world):
    world.run(20, FULL)
    assert world.run(100, silent=("h2",)) + world.run(100, FULL) == []
    assert world.run(10) == ["cleared: h2 full"]


def test_problem_of_the_cluster_does_not_clear_without_a_leader(world):
    world.run(20, NO_QUORUM, role=Role.UNKNOWN)
    assert world.run(100, role=Role.UNKNOWN) == []
    assert world.lead(100, 2) == ["moved; cleared: no quorum"]


@pytest.mark.parametrize("on_s, off_s", [(13, 8), (15, 15), (30, 10), (13, 40)])
def test_flapping_problem_is_reported_once_a_minute_and_ends_with_the_truth(world, on_s, off_s):
    for _ in range(30):
        world.run(on_s, DOWN)
        world.run(off_s)
    world.run(100)
    assert len(world.sent) > 5 and min(world.gaps_s[1:]) >= 60
    assert world.sent[-1][1] == "cleared: h2 down"


def test_rate_is_limited_for_the_host_whatever_the_subject(world):
    problems = []
    for number in range(15):
        problems.append(DOWN._replace(subject=Subject("down", str(number))))
        world.run(15, *problems)
    assert world.gaps_s == [15, 60, 60, 60]


@pytest.mark.parametrize("role", [Role.LEADER, Role.STANDBY, Role.UNKNOWN])
def test_every_host_reports_an_outage_and_its_end(world, role):
    assert world.run(13, role=role, outage=OUTAGE) == ["web down"]
    assert world.last.severity is AlertSeverity.CRITICAL
    assert world.run(300, role=role, outage=OUTAGE) == []
    (summary,) = world.run(300, role=Role.STANDBY)
    assert summary.startswith("recovered")


def test_recovery_is_not_headed_by_a_move_that_did_not_last(world):
    world.run(20, outage=OUTAGE)
    world.lead(2, 1)
    world.run(5, outage=OUTAGE)
    (summary,) = world.run(100, role=Role.STANDBY)
    assert "moved" not in summary and "moved" in world.last.text


def test_gap_in_a_failover_is_no_outage(world):
    assert world.run(9, outage=OUTAGE) + world.lead(3, 2) == ["moved"]
    assert world.lead(100, 2) + world.run(9, outage=OUTAGE) == []


@pytest.mark.parametrize("is_relay_up", [True, False])
def test_first_report_of_an_outage_does_not_wait(world, is_relay_up):
    world.is_relay_up = is_relay_up
    world.lead(20, 1, DOWN)
    assert world.run(13, outage=OUTAGE) == ["web down"]
    assert "cleared: h2 down" in world.last.text


@pytest.mark.slow
@pytest.mark.parametrize("down_s, up_s", [(1, 1), (1, 5), (8, 2), (30, 12)])
def test_crash_loop_is_one_outage(world, down_s, up_s):
    for term in range(1, 100):
        world.run(down_s, DOWN if term % 2 else FULL, outage=OUTAGE)
        world.lead(up_s, term)
    # Until they crash again, the first start looks like any other failover.
    if world.sent[0][1] == "moved":
        del world.sent[0]
    assert world.sent[0][0] < 30 and min(world.gaps_s) >= 60
    assert all(summary.startswith("web down") for _, summary in world.sent)
    assert not any("cleared" in summary or "moved" in summary for _, summary in world.sent)


def switch_over(world, term, down_s, up_s, *problems):
    world.run(down_s, outage=OUTAGE)
    world.run(
        up_s,
        *problems,
        running_term=term,
        switchover_term=term,
        move="moved",
        severity=AlertSeverity.WARNING if problems else AlertSeverity.OK,
    )


@pytest.mark.parametrize("down_s, up_s", [(1, 3), (3, 10), (9, 4)])
@pytest.mark.parametrize("follows_failover", [False, True])
def test_switchovers_in_a_row_are_no_outage(world, down_s, up_s, follows_failover):
    if follows_failover:
        world.run(3, outage=OUTAGE)
        world.lead(10, 1)
    for term in range(2, 30):
        switch_over(world, term, down_s, up_s)
    assert {summary for _, summary in world.sent} == {"moved"}


def test_switchover_that_leaves_the_resources_down_is_an_outage(world):
    switch_over(world, 1, 2, 10)
    assert world.run(13, outage=OUTAGE, switchover_term=2) == ["web down"]


def test_crash_loop_in_the_term_of_a_switchover_is_an_outage(world):
    for _ in range(5):
        switch_over(world, 1, 1, 5)
    assert [summary for _, summary in world.sent] == ["moved", "web down"]


def test_report_of_a_switchover_omits_a_problem_until_it_has_lasted(world):
    switch_over(world, 1, 1, 5, DOWN)
    assert world.last.severity is AlertSeverity.OK and "h2 down" not in world.last.text
    assert world.lead(200, 1) == []
    switch_over(world, 2, 1, 20, DOWN)
    assert [summary for _, summary in world.sent] == ["moved", "moved", "h2 down"]


def test_report_of_a_switchover_lists_an_older_problem(world):
    world.run(20, FULL, role=Role.STANDBY)
    switch_over(world, 1, 1, 5, FULL, DOWN)
    assert world.last.severity is AlertSeverity.WARNING
    assert "problem: h2 full" in world.last.text and "h2 down" not in world.last.text


def test_report_is_retried_with_the_current_state_until_it_is_delivered(world):
    world.is_relay_up = False
    world.lead(200, 1, DOWN)
    assert world.gaps_s == [2, 4, 8, 60, 60, 60]
    world.is_relay_up = True
    assert world.lead(300, 1, FULL) == ["moved; h2 full; cleared: h2 down"]


def test_former_leader_still_names_its_last_unreported_failover(world):
    world.is_relay_up = False
    world.run(20, running_term=1, move="moved", time="noon")
    world.run(20, running_term=3, move="moved", time="night")
    world.is_relay_up = True
    assert world.run(300, role=Role.STANDBY) == ["at night, moved"]


def test_outage_that_ends_before_it_can_be_reported_is_not_lost(world):
    world.is_relay_up = False
    world.run(40, outage=OUTAGE, time="noon")
    world.is_relay_up = True
    (summary,) = world.run(300)
    assert summary.startswith("recovered") and "noon" in summary


def test_retries_go_on_when_the_news_is_no_longer_this_hosts_to_report(world):
    world.is_relay_up = False
    world.run(40, DOWN)
    assert world.alerts.is_failing
    world.is_relay_up = True
    assert len(world.run(300, DOWN, role=Role.STANDBY)) == 1
    assert "h2 down" in world.last.text and not world.alerts.is_failing


def test_problem_that_returns_much_later_is_not_flapping(world):
    for _ in range(2):
        assert world.run(13, DOWN) + world.run(8) == ["h2 down", "cleared: h2 down"]
        world.run(120)


def test_resources_that_keep_moving_are_reported_once_a_minute(world):
    for term in range(1, 60):
        world.lead(5, term)
    assert len(world.sent) > 4 and min(world.gaps_s[1:]) >= 60


def test_lease_that_lapses_within_a_term_is_not_a_move(world):
    assert world.lead(5, 1) + world.run(2, role=Role.UNKNOWN) + world.lead(100, 1) == ["moved"]


def test_resources_that_stay_during_a_pause_have_not_moved(world):
    assert world.run(10, running_term=5) + world.lead(100, 5) == []


def test_resources_that_already_run_have_not_moved():
    world = World(running_term=5)
    assert world.lead(100, 5) == []
    assert world.lead(100, 6) == ["moved"]


def test_only_a_standby_with_nothing_to_clear_polls_slowly(world):
    world.run(20, DOWN)
    fast_ns = world.alerts.poll_ns
    world.run(1, DOWN, role=Role.STANDBY)
    assert world.alerts.poll_ns == fast_ns
    world.run(10, role=Role.STANDBY)
    assert world.alerts.poll_ns > fast_ns


def test_past_problems_take_no_memory(world):
    for number in range(50):
        world.run(number % 20, DOWN._replace(subject=Subject("down", str(number))))
    world.run(200)
    assert vars(world.alerts)["_tracked"] == {}


def test_report_has_the_change_the_leader_and_the_advice():
    seen = StatusObservation("h1", "noon", Role.LEADER, AlertSeverity.WARNING, ("h1 leads",), (DOWN,))
    message = compose(seen, ["moved"], ["h2 full"])
    assert (message.summary, message.severity) == ("moved; cleared: h2 full", AlertSeverity.WARNING)
    assert message.text.splitlines() == [
        message.summary,
        "",
        "h1 leads",
        "problem: h2 down",
        "    try: start it",
        "cleared: h2 full",
        "",
        "sent by raftctl on h1 at noon",
    ]


def test_report_of_many_changes_stays_short():
    message = compose(StatusObservation(), ["x" * SUMMARY_LIMIT], ["y"] * 1000)
    assert message.summary == "x" * SUMMARY_LIMIT + f" (and {PROBLEM_LIMIT} more)"
    assert message.text.count("cleared") == PROBLEM_LIMIT
