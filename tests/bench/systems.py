"""The systems that `peers` compares. Each runs three nodes on loopback and is loaded at its leader.

- raftctl: default settings. Clients send JSON lines (`load.Lines`) over TCP or, with a secret, over the
  unix socket.
- etcd: default settings. Clients use gRPC (`grpc_client.Call`); the JSON gateway is 13 to 50% slower.
- PySyncObj: journal on, batching off. It never syncs the journal. See `pysyncobj_node.py` for its clients.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import urllib.error
import urllib.request
from typing import Any

import downloads
import grpc_client
import load
from common import WAIT_TIMEOUT_S, DefaultCluster, free_ports, wait_for
from load import Load, Session

WRITE = "write"
READ = "read"
STALE = "stale read"


def own_gets(number: int, client: int, stale: bool = False) -> Session:
    line = load.get_line(load.own_key(number, client), stale)
    return load.Lines(lambda: line)


class System:
    """A cluster that runs until the ExitStack passed to its constructor is closed."""

    name = ""
    kinds: tuple[str, ...] = (WRITE, READ, STALE)

    def run(self, kind: str, clients: int, warm_s: float, seconds: float) -> Load:
        """Load the leader with one of `kinds`. Reads need an earlier write run with as many clients."""
        raise NotImplementedError


class Raftctl(System):
    def __init__(self, stack: contextlib.ExitStack, directory: str, checkout: str, *, secret: bool) -> None:
        self.name = checkout or "raftctl"
        self._cluster = stack.enter_context(DefaultCluster(directory, checkout=checkout, secret=secret))
        self._endpoint = self._cluster.endpoints[self._cluster.start().settle()]

    def run(self, kind: str, clients: int, warm_s: float, seconds: float) -> Load:
        session = {WRITE: load.puts, READ: own_gets, STALE: lambda *who: own_gets(*who, stale=True)}[kind]
        return load.drive(self._endpoint, clients, warm_s, seconds, session)


class Etcd(System):
    def __init__(self, stack: contextlib.ExitStack, directory: str, version: str, *, fetch: bool) -> None:
        """`version` is a key of `downloads.RELEASES`."""
        self.name = version
        program = downloads.etcd(version, fetch=fetch)
        ports = free_ports(6)
        peers = [f"http://127.0.0.1:{port}" for port in ports[:3]]
        listed = ",".join(f"node{number}={peer}" for number, peer in enumerate(peers))
        self.pids: dict[int, int] = {}  # client port → process
        for number, peer in enumerate(peers):
            client = f"http://127.0.0.1:{ports[3 + number]}"
            self.pids[ports[3 + number]] = spawn(
                stack,
                [
                    program,
                    "--name",
                    f"node{number}",
                    "--data-dir",
                    os.path.join(directory, f"{version}-{number}"),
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
                ],
            ).pid
        self.ports = ports[3:]
        self.leading_port = wait_for(self._leader, "all etcd nodes agree on a leader")

    def _leader(self) -> int | None:
        """Return the client port of the leader once all agree on it."""
        known = [etcd_status(port) for port in self.ports]
        leaders = {status.get("leader") for status in known}
        if len(leaders) != 1 or leaders & {None, "0"}:
            return None
        return next(
            (
                port
                for port, status in zip(self.ports, known)
                if status["header"]["member_id"] == status["leader"]
            ),
            None,
        )

    def run(self, kind: str, clients: int, warm_s: float, seconds: float) -> Load:
        session = {
            WRITE: grpc_client.puts,
            READ: grpc_client.gets,
            STALE: lambda *who: grpc_client.gets(*who, stale=True),
        }[kind]
        return load.drive(self.leading_port, clients, warm_s, seconds, session)


def etcd_status(port: int) -> dict[str, Any]:
    """Return the member's status, or {} if it does not respond."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v3/maintenance/status", data=b"{}")
    try:
        with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT_S) as reply:
            return json.load(reply)
    except (urllib.error.URLError, ConnectionError):
        return {}


class PySyncObj(System):
    name = "pysyncobj"
    kinds = (WRITE, READ)

    def __init__(self, stack: contextlib.ExitStack, directory: str, *, fetch: bool) -> None:
        python = downloads.pysyncobj(fetch=fetch)
        script = os.path.join(os.path.dirname(os.path.abspath(__file__)), "pysyncobj_node.py")
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        nodes = {}
        for number, address in enumerate(addresses):
            own = os.path.join(directory, f"pysyncobj{number}")
            os.makedirs(own)
            others = [other for other in addresses if other != address]
            nodes[address] = spawn(
                stack,
                [python, script, own, address, *others],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )

        def leader() -> subprocess.Popen[str] | None:
            known = {submit(node, action="leader") for node in nodes.values()}
            return nodes.get(known.pop()) if len(known) == 1 else None

        self._node = wait_for(leader, "all PySyncObj nodes agree on a leader")

    def run(self, kind: str, clients: int, warm_s: float, seconds: float) -> Load:
        found = submit(self._node, action="load", kind=kind, clients=clients, warm_s=warm_s, seconds=seconds)
        return Load(
            len(found["latencies"]) / seconds,
            found["latencies"],
            found["refused"],
            len(found["latencies"]) + found["refused"],
        )


def submit(node: subprocess.Popen[str], **request: Any) -> Any:
    assert node.stdin and node.stdout
    node.stdin.write(json.dumps(request) + "\n")
    node.stdin.flush()
    return json.loads(node.stdout.readline())


def spawn(stack: contextlib.ExitStack, command: list[str], **more: Any) -> subprocess.Popen[Any]:
    """Start a process that is killed and reaped when `stack` is closed.

    It gets its own session, like raftctl's supervisors, because the kernel may schedule by session
    (autogroup).
    """
    streams: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    process = subprocess.Popen(command, start_new_session=True, **{**streams, **more})

    def end() -> None:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()

    stack.callback(end)
    return process
