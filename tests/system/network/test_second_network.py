"""Real clusters that lose one of two networks. Needs root."""

from __future__ import annotations

import contextlib
import json
import threading
import urllib.request
from pathlib import Path

import pytest
from support.live import namespaces
from support.live.cluster import DOCTOR, WAIT_TIMEOUT_S, Cluster, wait_for
from support.live.namespaces import Network, run

SUBNET = "10.98.0.0/24"
KEY = {"secondNetwork": SUBNET}
# A stall must cost an election, but a busy machine must not.
TIMING = {"election min": "3 seconds", "election max": "4 seconds"}


class TwoNetworks(Network):
    """Each host also has eth1, on a bridge of its own."""

    def __enter__(self):
        super().__enter__()
        run("ip link add name switch1 type bridge")
        run("ip link set switch1 up")
        for number, keeper in enumerate(self._keepers):
            run(f"ip link add second{number} type veth peer name eth1 netns {keeper.pid}")
            run(f"ip link set second{number} master switch1 up")
            self.ip_on(number, "link set eth1 up")
        return self

    def ip_on(self, number, command):
        self._ip(number, command)

    def number(self, *hosts, template="10.98.0.{}/24"):
        for host in hosts:
            self.ip_on(host, f"address add {template.format(11 + host)} dev eth1")

    @contextlib.contextmanager
    def without(self, network, *hosts):
        """Lose everything to and from `hosts` on the "first" or "second" network. The carrier stays."""
        port, switch = ("port", "switch") if network == "first" else ("second", "switch1")
        for host in hosts:
            run(f"ip link set {port}{host} nomaster")
        yield
        for host in hosts:
            run(f"ip link set {port}{host} master {switch}")


@pytest.fixture
def network():
    if reason := namespaces.unavailable_reason():
        pytest.skip(reason)
    with TwoNetworks(3) as made:
        yield made


def links(host):
    """Return (peer, network) for the links that `host` reports as working."""
    rows = host.request("status")["members"]
    own = [link for row in rows if row["address"] == host.address for link in row["report"]["links"]]
    return [(link["peer"], link["network"]) for link in own if not link["problem"]]


def wait_for_links(cluster, *counts):
    def is_settled():
        return [(len(links(host)), host.problem_codes()) for host in cluster.hosts] == [
            (n, []) for n in counts
        ]

    wait_for(is_settled, lambda: str([(links(host), host.problem_codes()) for host in cluster.hosts]))


def wait_for_connections(network, count):
    """A link counts as working for its first seconds, so also ask the kernel."""

    def established(number):
        table = run(" ".join([*network.inside(number), "cat /proc/net/tcp /proc/net/tcp6"]))
        return [row.split()[3] for row in table.splitlines()].count("01")

    wait_for(lambda: sum(map(established, range(network.count))) == 2 * count, f"{count} connections")


def wait_for_loss(host, text):
    def find():
        problems = host.request("status")["problems"]
        return [each["code"] for each in problems] == ["network_lost"] and text in problems[0]["problem"]

    wait_for(find, lambda: str(host.request("status")["problems"]))


def identity(cluster):
    return [[host.request("state")[field] for field in ("pid", "term", "state")] for host in cluster.hosts]


@contextlib.contextmanager
def counting(host):
    """Write through `host`, and check at the end that each write was applied exactly once."""
    replies = []
    is_done = threading.Event()

    def write():
        while not is_done.wait(0.005):
            replies.append(host.request("put", key="count", value="1", timeoutMs=20_000))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    assert [reply for reply in replies if not reply.get("ok")] == []
    revisions = [reply["revision"] for reply in replies]
    assert len(revisions) > 1
    assert revisions == list(range(revisions[0], revisions[0] + len(revisions)))


def follower_of(cluster):
    leader = cluster.leader()
    return next(host for host in cluster.hosts if host is not leader)


def test_losing_either_network_costs_no_request_and_no_election_and_is_reported(tmp_path, network):
    network.number(0, 1, 2)
    with Cluster(tmp_path, 3, network, http="0.0.0.0:9080", **KEY, **TIMING) as cluster:
        leader = cluster.start().leader()
        follower = follower_of(cluster)
        wait_for_links(cluster, 4, 4, 4)
        before = identity(cluster)
        with counting(follower):
            for name in ("first", "second"):
                wait_for_connections(network, 12)
                with network.without(name, cluster.hosts.index(leader)):
                    wait_for_loss(follower, f"{leader.name}: no connection to")
                    assert f"on the {name} network".encode() in follower.raftctl(*DOCTOR).stdout
                    url = f"http://{follower.name}:9080/metrics"
                    with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as page:
                        line = f'raftctl_peer_network_up{{peer="{leader.address}",network="{name}"}} 0\n'
                        assert line in page.read().decode()
                wait_for_links(cluster, 4, 4, 4)
        assert identity(cluster) == before


def test_apply_adds_and_removes_the_key_without_a_restart(tmp_path, network):
    network.number(0, 1, 2, template="fd98::{}/64")
    with Cluster(tmp_path, 3, network, **TIMING) as cluster:
        cluster.start().leader()
        wait_for_links(cluster, 0, 0, 0)
        before = identity(cluster)
        with counting(follower_of(cluster)):
            for host, counts in zip(cluster.hosts, ((0, 0, 0), (2, 2, 0), (4, 4, 4))):
                host.settings["secondNetwork"] = "fd98::/64"
                host.write_config()
                assert host.raftctl("apply").returncode == 0
                wait_for_links(cluster, *counts)
            wait_for_connections(network, 12)
            for host in cluster.hosts:
                del host.settings["secondNetwork"]
            with network.without("first", 0):
                cluster.hosts[0].write_config()
                assert b"only on the current second network" in cluster.hosts[0].raftctl("apply").stderr
            wait_for(lambda: len(links(cluster.hosts[0])) == 4, "the first network is back")
            wait_for_connections(network, 12)
            for host, counts in zip(cluster.hosts, ((0, 2, 2), (0, 0, 0), (0, 0, 0))):
                host.write_config()
                assert host.raftctl("apply").returncode == 0
                wait_for_links(cluster, *counts)
            wait_for_connections(network, 6)
        assert identity(cluster) == before
        peers = Path(cluster.hosts[0].directory, "data", "peers")
        wait_for(lambda: "second" not in peers.read_text(), "the addresses are forgotten")


def second_addresses(host):
    peers = json.loads(Path(host.directory, "data", "peers").read_text())
    return [peer["second"] for peer in peers if "second" in peer]


def test_an_address_may_come_late_change_or_go_and_a_witness_needs_none(tmp_path, network):
    vip = {"vip": {"address": "10.98.0.2/24", "dev": "eth1"}}
    with Cluster(tmp_path, 3, network, **KEY, **TIMING, **vip) as cluster:
        one, two, witness = cluster.hosts
        witness.settings["priority"] = 0
        witness.write_config()
        cluster.start().leader()
        wait_for_links(cluster, 0, 0, 0)
        network.number(0, 1)
        wait_for(lambda: second_addresses(one) == [["10.98.0.11", "10.98.0.12"]], one.log_text)
        wait_for_links(cluster, 2, 2, 0)
        for number in (0, 1):
            network.ip_on(number, f"address del 10.98.0.{11 + number}/24 dev eth1")
        wait_for_loss(witness, f"{one.name}: no connection to {two.name} on the second network {SUBNET}")
        network.number(0, 1, template="10.98.0.1{}/24")
        wait_for(lambda: second_addresses(one) == [["10.98.0.111", "10.98.0.112"]], one.log_text)
        wait_for_links(cluster, 2, 2, 0)
        assert not any("10.98.0.2 on" in host.log_text() for host in cluster.hosts)


@pytest.mark.parametrize("has_address", [True, False], ids=["silent", "unnumbered"])
def test_a_cold_start_and_a_release_need_only_the_second_network(tmp_path, network, has_address):
    network.number(0, 1, 2)
    with Cluster(tmp_path, 3, network, **KEY, **TIMING) as cluster:
        for host in cluster.hosts:
            del host.settings["address"]
            host.write_config()
        cluster.start().leader()
        for host in cluster.hosts:
            wait_for(lambda host=host: len(second_addresses(host)) == 2, host.log_text)
        for host in cluster.hosts:
            host.kill()
        with network.without("first", 0, 1, 2):
            for number in () if has_address else range(3):
                network.ip_on(number, f"address del {network.ip(number)}/24 dev eth0")
            leader = cluster.start().leader()
            assert leader.raftctl("put", "key", "value").returncode == 0
            leader.kill_node()
            leader.wait_for_log("was notified, ")
            leader = cluster.leader()
            others = [host for host in cluster.hosts if host is not leader]
            known = [host.log_text().count("released") for host in others]
            leader.kill()
            assert leader.raftctl("after-stop").returncode == 0
            for host, count in zip(others, known):
                host.wait_for_log("released", count + 1)
            leader.start()
        for number in () if has_address else range(3):
            network.ip_on(number, f"address add {network.ip(number)}/24 dev eth0")
        wait_for_connections(network, 12)
        wait_for_links(cluster, 4, 4, 4)
