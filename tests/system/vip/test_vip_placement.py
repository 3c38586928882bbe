"""Which of the members' two networks a VIP is on (P5.8). Runs in a private network namespace."""

from __future__ import annotations

import contextlib
import logging
from types import SimpleNamespace

import pytest
from support.live import namespaces
from support.live.namespaces import Network, run

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.resources.context import NodeContext
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.resources.vip.placement import PlacementWatch, find_networks
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import SECOND

SUBNET = "10.98.0.0/24"
PEERS = ("10.97.0.2", "10.98.0.2")
FIRST, SECOND_VIP, THIRD = (VirtualAddress(f"10.{number}.0.50", 32) for number in (97, 98, 99))


@pytest.fixture
def kernel():
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(0):
        for number in (97, 98, 99):
            run(f"ip link add name nic{number} type veth peer name far{number}")
            run(f"ip link set nic{number} up")
            run(f"ip link set far{number} up")
            run(f"ip address add 10.{number}.0.1/24 dev nic{number}")
        with contextlib.closing(RouteSocket()) as created:
            yield created


@pytest.mark.parametrize(
    ("vips", "expected"),
    [
        ([FIRST], (FIRST.address, "")),
        ([SECOND_VIP], ("", SECOND_VIP.address)),
        ([THIRD], ("", "")),
        ([THIRD, SECOND_VIP, FIRST, VirtualAddress("10.97.0.51", 32)], (FIRST.address, SECOND_VIP.address)),
        ([VirtualAddress("10.96.0.50", 32, "nic97")], ("10.96.0.50", "")),
        ([VirtualAddress("10.96.0.50", 32, "nic98")], ("", "10.96.0.50")),
        ([VirtualAddress("10.96.0.50", 32, "missing")], ("", "")),
    ],
)
def test_a_vip_is_on_the_network_that_its_interface_carries(kernel, vips, expected):
    assert find_networks(kernel, vips, SUBNET, PEERS) == expected


def test_a_host_without_its_own_address_is_not_on_the_second_network(kernel):
    run("ip address del 10.98.0.1/24 dev nic98")
    run(f"ip address add {SECOND_VIP}/24 dev nic98")
    assert find_networks(kernel, [SECOND_VIP._replace(device="nic98")], SUBNET, PEERS) == ("", "")


def test_the_subnet_decides_if_one_interface_carries_both_networks(kernel):
    run("ip address del 10.98.0.1/24 dev nic98")
    run("ip address add 10.98.0.1/24 dev nic97")
    assert find_networks(kernel, [FIRST, SECOND_VIP], SUBNET, PEERS) == (FIRST.address, SECOND_VIP.address)


def test_the_node_learns_of_the_vips_and_of_the_removal_of_the_key(kernel):
    sent = []
    with contextlib.closing(Loop()) as loop:
        config = SimpleNamespace(virtual_addresses=(FIRST,), second_network=SUBNET)
        context = NodeContext(loop, logging.getLogger("test"), config)
        with contextlib.closing(PlacementWatch(context)) as watch:
            context.reports.attach(sent.append)
            watch.set_peers([ipc.PeerEndpoint("tcp://h2:8089", PEERS, 8089)])
            deadline = loop.now() + 20 * SECOND
            loop.run(lambda: len(sent) > 1 or loop.now() > deadline)
            config.second_network = None
            watch.reload()
    assert sent == [("", ""), (FIRST.address, ""), ("", "")]
