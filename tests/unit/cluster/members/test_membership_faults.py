"""Healthy, correctly configured hosts eventually become members, even after combined faults."""

from __future__ import annotations

import itertools

import pytest
from support.fakes.admin_node import Node as AdminNode
from support.in_memory.nodes import bootstrapped

from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import NodeResponse, RequestKind
from raftctl.util.error_codes import ErrorCode


def start(world, *nodes):
    for node in nodes:
        node.start()
        node.tick()


def swap(world, one, other):
    """Stop both nodes and swap their addresses."""
    one.kill()
    other.kill()
    one.address, other.address = other.address, one.address
    world.nodes[one.address] = one
    world.nodes[other.address] = other


def members(world):
    return {member.address: member for member in world.leaders()[0].replica.core.configuration.members}


@pytest.mark.slow
@pytest.mark.parametrize(("kept", "wiped"), list(itertools.permutations((1, 2, 3), 2)))
def test_p7_nodes_swap_addresses_and_one_loses_its_disk(kept, wiped):
    world, _ = bootstrapped()
    kept = world.nodes[f"tcp://h:{kept}"]
    wiped = world.nodes[f"tcp://h:{wiped}"]
    swap(world, kept, wiped)
    wiped.wipe()
    start(world, kept, wiped)
    world.run(60_000)
    assert len(world.leaders()) == 1
    found = members(world)
    assert wiped.instance in [m.instance for m in found.values()], wiped.published.waiting_for
    assert all(
        found[node.address].instance == node.instance and found[node.address].voter
        for node in world.nodes.values()
    )


def transfer_to(world, to):
    while world.leaders() != [to]:
        body = encode_transfer(to.instance, "")
        assert world.call(world.leaders()[0], RequestKind.TRANSFER, body, 1000).code is None
        world.run(500)


@pytest.mark.slow
def test_p7_reelected_leader_welcomes_a_node_that_another_leader_admitted():
    """The admitting leader dies after it replicates the entry, but before it sends WELCOME."""
    world, first = bootstrapped(5)
    second, wiped, *others = (node for node in world.nodes.values() if node is not first)
    wiped.kill()
    wiped.wipe()
    start(world, wiped)
    world.run(2000)  # `first` waits for the old instance to time out
    for node in (*others, second):  # as in a rolling restart
        transfer_to(world, node)
    while not first.replica.core.configuration.find(wiped.instance):
        world.run(1)
    second.kill()
    world.run(3000)
    transfer_to(world, first)
    world.run(30_000)
    assert wiped.state == "FOLLOWER", wiped.published.waiting_for


def removal(address):
    return encode_removal(address, forced=False)


@pytest.mark.slow
def test_leave_removes_the_local_host(tmp_path):
    """The host has taken the address of a lost member, so its move cannot be recorded."""
    world, leader = bootstrapped()
    moved, lost = (node for node in world.nodes.values() if node is not leader)
    swap(world, moved, lost)
    start(world, moved)
    world.run(20_000)
    handler = AdminNode(tmp_path, remove=NodeResponse(ErrorCode.REFUSED))
    handler.address = moved.address
    handler.instance = moved.instance
    handler.refusal("remove", address=moved.address)  # the request that `leave` sends
    ((_, body),) = handler.submitted
    answer = world.call(moved, RequestKind.REMOVE, body, 1000)
    if answer.code is None:
        moved.kill()  # it is no longer a member
        world.run(30_000)
    assert world.leaders(), f"the wrong member was removed: {answer}"


@pytest.mark.slow
def test_removing_a_waiting_wiped_host_spares_the_member_that_had_its_address():
    world, leader = bootstrapped(5)
    kept, wiped, *_ = (node for node in world.nodes.values() if node is not leader)
    swap(world, kept, wiped)
    wiped.wipe()
    start(world, kept, wiped)
    world.run(3000)
    world.call(leader, RequestKind.REMOVE, removal(wiped.address), 1000)
    assert world.leaders()[0].replica.core.configuration.find(kept.instance)
