"""The VIP process, and every way its jobs can end, in a private network namespace."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.live import namespaces
from support.live.cluster import NEVER_S, has_exited
from support.live.namespaces import Network, run

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover import vip_timing
from raftctl.failover.vip_timing import VipGoal
from raftctl.ipc import VipOutcome
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.resources.vip import process as vip_process
from raftctl.resources.vip import unmanaged
from raftctl.resources.vip.netlink import (
    AddressAdded,
    AddressRemoved,
    InterfaceAddress,
    RouteEvents,
    RouteSocket,
    is_running,
)
from raftctl.util import clock
from raftctl.util.instants import LONG_AGO

LIMIT_S = 20
TERM = 7
IPV4 = VirtualAddress("10.99.0.50", 32)
IPV6 = VirtualAddress("fd99::50", 128)
both_families = pytest.mark.parametrize("wanted", [IPV4, IPV6], ids=["IPv4", "IPv6"])


@pytest.fixture(scope="module")
def network():
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(1) as network:
        run("ip address add fd99::1/64 dev switch nodad")
        yield network


class Process:
    """A VIP process whose lease is controlled by the test."""

    def __init__(self, wanted=IPV4, lease_s=NEVER_S, left_ns=None):
        self.wanted = wanted
        self.lease_state = LeaseState.create()
        self.lease(lease_s)
        self.pid, self.sock = vip_process.start(
            left_ns or (lambda: self.lease_state.left_ns(TERM, clock.now))
        )
        self.sock.settimeout(LIMIT_S)
        self._reader = ipc.MessageReader(ipc.FROM_VIP)
        self._received = []
        self._latest = {}  # by job number
        self.send(VipGoal.HOLD)

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
        self.sock.close()
        self.lease_state.close()

    def lease(self, duration_s):
        end = clock.now().plus(int(duration_s * 1e9)) if duration_s else LONG_AGO
        self.lease_state.publish(PublishedLease(1, TERM, bool(duration_s), end))

    def send(self, goal, number=1, wanted=None):
        assert ipc.send_message(self.sock, ipc.VipJobs((ipc.VipJob(number, wanted or self.wanted, goal),)))

    def receive(self):
        """Return the next report that says something new."""
        deadline = time.monotonic() + LIMIT_S
        state = self.receive_any()
        while state.outcome is VipOutcome.NO_INTERFACE and state == self._latest.get(state.number):
            assert time.monotonic() < deadline, f"the process keeps reporting {state}"
            state = self.receive_any()
        self._latest[state.number] = state
        return state

    def receive_any(self):
        while not self._received:
            data = self.sock.recv(4096)
            assert data, "the process has exited"
            self._received += self._reader.receive(data)
        return self._received.pop(0)

    def outcome(self):
        return self.receive().outcome

    def status(self):
        """Wait for the process to exit. Return its exit status, or the negative signal number."""
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.pid = 0
                return os.waitstatus_to_exitcode(status)
            time.sleep(0.005)
        raise AssertionError("the process did not exit")


HELD = ipc.VipState(1, VipOutcome.HELD)


def can_bind(wanted=IPV4):
    with socket.socket(socket.AF_INET6 if ":" in wanted.address else socket.AF_INET) as probe:
        try:
            probe.bind((wanted.address, 0))
        except OSError:
            return False
    return True


def wait_until(condition, what):
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.01)


def test_the_vip_of_another_process_is_not_mistaken_for_an_address_of_the_host(network):
    run("ip link add name bare type veth peer name barepeer")
    run("ip link set bare up")
    first, second = (VirtualAddress(f"10.96.0.{number}", 24, "bare") for number in (50, 51))
    with Process(first) as one, contextlib.closing(RouteSocket()) as kernel:
        assert one.outcome() is VipOutcome.HELD
        with Process(second) as other:
            assert other.outcome() is VipOutcome.HELD
            placed = InterfaceAddress(socket.if_nametoindex("bare"), first.address, 24)
            assert kernel.order([placed]).misplaced == ()


@both_families
def test_vips_are_held_until_lease_expires(network, wanted):
    with Process(wanted, lease_s=3) as process:
        assert process.receive() == HELD
        time.sleep(2)  # longer than the lifetime of an address that is not renewed
        assert can_bind(wanted)
        assert process.outcome() is VipOutcome.REMOVED
        assert not can_bind(wanted)
        assert process.lease_state.left_ns(TERM, clock.now) == 0


@pytest.mark.parametrize(
    "family, subnet, prefix", [(socket.AF_INET, "10.99.0.", 24), (socket.AF_INET6, "fd99::", 64)]
)
def test_vip_with_subnet_prefix_is_not_used_as_source(network, family, subnet, prefix):
    with Process(VirtualAddress(f"{subnet}50", prefix)) as process:
        assert process.receive() == HELD
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((f"{subnet}51", 9))
            assert probe.getsockname()[0] == f"{subnet}1"


@both_families
def test_vips_are_removed_on_request(network, wanted):
    with Process(wanted) as process:
        assert process.receive() == HELD
        process.send(VipGoal.REMOVE)
        assert process.outcome() is VipOutcome.REMOVED
        assert not can_bind(wanted)


@pytest.mark.parametrize("has_clients", [False, True])
def test_other_addresses_come_go_and_fail_without_disturbing_a_vip(
    network, tmp_path, monkeypatch, has_clients
):
    if has_clients:
        monkeypatch.setattr(vip_process, "may_have_connections", lambda addresses: True)
    (tmp_path / "ss").write_text(f"#!/bin/sh\nexec sleep {LIMIT_S}\n")
    (tmp_path / "ss").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with Process() as process:
        assert process.receive() == HELD
        with contextlib.closing(RouteEvents()) as events:
            process.send(VipGoal.HOLD, 2, VirtualAddress("10.99.0.51", 32, "missing"))
            assert process.receive()[:2] == (2, VipOutcome.NO_INTERFACE)
            process.send(VipGoal.HOLD, 3, IPV6)
            assert process.receive()[:2] == (3, VipOutcome.HELD)
            process.send(VipGoal.REMOVE, 3, IPV6)
            state = process.receive()
            assert state[:2] == (3, VipOutcome.REMOVED) and ("timed out" in state.problem) is has_clients
            removed = [each.placed.address for each in events.read() if isinstance(each, AddressRemoved)]
        assert IPV6.address in removed and IPV4.address not in removed
        process.lease(0)
        assert [process.outcome(), process.outcome()] == [VipOutcome.REMOVED] * 2
        assert not can_bind()


@pytest.fixture
def cable(network):
    """An interface named "cable" without addresses. Its other end is named "plug"."""
    run("ip link add name cable type veth peer name plug")
    for name in ("plug", "cable"):
        run(f"ip link set {name} addrgenmode none")
        run(f"ip link set {name} up")
    wait_until(lambda: is_running("cable"), "the interface has a carrier")
    yield
    run("ip link del cable")


def routes(subnet):
    """Return the routes to exactly this subnet, the preferred one first."""
    return json.loads(run(f"ip -json {'-6' if ':' in subnet else '-4'} route show {subnet}"))


@pytest.mark.parametrize("pauses", [False, True], ids=["running", "paused"])
@pytest.mark.parametrize("adopts", [False, True], ids=["added", "adopted"])
def test_vip_does_not_change_the_lifetime_of_the_hosts_route(cable, adopts, pauses):
    if adopts:
        run("ip address add fd66::50/64 dev cable nodad valid_lft 3600 preferred_lft 0")  # with no metric
    # Like a router advertisement, this gives the route a lifetime.
    run("ip address add fd66::1/64 dev cable nodad valid_lft 3600 preferred_lft 3600")
    wanted = VirtualAddress("fd66::50", 64)
    with Process(wanted) as process:
        assert process.receive() == HELD
        if pauses:
            process.send(VipGoal.KEEP)
            assert process.outcome() is VipOutcome.KEPT
        process.send(VipGoal.REMOVE, 2 if pauses else 1)
        assert process.outcome() is VipOutcome.REMOVED
    (route,) = routes("fd66::/64")
    assert route["metric"] == 256 and 3000 < route["expires"] <= 3600


def test_removal_spares_the_hosts_route_to_a_subnet_in_which_it_has_no_address(cable):
    run("ip route add fd66::/64 dev cable")
    before = routes("fd66::/64")
    unmanaged.add([VirtualAddress("fd66::50", 64)])
    unmanaged.remove([VirtualAddress("fd66::50", 64)])
    assert routes("fd66::/64") == before


def test_route_of_an_ipv6_vip_is_renewed_with_it(cable):
    placed = InterfaceAddress(socket.if_nametoindex("cable"), "fd66::50", 64)
    with contextlib.closing(RouteSocket()) as kernel:
        assert kernel.set([placed], 100) == kernel.set([placed], 1000) == [0]
    (route,) = routes("fd66::/64")
    assert 100 < route["expires"] <= 1000


def test_ipv4_vip_does_not_override_the_hosts_route(cable):
    run("ip address add 10.66.0.1/32 dev cable")
    run("ip route add 10.66.0.0/24 dev cable src 10.66.0.1 metric 100")
    before = routes("10.66.0.0/24")
    with Process(VirtualAddress("10.66.0.50", 24)) as process:
        assert process.receive() == HELD
        assert "src 10.66.0.1 " in run("ip route get 10.66.0.9")
        process.send(VipGoal.REMOVE)
        assert process.outcome() is VipOutcome.REMOVED
    assert routes("10.66.0.0/24") == before


own_subnets = pytest.mark.parametrize(
    "subnet, first, second",
    [
        ("10.66.0.0/24", *(VirtualAddress(f"10.66.0.{number}", 24, "cable") for number in (50, 51))),
        ("fd66::/64", *(VirtualAddress(f"fd66::{number}", 64, "cable") for number in (50, 51))),
    ],
    ids=["IPv4", "IPv6"],
)


@own_subnets
def test_subnet_of_emergency_vips_has_a_route_until_the_last_is_removed(cable, subnet, first, second):
    unmanaged.add([first, second])
    unmanaged.remove([first])
    assert [route["dev"] for route in routes(subnet)] == ["cable"]
    unmanaged.remove([second])
    assert routes(subnet) == []


@own_subnets
def test_route_of_a_vip_that_was_kept_expires_with_it_after_adoption(cable, subnet, first, second):
    def has_route():
        with contextlib.closing(RouteSocket()) as kernel:
            return kernel.interface_for(second.address) == socket.if_nametoindex("cable")

    unmanaged.add([first])
    with Process(first) as process:
        assert process.receive() == HELD
        assert has_route()
    wait_until(lambda: not has_route(), "the route expires")


@pytest.fixture
def announcements(cable, monkeypatch):
    """A socket that receives the ARP packets from "cable". Announcements are not repeated on a timer."""
    for name in ("_ANNOUNCE_AGAIN_NS", "_ANNOUNCE_INTERVAL_NS"):
        monkeypatch.setattr(vip_timing, name, 100 * LIMIT_S * 1_000_000_000)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sock:
        sock.bind(("plug", 0x0806))
        sock.settimeout(LIMIT_S)
        yield sock


def next_announcement(sock):
    """Return the IP and MAC address in the next ARP reply."""
    sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # set if the interface has been down
    while (packet := sock.recv(100))[7] != 2:
        pass
    return socket.inet_ntoa(packet[14:18]), packet[8:14].hex(":")


ON_CABLE = VirtualAddress("10.66.0.50", 32, "cable")


def test_vip_is_announced_when_its_interface_changes_its_mac_address(announcements):
    with Process(ON_CABLE):
        next_announcement(announcements)
        run("ip link set cable address 02:00:00:00:00:02")
        assert next_announcement(announcements) == (ON_CABLE.address, "02:00:00:00:00:02")


def test_vip_is_announced_when_its_interface_regains_its_carrier(announcements):
    with Process(ON_CABLE):
        first = next_announcement(announcements)
        run("ip link set plug down")
        wait_until(lambda: not is_running("cable"), "the carrier is lost")
        run("ip link set plug up")
        assert next_announcement(announcements) == first


def test_vip_is_not_announced_after_other_changes(announcements):
    with Process(ON_CABLE) as process:
        next_announcement(announcements)
        run("ip link set cable alias uplink")
        run("ip link add name other up type veth peer name otherpeer")
        run("ip link set otherpeer up")
        wait_until(lambda: is_running("other"), "the other interface has a carrier")
        run("ip link del other")
        # An announcement of the first VIP would precede this one's.
        process.send(VipGoal.HOLD, 2, ON_CABLE._replace(address="10.66.0.51"))
        assert next_announcement(announcements)[0] == "10.66.0.51"


def test_renewals_do_not_wake_the_supervisor(network):
    with contextlib.closing(RouteEvents()) as events, Process() as process:
        assert process.receive() == HELD
        assert not any(isinstance(event, AddressAdded) for event in events.read())


PORT = 7000


@pytest.fixture
def connect(network):
    """A function that connects to an address from another host. Skips if connections cannot be reset."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        if not shutil.which("ss") or not run("ss -K -t -n -H src 127.0.0.1"):
            pytest.skip("ss or CONFIG_INET_DIAG_DESTROY is missing")
    run(" ".join([*network.inside(0), "ip address replace fd99::11/64 dev eth0 nodad"]))
    with contextlib.ExitStack() as clients:

        def connect_to(address):
            with network.on(0):
                return clients.enter_context(socket.create_connection((address, PORT), LIMIT_S))

        yield connect_to


def listen(address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, PORT), family=family, dualstack_ipv6=address == "::")


def is_open(client, accepted):
    client.sendall(b"x")
    accepted.settimeout(LIMIT_S)
    return accepted.recv(1) == b"x"


@pytest.mark.parametrize(
    "wanted, bound",
    [(IPV4, IPV4.address), (IPV4._replace(prefix=24), "::"), (IPV6, IPV6.address)],
    ids=["IPv4", "IPv4-mapped", "IPv6"],
)
def test_client_that_reconnects_at_once_after_a_planned_move_reaches_the_next_holder(connect, wanted, bound):
    def reconnect(client):
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        return connect(wanted.address)

    with Process(wanted) as process, ThreadPoolExecutor() as pool:
        assert process.receive() == HELD
        wait_until(lambda: can_bind(wanted), "the VIP is usable")
        with listen(bound) as server:
            client = connect(wanted.address)
            with server.accept()[0]:
                reconnected = pool.submit(reconnect, client)
                process.send(VipGoal.REMOVE)
                assert process.outcome() is VipOutcome.REMOVED
            assert not select.select([server], [], [], 0)[0], "the old holder accepted a connection"
            with Process(wanted) as successor:
                assert successor.receive() == HELD
                client = reconnected.result(LIMIT_S)
                with server.accept()[0] as accepted:
                    assert is_open(client, accepted)


@pytest.mark.parametrize(
    "wanted, own", [(IPV4._replace(prefix=24), "10.99.0.1"), (IPV6._replace(prefix=64), "fd99::1")]
)
def test_planned_move_spares_connections_to_other_addresses_in_the_subnet(connect, wanted, own):
    with Process(wanted) as process, listen("::") as server:
        assert process.receive() == HELD
        client = connect(own)
        with server.accept()[0] as accepted:
            process.send(VipGoal.REMOVE)
            assert process.outcome() is VipOutcome.REMOVED
            assert is_open(client, accepted)


@pytest.mark.parametrize(
    "end",
    [
        lambda process: process.lease(0),
        lambda process: process.sock.close(),
        lambda process: process.send(VipGoal.KEEP),
    ],
    ids=["lease expired", "supervisor died", "paused"],
)
def test_connections_survive_unless_the_move_is_planned(connect, end):
    with Process() as process, listen("::") as server:
        assert process.receive() == HELD
        client = connect(IPV4.address)
        with server.accept()[0] as accepted:
            end(process)
            if process.sock.fileno() < 0:
                assert process.status() == 0
            else:
                assert process.outcome() in (VipOutcome.REMOVED, VipOutcome.KEPT)
            with Process() as successor:
                assert successor.receive() == HELD
                assert is_open(client, accepted)
                successor.lease(0)
                assert successor.outcome() is VipOutcome.REMOVED


def test_vips_briefly_outlive_dead_supervisor(network):
    """If systemd kills the process in that time, the VIPs keep serving clients until `after-stop` runs."""
    with Process() as process:
        assert process.receive() == HELD
        died = time.monotonic()
        process.sock.close()
        # Do not wait beyond the exit, or the kernel would remove a VIP that the process has left behind.
        wait_until(lambda: not can_bind() or has_exited(process.pid), "the VIP is removed")
        assert time.monotonic() - died > vip_process.KILLED_WITHIN_S
        assert process.status() == 0
        assert not can_bind()


@pytest.mark.parametrize(
    "wanted, after", [(IPV4, IPV4), (IPV4, IPV4._replace(prefix=25)), (IPV6, IPV6._replace(prefix=25))]
)
def test_p6_kernel_keeps_vips_during_pause_until_next_process_adopts_them(network, wanted, after):
    with Process(wanted) as process:
        assert process.receive() == HELD
        process.send(VipGoal.KEEP)
        assert process.outcome() is VipOutcome.KEPT
    time.sleep(2.5)  # longer than the normal lifetime
    assert can_bind(wanted)
    with contextlib.closing(RouteEvents()) as events, Process(after) as successor:
        assert successor.receive() == HELD
        removed = [each.placed.address for each in events.read() if isinstance(each, AddressRemoved)]
        assert (wanted.address in removed) == (after != wanted), "only a changed VIP is replaced"
        os.kill(successor.pid, signal.SIGKILL)
        assert successor.status() == -signal.SIGKILL
    wait_until(lambda: not can_bind(wanted), "the VIPs have their normal lifetime again")


def test_label_that_changed_during_a_pause_is_replaced(network):
    for label in ("switch:1", "switch:2", None, "switch:15-chars"):
        with Process(IPV4._replace(label=label)) as process:
            assert process.receive() == HELD
            process.send(VipGoal.KEEP)
            assert process.outcome() is VipOutcome.KEPT
        links = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"]))
        found = [each for link in links for each in link["addr_info"] if each["local"] == IPV4.address]
        assert [each["label"] for each in found] == [label or "switch"]
    with Process(lease_s=0) as process:  # removal does not depend on knowing the label
        assert process.outcome() is VipOutcome.REMOVED
    assert not can_bind()


def test_vips_of_killed_process_are_removed_by_successor_or_kernel(network):
    with Process() as process:
        assert process.receive() == HELD
        os.kill(process.pid, signal.SIGKILL)
        assert process.status() == -signal.SIGKILL
        assert can_bind()
    with Process(lease_s=0) as process:
        assert process.outcome() is VipOutcome.REMOVED
        assert not can_bind()
    with Process() as process:
        assert process.receive() == HELD
    wait_until(lambda: not can_bind(), "the kernel removes them")


def test_p6_process_frozen_after_lease_check_does_not_restore_vips(network):
    """The process is stopped between checking the lease and sending the netlink request."""
    wait_until(lambda: not can_bind(), "no earlier VIP is left")

    def left_ns():
        if can_bind():
            os.kill(os.getpid(), signal.SIGSTOP)
        return LIMIT_S * 1_000_000_000

    with Process(left_ns=left_ns) as process:
        assert process.receive() == HELD
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        wait_until(lambda: not can_bind(), "the kernel removes them")
        os.kill(process.pid, signal.SIGCONT)
        assert process.status() == -signal.SIGALRM
        assert not can_bind()


def test_vip_is_restored_after_removal_and_on_recreated_interface(network):
    run("ip link add name eth1 type veth peer name far")
    for line in ("address add 10.97.0.1/24 dev eth1", "link set far up", "link set eth1 up"):
        run(f"ip {line}")
    wanted = VirtualAddress("10.97.0.50", 32)
    with Process(wanted) as process:
        assert process.receive() == HELD
        run("ip address del 10.97.0.50/32 dev eth1")
        wait_until(lambda: can_bind(wanted), "the VIP is restored")
        run("ip link del eth1")
        # The process may first report the interface while it is being deleted.
        while "is not in a local subnet" not in process.receive().problem:
            pass
        run("ip link add name eth1 type veth peer name far")
        for line in ("address add 10.97.0.1/24 dev eth1", "link set far up", "link set eth1 up"):
            run(f"ip {line}")
        assert process.receive() == HELD
        assert can_bind(wanted)
    run("ip link del eth1")


def test_vip_held_by_another_host_is_taken_after_a_wait(network):
    wait_until(lambda: not can_bind(), "no earlier VIP is left")
    subprocess.run([*network.inside(0), "ip", "address", "add", "10.99.0.50/32", "dev", "eth0"], check=True)
    started = time.monotonic()
    with Process() as process:
        wait_until(can_bind, "the VIP is taken")
        assert time.monotonic() - started >= vip_timing.PROBE_TIMEOUT_NS / 1e9
        state = process.receive()
        assert state.outcome is VipOutcome.HELD and state.also_at
    subprocess.run([*network.inside(0), "ip", "address", "del", "10.99.0.50/32", "dev", "eth0"], check=True)


def test_an_interface_that_is_down_is_reported_at_every_attempt(network):
    run("ip link add name unused type veth peer name unusedpeer")
    with Process(VirtualAddress("10.96.0.50", 32, "unused")) as process:
        assert [process.receive_any().outcome for _ in range(2)] == [VipOutcome.NO_INTERFACE] * 2
    run("ip link del unused")


def test_address_added_by_another_program_is_left_alone(network):
    run("ip address add 10.99.0.50/24 dev switch")
    with Process() as process:
        state = process.receive()
        assert state.outcome is VipOutcome.NOT_HELD and not state.also_at and "10.99.0.50" in state.problem
        process.send(VipGoal.REMOVE)
        assert process.outcome() is VipOutcome.REMOVED
        assert can_bind()
        run("ip address del 10.99.0.50/24 dev switch")
