"""Snapshots on real nodes keep the log small and catch up lagging members."""

from __future__ import annotations

import os
import shutil

from support.live.cluster import TOP, WITH_SITE, Cluster, Host, raftctl, wait_for

from raftctl.storage.snapshots import is_snapshot_name

# A sitecustomize module. Reading a chunk for a peer creates the file "reading", and waits for "continue".
PAUSE_READS = """
import pathlib, time
from raftctl.server.snapshotter import Snapshotter
real_read = Snapshotter._read

def read(*args):
    directory = pathlib.Path(__file__).parent
    (directory / "reading").touch()
    while not (directory / "continue").exists():
        time.sleep(0.01)
    real_read(*args)

Snapshotter._read = read
"""
# Enough writes for two snapshots, which are taken after every 8 MiB of log.
ROUNDS = 95
KEYS = 80
VALUE = "x" * 200_000


def status_of(host: Host):
    return host.request("status")


def log_size(host: Host) -> int:
    directory = os.path.join(host.directory, "data", "log")
    with os.scandir(directory) as found:
        return sum(size_of(entry) for entry in found)


def size_of(entry: os.DirEntry) -> int:
    try:
        return entry.stat().st_size
    except FileNotFoundError:  # compacted in the meantime
        return 0


def fill(host: Host, first: int, count: int) -> None:
    for number in range(first, first + count):
        assert host.request("put", key=f"key {number % KEYS}", value=f"{number} {VALUE}")["ok"]


def test_lagging_member_installs_snapshot_and_all_restart_from_snapshots(tmp_path):
    """Pitfall 4.2."""
    (tmp_path / "sitecustomize.py").write_text(PAUSE_READS)
    with Cluster(tmp_path, 3) as cluster:
        for host in cluster.hosts:
            host.program = ["env", f"PYTHONPATH={tmp_path}:{TOP}", *WITH_SITE]
        leader = cluster.start().leader()
        lagging = next(host for host in cluster.hosts if host is not leader)
        fill(leader, 0, 3)
        lagging.stop()
        fill(leader, 3, ROUNDS)
        wait_for(lambda: status_of(leader).get("snapshotIndex", 0) > 50, "the leader has a snapshot")
        status = status_of(leader)
        assert status["logEntries"] < ROUNDS
        term = status["state"]["term"]
        lagging.start()
        # A leader that waited for the read would miss its heartbeats, but slow elections hide that.
        wait_for((tmp_path / "reading").exists, "the leader reads the snapshot")
        assert leader.request("put", key="during the read", value="v")["ok"]
        (tmp_path / "continue").touch()
        wait_for(lambda: status_of(lagging).get("snapshotIndex", 0) > 50, "an installed snapshot")
        assert lagging.request("get", key="key 5")["value"].startswith("85 xxx")
        lagging.wait_for_log("discards log")
        assert leader.request("state")["term"] == term, "installing the snapshot caused an election"
        snapshots = os.path.join(leader.directory, "data", "snapshots")
        shutil.rmtree(snapshots)
        wait_for(
            lambda: os.path.isdir(snapshots) and any(map(is_snapshot_name, os.listdir(snapshots))),
            "the deleted snapshots are replaced",
        )
        fill(leader, ROUNDS + 3, 2)
        for host in cluster.hosts:
            assert host.stop() == 0
        cluster.shorten_elections()
        cluster.start().leader()
        for host in cluster.hosts:
            wait_for(lambda host=host: status_of(host)["snapshotIndex"] > 50, "the snapshot is loaded")
            found = host.request("get", key=f"key {(ROUNDS + 4) % KEYS}")["value"]
            assert found.startswith(f"{ROUNDS + 4} ")


def test_the_log_stays_small_in_memory_and_on_disk(tmp_path):
    memory_limit = 30 << 20
    # Segments are 16 MiB, and one is preallocated.
    disk_limit = 5 * (16 << 20)
    with Cluster(tmp_path, 1) as cluster:
        leader = cluster.start().leader()
        # Without compaction, this exceeds both limits.
        fill(leader, 0, disk_limit // len(VALUE) + 1)
        wait_for(lambda: status_of(leader)["logBytes"] < memory_limit, "the log in memory is compacted")
        wait_for(lambda: log_size(leader) <= disk_limit, "old segments are deleted")


def test_p9_full_store_rejects_only_writes_that_exceed_limit(tmp_path):
    with Cluster(tmp_path, 2, storeLimit="1 MiB") as cluster:
        leader = cluster.start().leader()
        follower = next(host for host in cluster.hosts if host is not leader)
        for key in range(5):
            assert leader.request("put", key=f"key {key}", value=VALUE)["ok"]
        last = leader.request("state")["commitIndex"]
        for host in cluster.hosts:
            error = host.request("put", key="key 5", value=VALUE)["error"]
            assert error["code"] == "store_full"
        assert leader.request("state")["commitIndex"] == last, "a rejected write was proposed"
        result = raftctl("-c", follower.config, "put", "key 5", "x" * 100_000)
        assert result.returncode == 4 and b"storeLimit" in result.stderr
        assert follower.request("put", key="key 4", value="y" * 200_000)["ok"]
        assert follower.request("del", key="key 0")["ok"]
        assert follower.request("put", key="key 5", value=VALUE)["ok"]
