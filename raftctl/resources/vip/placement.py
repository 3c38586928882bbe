"""Finds out which of the members' two networks each VIP is on, for `cluster/peers/reach.py` (P5.8).

A VIP outside the second subnet can be on either network or on neither, so its interface decides.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.resources.context import NodeContext
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.util.addresses import is_in_subnet
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason

# The loss or addition of a route triggers no event.
_POLL_NS = 5_000_000_000


def find_networks(
    kernel: RouteSocket, vips: Sequence[VirtualAddress], subnet: str, peer_ips: Sequence[str]
) -> ipc.VipNetworks:
    """Return the first of `vips` on each network, given the second one's `subnet`. Raises `OSError`."""
    routes = [kernel.route_to(ip) for ip in peer_ips if not is_in_subnet(ip, subnet)]
    first = {route.interface for route in routes if route}
    addresses = [vip.address for vip in vips]
    # A host without an address of its own in the subnet hears nobody there, which proves nothing.
    second = {
        placed.interface
        for placed, _, is_vip in kernel.addresses()
        if is_in_subnet(placed.address, subnet) and not (is_vip or placed.address in addresses)
    }
    found = ipc.VipNetworks()
    for vip in reversed(vips):
        try:
            interface = find_interface(kernel, vip)
        except NoInterfaceError:
            continue  # `InterfaceWatch` reports that
        if interface in first and not is_in_subnet(vip.address, subnet):
            found = found._replace(first=vip.address)
        elif interface in second:
            found = found._replace(second=vip.address)
    return found


class PlacementWatch:
    """Sends `ipc.VipNetworks`. Runs on the event loop, and queries the kernel in a thread."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._peer_ips: tuple[str, ...] = ()
        self._timer = Timer()
        self._is_checking = self._is_queued = self._is_closed = False
        context.reports.publish(ipc.VipNetworks())

    def set_peers(self, endpoints: Sequence[ipc.PeerEndpoint]) -> None:
        """Use these peers, whose addresses must be numeric, to find the first network."""
        self._peer_ips = tuple(ip for endpoint in endpoints for ip in endpoint.ips)
        self.reload()

    def reload(self) -> None:
        self._is_queued = self._is_checking
        if self._is_checking:
            return
        self._timer.cancel()
        vips = self._context.config.virtual_addresses
        subnet = self._context.config.second_network
        peer_ips = self._peer_ips
        if not (vips and subnet):
            self._context.reports.publish(ipc.VipNetworks())
            return

        def query() -> ipc.VipNetworks | OSError:
            try:
                with contextlib.closing(RouteSocket()) as kernel:
                    return find_networks(kernel, vips, subnet, peer_ips)
            except OSError as error:
                return error

        self._is_checking = True
        self._context.loop.in_thread("VIP networks", query, self._checked)

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()

    def _checked(self, result: ipc.VipNetworks | OSError) -> None:
        self._is_checking = False
        if self._is_closed:
            return
        if isinstance(result, OSError):
            self._context.log.warning("cannot find out which network the VIP is on: %s", reason(result))
        else:
            self._context.reports.publish(result)
        self._timer = self._context.loop.after(0 if self._is_queued else _POLL_NS, self.reload)
