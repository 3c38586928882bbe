"""Gratuitous ARP, neighbor advertisements and duplicate address probes on a real network."""

from __future__ import annotations

import socket
import subprocess
import time

import pytest
from support.live import namespaces
from support.live.namespaces import Network, run

from raftctl.config.vips import VirtualAddress
from raftctl.resources.vip.arp import Neighbors
from raftctl.resources.vip.probe import why_maybe_in_use

TIMEOUT_S = 20
INTERFACE = "switch"
ADDRESSES = {"10.99.0.50": INTERFACE, "fd99::50": INTERFACE}
STALE_MAC = "02:00:00:00:00:99"
ALL_PROTOCOLS = 3


@pytest.fixture(scope="module")
def network():
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(2) as created:
        for number in range(2):
            on(created, number, f"address add fd99::{number + 11}/64 dev eth0 nodad")
        yield created


@pytest.fixture
def neighbors(network):
    found = Neighbors()
    yield found
    found.close()


def on(network, number, command):
    """Run `ip command` on a host and return its output."""
    return subprocess.run(
        [*network.inside(number), "ip", *command.split()],
        check=True,
        text=True,
        stdout=subprocess.PIPE,
        timeout=TIMEOUT_S,
    ).stdout


def hardware_address(link_output):
    """Extract the MAC address from the output of `ip -o link show`."""
    return link_output.split("link/ether ")[1].split()[0]


@pytest.mark.parametrize("address", ADDRESSES)
def test_announcement_updates_the_neighbor_caches_of_other_hosts(network, neighbors, address):
    for number in range(2):
        on(network, number, f"neighbor replace {address} lladdr {STALE_MAC} dev eth0 nud reachable")
    own = hardware_address(run(f"ip -o link show {INTERFACE}"))
    neighbors.announce(INTERFACE, address)
    deadline = time.monotonic() + TIMEOUT_S
    for number in range(2):
        while f"lladdr {own} " not in on(network, number, f"neighbor show {address}"):
            assert time.monotonic() < deadline, on(network, number, f"neighbor show {address}")
            time.sleep(0.01)
        on(network, number, f"neighbor del {address} dev eth0")


def test_probe_finds_the_owner_without_changing_its_neighbor_cache(network, neighbors):
    assert neighbors.probe(ADDRESSES, 0.1) == {}
    for address in ADDRESSES:
        bits = 128 if ":" in address else 32
        on(network, 1, f"address add {address}/{bits} dev eth0" + (" nodad" if bits == 128 else ""))
    before = on(network, 1, "neighbor show")
    theirs = hardware_address(on(network, 1, "-o link show eth0"))
    assert neighbors.probe(ADDRESSES, TIMEOUT_S) == dict.fromkeys(ADDRESSES, theirs)
    assert on(network, 1, "neighbor show") == before
    for address in ADDRESSES:
        on(network, 1, f"address del {address}/{128 if ':' in address else 32} dev eth0")


@pytest.mark.parametrize("address", ADDRESSES)
def test_p6_takeover_probe_objects_if_any_vip_is_answered(network, address):
    vips = [VirtualAddress(each, 128 if ":" in each else 32, INTERFACE) for each in ADDRESSES]
    assert why_maybe_in_use(vips) == ""
    placed = f"{address}/{128 if ':' in address else 32} dev eth0"
    on(network, 1, f"address add {placed}" + (" nodad" if ":" in address else ""))
    objection = why_maybe_in_use(vips)
    on(network, 1, f"address del {placed}")
    assert address in objection


@pytest.mark.parametrize("command", ["set far down", "set nic arp off", "set nic down"])
def test_p6_takeover_probe_objects_if_it_cannot_be_sent(network, command):
    run("ip link add name nic type veth peer name far")
    for line in ("set far up", "set nic up", command):
        run(f"ip link {line}")
    objection = why_maybe_in_use([VirtualAddress("10.97.0.50", 32, "nic")])
    run("ip link del far")
    assert objection


def test_p6_takeover_probe_objects_on_a_non_ethernet_interface(network):
    assert why_maybe_in_use([VirtualAddress("10.97.0.50", 32, "lo")])


def test_announcement_works_right_after_the_interface_comes_back_up(network, neighbors):
    run("ip link add name nic type veth peer name far")
    for line in ("far up", "nic up"):
        run(f"ip link set {line}")
    assert neighbors.probe({"10.97.0.50": "nic"}, 0.01) == {}
    run("ip link set nic down")
    run("ip link set nic up")
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS)) as wire:
        wire.bind(("far", ALL_PROTOCOLS))
        wire.settimeout(TIMEOUT_S)
        neighbors.announce("nic", "10.97.0.50")
        while socket.inet_aton("10.97.0.50") not in wire.recv(2048):
            pass
    run("ip link del nic")


def test_nothing_is_sent_on_a_non_ethernet_interface(network, neighbors):
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS)) as wire:
        wire.bind(("lo", ALL_PROTOCOLS))
        wire.settimeout(TIMEOUT_S)
        for address in ADDRESSES:
            neighbors.announce("lo", address)
            assert neighbors.probe({address: "lo"}, 0.01) == {}
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"the first", ("127.0.0.1", 9))
        assert wire.recv(2000).endswith(b"the first")
