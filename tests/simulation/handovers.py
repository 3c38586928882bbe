"""The checks for P5.8: with two networks, the resources move when there is evidence, and only then.

They see only the state of the simulated networks, and not what the nodes have heard.
"""

from __future__ import annotations

import collections
from typing import TYPE_CHECKING

from raftctl.cluster.networks import Network
from raftctl.failover.carrier import STABLE_NS
from raftctl.failover.causes import Reason
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation.two_networks import REDIAL_NS

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

_POLL_NS = 40 * MILLISECOND
# By then all hosts have reconnected and have judged the networks again.
_MEMORY_NS = REDIAL_NS + STABLE_NS + 3 * SECOND
_LONG_AGO_NS = -(1 << 60)


class Handovers:
    """Polls from its creation to the end of the run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._networks = world.networks
        self._vip_networks = [each for each in Network if each in world.networks.vips.values()]
        self._evidence: dict[Host, list[int]] = collections.defaultdict(list)  # the polls that found some
        self._held_at: dict[Host, int] = collections.defaultdict(lambda: _LONG_AGO_NS)
        self._since: dict[Host, int] = {}  # when the current evidence began
        self._unplugged_at: dict[Host, int] = collections.defaultdict(lambda: _LONG_AGO_NS)
        self._faulty_at = self._faulty_before_loss = _LONG_AGO_NS  # when a VIP's network had any fault
        self._disturbed_at = 0  # when something else could have caused an election
        self._leader: tuple[Host, int] | None = None
        self._drained: list[Host] = []
        world.after(_POLL_NS, self._poll)

    def _reaches(self, network: Network, host: Host) -> list[Host]:
        """Return the running hosts that `host` can hear on `network`, including itself."""
        return [
            other
            for other in self._world.hosts
            if other is host
            or (
                all(each.process and each.process.is_reachable for each in (host, other))
                and self._networks.is_up(network, host, other)
                and not self._world.network.is_cut(other.address, host.address)
            )
        ]

    def _find_rivals(self, host: Host) -> list[Host]:
        rivals = []
        for network in self._vip_networks:
            own = self._reaches(network, host)
            rivals += [
                other
                for other in self._world.hosts
                if 2 * len(own) <= len(self._world.hosts)
                and other.eligibility.priority
                and other not in own
                and len(self._reaches(network, other)) > len(own)
            ]
        return rivals

    def _is_recent(self, when: int) -> bool:
        return self._world.now - when <= _MEMORY_NS

    def _had_evidence(self, host: Host) -> bool:
        """Return True if there has lately been more evidence than the ports of one switch can cause."""
        return sum(map(self._is_recent, self._evidence[host])) * _POLL_NS >= 200 * MILLISECOND

    def _had_trouble(self, host: Host) -> bool:
        return any(
            map(self._is_recent, (*self._evidence[host][-1:], self._unplugged_at[host], self._held_at[host]))
        )

    def _may_hold(self, host: Host) -> bool:
        """Return True if `host` still lacks a majority on a VIP's network, and a member is out of reach."""
        count = len(self._world.hosts)
        reached = {network: self._reaches(network, host) for network in Network}
        is_short = any(2 * len(reached[network]) <= count for network in self._vip_networks)
        return is_short and 1 < len({each for hosts in reached.values() for each in hosts}) < count

    def _poll(self) -> None:
        world = self._world
        world.after(_POLL_NS, self._poll)
        leader = self._leader[0] if self._leader else None
        for host in world.hosts:
            if self._find_rivals(host):
                if host is leader and host not in self._since:
                    self._faulty_before_loss = self._faulty_at
                self._evidence[host].append(world.now)
                self._since.setdefault(host, world.now)
            else:
                self._since.pop(host, None)
            if not all(self._networks.has_carrier(network, host) for network in self._vip_networks):
                self._unplugged_at[host] = world.now
            status = host.process.published if host.process and not host.is_frozen else None
            if status and status.cut_off:
                if not (self._had_evidence(host) or self._is_recent(self._held_at[host])):
                    world.fail("P5.8: cut off without evidence", host.name)
                if self._may_hold(host):
                    self._held_at[host] = world.now
        if any(
            len(self._reaches(network, host)) < len(world.hosts)
            for network in self._vip_networks
            for host in world.hosts
        ):
            self._faulty_at = world.now
        if not world.is_healed:
            self._check_leader()

    def _check_leader(self) -> None:
        world = self._world
        drained = [host for host in world.hosts if host.is_drained]
        if world.network.has_cuts or drained != self._drained or self._leader is None:
            self._disturbed_at = world.now
        self._drained = drained
        before = self._leader
        for host in world.hosts:
            if host.process and host.process.reports_leader:
                self._leader = host, host.process.published.view.term
        if before is None or self._is_recent(self._disturbed_at):
            return
        if self._leader == before:
            self._check_deadline(before[0])
        else:
            self._check_move(before[0], self._leader[0])

    def _check_move(self, former: Host, host: Host) -> None:
        world = self._world
        change = host.process.published.leader_change
        if world.now - self._since.get(host, world.now) > _MEMORY_NS and host is not former:
            world.fail("P5.8: a move to a host that is cut off", host.name)
        if change and change.cause.reason in (Reason.TRANSFER, Reason.PREEMPTED, Reason.DRAINED):
            return
        if not (self._had_evidence(former) or self._is_recent(self._unplugged_at[former])):
            world.fail(
                "P5.8: an election although the leader has the VIP's network", f"{former.name}: {change}"
            )
        world.ledger.count("a handover by a leader that has lost the VIP's network")

    def _check_deadline(self, leader: Host) -> None:
        """Without the second network, the election would be over after `election max`."""
        world = self._world
        ready = [
            each for each in self._find_rivals(leader) if not (each.is_drained or self._had_trouble(each))
        ]
        if not (ready and leader.process.reports_leader):
            return
        is_sudden = self._since[leader] - self._faulty_before_loss > _MEMORY_NS
        limit_ns = leader.timing.election_min if is_sudden else 2 * _MEMORY_NS
        if world.now - self._since[leader] > limit_ns:
            world.fail("P5.8: no handover", f"{leader.name} to {ready[0].name}")
