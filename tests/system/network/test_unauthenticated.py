"""Unauthenticated clients cannot cost a real cluster its leader or its term (P8)."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import time

import pytest
from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, Cluster, free_ports

from raftctl.client import CommandClient
from raftctl.cluster.hello import PEER, RAFT, VERSION, Hello
from raftctl.net.frames import MESSAGE_LIMIT, MORE, PART, PART_SIZE, encode
from raftctl.net.handshake import Handshake, complete
from raftctl.raft.messages import ORIGIN, Append, AppendReply, Position, Vote
from raftctl.raft.wire_format import encode_message

# Above the limit of 256 connections per listener, but two such floods fit into 1024 file descriptors.
MANY = 320
HTTP = (
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 40\r\n\r\n"
    b'{"action":"put","key":"k","value":"v"}\n'
)
PAYLOADS = {
    "garbage": bytes(range(256)) * 16,
    "an HTTP request": HTTP,
    "a huge frame": struct.pack("!I", 0xFFFFFFF0) + b"\x01" + b"x" * 1000,
    "a huge line": b'{"action":"' + b"x" * (2 << 20),
    "deep JSON": b"[" * 100_000 + b"\n",
    "nested JSON in an object": b'{"action":' + b"[" * 100_000 + b"\n",
    "a frame cut short": struct.pack("!I", 100) + b"\x01abc",
    "nothing": b"",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("unauthenticated"), 3) as cluster:
        for host, port in zip(cluster.hosts, free_ports(3)):
            host.settings["command_port"] = port
            host.program = PROGRAM  # a fork would not get the settings for malloc
            host.write_config()
        cluster.start().leader()
        yield cluster


@contextlib.contextmanager
def leader_unaffected(cluster):
    """The block must not cost the cluster its leader or its term."""
    leader = cluster.leader()
    before = leader.request("state")
    yield leader
    after = leader.request("state")
    assert (after["state"], after["term"]) == ("LEADER", before["term"])
    assert leader.request("put", key="still", value="works")["ok"]


def _ports(host):
    return [host.port, host.settings["command_port"]]


@pytest.mark.parametrize("name", PAYLOADS)
def test_p8_malformed_input_changes_nothing(cluster, name):
    with leader_unaffected(cluster) as leader:
        for port in _ports(leader):
            # The node may close the connection at any point.
            with socket.create_connection(("127.0.0.1", port), 10) as sock, contextlib.suppress(OSError):
                sock.sendall(PAYLOADS[name])
                sock.shutdown(socket.SHUT_WR)
                while sock.recv(65536):
                    pass
        # the put in the HTTP request was not executed
        assert leader.request("get", key="k")["error"]["code"] == "not_found"


def handshake(sock, cluster_id, address="tcp://127.0.0.1:1"):
    """Complete the peer handshake as a non-member."""
    hello = Hello(VERSION, PEER, cluster_id, address, "", "outsider", 1, "s1", generation=1)
    complete(sock, Handshake(True, hello, (), lambda *_: None), time.monotonic() + 10)
    sock.settimeout(10)


FRAMES = {
    "AppendReply has term 18446744073709551615": lambda term: AppendReply(2**64 - 1, 0, 0, False, 0, ORIGIN),
    "Vote in term 17179869184": lambda term: Vote(2**34, Position(2**33, 2**33)),
    "Append has election min 4611686018427387904": lambda term: Append(term + 1, 1, 2**62, 1, ORIGIN, 0, ()),
}


@pytest.mark.parametrize("name", FRAMES)
def test_p8_implausible_message_is_logged_and_closes_connection(cluster, name):
    with leader_unaffected(cluster) as leader:
        state = leader.request("state")
        for host in cluster.hosts:
            closed = "closed the connection from 127.0.0.1:1 at 127.0.0.1: "
            with socket.create_connection(("127.0.0.1", host.port), 10) as sock:
                handshake(sock, state["clusterId"])
                sock.sendall(encode(RAFT, encode_message(FRAMES[name](state["term"]))))
                assert sock.recv(1) == b""
            host.wait_for_log(closed + name)


def test_p8_many_stalled_connections_do_not_affect_cluster(cluster):
    def flood(port):
        for _ in range(MANY):
            sock = stack.enter_context(socket.socket())
            sock.settimeout(10)
            with contextlib.suppress(OSError):
                sock.connect(("127.0.0.1", port))
                sock.send(b"{")  # the first byte of a request or of a frame length

    with leader_unaffected(cluster) as leader, contextlib.ExitStack() as stack:
        peer_port, command_port = _ports(leader)
        # Each newcomer gets one attempt, because a retry would succeed once the flood has timed out.
        flood(command_port)
        with CommandClient([("tcp", "127.0.0.1", command_port)], timeout_s=WAIT_TIMEOUT_S) as client:
            state = client.request({"action": "state"})
        assert state["ok"], state
        flood(peer_port)
        with socket.create_connection(("127.0.0.1", peer_port), WAIT_TIMEOUT_S) as peer:
            handshake(peer, state["clusterId"])
        assert cluster.leader() is leader


def test_p8_unfinished_messages_use_bounded_memory(cluster):
    """This cluster has no secret, so any client is accepted as a peer."""
    with leader_unaffected(cluster) as leader, contextlib.ExitStack() as stack:
        before = memory_mb(leader)
        cluster_id = leader.request("state")["clusterId"]
        for number in range(30):
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", leader.port), 10))
            handshake(sock, cluster_id, f"tcp://outsider{number}:1")
            for _ in range(MESSAGE_LIMIT // PART_SIZE - 1):
                sock.sendall(encode(RAFT | PART | MORE, b"x" * PART_SIZE))
        assert memory_mb(leader) - before < 100


def memory_mb(host):
    with open(f"/proc/{host.node_pid}/status", encoding="ascii") as file:
        return int(next(line for line in file if line.startswith("VmHWM")).split()[1]) // 1024


def test_other_users_can_only_query_state(cluster):
    """Pitfall 11.1."""
    leader = cluster.leader()
    if os.geteuid() != 0:
        pytest.skip("only root can become another user")
    program = (
        "import os, socket, sys\n"
        # Only now, because another user may be unable to run this Python.
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "sock = socket.socket(socket.AF_UNIX); sock.connect(sys.argv[1]); os.write(1, b'')\n"
        "for line in sys.argv[2:]:\n"
        "    sock.sendall(line.encode() + b'\\n'); print(sock.makefile().readline().strip())\n"
    )
    path = os.path.join(leader.directory, "data", "command.public.sock")
    for directory in (os.path.dirname(path), leader.directory, os.path.dirname(leader.directory)):
        os.chmod(directory, 0o755)
    parent = os.path.dirname(os.path.dirname(leader.directory))
    os.chmod(parent, 0o755)
    os.chmod(os.path.dirname(parent), 0o755)
    requests = [
        '{"action":"state"}',
        '{"action":"get","key":"still"}',
        '{"action":"put","key":"a","value":"b"}',
        '{"action":"join","address":"tcp://h:1"}',
        '{"action":"bootstrap"}',
    ]
    argv = [sys.executable, "-c", program, path, *requests]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True)
    replies = [json.loads(line) for line in result.stdout.splitlines()]
    assert replies[0]["state"] == "LEADER"
    assert [reply["error"]["code"] for reply in replies[1:]] == ["not_allowed"] * 4
