"""The `vip` key on real nodes: the VIP wait_on_leader the leader through faults and is never on two hosts."""

from __future__ import annotations

import itertools
import os
import signal
import threading
import time

import pytest
from support import namespaces
from support.cluster import Cluster, wait_for
from support.namespaces import Network, run

from raftctl.resources.vip.netlink import RouteSocket

ADDRESS = "10.99.0.50"
# The second VIP is on an interface that carries no cluster traffic.
VIP = [ADDRESS, {"address": "10.97.0.50", "dev": "eth1"}]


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


def test_p6_vip_follows_leader_and_is_never_on_two_hosts(tmp_path):
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with (
        Network(3) as network,
        Cluster(tmp_path, 3, network, vip=VIP) as cluster,
        Monitor(network) as monitor,
    ):
        for number in range(3):
            for line in ("link add name eth1 type veth peer name far", "link set eth1 up", "link set far up"):
                run(" ".join([*network.inside(number), "ip", line]))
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
