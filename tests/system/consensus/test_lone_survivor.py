"""Stale reads on the only node that comes back after the whole cluster went down."""

from __future__ import annotations

from support.live.cluster import NEVER_S, TOP, WITH_SITE, Cluster, raftctl, wait_for

# An idle node soon saves its commit index, after which the key would no longer be in doubt.
NEVER_IDLE = f"from raftctl.raft import core_state; core_state.IDLE_NS = {NEVER_S} * 10**9"


def test_first_stale_read_after_a_restart_returns_committed_data(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        cluster.start()
        leader = cluster.leader()
        assert raftctl("-c", leader.config, "put", "k", "v").returncode == 0
        survivor = next(host for host in cluster.hosts if host is not leader)
        wait_for(lambda: survivor.request("get", key="k", stale=True).get("value"), "the follower has it")
        for host in cluster.hosts:
            assert host.stop() == 0
        survivor.start()
        first = wait_for(lambda: survivor.request("get", key="k", stale=True), "the survivor responds")
        assert first.get("value") == "v", first
        got = raftctl("-c", survivor.config, "get", "--stale", "k")
        assert (got.returncode, got.stdout) == (0, b"v")
        assert raftctl("-c", survivor.config, "keys", "--stale").stdout == b"k\n"


def test_key_written_just_before_a_power_failure_is_never_reported_missing(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(NEVER_IDLE)
    with Cluster(tmp_path, 3) as cluster:
        for host in cluster.hosts:
            host.program = ["env", f"PYTHONPATH={tmp_path}:{TOP}", *WITH_SITE]
        cluster.start()
        leader = cluster.leader()
        survivor = next(host for host in cluster.hosts if host is not leader)
        assert raftctl("-c", leader.config, "put", "k", "v").returncode == 0
        wait_for(lambda: survivor.request("get", key="k", stale=True).get("value"), "the follower has it")
        for host in sorted(cluster.hosts, key=lambda host: host is not survivor):  # before it can vote
            host.kill()
        survivor.start()
        wait_for(survivor.state, "the survivor responds")
        got = raftctl("-c", survivor.config, "get", "--stale", "k")
        assert (got.returncode, got.stdout) == (4, b"")
        keys = raftctl("-c", survivor.config, "keys", "--stale")
        assert keys.returncode == 0 and keys.stderr.endswith(b": k\n")
        assert raftctl("-c", survivor.config, "get", "--stale", "none").returncode == 1
