"""A member whose store diverges from the majority's exits, and the others continue (P1.6)."""

from __future__ import annotations

from support.live.cluster import WAIT_TIMEOUT_S, Cluster, wait_for
from support.live.other_release import other_release

from raftctl.util.exit_status import DISK, DONE

# Compare the stores every second instead of every hour.
FAST_CHECKS = "cluster/store/consistency.py", "EVERY_NS = HOUR\n", "EVERY_NS = HOUR // 3600\n"
CORRUPTION = (
    "kv/state_machine.py",
    "            self._items[key] = value, index\n",
    "            self._items[key] = value.replace(b'good', b'bad'), index\n",
)


def test_p1_6_host_with_a_corrupted_store_exits_and_the_others_continue(tmp_path):
    good = other_release(tmp_path / "good", FAST_CHECKS)
    bad = other_release(tmp_path / "bad", FAST_CHECKS, CORRUPTION)
    with Cluster(tmp_path, 3) as cluster:
        first, second, third = cluster.hosts
        first.program = second.program = good
        third.program = bad
        cluster.start().leader()
        assert first.raftctl("put", "key", "good").returncode == 0
        assert third.supervisor.wait(WAIT_TIMEOUT_S) == DISK
        third.supervisor = None
        third.wait_for_log("store differs")
        assert cluster.leader() in (first, second)
        wait_for(
            lambda: {"store_diverged", "store_outvoted"} & set(first.problem_codes()),
            "status reports the divergence",
        )
        assert second.raftctl("get", "key").stdout == b"good"


def test_p1_6_neither_of_two_diverged_hosts_exits_and_the_bad_one_can_rejoin(tmp_path):
    good = other_release(tmp_path / "good", FAST_CHECKS)
    bad = other_release(tmp_path / "bad", FAST_CHECKS, CORRUPTION)
    with Cluster(tmp_path, 2) as cluster:
        first, second = cluster.hosts
        first.program = good
        second.program = bad
        cluster.start().leader()
        assert first.raftctl("put", "key", "good").returncode == DONE
        wait_for(lambda: "store_diverged" in first.problem_codes(), "status reports the divergence")
        assert cluster.leader() and second.raftctl("get", "--stale", "key").stdout == b"bad"
        # Follow the hint in `status`, as an operator would after replacing the faulty hardware.
        assert first.raftctl("remove", second.address).returncode == DONE
        assert second.stop() == DONE
        second.program = good
        second.start()
        wait_for(
            lambda: second.raftctl("join", first.address, "--discard-data").returncode == DONE, "it joins"
        )
        assert cluster.leader() and second.raftctl("get", "--stale", "key").stdout == b"good"
        wait_for(lambda: first.request("status").get("problems") == [], "the problem has cleared")
