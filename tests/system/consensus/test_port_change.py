"""Changing a node's port preserves its data and membership, even under writes (P7)."""

from __future__ import annotations

import json
import os
import re
import threading

from support.live.cluster import Cluster, Host, free_ports, wait_for


def move(host, port, listed=None):
    """Stop the host and change the port in its configuration file."""
    host.stop()
    previous = host.address
    host.port = port
    host.address = f"tcp://127.0.0.1:{port}"
    host.settings["address"] = host.address
    host.settings["clusterNodes"] = listed or [
        host.address if address == previous else address for address in host.settings["clusterNodes"]
    ]
    host.write_config()


def members(host):
    """Return the host's map from instance to address."""
    return {row["instance"]: row["address"] for row in host.request("status")["members"]}


def identities(cluster):
    return {host.request("state")["instance"]: host.address for host in cluster.hosts}


def test_p7_members_can_change_ports_but_a_clone_cannot_take_over(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.start().leader()
        before = set(identities(cluster))
        check_port_change_under_writes(cluster, leader)
        check_clone_is_rejected(cluster, tmp_path / "copy")
        check_all_ports_change(cluster)
        assert set(identities(cluster)) == before


def check_port_change_under_writes(cluster, leader):
    stop = threading.Event()
    failed = []
    written = [0]

    def write():
        while not stop.wait(0.02):
            reply = leader.request("put", key="k", value=str(written[0] + 1))
            if reply.get("ok"):
                written[0] += 1
            else:
                failed.append(reply)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        follower = next(host for host in cluster.hosts if host is not leader)
        move(follower, *free_ports(1))
        follower.start()
        wait_for(lambda: members(leader) == identities(cluster), lambda: f"recorded: {members(leader)}")
        wait_for(lambda: members(follower) == identities(cluster), "the moved node has the new membership")
    finally:
        stop.set()
        writer.join()
    assert not failed and written[0]
    assert cluster.leader() is leader
    assert follower.request("get", key="k")["value"] == str(written[0])


def check_clone_is_rejected(cluster, directory):
    """Start a clone of a member's disk at a different address."""
    original = next(host for host in cluster.hosts if host is not cluster.leader())
    (port,) = free_ports(1)
    copy = Host(str(directory), port, {**original.settings, "address": f"tcp://127.0.0.1:{port}"})
    copy.settings.update(dataDir=os.path.join(copy.directory, "data"), logFile=copy.log)
    copy.write_config()
    original.copy_data(copy.settings["dataDir"])
    known = members(original)
    cluster.hosts.append(copy)
    copy.start()
    wait_for(lambda: "may_be_copy" in copy.problem_codes(), lambda: str(copy.request("status")))
    original.stop()
    original.start()  # while the clone is running
    cluster.hosts.remove(copy)
    try:
        cluster.leader()
        assert members(original) == known
        assert copy.state() != "LEADER"
    finally:
        copy.stop()


def check_all_ports_change(cluster):
    assert cluster.leader().request("put", key="kept", value="yes")["ok"]
    ports = free_ports(3)
    listed = [f"tcp://127.0.0.1:{port}" for port in ports]
    for host, port in zip(cluster.hosts, ports):
        move(host, port, listed)
    cluster.shorten_elections()
    leader = cluster.start().leader()
    assert leader.request("get", key="kept")["value"] == "yes"
    for host in cluster.hosts:
        wait_for(lambda host=host: members(host) == identities(cluster), lambda: str(members(leader)))


def test_start_with_a_new_port_says_where_to_move_the_data(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.hosts[0]
        (port,) = free_ports(1)
        parent = host.settings.pop("dataDir")
        previous = host.port
        listed = host.settings.pop("clusterNodes")
        assert listed == [host.address]

        def write(port):
            node = {key: host.settings[key] for key in host.settings if key not in ("address", "logFile")}
            with open(host.config, "w", encoding="utf-8") as file:
                json.dump(
                    {
                        "dataDir": parent,
                        "logFile": host.log,
                        **node,
                        "nodes": [{"address": f"tcp://127.0.0.1:{port}"}],
                    },
                    file,
                )

        write(previous)
        host.start()
        wait_for(lambda: host.raftctl("put", "k", "v").returncode == 0, host.log_text)
        assert host.stop() == 0
        write(port)
        refused = host.raftctl("start")
        (line,) = refused.stderr.decode().splitlines()
        assert refused.returncode == 2 and os.listdir(parent) == [str(previous)]
        os.rename(*re.search(r"still in (.+); move it to (.+) \(see", line).groups())
        warnings = host.raftctl("check-config").stderr.decode()
        assert f"was tcp://127.0.0.1:{previous} at the last start" in warnings
        host.start()
        wait_for(lambda: host.raftctl("get", "k").stdout == b"v", host.log_text)
        assert os.listdir(parent) == [str(port)]
