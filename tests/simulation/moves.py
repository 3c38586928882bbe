"""Address changes of one host or all hosts, and cloned disks that look like an address change."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulation.hosts import Host

if TYPE_CHECKING:
    from simulation.rng import Rng
    from simulation.world import World

MS = 1_000_000


def _readdress(world: World, rng: Rng, addresses: dict[Host, str]) -> None:
    """Restart hosts with new addresses and their existing data."""
    former = {host.address: address for host, address in addresses.items()}
    for host, address in addresses.items():
        if rng.chance(0.3):
            host.lose_power()  # peers do not learn that the old address is gone
        else:
            host.end_process("is stopped to move")
        world.trace(host.name, f"moves from {host.address} to {address}")
        host.listed = tuple(former.get(listed, listed) for listed in host.listed)
        host.address = address
    world.reindex_addresses()
    right = {host.address for host in world.hosts}
    for host in world.hosts:  # the operator updates the remaining lists when faults are healed
        host.has_wrong_list = set(host.listed) != right


def _new_address(world: World, host: Host) -> str:
    world.moves += 1
    return f"tcp://h{host.number}:{9000 + world.moves}"


def move(world: World, rng: Rng, host: Host) -> None:
    _readdress(world, rng, {host: _new_address(world, host)})


def move_all(world: World, rng: Rng) -> None:
    _readdress(world, rng, {host: _new_address(world, host) for host in world.hosts})


def swap(world: World, rng: Rng) -> None:
    """Rotate the addresses of all hosts."""
    world.moves += 1
    hosts = rng.shuffled(world.hosts)
    _readdress(world, rng, {host: other.address for host, other in zip(hosts, hosts[1:] + hosts[:1])})


def clone(world: World, rng: Rng, host: Host) -> None:
    """Start a clone of a running host's disk under a new address."""
    if not host.process or len(host.process.machine.core.configuration.members) < 2:
        return
    copy = world.add_copy(host)
    copy.address = _new_address(world, host)
    copy.listed = tuple(copy.address if listed == host.address else listed for listed in host.listed)
    world.reindex_addresses()
    copy.start()
    world.after(rng.between(100, 1500) * MS, stop_copy, copy)


def stop_copy(copy: Host) -> None:
    copy.is_down = True
    copy.end_process("is stopped")
