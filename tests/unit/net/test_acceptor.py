"""Connection limits, eviction and stall detection."""

from __future__ import annotations

import contextlib
import itertools
import socket
import threading

import pytest
from support.fakes.peer_sockets import DEADLINE_S, LONG_S, wait_until

from raftctl.net import acceptor
from raftctl.net.acceptor import OpenConnections, is_closed


def test_new_connection_evicts_only_the_oldest_unauthenticated_one():
    pairs = [socket.socketpair() for _ in range(4)]
    connections = OpenConnections(cap=2)
    first, second, third, fourth = (pair[0] for pair in pairs)
    assert connections.admit(first) and connections.admit(second)
    connections.trust(first, is_authenticated=True)
    assert connections.admit(third)
    assert pairs[1][1].recv(1) == b""
    connections.trust(third, is_authenticated=False)
    connections.remove(second)
    assert not connections.admit(fourth)
    for pair in pairs:
        for sock in pair:
            sock.close()


def test_flooding_host_evicts_its_own_connections(monkeypatch):
    monkeypatch.setattr(acceptor, "MAX_UNAUTHENTICATED", 3)
    connections = OpenConnections(cap=100)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def open_from(host):
            stack.enter_context(socket.create_connection(listener.getsockname(), source_address=(host, 0)))
            sock = stack.enter_context(listener.accept()[0])
            assert connections.admit(sock)
            return sock

        other = open_from("127.0.0.2")
        many = [open_from("127.0.0.1") for _ in range(9)]
        assert [is_closed(sock) for sock in many] == [True] * 7 + [False] * 2
        assert not is_closed(other)


def test_unauthenticated_limit_ignores_trusted_connections(monkeypatch):
    monkeypatch.setattr(acceptor, "MAX_UNAUTHENTICATED", 2)
    connections = OpenConnections(cap=100)
    with contextlib.ExitStack() as stack:
        ends = [stack.enter_context(end) for _ in range(8) for end in socket.socketpair()]
        ours = ends[::2]
        theirs = ends[1::2]
        for sock in ours[:5]:
            assert connections.admit(sock)
            connections.trust(sock, is_authenticated=True)
        assert all(map(connections.admit, ours[5:]))
        assert theirs[5].recv(1) == b"" and len(connections) == 8
        for other in (*theirs[:5], *theirs[6:]):
            with pytest.raises(BlockingIOError):
                other.recv(1, socket.MSG_DONTWAIT)


def test_new_connection_waits_for_evicted_ones_to_close(monkeypatch):
    """Otherwise a burst would be rejected while the evicted threads are still exiting."""
    monkeypatch.setattr(acceptor, "_HEADROOM", 1)
    monkeypatch.setattr(acceptor, "_EVICTION_WAIT_S", LONG_S)
    connections = OpenConnections(cap=1)
    admitted = []
    with contextlib.ExitStack() as stack:
        socks = [sock for _ in range(2) for sock in map(stack.enter_context, socket.socketpair())]
        assert connections.admit(socks[0])
        assert connections.admit(socks[1])  # evicts the first, which is still open
        newcomer = threading.Thread(target=lambda: admitted.append(connections.admit(socks[2])), daemon=True)
        newcomer.start()
        newcomer.join(0.05)
        assert not admitted
        connections.remove(socks[0])
        newcomer.join(DEADLINE_S)
    assert admitted == [True]


def test_client_known_by_credentials_is_never_evicted(monkeypatch):
    """Many other connections can arrive before its thread starts."""
    monkeypatch.setattr(acceptor, "MAX_UNAUTHENTICATED", 1)
    pairs = [socket.socketpair() for _ in range(3)]
    known, first, second = (pair[0] for pair in pairs)
    connections = OpenConnections(is_known=lambda sock: sock is known)
    assert all(map(connections.admit, (known, first, second)))
    assert [is_closed(sock) for sock in (known, first, second)] == [False, True, False]
    for sock in itertools.chain(*pairs):
        sock.close()


@pytest.fixture
def listener(monkeypatch):
    """Yield a listener that is not started yet, and its socket. Two checks in a row detect a stall."""
    monkeypatch.setattr(acceptor, "STALLED_S", 0.0)
    sock = socket.create_server(("127.0.0.1", 0))
    servers = acceptor.Servers([sock], lambda sock, peer: None, lambda sock: None)
    yield servers, sock
    servers.close(DEADLINE_S)


def test_listener_is_stalled_only_while_a_connection_is_waiting(listener, monkeypatch):
    servers, sock = listener
    release = threading.Event()
    monkeypatch.setattr(acceptor.Server, "service_actions", lambda self: release.wait(DEADLINE_S))
    servers.start()
    address = sock.getsockname()
    with socket.create_connection(address, DEADLINE_S) as first:
        assert first.recv(1) == b""
    assert servers.stalled() == servers.stalled() == []
    with socket.create_connection(address, DEADLINE_S) as second:
        wait_until(lambda: servers.stalled() == [f"127.0.0.1:{address[1]}"])
        release.set()
        assert second.recv(1) == b""
    assert servers.stalled() == []


def test_listener_with_dead_thread_is_stalled_until_closed(listener, monkeypatch):
    servers, _ = listener
    monkeypatch.setattr(acceptor.Server, "serve_forever", lambda self, poll_interval: None)
    assert servers.stalled() == servers.stalled() == []
    servers.start()
    wait_until(servers.stalled)
    servers.close(DEADLINE_S)
    assert servers.stalled() == []


def test_listener_with_destroyed_socket_is_stalled(listener):
    servers, sock = listener
    servers.start()
    sock.shutdown(socket.SHUT_RDWR)  # as `ss --kill` does
    wait_until(servers.stalled)
