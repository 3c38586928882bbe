"""The application never runs on two hosts (P6; pitfalls 9.1 to 9.4).

To save startup time, a test runs several steps on one cluster. Each step starts from a healthy cluster and
leaves one that recovers by itself.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time

import pytest
from support.live import locking_application
from support.live.application_cluster import HookCluster
from support.live.cluster import NEVER_S, SHORT_ELECTIONS, has_exited, raftctl, wait_for


@pytest.fixture
def applications(tmp_path):
    return lambda *args, **options: HookCluster(tmp_path, *args, **options)


def wait_started(world):
    """Return the leader once its `leader` hook has exited. The application runs before that."""
    host = world.wait_healthy()
    wait_for(lambda: host.request("status")["resources"]["state"] == "running", "the hook has finished")
    return host


def test_p6_application_stops_first_and_fails_over_without_the_takeover_delay(applications):
    with applications((1.0, 1.0, 1.0), **SHORT_ELECTIONS) as world:
        fail_over_from_a_killed_node(world)
        fail_over_from_a_frozen_node(world)
        fail_over_and_restart_a_hung_node(world)
        switch_over_on_shutdown(world)
        switch_over_to_a_preempting_host(world)


def fail_over_from_a_killed_node(world):
    """The supervisor reports the stop, so the successor skips the takeover delay."""
    first = world.wait_healthy()
    first.kill_node()
    second = world.assert_fails_over(first)
    second.kill_node()
    world.assert_fails_over(second)


def freeze_until_failover(world, host, node):
    """Check the cause of the stop, because killing the hung node would lead to a failover too."""
    before = len(host.log_text())
    os.kill(node, signal.SIGSTOP)
    world.assert_fails_over(host)
    causes = wait_for(
        lambda: re.findall(r"resources: stopping \((.*)\)", host.log_text()[before:]), "the stop is logged"
    )
    assert "the lease expired" in causes


def fail_over_from_a_frozen_node(world):
    """Only the supervisor sees the lease expire."""
    first = world.wait_healthy()
    pid = first.node_pid
    try:
        freeze_until_failover(world, first, pid)
    finally:
        with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
            os.kill(pid, signal.SIGCONT)


def fail_over_and_restart_a_hung_node(world):
    """The application stops when the lease expires, and the node is killed 10 s later."""
    first = world.wait_healthy()
    node = first.node_pid
    freeze_until_failover(world, first, node)
    wait_for(lambda: has_exited(node), "the supervisor kills it")
    wait_for(lambda: first.state() == "FOLLOWER", "it is started again")


def switch_over_on_shutdown(world):
    first = world.wait_healthy()
    assert first.stop() == 0
    world.assert_fails_over(first)
    first.start()


def switch_over_to_a_preempting_host(world):
    first = world.wait_healthy()
    preferred = next(host for host in world.cluster.hosts if host is not first)
    assert preferred.stop() == 0
    preferred.settings.update({"priority": 200, "preempt": True, "preempt delay": "1 s"})
    preferred.write_config()
    preferred.start()
    assert world.assert_fails_over(first) is preferred
    world.wait_for_leader(preferred)
    wait_for(
        lambda: (preferred.request("status").get("leaderChange") or {}).get("code") == "preempted",
        "preemption is given as the cause",
    )


def test_p6_successor_waits_for_the_application_even_after_the_delay(applications):
    """The application takes 4 s to stop, which is longer than any host's takeover delay."""
    with applications((4.0, 4.0, 4.0), delays=("1 s", "3 s", "2 s")) as world:
        wait_while_the_old_host_is_stopping(world)
        wait_across_two_leader_changes(world)


def wait_while_the_old_host_is_stopping(world):
    """Pitfall 9.1."""
    first = wait_started(world)
    first.kill_node()
    world.wait_running(other_than=first)
    world.assert_exclusive(2)


def wait_across_two_leader_changes(world):
    """L2 dies while waiting for L1's application, so L3 must wait for it too (pitfall 9.2)."""
    first = wait_started(world)
    first.kill_node()

    def waits_for_first(host):
        state = host.request("state")
        is_elected = (state.get("state"), state.get("leader")) == ("CANDIDATE", host.address)
        return is_elected and first.name in state["reason"]

    second = wait_for(
        lambda: next(filter(waits_for_first, world.cluster.hosts), None),
        "an elected leader is waiting to take over",
    )
    second.kill_node()
    world.wait_running(other_than=first)
    world.assert_exclusive(3)


def test_p6_successor_waits_out_the_delay_if_the_old_supervisor_is_dead(applications):
    """Without a supervisor, nothing stops the application; P6 then guarantees only the delay."""
    with applications((0.0, 0.0, 0.0), delays=("5 s",) * 3, **SHORT_ELECTIONS) as world:
        first = world.wait_running()
        started = time.monotonic()
        first.kill()
        others = [host for host in world.cluster.hosts if host is not first]
        waiting = wait_for(
            lambda: next(
                (
                    state
                    for state in (host.request("state") for host in others)
                    if state.get("takeoverMs") is not None
                ),
                None,
            ),
            "an elected leader is waiting to take over",
        )
        assert waiting["state"] == "CANDIDATE" and 0 < waiting["takeoverMs"] <= 5000
        assert first.name in waiting["reason"]
        wait_for(
            lambda: any(line[2] == "clash" for line in world.lines()), "the successor starts after the delay"
        )
        assert time.monotonic() - started > 5
        # The orphaned application keeps running, as raftctl-guarantees(7) documents.
        assert [line[2] for line in world.lines() if line[1] == str(first.port)][-1] == "begin"


def test_p6_restarted_host_stops_its_leftover_application_first(applications):
    """The journal makes it run `follower` before it becomes LEADER, without `after-stop` or the delay."""
    with applications((2.0,)) as world:
        host = world.wait_running()
        journal = os.path.join(host.directory, "data", "resources.json")
        assert os.path.exists(journal)
        host.kill()
        host.start()

        def runs_again():
            state = host.state()
            lines = [line[2] for line in world.lines()]
            assert state != "LEADER" or "end" in lines, lines
            return state == "LEADER" and lines == ["begin", "end", "begin"]

        wait_for(runs_again, "the application has restarted")
        world.assert_exclusive(2)
        assert host.stop() == 0
        assert not os.path.exists(journal)


def test_p6_operator_commands_stop_the_application_first_or_leave_it_running(applications):
    with applications((1.0, 1.0, 1.0), **SHORT_ELECTIONS) as world:
        reject_a_transfer_to_a_stopped_host(world)
        switch_over_on_transfer(world)
        switch_over_on_drain(world)
        switch_over_on_leave(world)
        block_takeover_until_a_failed_stop_succeeds(world)


def reject_a_transfer_to_a_stopped_host(world):
    first = world.wait_healthy()
    before = world.lines()
    down = next(host for host in world.cluster.hosts if host is not first)
    assert down.stop() == 0
    result = raftctl("-c", first.config, "transfer", down.address)
    assert result.returncode == 1
    assert world.lines() == before and world.running() == first.port
    down.start()


def switch_over_on_transfer(world):
    first = world.wait_healthy()
    target = next(host for host in world.cluster.hosts if host is not first)
    name = target.address.replace("tcp://", "")
    result = raftctl("-c", first.config, "transfer", name, "--timeout", "40")
    assert (result.returncode, result.stderr) == (0, b""), world.lines()
    assert world.running() == target.port
    assert target.state() == "LEADER"
    world.assert_fails_over(first)


def switch_over_on_drain(world):
    first = world.wait_healthy()
    assert raftctl("-c", first.config, "drain").returncode == 0
    second = world.assert_fails_over(first)
    assert first.request("state")["drained"]
    assert first.stop() == 0
    first.start()
    wait_for(lambda: first.state() == "FOLLOWER", "it follows again")
    assert first.request("state")["drained"]
    # Any host, including a follower, can drain and undrain another.
    third = next(host for host in world.cluster.hosts if host not in (first, second))
    result = raftctl("-c", third.config, "undrain", first.address)
    assert result.returncode == 0, result.stderr
    assert not first.request("state")["drained"]
    assert world.running() == second.port
    assert raftctl("-c", third.config, "drain", second.address).returncode == 0
    world.assert_fails_over(second)
    assert second.request("state")["drained"]
    assert second.request("undrain")["ok"]


def switch_over_on_leave(world):
    first = world.wait_healthy()
    result = raftctl("-c", first.config, "leave", "--timeout", "40")
    assert (result.returncode, result.stderr) == (0, b"")
    world.assert_fails_over(first)
    assert first.stop() == 0


def block_takeover_until_a_failed_stop_succeeds(world):
    first = wait_started(world)
    before = len(world.lines())
    stop_fails = locking_application.stop_fails_file(world.directory, str(first.port))
    open(stop_fails, "w").close()
    assert raftctl("-c", first.config, "transfer", "--timeout", "40").returncode == 1
    wait_for(lambda: first.log_text().count("[Event: follower] failed") >= 2, "the stop is retried")
    assert len(world.lines()) == before
    os.unlink(stop_fails)
    wait_for(lambda: [line[2] for line in world.lines()[before:]] == ["end", "begin"], world.lines)
    world.assert_exclusive(2)


FENCE = """#!/bin/sh
port=${{RAFTCTL_MEMBER##*:}}
echo "$RAFTCTL_EVENT $port" >> {directory}/fenced
processes=$(cat {directory}/$port.power) || exit 1
kill -9 $processes
"""


@contextlib.contextmanager
def frozen_host(world, host):
    """Freeze the daemon and the application of `host`, and yield their process IDs. Kill them at the end."""
    with open(locking_application.pid_file(world.directory, str(host.port)), encoding="ascii") as file:
        frozen = [host.supervisor.pid, host.node_pid, int(file.read())]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield frozen
    finally:
        for pid in frozen:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        host.supervisor.wait()
        host.supervisor = None


@pytest.mark.parametrize("by_hand", [False, True])
def test_p6_frozen_host_is_fenced_before_the_application_starts_elsewhere(applications, tmp_path, by_hand):
    """With all its processes frozen, only the fence hook or an operator can confirm that it has stopped."""
    script = tmp_path / "off.sh"
    script.write_text(FENCE.format(directory=tmp_path))
    script.chmod(0o755)
    fence = {"run": str(script), "required": True}
    with applications((0.0, 0.0, 0.0), delays=("1 s",) * 3, fence=fence, **SHORT_ELECTIONS) as world:
        first = wait_started(world)
        with frozen_host(world, first) as frozen:
            assert_takeover_is_blocked(world, first)
            (fence_by_hand if by_hand else fence_by_script)(world, first, frozen)
        assert set((tmp_path / "fenced").read_text().splitlines()) == {f"fence {first.port}"}


@pytest.mark.parametrize("status", [0, 1])
def test_p6_successor_waits_for_the_result_of_an_optional_fence(applications, tmp_path, status):
    """A reload adds the script. It outlasts the takeover delay, and its timeout outlasts the test."""
    script = tmp_path / "off.sh"
    script.write_text(f"#!/bin/sh\nsleep 2\nkill -9 $(cat {tmp_path}/power)\nexit {status}\n")
    script.chmod(0o755)
    with applications((0.0, 0.0, 0.0), delays=("1 s",) * 3, **SHORT_ELECTIONS) as world:
        first = wait_started(world)
        for host in world.cluster.hosts:
            host.settings["fence"] = {"run": str(script), "timeout": f"{NEVER_S} s"}
            host.write_config()
            assert host.raftctl("apply").returncode == 0
        with frozen_host(world, first) as frozen:
            (tmp_path / "power").write_text(" ".join(map(str, frozen)))
            world.wait_running(other_than=first)
            assert all(has_exited(pid) for pid in frozen)
        assert [line[2] for line in world.lines()] == ["begin", "begin"]  # the first was killed: no clash


def assert_takeover_is_blocked(world, first):
    def reports_failed_fence(host):
        status = host.raftctl("status").stdout.decode()
        return f"{first.address[6:]} is off" in status and "fence hook failed" in status

    for host in world.cluster.hosts:
        if host is not first:
            wait_for(
                lambda host=host: reports_failed_fence(host),
                lambda host=host: host.raftctl("status").stdout.decode(),
            )
    assert world.running() == first.port and len(world.lines()) == 1


def fence_by_hand(world, first, frozen):
    for pid in frozen:
        os.kill(pid, signal.SIGKILL)
    follower = next(host for host in world.cluster.hosts if host is not first and host.state() == "FOLLOWER")
    result = follower.raftctl("fence", "confirm", first.address.replace("tcp://", ""), "--yes")
    assert result.returncode == 0, result
    world.wait_running(other_than=first)
    result = follower.raftctl("fence", "confirm", first.address, "--yes")
    assert result.returncode == 1, result


def fence_by_script(world, first, frozen):
    with open(os.path.join(world.directory, f"{first.port}.power"), "w", encoding="ascii") as file:
        file.write(" ".join(map(str, frozen)))
    second = world.wait_running(other_than=first)
    assert all(has_exited(pid) for pid in frozen)
    assert [line[2] for line in world.lines()] == ["begin", "begin"]  # the first was killed: no clash
    wait_for(
        lambda: (
            [
                entry["cause"]
                for entry in second.request("history", limit=100)["entries"]
                if entry["event"] == "fenced"
            ]
            == [f"{first.name}: status 0"]
        ),
        "the history entry",
    )
