"""A three-node fake cluster that takes snapshots frequently."""

from __future__ import annotations

from raftctl.cluster.store.requests import RequestKind
from raftctl.kv import command_format
from support.in_memory.nodes import World

FEW_BYTES = 1200  # about four entries


def three(log_bytes=FEW_BYTES):
    world = World()
    world.log_bytes = log_bytes
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(300)
    return world


def by_role(world):
    """Return the leader, a follower, and the other follower."""
    (leader,) = world.leaders()
    return (leader, *[node for node in world.nodes.values() if node is not leader])


def write(world, node, count):
    for number in range(count):
        command = command_format.encode_put(b"k%d" % (number % 7), b"v%d" % number)
        assert world.call(node, RequestKind.PROPOSE, command).code is None


def index_of(node):
    return node.published.view.snapshot_index
