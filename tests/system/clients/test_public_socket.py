"""Nothing that is sent to the public socket harms the node, its privileged clients or `after-stop` (P8.7)."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import sys

import pytest
from support.fakes.rpc_server import exchange, unix
from support.live.cluster import Cluster, has_exited, wait_for
from support.paths import TOP

STATE = b'{"action":"state"}\n'
# Runs raftctl as on a kernel before 6.16, which cannot refuse descriptors.
OLD_KERNEL = f"""
import sys
sys.path.insert(0, {str(TOP)!r})
from raftctl.net import sockets
from raftctl.util import installation
sockets._SO_PASSRIGHTS = 9999
installation.child_program = lambda: [sys.executable, __file__]
from raftctl.cli.main import main
sys.exit(main())
"""


@pytest.fixture
def host(tmp_path):
    script = tmp_path / "old_kernel.py"
    script.write_text(OLD_KERNEL)
    with Cluster(tmp_path, 1) as cluster:
        cluster.hosts[0].program = [sys.executable, str(script)]
        cluster.hosts[0].start()
        wait_for(lambda: cluster.hosts[0].request("bootstrap"), "the daemon responds")
        yield cluster.leader()


@pytest.fixture
def stack():
    with contextlib.ExitStack() as created:
        yield created


def connect(stack, host, name="command.public.sock"):
    return stack.enter_context(unix(os.path.join(host.directory, "data", name)))


def send_lingering_socket(stack, client):
    """Pass a TCP socket with unsent data and SO_LINGER. Its last close blocks until `stack` is closed."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    with socket.create_connection(server.getsockname()) as slow:
        slow.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                slow.send(bytes(65536))
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 600))
        socket.send_fds(client, [STATE], [slow.fileno()])


def attack(stack, host):
    """Block a thread of the node, and leave another such descriptor unread behind the first."""
    client = connect(stack, host)
    assert exchange(client, {"action": "state"})[0]["ok"]
    pid = host.node_pid
    os.kill(pid, signal.SIGSTOP)  # so that the node holds the last reference
    wait_for(lambda: is_stopped(pid), "the node is stopped")
    send_lingering_socket(stack, client)
    send_lingering_socket(stack, client)
    os.kill(pid, signal.SIGCONT)
    return pid


def is_stopped(pid):
    states = set()
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{thread}/stat", encoding="ascii") as file:
            states.add(file.read().rpartition(")")[2].split()[0])
    return states == {"T"}


def test_p8_lingering_descriptor_delays_neither_privileged_requests_nor_shutdown(host, stack):
    attack(stack, host)
    requests = [{"action": "put", "key": "k", "value": str(number)} for number in range(20)]
    assert all(reply["ok"] for reply in exchange(connect(stack, host, "command.sock"), *requests))
    assert host.stop() == 0
    assert "killing the node" not in host.log_text()


def test_p8_lingering_descriptor_does_not_block_after_stop(host, stack):
    pid = attack(stack, host)
    host.supervisor.kill()
    host.supervisor.wait()
    host.supervisor = None
    wait_for(lambda: has_exited(pid), "after-stop has finished")
