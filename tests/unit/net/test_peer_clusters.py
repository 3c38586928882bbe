"""On a connection opened before its dialer had a cluster, only our own cluster's messages count (P7)."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import World

from raftctl.cluster.hello import CLUSTER_ID, RAFT, SUPERVISOR, WELCOME
from raftctl.cluster.peers.admission import MAX_ANNOUNCEMENTS, PeerClusters, SeenPeers
from raftctl.cluster.peers.registry import Peers
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.messages import ORIGIN, Append
from raftctl.raft.wire_format import encode_message
from raftctl.util.errors import ProtocolError

APPEND = encode_message(Append(4, 1, 500_000_000, 1, ORIGIN, 0, ()))


@pytest.fixture
def welcomed():
    """Return `deliver` for an empty node of cluster c9, and a leader's hello that names no cluster."""
    world = World()
    world.add(1)
    world.run(4000)
    node = world.add(2, (), join=3)
    hello = node.hello()._replace(address="tcp://h:3", instance="i-leader", generation=7)
    assert (hello.cluster_id, hello.fresh) == ("", True)

    def deliver(kind, body, hello=hello):
        node.replica.receive(world.instant, hello, kind, body)
        return node.replica.core.view().leader

    deliver(WELCOME, b"c9")
    assert node.replica.cluster_id == "c9"
    return deliver, hello


def test_p7_raft_is_accepted_after_the_peer_announces_our_cluster(welcomed):
    deliver, _ = welcomed
    assert deliver(RAFT, APPEND) is None
    assert deliver(CLUSTER_ID, b"c9") is None
    assert deliver(RAFT, APPEND) == "i-leader"


def test_p7_raft_from_another_cluster_is_ignored(welcomed):
    deliver, _ = welcomed
    deliver(CLUSTER_ID, b"c8")
    assert deliver(RAFT, APPEND) is None


def test_p7_announcement_applies_only_to_its_connection(welcomed):
    deliver, hello = welcomed
    deliver(CLUSTER_ID, b"c9")
    for other in (hello._replace(generation=8), hello._replace(incarnation=hello.incarnation + 1)):
        assert deliver(RAFT, APPEND, other) is None


def test_cluster_id_in_the_hello_overrides_announcements(welcomed):
    deliver, hello = welcomed
    deliver(CLUSTER_ID, b"c9", hello._replace(cluster_id="c8"))
    assert deliver(RAFT, APPEND, hello._replace(cluster_id="c8")) is None
    assert deliver(RAFT, APPEND, hello._replace(cluster_id="c9")) == "i-leader"


def test_announcements_over_the_limit_close_the_connection(welcomed):
    deliver, hello = welcomed
    for number in range(MAX_ANNOUNCEMENTS):
        deliver(CLUSTER_ID, b"c9", hello._replace(instance=f"i-{number}"))
    deliver(CLUSTER_ID, b"c9", hello._replace(instance="i-0", generation=8))
    with pytest.raises(ProtocolError, match=r"more than 64 peers"):
        deliver(CLUSTER_ID, b"c9")


def test_supervisor_is_recognized_by_its_node_instance(welcomed):
    _, hello = welcomed
    supervisor = hello._replace(role=SUPERVISOR, start_id="")
    clusters = PeerClusters()
    assert not clusters.is_ours(supervisor, "c9")
    clusters.set_members(Configuration("c9", (Member("i-leader", "tcp://h:1", True),)))
    assert clusters.is_ours(supervisor, "c9")


class FakePorts:
    def __init__(self):
        self.frames = []

    def send(self, address, kind, body, urgent):
        self.frames.append((str(address), kind, body, urgent))


@pytest.mark.parametrize("cluster_id, expected", [("", [("tcp://h:2", CLUSTER_ID, b"c9", True)]), ("c9", [])])
def test_cluster_is_announced_only_if_earlier_hellos_lacked_it(cluster_id, expected):
    ports = FakePorts()
    machine = World().add(1).replica
    peers = Peers(machine.identity, cluster_id, machine.core, ports, SeenPeers(), 1)
    peers.announce_cluster(cluster_id, "tcp://h:2")
    assert ports.frames == []
    peers.announce_cluster("c9", "tcp://h:2")
    assert ports.frames == expected


def test_joining_node_accepts_any_first_term_but_no_later_jump(welcomed):
    deliver, hello = welcomed
    hello = hello._replace(cluster_id="c9")

    def append(term):
        return encode_message(Append(term, 1, 500_000_000, 1, ORIGIN, 0, ()))

    assert deliver(RAFT, append(2**40), hello) == "i-leader"
    other = hello._replace(instance="i-other")
    assert deliver(RAFT, append(2**40 + 2**32), other) == "i-other"
    with pytest.raises(ProtocolError, match="Append in term .* too large to be caused by elections"):
        deliver(RAFT, append(2**40 + 2**33 + 1), hello)
