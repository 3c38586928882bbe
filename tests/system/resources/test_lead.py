"""`raftctl lead -- CMD` on real processes: CMD never runs on two hosts (P6; pitfalls 9.4 and 9.6)."""

from __future__ import annotations

import contextlib
import functools
import os
import random
import shlex
import signal
import subprocess
import time

import pytest
from support.after_stop import LONG_ELECTIONS, after_stop
from support.live import locking_application
from support.live.application_cluster import LeadCluster
from support.live.cluster import (
    PROGRAM,
    SHORT_ELECTIONS,
    WAIT_TIMEOUT_S,
    Cluster,
    has_exited,
    raftctl,
    wait_for,
)

from raftctl.failover.notify.events import HookInput


@pytest.fixture
def leads(tmp_path):
    return lambda *args, **options: LeadCluster(tmp_path, *args, **options)


# --- Failover. Each step starts from a healthy cluster and leaves one that recovers by itself.


def test_p6_command_stops_first_when_the_node_or_lead_is_killed_or_frozen(leads):
    with leads((0.5, 0.5, 0.5), **SHORT_ELECTIONS) as world:
        fail_over_from_a_killed_node(world)
        fail_over_from_a_frozen_node(world)
        stop_the_command_on_quorum_loss(world)
        stop_the_command_of_a_frozen_lead(world)
        ignore_a_stale_start_after_a_freeze(world)
        stop_the_command_of_a_killed_lead(world)


def fail_over_from_a_killed_node(world):
    """The supervisor reports the stop, so the successor skips the takeover delay."""
    first = world.wait_healthy()
    first.kill_node()
    second = world.assert_fails_over(first)
    wait_for(lambda: first.state() == "FOLLOWER", "it is back")
    second.kill_node()
    world.assert_fails_over(second)
    wait_for(lambda: "signal 9" in world.lead_stderr(first), lambda: world.lead_stderr(first))


def fail_over_from_a_frozen_node(world):
    """Only the supervisor sees the lease expire."""
    first = world.wait_healthy()
    pid = first.node_pid
    os.kill(pid, signal.SIGSTOP)
    try:
        world.assert_fails_over(first)
    finally:
        with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
            os.kill(pid, signal.SIGCONT)
    wait_for(lambda: "lease expired" in world.lead_stderr(first), lambda: world.lead_stderr(first))


def stop_the_command_on_quorum_loss(world):
    first = world.wait_healthy()
    before = len(world.lines())
    others = [host.node_pid for host in world.cluster.hosts if host is not first]
    for pid in others:
        os.kill(pid, signal.SIGSTOP)
    try:
        wait_for(lambda: world.running() is None, "CMD stops when the lease expires")
        assert [line[1:3] for line in world.lines()[before:]] == [[str(first.port), "end"]]
    finally:
        for pid in others:
            with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
                os.kill(pid, signal.SIGCONT)
    world.wait_running()
    world.assert_exclusive(2)


def stop_the_command_of_a_frozen_lead(world):
    """The supervisor holds CMD's pidfd and process group, so it does not depend on `lead`."""
    first = world.wait_healthy()
    world.leads[first].send_signal(signal.SIGSTOP)
    first.kill_node()
    world.assert_fails_over(first)
    world.leads[first].send_signal(signal.SIGCONT)
    time.sleep(1)  # stale messages must not make it start CMD
    world.assert_exclusive(2)


def ignore_a_stale_start_after_a_freeze(world):
    """A waiting `lead` is frozen while its node gains and loses leadership."""
    first = world.wait_healthy()
    others = [host for host in world.cluster.hosts if host is not first]
    for other in others:
        world.leads[other].send_signal(signal.SIGSTOP)
    first.kill_node()
    second = wait_for(lambda: next((host for host in others if host.state() == "LEADER"), None), "a leader")
    second.kill_node()
    wait_for(lambda: second.state() in ("FOLLOWER", "LEADER"), "it is back")
    for other in others:
        world.leads[other].send_signal(signal.SIGCONT)
    world.wait_running()
    world.assert_exclusive(2)


def stop_the_command_of_a_killed_lead(world):
    first = world.wait_healthy()
    before = len(world.lines())
    world.leads[first].kill()
    wait_for(lambda: world.running() is None, "CMD has stopped")
    assert first.state() == "LEADER"
    assert [line[1:3] for line in world.lines()[before:]] == [[str(first.port), "end"]]
    # With nothing running or waiting, the takeover record is closed, so the successor need not wait.
    journal = os.path.join(first.directory, "data", "resources.json")
    wait_for(lambda: not os.path.exists(journal), "the journal is deleted")
    first.kill_node()
    world.assert_fails_over(first)


@pytest.mark.smoke
def test_p6_command_stops_first_on_shutdown_switchover_and_supervisor_crash(leads):
    with leads((1.0, 1.0, 1.0)) as world:
        switch_over_on_shutdown(world)
        switch_over_on_request(world, "transfer")
        switch_over_on_request(world, "drain")
        fail_over_from_a_killed_supervisor(world)
        fail_over_from_a_killed_supervisor_and_lead(world)


def switch_over_on_shutdown(world):
    first = world.wait_healthy()
    assert os.path.exists(os.path.join(first.directory, "data", "resources.json"))
    assert first.stop() == 0
    assert world.lines()[-1][2] == "end" or world.running() != first.port
    second = world.assert_fails_over(first)
    assert not os.path.exists(os.path.join(first.directory, "data", "resources.json"))
    first.start()  # its `lead --restart` finds the new daemon
    assert world.wait_healthy() is second
    # It knows its leader at once, but replies only after it has persisted the new term.
    wait_for(lambda: all(row["matchIndex"] for row in second.request("status")["members"]), "it has replied")
    transfer(world, second, first.address)
    assert world.wait_running(other_than=second) is first
    world.assert_exclusive(3)


def switch_over_on_request(world, command):
    first = world.wait_healthy()
    result = raftctl("-c", first.config, command)
    assert (result.returncode, result.stderr) == (0, b""), world.lines()
    world.assert_fails_over(first)
    assert first.request("undrain")["ok"]


def fail_over_from_a_killed_supervisor(world):
    first = world.wait_healthy()
    kill_supervisor(world, first)
    world.assert_exclusive(2)
    wait_for(lambda: "the daemon is gone" in world.lead_stderr(first), lambda: world.lead_stderr(first))


def fail_over_from_a_killed_supervisor_and_lead(world):
    """The node finds the process group in the lease state and terminates it; `after-stop` waits for that."""
    first = world.wait_healthy()
    world.kill_lead_and_helper(first, first.supervisor.kill)
    first.supervisor.wait(20)
    first.supervisor = None
    world.wait_running(other_than=first)
    world.assert_exclusive(2)


def test_p6_orphaned_command_and_command_that_ignores_sigterm_are_killed(leads, tmp_path):
    """The supervisor and `after-stop` release the leadership, so no election timeout is needed."""
    with leads(delay="10 s", **LONG_ELECTIONS) as world:
        clean_up_with_after_stop(world)
        kill_a_command_that_ignores_sigterm(world, tmp_path / "stubborn")


def clean_up_with_after_stop(world):
    """Supervisor, node and `lead` all die, as with `systemctl kill -s KILL`. The journal has the group."""
    first = world.wait_healthy()
    pid = world.pid(first)
    term = first.request("state")["term"]
    world.kill_lead_and_helper(first, first.kill)
    assert not has_exited(pid)
    assert f"released term {term}:" in after_stop(first)
    assert has_exited(pid)
    world.wait_running(other_than=first).wait_for_log(f"{first.name} released term {term}")
    world.assert_exclusive(2)
    first.start()
    world.serve(first)


def kill_a_command_that_ignores_sigterm(world, stubborn):
    """The whole group is killed at 80% of the takeover delay, before the successor starts (pitfall 9.6)."""
    first = world.wait_healthy()
    stubborn.write_text(
        f"#!/bin/sh\ntrap '' TERM\n{shlex.join(locking_application.COMMAND)} {world.directory} "
        f"{first.port} 600 serve &\nwait; sleep 600\n"
    )
    stubborn.chmod(0o755)
    world.leads[first].kill()
    wait_for(lambda: world.running() is None, "CMD has stopped")
    world.lead(first, str(stubborn))
    wait_for(lambda: world.running() == first.port, "the stubborn command runs")
    pid = world.pid(first)
    term = first.request("state")["term"]
    node = first.node_pid
    lost = time.monotonic()
    os.kill(node, signal.SIGKILL)
    wait_for(lambda: has_exited(pid), "it is killed")
    assert time.monotonic() - lost > 7.5
    first.wait_for_log(f"released term {term}:")
    world.wait_running(other_than=first)
    # The killed instance logged no "end", so `assert_exclusive` does not apply.
    assert "clash" not in [line[2] for line in world.lines()]


def freeze(send_signal, rng):
    send_signal(signal.SIGSTOP)
    time.sleep(rng.uniform(0.2, 3.0))
    with contextlib.suppress(ProcessLookupError):
        send_signal(signal.SIGCONT)


def kill_supervisor(world, host):
    node = host.node_pid
    host.supervisor.kill()
    host.supervisor.wait(20)
    world.wait_running(other_than=host)
    # The node has become `after-stop`, which holds the data directory lock until it finishes.
    wait_for(lambda: has_exited(node), "the node has exited")
    host.start()


def kill_lead(world, host):
    world.leads[host].kill()
    world.leads[host].wait(20)
    world.serve(host)


def stop_and_start(world, host):
    assert host.stop() == 0
    host.start()


def transfer(world, host, *to):
    result = raftctl("-c", host.config, "transfer", *to, "--timeout", "50")
    assert result.returncode == 0, result.stderr


@pytest.mark.rounds(1)
def test_p6_command_never_runs_twice_under_random_faults(leads, seed):
    rng = random.Random(seed)
    faults = {
        "kill the node": lambda world, host: host.kill_node(),
        "kill the supervisor": kill_supervisor,
        "kill lead": kill_lead,
        "stop": stop_and_start,
        "transfer": transfer,
        "freeze the node": lambda world, host: freeze(functools.partial(os.kill, host.node_pid), rng),
        "freeze lead": lambda world, host: freeze(world.leads[host].send_signal, rng),
        "freeze lead and kill the node": lambda world, host: (
            world.leads[host].send_signal(signal.SIGSTOP),
            host.kill_node(),
            time.sleep(rng.random()),
            world.leads[host].send_signal(signal.SIGCONT),
        ),
    }
    with leads((0.2, 0.7, 1.2), delay="6 s", **SHORT_ELECTIONS) as world:
        for _ in range(10):
            leader = world.wait_running_on_leader()
            faults[rng.choice(list(faults))](world, leader)
            wait_for(world.running, "it runs again")
        world.assert_exclusive(2)


# --- A single node: exit statuses, environment and signals


@contextlib.contextmanager
def single(directory):
    with LeadCluster(directory, ()) as world:
        world.cluster = Cluster(directory, 1).start()
        (world.host,) = world.cluster.hosts
        wait_for(lambda: world.host.state() == "LEADER", "it leads")
        yield world


@pytest.fixture
def private_node(tmp_path):
    """A node for tests that drain, stop or kill it."""
    with single(tmp_path) as world:
        yield world


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with single(tmp_path_factory.mktemp("single")) as world:
        yield world


@pytest.fixture
def idle_node(shared_node):
    """The shared leader, with no `lead` command connected."""
    wait_for(lambda: shared_node.host.request("status").get("leadCommands") == [], "no lead commands remain")
    yield shared_node
    shared_node.end_leads()


def run_lead(world, *argv, options=()):
    return subprocess.run(
        [*PROGRAM, "-c", world.host.config, "lead", *options, "--", *argv],
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_TIMEOUT_S,
    )


@pytest.mark.parametrize(
    "argv, status",
    [
        (["true"], 0),
        (["sh", "-c", "exit 7"], 7),
        (["sh", "-c", "kill -9 $$"], 137),
        (["sh", "-c", "kill -TERM $$"], 143),
        (["/nowhere/to/be/result"], 127),
        (["no-such-command"], 127),
        (["/etc/passwd"], 126),
        (["/"], 126),
        (["sh", "-c", "exit 3", "-c", "--", "--restart"], 3),
    ],
)
def test_lead_exits_with_the_status_of_the_command(idle_node, argv, status):
    result = run_lead(idle_node, *argv)
    assert result.returncode == status, result.stderr
    assert result.stdout == ""


def test_command_gets_the_same_environment_as_a_hook(idle_node):
    script = "echo $RAFTCTL_TERM $RAFTCTL_STATE $RAFTCTL_EVENT $RAFTCTL_ADDRESS; cat"
    result = run_lead(idle_node, "sh", "-c", script)
    term = idle_node.host.request("state")["term"]
    assert result.stdout == f"{term} LEADER lead {idle_node.host.address}\n"
    values = dict(line.partition("=")[::2] for line in run_lead(idle_node, "env").stdout.splitlines())
    assert {f"RAFTCTL_{field.upper()}" for field in HookInput._fields} <= set(values)
    assert values["RAFTCTL_LEADER"] == values["RAFTCTL_MEMBERS"] == idle_node.host.address
    assert values["RAFTCTL_CONFIG"] == idle_node.host.config


@pytest.mark.parametrize("trap", ["", "trap '' TERM;"], ids=["exits on SIGTERM", "ignores SIGTERM"])
def test_leftover_processes_are_terminated_before_lead_exits(idle_node, tmp_path, trap):
    result = run_lead(idle_node, "sh", "-c", f"{trap} sleep 600 >&- 2>&- & echo $! > {tmp_path}/pid; exit 5")
    assert result.returncode == 5
    assert has_exited(int((tmp_path / "pid").read_text()))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1])
def test_signals_are_forwarded_to_the_command(idle_node, tmp_path, number):
    script = f"trap 'exit 40' {number.name[3:]}; echo > {tmp_path}/up; while :; do sleep 0.05; done"
    waiting = idle_node.lead(idle_node.host, "sh", "-c", script, options=())
    wait_for((tmp_path / "up").exists, "it runs")
    waiting.send_signal(number)
    assert waiting.wait(WAIT_TIMEOUT_S) == 40


def test_interrupt_stops_a_script_and_ends_lead_by_the_signal(idle_node, tmp_path):
    script = 'cd "$0" && sh -c "echo > up; exec sleep 600"; touch ran'
    waiting = idle_node.lead(idle_node.host, "sh", "-c", script, str(tmp_path), options=())
    wait_for((tmp_path / "up").exists, "it runs")
    waiting.send_signal(signal.SIGINT)
    assert waiting.wait(WAIT_TIMEOUT_S) == -signal.SIGINT
    assert not (tmp_path / "ran").exists()


def test_lost_leadership_exits_with_123_unless_restart_is_given(private_node, tmp_path):
    script = f"echo $RAFTCTL_TERM >> {tmp_path}/terms; exec sleep 600"
    again = private_node.lead(private_node.host, "sh", "-c", script)
    once = private_node.lead(private_node.host, "sleep", "600", options=())
    private_node.leads["again"] = again

    def both_run():
        rows = private_node.host.request("status").get("leadCommands", ())
        return (tmp_path / "terms").exists() and [row["state"] for row in rows] == ["running"] * 2

    wait_for(both_run, "both commands are running")
    private_node.host.kill_node()
    assert once.wait(WAIT_TIMEOUT_S) == 123
    wait_for(lambda: len((tmp_path / "terms").read_text().split()) == 2, "it runs again")
    first, second = map(int, (tmp_path / "terms").read_text().split())
    assert first < second
    again.terminate()
    assert again.wait(WAIT_TIMEOUT_S) == 143


def start_session(world, directory):
    """Start a command whose session has a second process group, in which a process has lost its parent.

    Returns `lead` and the ID of that process.
    """
    script = "set -m; (sleep 600 & echo $! > pid.new); mv pid.new pid; exec sleep 600"
    lead = world.lead(world.host, "bash", "-c", f'cd "$0"; {script}', str(directory), options=())
    wait_for((directory / "pid").exists, "it runs")
    return lead, int((directory / "pid").read_text())


def test_p6_lead_ends_the_whole_session_when_the_daemon_dies(private_node, tmp_path):
    lead, pid = start_session(private_node, tmp_path)
    private_node.host.kill()
    assert lead.wait(WAIT_TIMEOUT_S) == 123
    assert has_exited(pid)


def test_p6_the_cleanup_after_a_crash_ends_the_whole_session(private_node, tmp_path):
    _, pid = start_session(private_node, tmp_path)
    private_node.kill_lead_and_helper(private_node.host, private_node.host.kill)
    assert not has_exited(pid)
    after_stop(private_node.host)
    assert has_exited(pid)


def test_timeout_exits_with_124_and_missing_daemon_with_125(private_node):
    assert private_node.host.request("drain", force=True)["ok"]
    result = run_lead(private_node, "true", options=("--timeout", "0.5"))
    assert (result.returncode, result.stdout) == (124, "")
    assert private_node.host.stop() == 0
    result = run_lead(private_node, "true")
    assert result.returncode == 125
    result = run_lead(private_node, "true", options=("--restart", "--timeout", "1"))
    assert result.returncode == 124
