"""Network partitions for in-memory clusters."""

from __future__ import annotations


def cut(world, node):
    """Drop all frames to and from `node` without closing connections. Return a function that undoes this."""
    normal = {other: other.send for other in world.nodes.values()}
    world.queue = [item for item in world.queue if item[3] != "frame" or item[1] is not node]
    for other, deliver in normal.items():

        def send(address, kind, body, urgent, other=other, deliver=deliver):
            is_lost = node in (other, world.nodes[str(address)])
            return True if is_lost else deliver(address, kind, body, urgent)

        other.send = send

    def heal():
        for other, send in normal.items():
            other.send = send

    return heal
