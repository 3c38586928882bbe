"""A node that a peer refuses twice as outdated stays out of Raft until that peer accepts it (P7)."""

from __future__ import annotations

from support.in_memory.nodes import World

from raftctl.cluster.hello import REFUSED
from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.peers.admission import OwnRefusals, PeerRefusalCode
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.kv.command_format import encode_put
from raftctl.util.addresses import parse

H1 = "tcp://h1:8089"
H2 = "tcp://h2:8089"


def test_p7_single_refusal_is_ignored():
    refusals = OwnRefusals()
    assert refusals.refused(H1) == () and not refusals.by
    refusals.accepted(H1)
    assert refusals.refused(H1) == () and not refusals.by


def test_p7_two_refusals_by_one_peer_exclude_the_node_and_are_logged_once():
    refusals = OwnRefusals()
    refusals.refused(H1)
    assert refusals.refused(H2) == () and not refusals.by, "one refusal from each of two peers"
    (decision,) = refusals.refused(H1)
    assert decision.cause.startswith("h1 ") and refusals.by
    assert refusals.refused(H1) == ()
    refusals.accepted(H2)
    assert refusals.by, "another peer may know less"
    refusals.accepted(H1)
    assert not refusals.by


def test_p7_excluded_leader_is_replaced():
    world = World()
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(500)
    (leader,) = world.leaders()
    peer = next(node for node in world.nodes.values() if node is not leader)
    for _ in range(2):
        leader.replica.disconnected(
            world.instant, parse(peer.address), 0, "refused", PeerRefusalCode.OUTDATED
        )
    leader.tick()
    assert leader.published.refused_by == (peer.address,)
    world.run(3000)
    assert leader not in world.leaders() and len(world.leaders()) == 1


def test_p7_excluded_single_member_neither_leads_nor_accepts_writes():
    world = World()
    node = world.add(1)
    world.run(3000)
    assert node.state == "LEADER"
    outsider = node.hello()._replace(instance="i9", address="tcp://h:9")
    node.replica.receive(world.instant, outsider, REFUSED, b"outdated")
    node.tick()
    assert outsider.address in node.targets, "a refusal counts only on an outgoing connection"
    for _ in range(2):
        node.replica.disconnected(
            world.instant, parse(outsider.address), 0, "refused", PeerRefusalCode.OUTDATED
        )
    node.tick()
    assert node.state == "CANDIDATE"
    assert world.call(node, RequestKind.PROPOSE, encode_put(b"k", b"v")) is None
    node.replica.connected(world.instant, parse(outsider.address), 9, outsider)
    world.run(100)
    assert node.state == "LEADER"


def test_p7_refusals_count_only_while_the_address_is_not_removed():
    refusals = OwnRefusals()
    refusals.set_members((H1, H2))
    for _ in range(2):
        refusals.refused(H1)
        refusals.refused(H2)
    assert refusals.by == (H1, H2)
    refusals.set_members((H2,))
    assert refusals.by == (H2,)
    refusals.accepted(H2)
    assert refusals.refused(H1) == () == refusals.by
    refusals.set_members((H1, H2))
    assert refusals.by == (H1,)


def test_p7_refusals_by_a_host_that_was_never_a_member_count():
    refusals = OwnRefusals()
    refusals.set_members((H2,))
    refusals.refused(H1)
    (decision,) = refusals.refused(H1)
    assert refusals.by == (H1,) and decision.cause.startswith("h1 ")


def test_p7_last_member_admits_others_despite_refusals_by_a_removed_host():
    world = World()
    for port in (1, 2):
        world.add(port, (1, 2))
    world.run(500)
    (leader,) = world.leaders()
    removed = next(node for node in world.nodes.values() if node is not leader)
    leader.replica.submit(
        world.instant, NodeRequest(77, RequestKind.REMOVE, encode_removal(removed.address, forced=False))
    )
    leader.tick()
    world.run(50)
    removed.alive = False
    world.unreachable.add(removed.address)
    for _ in range(2):
        leader.replica.disconnected(
            world.instant, parse(removed.address), 0, "refused", PeerRefusalCode.OUTDATED
        )
        leader.tick()
    new = world.add(3, (), int(leader.address[-1]))
    world.run(20000)
    assert new.state == "FOLLOWER" and leader in world.leaders()
