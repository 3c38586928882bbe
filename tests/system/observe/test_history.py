"""`raftctl history` on real nodes, across crashes and restarts."""

from __future__ import annotations

import json
import os

import pytest
from support.live.cluster import SHORT_ELECTIONS, Cluster, raftctl, wait_for

from raftctl.util.clock import readable


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as created:
        yield created


def history(host):
    return host.request("history", limit=200).get("entries", [])


def events(host):
    return [(entry["event"], entry["leader"]) for entry in history(host)]


def test_each_node_records_leader_changes_and_their_causes(cluster):
    leader = cluster.start().leader()
    others = [host for host in cluster.hosts if host is not leader]
    result = raftctl("-c", leader.config, "history", "--limit", "200", "--json")
    assert result.returncode == 0, result
    assert ("leading", leader.address) in [
        (entry["event"], entry["leader"]) for entry in json.loads(result.stdout)["entries"]
    ]
    assert all(("elected", leader.address) in events(host) for host in others)
    # After a crash, the next node process records the signal.
    leader.kill_node()
    wait_for(
        lambda: any(
            entry["event"] == "exited"
            and "signal 9 (SIGKILL)" in entry["cause"]
            and entry["by"] == "supervisor"
            for entry in history(leader)
        ),
        "the exit entry",
    )
    now = cluster.leader()
    wait_for(lambda: ("leaderless", None) in events(others[0]), "the leaderless entry")
    # A leader that loses its quorum names the unreachable members.
    silent = [host for host in cluster.hosts if host is not now]
    for host in silent:
        host.kill()
    wait_for(
        lambda: any(
            entry["event"] == "lost" and all(host.name in entry["cause"] for host in silent)
            for entry in history(now)
        ),
        lambda: f"the lost entry: {history(now)}",
    )


def test_history_names_the_operator_and_survives_a_restart_and_a_torn_tail(cluster):
    leader = cluster.start().leader()
    follower = next(host for host in cluster.hosts if host is not leader)
    gone = next(host for host in cluster.hosts if host not in (leader, follower))
    gone.kill()
    result = raftctl("-c", leader.config, "remove", gone.address)
    assert result.returncode == 0, result
    requests = [entry for entry in history(leader) if entry["event"] == "requested"]
    assert requests[-1]["cause"] == f"remove {gone.name}" and "@" in requests[-1]["by"]
    wait_for(
        lambda: any(
            entry["event"] == "members" and gone.name in entry["cause"] and "removed" in entry["cause"]
            for entry in history(follower)
        ),
        "the membership change",
    )
    before = history(follower)
    assert follower.stop() == 0
    path = os.path.join(follower.directory, "data", "history")
    with open(path, "ab") as file:
        file.write(b'{"time": "2026')
    offline = raftctl("-c", follower.config, "history", "--limit", "200")
    assert offline.returncode == 0
    follower.start()
    wait_for(follower.state, "the follower is back")
    after = history(follower)
    assert after[: len(before)] == before
    added = [entry["event"] for entry in after[len(before) :]]
    assert [event for event in added if event in ("stopping", "exited", "started")] == ["stopping", "started"]


def agreed_cause(cluster, former):
    """Return the reason code for the move away from `former`, once status and history agree on all hosts."""

    def seen(host):
        change = host.request("status").get("leaderChange") or {}
        last = next((entry for entry in reversed(history(host)) if entry["event"] == "elected"), {})
        is_current = change.get("former") == former.address and last.get("cause") == change["text"]
        return change["code"] if is_current else None

    def agreed():
        codes = {seen(host) for host in cluster.hosts}
        return len(codes) == 1 and codes.pop()

    return wait_for(agreed, lambda: f"one cause on all hosts: {[history(host) for host in cluster.hosts]}")


def test_all_hosts_give_the_same_cause_for_a_change_of_leader(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.start().leader()
        assert leader.request("transfer")["ok"]
        assert agreed_cause(cluster, leader) == "transfer"
        leader = cluster.leader()
        leader.kill_node()
        assert agreed_cause(cluster, leader) == "crashed"
        leader = cluster.leader()
        assert leader.stop() == 0
        leader.start()
        assert agreed_cause(cluster, leader) == "daemon_stopped"


def test_status_and_history_give_the_time_of_the_cause_and_the_length_of_the_outage(tmp_path):
    hooks = {"leader": "/bin/true", "follower": "/bin/true"}
    with Cluster(tmp_path, 3, events=hooks) as cluster:
        host = cluster.start().leader()
        wait_for(lambda: host.request("status")["resources"]["state"] == "running", "the resources")
        assert host.request("transfer")["ok"]
        wait_for(lambda: "outage-ended" in dict(events(host)), lambda: f"the outage: {history(host)}")
        change = host.request("status")["leaderChange"]
        latest = {entry["event"]: entry for entry in history(host)}
        assert latest["elected"]["causeTime"] == change["causeTime"] <= change["time"]
        assert latest["outage-ended"]["outageMs"] == change["outageMs"]
        for command in (["status"], ["history", "--since", "1h"]):
            output = raftctl("-c", host.config, *command).stdout.decode()
            assert f", at {readable(change['causeTime'])}" in output
            assert latest["outage-ended"]["cause"] in output
