"""Which steps of the real controller are a successful start, a failed one, or neither (P5.9)."""

from __future__ import annotations

import pytest
from support.in_memory import controller
from support.in_memory.controller import S

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.scheduler import NOT_PROMOTED
from raftctl.failover.model import DATABASE, Kind, Resource, Script
from raftctl.failover.starts import STARTUP_NS, StartTracker
from raftctl.failover.units.status import UnitStatus, result_text

DB = Resource(Kind.UNIT, "db.service")
WEB = Resource(Kind.UNIT, "web.service")
HOOKS = Resource(Kind.SCRIPT, "hooks", 30 * S, Script(("/up",), S, retry=1))
PRIMARY = Resource(Kind.REPLICATION, DATABASE, 30 * S)
EXITED = Cause(Reason.RESOURCE_FAILED, "part.service", result_text(UnitStatus(result="exit-code")))
RESTARTED = Cause(Reason.RESTARTED, WEB.name)


class Host(controller.Host):
    """A leader that is starting `resources`. `verdicts` has the latest cause or None, by name."""

    def __init__(self, *resources):
        self.tracker = StartTracker()
        self.verdicts = {}
        super().__init__(*resources)
        self.lead()

    def on_step(self, now, event, actions):
        self.verdicts.update((each.name, each.cause) for each in self.tracker.observe(now, event, actions))

    def poll(self, after_ns, *, in_progress=False, restarts=0):
        self.ns += after_ns
        self.post(model.Restarting(WEB.name, in_progress, restarts))

    def fail(self, cause):
        self.post(model.Fault(cause, WEB.name))
        self.settle()


@pytest.mark.parametrize("is_last_host", [False, True])
def test_p5_only_the_unit_that_did_not_start_has_failed(is_last_host):
    host = Host(DB, WEB, HOOKS)
    host.see(is_last_host=is_last_host)
    host.complete(DB)
    host.complete(WEB, EXITED)
    assert ("stop db.service" in host.settle()) != is_last_host
    assert host.verdicts == {DB.name: None, WEB.name: EXITED}


def test_p5_a_successful_retry_on_the_last_host_is_a_start():
    host = Host(DB, WEB)
    host.see(is_last_host=True)
    host.complete(DB)
    host.complete(WEB, EXITED)
    host.settle()
    host.wait(2)
    host.settle()
    assert host.verdicts == {DB.name: None, WEB.name: None}


@pytest.mark.parametrize("error", [None, EXITED, Cause(Reason.LEASE_EXPIRED)])
def test_p5_a_start_that_outlasts_the_lease_has_not_failed(error):
    host = Host(WEB)
    host.lease_ns = 0
    host.complete(WEB, error)
    assert "stop web.service" in host.settle() and not any(host.verdicts.values())


def test_p5_a_start_that_a_switchover_interrupts_has_no_verdict():
    host = Host(WEB)
    host.demote(lease=True)
    host.post(model.Completed(WEB, model.Op.START))
    assert "stop web.service" in host.settle() and not host.verdicts


@pytest.mark.parametrize("up_ns, verdict", [(STARTUP_NS - 1, EXITED), (STARTUP_NS, None)])
def test_p5_a_unit_that_fails_before_it_has_stayed_up_has_not_started(up_ns, verdict):
    host = Host(WEB)
    host.ns += 10 * STARTUP_NS
    host.settle()
    host.poll(up_ns)
    host.fail(EXITED)
    assert host.verdicts == {WEB.name: verdict}


@pytest.mark.parametrize(
    "cause",
    [
        EXITED._replace(was_killed=True),
        Cause(Reason.STOPPED_EXTERNALLY, WEB.name),
    ],
)
def test_a_unit_that_is_killed_or_stopped_at_once_has_started(cause):
    host = Host(WEB)
    host.settle()
    host.fail(cause)
    assert host.report.idle and host.verdicts == {WEB.name: None}


@pytest.mark.parametrize("restarts, verdict", [(2, None), (3, RESTARTED)])
def test_p5_a_slow_crash_loop_is_a_failed_start_once_it_moves_the_resources(restarts, verdict):
    host = Host(WEB)
    host.settle()
    for count in range(restarts):
        host.poll(3 * STARTUP_NS, in_progress=True, restarts=count)
        host.fail(RESTARTED)
        host.poll(STARTUP_NS, restarts=count + 1)
    host.demote(lease=True)
    host.settle()
    assert host.verdicts == {WEB.name: verdict}


def test_p5_an_added_unit_that_does_not_start_has_failed():
    host = Host(DB)
    host.settle()
    host.reload(DB, WEB)
    host.post(model.UnitsChecked((WEB.name,)))
    host.complete(WEB, EXITED)
    assert "stop db.service" not in host.settle()
    assert host.verdicts == {DB.name: None, WEB.name: EXITED}


@pytest.mark.parametrize("last", [None, Cause(Reason.SCRIPT_FAILED, "leader", "status 1")])
def test_p5_only_the_last_attempt_of_the_leader_hook_counts(last):
    host = Host(HOOKS)
    host.complete(HOOKS, Cause(Reason.SCRIPT_FAILED, "leader", "status 2"))
    host.wait(1)
    assert not host.verdicts
    host.complete(HOOKS, last)
    assert host.verdicts == {HOOKS.name: last}


@pytest.mark.parametrize(
    "cause", [Cause(Reason.RESOURCE_FAILED, DATABASE, "promote: status 1"), *NOT_PROMOTED]
)
def test_p5_a_promotion_has_failed_only_if_it_was_attempted(cause):
    host = Host(PRIMARY)
    host.complete(PRIMARY, cause)
    assert host.report.failures
    assert host.verdicts == ({} if cause in NOT_PROMOTED else {DATABASE: cause})


def test_a_database_that_exits_after_its_promotion_has_started():
    host = Host(PRIMARY)
    host.settle()
    host.post(model.Fault(Cause(Reason.RESOURCE_FAILED, DATABASE, "the database has exited"), DATABASE))
    assert host.report.failures and host.verdicts == {DATABASE: None}
