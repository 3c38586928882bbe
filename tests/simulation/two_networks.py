"""Two networks that fail independently, their carriers, and what the nodes hear on each.

Both networks carry the same stream, so `network.py` sees a cut only where both are down. A link is down if
either direction is, because TCP needs acknowledgments. After an outage each direction reconnects at its own
time, so the hosts disagree for a while.
"""

from __future__ import annotations

import collections
import itertools
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Callable
from unittest import mock

from raftctl import ipc
from raftctl.cluster.networks import Network
from raftctl.resources.vip import interfaces
from raftctl.resources.vip.netlink import LinkState
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation.vips import ADDRESSES

if TYPE_CHECKING:
    from raftctl.resources.context import NodeContext
    from simulation.hosts import Host
    from simulation.rng import Rng
    from simulation.world import World

# A packet's way: the network, the sender and the receiver.
Way = tuple[Network, "Host", "Host"]
# How soon a stalled connection is replaced, and how soon one that has timed out is dialed again.
_REPLACE_NS = 60 * MILLISECOND
REDIAL_NS = 2500 * MILLISECOND
# A host's name with this suffix stands for its IP address on the second network.
SECOND_SUFFIX = ".second"


class TwoNetworks:
    """Does nothing unless the profile has `placements`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng.child("two networks")
        self.is_used = bool(world.profile.placements)
        placement = self._rng.choice(world.profile.placements or ((),))
        self.vips = dict(zip(ADDRESSES, placement))  # the network of each VIP; None for a third one
        self._dropped: collections.Counter[Way] = collections.Counter()
        self._unplugged: collections.Counter[tuple[Network, Host]] = collections.Counter()
        self._absent: set[Host] = set()  # those without an address on the second network
        self._down_since: dict[Way, int] = {}
        self._connects_at: dict[Way, int] = {}
        self._severed: list[tuple[str, str]] = []
        self.watches: list[_InterfaceWatch] = []

    def attach(self, host: Host) -> None:
        if self.is_used:
            host.file.names = (*self.vips, *host.file.services)
            self._world.after(self._rng.between(0, _ping_ns(host)), self._ping, host)

    def leave_out(self, host: Host) -> None:
        """Give `host` no address on the second network."""
        self._absent.add(host)

    def has_carrier(self, network: Network | None, host: Host) -> bool:
        return network is None or not self._unplugged[network, host]

    def delivers(self, network: Network | None, one: Host, other: Host) -> bool:
        """Return True if packets get from `one` to `other`, unless `network.py` has cut them."""
        return network is None or not (
            self._dropped[network, one, other]
            or not (self.has_carrier(network, one) and self.has_carrier(network, other))
            or (network is Network.SECOND and (one in self._absent or other in self._absent))
        )

    def is_up(self, network: Network, one: Host, other: Host) -> bool:
        return self.delivers(network, one, other) and self.delivers(network, other, one)

    def has_lost_replicas(self, host: Host) -> bool:
        """Return True if the first network has no connection to `host` from a server, or has only just."""
        ways = [
            (Network.FIRST, each, host) for each in self._world.hosts if each.database and each is not host
        ]
        return not any(
            self.is_up(*way) and way[1].process and self._world.now > self._connects_at.get(way, 0) + SECOND
            for way in ways
        )

    # --- faults

    def drop(self, ways: list[Way], span_ns: int) -> None:
        self._change(self._dropped, ways, span_ns)

    def unplug(self, network: Network, hosts: list[Host], span_ns: int) -> None:
        self._change(self._unplugged, [(network, host) for host in hosts], span_ns)

    def _change(self, faults: collections.Counter, keys: list, span_ns: int) -> None:
        def repair() -> None:
            faults.subtract(key for key in keys if faults[key])
            self._update()

        faults.update(keys)
        self._update()
        self._world.after(span_ns, repair)

    def heal(self) -> None:
        self._dropped.clear()
        self._unplugged.clear()
        self._update()

    def _update(self) -> None:
        if not self.is_used:
            return
        world = self._world
        pairs = list(itertools.permutations(world.hosts, 2))
        for way in [(network, *pair) for network in Network for pair in pairs]:
            if not self.is_up(*way):
                self._down_since.setdefault(way, world.now)
            elif way in self._down_since:
                has_timed_out = world.now - self._down_since.pop(way) > 2 * way[1].timing.election_max
                wait_ns = self._rng.between(0, REDIAL_NS if has_timed_out else _REPLACE_NS)
                self._connects_at[way] = max(self._connects_at.get(way, 0), world.now + wait_ns)
        before = self._severed
        self._severed = [
            (one.address, other.address)
            for one, other in pairs
            if not any(self.is_up(network, one, other) for network in Network)
        ]
        world.network.cut([route for route in self._severed if route not in before])
        world.network.heal([route for route in before if route not in self._severed])
        for watch in self.watches:
            watch.notice()

    # --- what the nodes hear

    def _ping(self, host: Host) -> None:
        world = self._world
        world.after(_ping_ns(host), self._ping, host)
        if not (host.process and host.process.is_reachable):
            return
        for connection in host.process.connections.values():
            peer = connection.acceptor
            for network in (
                Network if peer.is_reachable and not world.network.is_cut(*connection.route) else ()
            ):
                way = network, host, peer.host
                if self.is_up(*way) and world.now >= self._connects_at.get(way, 0):
                    peer.heard[host.process.instance, network] = peer.now

    def report(self, host: Host) -> ipc.VipNetworks:
        """Return where the VIPs of `host` are. A witness drops them from its configuration."""
        on = {network: vip for vip, network in reversed(self.vips.items()) if host.eligibility.priority}
        return ipc.VipNetworks(on.get(Network.FIRST, ""), on.get(Network.SECOND, ""))


def _ping_ns(host: Host) -> int:
    return max(host.timing.election_min, SECOND) // 10


def _ignore(*arguments: Any, **options: Any) -> None:
    pass


def watch_placement(context: NodeContext) -> SimpleNamespace:
    """Replace `PlacementWatch`."""
    host = context.loop.supervisor.host
    networks = host.world.networks
    context.reports.add(ipc.VipNetworks, lambda: networks.report(host) if networks.is_used else None)
    return SimpleNamespace(close=_ignore, reload=_ignore)


def watch_interface(context: NodeContext, *arguments: Any, **options: Any) -> Any:
    """Replace `InterfaceWatch`. With one network, an interface never loses its carrier."""
    if not context.loop.supervisor.world.networks.is_used:
        return SimpleNamespace(close=_ignore, withdraw=_ignore)
    with mock.patch.multiple(interfaces, RouteSocket=mock.Mock, RouteEvents=mock.Mock):
        return _InterfaceWatch(context, *arguments, **options)


class _InterfaceWatch(interfaces.InterfaceWatch):
    """The production watch, with a simulated kernel."""

    def __init__(self, context: NodeContext, wanted: Any, *arguments: Any, **options: Any) -> None:
        real = context.loop
        self._host = real.supervisor.host
        self._networks = self._host.world.networks
        self._network = self._networks.vips[wanted.address]
        loop = SimpleNamespace(now=real.now, after=real.after, watch=_ignore, forget=_ignore)
        loop.in_thread = lambda name, call, on_done: real.after(MILLISECOND, lambda: on_done(call()))
        super().__init__(SimpleNamespace(loop=loop, log=context.log), wanted, *arguments, **options)
        self._index = 1
        self._events.read = lambda: [LinkState(1, self._has_carrier, b"")]
        self._networks.watches.append(self)

    @property
    def _has_carrier(self) -> bool:
        return self._networks.has_carrier(self._network, self._host)

    def _find_problem(self) -> str | None:
        return None if self._has_carrier else f"{self._wanted.address}: no carrier"

    def notice(self) -> None:
        self._loop.after(0, self._read)

    def close(self) -> None:
        super().close()
        self._networks.watches.remove(self)


# --- the injectors


def ways_of(network: Network, host: Host) -> list[Way]:
    """Return the ways from and to `host`."""
    pairs = itertools.permutations(host.world.hosts, 2)
    return [(network, *pair) for pair in pairs if host in pair]


def _lose_port(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    return lambda span_ns: world.networks.drop(ways_of(network, host), span_ns)


def _lose_direction(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    end = rng.choice((1, 2))
    ways = [way for way in ways_of(network, host) if way[end] is host]
    return lambda span_ns: world.networks.drop(ways, span_ns)


def _lose_link(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    way = rng.choice(ways_of(network, host))
    return lambda span_ns: world.networks.drop([way], span_ns)


def _lose_carrier(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    return lambda span_ns: world.networks.unplug(network, [host], span_ns)


def _lose_uplink(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    side = [host, rng.choice(world.hosts)]
    pairs = itertools.permutations(world.hosts, 2)
    ways = [(network, one, other) for one, other in pairs if (one in side) != (other in side)]
    return lambda span_ns: world.networks.drop(ways, span_ns)


def _lose_switch(world: World, rng: Rng, network: Network, host: Host) -> Callable[[int], None]:
    """Take the network from all hosts, not quite at once, and sometimes the carrier with it."""
    lose = rng.choice((_lose_port, _lose_port, _lose_carrier))

    def strike(span_ns: int) -> None:
        for each in world.hosts:
            world.after(rng.between(0, 50 * MILLISECOND), lose(world, rng, network, each), span_ns)

    return strike


def _injector(shape: Callable[..., Callable[[int], None]]) -> Callable[[World, Rng], None]:
    def inject(world: World, rng: Rng) -> None:
        leaders = [host for host in world.hosts if host.process and host.process.has_lease]
        host = rng.choice(leaders if leaders and rng.chance(0.7) else world.hosts)
        network = rng.choice(list(Network))
        strike = shape(world, rng, network, host)
        is_flapping = rng.chance(0.25)
        span_ms = rng.between(50, 4000) if is_flapping or rng.chance(0.3) else rng.between(4000, 12_000)
        period_ms = span_ms + rng.between(50, 3000)
        count = max(2, 12_000 // period_ms) if is_flapping else 1
        world.trace("network", f"{host.name}, {network.value}: {count} x {span_ms} ms in {period_ms}")
        for number in range(count):
            world.after(
                number * period_ms * MILLISECOND, lambda: world.is_healed or strike(span_ms * MILLISECOND)
            )

    return inject


INJECTORS = {
    shape.__name__[1:]: _injector(shape)
    for shape in (_lose_port, _lose_direction, _lose_link, _lose_carrier, _lose_uplink, _lose_switch)
}
