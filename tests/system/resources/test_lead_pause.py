"""While the cluster is paused, the CMD of `raftctl lead` survives daemon restarts (P6.10)."""

from __future__ import annotations

import pytest
from support.live.application_cluster import LeadCluster
from support.live.cluster import SHORT_ELECTIONS, has_exited, wait_for

from raftctl.observe.leaderships import read_time


@pytest.fixture
def world(tmp_path):
    with LeadCluster(tmp_path, **SHORT_ELECTIONS) as cluster:
        yield cluster


class LeadClusterWithHooks(LeadCluster):
    """Each host also has `leader` and `follower` hooks, which log their runs."""

    def __init__(self, directory):
        super().__init__(directory)
        self.ran = directory / "ran"
        script = directory / "hook"
        script.write_text(f"#!/bin/sh\necho $RAFTCTL_EVENT >> {self.ran}\n")
        script.chmod(0o755)
        for host in self.cluster.hosts:
            host.settings["events"] = {"leader": [str(script)], "follower": [str(script)]}
            host.write_config()


def kill_supervisor(host):
    node = host.node_pid
    host.supervisor.kill()
    host.supervisor.wait(20)
    wait_for(lambda: has_exited(node), "the node has run after-stop and exited")


def test_p6_command_survives_daemon_restarts_during_a_pause_and_keeps_running_after_resume(world):
    first = world.wait_healthy()
    pid = world.pid(first)
    (row,) = wait_for(
        lambda: [row for row in first.request("status")["leadCommands"] if row["pid"] == pid],
        "the supervisor has reported it",
    )
    since_s = read_time(row["since"])
    assert first.raftctl("pause").returncode == 0
    assert first.request("status")["pause"]["runsAt"] == first.address
    before = world.lines()
    first.kill_node()
    wait_for(lambda: first.state() in ("LEADER", "FOLLOWER"), "its node is back")
    for stop_daemon in (first.kill, lambda: kill_supervisor(first), first.stop):
        stop_daemon()
        first.start()
        world.wait_for_leader(first)
        assert world.pid(first) == pid
    for host in world.cluster.hosts:
        assert host.stop() == 0
        host.start()
    world.wait_for_leader(first)
    (row,) = wait_for(
        lambda: [
            row
            for row in first.request("status")["leadCommands"]
            if row["waiterPid"] == world.leads[first].pid
        ],
        "lead has reconnected",
    )
    assert (row["state"], row["pid"]) == ("running", pid)
    assert abs(read_time(row["since"]) - since_s) < 0.5, "the start time must be CMD's, not the daemon's"
    assert first.raftctl("resume").returncode == 0
    assert world.lines() == before and world.pid(first) == pid
    first.kill_node()
    world.assert_fails_over(first)


def test_p6_command_orphaned_during_a_pause_is_stopped_before_the_next_starts(world):
    first = world.wait_healthy()
    pid = world.pid(first)
    assert first.raftctl("pause").returncode == 0
    world.kill_lead_and_helper(first, first.kill)
    first.start()
    world.wait_for_leader(first)
    world.serve(first)
    assert not has_exited(pid)
    assert first.raftctl("resume").returncode == 0
    assert has_exited(pid), "resume must wait for the orphan to exit"
    world.wait_running()
    world.assert_exclusive(2)


def test_p6_command_survives_daemon_restarts_during_a_pause_alongside_hooks(tmp_path):
    with LeadClusterWithHooks(tmp_path) as world:
        first = world.wait_healthy()
        pid = world.pid(first)
        assert first.raftctl("pause").returncode == 0
        before = world.lines(), world.ran.read_text()
        for stop_daemon in (first.kill, first.stop):
            stop_daemon()
            first.start()
            world.wait_for_leader(first)
        assert first.raftctl("resume").returncode == 0
        assert (world.lines(), world.ran.read_text()) == before and world.pid(first) == pid
        first.kill_node()
        world.assert_fails_over(first)
