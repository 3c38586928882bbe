"""`raftctl wait` against real nodes."""

from __future__ import annotations

import json
import os
import socket
import subprocess

import pytest
from support.live.cluster import NEVER_S, PROGRAM, WAIT_TIMEOUT_S, Cluster, raftctl, wait_for

from raftctl.net.unix_socket import connect_unix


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
    wait = json.dumps({"action": "wait", "for": "leader", "timeoutMs": NEVER_S * 1000})
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as replies:
        sock.settimeout(WAIT_TIMEOUT_S)
        connect_unix(sock, os.path.join(host.settings["dataDir"], "command.sock"))
        # The reply to the first request shows that the node has read both.
        sock.sendall(b'{"action": "state"}\n%s\n' % wait.encode())
        assert json.loads(replies.readline())["ok"]
        assert host.stop() == 0
        # A request that delays the shutdown loses its connection without a reply.
        assert [json.loads(line)["error"]["code"] for line in replies] == ["stopping"]
