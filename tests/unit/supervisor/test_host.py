"""The hooks of one host, from the node's messages through controller and driver to fake processes."""

from __future__ import annotations

import os

import pytest
from support.fakes.hook_processes import (
    FAILED,
    OK,
    OTHER,
    OWN,
    SECOND,
    FakeProcess,
    World,
    events,
    exit_all,
    running,
)

from raftctl import ipc
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import Eligibility, Journal, Kind, Notice, Resource, Script, State
from raftctl.failover.notices import decode_notice
from raftctl.lease_state import LeaseState
from raftctl.resources.context import NodeContext
from raftctl.resources.process import HookRunner
from raftctl.supervisor.host import Host
from raftctl.util import process_groups

OLD_HOOKS = Resource(Kind.SCRIPT, "hooks", 30 * SECOND, stop=Script(("/former.sh",), SECOND))
OLD_JOURNAL = Journal("n1", record=4, term=3, resources=(OLD_HOOKS,))


@pytest.fixture
def make(monkeypatch, tmp_path):
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)
    monkeypatch.setattr(FakeProcess, "started", [])
    made = []

    def make_world(*names, **options):
        made.append(World(names or ("leader", "follower"), tmp_path, **options))
        return made[-1]

    yield make_world
    for world in made:
        world.close()


def last():
    return FakeProcess.started[-1]


def sent(world, kind):
    messages = []
    world.context.reports.attach(lambda message: messages.append(message) or True)
    return [message for message in messages if isinstance(message, kind)]


def require_follower(world):
    hooks = tuple((name, script._replace(required=name == "follower")) for name, script in world.node.events)
    world.host.reload(world.node._replace(events=hooks))


# --- starting


def test_the_drivers_hear_once_of_a_candidacy_and_of_a_handover(make):
    world = make()
    calls = []
    world.host.resources.drivers[Kind.UNIT].prepare = lambda: calls.append("prepare")
    world.host.resources.drivers[Kind.VIP].on_handover = calls.append
    world.state("FOLLOWER", 1, OTHER)
    world.state("CANDIDATE", 2, None)
    assert calls == ["prepare"]
    world.state("CANDIDATE", 2, OWN, is_handed_over=True)
    assert calls == ["prepare", 2]


def test_p6_the_leader_hook_runs_only_after_the_journal_names_its_process_group(make):
    world = make()
    world.slow_writes = []
    world.lead(5)
    while world.slow_writes:
        assert events() == []
        world.slow_writes.pop()()
    assert events() == ["leader(5)"]
    assert (world.journal.record, world.journal.groups) == (5, (process_groups.of(os.getpid()),))


def test_p2_the_leader_hook_does_not_run_if_the_lease_ends_while_it_waits_at_the_gate(make):
    world = make()
    world.slow_writes = []
    world.lead(5)
    world.slow_writes.pop()()
    world.lease(5, 0)
    world.slow_writes.pop()()
    world.loop.run(1)
    assert events() == ["follower(5)"] and world.report.failures == ()


def test_p2_the_lease_is_checked_again_before_a_retry(make):
    world = make(retry=1)
    world.lead(5)
    last().exit(FAILED)
    world.lease(5, 0)
    world.loop.run(1000)
    assert events() == ["leader(5)", "follower(5)"]


def test_p2_the_lease_is_checked_again_when_an_earlier_hook_exits(make):
    world = make()
    world.state("FOLLOWER", 4, OTHER)
    world.lead(5)
    world.lease(5, 0)
    last().exit(OK)
    assert events() == ["follower(4)"]


def test_p5_a_hook_runs_with_its_configured_timeout(make):
    make().lead(5)
    assert last().timeout_ns == 30 * SECOND


def test_p6_a_new_term_needs_a_new_record(make):
    world = make()
    world.lead(5)
    exit_all()
    world.lead(6, record=5)
    exit_all()
    assert events() == ["leader(5)", "follower(6)"] and last().input.state != "LEADER"
    world.lead(6, record=9)
    assert last().input.event == "leader"


# --- stopping


def test_p5_node_exit_terminates_the_leader_hook_without_counting_a_failure(make):
    world = make()
    world.lead(5)
    world.host.detach("node exited")
    assert last().why
    last().exit(FAILED)
    document = last().input
    assert (document.event, document.state, document.reason) == ("follower", "CANDIDATE", "node exited")
    last().exit(OK)
    assert world.report.eligibility is Eligibility.ELIGIBLE and sent(world, ipc.HookReport)[0].failures == {}
    assert world.journal is None and decode_notice(world.notices[-1]) == (Notice.STOPPED, 5)


@pytest.mark.parametrize("orderly", [False, True])
def test_p5_nothing_starts_after_a_shutdown_until_the_next_node_process_is_ready(make, orderly):
    world = make()
    world.lead(5)
    exit_all()
    world.host.shut_down(orderly=orderly)
    exit_all()
    world.lead(6)
    assert events() == ["leader(5)", "follower(5)"] and world.done == [1]
    world.host.node_ready("n1")
    assert events()[2:] == ["leader(6)"]


def test_a_second_stop_signal_skips_retries_and_the_stop_hook(make):
    world = make("leader", "follower", "stop", retry=3)
    world.lead(5)
    exit_all()
    world.host.shut_down(orderly=True)
    world.host.force_stop()
    assert last().why
    last().exit(FAILED)
    assert events() == ["leader(5)", "follower(5)"] and world.done == [1]


def test_p5_a_shutdown_waits_for_a_running_hook_that_a_reload_has_removed(make):
    world = make()
    world.state("FOLLOWER", 4, OTHER)
    world.host.reload(world.node._replace(events=()))
    assert world.host.shutdown_limit_ns > 30 * SECOND


@pytest.mark.parametrize("required, state", [(False, State.STOPPED), (True, State.STOP_FAILED)])
def test_p6_a_failing_follower_hook_is_a_failed_stop_only_if_it_is_required(make, required, state):
    world = make()
    if required:
        require_follower(world)
    world.lead(5)
    exit_all()
    world.state("FOLLOWER", 6, OTHER)
    last().exit(FAILED)
    assert world.report.state is state and (world.journal is not None) == required
    assert sent(world, ipc.HookReport)[0].failed_follower.hook == "follower"
    world.loop.run(5000)
    assert len(running()) == required
    exit_all()
    assert world.report.idle


def test_p6_follower_hook_that_cannot_be_spawned_is_retried(make, monkeypatch):
    world = make()
    world.lead(5)
    exit_all()
    monkeypatch.setattr(FakeProcess, "spawn_fails", True)
    world.state("FOLLOWER", 6, OTHER)
    world.loop.run(60_000)
    assert events() == ["leader(5)"] and not world.report.idle
    monkeypatch.setattr(FakeProcess, "spawn_fails", False)
    world.loop.run(5000)
    last().exit(OK)
    assert world.report.idle


def test_p5_a_hook_that_survives_sigkill_makes_the_host_unhealthy_until_it_exits(make):
    world = make("start")
    last().on_stuck()
    assert world.report.eligibility is Eligibility.UNHEALTHY
    last().exit(FAILED)
    assert world.report.eligibility is Eligibility.ELIGIBLE


# --- failures


def test_p5_a_failed_leader_hook_is_reported_with_its_status_and_last_line_until_a_reload(make):
    world = make()
    world.lead(5)
    for line in ("mounting", "no such device\x1b", "", " "):
        last().emit(line)
    last().exit(FAILED)
    (failure,) = world.report.failures
    assert failure.cause == Cause(Reason.SCRIPT_FAILED, "leader", "status 1", "no such device")
    assert [message.event.value for message in sent(world, ipc.SupervisorEvent)] == ["hook-failed"]
    exit_all()
    assert world.report.eligibility is Eligibility.INELIGIBLE
    world.host.reload(world.node)
    assert world.report.eligibility is Eligibility.ELIGIBLE


def test_leader_hook_that_cannot_be_spawned_fails(make, monkeypatch):
    world = make("leader")
    monkeypatch.setattr(FakeProcess, "spawn_fails", True)
    world.lead(5)
    world.loop.run(1)
    assert len(world.report.failures) == 1 and world.report.idle


def test_failures_of_all_hooks_are_counted(make):
    world = make("leader", "state")
    world.lead(5)
    exit_all(FAILED)
    assert sent(world, ipc.HookReport)[0].failures == {"leader": 1, "state": 1}


# --- recovery


def test_p6_leftover_resources_are_stopped_first_with_the_journaled_script(make):
    world = make(journal=OLD_JOURNAL)
    world.lead(5)
    assert events() == ["follower(3)"] and last().script == "/former.sh"
    last().exit(OK)
    assert events()[1:] == ["leader(5)"]


@pytest.mark.parametrize(
    "text, same_lock, same_boot, scripts, record",
    [
        (None, True, True, ["/former.sh"], 4),
        (None, True, False, ["/former.sh"], 4),
        (None, False, True, [], 0),
        (None, False, False, ["/bin/true"], 0),
        ("damaged", True, True, ["/bin/true"], 0),
    ],
    ids=["restart", "reboot", "a copy", "another host", "damaged"],
)
def test_p6_a_journal_is_trusted_only_in_the_directory_that_wrote_it(
    make, text, same_lock, same_boot, scripts, record
):
    world = make()
    host = Host(NodeContext(world.loop, world.context.log, world.node), lambda body: None, lambda: None)
    text = text or encode_journal(OLD_JOURNAL).decode()
    host.recover(ipc.DirectoryOpened("n1", text, same_lock, same_boot))
    assert [process.script for process in running()] == scripts and host.resources.report.record == record
    host.close()


# --- notification hooks


def test_p5_resources_never_wait_for_notification_hooks(make):
    world = make("leader", "follower", "stop", "state", "leader change")
    world.state("CANDIDATE", 4, None)
    world.lead(5)
    last().exit()
    world.host.shut_down(orderly=True)
    last().exit()
    last().exit()
    assert events() == ["state(4)", "leader(5)", "follower(5)", "stop(5)"]
    assert world.done == [1] and FakeProcess.started[0].is_running


@pytest.mark.slow
def test_an_expired_lease_is_a_state_change_even_if_the_node_is_silent(make):
    world = make("state")
    world.lead(5)
    world.lease(5, 0)
    world.loop.run(100_000)
    exit_all()
    assert [process.input.state for process in FakeProcess.started] == ["LEADER", "CANDIDATE"]


def test_follower_exit_triggers_no_event_until_the_next_state_report(make):
    world = make("state", "candidate", "leader change")
    world.state("FOLLOWER", 5, OTHER)
    exit_all()
    world.host.detach("node exited")
    world.host.attach(world.lease_state)
    world.host.receive_cluster(ipc.ClusterChanged((OWN,), None, ""))
    assert events() == ["state(5)", "leader change(5)"] and world.host.lease.facts.members == (OWN,)
    world.state("FOLLOWER", 5, None)
    assert events()[2:] == ["leader change(5)"]


def test_p6_running_hooks_are_in_the_lease_state_of_this_node_process_and_the_next(make):
    world = make("leader", "state")
    own = process_groups.of(os.getpid())
    world.lead(5)
    assert world.lease_state.groups() == ((own,), (own,))
    world.host.detach("node exited")
    next_state = LeaseState.create()
    world.host.attach(next_state)
    assert next_state.groups() == ((own,), (own,))
    exit_all()
    assert next_state.groups() == ((), ())
    world.host.detach("node exited")
    next_state.close()
