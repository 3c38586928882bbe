"""Measures how long a cluster stays leaderless once an election is possible."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.raft.quorum import quorum_size
from simulation import faults
from simulation.faults import Fault

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
POLL_MS = 2
# Faults that depose a leader. The last two do so only if the partition lasts long enough.
DEPOSING_FAULTS = (
    "kill_leader",
    "stop_leader",
    "transfer",
    "kill_all",
    "power_all",
    "isolate_leader",
    "partition",
)
# In units of election max: USUAL_PERCENT of all runs must elect within USUAL, and every run within LONGEST.
USUAL = 3
USUAL_PERCENT = 99
LONGEST = 10


def depose_leader(world: World) -> int:
    """Inject one of `DEPOSING_FAULTS`. Return the leader's term, or 0 if there is no leader."""
    leader = _leader(world)
    rng = world.rng.child("end of leadership")
    if leader is None or leader.published is None:
        return 0
    faults.inject(world, Fault(world.now // MS, rng.choice(DEPOSING_FAULTS), rng.seed))
    return leader.published.view.term


def time_to_lead(world: World, term: int) -> int:
    """Run until there is a leader in a term after `term`, and return the leaderless time in ns.

    The time counts from when a quorum is up and the network is whole. A leader that still holds `term` after
    election min was not deposed.
    """
    begin = world.now
    timing = world.profile.timing
    while True:
        world.run_until(world.now + POLL_MS * MS)
        leader = _leader(world)
        span = world.now - begin
        if leader and leader.published and (leader.published.view.term > term or span > timing.election_min):
            return span
        if span > LONGEST * timing.election_max:
            world.fail("P4: no leader", f"{span // MS} ms after an election became possible")
        up = [host for host in world.hosts if host.process]
        if len(up) < quorum_size(world.hosts) or world.network.has_cuts:
            begin = world.now


def _leader(world: World) -> Process | None:
    return next((host.process for host in world.hosts if host.process and host.process.reports_leader), None)
