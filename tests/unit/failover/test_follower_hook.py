"""What the controller makes of the runs of the `follower` hook (P6.15), from the file to the report."""

from __future__ import annotations

import json

import pytest
from support.in_memory.controller import Host

from raftctl.config.loader import load
from raftctl.config.reloading import compare, update
from raftctl.failover import follower_hook, model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import FollowerRuns, IdleRun, Op, Role, State, StopRun
from raftctl.resources.settings import controller_settings
from raftctl.util.quantities import HOUR, SECOND

FAILED = Cause(Reason.SCRIPT_FAILED, "follower")
NO_RUNS = FollowerRuns()


@pytest.fixture
def configure(tmp_path):
    def configure(leader="/start", run="/stop", **keys):
        events = {"follower": {"run": run, **keys}, **({"leader": leader} if leader else {})}
        path = tmp_path / "config.json"
        path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "events": events}))
        return load(str(path), environ={}).nodes[0]

    return configure


def start(node, runs=NO_RUNS, journal=None, **view):
    """Return a controller for `node`. With `runs` None, it has no node, as in `after-stop`."""
    settings = controller_settings(node)
    host = Host(*settings.resources, journal=journal, follower=settings.follower)
    host.see(follower_runs=runs, **view)
    return host


def lead(host, record=10):
    host.lease_ns = SECOND
    host.see(
        role=Role.LEADER, term=2, record=record, last_record=record, delay_ns=HOUR, stop_limit_ns=100 * HOUR
    )
    host.settle()
    assert host.report.state is State.RUNNING
    return host


def end_hook(host, error=None, *, after_s=0, was_killed=False):
    host.wait(after_s)
    ((resource, op),) = host.pending.items()
    host.pending.clear()
    assert op is Op.STOP
    host.post(model.Completed(resource, op, error, was_killed))
    return host.report.state


def stop(host, error=None, **options):
    host.demote(lease=True)
    return end_hook(host, error, **options)


def checksum(node):
    return controller_settings(node).follower.checksum


def failed_at(node, instance="i2"):
    return FollowerRuns(idle=(IdleRun(instance, checksum(node), True),))


def stops(node, *seconds):
    return FollowerRuns(tuple(StopRun(at, checksum(node), each * 1000) for at, each in enumerate(seconds)))


@pytest.mark.parametrize(
    "keys, fails_when_idle, was_killed, blocks",
    [
        ({}, False, False, True),
        ({}, True, False, False),
        ({}, True, True, True),
        ({"required": True}, True, False, True),
        ({"required": False}, False, True, False),
        ({"leader": None}, False, True, False),
        ({"leader": None, "required": True}, False, False, True),
    ],
)
def test_p6_which_failures_block(configure, keys, fails_when_idle, was_killed, blocks):
    node = configure(**keys)
    host = lead(start(node, failed_at(node) if fails_when_idle else FollowerRuns()))
    assert (stop(host, FAILED, was_killed=was_killed) is State.STOP_FAILED) == blocks


@pytest.mark.parametrize("error, state", [(FAILED, State.STOPPED), (None, State.STOP_FAILED)])
def test_p6_the_run_at_its_own_start_outweighs_those_of_other_hosts(configure, error, state):
    node = configure()
    host = start(node, FollowerRuns(idle=(IdleRun("i2", checksum(node), not error),)), role=Role.STANDBY)
    assert end_hook(host, error) is State.STOPPED
    assert host.report.follower_runs == FollowerRuns(idle=(IdleRun("i1", checksum(node), bool(error)),))
    assert stop(lead(host), FAILED) is state


def test_a_timeout_at_the_start_of_a_standby_excuses_nothing(configure):
    host = start(configure(), role=Role.STANDBY)
    end_hook(host, FAILED, was_killed=True)
    assert stop(lead(host), FAILED) is State.STOP_FAILED


def test_a_single_node_is_not_blocked_by_a_failure(configure):
    host = lead(start(configure(), is_only_member=True))
    assert not host.report.follower.fails_when_idle
    assert stop(host, FAILED) is State.STOPPED


@pytest.mark.parametrize("fails_when_idle, state", [(True, State.STOPPED), (False, State.STOP_FAILED)])
def test_p6_the_cleanup_after_a_crash_judges_by_the_journal(configure, fails_when_idle, state):
    node = configure()
    journal = lead(start(node, failed_at(node) if fails_when_idle else FollowerRuns())).journal
    assert not journal.resources[0].stop.required, "after a rollback, the hook is optional again"
    assert end_hook(start(configure(run="/edited"), None, journal), FAILED) is state


def test_the_hook_in_a_journal_of_1_6_19_is_required_only_once_it_is_adopted(configure):
    node = configure()
    journal = lead(start(node)).journal._replace(follower=model.FollowerHook())
    assert end_hook(start(node, None, journal), FAILED) is State.STOPPED
    host = start(node, journal=journal._replace(pause=20, intact=True))
    host.settle()
    host.lead()
    host.see(pause_index=21)
    assert host.settle()[-1] == "adopt hooks" and not host.report.changes
    assert stop(host, FAILED) is State.STOP_FAILED


def test_p6_a_new_command_is_not_excused_by_the_old_one_nor_the_reverse(configure):
    old, new = configure(), configure(run="/stop now")
    host = lead(start(old, failed_at(old)))
    host.post(model.Reload(controller_settings(new)))
    assert stop(host, FAILED) is State.STOPPED
    assert stop(lead(host, 12), FAILED) is State.STOP_FAILED


@pytest.mark.parametrize("required, state", [(True, State.STOP_FAILED), (False, State.STOPPED)])
def test_an_explicit_value_takes_effect_with_a_reload(configure, required, state):
    old, new = configure(), configure(required=required)
    assert compare(old, new) == (["events"], [])
    host = lead(start(old, failed_at(old) if required else FollowerRuns()))
    host.post(model.Reload(controller_settings(update(old, new))))
    assert not host.report.follower.fails_when_idle
    assert stop(host, FAILED) is state


@pytest.mark.parametrize("keys, was_killed", [({"required": True}, False), ({}, True)])
def test_p6_a_reboot_excuses_neither_a_timeout_nor_an_explicitly_required_hook(configure, keys, was_killed):
    host = lead(start(configure(**keys), is_host_stopping=True))
    assert stop(host, FAILED, was_killed=was_killed) is State.STOP_FAILED


@pytest.mark.parametrize(
    "keys, seconds, wait_s",
    [
        ({}, (), 0),
        ({"timeout": "30 s"}, (), 30),
        ({"timeout": "2 s"}, (), 0),
        ({"timeout": "1 d"}, (), 3600),
        ({"timeout": "30 s"}, (2,), 0),
        ({}, (20, 1, 1), 30),
        ({}, (20, 1, 1, 1), 0),
        ({}, (10**7,), 60),
        ({"timeout": "30 s"}, (-5,), 0),
        ({"required": False}, (20,), 30),
        ({"leader": None, "timeout": "30 s"}, (20,), 0),
    ],
)
def test_p6_the_wait_for_the_hook(configure, keys, seconds, wait_s):
    node = configure(**keys)
    assert lead(start(node, stops(node, *seconds))).report.follower_wait_ns == wait_s * SECOND


@pytest.mark.parametrize("seconds, wait_s", [(1, 10), (20, 30)])
def test_p6_the_stop_by_another_command_can_only_lengthen_the_wait(configure, seconds, wait_s):
    runs = stops(configure(run="/stop h2"), seconds)
    assert (
        lead(start(configure(run="/stop h1", timeout="10 s", retry=1), runs)).report.follower_wait_ns
        == wait_s * SECOND
    )


def test_p6_nothing_starts_until_the_record_covers_the_hook(configure):
    host = start(configure(timeout="20 s"))
    host.lead()
    assert host.wait(60) == []
    host.see(delay_ns=20 * SECOND)
    assert host.take() == ["start hooks"]


def test_a_node_that_knows_no_runs_cannot_hold_up_the_start(configure):
    """Such a node would never extend the record."""
    host = start(configure(timeout="20 s"), None)
    host.lead()
    assert host.take() == ["start hooks"]


def test_p6_the_attempts_of_a_slow_stop_add_up(configure):
    host = lead(start(configure()))
    stop(host, FAILED, after_s=30, was_killed=True)
    host.wait(5)
    assert end_hook(host, after_s=10) is State.STOPPED
    assert [(each.record, each.duration_ms) for each in host.report.follower_runs.stops] == [(10, 40_000)]


@pytest.mark.parametrize("after_s", [1, 19])
@pytest.mark.parametrize("doubt", ["check", "reboot", "failure", "retry"])
def test_p6_a_run_that_may_have_found_nothing_counts_only_if_it_is_slow(configure, doubt, after_s):
    host = lead(start(configure(), is_host_stopping=doubt == "reboot"))
    if doubt == "check":
        host.post(model.HealthChanged("check", Cause(Reason.CHECK_FAILED)))
    if doubt == "retry":
        stop(host, FAILED)
        host.wait(5)
    stop(host, FAILED if doubt == "failure" else None, after_s=after_s)
    assert [each.duration_ms for each in host.report.follower_runs.stops] == [19_000] * (after_s == 19)


@pytest.mark.parametrize("error, seconds", [(FAILED, []), (None, [30])])
def test_a_slow_run_of_an_optional_hook_counts_only_if_it_succeeds(configure, error, seconds):
    """A notification that hangs in a partition must not slow the next three failovers."""
    host = lead(start(configure(required=False)))
    assert stop(host, error, after_s=30, was_killed=bool(error)) is State.STOPPED
    assert [each.duration_ms // 1000 for each in host.report.follower_runs.stops] == seconds


def test_a_slow_run_at_the_start_of_a_standby_is_not_a_stop(configure):
    host = start(configure(), role=Role.STANDBY)
    end_hook(host, after_s=19)
    assert host.report.follower_runs.stops == ()


def test_the_runs_stay_few():
    many = FollowerRuns(
        tuple(StopRun(each, "a", 1) for each in range(99)),
        tuple(IdleRun(str(each), "a", True) for each in range(99)),
    )
    assert follower_hook.merge(many, many) == FollowerRuns(many.stops[-9:], many.idle[-7:])


# --- a service that is gone

SSH, REDIS, WEB = 22, 6379, 80


def probe(host, *ports, passed=True, failing=False):
    host.post(model.PortsRead(ports))
    host.post(model.ProbeOutcome("check 1", passed, failing))


def serving(node):
    host = lead(start(node))
    probe(host, SSH, REDIS)
    probe(host, SSH, REDIS, WEB)
    return host


@pytest.mark.parametrize(
    ("keys", "at_check", "is_failing", "at_hook", "state"),
    [
        ({}, [SSH, WEB], True, [SSH, WEB], State.STOPPED),
        ({"required": True}, [SSH, WEB], True, [SSH, WEB], State.STOP_FAILED),
        ({}, [SSH, WEB], False, [SSH, WEB], State.STOP_FAILED),
        ({}, [SSH, WEB], True, [SSH, REDIS], State.STOP_FAILED),  # it is back
        ({}, [SSH, REDIS], True, [SSH, REDIS], State.STOP_FAILED),  # only a passing listener has gone
        ({}, [SSH, REDIS, WEB], True, [REDIS, WEB], State.STOP_FAILED),  # the stop has closed another port
    ],
)
def test_p6_only_a_failing_check_with_a_closed_port_excuses_the_hook(
    configure, keys, at_check, is_failing, at_hook, state
):
    host = serving(configure(**keys))
    probe(host, *at_check, passed=False, failing=is_failing)
    host.demote(lease=True)
    probe(host, *at_hook, passed=False, failing=is_failing)
    assert end_hook(host, FAILED) is state


def test_p6_a_port_that_closes_after_the_verdict_or_in_the_stop_is_no_evidence(configure):
    late = serving(configure())
    probe(late, SSH, REDIS, passed=False, failing=True)
    probe(late, REDIS, passed=False, failing=True)
    assert stop(late, FAILED) is State.STOP_FAILED
    stopping = serving(configure())
    stopping.demote(lease=True)
    probe(stopping, REDIS, passed=False, failing=True)
    assert end_hook(stopping, FAILED) is State.STOP_FAILED


def test_p6_the_hook_runs_until_it_succeeds_and_its_failures_excuse_no_later_one(configure):
    host = serving(configure())
    probe(host, SSH, passed=False, failing=True)
    stop(host, FAILED)
    host.take()
    for error in FAILED, FAILED, None:
        assert host.wait(5) == ["stop hooks"]
        end_hook(host, error)
        assert not host.report.follower.fails_when_idle
    assert host.wait(60) == []


# --- a cutover

SERVED = {"role": Role.STANDBY, "peers": (model.PeerDuplicates("h2", model.Duplicates(wanted=())),)}


def in_cutover(node, runs=NO_RUNS, **options):
    host = start(node, runs, is_drained=True, **SERVED)
    end_hook(host, FAILED, **options)
    host.take()
    return host


@pytest.mark.parametrize("was_killed", [False, True])
def test_a_hook_that_fails_in_a_cutover_is_unconfirmed_until_a_retry_succeeds(configure, was_killed):
    host = in_cutover(configure(), was_killed=was_killed)
    assert host.report.is_follower_unconfirmed
    host = in_cutover(configure(), host.report.follower_runs)  # after a restart
    assert host.report.is_follower_unconfirmed and host.wait(5) == ["stop hooks"]
    end_hook(host)
    assert not host.report.is_follower_unconfirmed


def test_a_confirmation_or_an_optional_hook_ends_the_cutover(configure):
    host = in_cutover(configure())
    host.post(model.StopConfirmed())
    assert not host.report.is_follower_unconfirmed and host.wait(60) == []
    assert not in_cutover(configure(), host.report.follower_runs).report.is_follower_unconfirmed
    assert not in_cutover(configure(required=False)).report.is_follower_unconfirmed


def test_neither_maintenance_nor_the_first_host_of_a_cutover_is_held_back(configure):
    node = configure()
    assert not in_cutover(node, failed_at(node, "i1")).report.is_follower_unconfirmed
    assert not in_cutover(node, stops(node, 1)).report.is_follower_unconfirmed
    first = in_cutover(node)
    first.see(peers=())
    assert not first.report.is_follower_unconfirmed


# --- hook units (P6.19)


def with_unit(host):
    host.post(model.HookUnitsFound(host.settings.resources[-1], ("app.service",)))
    return host


def test_p6_the_guard_blocks_at_the_end_of_the_hook_but_never_a_unit_that_runs(configure):
    host = with_unit(start(configure()))
    assert host.report.hook_guard is model.HookGuard.UNDECIDED
    host.post(model.HookUnitsChecked(("app.service",)))
    assert (host.report.hook_guard, host.report.stray_hook_units) == (model.HookGuard.OPEN, ())
    lead(host).post(model.HookUnitsChecked(()))
    assert host.report.hook_guard is model.HookGuard.OPEN
    stop(host)
    assert host.report.hook_guard is model.HookGuard.BLOCKED
    host.post(model.HookUnitsChecked(("app.service",)))
    assert (host.report.hook_guard, host.report.stray_hook_units) == (model.HookGuard.OPEN, ("app.service",))


def test_p6_the_cleanup_after_a_crash_knows_the_hook_units_and_their_deadline(configure):
    host = lead(with_unit(start(configure())))
    host.see(delay_ns=10 * SECOND)
    cleanup = start(configure(), None, host.journal)
    assert cleanup.take() == ["stop hooks"] and cleanup.wait(7.9) == []
    assert cleanup.wait(0.6)[0] == "stop app.service" and cleanup.report.units == ()


@pytest.mark.parametrize("view", [{"needs_proof": True}, {"last_stop_failed": True}])
def test_hook_units_have_no_deadline_while_the_successor_waits_for_proof(configure, view):
    host = lead(with_unit(start(configure())))
    host.see(delay_ns=4 * SECOND)
    host.demote(lease=False)
    host.see(**view)
    host.take()
    assert host.wait(20) == []


def test_p6_the_hook_units_stop_although_the_hook_has_failed_on_a_dead_service(configure):
    host = with_unit(serving(configure()))
    probe(host, SSH, passed=False, failing=True)
    assert stop(host, FAILED) is State.STOPPING and host.take()[-1] == "stop app.service"


def test_p6_the_death_of_another_checked_program_is_no_evidence(configure):
    host = serving(configure())
    for ports, passed in ((SSH, REDIS), True), ((REDIS,), False):
        host.post(model.PortsRead(ports))
        host.post(model.ProbeOutcome("check 2", passed, not passed))
    probe(host, REDIS)
    probe(host, REDIS, passed=False, failing=True)
    assert stop(host, FAILED) is State.STOP_FAILED


def test_p6_a_closed_port_does_not_replace_the_proof_that_a_successor_needs(configure):
    host = serving(configure())
    host.see(needs_proof=True)
    probe(host, SSH, passed=False, failing=True)
    assert stop(host, FAILED) is State.STOP_FAILED
