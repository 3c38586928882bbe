"""Finds the members that are connected on only one of two networks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from raftctl.cluster.networks import Network
from raftctl.observe.problems import Problem, ProblemCode
from raftctl.observe.report import MemberRow
from raftctl.util.addresses import parse


def find_lost_networks(members: Sequence[MemberRow], subnet: str | None) -> Iterator[Problem]:
    """Yield each broken link once, under the member that has the most of them."""
    for network in Network:
        broken = _broken_links(members, network)
        while broken:
            counts = Counter(address for pair in broken for address in pair)
            row = max(members, key=lambda member: counts[member.address])
            own = {pair: broken.pop(pair) for pair in list(broken) if row.address in pair}
            yield Problem(
                ProblemCode.NETWORK_LOST,
                row.name,
                subject=f"{network.value} network"
                + (f" {subnet}" if subnet and network is Network.SECOND else ""),
                detail=next(iter(own.values())),
                names=tuple(each.name for each in members if frozenset((row.address, each.address)) in own),
                peer=parse(row.address),
            )


def _broken_links(members: Sequence[MemberRow], network: Network) -> dict[frozenset[str], str]:
    """Return the error for each pair. Other rules report a member that is down, or a pair with no link."""
    reachable = {row.address for row in members if not row.is_down}
    broken: dict[frozenset[str], str] = {}
    for row in members:
        links = row.report.links if row.report and not row.is_down else ()
        connected = {link.peer for link in links if not link.problem} & (reachable - {row.address})
        for link in links:
            if link.network is network and link.problem and link.peer in connected:
                broken.setdefault(frozenset((row.address, link.peer)), f"{row.name} reports: {link.problem}")
    return broken
