"""Hosts that power off in an orderly way, several at about the same time, as a UPS makes them do (P6.18)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.failover.causes import Reason

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.rng import Rng
    from simulation.world import World

MS = 1_000_000
_POLL_NS = 10 * MS


def shut_down(host: Host, off_ns: int | None = None) -> None:
    """Stop raftctl on `host` for a shutdown, and then cut the power. It boots after `off_ns`, if given."""
    if host.process and not (host.is_stopping or host.is_down):
        host.is_down = True
        host.stop(Reason.HOST_SHUTDOWN)
        _switch_off(host, off_ns)


def _switch_off(host: Host, off_ns: int | None) -> None:
    world = host.world
    if host.process or host.is_stopping or (host.orphan and host.orphan.is_awaited):
        world.after(_POLL_NS, _switch_off, host, off_ns)
    elif world.is_healed:
        host.bring_up()
    else:
        world.announce(host.name, "is off")
        if host.database:
            host.database.shut_down(None)
        host.lose_power()
        if off_ns is not None:
            world.after(off_ns, host.bring_up)


def shut_down_hosts(world: World, rng: Rng) -> None:
    """Shut down most or all hosts, at once or within a few seconds."""
    share = rng.choice((0.6, 1.0))
    spread_ms = rng.choice((0, 5, 300, 3000))
    for host in world.hosts:
        if rng.chance(share):
            world.follow_up(rng.between(0, spread_ms * MS), shut_down, host, rng.between(0, 1500 * MS))
