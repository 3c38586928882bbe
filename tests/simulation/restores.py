"""Hosts that share a host list but were each restored separately. Checks that at most one is the leader.

Finally the operator keeps one host and wipes the others, which then join it.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftctl.cli.data.backup import NO_DATA
from raftctl.cli.data.recover import write_data
from raftctl.kv.state_machine import Store
from raftctl.raft.messages import ORIGIN
from raftctl.storage.datadir import locked_new_directory
from raftctl.util.addresses import parse
from simulation.joins import NullCheckers
from simulation.node import DATA

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.rng import Rng
    from simulation.world import World

RESTORED = "restored"


def config_of(host: Host) -> Any:
    """Return the configuration fields that `recover` and `restore` need."""
    return SimpleNamespace(
        address=parse(host.address),
        data_dir=DATA,
        heartbeat_ns=host.timing.heartbeat,
        election_min_ns=host.timing.election_min,
        election_max_ns=host.timing.election_max,
    )


def restore(host: Host) -> None:
    """Restore an empty backup onto a host with an empty disk."""
    ids = iter((host.world.new_cluster_id(), host.new_instance()))
    with locked_new_directory(DATA, deadline_s=0, files=host.disk):
        write_data(config_of(host), NO_DATA, Store(), ORIGIN, 0, lambda: next(ids), host.disk)


def keep_one(world: World, rng: Rng) -> None:
    """Keep a leader, or a random host if there is none, and wipe the rest."""
    leading = [host for host in world.hosts if host.process and host.process.reports_leader]
    kept = rng.choice(leading or world.hosts)
    for host in world.hosts:
        if host is not kept:
            host.wipe()


class OneLeader(NullCheckers):
    """Replaces the single-cluster checkers."""

    def __init__(self, world: World) -> None:
        self._world = world

    def event(self) -> None:
        leading = [host.name for host in self._world.hosts if host.process and host.process.reports_leader]
        if len(leading) > 1:
            self._world.fail("P6: two leaders for one host list", " and ".join(leading))
