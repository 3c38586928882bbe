"""`raftctl wait` against real nodes."""

from __future__ import annotations

import subprocess
import time

import pytest
from support.cluster import PROGRAM, WAIT_TIMEOUT_S, Cluster, raftctl, wait_for


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        yield cluster


def waiting(host, *argv):
    return subprocess.Popen([*PROGRAM, "-c", host.config, "wait", *argv], stderr=subprocess.PIPE)


def test_wait_exits_0_when_condition_holds_and_4_on_timeout(cluster):
    first, *others = cluster.hosts
    assert raftctl("-c", first.config, "wait", "leader", "--timeout", "0.3").returncode == 3
    early = waiting(first, "state=uninitialized")  # started before the daemon
    first.start()
    assert early.wait(WAIT_TIMEOUT_S) == 0
    early.stderr.close()
    late = raftctl("-c", first.config, "wait", "leader", "--timeout", "0.3")
    assert late.returncode == 4
    waits = [
        waiting(first, *argv)
        for argv in (["leader"], ["quorum"], ["state=leader,follower"], [f"member={others[0].address}"])
    ]
    for host in others:
        host.start()
    assert [wait.wait(WAIT_TIMEOUT_S) for wait in waits] == [0, 0, 0, 0]
    for wait in waits:
        wait.stderr.close()
    leader = cluster.leader()
    assert raftctl("-c", leader.config, "wait", "state=leader").returncode == 0
    gone = next(host for host in cluster.hosts if host is not leader)
    gone.kill()
    wait_for(lambda: leader.request("status")["votersReachable"] == 2, "the failure is detected")
    result = raftctl("-c", leader.config, "wait", f"member={gone.address}", "--timeout", "0.3")
    assert result.returncode == 4 and gone.name.encode() in result.stderr


def test_pending_wait_does_not_delay_shutdown(cluster):
    host = cluster.hosts[0]
    host.start()
    wait_for(host.state, "the node to answer")
    wait = waiting(host, "leader", "--timeout", "3")
    time.sleep(0.5)
    started = time.monotonic()
    assert host.stop() == 0
    assert time.monotonic() - started < 10
    assert wait.wait(WAIT_TIMEOUT_S) in (3, 4)
    wait.stderr.close()
