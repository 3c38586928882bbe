"""Turns a member's configured address, which is its identity, into the IP addresses at which to dial it.

The node looks the names up (`server/resolver.py`), and keeps the results in a `PeerRecord` for each peer. The
dialer, the supervisor and `after-stop` all work from those records, so that they need no name server.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Callable

from raftctl.config.own_address import find_bind_problem
from raftctl.config.schema import NodeConfig
from raftctl.storage.side_files import PeerRecord, read_peers
from raftctl.util.addresses import Address, is_in_subnet
from raftctl.util.errors import RaftctlError

# (address family, socket address)
SocketAddress = tuple[int, tuple[Any, ...]]

_log = logging.getLogger(__name__)


def resolve(address: Address) -> list[SocketAddress]:
    """Look up the host of `address`, which can take a minute. Raises `OSError`."""
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except ValueError:
        # The name contains a NUL, or an empty or overlong label.
        raise socket.gaierror(socket.EAI_NONAME, "no such name") from None
    return [(family, sockaddr) for family, _, _, _, sockaddr in found]


def socket_addresses(ips: Iterable[str], port: int) -> list[SocketAddress]:
    """Return the socket addresses for the numeric `ips`, IPv4 first."""
    return [
        (socket.AF_INET6, (ip, port, 0, 0)) if ":" in ip else (socket.AF_INET, (ip, port))
        for ip in sorted(ips, key=lambda ip: ":" in ip)
    ]


def candidates(
    address: Address,
    preferred: Sequence[SocketAddress] = (),
    lookup: Callable[[Address], Sequence[SocketAddress]] = lambda address: (),
) -> Iterator[SocketAddress]:
    """Yield `preferred`, and then `lookup(address)`. Only if that is empty, `resolve` the name."""
    yield from preferred
    found = lookup(address) or resolve(address)
    yield from (sockaddr for sockaddr in found if sockaddr not in preferred)


def known_ips(peer: PeerRecord) -> tuple[str, ...]:
    """Return the IP addresses to which a notice for `peer` is sent."""
    # The second network's comes first, because the supervisor uses only a few.
    return tuple(dict.fromkeys([*peer.get("second", ())[1:], *peer["ip"]]))


def second_routes(peers: Iterable[PeerRecord]) -> dict[str, tuple[str, str]]:
    """Return this host's and each peer's last IP address on the second network, by the peer's address."""
    return {peer["address"]: (peer["second"][0], peer["second"][1]) for peer in peers if "second" in peer}


def read_second_routes(node: NodeConfig) -> dict[str, tuple[str, str]]:
    """Return the `second_routes` in the data directory, as far as they lie in the configured subnet."""
    try:
        peers = read_peers(node.data_dir) if node.second_network else []
    except RaftctlError as error:
        _log.debug("using only the first network: %s", error)  # such as for a user who is not root
        return {}
    return {
        address: route
        for address, route in second_routes(peers).items()
        if all(is_in_subnet(ip, node.second_network) for ip in route)
    }


def has_second_address(node: NodeConfig) -> bool:
    """Return True if this host still has the address on the second network at which its peers know it.

    That tells a member that has lost the first network from a copy of its disk on another host.
    """
    return any(find_bind_problem(own) is None for own, _ in read_second_routes(node).values())
