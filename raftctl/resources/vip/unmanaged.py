"""Adds and removes VIPs without a lease, for `raftctl emergency`.

All functions block, and raise `OSError` or `NoInterfaceError`.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Sequence

from raftctl.config.vips import VirtualAddress
from raftctl.failover.vip_timing import PAUSED_LIFETIME_S, PROBE_TIMEOUT_NS, TAKEOVER_PROBES
from raftctl.resources.vip.arp import Neighbors
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.resources.vip.netlink import InterfaceAddress, RouteSocket

_ANNOUNCEMENTS = 3
_ANNOUNCE_INTERVAL_S = 0.2


def find_holders(vips: Sequence[VirtualAddress]) -> dict[str, str]:
    """Return the MAC address for each of `vips` that another host answers for."""
    with contextlib.closing(RouteSocket()) as kernel, contextlib.closing(Neighbors()) as neighbors:
        wanted = {vip.address: socket.if_indextoname(find_interface(kernel, vip)) for vip in vips}
        return neighbors.probe(wanted, PROBE_TIMEOUT_NS / 1e9, TAKEOVER_PROBES)


def add(vips: Sequence[VirtualAddress]) -> None:
    """Add and announce `vips`, with the practically unlimited lifetime that lets a leader adopt them."""
    with contextlib.closing(RouteSocket()) as kernel, contextlib.closing(Neighbors()) as neighbors:
        permanent = {each.placed.address for each in kernel.addresses() if each.is_permanent}
        placed = [
            InterfaceAddress(find_interface(kernel, vip), vip.address, vip.prefix, vip.label) for vip in vips
        ]
        for each in placed:
            if each.address in permanent:
                raise NoInterfaceError(f"{each.address} was added by another program; remove it first")
            if each.is_in_network:
                kernel.promote_secondaries(each.interface)
        _check(kernel.set(placed, PAUSED_LIFETIME_S, kernel.order(placed).numbered))
        for _ in range(_ANNOUNCEMENTS):
            for each in placed:
                neighbors.announce(socket.if_indextoname(each.interface), each.address)
            time.sleep(_ANNOUNCE_INTERVAL_S)


def remove(vips: Sequence[VirtualAddress]) -> None:
    """Remove `vips` from whichever interface has them, unless another program has added them."""
    addresses = {vip.address for vip in vips}
    with contextlib.closing(RouteSocket()) as kernel:
        ours = [each.placed for each in kernel.addresses() if not each.is_permanent]
        _check(kernel.remove([each for each in ours if each.address in addresses]))


def _check(errors: Sequence[int]) -> None:
    if error := max(errors, default=0):
        raise OSError(error, os.strerror(error))
