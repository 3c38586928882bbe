"""What the alerts take from a reply to `status`."""

from __future__ import annotations

import pytest
from support.samples.facts import address, report, row

from raftctl import ipc
from raftctl.failover.causes import Reason
from raftctl.failover.model import Role, State
from raftctl.failover.notify.alerts import DELAYED_NS, OUTAGE_NS, PROMPT_NS, Alerts, AlertSeverity, compose
from raftctl.observe.alerts import to_observation
from raftctl.observe.problems import Problem, ProblemCode, ProblemReport
from raftctl.observe.report import (
    LeaderChangeSummary,
    PauseSummary,
    ResourceSummary,
    StateReply,
    StatusReply,
)
from raftctl.util.addresses import parse
from raftctl.util.quantities import SECOND

RUNNING = ResourceSummary(State.RUNNING)


def observe(*problems, state="LEADER", other="FOLLOWER", has_resources=True, **fields):
    """Return the observation of h1 in `state`. h2 is in the state `other`, and h3 is silent."""
    members = (
        row("h1", report=report(state, has_workload=has_resources)),
        row("h2", report=report(other), is_leader=state == "FOLLOWER"),
        row("h3"),
    )
    status = StatusReply(
        StateReply(state, address=address("h1"), name="h1", term=7), members, problems=problems
    )
    return to_observation(status._replace(**fields), "noon")


def problem(code, host=""):
    return Problem(code, host, peer=parse(address("h3"))).render()


@pytest.mark.parametrize(
    "state, other, role, severity",
    [
        ("LEADER", "FOLLOWER", Role.LEADER, AlertSeverity.OK),
        ("FOLLOWER", "LEADER", Role.STANDBY, AlertSeverity.OK),
        pytest.param("FOLLOWER", "CANDIDATE", Role.UNKNOWN, AlertSeverity.CRITICAL, id="interim leader"),
        ("CANDIDATE", "FOLLOWER", Role.UNKNOWN, AlertSeverity.CRITICAL),
    ],
)
def test_only_a_promoted_leader_speaks_for_the_cluster(state, other, role, severity):
    seen = observe(state=state, other=other, resources=RUNNING)
    assert (seen.role, seen.severity, seen.silent) == (role, severity, (address("h3"),))
    assert bool(seen.move) == (role is Role.LEADER)


def test_p5_no_alert_says_cleared_when_the_failure_of_a_lasting_failed_start_expires():
    alerts = Alerts(running_term=7)
    failed_start = problem(ProblemCode.START_FAILED, "h2")
    phases = [(problem(ProblemCode.RESOURCE_FAILED, "h2"), failed_start), (failed_start,), ()]
    sent = []
    for second in range(900):
        alerts.observe(observe(*phases[second // 300], resources=RUNNING), second * SECOND)
        if message := alerts.take(second * SECOND):
            alerts.finish(second * SECOND, succeeded=True)
            sent.append((second // 300, "cleared" in message.text))
    assert sent == [(0, False), (2, True)]


def test_difference_alerts_after_ten_minutes_and_does_not_clear_while_a_host_is_away():
    alerts = Alerts(running_term=7)
    differs = observe(problem(ProblemCode.FILES_DIFFER))._replace(silent=())
    away = observe()
    sent = []
    for second, seen in enumerate([differs] * 700 + [away] * 200 + [away._replace(silent=())] * 100):
        alerts.observe(seen, second * SECOND)
        if alerts.take(second * SECOND):
            alerts.finish(second * SECOND, succeeded=True)
            sent.append(second // 100)
    assert sent == [6, 9]


def test_move_is_announced_once_the_resources_run():
    change = LeaderChangeSummary(address("h2"), text="h2 drained")
    assert observe(resources=ResourceSummary(State.STARTING), leader_change=change).running_term == 0
    seen = observe(resources=RUNNING, leader_change=change)
    assert (seen.running_term, seen.move) == (7, "resources moved to h1 (h2 drained)")
    assert observe(has_resources=False).move == "h1 is now the leader"


@pytest.mark.parametrize("host, term", [("h1", 7), ("h2", 0)])
def test_nothing_moves_during_a_pause(host, term):
    seen = observe(resources=RUNNING, pause=PauseSummary("noon", runs_at=address(host)))
    assert (seen.running_term, seen.move) == (term, "")


def test_each_unreachable_member_is_one_subject_whatever_the_error():
    codes = (ProblemCode.PEER_SILENT, ProblemCode.PEER_TIMEOUT, ProblemCode.NO_ROUTE, ProblemCode.PEER_DOWN)
    seen = observe(*(problem(code, host) for code in codes for host in ("h2", "h3")))
    assert sorted(subject.member for subject in {each.subject for each in seen.problems}) == [
        address("h2"),
        address("h3"),
    ]
    assert seen.severity is AlertSeverity.WARNING


def test_problem_that_a_member_reports_has_the_same_subject_on_every_host():
    seen = observe(problem(ProblemCode.DISK_SLOW).reported_by("h2"), problem(ProblemCode.DISK_SLOW, "h2"))
    assert seen.problems[0].subject == seen.problems[1].subject == ("disk_slow", address("h2"))


def test_strangers_with_a_wrong_key_are_one_subject():
    seen = observe(*(problem(ProblemCode.SECRET_MISMATCH, f"192.0.2.{number}") for number in range(5)))
    assert len({each.subject for each in seen.problems}) == 1


@pytest.mark.parametrize(
    "code, delay_ns",
    [
        (ProblemCode.PEER_DOWN, PROMPT_NS),
        (ProblemCode.PAUSED_HOST_DOWN, PROMPT_NS),
        (ProblemCode.PAUSED, DELAYED_NS),
        (ProblemCode.SERVICES_DIFFER, DELAYED_NS),
        (ProblemCode.CHANGE_DEFERRED, DELAYED_NS),
        (ProblemCode.ADDITION_FAILED, PROMPT_NS),
        (ProblemCode.ALERT_FAILED, None),
    ],
)
def test_delay_follows_from_the_code(code, delay_ns):
    assert observe(problem(code)).problems[0].delay_ns == delay_ns


def test_lost_quorum_leads_the_first_report_although_it_is_diagnosed_late():
    down = problem(ProblemCode.PEER_TIMEOUT, "h3")
    no_quorum = problem(ProblemCode.NO_QUORUM)
    # When the others return, it takes them a moment to vote.
    timeline = [(down,)] * 8 + [(down, no_quorum)] * 30 + [(down, problem(ProblemCode.NO_VOTES))] * 4
    alerts = Alerts()
    sent = []
    for second, problems in enumerate(timeline):
        alerts.observe(observe(*problems, state="CANDIDATE"), second * SECOND)
        if message := alerts.take(second * SECOND):
            sent.append((second, message.summary))
            alerts.finish(second * SECOND, succeeded=True)
    assert sent == [(12, f"{no_quorum.problem}; {down.problem}")]


@pytest.mark.parametrize("code, term", [(Reason.TRANSFER, 7), (Reason.RESOURCE_FAILED, 0)])
def test_only_a_planned_move_is_a_switchover(code, term):
    assert observe(leader_change=LeaderChangeSummary(address("h2"), code)).switchover_term == term


@pytest.mark.parametrize("away_s, is_healthy", [(3, True), (30, True), (70, False)])
def test_rolling_restart_reports_only_the_move_unless_the_host_stays_away(away_s, is_healthy):
    change = LeaderChangeSummary(address("h3"), Reason.PLANNED_RESTART, text="restart")
    away = (problem(ProblemCode.NO_STANDBY), problem(ProblemCode.PEER_RESTARTING, "h3"))
    alerts = Alerts()
    sent = []
    for second, problems in enumerate([away] * away_s + [()] * 100):
        alerts.observe(observe(*problems, resources=RUNNING, leader_change=change), second * SECOND)
        if message := alerts.take(second * SECOND):
            sent.append(message)
            alerts.finish(second * SECOND, succeeded=True)
    move, *later = sent
    assert (move.summary, move.severity) == ("resources moved to h1 (restart)", AlertSeverity.OK)
    assert "problem" not in move.text and "h1 leads" in move.text
    assert (not later) == is_healthy


def test_resources_that_run_nowhere_are_an_outage_and_not_also_a_problem_to_clear():
    down = problem(ProblemCode.RESOURCES_DOWN)
    seen = observe(problem(ProblemCode.ELECTING), down, resources_down=("web",))
    assert (seen.outage.text, seen.outage.delay_ns) == (down.problem, PROMPT_NS)
    assert seen.problems[1].delay_ns is None


def test_interruption_without_a_failure_takes_longer_to_become_an_outage():
    assert observe(resources_down=("web",)).outage.delay_ns == OUTAGE_NS
    assert observe(state="CANDIDATE").outage.delay_ns == OUTAGE_NS
    assert observe(resources=RUNNING).outage is None
    assert observe(state="UNINITIALIZED", members=()).outage is None


def test_host_that_waits_for_the_others_to_be_installed_is_patient():
    seen = observe(problem(ProblemCode.PEER_DOWN, "h3"), state="UNINITIALIZED", members=())
    assert seen.problems[0].delay_ns == DELAYED_NS


def test_huge_status_fits_the_buffers_and_keeps_the_critical_problems():
    text = "\n" + "\N{GRINNING FACE}" * 5000
    seen = observe(*[ProblemReport(text, text)] * 200, problem(ProblemCode.SPLIT_BRAIN))
    assert seen.problems[0].subject.code == "split_brain" and "\n" not in seen.problems[1].text
    assert len(ipc.encode(seen)) < ipc.RELOAD_LIMIT
    assert len(compose(seen, [], [seen.problems[1].text] * 200).text.encode()) < 64 * 1024


@pytest.mark.slow
@pytest.mark.parametrize(("frozen_s", "is_sent"), [(60, False), (590, False), (610, True)])
def test_a_stalled_disk_triggers_an_alert_only_after_ten_minutes(frozen_s, is_sent):
    alerts = Alerts(running_term=7)
    sent = []
    for second in range(700):
        problems = [problem(ProblemCode.DISK_STALLED, "h2")] if second < frozen_s else []
        alerts.observe(observe(*problems, resources=RUNNING), second * SECOND)
        sent.append(alerts.take(second * SECOND))
    assert any(sent) == is_sent
