"""Two hosts are both restored from a backup, and form competing clusters."""

from __future__ import annotations

import os

from support.live.cluster import Cluster, wait_for
from support.live.data_loss import move_data_aside, put


def test_p6_only_one_restored_host_leads_and_both_report_conflict(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        first, second = cluster.start().hosts
        put(cluster.leader(), a="1")
        file = str(tmp_path / "backup")
        assert first.raftctl("backup", file).returncode == 0
        for host in cluster.hosts:
            host.kill()
            move_data_aside(host)
        for host in cluster.hosts:
            assert host.raftctl("restore", file).returncode == 0
        first.start()
        wait_for(lambda: first.state() == "LEADER", "the first host leads")
        put(first, b="2")
        second.start()
        wait_for(lambda: "yielded_to_cluster" in second.problem_codes(), second.log_text)
        assert second.state() == "CANDIDATE" and second.raftctl("get", "--stale", "a").stdout == b"1"
        wait_for(
            lambda: "keys there: 1, here: 2" in str(first.request("status")["problems"]),
            "the first host reports the conflict",
        )
        assert second.raftctl("status", "--check").returncode == 2
        for command in (("get", "a"), ("put", "c", "3"), ("del", "a"), ("keys",), ("backup", file)):
            assert second.raftctl(*command).returncode == 4, command
        assert second.raftctl("keys", "--stale").stdout == b"a\n"
        assert second.raftctl("backup", "--stale", file).returncode == 0
        assert first.raftctl("get", "b").stdout == b"2"
        second.stop()
        os.rename(os.path.join(second.directory, "data"), os.path.join(second.directory, "data.restored"))
        second.start()
        wait_for(lambda: second.state() == "FOLLOWER", "the second host has joined")
        wait_for(lambda: not first.request("status")["problems"], "all problems are cleared")
