"""Probing other hosts while the local node is stopped."""

import socket

import pytest
from support.fakes.peer_sockets import OTHER, SECRET, EventLog, hello

from raftctl.net.handshake import LockedSeenPeers
from raftctl.net.listener import PeerServer
from raftctl.net.probe import probe
from raftctl.raft.messages import Position
from raftctl.util.addresses import parse

OWN = parse("tcp://h1:8089")
LAST = Position(4, 100)


@pytest.fixture
def node():
    """A running member's address, its records of peers, and its log of accepted connections."""
    seen_peers = LockedSeenPeers()
    accepted = EventLog()
    own = hello("h2", term=4, last=LAST)
    server = PeerServer(
        "127.0.0.1",
        0,
        lambda expected, generation: own,
        (SECRET,),
        seen_peers,
        EventLog(),
        silence_ns=10**10,
        accepted=accepted,
    )
    server.start()
    yield parse(f"tcp://127.0.0.1:{server.port}"), seen_peers, accepted
    server.close(5)


def test_running_node_reports_its_cluster_and_last_entry(node):
    address, _, _ = node
    found = probe([address], OWN, (SECRET,), 10)[str(address)]
    assert (found.hello.cluster_id, found.hello.instance, found.hello.last) == ("c", "i-h2", LAST)
    assert found.is_up and not found.problem


def test_p7_probe_is_not_recorded_as_a_member(node):
    address, seen_peers, accepted = node
    for _ in range(2):
        probe([address], OWN, (SECRET,), 10)
    assert accepted.all == [] and not seen_peers._seen


def test_p8_node_without_the_secret_is_not_trusted(node):
    address, _, _ = node
    found = probe([address], OWN, (OTHER,), 10)[str(address)]
    assert found.hello is None and found.is_up and "secret" in found.problem


def test_hung_node_is_distinguished_from_a_closed_port():
    with socket.socket() as hung, socket.socket() as closed:
        for item in (hung, closed):
            item.bind(("127.0.0.1", 0))
        hung.listen()
        addresses = [parse(f"tcp://127.0.0.1:{item.getsockname()[1]}") for item in (hung, closed)]
        found = [probe(addresses, OWN, (SECRET,), 0.3)[str(address)] for address in addresses]
    assert [(item.hello, item.is_up, item.problem) for item in found] == [
        (None, True, "timed out"),
        (None, False, "connection refused"),
    ]
