"""A real node exits with 74 and stays down after a failed sync (P3, pitfall 5.1)."""

from __future__ import annotations

import os

from support.live.cluster import Cluster, wait_for
from support.live.hanging_disks import PatchedDisks, data_dir


def test_p3_failed_sync_exits_with_74_logs_one_line_and_loses_nothing(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, 3)
    with PatchedDisks(cluster.hosts, monkeypatch) as disks, cluster:
        cluster.start()
        check_failed_sync(cluster, disks, "EIO", "input/output error while syncing", "dmesg")
        check_failed_sync(cluster, disks, "ENOSPC", "no space left on device while syncing", "disk space")


def check_failed_sync(cluster, disks, error, message, hint):
    first = cluster.leader()
    for key in range(20):
        assert first.request("put", key=f"key {key}", value=f"{error} {key}")["ok"]
    term = first.request("state")["term"]
    before = len(first.log_text())
    disks.fail(first, error)
    first.request("put", key="key 20", value=f"{error} 20")
    assert first.supervisor.wait(60) == 74
    first.supervisor = None
    log = first.log_text()[before:]
    lines = [line for line in log.splitlines() if message in line]
    assert len(lines) == 1, lines
    assert f"{data_dir(first)}/log/0000000001: {message}" in lines[0] and hint in lines[0]
    others = [host for host in cluster.hosts if host is not first]
    second = wait_for(
        lambda: next((host for host in others if host.state() == "LEADER"), None),
        "another host is the leader",
    )
    assert second.request("state")["term"] > term
    # The operator restarts the node. It must not trust what the page cache holds of the failed write.
    disks.release_all()
    first.start()
    wait_for(lambda: first.state() in ("FOLLOWER", "LEADER"), "it is back")
    assert second.request("put", key="key 21", value=f"{error} 21")["ok"]
    for host in cluster.hosts:
        for key in (*range(20), 21):
            assert host.request("get", key=f"key {key}")["value"] == f"{error} {key}"
    assert not os.path.exists(os.path.join(data_dir(first), "resources.json"))
