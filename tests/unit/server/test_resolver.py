"""Peer names are resolved periodically, and the last address is kept if a name stops resolving."""

from __future__ import annotations

import queue
import socket
import threading
import time

import pytest

from raftctl.server import resolver
from raftctl.server.resolver import PeerAddresses
from raftctl.util.addresses import parse

TIMEOUT_S = 20


class FakeDns:
    """A fake resolver for the `known` names. Each lookup blocks until `gate` is released."""

    def __init__(self, monkeypatch):
        self.known = {}
        self.queries = queue.Queue()
        self.gate = threading.Semaphore(0)
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host, port, **_):
        self.queries.put(host)
        assert self.gate.acquire(timeout=TIMEOUT_S)
        if host not in self.known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.known[host], port))]


@pytest.fixture
def resolving(monkeypatch, tmp_path):
    """Yield the fake resolver, the `PeerAddresses`, and a queue of the IPs sent to the supervisor."""
    monkeypatch.setattr(resolver, "REFRESH_S", 0.01)
    names = FakeDns(monkeypatch)
    reported = queue.Queue()
    addresses = PeerAddresses(
        lambda message: reported.put([[*one.ips] for one in message.endpoints]), "tcp://h1:1", str(tmp_path)
    )
    yield names, addresses, reported
    addresses.close()
    names.gate.release(1000)


def test_p4_name_is_retried_after_boot_and_followed_when_it_changes(resolving):
    names, addresses, reported = resolving
    names.gate.release(1000)
    addresses.set_members(["tcp://h1:1", "tcp://h2:1"])
    assert reported.get(timeout=TIMEOUT_S) == []
    for ip in ("192.0.2.1", "192.0.2.7"):
        names.known["h2"] = ip
        assert reported.get(timeout=TIMEOUT_S) == [[ip]]
    names.known.clear()  # DNS is down, so the last address is kept
    while names.queries.qsize():
        names.queries.get()
    for _ in range(3):
        names.queries.get(timeout=TIMEOUT_S)
    assert reported.empty()


def test_p4_peer_addresses_survive_a_restart(resolving, tmp_path):
    """Otherwise a node that starts while DNS is down could not notify its peers when it exits."""
    names, addresses, reported = resolving
    names.gate.release(1000)
    names.known["h2"] = "192.0.2.1"
    addresses.set_members(["tcp://h2:1"])
    assert reported.get(timeout=TIMEOUT_S) == [["192.0.2.1"]]
    deadline = time.monotonic() + TIMEOUT_S
    while not (tmp_path / "peers").exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    names.known.clear()
    again = PeerAddresses(
        lambda message: reported.put([[*one.ips] for one in message.endpoints]), "tcp://h1:1", str(tmp_path)
    )
    assert again.cached_addresses(parse("tcp://h2:1")) == [(socket.AF_INET, ("192.0.2.1", 1))]
    again.set_members(["tcp://h2:1"])
    assert reported.get(timeout=TIMEOUT_S) == [["192.0.2.1"]]
    again.close()


def test_dialer_gets_cached_addresses_and_triggers_a_refresh(resolving, monkeypatch):
    monkeypatch.setattr(resolver, "REFRESH_S", 10 * TIMEOUT_S)
    names, addresses, _ = resolving
    peer = parse("tcp://h2:1")

    def look_up(*, ip=None):
        """Wait for the next lookup and complete it; return what was cached before."""
        names.queries.get(timeout=TIMEOUT_S)
        before = addresses.cached_addresses(peer)
        names.known = {"h2": ip} if ip else {}
        names.gate.release()
        return before

    addresses.set_members(["tcp://h2:1"])
    assert look_up(ip="192.0.2.1") == []
    assert look_up(ip="192.0.2.7") == [(socket.AF_INET, ("192.0.2.1", 1))]
    assert look_up() == [(socket.AF_INET, ("192.0.2.7", 1))]
    assert look_up() == [], "the name is now unknown, and the dial must report that"


def test_address_of_a_former_member_is_forgotten(resolving):
    names, addresses, reported = resolving
    names.gate.release(1000)
    names.known["h2"] = "192.0.2.1"
    addresses.set_members(["tcp://h1:1", "tcp://h2:1"])
    assert reported.get(timeout=TIMEOUT_S) == [["192.0.2.1"]]
    addresses.set_members(["tcp://h1:1"])
    assert reported.get(timeout=TIMEOUT_S) == []
    assert addresses.cached_addresses(parse("tcp://h2:1")) == []


def test_write_failure_is_logged_once(resolving, tmp_path, caplog):
    names, addresses, _ = resolving
    (tmp_path / "peers.new").mkdir()
    names.gate.release(1000)
    names.known["h2"] = "192.0.2.1"
    addresses.set_members(["tcp://h2:1"])
    for _ in range(4):
        names.queries.get(timeout=TIMEOUT_S)
    (message,) = caplog.messages
    assert f"cannot write {tmp_path}/peers" in message


def test_own_name_is_resolved_periodically(tmp_path, monkeypatch):
    monkeypatch.setattr(resolver, "REFRESH_S", 0.01)
    resolved = threading.Semaphore(0)
    addresses = PeerAddresses(lambda message: None, "tcp://h1:1", str(tmp_path), resolved.release)
    addresses.set_members(["tcp://h1:1"])
    assert resolved.acquire(timeout=TIMEOUT_S) and resolved.acquire(timeout=TIMEOUT_S)
    addresses.close()


def test_slow_lookup_does_not_bring_back_former_members(resolving):
    names, addresses, reported = resolving
    names.known.update(h2="192.0.2.2", h3="192.0.2.3")
    addresses.set_members(["tcp://h2:1"])
    names.queries.get(timeout=TIMEOUT_S)
    addresses.set_members(["tcp://h3:1"])
    names.gate.release(1000)
    assert reported.get(timeout=TIMEOUT_S) == [["192.0.2.3"]]
