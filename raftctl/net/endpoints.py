"""Turns a member's configured address, which is its identity, into the IP addresses at which to dial it.

The node looks the names up (`server/resolver.py`), and keeps the results in a `PeerRecord` for each peer. The
dialer, the supervisor and `after-stop` all work from those records, so that they need no name server.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Callable

from raftctl.storage.side_files import PeerRecord
from raftctl.util.addresses import Address

# (address family, socket address)
SocketAddress = tuple[int, tuple[Any, ...]]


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
    return tuple(peer["ip"])
