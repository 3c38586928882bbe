"""Adds and removes local IP addresses through rtnetlink(7), like an in-process `ip address`.

Each address has a lifetime, after which the kernel removes it even if this process has died. The kernel
checks lifetimes at most once a second and restarts that second whenever any address is added, so a lifetime
of 1 s can last 2 s (see `check_lifetime` in net/ipv4/devinet.c and `addrconf_verify_rtnl` in
net/ipv6/addrconf.c).

A request can block uninterruptibly on a kernel lock held by a network driver, so a process that must not hang
delegates requests to another. Reading events never blocks.

failover/vip_timing.py decides when addresses are renewed.
"""

from __future__ import annotations

import array
import errno
import fcntl
import itertools
import os
import socket
import struct
import zlib
from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple, Union

from raftctl.failover.vip_timing import LIFETIME_S, PAUSED_LIFETIME_S
from raftctl.util.errors import InvariantError

# The kernel queues its reply before `send` returns; only the later parts of a long dump are generated during
# `recv`.
_TIMEOUT_S = 5
_BUFFER = 65536
# Attempts at a dump whose contents keep changing.
_TRIES = 20

# linux/netlink.h: types and flags of messages.
_ERROR = 2
_DONE = 3
_DUMP_INTERRUPTED = 0x10  # the dump changed while it was being read
_REQUEST = 0x1
_ACK = 0x4
_REPLACE = 0x100
_DUMP = 0x300
_CREATE = 0x400
# linux/rtnetlink.h
_NEW_LINK = 16
_DELETE_LINK = 17
_GET_LINK = 18
_SET_LINK = 19
_NEW_ADDRESS = 20
_DELETE_ADDRESS = 21
_GET_ADDRESS = 22
_NEW_ROUTE = 24
_DELETE_ROUTE = 25
_GET_ROUTE = 26
_LINK_EVENTS = 0x1
_IPV4_EVENTS = 0x10
_IPV6_EVENTS = 0x100
_SCOPE_GLOBAL = 0
_SCOPE_HOST = 254
_MAIN_TABLE = 254
_LOCAL_TABLE = 255
_ROUTE_TO = 1
_ROUTE_INTERFACE = 4
_ROUTE_GATEWAY = 5
_ROUTE_METRIC = 6
_ROUTE_EXPIRES = 23
_BY_KERNEL = 2  # RTPROT_KERNEL, as for any address; network managers leave such routes alone
_UNICAST = 1
_LOCAL = 2
# Return the routing table entry, which names the interface even for a local address.
_FIB_MATCH = 0x2000
# linux/if_addr.h, linux/if.h
_PREFIX_ADDRESS = 1
_OWN_ADDRESS = 2
_LABEL = 3
_LIFETIMES = 6
_MORE_FLAGS = 8
_PREFIX_METRIC = 9  # ignored before Linux 4.18
_NO_DAD = 0x02
_PERMANENT = 0x80
_NO_PREFIX_ROUTE = 0x200
_CARRIER = 0x10000
# linux/if_link.h, linux/ip.h: IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_INET_CONF, IPV4_DEVCONF_PROMOTE_SECONDARIES
_HARDWARE_ADDRESS = 1
_PROTOCOLS = 26
_SETTINGS = 1
_PROMOTE_SECONDARIES = 20
# linux/sockios.h, linux/if.h: SIOCGIFFLAGS, IFF_UP, IFF_RUNNING
_GET_FLAGS = 0x8913
_UP_AND_RUNNING = 0x41
_NO_ARP = 0x80
# asm-generic/socket.h, linux/filter.h: SO_ATTACH_FILTER, and classic BPF instructions
_ATTACH_FILTER = 26
_LOAD_HALFWORD = 0x28
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06

_HEADER = struct.Struct("=IHHII")  # nlmsghdr: size, type, flags, number, port
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: size, type
_ADDRESS = struct.Struct("=BBBBI")  # ifaddrmsg: family, prefix, flags, scope, interface
_LINK = struct.Struct("=BxHiII")  # ifinfomsg: family, type, interface, flags, changed flags
_ROUTE = struct.Struct("=8BI")  # rtmsg: family, prefixes, …, type, flags
_LIFE = struct.Struct("=4I")  # ifa_cacheinfo: preferred and valid lifetime in s, timestamps
_NUMBER = struct.Struct("=i")
_UNSIGNED = struct.Struct("=I")
_FLAGS = struct.Struct("=16sH22x")  # ifreq: name, flags
_IP = (socket.AF_INET, socket.AF_INET6)


class InterfaceAddress(NamedTuple):
    """An IP address in canonical form and its prefix length, on the interface with this index.

    `label` is an IPv4 alias such as "eth0:1". It is set when the address is added, and not by a renewal.
    """

    interface: int
    address: str
    prefix: int
    label: str | None = None

    @property
    def is_in_network(self) -> bool:
        """True for an IPv4 address with a prefix shorter than /32."""
        return ":" not in self.address and self.prefix < 32

    @property
    def needs_route(self) -> bool:
        """True for an IPv6 address with a prefix shorter than /128, whose route `RouteSocket` manages.

        If the kernel managed it, removing the address could delete the host's own route to that prefix.
        """
        return ":" in self.address and self.prefix < 128

    @property
    def metric(self) -> int:
        """The metric of the route to the prefix. A later release must find it again.

        It is high, so that the host's own routes take precedence. It also differs between addresses, because
        IPv6 merges routes with the same metric, and gives the result the lifetime of the latest address.
        """
        return (1 << 30) + (zlib.crc32(self.address.encode()) >> 2)


class AssignedAddress(NamedTuple):
    """A local address. A permanent one has no lifetime, so raftctl did not add it.

    `is_vip`: it has one of the two lifetimes that raftctl uses, which no DHCP server or router would assign.
    """

    placed: InterfaceAddress
    is_permanent: bool
    is_vip: bool = False


class Route(NamedTuple):
    """The index of the interface that leads to an address, and whether a router is in between."""

    interface: int
    has_gateway: bool


class AddressRemoved(NamedTuple):
    """An address was removed or has expired."""

    placed: InterfaceAddress


class AddressAdded(NamedTuple):
    """An address was added or renewed."""

    placed: InterfaceAddress


class AddressOrder(NamedTuple):
    """The order of IPv4 VIPs relative to the host's own addresses.

    `numbered` holds the interfaces that have a global address of their own. `misplaced` holds the VIPs listed
    before that address, for example after DHCP replaced it. Re-adding them moves them to the end.
    """

    numbered: frozenset[int] = frozenset()
    misplaced: tuple[InterfaceAddress, ...] = ()


class LinkState(NamedTuple):
    """The state of an interface. As an event, it follows any change or a removal, and may repeat."""

    interface: int
    has_carrier: bool
    hardware_address: bytes  # empty if it has none


class EventsLost(NamedTuple):
    """The kernel's socket buffer overflowed and events were dropped."""


Event = Union[AddressAdded, AddressRemoved, LinkState, EventsLost]


def family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_running(interface: str) -> bool:
    """Return True if the named interface is up and has a carrier. Never blocks. Raises `OSError`."""
    return _flags(interface) & _UP_AND_RUNNING == _UP_AND_RUNNING


def uses_arp(interface: str) -> bool:
    """Return True unless the named interface has the NOARP flag. Never blocks. Raises `OSError`."""
    return not _flags(interface) & _NO_ARP


def _flags(interface: str) -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        reply = fcntl.ioctl(any_socket, _GET_FLAGS, _FLAGS.pack(interface.encode(), 0))
    flags: int = _FLAGS.unpack(reply)[1]
    return flags


class RouteSocket:
    """Sends rtnetlink requests. Changes need CAP_NET_ADMIN. Not thread-safe."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self._socket.settimeout(_TIMEOUT_S)
        self._number = itertools.count(1)

    def set(
        self, addresses: Sequence[InterfaceAddress], lifetime_s: int, numbered: Container[int] = ()
    ) -> list[int]:
        """Add or renew addresses for `lifetime_s` in one system call. Return an errno or 0 for each.

        IPv6 addresses skip duplicate address detection, so they are usable at once.

        None of them becomes the source address of outgoing connections. An IPv6 address is marked deprecated
        (RFC 6724 §5). On a `numbered` interface (see `order`), an IPv4 address has global scope and sorts
        after the interface's own, which the kernel and `hostname -I` prefer. Elsewhere a /32 gets host scope,
        which is never a source but sorts first.
        """
        bodies = [_encode_address(each, lifetime_s, each.interface in numbered) for each in addresses]
        replies = self._change(_NEW_ADDRESS, _CREATE | _REPLACE, bodies)
        routed = [each for each, reply in zip(addresses, replies) if each.needs_route and not reply]
        expires = _attribute(_ROUTE_EXPIRES, _UNSIGNED.pack(lifetime_s))
        # Errors are expected: EEXIST when this renews a route, and ENETDOWN while the interface is down.
        self._change(_NEW_ROUTE, _CREATE, [_encode_ipv6_route(each) + expires for each in routed])
        return replies

    def remove(self, addresses: Sequence[InterfaceAddress]) -> list[int]:
        """Remove addresses and their routes. Return an errno for each, or 0 if it is now absent."""
        replies = self._change(_DELETE_ADDRESS, 0, [_encode_address(placed) for placed in addresses])
        # A route may have expired already.
        self._change(_DELETE_ROUTE, 0, [_encode_ipv6_route(each) for each in addresses if each.needs_route])
        # The interface may be gone, and the address with it.
        return [0 if reply in (errno.EADDRNOTAVAIL, errno.ENODEV) else reply for reply in replies]

    def stop_receiving(self, placed: InterfaceAddress) -> None:
        """Delete the local route of an address, so that it can still send but no longer receives.

        Only removing the address and adding it again undoes this. Does nothing if the route is not in the
        local table, as in a VRF.
        """
        address_family = family(placed.address)
        packed = socket.inet_pton(address_family, placed.address)
        body = _ROUTE.pack(address_family, 8 * len(packed), 0, 0, _LOCAL_TABLE, 0, _SCOPE_HOST, _LOCAL, 0)
        self._change(_DELETE_ROUTE, 0, [body + _attribute(_ROUTE_TO, packed)])

    def promote_secondaries(self, interface: int) -> None:
        """Make the kernel keep a subnet's secondary IPv4 addresses when the primary is removed.

        See https://docs.kernel.org/networking/ip-sysctl.html. Raises `OSError`.
        """
        setting = _attribute(_PROMOTE_SECONDARIES, _NUMBER.pack(1))
        body = _attribute(_PROTOCOLS, _attribute(socket.AF_INET, _attribute(_SETTINGS, setting)))
        (error,) = self._change(_SET_LINK, 0, [_LINK.pack(0, 0, interface, 0, 0) + body])
        if error:
            raise OSError(error, os.strerror(error))

    def _change(self, kind: int, flags: int, bodies: Sequence[bytes]) -> list[int]:
        return [error for error, _ in self._exchange(kind, _ACK | flags, bodies)]

    def _query(self, kind: int, flags: int, body: bytes) -> list[bytes]:
        """Return the reply bodies for one request. Raises `OSError`, also if a dump never stabilizes."""
        for _ in range(_TRIES):
            ((error, replies),) = self._exchange(kind, flags, [body])
            if error != errno.EAGAIN:
                break
        if error:
            raise OSError(error, os.strerror(error))
        return replies

    def _exchange(self, kind: int, flags: int, bodies: Sequence[bytes]) -> list[tuple[int, list[bytes]]]:
        """Send the requests in one system call and return (errno, reply bodies) for each.

        An interrupted dump yields EAGAIN.
        """
        errors: dict[int, int] = {}
        replies: dict[int, list[bytes]] = {next(self._number): [] for _ in bodies}
        if bodies:
            self._socket.send(
                b"".join(
                    _message(kind, _REQUEST | flags, number, body) for number, body in zip(replies, bodies)
                )
            )
        all_flags = 0
        while len(errors) < len(replies):
            for found, reply_flags, number, body in _messages(self._socket.recv(_BUFFER)):
                if number not in replies:
                    continue
                all_flags |= reply_flags
                if found in (_ERROR, _DONE):
                    error = -_NUMBER.unpack_from(body)[0]
                    errors[number] = errno.EAGAIN if all_flags & _DUMP_INTERRUPTED else error
                else:
                    replies[number].append(body)
        return [(errors[number], found) for number, found in replies.items()]

    def addresses(self) -> list[AssignedAddress]:
        """Return the IP addresses on all interfaces."""
        # The dump includes other families, such as MCTP.
        bodies = self._query(_GET_ADDRESS, _DUMP, _ADDRESS.pack(0, 0, 0, 0, 0))
        return [_decode_address(body) for body in bodies if body[0] in _IP]

    def link(self, interface: int) -> LinkState:
        """Return the state of the interface with this index. Raises `OSError`."""
        (reply,) = self._query(_GET_LINK, _ACK, _LINK.pack(0, 0, interface, 0, 0))
        return _decode_link(reply, exists=True)

    def order(self, virtual: Container[InterfaceAddress]) -> AddressOrder:
        """Return the position of the `virtual` addresses among this host's IPv4 addresses."""
        numbered = set()
        leading = []
        for body in self._query(_GET_ADDRESS, _DUMP, _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)):
            placed, _, is_vip = _decode_address(body)
            if placed in virtual:
                if placed.interface not in numbered:
                    leading.append(placed)
            elif _ADDRESS.unpack_from(body)[3] == _SCOPE_GLOBAL and not is_vip:
                numbered.add(placed.interface)
        misplaced = tuple(placed for placed in leading if placed.interface in numbered)
        return AddressOrder(frozenset(numbered), misplaced)

    def interface_for(self, address: str) -> int | None:
        """Return the index of the interface that has `address` or is directly connected to its network.

        Returns None if there is none. Never blocks on Linux 4.14 or later.
        """
        route = self.route_to(address)
        return route.interface if route and not route.has_gateway else None

    def route_to(self, address: str) -> Route | None:
        """Return the route to `address`, or None unless it has exactly one interface. Raises `OSError`."""
        packed = socket.inet_pton(family(address), address)
        body = _ROUTE.pack(family(address), 8 * len(packed), 0, 0, 0, 0, 0, 0, _FIB_MATCH)
        try:
            (reply,) = self._query(_GET_ROUTE, _ACK, body + _attribute(_ROUTE_TO, packed))
        except OSError as error:
            if error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL):
                return None
            raise
        attributes = _attributes(reply[_ROUTE.size :])
        if _ROUTE.unpack_from(reply)[7] not in (_UNICAST, _LOCAL) or _ROUTE_INTERFACE not in attributes:
            return None
        return Route(_NUMBER.unpack(attributes[_ROUTE_INTERFACE])[0], _ROUTE_GATEWAY in attributes)

    def close(self) -> None:
        self._socket.close()


class RouteEvents:
    """Reports address and interface changes made by any process. Needs no privileges."""

    def __init__(self, *, additions: bool = False) -> None:
        """`additions` enables `AddressAdded`, which fires on every VIP renewal."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        if not additions:
            _drop_messages(self._socket, _NEW_ADDRESS)
        self._socket.bind((0, _LINK_EVENTS | _IPV4_EVENTS | _IPV6_EVENTS))
        self._socket.setblocking(False)

    def fileno(self) -> int:
        """Return the descriptor, which is readable when there are events."""
        return self._socket.fileno()

    def read(self) -> list[Event]:
        """Return the pending events without blocking."""
        events: list[Event] = []
        while True:
            try:
                data = self._socket.recv(_BUFFER)
            except BlockingIOError:
                return events
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                events.append(EventsLost())
                continue
            for kind, _, _, body in _messages(data):
                if kind == _DELETE_ADDRESS:
                    events.append(AddressRemoved(_decode_address(body).placed))
                elif kind == _NEW_ADDRESS:
                    events.append(AddressAdded(_decode_address(body).placed))
                elif kind in (_NEW_LINK, _DELETE_LINK):
                    events.append(_decode_link(body, exists=kind == _NEW_LINK))

    def close(self) -> None:
        self._socket.close()


def _drop_messages(sock: socket.socket, kind: int) -> None:
    """Have the kernel discard messages of type `kind`, so that they do not wake this process (socket(7))."""
    program = (
        (_LOAD_HALFWORD, 0, 0, 4),  # the type in `_HEADER`, read in network byte order
        (_JUMP_IF_EQUAL, 0, 1, socket.htons(kind)),
        (_RETURN, 0, 0, 0),
        (_RETURN, 0, 0, _BUFFER),
    )
    code = array.array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    sock.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", len(program), code.buffer_info()[0]))


# --- messages


def _encode_address(
    placed: InterfaceAddress, lifetime_s: int | None = None, is_numbered: bool = False
) -> bytes:
    """Encode the body of an address request, with lifetimes unless `lifetime_s` is None."""
    is_ipv6 = family(placed.address) == socket.AF_INET6
    packed = socket.inet_pton(family(placed.address), placed.address)
    # An IPv4 address with a network prefix is a secondary, so it is never a source either, and Linux requires
    # it to have the primary's scope.
    scope = _SCOPE_GLOBAL if is_ipv6 or is_numbered or placed.is_in_network else _SCOPE_HOST
    flags = _NO_DAD if is_ipv6 else 0
    body = _ADDRESS.pack(family(placed.address), placed.prefix, flags, scope, placed.interface)
    body += _attribute(_OWN_ADDRESS, packed) + _attribute(_PREFIX_ADDRESS, packed)
    if lifetime_s is None:
        return body
    if is_ipv6:
        body += _attribute(_MORE_FLAGS, _UNSIGNED.pack(flags | _NO_PREFIX_ROUTE))
    else:
        body += _attribute(_PREFIX_METRIC, _NUMBER.pack(placed.metric))
    if placed.label:
        body += _attribute(_LABEL, os.fsencode(placed.label) + b"\0")
    return body + _attribute(_LIFETIMES, _LIFE.pack(0 if is_ipv6 else lifetime_s, lifetime_s, 0, 0))


def _encode_ipv6_route(placed: InterfaceAddress) -> bytes:
    """Encode the body of a request for the route to the prefix of an IPv6 address."""
    return (
        _ROUTE.pack(socket.AF_INET6, placed.prefix, 0, 0, _MAIN_TABLE, _BY_KERNEL, _SCOPE_GLOBAL, _UNICAST, 0)
        + _attribute(_ROUTE_TO, socket.inet_pton(socket.AF_INET6, placed.address))
        + _attribute(_ROUTE_INTERFACE, _NUMBER.pack(placed.interface))
        + _attribute(_ROUTE_METRIC, _NUMBER.pack(placed.metric))
    )


def _decode_address(body: bytes) -> AssignedAddress:
    address_family, prefix, flags, _, interface = _ADDRESS.unpack_from(body)
    attributes = _attributes(body[_ADDRESS.size :])
    # On a point-to-point link (PPP), `_PREFIX_ADDRESS` is the address of the remote end.
    packed = attributes.get(_OWN_ADDRESS) or attributes[_PREFIX_ADDRESS]
    # For an address without a label, the kernel reports the interface's name, which cannot contain a colon.
    name = os.fsdecode(attributes.get(_LABEL, b"").rstrip(b"\0"))
    label = name if ":" in name else None
    placed = InterfaceAddress(interface, socket.inet_ntop(address_family, packed), prefix, label)
    if flags & _PERMANENT or _LIFETIMES not in attributes:
        return AssignedAddress(placed, bool(flags & _PERMANENT))
    left_s = _LIFE.unpack(attributes[_LIFETIMES])[1]
    return AssignedAddress(
        placed, False, left_s <= LIFETIME_S or PAUSED_LIFETIME_S // 2 < left_s <= PAUSED_LIFETIME_S
    )


def _decode_link(body: bytes, *, exists: bool) -> LinkState:
    _, _, interface, flags, _ = _LINK.unpack_from(body)
    hardware_address = _attributes(body[_LINK.size :]).get(_HARDWARE_ADDRESS, b"")
    return LinkState(interface, exists and bool(flags & _CARRIER), hardware_address)


def _message(kind: int, flags: int, number: int, body: bytes) -> bytes:
    return _HEADER.pack(_HEADER.size + len(body), kind, flags, number, 0) + body


def _attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def _messages(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield the type, flags, sequence number and body of each message in a datagram."""
    for (_, kind, flags, number, _), body in _parts(data, _HEADER):
        yield kind, flags, number, body


def _attributes(data: bytes) -> dict[int, bytes]:
    return {kind: value for (_, kind), value in _parts(data, _ATTRIBUTE)}


def _parts(data: bytes, head: struct.Struct) -> Iterator[tuple[tuple[int, ...], bytes]]:
    """Yield the header and value of each length-prefixed, 4-byte-aligned part of `data`."""
    at = 0
    while at < len(data):
        header = head.unpack_from(data, at)
        if not head.size <= header[0] <= len(data) - at:
            raise InvariantError(f"netlink message of {len(data)} bytes has a part of {header[0]} at {at}")
        yield header, data[at + head.size : at + header[0]]
        at += (header[0] + 3) & ~3
