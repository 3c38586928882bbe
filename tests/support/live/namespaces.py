"""Hosts as network namespaces on one bridge, for testing partitions on a single machine.

The calling thread moves into a new namespace that holds the bridge, and moves back on exit. Each host is a
namespace kept alive by a sleeping process, so nothing outlives those processes. Requires root, unshare and
nsenter (util-linux), and ip (iproute2).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
import time
from collections.abc import Iterator

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
SUBNET = "10.99.0."
TIMEOUT_S = 20
# Must precede the rule for the local table, which would accept every packet addressed to the host.
CUT_RULE_PRIORITY = "5"


def unavailable_reason() -> str:
    """Return why this machine cannot create a network, or "" if it can."""
    missing = [name for name in ("unshare", "nsenter", "ip") if shutil.which(name) is None]
    if missing:
        return f"{missing[0]} is not installed"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if subprocess.run(
        ["unshare", "--net", "ip", "link", "add", "name", "switch", "type", "bridge"],
        capture_output=True,
        check=False,
    ).returncode:
        return "cannot create a network namespace with a bridge"
    return ""


class Network:
    """`count` hosts on one bridge, numbered from 0. `inside(n)` is the prefix that runs a command on one.

    Use it as a context manager. It affects only the entering thread and the processes that it starts.
    """

    def __init__(self, count: int) -> None:
        self._keepers: list[subprocess.Popen[bytes]] = []
        self._original_namespace = -1
        self._cuts: set[tuple[int, int]] = set()
        self.count = count

    def __enter__(self):
        self._original_namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        if LIBC.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        run("ip link set lo up")
        run("ip link add name switch type bridge")
        run(f"ip address add {SUBNET}1/24 dev switch")
        run("ip link set switch up")
        for number in range(self.count):
            self._add_host(number)
        return self

    def __exit__(self, *exception: object) -> None:
        for keeper in self._keepers:
            keeper.kill()
            keeper.wait()
        _enter(self._original_namespace)
        os.close(self._original_namespace)

    @staticmethod
    def ip(number: int) -> str:
        return f"{SUBNET}{11 + number}"

    def inside(self, number: int) -> list[str]:
        return ["nsenter", f"--net={self._namespace(number)}"]

    @contextlib.contextmanager
    def on(self, number: int) -> Iterator[None]:
        """Move this thread to a host temporarily. Sockets opened there stay in that namespace."""
        with open("/proc/thread-self/ns/net", "rb") as here, open(self._namespace(number), "rb") as there:
            _enter(there.fileno())
            try:
                yield
            finally:
                _enter(here.fileno())

    def processes(self, number: int) -> list[int]:
        """Return the PIDs on a host, except the process that keeps its namespace alive."""
        namespace = os.readlink(self._namespace(number))
        found = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{name}/ns/net") == namespace:
                    found.append(int(name))
        return [pid for pid in found if pid != self._keepers[number].pid]

    def _namespace(self, number: int) -> str:
        return f"/proc/{self._keepers[number].pid}/ns/net"

    def _add_host(self, number: int) -> None:
        keeper = subprocess.Popen(["unshare", "--net", "sleep", "infinity"], stdin=subprocess.DEVNULL)
        self._keepers.append(keeper)
        own = os.stat("/proc/thread-self/ns/net").st_ino
        deadline = time.monotonic() + TIMEOUT_S
        while os.stat(f"/proc/{keeper.pid}/ns/net").st_ino == own:
            if time.monotonic() > deadline:
                raise TimeoutError("unshare did not create a namespace")
            time.sleep(0.01)
        run(f"ip link add port{number} type veth peer name eth0 netns {keeper.pid}")
        run(f"ip link set port{number} master switch up")
        for command in (
            "link set lo up",
            f"address add {self.ip(number)}/24 dev eth0",
            "link set eth0 up",
            "rule add pref 10 lookup local",
            "rule del pref 0",
        ):
            self._ip(number, command)

    def _ip(self, number: int, command: str) -> None:
        run(" ".join([*self.inside(number), "ip", command]))

    def cut(self, sender: int, receiver: int) -> None:
        """Silently drop everything from `sender` to `receiver` except ARP, like a firewall."""
        if (sender, receiver) not in self._cuts:
            self._cuts.add((sender, receiver))
            self._ip(receiver, f"rule add pref {CUT_RULE_PRIORITY} from {self.ip(sender)} blackhole")

    def cut_outgoing(self, number: int) -> None:
        for other in self._others(number):
            self.cut(number, other)

    def cut_incoming(self, number: int) -> None:
        for other in self._others(number):
            self.cut(other, number)

    def isolate(self, number: int) -> None:
        self.cut_outgoing(number)
        self.cut_incoming(number)

    def heal(self) -> None:
        for sender, receiver in sorted(self._cuts):
            self._ip(receiver, f"rule del pref {CUT_RULE_PRIORITY} from {self.ip(sender)} blackhole")
        self._cuts.clear()

    def _others(self, number: int) -> list[int]:
        return [other for other in range(self.count) if other != number]


def _enter(namespace: int) -> None:
    """Move this thread into the network namespace that the file descriptor refers to."""
    if LIBC.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")


def run(line: str) -> str:
    return subprocess.run(
        line.split(),
        check=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        timeout=TIMEOUT_S,
    ).stdout
