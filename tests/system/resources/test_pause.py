"""During a pause, nodes and daemons restart without affecting the resources (P6.10)."""

from __future__ import annotations

import pytest
from support.live.application_cluster import HookCluster
from support.live.cluster import SHORT_ELECTIONS, wait_for


@pytest.fixture
def world(tmp_path):
    with HookCluster(tmp_path, **SHORT_ELECTIONS) as world:
        yield world


@pytest.mark.smoke
def test_p6_restarts_during_pause_leave_resources_untouched(world):
    first = world.wait_healthy()
    assert first.raftctl("pause").returncode == 0
    assert first.request("status")["pause"]["runsAt"] == first.address
    before = world.lines()
    first.kill_node()
    wait_for(lambda: first.state() in ("LEADER", "FOLLOWER"), "the node has restarted")
    first.kill()
    first.start()
    world.wait_for_leader(first)
    for host in world.cluster.hosts:
        assert host.stop() == 0
        host.start()
        world.wait_for_leader(first)
    assert world.lines() == before, "nothing was started or stopped"
    assert first.raftctl("resume").returncode == 0
    assert world.lines() == before, "resuming restarts nothing"
    first.kill_node()
    world.assert_fails_over(first)


def test_p6_resume_is_refused_while_active_host_is_unreachable(world):
    first = world.wait_healthy()
    assert first.raftctl("pause").returncode == 0
    first.kill()
    other = next(host for host in world.cluster.hosts if host is not first)
    refused = wait_for(
        lambda: b"is unreachable" in (result := other.raftctl("resume")).stderr and result, other.log_text
    )
    assert refused.returncode == 1 and f"raftctl fence confirm {first.name}".encode() in refused.stderr
    before = world.lines()
    assert before[-1][2] == "begin"
    first.start()
    world.wait_for_leader(first)
    assert first.raftctl("resume").returncode == 0
    assert world.lines() == before
