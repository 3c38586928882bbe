"""Disaster recovery on real nodes after the permanent loss of a majority, or of all data."""

from __future__ import annotations

import json
import os

import pytest
from support.live.cluster import Cluster, wait_for
from support.live.data_loss import move_data_aside, put

from raftctl.storage.side_files import read_peers
from raftctl.util.exit_status import USAGE


def test_p3_survivor_recovers_and_the_others_rejoin_with_empty_disks(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        first, second, third = cluster.start().hosts
        leader = cluster.leader()
        put(leader, a="1", b="2")
        term = leader.request("state")["term"]
        lost = ["recover", "--yes", "--lost", f"{second.address},{third.address}"]
        refused = first.raftctl(*lost)
        assert refused.returncode == 6, refused  # its own node is still running
        wait_for(lambda: first.request("get", key="b", stale=True).get("value"), "the survivor has it")
        first.stop()
        refused = first.raftctl(*lost)
        assert refused.returncode == 1, refused  # the "lost" nodes are still running
        for host in (second, third):
            host.kill()
        result = first.raftctl(*lost)
        assert result.returncode == 0, result
        first.start()
        state = wait_for(lambda: first.state() == "LEADER" and first.request("state"), "the survivor leads")
        assert state["term"] > term and first.raftctl("get", "b").stdout == b"2"
        # A second recovery would create a second cluster.
        late = third.raftctl("recover", "--yes", "--lost", f"{first.address},{second.address}")
        assert late.returncode == 1 and b"already recovered" in late.stderr
        for host in (second, third):
            move_data_aside(host)
            host.start()
        wait_for(
            lambda: [row["role"] for row in first.request("status")["members"]] == ["voter"] * 3,
            "all three vote again",
        )
        put(third, c="3")


@pytest.mark.smoke
def test_p3_backup_has_all_acknowledged_writes_and_restores_to_a_new_or_running_cluster(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        first, second = cluster.start().hosts
        leader = cluster.leader()
        follower = next(host for host in cluster.hosts if host is not leader)
        put(leader, a="1", b="2" * 100_000)
        file = str(tmp_path / "backup")
        backup = follower.raftctl("backup", file)
        assert (backup.returncode, backup.stdout, backup.stderr) == (0, b"", b"")
        assert os.stat(file).st_mode & 0o777 == 0o600
        with open(file, "rb") as written:
            assert leader.raftctl("backup", "-").stdout == written.read()
        put(leader, a="new")
        assert leader.raftctl("del", "b").returncode == 0
        filled = follower.raftctl("restore", "--into-running", "--json", file)
        assert json.loads(filled.stdout) == {"written": 1, "kept": 1}
        assert leader.raftctl("get", "a").stdout == b"new"
        assert leader.raftctl("get", "b").stdout == b"2" * 100_000
        follower.kill()
        no_quorum = leader.raftctl("backup", "--timeout", "0.5", str(tmp_path / "none"))
        assert no_quorum.returncode == 4 and "--stale" in no_quorum.stderr.decode()
        assert not (tmp_path / "none").exists()
        leader.kill()
        for host in cluster.hosts:
            move_data_aside(host)
        assert first.raftctl("restore", file).returncode == 0
        cluster.start()
        cluster.leader()
        assert second.raftctl("get", "a").stdout == b"1"


def test_recover_accepts_the_member_names_that_status_showed(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        survivor, lost = cluster.hosts
        lost.settings = {**lost.settings, "name": "db2"}
        lost.write_config()
        cluster.start().leader()
        data = os.path.join(survivor.directory, "data")
        wait_for(lambda: [peer["name"] for peer in read_peers(data)] == ["db2"], "the name is on disk")
        lost.kill()
        survivor.stop()
        survivor.start()  # the name must survive a run that never reaches db2
        survivor.stop()
        assert survivor.raftctl("recover", "--yes", "--lost", "db3").returncode == USAGE
        assert survivor.raftctl("recover", "--yes", "--lost", "db2").returncode == 0
