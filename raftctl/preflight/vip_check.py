"""Rules about the "vip" key.

Another program may configure the same address. Also, most clouds route packets according to their own API and
ignore gratuitous ARP.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
import socket
import time
from collections.abc import Iterator

from raftctl.config.schema import NodeConfig
from raftctl.config.vips import VirtualAddress
from raftctl.net.deadlines import resolve_host
from raftctl.preflight.site import Hazard, Site
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.util.addresses import is_in_subnet, is_loopback
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason

# The files in which Linux distributions and other failover programs configure addresses.
FILES = (
    "/etc/keepalived/*.conf",
    "/etc/keepalived/*/*.conf",
    "/etc/network/interfaces",
    "/etc/network/interfaces.d/*",
    "/etc/netplan/*.yaml",
    "/etc/systemd/network/*.network",
    "/etc/NetworkManager/system-connections/*",
    "/etc/sysconfig/network-scripts/ifcfg-*",
    "/etc/sysconfig/network/ifcfg-*",
    "/var/lib/pacemaker/cib/cib.xml",
    "/etc/ucarp/*.conf",
)
_FILE_LIMIT = 1 << 20
# The total timeout for resolving all members: `doctor` has only a few seconds per host.
_LOOKUP_S = 1.0
# Firmware (DMI) file → its text → the cloud that this text identifies.
CLOUDS = {
    "/sys/class/dmi/id/sys_vendor": {
        "Amazon EC2": "Amazon EC2",
        "Google": "Google Cloud",
        "DigitalOcean": "DigitalOcean",
        "Hetzner": "Hetzner Cloud",
        "OpenStack Foundation": "OpenStack",
    },
    "/sys/class/dmi/id/chassis_asset_tag": {
        "7783-7084-3265-9085-8269-3286-77": "Azure",
        "OracleCloud.com": "Oracle Cloud",
    },
}


def check_surroundings(site: Site) -> list[str]:
    """Return warnings about anything that could keep a VIP from being on the leader, and only there."""
    node = site.node
    if not node.virtual_addresses:
        return []
    conflicts = _node_conflicts(node)
    if conflicts:
        return conflicts  # the other warnings would advise removing a host's own address
    found = [*_interface_problems(node.virtual_addresses), *_file_warnings(node.virtual_addresses)]
    found += _label_warnings(node.virtual_addresses)
    return found if "leader" in dict(node.events) else found + _cloud_warnings()


def check_usable(site: Site) -> list[str]:
    """Report the first VIP that this host cannot hold now. Resolves the members' names."""
    vips = tuple(vip for vip in site.node.virtual_addresses if vip.address in site.items.vips)
    if not vips:
        return []
    return (_node_conflicts(site.node._replace(virtual_addresses=vips)) or _interface_problems(vips))[:1]


def check_foreign(site: Site) -> Iterator[Hazard]:
    """Report the VIPs that another program has assigned on this host."""
    wanted = [vip.address for vip in site.node.virtual_addresses]
    if not wanted:
        return
    try:
        with contextlib.closing(RouteSocket()) as kernel:
            # raftctl always sets a lifetime, so a permanent address belongs to another program.
            found = {
                each.placed.address: socket.if_indextoname(each.placed.interface)
                for each in kernel.addresses()
                if each.is_permanent and each.placed.address in wanted
            }
    except OSError as error:
        raise RaftctlError(_cannot_list(error)) from None
    for address, interface in found.items():
        yield Hazard(
            address,
            f'"vip": {address} was added to {interface} by another program, so it can be on two hosts',
            "if it is this host's own address, choose another VIP; otherwise have that program remove it; "
            "for keepalived, see: raftctl help cutover",
        )


def gateway_check_advice(node: NodeConfig) -> list[str]:
    """Recommend a check if a VIP's interface carries no cluster traffic, which would reveal a dead network.

    Any configured check is assumed to cover this. Returns nothing unless all members' names resolve in time.
    """
    if node.checks or not node.virtual_addresses:
        return []
    try:
        with contextlib.closing(RouteSocket()) as kernel:
            used = _cluster_interfaces(kernel, node)
            vips = (
                vip for vip in node.virtual_addresses if not is_in_subnet(vip.address, node.second_network)
            )
            interfaces = dict.fromkeys(find_interface(kernel, vip) for vip in vips)
        unused = [socket.if_indextoname(index) for index in interfaces if used and index not in used]
    except (OSError, UnicodeError, NoInterfaceError):
        return []  # this is only advice, and the preflight reports a VIP that has no interface
    return [
        f'"vip": {name} carries no cluster traffic, so a network failure behind it causes no failover; '
        'add a "check" that pings its gateway; see: raftctl help gateway'
        for name in unused
    ]


def _cluster_interfaces(kernel: RouteSocket, node: NodeConfig) -> set[int]:
    """Return the indexes of the interfaces that lead to the members. Raises `OSError` or `UnicodeError`."""
    deadline_s = time.monotonic() + _LOOKUP_S
    hosts = {member.host for member in (*node.cluster_nodes, node.join) if member}
    addresses = {info[4][0] for host in hosts for info in resolve_host(host, 0, deadline_s)}
    routes = (kernel.route_to(address) for address in addresses if not is_loopback(address))
    return {route.interface for route in routes if route}


def _label_warnings(wanted: tuple[VirtualAddress, ...]) -> list[str]:
    """Warn about a likely typo. The kernel accepts any label."""
    found = []
    for vip in wanted:
        if vip.label:
            interface = vip.label.partition(":")[0]
            try:
                socket.if_nametoindex(interface)
            except OSError:
                found.append(f'"vip": this host has no interface {interface}; check the label {vip.label}')
    return found


def _node_conflicts(node: NodeConfig) -> list[str]:
    """Warn if a name in `clusterNodes` resolves to a VIP.

    A literal address in that list is already refused when the configuration is loaded.
    """
    found = []
    deadline_s = time.monotonic() + _LOOKUP_S
    for host in dict.fromkeys(address.host for address in node.cluster_nodes):
        with contextlib.suppress(OSError, UnicodeError):
            known = {info[4][0] for info in resolve_host(host, 0, deadline_s)}
            found += [
                f'"vip": {vip.address} is the address of {host}; choose an unused address'
                for vip in node.virtual_addresses
                if vip.address in known
            ]
    return found


def _interface_problems(wanted: tuple[VirtualAddress, ...]) -> list[str]:
    """Warn about VIPs that this host cannot assign."""
    found = []
    try:
        with contextlib.closing(RouteSocket()) as kernel:
            for vip in wanted:
                try:
                    find_interface(kernel, vip)
                except NoInterfaceError as problem:
                    advice = "" if vip.device else "; see: raftctl help subnets"
                    found.append(f'"vip": this host would be unable to lead: {problem}{advice}')
    except OSError as error:
        return [_cannot_list(error)]
    return found


def _cannot_list(error: OSError) -> str:
    return f'"vip": cannot list the addresses of this host: {reason(error)}'


def _file_warnings(wanted: tuple[VirtualAddress, ...]) -> list[str]:
    texts = {path: _read(path) for pattern in FILES for path in sorted(glob.glob(pattern))}
    return [
        f'"vip": {vip.address} is also configured in {path}; remove it from that file'
        for path, text in texts.items()
        for vip in wanted
        if _mentions(text, vip.address)
    ]


def _mentions(text: str, address: str) -> bool:
    """Return whether `text` contains `address` as a whole, not as part of a longer address."""
    return re.search(rf"(?<![\w.:]){re.escape(address)}(?![\w:]|\.\d)", text) is not None


def _cloud_warnings() -> list[str]:
    return [
        f'"vip": {cloud} routes only addresses assigned through its API; move the address with a leader '
        "hook as well; see: raftctl help vip"
        for path, clouds in CLOUDS.items()
        for cloud in [clouds.get(_read(path).strip())]
        if cloud
    ]


def _read(path: str) -> str:
    """Return the text of a regular file, or "" if it cannot be read."""
    if not os.path.isfile(path):
        return ""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read(_FILE_LIMIT)
    except OSError:
        return ""
