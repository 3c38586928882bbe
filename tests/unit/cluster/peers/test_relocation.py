"""Members that move to a new address, and copies of their data directories."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.in_memory.nodes import World

from raftctl.cluster.hello import PEER, SUPERVISOR, Hello
from raftctl.cluster.peers.admission import SUPERSEDED, OwnRefusals, PeerRefusal, PeerRefusalCode, SeenPeers
from raftctl.cluster.peers.dial_targets import DialTargets
from raftctl.cluster.peers.relocation import FormerAddress, relocated
from raftctl.raft.configuration import Member, configuration
from raftctl.raft.inputs import FOLLOWER, View
from raftctl.raft.messages import ORIGIN, Position
from raftctl.util.addresses import parse
from raftctl.util.instants import Instant

A, B, C, NEW, OTHER = (f"tcp://h{number}:1" for number in range(1, 6))
NOW = Instant(0, 0)


def known(**addresses):
    return configuration("c", [Member(instance, address, True) for instance, address in addresses.items()])


ALL = known(a=A, b=B, c=C)


def hello(address, instance, role=PEER, expected=""):
    return Hello(1, role, "c", address, expected, instance, 1, f"s {address}")


def bootstrapped():
    world = World()
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(500)
    return world


def former(address, members=ALL, removed=ORIGIN):
    return FormerAddress(
        "a",
        address,
        SimpleNamespace(configuration=members, view=lambda: SimpleNamespace(removed=removed)),
        SeenPeers(),
    )


def test_p7_node_that_reaches_itself_at_its_former_address_remains_a_copy():
    own = former(NEW)
    assert (own.address, own.disconnected(B, 0, PeerRefusalCode.COPY), own.is_copy) == (A, (), False)
    own.disconnected(A, 0, PeerRefusalCode.COPY)
    own.disconnected(A, 0, None)  # the original is restarted
    assert own.is_copy and own.refusal.code is PeerRefusalCode.ORIGINAL_RUNNING


def test_p7_node_has_moved_if_its_former_address_is_unreachable():
    own = former(NEW)
    assert own.refusal.code is PeerRefusalCode.CHECKING_MOVE
    own.disconnected(A, 0, None)
    assert (own.address, own.refusal) == ("", None)


@pytest.mark.parametrize("code, is_copy", [(PeerRefusalCode.COPY, True), (PeerRefusalCode.OUTDATED, False)])
def test_p7_only_the_own_instance_at_the_former_address_proves_a_copy(code, is_copy):
    """Another member may be there by now, and may have just seen this node elsewhere."""
    world = bootstrapped()
    node = world.nodes["tcp://h:1"]
    node.kill()
    node.address = "tcp://h:4"
    node.start()
    assert node.replica.status().moving
    node.replica.disconnected(world.instant, parse("tcp://h:1"), 0, "refused", code)
    assert (node.replica.status().moving is not None) is is_copy


@pytest.mark.parametrize("code, then", [(None, {"tcp://h:2", "tcp://h:3"}), (PeerRefusalCode.COPY, set())])
def test_p7_a_moved_node_first_dials_only_its_old_address(code, then):
    world = bootstrapped()
    node = world.nodes["tcp://h:1"]
    node.kill()
    node.address = "tcp://h:4"
    node.start()
    node.tick()
    assert node.targets == ("tcp://h:1",)
    node.replica.disconnected(world.instant, parse("tcp://h:1"), 0, "refused", code)
    node.tick()
    assert set(node.targets) - {"tcp://h:1"} == then


@pytest.mark.parametrize(
    "own",
    [former(A), former(NEW, known(a=A)), former(NEW, known(b=B, c=C)), former(NEW, removed=Position(1, 9))],
)
def test_no_probe_is_needed_if_no_peer_could_be_misled(own):
    assert (own.address, own.refusal) == ("", None)


@pytest.mark.parametrize(
    "dial_result, code",
    [
        (None, PeerRefusalCode.MOVE_UNVERIFIED),
        ("b", PeerRefusalCode.CONNECTED_ELSEWHERE),
        ("", None),
        ("x", None),
    ],
)
def test_p7_moved_member_is_accepted_once_it_has_left_its_old_address(dial_result, code):
    seen_peers = SeenPeers()
    seen_peers.set_members(ALL)
    if dial_result is not None:
        seen_peers.dialed(B, dial_result)
    refusal = seen_peers.check(hello(A, "a"), hello(NEW, "b"))
    assert (refusal and refusal.code) == code
    assert seen_peers.check(hello(A, "a"), hello(NEW, "b", SUPERVISOR)) is None


def test_p7_copy_is_refused_while_the_original_runs_at_an_unrecorded_address():
    seen_peers = SeenPeers()
    seen_peers.set_members(ALL)
    seen_peers.dialed(B, "")
    seen_peers.dialed(NEW, "b")
    assert seen_peers.check(hello(A, "a"), hello(NEW, "b")) is None
    assert seen_peers.check(hello(A, "a"), hello(OTHER, "b")).code in SUPERSEDED
    assert seen_peers.check(hello(B, "a"), hello(OTHER, "b")).code in SUPERSEDED  # a is at b's old address
    seen_peers.retain_dial_results((B, C))
    later = hello(OTHER, "b")._replace(incarnation=2)
    assert seen_peers.check(hello(A, "a"), later) is None


def test_p7_disconnect_does_not_prove_that_a_member_has_moved():
    world = bootstrapped()
    node, peer = (world.nodes[f"tcp://h:{port}"] for port in (1, 2))

    def code():
        refusal = node.replica.peers.seen_peers.check(node.hello(), peer.hello()._replace(address=NEW))
        return refusal and refusal.code

    assert code() is PeerRefusalCode.CONNECTED_ELSEWHERE
    node.replica.disconnected(world.instant, parse(peer.address), 1, "reset", None)
    assert code() is PeerRefusalCode.MOVE_UNVERIFIED
    node.replica.disconnected(world.instant, parse(peer.address), 0, "connection refused", None)
    assert code() is None


def test_member_at_this_nodes_former_address_needs_no_dial():
    seen_peers = SeenPeers()
    seen_peers.set_members(ALL)
    assert seen_peers.check(hello(B, "a"), hello(A, "b")) is None


def test_p7_possible_copy_refuses_incoming_connections_but_still_dials():
    seen_peers = SeenPeers()
    seen_peers.closed = PeerRefusal(PeerRefusalCode.CHECKING_MOVE)
    assert seen_peers.check(hello(NEW, "a"), hello(B, "b")).code == PeerRefusalCode.CHECKING_MOVE
    assert seen_peers.check(hello(NEW, "a", expected=B), hello(B, "b")) is None


@pytest.mark.parametrize(
    "addresses, wanted",
    [
        ({}, None),
        ({"a": A, "b": B}, None),
        ({"x": NEW}, None),
        ({"b": NEW}, known(a=A, b=NEW, c=C)),
        ({"a": B, "b": A}, known(a=B, b=A, c=C)),  # they swapped
        ({"a": NEW, "b": OTHER, "c": B}, known(a=NEW, b=OTHER, c=B)),
        ({"a": C}, None),  # the new address of c is not known yet
        ({"a": C, "b": A}, None),
        ({"a": C, "b": NEW}, known(a=A, b=NEW, c=C)),
    ],
)
def test_moves_are_recorded_together_without_duplicate_addresses(addresses, wanted):
    assert relocated(ALL, addresses) == wanted


def test_member_is_dialed_at_its_configured_and_last_known_addresses():
    view = View(FOLLOWER, 1, None, NOW, 1, 1, ALL)
    targets = DialTargets(A, (), "a")
    assert targets.changed(NOW, view, ()) == (B, C)
    assert targets.locate("b", NEW) == B
    assert targets.changed(NOW, view, ()) == (B, C, NEW)
    # It is not a former member, so its old address needs no removal notice.
    moved = view._replace(configuration=known(a=A, b=NEW, c=C))
    assert targets.changed(NOW, moved, ()) == (C, NEW)


def test_own_former_address_is_not_a_regular_target():
    view = View(FOLLOWER, 1, None, NOW, 1, 1, ALL)
    assert DialTargets(NEW, (), "a").changed(NOW, view, ()) == (B, C)


def test_p7_refusals_follow_a_peer_that_moves():
    refusals = OwnRefusals()
    refusals.refused(B)
    refusals.refused(B)
    refusals.moved(B, NEW)
    refusals.accepted(B)
    assert refusals.by
    refusals.accepted(NEW)
    assert not refusals.by
