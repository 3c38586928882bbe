"""Abandoned requests, names with several addresses, and peers with different settings."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from support.fakes.peer_sockets import (
    DEADLINE_S,
    LONG_NS,
    LONG_S,
    EventLog,
    admit,
    connect,
    hello,
    shake,
    wait_until,
)
from support.fakes.rpc_server import BlockingNode, exchange, serving
from support.in_memory.nodes import bootstrapped
from support.in_memory.status_cluster import StatusProbe, roles

from raftctl import actions
from raftctl.client import CommandClient, transport
from raftctl.net import dialer, dialing, sockets
from raftctl.net.endpoints import candidates
from raftctl.net.handshake import Handshake
from raftctl.net.listener import PeerServer
from raftctl.net.protocol import CommandError
from raftctl.util.addresses import parse
from raftctl.util.errors import TimedOut, Unreachable


def test_p8_timed_out_status_request_leaves_no_work_for_the_node():
    """Otherwise an unauthenticated client could queue unlimited work with "timeoutMs": 1."""
    posted = []
    replica = SimpleNamespace(call=lambda now, function: calls.append(function))
    calls = []
    seen = StatusProbe(roles(bootstrapped()[0])[0])
    seen.handle.inbox = SimpleNamespace(post=posted.append)
    with pytest.raises(TimedOut):
        seen.handle.ping_loop(0)
    posted[0].run(replica, None)
    assert not calls


def test_node_notices_that_a_tcp_client_gave_up():
    """Otherwise `join` would continue after the operator pressed Ctrl-C."""
    with serving(node=BlockingNode()) as listener:
        client = CommandClient([("tcp", "127.0.0.1", listener.port)], timeout_s=0.2)
        with client, pytest.raises(Unreachable):
            client.request({"action": "wait"})
        wait_until(lambda: not len(listener._listeners[0].connections))


def test_client_reports_a_busy_node():
    with serving(cap=1) as listener, connect(listener.port) as old:
        assert exchange(old, {"action": "state"})[0]["ok"]
        client = CommandClient([("tcp", "127.0.0.1", listener.port)])
        with client, pytest.raises(CommandError) as caught:
            client.call(actions.STATE, actions.Empty())
    assert caught.value.code == "busy"


def test_address_can_be_added_before_the_peer_server_starts(monkeypatch):
    """The resolver thread starts before `PeerServer.start` is called."""
    address = {"h1": "127.0.0.2"}
    for module in ("listener", "sockets"):
        monkeypatch.setattr(f"raftctl.net.{module}.peer_listen_host", lambda host, **_: (host, ""))
    monkeypatch.setattr(
        sockets.socket,
        "getaddrinfo",
        lambda host, port, *_, **__: [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address.get(host, host), port))
        ],
    )
    server = PeerServer("h1", 0, lambda *_: hello("h2"), (), admit, EventLog(), silence_ns=LONG_NS)
    try:
        address["h1"] = "127.0.0.3"
        server.listen_at_new_addresses()
        server.start()
        # The kernel completes a connection even if nothing accepts it, so require a handshake.
        with connect(server.port, "127.0.0.3") as sock:
            established = shake(sock, Handshake(True, hello("h3"), (), admit))
        assert established.theirs.address == hello("h2").address
    finally:
        server.close(DEADLINE_S)


def test_client_timeout_covers_all_addresses_of_a_name(monkeypatch):
    ips = [f"127.0.0.{number}" for number in (2, 3, 4)]
    timeouts_s = []

    def hang(sockaddr, timeout):
        timeouts_s.append(timeout)
        time.sleep(timeout)
        raise socket.timeout

    monkeypatch.setattr(socket, "create_connection", hang)
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, *_, **__: [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, 8089)) for ip in ips if host in ("h", ip)
        ],
    )
    with CommandClient([("tcp", "h", 8089)], timeout_s=0.5) as client, pytest.raises(Unreachable):
        client.request({"action": "state"})
    assert 0 < sum(timeouts_s) < 0.6


def test_client_keeps_the_interface_of_a_link_local_address(monkeypatch):
    dialed = []
    monkeypatch.setattr(socket, "create_connection", lambda sockaddr, timeout: dialed.append(sockaddr))
    transport._dial("fe80::1%1", 8089, time.monotonic() + DEADLINE_S)
    assert dialed == [("fe80::1%1", 8089)]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ipv6_listener_on_the_same_port_does_not_block_ipv4_clients():
    """Any user can bind [::]:PORT next to a node on 127.0.0.1:PORT."""
    code = (
        "import os, socket, sys; os.setgid(65534); os.setuid(65534); s = socket.socket(socket.AF_INET6)\n"
        "s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1); s.bind(('::', int(sys.argv[1])))\n"
        "s.listen(); print('up', flush=True); sys.stdin.read()"
    )
    with serving() as listener:
        other = subprocess.Popen(
            [sys.executable, "-S", "-c", code, str(listener.port)],
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert other.stdout.readline() == b"up\n"
            endpoint = ("tcp", "127.0.0.1", listener.port)
            with CommandClient([endpoint], is_trusted_uid=lambda uid: uid == 0) as client:
                assert client.request({"action": "state"})["ok"]
        finally:
            other.communicate()


def test_host_without_ipv6_tries_the_next_address(monkeypatch):
    class NoIpv6(socket.socket):
        def __init__(self, family=-1, *args, **kwargs):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, *args, **kwargs)

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda *_, **__: [
                (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", port, 0, 0)),
                (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)),
            ],
        )
        monkeypatch.setattr(dialing.socket, "socket", NoIpv6)
        dialing.connect(candidates(parse(f"tcp://h:{port}")), 10**9, dialing.Waker(), None).close()


def test_peer_with_shorter_timeouts_stays_connected():
    """This node's `election max` is 50 times the peer's, as during a rolling configuration change."""
    quick = hello("h2", election_min_ns=100_000_000)
    pings = []
    server = PeerServer(
        "127.0.0.1", 0, lambda *_: quick, (), admit, EventLog(), silence_ns=200_000_000, pinged=pings.append
    )
    server.start()
    events = EventLog()
    outbound = dialer.Dialer(
        lambda expected, generation: hello("h1", expected_address=expected),
        (),
        admit,
        events,
        silence_ns=10_000_000_000,
    )
    try:
        outbound.set_targets([parse(f"tcp://127.0.0.1:{server.port}")])
        events.wait_kind(dialer.ConnectionUp)
        wait_until(lambda: len(pings) >= 5)
        assert not [event for event in events.all if isinstance(event, dialer.ConnectionDown)]
    finally:
        outbound.close(DEADLINE_S)
        server.close(DEADLINE_S)


def test_dispatcher_drops_request_of_client_that_left_during_a_freeze(tmp_path):
    """The dispatcher reads the second request, so the check in the connection's thread does not apply."""
    path = str(tmp_path / "s")
    with serving(tcp=None, unix=path) as listener, socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        exchange(client, {"action": "put", "value": ""})
        wait_until(lambda: listener.dispatcher._parked)
        poll = listener.dispatcher._poller
        frozen = FrozenPoller(poll)
        listener.dispatcher._poller = frozen
        listener.dispatcher._interrupt_poll()  # make it switch to the new poller
        wait_until(lambda: frozen.is_reached)
        client.sendall(b'{"action": "put", "value": "late"}\n')
        client.close()
        frozen.resume()
        wait_until(lambda: not len(listener._listeners[-1].connections))
        assert [action for action, _ in listener.node.received] == ["put"]


class FrozenPoller:
    """A poller that blocks until `resume` is called."""

    def __init__(self, poller):
        self._poller = poller
        self._release = threading.Event()
        self.is_reached = False

    def poll(self, timeout_s):
        self.is_reached = True
        self._release.wait(DEADLINE_S)
        return self._poller.poll(timeout_s)

    def resume(self):
        self._release.set()

    def __getattr__(self, name):
        return getattr(self._poller, name)


def test_restarted_peer_is_reached_at_once_despite_a_dead_address(monkeypatch):
    """One of its addresses drops packets, like a downed interface or firewalled IPv6."""

    def serve(port=0):
        server = PeerServer(
            "127.0.0.1", port, lambda *_: hello("h2"), (), admit, EventLog(), silence_ns=LONG_NS
        )
        server.start()
        return server

    monkeypatch.setattr(dialing, "CONNECT_S", LONG_S)
    server = serve()
    events = EventLog()
    address = parse(f"tcp://h2:{server.port}")
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, port, *_, **__: [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port))
            for ip in (("127.0.0.9", "127.0.0.1") if host == "h2" else (host,))
        ],
    )
    dials = threading.Event()
    connect_one = dialing._connect_one
    monkeypatch.setattr(
        dialing,
        "_connect_one",
        lambda sock, sockaddr, waker: (
            sockaddr[0] == "127.0.0.9" and dials.set(),
            connect_one(sock, sockaddr, waker),
        ),
    )
    cached = [(socket.AF_INET, (ip, address.port)) for ip in ("127.0.0.1", "127.0.0.9")]
    outbound = dialer.Dialer(
        lambda expected, generation: hello("h1", expected_address=expected),
        (),
        admit,
        events,
        silence_ns=LONG_NS,
        cached_addresses=lambda _: cached,
    )
    with contextlib.ExitStack() as stack:
        fill_backlog(stack, "127.0.0.9", address.port)
        stack.callback(lambda: server.close(DEADLINE_S))
        stack.callback(lambda: outbound.close(DEADLINE_S))
        outbound.set_targets([address])
        events.wait_kind(dialer.ConnectionUp)
        server.close(DEADLINE_S)
        events.wait_kind(dialer.ConnectionDown)
        assert dials.wait(DEADLINE_S)
        server = serve(address.port)
        outbound.redial(address)  # as when the peer dials this node
        events.wait_kind(dialer.ConnectionUp, 2)


def fill_backlog(stack, ip, port):
    """Fill a listener's backlog so that it drops further connections. Return its port."""
    server = stack.enter_context(socket.socket())
    server.bind((ip, port))
    server.listen(0)
    for _ in range(3):
        pending = stack.enter_context(socket.socket())
        pending.setblocking(False)
        pending.connect_ex((ip, server.getsockname()[1]))
    return server.getsockname()[1]
