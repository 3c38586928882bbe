"""The supervisor sends RELEASE (P4) to all peers in parallel, using the real handshake."""

from __future__ import annotations

import socket

import pytest
from support.fakes.release_peer import Peer
from support.keys import KEY_A, KEY_B
from support.live.cluster import NEVER_S, WAIT_TIMEOUT_S

from raftctl.cluster import hello
from raftctl.cluster.hello import SUPERVISOR, VERSION, Hello
from raftctl.ipc import PeerEndpoint
from raftctl.raft.messages import Release
from raftctl.raft.wire_format import encode_message
from raftctl.supervisor import peer_notify
from raftctl.supervisor.peer_notify import Delivery, usable_endpoints
from raftctl.util.errors import ProtocolError
from raftctl.util.event_loop import Loop

SECOND = 1_000_000_000
RELEASE = Release("n1", 3, 7)
OWN = Hello(VERSION, SUPERVISOR, "c" * 32, "tcp://h1:8089", "", "n1", 3, "", 7)
SECRET = (KEY_A,)


@pytest.fixture
def loop(monkeypatch):
    # The deadline completes any delivery, so it has to outlast the test.
    monkeypatch.setattr(peer_notify, "DEADLINE_NS", NEVER_S * SECOND)
    loop = Loop()
    loop.after(int(WAIT_TIMEOUT_S * SECOND), lambda: pytest.fail("the delivery did not complete"))
    yield loop
    loop.close()


def deliver(loop, endpoints, secrets=()):
    results = []
    Delivery(loop, OWN, secrets, hello.RAFT, encode_message(RELEASE), tuple(endpoints), results.append)
    assert results == []
    loop.run(until=lambda: results)
    assert loop._selector.get_map().keys() == {loop._wake_in.fileno()}
    return results[0]


@pytest.mark.parametrize("secrets", [(), SECRET], ids=["bare", "secret"])
def test_p4_every_peer_receives_release_from_the_supervisor_role(loop, secrets):
    peers = [Peer("tcp://h2:8089", secrets), Peer("tcp://h3:8089", secrets)]
    results = deliver(loop, [peer.endpoint() for peer in peers], secrets)
    assert results == {"tcp://h2:8089": "", "tcp://h3:8089": ""}
    for peer in peers:
        peer.join()
        assert peer.frames == [(hello.RAFT, RELEASE)]
        assert (peer.hellos[0].role, peer.hellos[0].instance, peer.hellos[0].expected_address) == (
            SUPERVISOR,
            "n1",
            peer.address,
        )


def test_delivery_without_peers_completes_immediately(loop):
    assert deliver(loop, []) == {}


def test_dead_or_unresponsive_peer_does_not_affect_the_others(loop, monkeypatch):
    monkeypatch.setattr(peer_notify, "DEADLINE_NS", SECOND // 2)
    with socket.create_server(("127.0.0.1", 0)) as hung, socket.create_server(("127.0.0.1", 0)) as closed:
        dead = closed.getsockname()[1]
        closed.close()
        peer = Peer("tcp://h2:8089")
        results = deliver(
            loop,
            [
                PeerEndpoint("tcp://h3:8089", ("127.0.0.1",), hung.getsockname()[1]),
                PeerEndpoint("tcp://h4:8089", ("127.0.0.1",), dead),
                PeerEndpoint("tcp://h5:8089", (), 8089),
                peer.endpoint(),
            ],
        )
    assert results == {
        "tcp://h2:8089": "",
        "tcp://h3:8089": "timed out",
        "tcp://h4:8089": "Connection refused",
        "tcp://h5:8089": "has no known IP address",
    }
    assert peer.join().frames == [(hello.RAFT, RELEASE)]


def test_unsupported_address_family_is_reported(loop, monkeypatch):
    monkeypatch.setattr(peer_notify, "socket_addresses", lambda ips, port: [(99, (*ips, port))])
    results = deliver(loop, [PeerEndpoint("tcp://h2:8089", ("::1",), 8089)])
    assert results == {"tcp://h2:8089": "Address family not supported by protocol"}


def test_one_reachable_ip_per_peer_is_enough(loop):
    peer = Peer("tcp://h2:8089")
    assert deliver(loop, [peer.endpoint("127.0.0.2", "127.0.0.1")]) == {"tcp://h2:8089": ""}
    assert peer.join().frames == [(hello.RAFT, RELEASE)]


def test_a_silent_network_does_not_delay_the_end_of_a_delivery(loop):
    peer = Peer("tcp://h2:8089")
    endpoint = peer.endpoint("127.0.0.2", "127.0.0.1")
    with socket.create_server(("127.0.0.2", endpoint.port)):
        assert deliver(loop, [endpoint]) == {"tcp://h2:8089": ""}
    assert peer.join().frames == [(hello.RAFT, RELEASE)]


@pytest.mark.parametrize("secrets", [(KEY_B,), (KEY_B, KEY_A), ()])
def test_p8_peer_with_a_different_secret_receives_nothing(loop, secrets):
    peer = Peer("tcp://h2:8089", secrets)
    results = deliver(loop, [peer.endpoint()], SECRET)
    assert "secret" in results["tcp://h2:8089"]
    assert peer.join().frames == [] and peer.problems


def test_peer_with_a_different_address_receives_nothing(loop):
    peer = Peer("tcp://h9:8089")
    results = deliver(loop, [peer.endpoint()._replace(address="tcp://h2:8089")])
    assert "tcp://h9:8089" in results["tcp://h2:8089"]
    assert peer.join().frames == []


def test_host_names_are_removed_from_endpoints():
    given = PeerEndpoint("tcp://h2:8089", ("10.0.0.2", "::1", "h2", "fe80::1%eth0"), 8089)
    assert usable_endpoints([given]) == (given._replace(ips=("10.0.0.2", "::1")),)


@pytest.mark.parametrize("endpoint", [PeerEndpoint("h2", (), 1), PeerEndpoint("tcp://h2:1", (), 0)])
def test_a_malformed_endpoint_is_a_protocol_error(endpoint):
    with pytest.raises(ProtocolError):
        usable_endpoints([endpoint])
