"""Rules about "secondNetwork"."""

from __future__ import annotations

import time
from collections.abc import Iterator

from raftctl.net.deadlines import resolve_host
from raftctl.preflight.site import Site
from raftctl.server.second_network import find_second_address
from raftctl.util.addresses import is_in_subnet, is_loopback
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason

# The total timeout for resolving all members: `doctor` has only a few seconds per host.
_LOOKUP_S = 1.0


def check_distinct(site: Site) -> Iterator[str]:
    """Report a subnet that has all the servers' configured addresses. A witness may be on either network."""
    node = site.node
    if not node.second_network:
        return
    deadline_s = time.monotonic() + _LOOKUP_S
    servers = {node.address, *node.cluster_nodes, *filter(None, [node.join])} - {node.witness}
    try:
        found = {info[4][0] for each in servers for info in resolve_host(each.host, 0, deadline_s)}
    except OSError:
        return  # no evidence; other rules report a name that does not resolve
    # Debian gives a host's own name the address 127.0.1.1.
    ips = sorted(ip for ip in found if not is_loopback(ip)) or sorted(found)
    if ips and all(is_in_subnet(ip, node.second_network) for ip in ips):
        yield (
            f'"secondNetwork": {node.second_network} is the first network, because it contains the members\' '
            f"addresses ({', '.join(ips)}); use the subnet of their other interfaces (see: ip address)"
        )


def check_own_address(site: Site) -> Iterator[str]:
    node = site.node
    if not (node.second_network and node.priority):
        return
    try:
        found = find_second_address(node)
    except OSError as error:
        raise RaftctlError(f"cannot list this host's addresses: {reason(error)}") from None
    if not found:
        yield (
            f'"secondNetwork": this host has no address in {node.second_network}, so it can use only the '
            "first network; check the subnet against: ip address"
        )
