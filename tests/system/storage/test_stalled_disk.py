"""The periodic test write of an idle cluster, from the system call to `status`."""

import pytest
from support.live import cluster
from support.live.cluster import Cluster, wait_for

# A sitecustomize module. The sync of a lock file fails or hangs while a file of that name is beside it.
FAULTY_DISK = f"""
import errno, os, sys, time
sys.path.insert(0, {cluster.TOP!r})
from raftctl.resources import disk

disk._WRITE_INTERVAL_NS = disk._STALLED_AFTER_NS = disk.CHECK_INTERVAL_NS = 200_000_000
real_fsync = os.fsync

def fsync(descriptor):
    path = os.readlink(f"/proc/self/fd/{{descriptor}}")
    while os.path.exists(path + ".hangs"):
        time.sleep(0.02)
    if os.path.exists(path + ".fails"):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    real_fsync(descriptor)

os.fsync = fsync
"""


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_stalled_disks_are_a_warning_on_every_host_and_move_nothing(tmp_path, monkeypatch, fault):
    (tmp_path / "sitecustomize.py").write_text(FAULTY_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(cluster, "PROGRAM", cluster.WITH_SITE)
    with Cluster(tmp_path, 2) as hosts:
        leader = hosts.start().leader()
        term = leader.request("state")["term"]
        for host in hosts.hosts:
            marker = tmp_path / str(host.port) / "data" / f"lock.{fault}"
            marker.touch()
            wait_for(lambda: leader.problem_codes() == ["disk_stalled"], host.log_text)
            assert host.raftctl("status", "--check").returncode == 1
            assert host.request("status")["resources"]["eligibility"] == "eligible"
            marker.unlink()
            wait_for(lambda: not leader.problem_codes(), host.log_text)
        assert leader.request("state")["term"] == term
