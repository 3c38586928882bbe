"""The rules for problems that a host detects on itself."""

from __future__ import annotations

import pytest
from support.samples.facts import host_facts, node_status

from raftctl import ipc
from raftctl.cluster.visible_state import SilentHost, Wait
from raftctl.config.schema import NodeConfig
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import (
    ArmedReboot,
    Change,
    ChangeAction,
    ChangeState,
    Emergency,
    Kind,
    Report,
    Resource,
    State,
)
from raftctl.kv import takeover_record
from raftctl.observe.host_diagnosis import diagnose_host, summarize_resources
from raftctl.observe.problems import Alerting
from raftctl.storage.incidents import FailedStart
from raftctl.util import codec
from raftctl.util.addresses import Address


def codes(*reports, **fields):
    return [problem.code.value for problem in diagnose_host(host_facts(*reports, **fields))]


@pytest.mark.parametrize("state, expected", [(State.RUNNING, ["unit_inactive"]), (State.STOPPING, [])])
def test_a_started_unit_that_is_not_active_is_a_problem(state, expected):
    report = Report(state, units=("db.service", "web.service"), waiting_for=("web.service",))
    assert codes(resources=report) == expected


@pytest.mark.parametrize(
    "action, state, reason, code",
    [
        ("add", "in_progress", None, "change_in_progress"),
        ("restart", "deferred", None, "change_deferred"),
        ("remove", "paused", None, "change_paused"),
        ("add", "failed", Reason.RESOURCE_FAILED, "addition_failed"),
        ("remove", "failed", Reason.STOP_FAILED, "removal_failed"),
        ("remove", "failed", Reason.STOP_UNVERIFIABLE, "removal_unverifiable"),
    ],
)
def test_an_unfinished_change_is_one_problem_and_is_critical_if_it_has_failed(action, state, reason, code):
    change = Change("web", ChangeAction(action), ChangeState(state), reason and Cause(reason, "web"))
    report = Report(State.RUNNING, units=("web",), waiting_for=("web",), changes=(change,))
    (problem,) = (each.render() for each in diagnose_host(host_facts(resources=report)))
    assert (problem.code.value, problem.critical) == (code, reason is not None)


def test_a_failed_addition_is_not_also_reported_as_a_failed_start():
    change = Change("web", ChangeAction.ADD, ChangeState.FAILED, Cause(Reason.RESOURCE_FAILED, "web"))
    report = Report(State.RUNNING, changes=(change,))
    web, db = (FailedStart(1, name, "it did not start") for name in ("web", "db"))
    assert codes(resources=report, failed_starts=(web,)) == ["addition_failed"]
    assert sorted(codes(resources=report, failed_starts=(web, db))) == ["addition_failed", "start_failed"]
    assert codes(failed_starts=(web,)) == ["start_failed"]


def test_a_boot_that_ended_with_an_armed_watchdog_triggers_an_alert():
    report = Report(armed_reboot=ArmedReboot("/dev/watchdog", was_reset=True, had_failed_stop=True))
    (problem,) = (each.render() for each in diagnose_host(host_facts(resources=report)))
    assert (problem.code.value, problem.code.alerting) == ("watchdog_reboot", Alerting.PROMPT)


def test_slow_and_full_disks_are_reported():
    assert codes(write_ms=999, free_bytes=16 << 20) == []
    assert codes(write_ms=1500) == ["disk_slow"]
    assert codes(free_bytes=0) == ["disk_nearly_full"]
    assert codes(free_bytes=0, status=node_status(is_full=True)) == ["disk_full"]


def test_a_disk_that_fails_the_probe_is_reported_once():
    full = Report(problems=(Cause(Reason.DISK_FULL),))
    assert codes(resources=full, free_bytes=0) == ["disk_full"]
    assert codes(resources=full, free_bytes=0, status=node_status(is_full=True)) == ["disk_full"]
    assert codes(resources=Report(problems=(Cause(Reason.DISK_READ_ONLY),))) == ["disk_read_only"]


def test_drop_ins_a_failed_reload_and_a_missing_listener_are_reported():
    assert codes(
        ipc.GuardStatus(("a",), ("b",), True), ipc.ConfigStatus(1, "invalid"), listener_errors=("x",)
    ) == [
        "drop_in_missing",
        "drop_in_leftover",
        "emergency_start",
        "edit_invalid",
        "not_listening",
    ]


def test_units_started_in_an_emergency_are_duplicates_only_once_there_is_a_leader():
    reports = ipc.MisplacedUnits(active=("web.service",)), ipc.GuardStatus((), (), True)
    assert codes(*reports, status=node_status(leader_address=None)) == ["emergency_start"]
    assert codes(*reports) == ["unit_active_on_standby", "emergency_start"]


EMERGENCY = Emergency((Resource(Kind.UNIT, "web.service"),))


@pytest.mark.parametrize(
    "state, expected",
    [(State.STOPPED, ["unit_inactive"]), (State.UNMANAGED, ["unit_inactive"]), (State.STOPPING, [])],
)
def test_a_dead_unit_of_an_emergency_is_a_problem_unless_the_daemon_is_stopping_it(state, expected):
    found = codes(ipc.MisplacedUnits(down=("web.service",)), resources=Report(state, emergency=EMERGENCY))
    assert found == ["emergency_start", *expected]


def test_a_unit_that_was_added_to_an_emergency_by_hand_is_no_duplicate_without_a_leader():
    facts = {"resources": Report(emergency=EMERGENCY), "status": node_status(leader_address=None)}
    assert codes(ipc.MisplacedUnits(active=("db.service",)), **facts) == ["emergency_start"]


@pytest.mark.parametrize(
    "resources, is_reported",
    [
        (Report(State.STOPPED), True),
        (Report(State.UNMANAGED), True),
        (Report(State.STOPPING), False),
        (Report(State.UNMANAGED, stop_error=Cause(Reason.STOP_FAILED, "a.mount")), False),
        (Report(emergency=EMERGENCY), False),
    ],
)
def test_a_mounted_disk_is_critical_on_a_host_that_should_run_nothing(resources, is_reported):
    problems = diagnose_host(host_facts(ipc.MisplacedUnits(mounted=("a.mount",)), resources=resources))
    found = [each.render() for each in problems if each.code.value == "disk_mounted_on_standby"]
    assert [each.critical and "help mounted" in each.hint for each in found] == [True] * is_reported


def test_a_daemon_outside_its_unit_is_a_warning_that_names_its_process():
    sent = ipc.MisplacedUnits(strays=(ipc.StrayDaemon("nginx.service", "/run/nginx.pid", 812),))
    units = codec.decode(ipc.MisplacedUnits, codec.encode(sent))
    (report,) = [each.render() for each in diagnose_host(host_facts(units))]
    assert (report.code.value, report.critical) == ("daemon_outside_unit", False)
    assert "/run/nginx.pid" in report.problem and "systemctl status 812" in report.hint
    assert codes(units, resources=Report(emergency=EMERGENCY)) == ["emergency_start"]


def test_a_lost_alert_is_reported():
    assert codes(ipc.AlertStatus(ipc.HookResult("alert", 0.0, "status 1"))) == ["alert_failed"]


def test_waiting_for_a_fence_is_critical_and_names_the_host_to_confirm():
    wait = Wait("", None, True, True, SilentHost(20, "i1", "tcp://h2:8089"))
    failed = ipc.FenceResult(7, 20, False, ipc.HookResult("fence", 0.0, "status 1", "no route"))

    def render(wait, result, with_output=True):
        host = host_facts(result, status=node_status(wait=wait), with_output=with_output)
        return [problem.render() for problem in diagnose_host(host)]

    (problem,) = render(wait, failed)
    assert problem.code.value == "awaiting_fence" and problem.critical and "no route" in problem.problem
    assert problem.hint.endswith("raftctl fence confirm h2")
    assert "no route" not in render(wait, failed, with_output=False)[0].problem
    assert "status 1" not in render(wait, failed._replace(record=10))[0].problem
    removed = wait._replace(silent=SilentHost(20, "0123456789ab", ""))
    assert render(removed, ipc.FenceResult())[0].hint.endswith("raftctl fence confirm 01234567")
    assert render(wait._replace(needs_proof=False), failed) == []


NODE = NodeConfig("/etc/raftctl.json", Address("h1", 8089))
NEEDS_PROOF = takeover_record.decode(20, 7, takeover_record.encode_open("i1", 0, 1, needs_proof=True))


@pytest.mark.parametrize(
    ("disks", "is_manual", "last", "why"),
    [
        (("srv.mount",), True, NEEDS_PROOF, "may still have srv.mount mounted"),
        ((), True, NEEDS_PROOF, '"fence" is manual'),
        ((), False, NEEDS_PROOF, "a required fence or a shared disk"),
        ((), False, takeover_record.Record(20, 7, "i1", 0, 1, is_managed=False), "the end of the pause"),
    ],
)
def test_waiting_for_a_fence_says_why(disks, is_manual, last, why):
    wait = Wait("", None, True, True, SilentHost(20, "i1", "tcp://h2:8089"))
    host = host_facts(status=node_status(wait=wait, last_record=last), resources=Report(disks=disks))
    (problem,) = diagnose_host(host._replace(config=NODE._replace(fence_is_required=is_manual)))
    assert why in problem.render().problem


def test_status_promises_no_timed_takeover_from_a_host_with_a_shared_disk():
    report = Report(follower_wait_ns=5_000_000_000)
    assert summarize_resources(report).follower_wait_ms == 5000
    assert summarize_resources(report._replace(disks=("srv.mount",))).follower_wait_ms == 0


def test_a_need_for_proof_is_reported_only_once_its_cause_is_gone():
    status = node_status(last_record=NEEDS_PROOF)
    running = Report(State.RUNNING, idle=False, record=20)
    assert codes(status=status, resources=running) == ["proof_outdated"]
    assert codes(status=status, resources=running._replace(disks=("srv.mount",))) == []
    assert codes(status=status) == []
    host = host_facts(status=status, resources=running)
    assert not list(diagnose_host(host._replace(config=NODE._replace(fence_is_required=True))))


def test_a_leader_names_the_host_whose_emergency_it_waits_for():
    wait = Wait("", None, True, emergency="tcp://h3:8089")
    (problem,) = (each.render() for each in diagnose_host(host_facts(status=node_status(wait=wait))))
    assert problem.code.value == "awaiting_emergency" and problem.critical
    assert "h3" in problem.problem and "raftctl emergency stop" in problem.hint


def test_only_the_problem_that_says_to_fix_a_failed_addition_advises_a_restart():
    failed = Change("srv.mount", ChangeAction.ADD, ChangeState.FAILED, Cause(Reason.RESOURCE_FAILED))
    changes = (failed, Change("srv.mount", ChangeAction.ADD, ChangeState.DEFERRED))
    (problem,) = diagnose_host(host_facts(resources=Report(State.RUNNING, changes=changes)))
    assert problem.code.value == "addition_failed" and "hook rerun" in problem.render().hint


def test_only_a_unit_that_is_reported_as_enabled_gets_the_advice_to_disable_it():
    """The supervisor does not report an alias that the advice would remove."""
    units = ipc.MisplacedUnits(
        active=("redis.service", "web.service"), enabled=("web.service",), disable_commands=("disable web",)
    )
    hints = [problem.render().hint for problem in diagnose_host(host_facts(units))]
    assert [hint for hint in hints if "disable" in hint] == ["disable web"]


def test_failing_polls_of_systemd_are_a_problem_but_not_critical():
    (problem,) = (each.render() for each in diagnose_host(host_facts(ipc.MisplacedUnits(is_stale=True))))
    assert (problem.code.value, problem.critical) == ("unit_poll_failed", False)
