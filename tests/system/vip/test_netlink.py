"""Netlink address and link operations against the real kernel, in a private network namespace."""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import time

import pytest
from support.live import namespaces
from support.live.namespaces import Network, run

from raftctl.resources.vip import netlink
from raftctl.resources.vip.netlink import (
    AddressRemoved,
    EventsLost,
    InterfaceAddress,
    LinkState,
    RouteEvents,
    RouteSocket,
    is_running,
)

LIMIT_S = 20
DEVICE = "switch"


@pytest.fixture(scope="module")
def network():
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(1) as network:
        run(f"ip address add fd99::1/64 dev {DEVICE} nodad")
        yield network


@pytest.fixture
def kernel(network):
    with contextlib.closing(RouteSocket()) as sock:
        yield sock


@pytest.fixture
def events(network):
    with contextlib.closing(RouteEvents()) as sock:
        yield sock


def bridge_addresses(number):
    """Return an IPv4 and an IPv6 address in the bridge's subnets."""
    index = socket.if_nametoindex(DEVICE)
    return [InterfaceAddress(index, f"10.99.0.{number}", 32), InterfaceAddress(index, f"fd99::{number}", 128)]


def can_bind(address):
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
        return True


def wait_for(events, expected):
    deadline = time.monotonic() + LIMIT_S
    missing = list(expected)
    while missing:
        assert select.select([events], [], [], deadline - time.monotonic())[0], f"missing: {missing}"
        received = events.read()
        missing = [event for event in missing if event not in received]


def wait_until_running(events, device, *, expected):
    """The kernel updates the operational state after the carrier, and sends another event for it."""
    deadline = time.monotonic() + LIMIT_S
    while is_running(device) is not expected:
        assert select.select([events], [], [], deadline - time.monotonic())[0], device
        events.read()


def test_address_stays_while_renewed_and_then_expires(kernel, events):
    addresses = bridge_addresses(50)
    assert kernel.set(addresses, 1) == [0, 0]
    assert all(can_bind(each.address) for each in addresses), "both are usable immediately"
    assert {(each.placed, each.is_permanent) for each in kernel.addresses()} >= {
        (each, False) for each in addresses
    }
    until = time.monotonic() + 2.5
    while time.monotonic() < until:
        time.sleep(0.25)
        assert kernel.set(addresses, 1) == [0, 0]
    last = time.monotonic()
    assert not [event for event in events.read() if isinstance(event, AddressRemoved)]
    wait_for(events, map(AddressRemoved, addresses))
    assert time.monotonic() - last > 0.9
    assert not any(can_bind(each.address) for each in addresses)


def test_address_is_never_chosen_as_source(kernel):
    run(f"ip route add 10.98.0.0/24 dev {DEVICE}")
    run("ip route add default via 10.99.0.11")
    addresses = bridge_addresses(51)
    assert kernel.set(addresses, 5) == [0, 0]
    for target, own in (
        ("10.99.0.11", "10.99.0.1"),
        ("10.98.0.1", "10.99.0.1"),
        ("192.0.2.1", "10.99.0.1"),
        ("fd99::11", "fd99::1"),
    ):
        with socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.connect((target, 9))
            assert sender.getsockname()[0] == own, target
    assert kernel.remove(addresses) == [0, 0]


def test_removal_is_idempotent(kernel, events):
    addresses = bridge_addresses(52)
    kernel.set(addresses, 5)
    assert kernel.remove(addresses) == [0, 0]
    assert not any(can_bind(each.address) for each in addresses)
    assert kernel.remove(addresses) == [0, 0]
    assert kernel.remove([InterfaceAddress(4711, "10.99.0.52", 32)]) == [0]
    wait_for(events, map(AddressRemoved, addresses))


def test_each_address_gets_its_own_result(kernel):
    first, second = bridge_addresses(53)
    assert kernel.set([InterfaceAddress(4711, "10.99.0.53", 32), first, second], 5) == [errno.ENODEV, 0, 0]
    kernel.remove([first, second])


@pytest.mark.parametrize(
    "address, device",
    [
        ("10.99.0.54", DEVICE),
        ("fd99::54", DEVICE),
        # Behind a gateway, and unroutable.
        ("192.0.2.1", None),
        ("fd98::1", None),
    ],
)
def test_interface_is_found_by_route(kernel, address, device):
    run("ip route replace default via 10.99.0.11")

    def find():
        found = kernel.interface_for(address)
        return found and socket.if_indextoname(found)

    assert find() == device
    if device:
        here = InterfaceAddress(socket.if_nametoindex(device), address, 128 if ":" in address else 32)
        kernel.set([here], 5)
        assert find() == device, "also after the address was added"
        kernel.remove([here])


def test_external_removal_and_carrier_loss_produce_events(kernel, events):
    first, second = bridge_addresses(55)
    kernel.set([first, second], 5)
    run(f"ip address del {first.address}/32 dev {DEVICE}")
    wait_for(events, [AddressRemoved(first)])
    run("ip link add name cable address 02:00:00:00:00:01 type veth peer name far")
    run("ip link set far up")
    run("ip link set cable up")
    cable = socket.if_nametoindex("cable")
    connected = LinkState(cable, True, bytes.fromhex("020000000001"))
    wait_for(events, [connected])
    assert kernel.link(cable) == connected
    wait_until_running(events, "cable", expected=True)
    run("ip link set far down")
    wait_for(events, [connected._replace(has_carrier=False)])
    wait_until_running(events, "cable", expected=False)
    run("ip link del cable")
    kernel.remove([second])


def test_slow_reader_is_notified_of_lost_events(kernel, events):
    addresses = bridge_addresses(56)
    while not any(isinstance(event, EventsLost) for event in events.read()):
        for _ in range(1000):
            kernel.remove(addresses)  # renewals cause no events
            kernel.set(addresses, 5)
    kernel.remove(addresses)
    wait_for(events, map(AddressRemoved, addresses))


class FakeDumpSocket:
    """A fake socket that replies to each request with the next address dump."""

    def __init__(self, *dumps):
        self._dumps = iter(dumps)
        self._sequence = 0

    def send(self, request):
        self._sequence += 1

    def recv(self, size):
        flags, bodies = next(self._dumps)
        address = netlink._NEW_ADDRESS
        done = netlink._DONE
        return b"".join(
            netlink._message(kind, flags, self._sequence, body)
            for kind, body in [*((address, body) for body in bodies), (done, bytes(4))]
        )


@pytest.fixture
def fake_kernel():
    def build(*dumps):
        kernel = RouteSocket()
        kernel.close()
        kernel._socket = FakeDumpSocket(*dumps)
        return kernel

    return build


LOOPBACK = InterfaceAddress(1, "127.0.0.2", 32)


def test_p6_interrupted_dump_is_retried(fake_kernel):
    """It may omit an address, which would then appear to have been removed."""
    kernel = fake_kernel((netlink._DUMP_INTERRUPTED, []), (0, [netlink._encode_address(LOOPBACK)]))
    assert [found.placed for found in kernel.addresses()] == [LOOPBACK]
    with pytest.raises(BlockingIOError):
        fake_kernel(*[(netlink._DUMP_INTERRUPTED, [])] * 100).addresses()


def test_other_address_families_are_ignored(fake_kernel):
    mctp = bytes([45, 0, 0, 0, 2, 0, 0, 0]) + b"\x05\x00\x02\x00\x08\x00\x00\x00"
    kernel = fake_kernel((0, [mctp, netlink._encode_address(LOOPBACK)]))
    assert [found.placed for found in kernel.addresses()] == [LOOPBACK]
