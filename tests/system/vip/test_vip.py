"""The `vip` key on real nodes: the VIP follows the leader through faults and is never on two hosts."""

from __future__ import annotations

import ctypes
import itertools
import os
import signal
import subprocess
import threading
import time

import pytest
from support.live import namespaces
from support.live.cluster import SHORT_ELECTIONS, Cluster, processes, wait_for
from support.live.namespaces import Network, run
from support.live.vip_client import assigned, cache_stale_mac, wait_until_announced

from raftctl.resources.vip.netlink import RouteSocket

ADDRESS = "10.99.0.50"
# The second VIP is on an interface that carries no cluster traffic.
VIP = [ADDRESS, {"address": "10.97.0.50", "dev": "eth1"}]
PTRACE_ATTACH = 16


class Monitor:
    """A context manager that continuously polls which hosts have the VIP."""

    def __init__(self, network):
        self._kernels = []
        for number in range(network.count):
            with network.on(number):
                self._kernels.append(RouteSocket())
        self.holders = []
        self.overlaps = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._stop.set()
        self._thread.join()
        for kernel in self._kernels:
            kernel.close()

    def _poll(self):
        """Record an overlap if one host had the VIP both before and after another host was seen with it."""
        before = [False] * len(self._kernels)
        while not self._stop.wait(0.003):
            now = [
                any(found.placed.address == ADDRESS for found in kernel.addresses())
                for kernel in self._kernels
            ]
            # Hosts are polled in this order.
            for one, other in itertools.combinations(range(len(now)), 2):
                if now[one] and before[other] and (now[other] or before[one]):
                    self.overlaps.append((time.monotonic(), one, other))
            self.holders = [host for host, has_it in enumerate(now) if has_it]
            before = now


def add_second_interfaces(network):
    for number in range(network.count):
        for line in ("link add name eth1 type veth peer name far", "link set eth1 up", "link set far up"):
            run(" ".join([*network.inside(number), "ip", line]))


@pytest.mark.smoke
def test_p6_vip_follows_leader_and_is_never_on_two_hosts(tmp_path):
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with (
        Network(3) as network,
        Cluster(tmp_path, 3, network, vip=VIP, **SHORT_ELECTIONS) as cluster,
        Monitor(network) as monitor,
    ):
        add_second_interfaces(network)
        cluster.start()

        def wait_on_leader(step):
            """Wait until the VIP is on the leader, and return that host's number."""

            def is_on_leader():
                leaders = [number for number, host in enumerate(cluster.hosts) if host.state() == "LEADER"]
                return monitor.holders == leaders and len(leaders) == 1

            wait_for(is_on_leader, lambda: f"{step}: the VIP is on {monitor.holders}")
            assert monitor.overlaps == [], step
            return monitor.holders[0]

        def is_elsewhere(before):
            return len(monitor.holders) == 1 and monitor.holders != [before]

        leader = wait_on_leader("the first leader")
        assert cluster.hosts[leader].raftctl("transfer").returncode == 0
        assert wait_on_leader("transfer") != leader
        leader = wait_on_leader("transfer")
        os.kill(cluster.hosts[leader].node_pid, signal.SIGKILL)
        wait_for(lambda: monitor.holders != [leader], "the node was killed")
        leader = wait_on_leader("killed node")
        network.isolate(leader)
        wait_for(lambda: is_elsewhere(leader), "the VIP has moved")
        network.heal()
        leader = wait_on_leader("partition")
        # Freeze all processes while the kernel keeps running. They wake up to find another leader.
        stopped = network.processes(leader)
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)
        # Adding another address just before the VIP expires makes the kernel remove the VIP late.
        time.sleep(0.65)
        run(" ".join([*network.inside(leader), "ip address add 10.97.0.1/32 dev eth0"]))
        wait_for(lambda: is_elsewhere(leader), "the VIP has moved")
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
        leader = wait_on_leader("stopped processes")
        run(" ".join([*network.inside(leader), "ip link set far down"]))
        wait_for(lambda: is_elsewhere(leader), "the VIP has moved to a host with a carrier")
        wait_for(lambda: "interface_down" in cluster.hosts[leader].problem_codes(), "status reports it")
        leader = wait_on_leader("lost carrier")

        def reported_vips():
            members = cluster.hosts[leader].request("status")["members"]
            (report,) = (row["report"] for row in members if row["isLeader"])
            return [vip["address"] for vip in report["vips"] if vip["since"]]

        # The supervisor reports the VIPs to its node shortly after adding them.
        wait_for(lambda: reported_vips() == [ADDRESS, "10.97.0.50"], lambda: str(reported_vips()))
        cluster.hosts[leader].supervisor.kill()
        wait_for(lambda: is_elsewhere(leader), "the VIP has moved")
        wait_on_leader("killed supervisor")


@pytest.fixture
def network():
    """Host 0 is for a cluster of one. Host 1 is a machine outside the cluster."""
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(2) as made:
        yield made


def ip(network, number, command):
    argv = [*network.inside(number), "ip", *command.split()]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout


def apply_vips(host, *vips):
    host.settings["vip"] = list(vips)
    host.write_config()
    return host.raftctl("apply")


def test_every_vip_is_added_as_configured_and_announced_at_a_takeover_and_by_apply(tmp_path, network):
    labeled = {"address": "10.99.0.51", "prefix": 24, "label": "eth0:db"}
    ipv6 = {"address": "fd00::50", "dev": "eth0"}
    cache_stale_mac(network, ADDRESS, "10.99.0.51", "fd00::50", "10.99.0.52")
    with Cluster(tmp_path, 1, network, vip=[ADDRESS, labeled, ipv6]) as cluster:
        host = cluster.start().leader()
        wait_until_announced(network, ADDRESS, "10.99.0.51", "fd00::50")
        assert assigned(network, "prefixlen") == {ADDRESS: 32, "10.99.0.51": 24, "fd00::50": 128}
        assert assigned(network, "label") == {ADDRESS: "eth0", "10.99.0.51": "eth0:db", "fd00::50": None}

        assert apply_vips(host, ADDRESS, "10.99.0.52").returncode == 0
        assert assigned(network, "prefixlen") == {ADDRESS: 32, "10.99.0.52": 32}
        wait_until_announced(network, "10.99.0.52")


@pytest.mark.parametrize(
    "owner, address, options, running",
    [
        (1, "10.99.0.60", "", [ADDRESS]),
        (1, "fd00::60", "nodad", [ADDRESS]),
        (1, "10.99.0.60", "", []),
        (0, "10.99.0.60", "valid_lft 3600 preferred_lft 3600", [ADDRESS]),
    ],
    ids=["IPv4", "IPv6", "first resource", "own DHCP lease"],
)
def test_an_added_vip_that_is_in_use_fails_alone(tmp_path, network, owner, address, options, running):
    ip(network, owner, f"address add {address} dev eth0 {options}")
    added = {"address": address, "dev": "eth0"}
    with Cluster(tmp_path, 1, network, **({"vip": running} if running else {})) as cluster:
        host = cluster.start().leader()
        applied = apply_vips(host, *running, added)
        assert applied.returncode == 1 and b"next takeover would take it" in applied.stderr
        problems = {each["code"]: each for each in host.request("status")["problems"]}
        assert "next takeover would take it" in problems["addition_failed"]["problem"]
        assert problems["addition_failed"]["critical"] and "vip_conflict" not in problems
        wait_for(lambda: "vip_failed" not in host.problem_codes(), "the addition is undone")
        assert [number for number in range(2) if address in ip(network, number, "address")] == [owner]
        assert all(each in ip(network, 0, "address") for each in running)

        ip(network, owner, f"address flush to {address}")
        assert host.raftctl("apply").returncode == 0
        assert address in ip(network, 0, "address")


def test_a_vip_that_is_in_use_is_taken_at_a_takeover_and_kept_when_its_label_changes(tmp_path, network):
    ip(network, 1, f"address add {ADDRESS} dev eth0")
    with Cluster(tmp_path, 1, network, vip=ADDRESS) as cluster:
        host = cluster.start().leader()
        wait_for(lambda: "vip_conflict" in host.problem_codes(), "status reports the other machine")
        assert apply_vips(host, {"address": ADDRESS, "label": "eth0:1"}).returncode == 0
        assert "eth0:1" in ip(network, 0, f"address show to {ADDRESS}")


def test_a_vip_that_was_added_during_a_pause_is_probed_after_it(tmp_path, network):
    ip(network, 1, "address add 10.99.0.60 dev eth0")
    with Cluster(tmp_path, 1, network, vip=ADDRESS) as cluster:
        host = cluster.start().leader()
        assert host.raftctl("pause").returncode == 0
        apply_vips(host, ADDRESS, "10.99.0.60")
        host.raftctl("resume")
        wait_for(lambda: "addition_failed" in host.problem_codes(), "the addition fails")
        addresses = ip(network, 0, "address")
        assert ADDRESS in addresses and "10.99.0.60" not in addresses


def test_a_missing_interface_costs_only_its_own_vip_until_it_returns(tmp_path, network):
    def add_interface():
        for line in ("link add name eth1 type veth peer name far", "link set eth1 up", "link set far up"):
            ip(network, 0, line)

    add_interface()
    with Cluster(tmp_path, 1, network, vip=VIP) as cluster:
        host = cluster.start().leader()
        wait_for(lambda: "10.97.0.50" in ip(network, 0, "address"), "the VIP is added")
        ip(network, 0, "link del eth1")
        wait_for(lambda: "interface_down" in host.problem_codes(), "status reports the interface")
        assert host.raftctl("pause").returncode == 0
        assert host.raftctl("resume").returncode == 0  # returns when the VIP would have failed
        assert ADDRESS in ip(network, 0, "address")
        add_interface()
        wait_for(lambda: "10.97.0.50" in ip(network, 0, "address"), "the VIP is back")
        history = host.raftctl("history", "--json").stdout
        assert b"vip-added" in history and b"vip-removed" not in history


def test_a_vip_process_that_a_debugger_holds_is_replaced(tmp_path, network):
    with Cluster(tmp_path, 1, network, vip=ADDRESS) as cluster:
        host = cluster.start().leader()
        wait_for(lambda: ADDRESS in ip(network, 0, "address"), "the VIP is added")
        parent = host.supervisor.pid
        (pid,) = wait_for(
            lambda: {each.pid for each in processes() if each.parent == parent} - {host.node_pid},
            "the VIP process",
        )
        if ctypes.CDLL(None).ptrace(PTRACE_ATTACH, pid, None, None):
            pytest.skip("ptrace is not permitted")
        os.waitpid(pid, 0)  # it has stopped, which its parent does not see
        try:
            host.wait_for_log("is not renewing")
            wait_for(lambda: ADDRESS in ip(network, 0, "address"), "the VIP is back")
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def test_a_loss_of_carrier_counts_against_the_leader_only_after_election_min(tmp_path):
    """Measures a long loss, because a busy machine could stretch a short one."""
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    timing = {"election min": "2500 ms", "election max": "3 s"}
    with (
        Network(2) as network,
        Cluster(tmp_path, 2, network, vip=VIP, **timing) as cluster,
        Monitor(network) as monitor,
    ):
        add_second_interfaces(network)
        leader = cluster.start().leader()
        number = cluster.hosts.index(leader)
        wait_for(lambda: monitor.holders == [number] and not leader.problem_codes(), "a healthy cluster")
        lost_s = time.monotonic()
        run(" ".join([*network.inside(number), "ip link set far down"]))
        wait_for(lambda: monitor.holders == [1 - number], "the VIP moves")
        assert time.monotonic() - lost_s >= 2.5
