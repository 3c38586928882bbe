"""Operator commands on a paused cluster, including after the active host fails."""

from __future__ import annotations

import pytest
from support.live import locking_application
from support.live.application_cluster import HookCluster
from support.live.cluster import SHORT_ELECTIONS, wait_for


@pytest.fixture
def world(tmp_path):
    with HookCluster(tmp_path, **SHORT_ELECTIONS) as world:
        yield world


def run(host, *command):
    result = host.raftctl(*command)
    return result.returncode, (result.stdout + result.stderr).decode()


def events(host):
    return [
        (entry["event"], entry["by"])
        for entry in host.request("history").get("entries", ())
        if entry["event"] in ("paused", "resumed")
    ]


def test_p6_pause_is_visible_everywhere_blocks_moves_and_defers_drain(world):
    first = world.wait_healthy()
    second, third = (host for host in world.cluster.hosts if host is not first)
    assert run(second, "resume") == (0, "the cluster was not paused\n")
    assert run(second, "pause") == (0, f"paused: resources stay on {first.name}\n")
    assert run(third, "pause") == (0, f"already paused: resources stay on {first.name}\n")
    before = world.lines()
    for host in world.cluster.hosts:
        ((event, by),) = wait_for(lambda host=host: events(host), "the pause is in the history")
        assert event == "paused" and "@" in by
        assert host.request("status")["pause"]["runsAt"] == first.address
        assert "paused" in host.problem_codes()
        assert run(host, "status", "--check")[0] == 1
    for command in (("transfer",), ("hook", "rerun"), ("remove", first.address)):
        status, output = run(first, *command)
        assert status == 1 and "raftctl resume" in output
    assert "the drain takes effect after raftctl resume" in run(third, "drain", first.address)[1]
    assert world.lines() == before and first.state() == "LEADER"
    assert run(third, "resume") == (0, "resumed\n")
    world.assert_fails_over(first)
    wait_for(
        lambda: [event for event, _ in events(second)] == ["paused", "resumed"],
        lambda: f"both events are in the history: {events(second)}",
    )


def test_p6_failover_from_dead_host_during_pause_needs_fence_confirm_and_resume(world):
    first = world.wait_healthy()
    other = next(host for host in world.cluster.hosts if host is not first)
    assert run(other, "pause")[0] == 0
    first.kill()
    locking_application.stop(world.directory, str(first.port))
    wait_for(lambda: "paused_host_down" in other.problem_codes(), other.log_text)
    assert run(other, "status", "--check")[0] == 2
    wait_for(
        lambda: any(
            "the cluster is paused" in host.request("state").get("reason", "")
            for host in world.cluster.hosts
            if host is not first
        ),
        "a new leader is waiting",
    )
    assert run(other, "fence", "confirm", first.address, "--yes")[0] == 0
    wait_for(lambda: "paused_stopped" in other.problem_codes(), other.log_text)
    assert world.running() is None, "the cluster is still paused"
    assert run(other, "resume")[0] == 0
    world.wait_running(other_than=first)
