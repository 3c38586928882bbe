"""In-memory clusters whose nodes support different format levels."""

from __future__ import annotations

import pytest

from raftctl.cluster.store import format_upgrade
from raftctl.kv import format_level
from raftctl.storage import datadir
from support.in_memory.nodes import World


@pytest.fixture
def newer(monkeypatch):
    """Make this release support format level 2."""
    for module in (format_upgrade, datadir, format_level):
        monkeypatch.setattr(module, "FORMAT_LEVEL", 2)


def cluster(*levels):
    """Return (world, leader, nodes) for nodes that support the given `levels`."""
    world = World()
    for port, level in enumerate(levels, 1):
        world.add(port, tuple(range(1, len(levels) + 1))).max_level = level
    world.run(300)
    # Restart the nodes, because they exchanged hellos before their levels were set.
    for node in list(world.nodes.values()):
        node.kill()
        node.start()
        node.tick()
    world.run(2500)
    return world, world.leaders()[0], list(world.nodes.values())
