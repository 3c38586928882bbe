"""The faults and systems of the failover benchmark: raftctl, etcd and keepalived, with three hosts each.

As root, each host is a network namespace, which allows partitions. Otherwise all hosts run on loopback.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import select
import signal
import socket
import subprocess
import threading
import time
from typing import Any, Callable

from common import WAIT_TIMEOUT_S, DefaultCluster, Host, free_ports, send, wait_for
from support.live.namespaces import SUBNET, Network
from systems import spawn

NODE = "kill -9 of the node"
SUPERVISOR = "kill -9 of the supervisor"
CGROUP = "kill -9 of the whole cgroup"
POWER = "power loss"
PAUSE = "SIGSTOP of the node"
STOP = "graceful stop"
TRANSFER = "transfer"
PARTITION = "partition"
OUT = "one-way cut, leader cannot send"
IN = "one-way cut, leader cannot receive"
CUTS: dict[str, Callable[[Network, int], None]] = {
    PARTITION: Network.isolate,
    OUT: Network.cut_outgoing,
    IN: Network.cut_incoming,
}
KINDS = (NODE, SUPERVISOR, CGROUP, PAUSE, STOP, TRANSFER, POWER, *CUTS)
# keepalived is restarted if it has not settled on one master after this long.
RESTART_AFTER_S = 20.0
HOOK = "#!/bin/sh\necho \"$RAFTCTL_EVENT {port}\" > '{fifo}'\n"


class Fifo:
    """A named pipe that collects lines from scripts as (arrival time, fields)."""

    def __init__(self, path: str) -> None:
        self.path = path
        os.mkfifo(path)
        self._fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        self._rest = b""
        self.lines: list[tuple[float, list[str]]] = []

    def read(self, wait_s: float = 0.0) -> None:
        if select.select([self._fd], [], [], wait_s)[0]:
            *whole, self._rest = (self._rest + os.read(self._fd, 65536)).split(b"\n")
            self.lines += [(time.monotonic(), line.decode().split()) for line in whole]


class System:
    """A cluster of three hosts, numbered from 0."""

    name = ""
    kinds: tuple[str, ...] = ()

    def __init__(self, network: Network | None) -> None:
        self.network = network
        self._victims: list[int] = []

    def can(self, kind: str) -> bool:
        return kind in self.kinds or (kind in CUTS and self.network is not None)

    def settle(self) -> int:
        """Wait until all agree on one leader; return its number."""
        raise NotImplementedError

    def terms(self) -> int:
        """Return the highest term, or 0 if terms are not tracked for this system."""
        return 0

    def prepare(self, kind: str, leader: int) -> Callable[[], None]:
        """Return a function that injects the fault without further delay."""
        if kind in CUTS:
            return lambda: CUTS[kind](self.network, leader)
        number = {PAUSE: signal.SIGSTOP, STOP: signal.SIGTERM}.get(kind, signal.SIGKILL)
        self._victims = pids = self.pids(kind, leader)
        return lambda: [send(pid, number) for pid in pids] and None

    def pids(self, kind: str, leader: int) -> list[int]:
        """Return the processes that the fault signals."""
        raise NotImplementedError

    def watch(self, leader: int, stack: contextlib.ExitStack) -> Callable[[], bool]:
        """Return a cheap predicate that is true once another host has become the leader."""
        raise NotImplementedError

    def repair(self, kind: str, leader: int) -> None:
        if kind in CUTS:
            self.network.heal()
        elif kind == PAUSE:
            for pid in self._victims:  # its supervisor may have killed one meanwhile
                send(pid, signal.SIGCONT)
        else:
            self.restart(leader)

    def restart(self, number: int) -> None:
        """Restart the stopped processes of a host."""
        raise NotImplementedError


class Raftctl(System):
    """raftctl with default settings. With `fifo`, hooks write `leader PORT` and `follower PORT` to it."""

    kinds = (NODE, SUPERVISOR, CGROUP, PAUSE, STOP, TRANSFER, POWER)

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: str,
        network: Network | None,
        fifo: Fifo | None,
        *,
        secret: bool,
    ) -> None:
        super().__init__(network)
        self.name = "raftctl with hooks" if fifo else "raftctl"
        place = os.path.join(directory, self.name.replace(" ", "-"))
        self.cluster = DefaultCluster(place, network=network, secret=secret)
        for host in self.cluster.hosts:
            if fifo:
                script = os.path.join(host.directory, "hook")
                with open(script, "w", encoding="utf-8") as file:
                    file.write(HOOK.format(port=host.port, fifo=fifo.path))
                os.chmod(script, 0o755)
                host.settings["events"] = {"leader": script, "follower": {"run": script, "timeout": "2 s"}}
            host.write_config()
        stack.enter_context(self.cluster).start()
        self._ended: list[subprocess.Popen[bytes]] = []

    def settle(self) -> int:
        return self.cluster.hosts.index(self.cluster.settle())

    def terms(self) -> int:
        return max(self.cluster.terms())

    def pids(self, kind: str, leader: int) -> list[int]:
        host = self.cluster.hosts[leader]
        supervisor = host.supervisor.pid
        if kind in (SUPERVISOR, STOP):
            return [supervisor]
        return [host.node_pid] if kind in (NODE, PAUSE) else [supervisor, host.node_pid]

    def prepare(self, kind: str, leader: int) -> Callable[[], None]:
        host = self.cluster.hosts[leader]
        if kind == TRANSFER:
            # Send the request directly, to exclude the interpreter's startup time.
            order = threading.Thread(target=host.request, args=("transfer",), daemon=True)
            return order.start
        if kind not in (CGROUP, POWER):
            return super().prepare(kind, leader)
        pids = self.pids(kind, leader)

        def kill() -> None:
            for number in (signal.SIGSTOP, signal.SIGKILL):  # stop all first, so that none sees another die
                for pid in pids:
                    send(pid, number)
            if kind == CGROUP:  # systemd would run ExecStopPost
                self._ended.append(host.spawn("after-stop"))

        return kill

    def watch(self, leader: int, stack: contextlib.ExitStack) -> Callable[[], bool]:
        waits = [
            stack.enter_context(contextlib.closing(Wait(host)))
            for number, host in enumerate(self.cluster.hosts)
            if number != leader
        ]
        return lambda: any(wait.is_over() for wait in select.select(waits, [], [], 0.05)[0])

    def restart(self, number: int) -> None:
        host = self.cluster.hosts[number]
        for command in self._ended:
            command.wait(WAIT_TIMEOUT_S)
        self._ended.clear()
        with contextlib.suppress(subprocess.TimeoutExpired):
            host.supervisor.wait(0.5)
        if host.supervisor.poll() is not None:
            host.start()


class Wait:
    """A pending `wait state=LEADER` request. Polling every millisecond would delay elections by 10 ms."""

    REQUEST = b'{"action": "wait", "for": "state", "states": ["LEADER"], "timeoutMs": 60000}\n'

    def __init__(self, host: Host) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(WAIT_TIMEOUT_S)
        self._socket.connect(os.path.join(host.directory, "data", "command.sock"))
        self._socket.sendall(self.REQUEST)

    def close(self) -> None:
        self._socket.close()

    def fileno(self) -> int:
        return self._socket.fileno()

    def is_over(self) -> bool:
        """Read the reply and return True. Raises ConnectionError if the wait failed."""
        reply = self._socket.recv(65536)
        if b'"waitedMs"' not in reply:
            raise ConnectionError(f"unexpected reply to wait: {reply!r}")
        return True


class Etcd(System):
    """etcd with pre-vote, a 50 ms heartbeat and a 500 ms election timeout."""

    name = "etcd 50 / 500"
    kinds = (NODE, PAUSE, STOP, POWER)

    def __init__(
        self, stack: contextlib.ExitStack, directory: str, network: Network | None, program: str
    ) -> None:
        super().__init__(network)
        self._stack = stack
        ports = free_ports(6)
        ips = [network.ip(number) if network else "127.0.0.1" for number in range(3)]
        peers = [f"http://{ip}:{port}" for ip, port in zip(ips, ports)]
        self._clients = list(zip(ips, ports[3:]))
        listed = ",".join(f"node{number}={peer}" for number, peer in enumerate(peers))
        self._commands = []
        self._members = []
        for number, peer in enumerate(peers):
            client = "http://{}:{}".format(*self._clients[number])
            self._commands.append(
                [
                    *(network.inside(number) if network else []),
                    program,
                    "--name",
                    f"node{number}",
                    "--data-dir",
                    os.path.join(directory, f"etcd{number}"),
                    "--listen-peer-urls",
                    peer,
                    "--initial-advertise-peer-urls",
                    peer,
                    "--listen-client-urls",
                    client,
                    "--advertise-client-urls",
                    client,
                    "--initial-cluster",
                    listed,
                    "--logger",
                    "zap",
                    "--log-level",
                    "error",
                    "--heartbeat-interval",
                    "50",
                    "--election-timeout",
                    "500",
                    "--pre-vote",
                ]
            )
            self._members.append(spawn(stack, self._commands[number]))

    def _status(self, number: int, timeout_s: float = 1.0) -> dict[str, Any]:
        line = http.client.HTTPConnection(*self._clients[number], timeout=timeout_s)
        try:
            with contextlib.closing(line):
                line.request("POST", "/v3/maintenance/status", b"{}")
                return json.load(line.getresponse())
        except (OSError, http.client.HTTPException, ValueError):
            return {}

    def _leads(self, number: int) -> bool:
        status = self._status(number)
        return status.get("leader", "0") != "0" and status["leader"] == status["header"]["member_id"]

    def settle(self) -> int:
        def agreed() -> list[int] | None:
            known = [self._status(number).get("leader", "0") for number in range(3)]
            same = len(set(known)) == 1 and known[0] != "0"
            return [number for number in range(3) if self._leads(number)] if same else None

        return wait_for(agreed, "all etcd nodes agree on a leader")[0]

    def pids(self, kind: str, leader: int) -> list[int]:
        return [self._members[leader].pid]

    def watch(self, leader: int, stack: contextlib.ExitStack) -> Callable[[], bool]:
        return lambda: any(self._leads(number) for number in range(3) if number != leader)

    def restart(self, number: int) -> None:
        self._members[number].wait(WAIT_TIMEOUT_S)
        self._members[number] = spawn(self._stack, self._commands[number])


KEEPALIVED = """\
global_defs {{
    script_user root
    vrrp_version 3
}}
vrrp_instance one {{
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id {router}
    priority {priority}
    advert_int {advert}
    unicast_src_ip {ip}
    unicast_peer {{
{peers}
    }}
    virtual_ipaddress {{
        {address}/32 dev eth0
    }}
    notify_master "/bin/sh -c 'echo MASTER {number} > {fifo}'"
}}
"""


class Keepalived(System):
    """keepalived. Requires namespaces, because each instance needs its own interface.

    Partitions are not measured: the cuts that isolate raftctl did not trigger a keepalived failover.
    """

    kinds = (NODE, PAUSE, STOP, POWER)

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: str,
        network: Network,
        program: str,
        advert_s: float,
        address: int,
    ) -> None:
        """`address` is the last octet of the VIP, and also the virtual router ID."""
        super().__init__(network)
        self.name = f"keepalived, advert {advert_s:g} s"
        self._stack = stack
        self._fifo = Fifo(os.path.join(directory, f"keepalived{address}.fifo"))
        self._address = f"{SUBNET}{address}"
        self._commands = []
        self._daemons = []
        self._peer_addresses = []
        for number in range(3):
            place = os.path.join(directory, f"keepalived{address}-{number}")
            os.mkdir(place)
            self._peer_addresses.append(place)
            peers = "\n".join(f"        {network.ip(other)}" for other in range(3) if other != number)
            with open(os.path.join(place, "conf"), "w", encoding="utf-8") as file:
                file.write(
                    KEEPALIVED.format(
                        priority=100 + number,
                        advert=advert_s,
                        ip=network.ip(number),
                        peers=peers,
                        address=self._address,
                        router=address,
                        number=number,
                        fifo=self._fifo.path,
                    )
                )
            self._commands.append(
                [
                    *network.inside(number),
                    program,
                    "--dont-fork",
                    "--vrrp",
                    "--use-file",
                    f"{place}/conf",
                    "--pid",
                    f"{place}/pid",
                    "--vrrp_pid",
                    f"{place}/vrrp",
                    "--no-syslog",
                ]
            )
            self._daemons.append(spawn(stack, self._commands[number]))

    def can(self, kind: str) -> bool:
        return kind in self.kinds

    def settle(self) -> int:
        def led() -> list[int] | None:
            found = [number for number in range(3) if self._has_address(number)]
            return found if len(found) == 1 else None

        deadline = time.monotonic() + RESTART_AFTER_S
        while not led() and time.monotonic() < deadline:
            time.sleep(0.1)
        if not led():  # stuck with two masters or none
            for number, daemon in enumerate(self._daemons):
                daemon.terminate()
                self.restart(number)
        return wait_for(led, "one keepalived master")[0]

    def _has_address(self, number: int) -> bool:
        show = ["ip", "-o", "-4", "address", "show", "dev", "eth0"]
        output = subprocess.run(
            [*self.network.inside(number), *show], capture_output=True, text=True, check=True
        )
        return f" {self._address}/32 " in output.stdout

    def pids(self, kind: str, leader: int) -> list[int]:
        parent = self._daemons[leader].pid
        if kind == STOP:
            return [parent]
        with open(f"/proc/{parent}/task/{parent}/children", encoding="ascii") as file:
            return [parent, *map(int, file.read().split())]

    def watch(self, leader: int, stack: contextlib.ExitStack) -> Callable[[], bool]:
        self._fifo.read()
        self._fifo.lines.clear()

        def heard() -> bool:
            self._fifo.read(0.05)
            return any(words != ["MASTER", str(leader)] for _, words in self._fifo.lines)

        return heard

    def restart(self, number: int) -> None:
        self._daemons[number].wait(WAIT_TIMEOUT_S)
        if self._has_address(number):  # a killed keepalived leaves its address behind
            take = ["ip", "address", "del", f"{self._address}/32", "dev", "eth0"]
            subprocess.run([*self.network.inside(number), *take], check=True)
        for name in ("pid", "vrrp"):  # a PID file that names a zombie blocks the next start
            with contextlib.suppress(FileNotFoundError):
                os.remove(os.path.join(self._peer_addresses[number], name))
        self._daemons[number] = spawn(self._stack, self._commands[number])
