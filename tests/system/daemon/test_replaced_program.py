"""The zipapp is replaced or moved while daemons and clients are running from it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

from support.live.cluster import Cluster, raftctl, wait_for


def test_daemons_survive_replacement_of_their_zipapp(tmp_path):
    """Pitfall 10.1: a late import would read the new file at the offsets of the old one."""
    program = str(tmp_path / "raftctl.pyz")
    other = str(tmp_path / "other.pyz")
    assert raftctl("pack", "--compile", "-o", program).returncode == 0
    assert raftctl("pack", "-o", other).returncode == 0
    hook = ["/bin/sh", "-c", "echo $RAFTCTL_EVENT"]
    with Cluster(tmp_path, 3, events={"leader": hook, "follower": hook}) as cluster:
        for host in cluster.hosts:
            host.supervisor = subprocess.Popen(
                [sys.executable, "-S", program, "-c", host.config, "start"],
                start_new_session=True,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
        first = cluster.leader()
        nodes = {host: host.node_pid for host in cluster.hosts}
        os.replace(other, program)

        first.kill_node()
        second = cluster.leader()
        wait_for(lambda: "[Event: leader] leader\n" in second.log_text(), "the leader hook has run")
        for host in cluster.hosts:
            host.supervisor.send_signal(signal.SIGHUP)
        assert second.raftctl("put", "key", "value").returncode == 0
        second.stop()
        third = cluster.leader()
        assert third.raftctl("get", "key").stdout == b"value"
        assert {host for host in cluster.hosts if host.supervisor and host.node_pid != nodes[host]} <= {first}
        assert [host.stop() for host in cluster.hosts if host.supervisor] == [0, 0]
        assert [
            host.address
            for host in cluster.hosts
            if any(text in host.log_text() for text in ("Traceback", "internal error"))
        ] == []


def test_clients_survive_replacement_of_their_zipapp(tmp_path):
    """The program first uses the client after the upgrade, and `watch` sees its first outage then."""
    program = tmp_path / "raftctl.pyz"
    assert raftctl("pack", "-o", str(program)).returncode == 0
    script = """
import sys
sys.path.insert(0, sys.argv[1])
import raftctl
print(flush=True)
sys.stdin.read()
with raftctl.connect(sys.argv[2], timeout=60) as cluster:
    cluster.status()
    cluster.put("key", "new")
"""
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        commands = (
            [str(program), "-c", host.config, "watch", "--once", "key"],
            ["-c", script, str(program), host.config],
        )
        watch, python = (
            subprocess.Popen(
                [sys.executable, "-I", "-S", *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            for arguments in commands
        )
        with watch, python:
            try:
                assert watch.stdout.readline() and python.stdout.readline()
                program.write_bytes(b"another release")
                assert host.stop() == 0
                cluster.start().leader()
                python.stdin.close()
                assert (python.wait(60), watch.wait(60)) == (0, 0)
                assert json.loads(watch.stdout.read())["value"] == "new"
            finally:
                watch.kill()
                python.kill()


def test_status_reports_a_moved_program_until_it_is_back(tmp_path):
    program = tmp_path / "raftctl.pyz"
    assert raftctl("pack", "-o", str(program)).returncode == 0
    with Cluster(tmp_path, 3) as cluster:
        host, other, _ = cluster.hosts
        host.program = [sys.executable, "-S", str(program)]
        leader = cluster.start().leader()
        wait_for(lambda: other.raftctl("status", "--check").returncode == 0, "there are no problems")
        before = leader.request("state")["term"], host.node_pid

        moved = program.rename(tmp_path / "raftctl")
        for each in (host, other):
            wait_for(lambda each=each: each.problem_codes() == ["path_unusable"], "status reports the move")
        check = other.raftctl("status", "--check")
        assert check.returncode == 1 and os.fsencode(program) in check.stdout

        moved.rename(program)
        wait_for(lambda: other.raftctl("status", "--check").returncode == 0, "the problem is cleared")
        assert (cluster.leader().request("state")["term"], host.node_pid) == before
