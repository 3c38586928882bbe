"""A host is unhealthy while the interface for a VIP is unusable. Runs in a private network namespace."""

from __future__ import annotations

import logging
import threading
from pathlib import Path

import pytest
from support.live import namespaces
from support.live.cluster import NEVER_S
from support.live.namespaces import Network, run

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.carrier import FLAPPING
from raftctl.failover.causes import Reason
from raftctl.resources.context import NodeContext
from raftctl.resources.vip import interfaces, presence
from raftctl.resources.vip.interfaces import InterfaceWatch
from raftctl.resources.vip.netlink import PAUSED_LIFETIME_S, RouteSocket
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import SECOND

TIMEOUT_NS = 20_000_000_000


@pytest.fixture
def loop():
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(0):
        for line in (
            "link add name nic type veth peer name far",
            "link set nic up",
            "link set far up",
            "address add 10.97.0.1/24 dev nic",
        ):
            run(f"ip {line}")
        created = Loop()
        yield created
        created.close()


def run_until(loop, read, expected):
    deadline = loop.now() + TIMEOUT_NS
    loop.after(TIMEOUT_NS, lambda: None)
    loop.run(lambda: read() == expected or loop.now() > deadline)
    assert read() == expected


class Watcher:
    def __init__(
        self, loop, *, is_leader, device=None, election_min_ns=300_000_000, address="10.97.0.50", prefix=None
    ):
        self.loop = loop
        self.problem = None
        self.is_changing = False
        context = NodeContext(loop, logging.getLogger("test"), config=None)
        vip = VirtualAddress(address, prefix or (128 if ":" in address else 32), device)
        self.watch = InterfaceWatch(
            context, vip, lambda: is_leader, self._post, election_min_ns=election_min_ns
        )

    def _post(self, change):
        assert change.required and (change.problem is None or change.problem.reason is Reason.INTERFACE_DOWN)
        self.problem = change.problem and change.problem.detail
        self.is_changing = change.is_changing

    def until(self, problem):
        run_until(self.loop, lambda: self.problem, problem)


def test_lost_carrier_or_subnet_is_debounced_and_the_leader_recovers_at_once(loop, monkeypatch):
    monkeypatch.setattr(interfaces, "STABLE_NS", NEVER_S * SECOND)  # only a follower waits for this
    watcher = Watcher(loop, is_leader=True, election_min_ns=2_600_000_000)
    until = watcher.until
    started = loop.now()
    run("ip link set far down")
    until("10.97.0.50: nic is down or has no carrier")
    assert loop.now() - started >= 2_500_000_000
    run("ip link set far up")
    until(None)
    run("ip address del 10.97.0.1/24 dev nic")
    run("ip link set far down")
    until("10.97.0.50 is not in a local subnet")
    run("ip address add 10.97.0.1/24 dev nic")
    until("10.97.0.50: nic is down or has no carrier")
    watcher.watch.close()


def test_three_short_losses_of_carrier_make_the_leader_unhealthy(loop):
    watcher = Watcher(loop, is_leader=True)
    for state in ("down", "up") * 3:
        run(f"ip link set nic {state}")
    watcher.until(f"10.97.0.50: {FLAPPING}")
    watcher.until(None)
    watcher.watch.close()


def test_a_held_vip_is_reported_as_missing_while_the_kernel_lacks_it(loop, monkeypatch):
    monkeypatch.setattr(presence, "_POLL_NS", 10_000_000)
    context = NodeContext(loop, logging.getLogger("test"), config=None)
    held = ipc.VipStatus("10.97.0.50", 60.0)
    being_added = ipc.VipStatus("10.97.0.51")
    watch = presence.PresenceWatch(context, lambda absent: None)
    sent = {}
    context.reports.attach(lambda message: sent.update({type(message): message}) or True)
    watch.wake()
    # After a restart during a pause, the driver learns of its addresses only after the controller's report.
    context.reports.add(ipc.VipReport, lambda: ipc.VipReport((held, being_added)))
    run_until(loop, lambda: sent[ipc.MissingVips].addresses, (held.address,))
    run("ip address add 10.97.0.50/32 dev nic")
    run_until(loop, lambda: sent[ipc.MissingVips].addresses, ())
    watch.close()


def test_leader_left_with_only_the_vip_is_unhealthy(loop):
    """Without its own address, the host has no route for replies to clients."""
    watcher = Watcher(loop, is_leader=True)
    run("ip address add 10.97.0.50/32 dev nic")
    run("ip address del 10.97.0.1/24 dev nic")
    watcher.until("10.97.0.50: nic has lost its own address")
    run("ip address add 10.97.0.1/24 dev nic")
    watcher.until(None)
    watcher.watch.close()


def test_follower_recovers_only_after_its_interface_is_stable(loop):
    """A loose cable must not make leadership flap, but a long wait would prolong an outage of the switch."""
    watcher = Watcher(loop, is_leader=False)
    run("ip link set far down")
    watcher.until("10.97.0.50: nic is down or has no carrier")
    run("ip link set far up")
    started = loop.now()
    loop.after(2_000_000_000, lambda: run("ip link set far down"))
    loop.after(2_100_000_000, lambda: run("ip link set far up"))
    watcher.until(interfaces._RECOVERING)
    watcher.until(None)
    assert loop.now() - started > 5_000_000_000
    watcher.watch.close()


def test_p6_hung_network_driver_does_not_block_the_supervisor(loop, monkeypatch):
    """The supervisor must still stop the resources of a host that this driver has cut off."""
    unblocked = threading.Event()
    addresses = RouteSocket.addresses
    run("ip address add 10.97.0.2/24 dev nic")
    watcher = Watcher(loop, is_leader=True)
    monkeypatch.setattr(RouteSocket, "addresses", lambda kernel: unblocked.wait(20) and addresses(kernel))
    run("ip address del 10.97.0.2/24 dev nic")
    watcher.until(interfaces._DRIVER_HUNG)
    unblocked.set()
    watcher.until(None)
    watcher.watch.close()


def test_host_that_starts_without_the_interface_is_unhealthy_at_once(loop):
    """`svcrestart` checks the host right away, before it restarts the next one."""
    watcher = Watcher(loop, is_leader=False, device="eth9")
    assert watcher.problem == "10.97.0.50: this host has no interface eth9"
    watcher.watch.close()


def test_problem_clears_when_a_deleted_interface_is_recreated(loop):
    watcher = Watcher(loop, is_leader=True, device="nic")
    run("ip link del nic")
    watcher.until("10.97.0.50: this host has no interface nic")
    for line in ("link add name nic type veth peer name far", "link set nic up", "link set far up"):
        run(f"ip {line}")
    watcher.until(None)
    watcher.watch.close()


def test_a_failing_interface_is_reported_as_changing_during_the_debounce(loop):
    watcher = Watcher(loop, is_leader=False, election_min_ns=2_600_000_000)
    run("ip link set far down")
    run_until(loop, lambda: (watcher.problem, watcher.is_changing), (None, True))
    run("ip link set far up")
    run_until(loop, lambda: (watcher.problem, watcher.is_changing), (None, False))
    watcher.watch.close()


def test_a_link_local_address_counts_only_while_the_subnet_is_on_link(loop):
    run("ip address add fe80::1/64 dev nic nodad")
    run("ip route add fd97::/64 dev nic")
    for vip in ("fd97::50", "fd97::51"):
        run(f"ip address add {vip}/128 dev nic nodad valid_lft {PAUSED_LIFETIME_S} preferred_lft 0")
    watcher = Watcher(loop, is_leader=True, address="fd97::50")
    watcher.until(None)
    run("ip route del fd97::/64 dev nic")
    watcher.until("fd97::50: nic has lost its own address")
    watcher.watch.close()


def test_the_anycast_address_of_a_router_does_not_hide_that_the_subnet_is_on_link(loop):
    Path("/proc/sys/net/ipv6/conf/all/forwarding").write_text("1")
    run("ip address add fe80::1/64 dev nic nodad")
    run("ip route add fd97::/64 dev nic")
    run(
        f"ip address add fd97::1/64 dev nic nodad noprefixroute valid_lft {PAUSED_LIFETIME_S} preferred_lft 0"
    )
    watcher = Watcher(loop, is_leader=True, address="fd97::1", prefix=64)
    assert watcher.problem is None and not watcher.is_changing
    run("ip route del fd97::/64 dev nic")
    watcher.until("fd97::1: nic has lost its own address")
    watcher.watch.close()
