"""An in-memory cluster that is waiting for a host to be fenced."""

from __future__ import annotations

from support.in_memory.three_nodes import ThreeNodes


def awaiting_fence():
    """Kill a leader whose resources are running. Return the cluster, the new leader and the old one."""
    three = ThreeNodes(needs_proof=True)
    three.start_resources()
    old = three.leader
    old.kill()
    three.world.run(8000)
    (new,) = (
        node for node in three.world.nodes.values() if node.alive and node.replica.core.role == "leader"
    )
    return three, new, old
