"""Checks and monitors: fall and rise, timeouts, reloads, and what is reported to the controller."""

from __future__ import annotations

import logging
import os
import subprocess
import time
from types import SimpleNamespace
from typing import ClassVar

import pytest
from support.fakes.hook_processes import MS, FakeLoop
from support.live.cluster import NEVER_S

from raftctl.config import schema
from raftctl.config.schema import Check, NodeConfig
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.checks.listeners import ListenerTracker
from raftctl.failover.checks.verdict import CheckReport, Result, Verdict
from raftctl.failover.health import HealthTracker
from raftctl.failover.model import (
    COMMANDS,
    Change,
    ChangeAction,
    ChangeState,
    Eligibility,
    Failure,
    Fault,
    PortsRead,
    ProbeOutcome,
    Report,
    State,
    TrialsChanged,
)
from raftctl.failover.notify.events import Changes, Facts
from raftctl.lease_state import LeaseState
from raftctl.resources.check import HealthChecks, Monitors, Probe
from raftctl.resources.context import NodeContext
from raftctl.resources.output import SHOWN_LIMIT, shown_line
from raftctl.resources.process import HookProcess, Outcome
from raftctl.util import process_groups
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError
from raftctl.util.event_loop import Loop

UNKNOWN, PASSING, FAILING = Verdict
WEB = Check(("/etc/web.sh",), 2000 * MS, 1000 * MS, 3, 2)
OTHER = WEB._replace(argv=("/etc/other.sh",))
NODE = NodeConfig(
    "",
    Address("h1", 1),
    "h1",
    "h1",
    None,
    "h1",
    (),
    1,
    2,
    3,
    None,
    "/d",
    False,
    None,
    "info",
    (),
    None,
    (),
    True,
    "x",
    "",
    None,
    checks=(WEB,),
)
LOG = logging.getLogger("test check")
LEASE = SimpleNamespace(facts=Facts("LEADER", "CANDIDATE", 7))


class FakeOutput:
    def drain(self):
        pass

    def close(self):
        pass


class FakeProcess:
    """A run of the check that exits when the test calls `end`."""

    pid = os.getpid()
    runs: ClassVar[list] = []

    def __init__(self, loop, on_line, on_end):
        self.output = FakeOutput()
        self._on_end = on_end
        self.line = ""
        self.killed = ""
        self.alive = True

    def start(self, argv, environment, document, timeout_ns, on_spawn):
        assert timeout_ns is None and not any(run.alive and run.argv == argv for run in FakeProcess.runs)
        self.argv = argv
        self.input = document
        FakeProcess.runs.append(self)
        on_spawn(process_groups.of(self.pid))

    def end(self, status, *lines):
        for line in lines:
            self.line = shown_line(line) or self.line
        self.alive = False
        self._on_end(Outcome(status == 0, f"status {status}", self.line))

    def reap(self):
        pass

    def kill(self, why):
        self.killed = why

    def exit_killed(self):
        self.alive = False
        self._on_end(Outcome(False, "signal 9 (SIGKILL), timed out"))

    abandon = proceed = reap


class Checks(HealthChecks):
    """`checked` is the last status sent to the node, and `eligibility` the controller's rating."""

    def __init__(self, loop, node):
        self.context = NodeContext(loop, LOG, node)
        self.health = HealthTracker()
        self.sent = []
        self.trials = []
        self.listeners = ListenerTracker()
        super().__init__(self.context, LEASE, self._receive)
        self.context.reports.attach(self.sent.append)

    def _receive(self, event):
        if isinstance(event, TrialsChanged):
            self.trials = [change.state for change in event.trials]
        elif isinstance(event, PortsRead):
            self.listeners.ports = event.ports
        elif isinstance(event, ProbeOutcome):
            self.listeners.observe(event, is_running=True)
        else:
            self.health.update(event)

    def reload(self, node):
        self.context.config = node
        super().reload()

    def start(self):
        super().start()
        if isinstance(self.context.loop, FakeLoop):
            self.context.loop.run(0)

    @property
    def checked(self):
        assert isinstance(self.sent[-1], CheckReport)
        return self.sent[-1].worst

    @property
    def eligibility(self):
        return self.health.rate(active=False)[0]


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(FakeProcess, "runs", [])
    monkeypatch.setattr(Probe, "process_type", FakeProcess)
    return FakeLoop()


@pytest.fixture
def check(clock):
    return Checks(clock, NODE)


def finish_runs(clock, *results):
    """Finish one run with each exit status in `results`, one interval apart."""
    for status in results:
        FakeProcess.runs[-1].end(status)
        clock.run(2000)


def test_host_is_unhealthy_until_the_first_run_passes(check, clock):
    """As in keepalived, the first result decides regardless of `rise` and `fall`."""
    assert (check.checked.verdict, check.eligibility) == (UNKNOWN, Eligibility.UNHEALTHY)
    check.start()
    assert len(FakeProcess.runs) == 1 and FakeProcess.runs[0].argv[-1] == "/etc/web.sh"
    assert FakeProcess.runs[0].input.event == "check" and FakeProcess.runs[0].input.term == 7
    finish_runs(clock, 0)
    assert check.checked.verdict == PASSING and check.eligibility is Eligibility.ELIGIBLE


def test_p6_a_service_that_dies_just_after_its_answer_to_a_check_counts_as_gone(clock):
    check = Checks(clock, NODE._replace(follower_omits_required=True))
    check.context.read_ports = lambda: (22, 6379)
    check.start()
    finish_runs(clock, 0, 0)
    check.context.read_ports = lambda: (22,)
    finish_runs(clock, 0, 1, 1, 1)
    assert check.listeners.closed_port == 6379


def test_first_failure_marks_the_check_as_failing(check, clock):
    check.start()
    finish_runs(clock, 7)
    assert check.checked.verdict == FAILING
    assert check.eligibility is Eligibility.UNHEALTHY


@pytest.mark.parametrize(
    "results, states",
    [
        ((0, 1, 1, 1), (PASSING, PASSING, PASSING, FAILING)),
        ((0, 1, 1, 0, 1, 1), (PASSING,) * 6),
        ((0, 1, 1, 1, 0, 0), (PASSING, PASSING, PASSING, FAILING, FAILING, PASSING)),
        ((1, 0, 1, 0, 0), (FAILING, FAILING, FAILING, FAILING, PASSING)),
    ],
    ids=["fall", "not in a row", "rise", "rise restarts"],
)
def test_verdict_changes_after_consecutive_failures_or_passes(check, clock, results, states):
    check.start()
    found = []
    for status in results:
        finish_runs(clock, status)
        found.append(check.checked.verdict)
    assert tuple(found) == states


def test_cause_contains_script_status_and_last_line(check, clock):
    check.start()
    finish_runs(clock, 0, 7, 7)
    FakeProcess.runs[-1].end(7, "curl: (7) refused\x1b[2J", "  ", "")
    assert check.health.problems == (
        Cause(Reason.CHECK_FAILED, "web.sh", "web.sh exited with status 7", "curl: (7) refused [2J"),
    )
    clock.run(2000)
    FakeProcess.runs[-1].end(7, "x" * 9999)
    assert check.checked.last.output == "x" * SHOWN_LIMIT and check.checked.streak == 4
    clock.run(2000)
    FakeProcess.runs[-1].end(0, "fine")
    assert check.checked.failure == Result(False, "status 7", "x" * SHOWN_LIMIT)


def test_timeout_counts_as_a_failure_and_kills_the_run(check, clock):
    """Pitfall 9.3."""
    check.start()
    finish_runs(clock, 0)
    for count in (1, 2, 3):
        clock.run(999)
        assert FakeProcess.runs[-1].killed == "" and check.checked.streak != count or count == 1
        clock.run(1)
        assert FakeProcess.runs[-1].killed
        assert (check.checked.last.passed, check.checked.streak) == (False, count)
        FakeProcess.runs[-1].exit_killed()
        clock.run(1000)
    assert check.checked.verdict == FAILING
    assert check.checked.failure.status == "timed out after 1 s"


def test_runs_start_an_interval_apart_and_never_overlap(check, clock):
    slow = WEB._replace(interval_ns=500 * MS, timeout_ns=3000 * MS)
    check.reload(NODE._replace(checks=(slow,)))
    check.start()
    clock.run(200)
    FakeProcess.runs[-1].end(0)
    clock.run(299)
    assert len(FakeProcess.runs) == 1
    clock.run(1)
    assert len(FakeProcess.runs) == 2
    clock.run(2000)
    assert len(FakeProcess.runs) == 2  # it has been running for four intervals
    FakeProcess.runs[-1].end(0)
    clock.run(0)
    assert len(FakeProcess.runs) == 3


def test_run_that_survives_sigkill_keeps_failing_and_blocks_new_runs(check, clock):
    """A dead network file system (pitfall 9.4)."""
    check.start()
    finish_runs(clock, 0)
    clock.run(1000)
    clock.run(4000)
    assert (check.checked.verdict, check.checked.streak, len(FakeProcess.runs)) == (FAILING, 3, 2)
    assert "SIGKILL" in check.checked.failure.status
    FakeProcess.runs[-1].exit_killed()
    clock.run(0)
    assert len(FakeProcess.runs) == 3
    finish_runs(clock, 0, 0)
    assert check.checked.verdict == PASSING


def test_p6_process_group_is_published_while_it_runs(check, clock):
    """Pitfall 9.4: a killed supervisor leaves nothing behind."""
    lease_state = LeaseState.create()
    check.context.groups.attach(lease_state)
    check.start()
    clock.run(1500)
    assert FakeProcess.runs[0].killed and lease_state.groups() == ((), (process_groups.of(os.getpid()),))
    FakeProcess.runs[0].exit_killed()
    assert lease_state.groups() == ((), ())
    lease_state.close()


def test_a_check_that_cannot_be_started_has_failed(clock, monkeypatch, tmp_path):
    def popen(*args, **options):
        raise OSError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(Probe, "process_type", HookProcess)
    monkeypatch.setattr(subprocess, "Popen", popen)
    clock.watch = clock.forget = lambda *_: None
    check = Checks(clock, NODE._replace(checks=(WEB._replace(argv=("/bin/true",)),)))
    check.start()
    assert check.checked.verdict is FAILING and "temporarily unavailable" in check.checked.last.status
    clock.run(4000)
    assert check.checked.streak == 3


def test_removed_check_is_no_longer_reported(check, clock):
    check.start()
    finish_runs(clock, 1)
    run = FakeProcess.runs[-1]
    check.reload(NODE._replace(checks=()))
    assert run.killed and check.checked is None and check.eligibility is Eligibility.ELIGIBLE
    run.exit_killed()
    clock.run(10_000)
    assert check.checked is None and len(FakeProcess.runs) == 2


@pytest.mark.parametrize("first, kept", [(0, PASSING), (1, FAILING)])
def test_changed_check_keeps_its_verdict_and_resets_its_streak(check, clock, first, kept):
    check.start()
    finish_runs(clock, first, 1 - first)
    old = FakeProcess.runs[-1]
    check.reload(NODE._replace(checks=(OTHER,)))
    assert (check.checked.verdict, check.checked.streak) == (kept, 0) and old.killed
    assert len(FakeProcess.runs) == 3
    old.exit_killed()  # its result is ignored
    clock.run(0)
    assert FakeProcess.runs[-1].argv[-1] == "/etc/other.sh" and check.checked.streak == 0
    finish_runs(clock, 1 - first)
    assert (check.checked.verdict, check.checked.streak) == (kept, 1)


def test_check_added_by_a_reload_starts_out_passing(check, clock):
    check.start()
    check.reload(NODE._replace(checks=()))
    FakeProcess.runs[-1].exit_killed()
    check.reload(NODE)
    clock.run(0)
    assert check.checked.verdict == PASSING and len(FakeProcess.runs) == 2
    finish_runs(clock, 1, 1)
    assert check.checked.verdict == PASSING
    finish_runs(clock, 1)
    assert check.checked.verdict == FAILING


def test_unchanged_check_keeps_running_across_a_reload(check, clock):
    check.start()
    finish_runs(clock, 0)
    check.reload(NODE._replace(log_level="debug"))
    assert not FakeProcess.runs[-1].killed and check.checked.verdict == PASSING


def test_unchanged_check_sees_the_new_configuration_after_a_reload(check, clock):
    check.reload(NODE._replace(path="/new.json"))
    check.start()
    assert FakeProcess.runs[-1].input.config == "/new.json"


def test_no_check_runs_after_stop(check, clock):
    check.start()
    check.stop()
    FakeProcess.runs[-1].exit_killed()
    clock.run(10_000)
    assert len(FakeProcess.runs) == 1 and check.checked.verdict == UNKNOWN


# --- several checks


def test_an_optional_check_only_lowers_the_preference(clock):
    check = Checks(clock, NODE._replace(checks=(WEB, OTHER._replace(required=False))))
    check.start()
    required, optional = FakeProcess.runs
    optional.end(1)
    assert check.eligibility is Eligibility.UNHEALTHY
    required.end(0)
    assert check.eligibility is Eligibility.DEGRADED
    assert (check.checked.name, check.checked.required) == ("other.sh", False)


@pytest.mark.parametrize("remaining", [OTHER, OTHER._replace(fall=9)], ids=["unchanged", "changed"])
def test_removing_a_failing_check_does_not_pass_its_verdict_to_the_next(clock, remaining):
    check = Checks(clock, NODE._replace(checks=(WEB, OTHER)))
    check.start()
    for run, status in zip(FakeProcess.runs, (1, 0)):
        run.end(status)
    check.reload(NODE._replace(checks=(remaining,)))
    assert (check.checked.name, check.eligibility) == ("other.sh", Eligibility.ELIGIBLE)


def test_a_list_of_strings_is_one_command_and_a_list_of_objects_several():
    assert [each.argv for each in schema.parse_checks(["/a", "/b"])] == [("/a", "/b")]
    checks = schema.parse_checks([{"run": "/a"}, {"run": ["/b", "c"], "required": False}])
    assert [(each.argv, each.required) for each in checks] == [(("/a",), True), (("/b", "c"), False)]
    assert schema.parse_monitors("/a") == (Check(("/a",), 5000 * MS, 10_000 * MS, 3),)
    assert schema.parse_monitors([{"run": "/a", "start period": "1 s"}])[0].start_period_ns == 1000 * MS
    assert schema.parse_events({"follower": {"run": "/a", "required": True}})[0][0][1].required


@pytest.mark.parametrize(
    "parse, value",
    [
        (schema.parse_checks, [{"run": "/a"}, "/b"]),
        (schema.parse_checks, [{"run": "/a"}] * (schema.CHECK_LIMIT + 1)),
        (schema.parse_checks, {"run": "/a", "startPeriod": "1 s"}),
        (schema.parse_monitors, []),
        (schema.parse_monitors, {"run": "/a", "required": False}),
        (schema.parse_events, {"leader": {"run": "/a", "required": True}}),
    ],
)
def test_mixed_lists_and_misplaced_keys_are_refused(parse, value):
    with pytest.raises(UsageError):
        parse(value)


def test_unhealthy_and_healthy_alternate_and_never_carry_a_scripts_output():
    changes = Changes("tcp://h1:1")
    failed = Cause(Reason.CHECK_FAILED, "web.sh", "status 1", "password")
    crashed = (Failure(Cause(Reason.RESOURCE_FAILED, "web.service"), 0.0),)
    reports = [
        Report(problems=(Cause(Reason.CHECK_PENDING),)),
        Report(),
        Report(problems=(failed,)),
        Report(failures=crashed),
        Report(),
        Report(failures=crashed),
    ]
    events = [changes.observe_health(report) for report in reports]
    assert [[each.event for each in found] for found in events] == [
        [],
        [],
        ["unhealthy"],
        [],
        ["healthy"],
        ["unhealthy"],
    ]
    assert "password" not in str(events)


# --- checks on trial

RUNNING = Report(State.RUNNING, record=5)


def change_check(check, clock, new, report=RUNNING, previous=0):
    """Replace the check with `new` under `report`, after a run that exited with `previous`."""
    check.start()
    FakeProcess.runs[-1].end(previous)
    check.follow(report)
    check.reload(NODE._replace(checks=(new,)))
    clock.run(0)


@pytest.mark.parametrize("state", [State.RUNNING, State.UNMANAGED])
@pytest.mark.parametrize("required", [True, False])
@pytest.mark.parametrize("previous", [0, 1])
def test_p6_a_changed_check_counts_only_after_it_has_passed_once(check, clock, state, required, previous):
    change_check(check, clock, OTHER._replace(required=required), RUNNING._replace(state=state), previous)
    assert check.trials == [ChangeState.IN_PROGRESS]
    for status in (1, 1, 1, 1, 0):
        finish_runs(clock, status)
        assert check.trials == [ChangeState.FAILED] * status
        assert check.eligibility is check.health.outlook(check.eligibility) is Eligibility.ELIGIBLE
    finish_runs(clock, 1, 1, 1)
    assert check.eligibility is (Eligibility.UNHEALTHY if required else Eligibility.DEGRADED)


def test_a_check_on_trial_counts_as_soon_as_the_resources_stop(check, clock):
    change_check(check, clock, OTHER)
    finish_runs(clock, 1, 1, 1)
    check.follow(RUNNING._replace(state=State.STOPPING))
    assert (check.trials, check.eligibility) == ([], Eligibility.UNHEALTHY)


@pytest.mark.parametrize("report", [Report(), Report(State.UNMANAGED)], ids=["standby", "paused standby"])
def test_a_standby_has_no_trial(check, clock, report):
    change_check(check, clock, OTHER, report)
    finish_runs(clock, 1, 1, 1)
    assert (check.trials, check.eligibility) == ([], Eligibility.UNHEALTHY)


def test_a_reload_retries_a_failed_trial_without_waiting_for_the_interval(check, clock):
    hourly = OTHER._replace(interval_ns=3_600_000 * MS)
    change_check(check, clock, hourly)
    finish_runs(clock, 1)
    check.reload(NODE._replace(checks=(hourly,)))
    assert check.trials == [ChangeState.IN_PROGRESS]
    clock.run(0)
    assert FakeProcess.runs[-1].alive
    finish_runs(clock, 0)
    assert check.trials == []


def test_removing_a_check_ends_its_trial(check, clock):
    change_check(check, clock, OTHER)
    finish_runs(clock, 1)
    check.reload(NODE._replace(checks=()))
    assert check.trials == []


# --- monitors


@pytest.fixture
def monitors(clock):
    faults = []
    node = NODE._replace(monitors=(WEB._replace(rise=1, start_period_ns=10_000 * MS),))
    context = NodeContext(clock, LOG, node)
    starts = []
    made = Monitors(context, LEASE, faults.append, starts.append)
    made.starts = starts
    made.context = context
    made.faults = faults
    return made


def test_a_monitor_waits_for_all_resources_and_its_start_period(monitors, clock):
    for report in (Report(), Report(State.STARTING, record=5)):
        monitors.follow(report)
        clock.run(60_000)
    monitors.follow(RUNNING)
    clock.run(9999)
    assert not FakeProcess.runs
    clock.run(1)
    assert [run.input.event for run in FakeProcess.runs] == ["monitor"]


def test_only_consecutive_failures_of_a_monitor_are_a_fault(monitors, clock):
    monitors.follow(RUNNING)
    clock.run(10_000)
    finish_runs(clock, 1, 1, 0, 1, 1)
    assert not monitors.faults
    finish_runs(clock, 7)
    assert monitors.faults == [Fault(Cause(Reason.MONITOR_FAILED, "web.sh", "web.sh exited with status 7"))]


@pytest.mark.parametrize("has_passed", [False, True])
def test_p5_a_monitor_that_fails_without_having_passed_is_a_failed_start(monitors, clock, has_passed):
    monitors.follow(RUNNING)
    clock.run(10_000)
    finish_runs(clock, 0 if has_passed else 1, 1, 1, *[1] * has_passed)
    (fault,) = monitors.faults
    assert set(monitors.starts) == {None if has_passed else fault.cause}


def test_a_monitor_is_suspended_while_a_unit_restarts(monitors, clock):
    monitors.follow(RUNNING)
    monitors.follow(RUNNING._replace(waiting_for=("web.service",)))
    clock.run(60_000)
    assert not FakeProcess.runs
    monitors.follow(RUNNING)
    clock.run(0)
    assert len(FakeProcess.runs) == 1


RESTARTS = pytest.mark.parametrize(
    "reports",
    [
        [RUNNING._replace(restarts=1)],
        [RUNNING._replace(waiting_for=("web.service",)), RUNNING._replace(restarts=1)],
    ],
    ids=["between two polls", "seen by a poll"],
)


@RESTARTS
def test_a_restart_renews_the_start_period_of_a_monitor_that_has_passed(monitors, clock, reports):
    monitors.follow(RUNNING)
    clock.run(10_000)
    finish_runs(clock, 0, 1, 1)
    for report in reports:
        monitors.follow(report)
    FakeProcess.runs[-1].exit_killed()
    clock.run(9999)
    assert len(FakeProcess.runs) == 4
    clock.run(1)
    finish_runs(clock, 1, 1)
    assert not monitors.faults


@RESTARTS
def test_p5_restarts_do_not_postpone_the_failure_of_a_monitor_that_has_not_passed(monitors, clock, reports):
    monitors.follow(RUNNING)
    clock.run(9000)
    for report in reports:
        monitors.follow(report)
    clock.run(1000)
    finish_runs(clock, 1, 1, 1)
    assert len(monitors.faults) == 1


def test_a_lead_command_that_connects_later_does_not_disturb_the_monitor(monitors, clock):
    monitors.follow(RUNNING)
    clock.run(10_000)
    finish_runs(clock, 1, 1)
    for waiting_for in ((), (COMMANDS,)):
        monitors.follow(RUNNING._replace(state=State.STARTING, waiting_for=waiting_for))
    monitors.follow(RUNNING)
    finish_runs(clock, 1)
    assert len(monitors.faults) == 1


@pytest.mark.parametrize(
    "report",
    [
        RUNNING._replace(state=State.STOPPING),
        RUNNING._replace(state=State.UNMANAGED),
        RUNNING._replace(record=6),
        RUNNING._replace(state=State.STARTING, waiting_for=("web.service",)),
    ],
    ids=["stop", "pause", "new record", "a reload adds a unit"],
)
def test_a_monitor_starts_over_after_an_interruption(monitors, clock, report):
    monitors.follow(RUNNING)
    clock.run(10_000)
    finish_runs(clock, 1, 1)
    monitors.follow(report)
    assert FakeProcess.runs[-1].killed
    FakeProcess.runs[-1].exit_killed()
    monitors.follow(RUNNING)
    clock.run(9999)
    assert len(FakeProcess.runs) == 3
    clock.run(1)
    finish_runs(clock, 1, 1)
    assert not monitors.faults


def reload_edited(monitors):
    monitors.context.config = NODE._replace(monitors=(WEB._replace(rise=1),))
    monitors.reload()


@pytest.mark.parametrize(
    ("state", "counts"), [(State.RUNNING, False), (State.UNMANAGED, False), (State.STOPPING, True)]
)
def test_p6_a_changed_monitor_that_never_passed_counts_only_after_a_stop(monitors, clock, state, counts):
    monitors.follow(RUNNING)
    reload_edited(monitors)
    monitors.follow(RUNNING._replace(state=state))
    reload_edited(monitors)
    monitors.follow(RUNNING)
    clock.run(0)
    finish_runs(clock, 1, 1, 1)
    assert any(isinstance(event, Fault) for event in monitors.faults) == counts


@pytest.mark.parametrize(
    ("report", "state"),
    [
        (RUNNING._replace(state=State.UNMANAGED), ChangeState.PAUSED),
        (RUNNING._replace(changes=(Change("b", ChangeAction.ADD, ChangeState.FAILED),)), ChangeState.BLOCKED),
    ],
)
def test_a_changed_monitor_that_cannot_run_is_not_in_progress(monitors, report, state):
    monitors.follow(report)
    reload_edited(monitors)
    assert [change.state for change in monitors.faults[-1].trials] == [state]


# --- with real_check processes


def real_check(tmp_path, source, timeout_ms=300):
    """Return a real loop and a check that runs the Python code `source`."""
    script = tmp_path / "check.py"
    script.write_text(source)
    key = WEB._replace(argv=(str(script),), timeout_ns=timeout_ms * MS)
    loop = Loop()
    return loop, Checks(loop, NODE._replace(checks=(key,)))


def run_until(loop, check, done, limit_s=20.0):
    end_s = time.monotonic() + limit_s

    def poll():
        check.reap()
        loop.after(5 * MS, poll)

    poll()
    loop.run(lambda: done() or time.monotonic() > end_s)
    assert done()


@pytest.mark.slow
def test_hung_run_is_killed_with_its_group_and_its_output_is_kept(tmp_path):
    """This includes children that ignore SIGTERM (pitfall 9.3)."""
    pids = tmp_path / "pids"
    loop, check = real_check(
        tmp_path,
        f"""
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
child = os.fork()
if child:
    open({str(pids)!r}, "w").write(f"{{os.getpid()}} {{child}}")
    print("connects", flush=True)
time.sleep(600)
""",
        timeout_ms=3000,
    )
    try:
        check.start()
        run_until(loop, check, lambda: check.checked.streak == 1)
        assert check.checked.last.status == "timed out after 3 s" and check.checked.last.output == "connects"
        # The group's members do not all exit at the same moment.
        run_until(loop, check, lambda: not process_groups.is_alive(int(pids.read_text().split()[0])))
    finally:
        check.close()
        loop.close()


def test_run_receives_hook_input_and_may_leave_a_child_holding_its_pipe(tmp_path):
    """The run is finished when its own process exits (pitfall 9.6)."""
    loop, check = real_check(
        tmp_path,
        """
import os, json, select, sys
document = json.load(sys.stdin)
if os.fork():
    print(document["event"], os.environ["RAFTCTL_EVENT"], os.getpid() == os.getpgid(0))
else:
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR)
    poller.poll()  # until the other end is closed
""",
        timeout_ms=NEVER_S * 1000,
    )
    try:
        check.start()
        run_until(loop, check, lambda: check.checked.streak == 1)
        assert (check.checked.verdict, check.checked.last.output) == (PASSING, "check check True")
    finally:
        check.close()
        loop.close()


@pytest.mark.parametrize(
    "written, name",
    [("curl -u ops:TOKEN h1", "curl"), ("curl http:/h1/TOKEN", "curl"), ("my check.py", "my check.py")],
)
def test_p8_command_line_mistaken_for_a_path_is_reported_without_its_arguments(tmp_path, written, name):
    directory = tmp_path / "my files"
    directory.mkdir(0o755)
    (directory / "my check.py").write_text("pass")
    key = WEB._replace(argv=(str(directory / written),), timeout_ns=NEVER_S * 1000 * MS)
    loop = Loop()
    check = Checks(loop, NODE._replace(path=str(directory / "config.json"), checks=(key,)))
    try:
        check.start()
        run_until(loop, check, lambda: check.checked.streak == 1)
        assert check.checked.name == name
        assert "TOKEN" not in repr(check.checked)
    finally:
        check.close()
        loop.close()
