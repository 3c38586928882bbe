"""Real nodes with clients that leak connections, disconnect or time out, and with a port in use."""

from __future__ import annotations

import contextlib
import os
import signal
import socket

import pytest
from support.live.cluster import (
    NEVER_S,
    WAIT_TIMEOUT_S,
    Cluster,
    free_ports,
    freeze,
    wait_for,
)

from raftctl.client import CommandClient
from raftctl.util.errors import OutcomeUnknown


def socket_path(host):
    return os.path.join(host.directory, "data", "command.sock")


def endpoint_of(host, kind):
    if kind == "unix":
        return ("unix", socket_path(host))
    return ("tcp", "127.0.0.1", host.settings["command_port"])


def test_client_that_leaks_connections_cannot_exhaust_file_descriptors(tmp_path):
    """Without a free descriptor for a new WAL segment, the node would exit with 74 and stay down."""
    with Cluster(tmp_path, 3) as cluster, contextlib.ExitStack() as stack:
        for host, port in zip(cluster.hosts, free_ports(3)):
            host.settings["command_port"] = port
            host.write_config()
            host._inside = ["sh", "-c", 'ulimit -Sn 256; exec "$@"', "sh"]
        victim = cluster.start().leader()
        for _ in range(256):
            sock = stack.enter_context(socket.socket())
            sock.settimeout(2)
            with contextlib.suppress(OSError):
                sock.connect(("127.0.0.1", victim.settings["command_port"]))
                sock.sendall(b'{"action":"get","key":"k"}\n')
                sock.recv(1000)
        other = next(host for host in cluster.hosts if host is not victim)
        for number in range(150):  # 37 MB: two new WAL segments and a snapshot
            other.request("put", key=f"k{number % 20}", value="x" * 250_000)
        assert victim.supervisor.poll() is None, victim.log_text()[-600:]


def test_node_waiting_for_its_port_replies_no_leader(tmp_path):
    """The first request may arrive before the node finds its port in use, and then has to expire."""
    with Cluster(tmp_path, 3) as cluster:
        host = cluster.start().leader()
        host.stop()
        with socket.create_server(("127.0.0.1", host.port)):
            host.start()
            early = wait_for(lambda: host.request("get", key="k", timeoutMs=1000), "the node responds")
            wait_for(lambda: "not_listening" in host.problem_codes(), "the node finds its port in use")
            late = host.request("get", key="k")
        assert early["error"]["code"] == late["error"]["code"] == "no_leader"
        assert "not listening" in late["error"]["message"]


@pytest.mark.parametrize("kind", ["unix", "tcp"])
def test_join_is_canceled_when_its_client_disconnects(tmp_path, monkeypatch, kind):
    def time_out_during_the_join(deadline_s):
        wait_for(lambda: host.request("state")["joining"], "the join has started")
        raise socket.timeout

    with Cluster(tmp_path, 1, command_port=free_ports(1)[0]) as cluster:
        (host,) = cluster.hosts
        del host.settings["clusterNodes"]
        host.write_config()
        cluster.start().leader()
        endpoint = endpoint_of(host, kind)
        join = {"action": "join", "address": "tcp://127.0.0.1:9", "discardData": True}
        with CommandClient([endpoint], timeout_s=WAIT_TIMEOUT_S) as client:
            monkeypatch.setattr(client, "_read_line", time_out_during_the_join)
            with pytest.raises(OutcomeUnknown):
                client.request({**join, "timeoutMs": NEVER_S * 1000})
        wait_for(lambda: host.request("state")["joining"] is None, "the join is canceled")


@pytest.mark.parametrize("kind", ["unix", "tcp"])
def test_request_that_timed_out_on_a_frozen_node_does_not_overwrite_a_newer_write(tmp_path, kind):
    with Cluster(tmp_path, 3) as cluster:
        for host, port in zip(cluster.hosts, free_ports(3)):
            host.settings["command_port"] = port
            host.write_config()
        leader = cluster.start().leader()
        host = next(host for host in cluster.hosts if host is not leader)
        endpoint = endpoint_of(host, kind)
        pid = host.node_pid
        with CommandClient([endpoint], timeout_s=WAIT_TIMEOUT_S) as client:
            assert client.request({"action": "put", "key": "k", "value": "old"})["ok"]
            freeze(pid)
            client.timeout_s = 0.5
            with pytest.raises(OutcomeUnknown):
                client.request({"action": "put", "key": "k", "value": "late"})
        assert leader.request("put", key="k", value="newer")["ok"]
        os.kill(pid, signal.SIGCONT)
        wait_for(lambda: host.request("get", key="k").get("ok"), "the node responds again")
        assert leader.request("get", key="k")["value"] == "newer"


@pytest.mark.unforked
def test_threads_share_one_heap_so_that_freed_memory_is_reused(tmp_path):
    """glibc reserves 64 MiB, aligned to that size, for each further arena; a stack's guard is far smaller."""
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        assert host.request("put", key="k", value="x" * 100_000)["ok"]
        with open(f"/proc/{host.node_pid}/maps") as file:
            reserved = [line.split()[0].split("-") for line in file if " ---p " in line]
        assert max(int(end, 16) - int(start, 16) for start, end in reserved) < 32 << 20
