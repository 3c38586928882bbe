"""A daemon that delays its exit for the leader (P6.18)."""

from __future__ import annotations

import contextlib
import os
import signal
import time

from support.live.cluster import NEVER_S, WAIT_TIMEOUT_S, Cluster, has_exited, wait_for
from support.live.supervised import start_supervisor  # noqa: F401 (fixture)

from raftctl import ipc

EXIT_TIMEOUT_S = 2


def test_p6_follower_keeps_its_vote_if_systemd_does_not_say_why_it_stops(tmp_path, monkeypatch):
    may_finish = tmp_path / "may-finish"
    wait = f'until [ -e "{may_finish}" ]; do sleep 0.05; done'
    scripts = {
        "systemctl": "exit 1",
        "follower": f'[ "$RAFTCTL_PREVIOUS_STATE" != LEADER ] || {wait}',
    }
    for name, text in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("INVOCATION_ID", "1")
    follower = {"run": [str(tmp_path / "follower")], "timeout": f"{NEVER_S} seconds"}
    with Cluster(tmp_path, 2, events={"leader": "/bin/true", "follower": follower}).start() as cluster:
        leader = cluster.leader()
        leader.wait_for_log("resources: running")
        (standby,) = [host for host in cluster.hosts if host is not leader]
        # The standby stays only for resources that it knows of, and this write follows their record.
        assert leader.raftctl("put", "key", "").returncode == 0
        wait_for(
            lambda: standby.raftctl("get", "--stale", "key").returncode == 0, "the standby has the write"
        )
        standby.supervisor.send_signal(signal.SIGTERM)
        try:
            leader.wait_for_log(
                "resources: stopping (no longer the leader: too many hosts are shutting down)"
            )
            standby.wait_for_log("delays the shutdown")
            assert leader.raftctl("put", "key", "needs both votes").returncode == 0
        finally:
            may_finish.touch()
        assert standby.supervisor.wait(WAIT_TIMEOUT_S) == 0


def exiting_node(supervisor):
    node = supervisor.node().start_up()
    supervisor.signal()
    node.acknowledge_stop()
    assert node.next_directive() == "resources_stopped"
    return node


def test_p6_needed_node_outlasts_the_exit_timeout_until_it_falls_silent(start_supervisor):
    supervisor = start_supervisor(events=(), patch=f"child._EXIT_TIMEOUT_NS = {EXIT_TIMEOUT_S} * 10**9")
    node = exiting_node(supervisor)
    until_s = time.monotonic() + 1.5 * EXIT_TIMEOUT_S
    while time.monotonic() < until_s:
        node.send(ipc.NodeNeeded())
        time.sleep(0.05)
    assert not has_exited(node.pid)
    assert supervisor.wait() == 0
    assert "killing the node process: it did not exit in time" in supervisor.log()


def test_second_signal_kills_a_needed_node(start_supervisor):
    supervisor = start_supervisor(events=())
    node = exiting_node(supervisor)
    supervisor.signal()

    def is_killed():
        with contextlib.suppress(ConnectionError):
            node.send(ipc.NodeNeeded())
        return has_exited(node.pid)

    wait_for(is_killed, supervisor.log)
    assert supervisor.wait() == 0
    assert "killing the node process: a second stop signal was received" in supervisor.log()
