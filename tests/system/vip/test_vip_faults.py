"""VIPs when the host's network changes, or another host briefly has the same address (P6.8)."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.live import namespaces
from support.paths import TOP

pytestmark = pytest.mark.skipif(bool(namespaces.unavailable_reason()), reason=namespaces.unavailable_reason())

# `near` is this host's interface. `far` belongs to another host, in a separate network namespace.

NETWORK = r'''
import os, socket, subprocess, sys, time
from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.resources.vip import process as vip_process
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.failover import vip_timing as timing
from raftctl.resources.vip.netlink import RouteSocket

def set_timing(name, value):
    assert hasattr(timing, name), name
    setattr(timing, name, value)

def ip(*argv):
    return subprocess.run(["ip", *argv], check=True, stdout=subprocess.PIPE, text=True).stdout

def on_other_host(*argv):
    return subprocess.run(["nsenter", "-t", str(other.pid), "-n", *argv], stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True).stdout.strip()

def reaches(address):
    # Port 9 is closed, so a refused connection shows that the host was reached.
    return on_other_host(sys.executable, "-c", f"""
import socket
try: socket.create_connection(("{address}", 9), 3)
except OSError as error: print(type(error).__name__)""") == "ConnectionRefusedError"

def listen(span_s):
    # Return a function that returns the MAC addresses announced to the other host for 10.0.0.50.
    captured = subprocess.Popen(["nsenter", "-t", str(other.pid), "-n", sys.executable, "-c", f"""
import socket, time
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0806))
wire.settimeout(0.1)
print("ready", flush=True)
found, end_s = set(), time.monotonic() + {span_s}
while time.monotonic() < end_s:
    try: packet = wire.recv(100)
    except OSError: continue
    if packet[28:32] == socket.inet_aton("10.0.0.50"): found.add(packet[22:28].hex(":"))
print(*found)"""], stdout=subprocess.PIPE, text=True)
    assert captured.stdout.readline() == "ready\n"
    return lambda: captured.communicate()[0].strip()

def wait_for(condition):
    end_s = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < end_s, ip("address")
        time.sleep(0.01)

def send(sock, goal, vip=VirtualAddress("10.0.0.50", 32)):
    ipc.send_message(sock, ipc.VipJobs((ipc.VipJob(1, vip, goal),)))

def start_vip(address="10.0.0.50", prefix=32, dev=None):
    held = vip_process.start(lambda: 10**9)
    send(held[1], timing.VipGoal.HOLD, VirtualAddress(address, prefix, dev))
    wait_for(lambda: address in ip("address"))
    return held

def stop_vip(pid, sock):
    sock.shutdown(socket.SHUT_WR)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

other = subprocess.Popen(["unshare", "-n", "sleep", "60"])
wait_for(lambda: os.readlink(f"/proc/{other.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
ip("link", "set", "lo", "up")
ip("link", "add", "near", "address", "02:00:00:00:00:01", "type", "veth", "peer", "name", "far")
ip("link", "set", "far", "netns", str(other.pid))
ip("link", "set", "near", "up")
on_other_host("ip", "link", "set", "far", "up")
ip("address", "add", "10.0.0.1/24", "dev", "near")
ip("address", "add", "fd00::1/64", "dev", "near", "nodad")
on_other_host("ip", "address", "add", "10.0.0.2/24", "dev", "far")
on_other_host("ip", "address", "add", "fd00::2/64", "dev", "far", "nodad")
try:
    exec(sys.argv[1])
finally:
    other.kill()
'''


def run(text):
    result = subprocess.run(
        ["unshare", "-rn", sys.executable, "-c", NETWORK, text],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "PYTHONPATH": str(TOP)},
    )
    assert result.returncode == 0, result.stdout
    return result.stdout.strip()


def test_p6_removing_vip_keeps_host_address():
    """The VIP has the subnet's prefix, and the leader's network is restarted."""
    assert "10.0.0.1/24" in run("""
for interface in ("all", "near"):
    open(f"/proc/sys/net/ipv4/conf/{interface}/promote_secondaries", "w").write("0")
held = start_vip(prefix=24, dev="near")
ip("address", "flush", "dev", "near")
wait_for(lambda: "10.0.0.50" in ip("address"))      # the VIP returns first and becomes primary
ip("address", "add", "10.0.0.1/24", "dev", "near")
time.sleep(0.3)
stop_vip(*held)
print(ip("address", "show", "near"))
""")


def test_p6_vip_is_announced_when_carrier_appears():
    """The switch boots later than the hosts."""
    assert (
        run("""
set_timing("_EARLY_REPEATS", 0)                     # normally 5
on_other_host("ip", "link", "set", "far", "down")
held = start_vip()
captured = listen(2)
on_other_host("ip", "link", "set", "far", "up")
print(captured())
stop_vip(*held)
""")
        == "02:00:00:00:00:01"
    )


def test_p6_vip_is_announced_again_after_conflict_ends():
    """A frozen host resumes and briefly answers ARP for the VIP, which misleads its neighbors."""
    assert (
        run("""
set_timing("_EARLY_REPEATS", 0)                     # normally 5
set_timing("_ANNOUNCE_INTERVAL_NS", 500_000_000)    # normally 10 s
held = start_vip()
on_other_host("ip", "address", "add", "10.0.0.50/32", "dev", "far")
time.sleep(1)                                       # until after the first two announcements
captured = listen(2)
on_other_host("ip", "address", "del", "10.0.0.50/32", "dev", "far")
print(captured())
stop_vip(*held)
""")
        == "02:00:00:00:00:01"
    )


def test_p6_announcement_uses_current_mac_address():
    """Bonding and NetworkManager (cloned-mac-address) can change it."""
    assert (
        run("""
set_timing("_EARLY_REPEATS", 0)
held = start_vip()
captured = listen(2)
ip("link", "set", "near", "down")
ip("link", "set", "near", "address", "02:00:00:00:00:02")
ip("link", "set", "near", "up")
print(captured())
stop_vip(*held)
""")
        == "02:00:00:00:00:02"
    )


def test_p6_pause_during_conflict_keeps_vip():
    assert (
        run("""
on_other_host("ip", "address", "add", "10.0.0.50/32", "dev", "far")
set_timing("PROBE_TIMEOUT_NS", 600 * 10**9)         # normally 1 s, after which the VIP is taken anyway
replies = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
replies.bind(("near", 0x0806))
replies.settimeout(20)
pid, sock = vip_process.start(lambda: 10**9)
send(sock, timing.VipGoal.HOLD)
for _ in range(timing._PROBES + 1):                 # a second check shows that the first found the conflict
    replies.recv(100)
assert "10.0.0.50" not in ip("address", "show", "near")
send(sock, timing.VipGoal.KEEP)
print(stop_vip(pid, sock), "10.0.0.50" in ip("address", "show", "near"))
""")
        == "0 True"
    )


@pytest.mark.parametrize("prefix", [32, 24])
def test_host_address_stays_primary_and_source_after_being_replaced(prefix):
    assert (
        run(f"""
def is_in_order(own):
    listed = [line.split()[3] for line in ip("-4", "-o", "address", "show", "near").splitlines()]
    if listed != [own + "/24", "10.0.0.50/{prefix}"]:
        return False
    ip("route", "replace", "10.1.0.0/16", "dev", "near")       # names neither a source nor a gateway
    return all(f"src {{own}} " in ip("route", "get", to) for to in ("10.0.0.2", "10.1.0.1"))

held = start_vip(prefix={prefix}, dev="near")
assert is_in_order("10.0.0.1")
ip("address", "del", "10.0.0.1/24", "dev", "near")
ip("address", "add", "10.0.0.3/24", "dev", "near")
wait_for(lambda: is_in_order("10.0.0.3"))
print(reaches("10.0.0.50"), stop_vip(*held))
""")
        == "True 0"
    )
