"""A node discards its store only after another cluster has admitted it (P3)."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import World, bootstrapped

from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import RequestKind
from raftctl.kv import command_format
from raftctl.util.addresses import abbreviate
from raftctl.util.refusals import Refusal, RefusalReason


def alone(world, *ports):
    """Return nodes that each lead a cluster of one."""
    nodes = [world.add(port) for port in ports]
    world.run(2500)
    assert [node.state for node in nodes] == ["LEADER"] * len(ports)
    return nodes


def put(world, node, value=b"v"):
    assert world.call(node, RequestKind.PROPOSE, command_format.encode_put(b"k", value)).code is None


def join(node, target, instance="new", *, discards=False):
    refusal = node.replica.request_join(node.world.instant, target, instance, discards=discards)
    node.tick()
    return refusal


def withdraw(node):
    is_admitted = node.replica.withdraw(node.world.instant)
    node.tick()
    return is_admitted


def progress(node):
    return node.published.joining


def test_p3_joining_an_unreachable_address_loses_nothing():
    world = World()
    (node,) = alone(world, 1)
    put(world, node)
    assert join(node, "tcp://h:9", discards=True) is None
    world.run(5000)
    assert node.state == "LEADER" and world.call(node, RequestKind.READ, b"k").value == b"v"
    put(world, node, b"w")
    assert not progress(node).is_admitted
    assert not withdraw(node) and node.published.joining is None
    assert world.call(node, RequestKind.READ, b"k").value == b"w"


def test_p3_admission_counts_only_once_it_is_committed():
    world = World()
    leads = world.add(1, (1, 2))
    follows = world.add(2, (1, 2))
    lone = world.add(3)
    world.run(2500)
    leader, other = (leads, follows) if leads.state == "LEADER" else (follows, leads)
    other.kill()
    assert join(lone, leader.address) is None
    world.run(300)
    assert leader.replica.core.configuration.find("new") and not progress(lone).is_admitted
    other.start()
    other.tick()
    world.run(3000)
    assert progress(lone).is_admitted and withdraw(lone)
    assert lone.state == "LEADER" and lone.published.cluster_id != leader.published.cluster_id


def test_p3_in_a_mutual_join_one_node_stays_and_admits_the_other():
    """Otherwise each would abandon the cluster that has admitted the other."""
    world = World()
    first, second = alone(world, 1, 2)
    assert join(first, second.address, "new-1") is None
    assert join(second, first.address, "new-2") is None
    world.run(2000)
    assert progress(first).refusal.reason is RefusalReason.MUTUAL_JOIN
    assert not progress(second).refusal and not progress(second).is_admitted
    assert not withdraw(first)
    world.run(2000)
    assert progress(second).is_admitted
    assert join(first, second.address) == Refusal(RefusalReason.ALREADY_MEMBER, abbreviate(second.address))


def test_joining_node_admits_no_others_until_it_withdraws():
    world = World()
    host, guest = alone(world, 1, 2)
    join(host, "tcp://h:9", "new-1")
    join(guest, host.address, "new-2")
    world.run(3000)
    assert len(host.replica.core.configuration.members) == 1 and not progress(guest).is_admitted
    withdraw(host)
    world.run(3000)
    assert progress(guest).is_admitted


def test_join_requires_consent_to_discard_keys():
    world = World()
    (node,) = alone(world, 1)
    put(world, node)
    assert join(node, "tcp://h:9").reason is RefusalReason.HAS_DATA
    assert node.published.joining is None
    assert join(node, "tcp://h:9", discards=True) is None
    assert join(node, "tcp://h:8", discards=True).reason is RefusalReason.NODE_BUSY


def test_a_member_that_is_told_to_join_is_not_advised_to_leave():
    """The command was probably meant for the new host. Both clusters would then run the service."""
    _, leader = bootstrapped(2)
    leader.listed = ()
    refusal = join(leader, "tcp://h:9")
    assert refusal.reason is RefusalReason.HAS_PEERS and "leave" not in refusal.hint


@pytest.fixture
def removed():
    """Return the leader, and a removed node with data that restarted without knowing its commit index."""
    world = World()
    nodes = [world.add(port, (1, 2)) for port in (1, 2)]
    world.run(2500)
    (leader,) = world.leaders()
    put(world, leader)
    gone = next(node for node in nodes if node is not leader)
    gone.listed = ()
    assert join(gone, "tcp://h:9", discards=True).reason is RefusalReason.HAS_PEERS
    assert world.call(leader, RequestKind.REMOVE, encode_removal(gone.address, forced=True)).code is None
    world.run(4000)
    assert gone.state == "UNINITIALIZED"
    gone.kill()
    gone.committed = 0
    gone.start()
    gone.tick()
    return leader, gone


def test_p3_entries_that_may_be_committed_count_as_data(removed):
    """The node starts with an empty store and cannot learn how much of its log is committed."""
    _, gone = removed
    assert gone.replica.applier.store.count == 0
    assert join(gone, "tcp://h:9").reason is RefusalReason.MAY_HAVE_DATA


@pytest.mark.slow
def test_removed_node_rejoins_as_a_new_instance(removed):
    leader, gone = removed
    before = list(gone.log)
    assert join(gone, leader.address, discards=True) is None
    leader.world.run(13000)  # the address is free, so there is no old instance to wait for
    assert progress(gone).is_admitted and leader.replica.core.configuration.find("new")
    assert not leader.replica.core.configuration.find(gone.instance) and gone.log == before
