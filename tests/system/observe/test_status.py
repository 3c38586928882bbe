"""`status`, and the commands that can use any node of a cluster file, on real nodes."""

from __future__ import annotations

import json
import os
import pty
import select
import signal
import subprocess

import pytest
from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, Cluster, freeze, raftctl, wait_for


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three hosts. `cluster.file` is a cluster file that lists them all."""
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(directory, 3) as cluster:
        cluster.start().leader()
        nodes = [{"address": host.address, "dataDir": host.settings["dataDir"]} for host in cluster.hosts]
        cluster.file = str(directory / "cluster.json")
        with open(cluster.file, "w", encoding="utf-8") as file:
            json.dump({"nodes": nodes}, file)
        yield cluster


def rows(host):
    return {row["address"]: row for row in host.request("status")["members"]}


def rows_with_reports(host):
    members = rows(host)
    return all(row["report"] for row in members.values()) and members


def test_each_host_shows_reports_of_all_members(cluster):
    drained = next(host for host in cluster.hosts if host is not cluster.leader())
    assert drained.raftctl("drain").returncode == 0
    for host in cluster.hosts:
        members = wait_for(lambda host=host: rows_with_reports(host), "all members have reported")
        assert {row["version"] for row in members.values()} == {drained.request("state")["version"]}
        assert [address for address, row in members.items() if row["report"]["drained"]] == [drained.address]
        assert b"drained" in host.raftctl("status").stdout
    assert drained.raftctl("undrain").returncode == 0


def test_frozen_member_delays_status_only_briefly(cluster):
    leader = cluster.leader()
    frozen = next(host for host in cluster.hosts if host is not leader)
    pid = frozen.node_pid
    freeze(frozen.supervisor.pid)  # otherwise it would kill the frozen node
    freeze(pid)
    try:
        row = rows(leader)[frozen.address]  # the request itself never expires
        assert row["report"] is None and row["version"] and row["role"] == "voter"
    finally:
        os.kill(pid, signal.SIGCONT)
        os.kill(frozen.supervisor.pid, signal.SIGCONT)


def test_cluster_file_commands_pick_a_node_automatically(cluster):
    def run(*argv):
        result = raftctl("-c", cluster.file, *argv)
        assert result.returncode == 0, result.stderr
        return result.stdout

    # Another test may just have frozen a member.
    wait_for(lambda: not any(host.problem_codes() for host in cluster.hosts), "no host reports a problem")
    run("put", "a/1", "one")
    run("put", "a/2", "two\nlines")
    assert run("get", "a/1") == b"one" and run("keys", "a/") == b"a/1\na/2\n"
    assert run("get", "--prefix", "a/") == run("get", "a/2", "a/1") == b"a/1\tone\na/2\ttwo\\nlines\n"
    assert run("status").count(b"3 of 3 voters") == 1 and b"elected" in run("history")
    assert run("status", "--check").startswith(b"RAFTCTL OK - ")


def test_large_prefix_read_is_paginated(cluster):
    leader = cluster.leader()
    value = "x" * 200_000
    for number in range(6):
        assert leader.request("put", key=f"large/{number}", value=value)["ok"]
    first = leader.request("read", prefix="large/")
    assert first["more"] and len(first["entries"]) == 3
    result = raftctl("-c", cluster.file, "get", "--prefix", "large/", "-0")
    assert result.stdout == b"".join(b"large/%d\0%s\0" % (number, value.encode()) for number in range(6))


def test_watch_redraws_until_interrupted(cluster):
    master, slave = pty.openpty()
    watch = subprocess.Popen(
        [*PROGRAM, "-c", cluster.file, "status", "--watch"],
        stdin=slave,
        stdout=slave,
        stderr=slave,
        start_new_session=True,
    )
    os.close(slave)
    output = b""
    try:
        while output.count(b"\x1b[H") < 2 or not output.endswith(b"\x1b[J"):
            assert select.select([master], [], [], WAIT_TIMEOUT_S)[0], output
            output += os.read(master, 65536)
    finally:
        watch.send_signal(signal.SIGINT)
        assert watch.wait(WAIT_TIMEOUT_S) == -signal.SIGINT
        os.close(master)
    assert output.count(b"3 of 3 voters") == output.count(b"\x1b[H") and b"elected" in output


def test_orphaned_restart_lock_is_a_warning_until_deleted(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        assert host.raftctl("put", "raftctl/restart", "tcp://gone:8089").returncode == 0
        wait_for(lambda: "restart_lock_orphaned" in host.problem_codes(), "status reports the lock")
        assert host.raftctl("status", "--check").returncode == 1
        assert host.raftctl("del", "raftctl/restart").returncode == 0
        wait_for(lambda: host.raftctl("status", "--check").returncode == 0, "the warning is cleared")
