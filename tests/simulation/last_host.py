"""Units that fail while no other host can take over, and the checks for P5.7.

`reloads.ConfigFile.check_stop` also checks that a partial stop leaves the earlier resources alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.failover.model import Report, State
from simulation.applications import HOOKS, LEAD
from simulation.rng import Rng

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

MS = 1_000_000


def break_unit(world: World, rng: Rng, leader: Host) -> None:
    """Crash one of the leader's units. For a while it cannot start there, or on any host."""
    if not leader.file.services:
        return
    name = rng.choice(leader.file.services)
    for host in world.hosts if rng.chance(0.5) else [leader]:
        world.trace(host.name, f"{name} cannot start")
        host.units[name].is_broken = True
        world.after(rng.between(200, 5000) * MS, setattr, host.units[name], "is_broken", False)
    leader.units[name].crash(restarts=False)


def drain_standbys(world: World, rng: Rng, leader: Host) -> None:
    for host in world.hosts:
        if host is not leader:
            world.trace(host.name, "is drained")
            host.set_drained(True)
            world.after(rng.between(1000, 10_000) * MS, host.set_drained, False)


def check_report(host: Host, before: Report, report: Report) -> None:
    """Check that a unit's failure does not stop the VIP of a single node, which is always the last host."""
    failed = [each.cause.subject for each in report.failures if each not in before.failures]
    is_steady = before.state in (State.STARTING, State.RUNNING) and not before.changes
    must_keep = len(host.world.hosts) == 1 and is_steady and report.vips and not report.emergency.resources
    if must_keep and report.state is State.STOPPING and any(name in report.units for name in failed):
        host.world.fail("P5.7: the last host stops what works", f"{host.name}: {failed}")


def check_retry(host: Host, name: str) -> None:
    """Check, as raftctl starts the unit `name` again, that it has stopped all that may depend on it."""
    down = host.supervisor.report.down
    if name not in down:
        return
    units = [each for each in down[1:] if each in host.units and not host.units[each].is_manual]
    for each in (*units, HOOKS, LEAD):
        if host.world.applications.runs_at(host, each):
            host.world.fail("P5.7: a retry beneath a later resource", f"{host.name}: {name}, {each}")
