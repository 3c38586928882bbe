"""Priority, preempt and witness on real processes."""

from __future__ import annotations

from support.live.cluster import SHORT_ELECTIONS, Cluster, raftctl, wait_for


def test_highest_priority_leads_and_witness_never_does(tmp_path):
    # Preemption waits for 5 × election max.
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        witness, ordinary, preferred = cluster.hosts  # the witness bootstraps the cluster
        witness.settings["priority"] = 0
        preferred.settings.update({"priority": 200, "preempt": True, "preempt delay": "1 s"})
        for host in cluster.hosts:
            host.write_config()
        cluster.start()
        wait_for(lambda: preferred.state() == "LEADER", "the highest priority leads")
        assert preferred.stop() == 0
        wait_for(lambda: ordinary.state() == "LEADER", "the ordinary node leads")
        assert not has_led(witness)
        assert raftctl("-c", witness.config, "put", "k", "v").returncode == 0
        preferred.start()
        wait_for(lambda: preferred.state() == "LEADER", "leadership moves back")
        wait_for(lambda: f" to 127.0.0.1:{preferred.port}\n" in ordinary.log_text(), "the transfer is logged")
        assert not has_led(witness)


def has_led(host):
    return any(entry["event"] == "leading" for entry in host.request("history")["entries"])
