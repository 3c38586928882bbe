"""Announces an IP address on the local network, and probes for other hosts that use it.

After a VIP moves, neighbors must update their cached hardware address. IPv4 uses gratuitous ARP (RFC 826,
RFC 5227 §2.3) and IPv6 uses unsolicited neighbor advertisements (RFC 4861 §7.2.6). Both need CAP_NET_RAW.
Nothing is sent on interfaces without an Ethernet address, such as tunnels.

failover/vip_timing.py decides when to announce.
"""

from __future__ import annotations

import contextlib
import fcntl
import select
import socket
import struct
import time
from collections.abc import Container, Mapping

_ETHERNET = 1  # linux/if_arp.h
_ARP = 0x0806
_IPV6 = 0x86DD
_REQUEST = 1
_REPLY = 2
_FOR_IPV4 = struct.pack("!HHBB", _ETHERNET, 0x0800, 6, 4)
_ARP_PACKET = struct.Struct("!6sH6s4s6s4s")  # _FOR_IPV4, operation, sender MAC and IP, target MAC and IP
_BROADCAST_MAC = b"\xff" * 6
_ZERO_MAC = bytes(6)
_NO_ADDRESS = bytes(4)

_IPV6_HEADER = struct.Struct("!IHBB16s16s")
_PSEUDO_HEADER = struct.Struct("!16s16sII")
_MESSAGE = struct.Struct("!BBHI16s")  # type, code, checksum, flags, target
_SOLICITATION = 135
_ADVERTISEMENT = 136
_IS_ROUTER = 0x80000000
_OVERRIDE = 0x20000000
_HARDWARE_OPTION = b"\x02\x01"  # option header: target link-layer address, 8 bytes in total
_ALL_NODES = socket.inet_pton(socket.AF_INET6, "ff02::1")
_SOLICITED_NODE = socket.inet_pton(socket.AF_INET6, "ff02::1:ff00:0")
# Receivers drop packets with a lower hop limit, because a router must have forwarded them (RFC 4861 §7.1).
_HOP_LIMIT = 255
# linux/icmpv6.h: ICMPV6_FILTER, and its words. Each message type has a bit, which blocks it if set.
_FILTER = 1
_FILTER_WORDS = struct.Struct("=8I")
# linux/sockios.h: SIOCGIFHWADDR, and its ifreq: name, kind, address.
_SIOCGIFHWADDR = 0x8927
_IFREQ = struct.Struct("=16s2x6s16x")
# More packets than a socket buffers by default. A flood must not keep the reader from its other work.
_READ_LIMIT = 512
_ROUTER_SETTING = "/proc/sys/net/ipv6/conf/{}/forwarding"


class _PacketSocket:
    """A packet socket on one interface, for ARP and neighbor discovery."""

    def __init__(self, interface: str) -> None:
        """Open the socket, which can send any protocol and receives ARP. Raises `OSError`."""
        self.interface = interface
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0)
        self.socket.setblocking(False)
        try:
            self.socket.bind((interface, _ARP))
        except OSError:
            self.socket.close()
            raise

    @property
    def own(self) -> bytes:
        """The interface's current Ethernet address, or b""."""
        _, _, _, kind, address = self.socket.getsockname()
        return address if kind == _ETHERNET else b""

    def send(self, protocol: int, receiver: bytes, packet: bytes) -> None:
        self.socket.sendto(packet, (self.interface, protocol, 0, 0, receiver))

    def send_arp(self, operation: int, sender: bytes, receiver: bytes, target: bytes) -> None:
        """Broadcast an ARP packet. `sender` and `target` are IPv4 addresses, `receiver` the target's MAC."""
        packet = _ARP_PACKET.pack(_FOR_IPV4, operation, self.own, sender, receiver, target)
        self.send(_ARP, _BROADCAST_MAC, packet)

    def send_icmpv6(self, source: bytes, to: bytes, message: bytes) -> None:
        """Fill in the checksum of `message` and send it to the multicast address `to` (RFC 2464 §7)."""
        pseudo = _PSEUDO_HEADER.pack(source, to, len(message), socket.IPPROTO_ICMPV6)
        message = message[:2] + _checksum(pseudo + message) + message[4:]
        header = _IPV6_HEADER.pack(6 << 28, len(message), socket.IPPROTO_ICMPV6, _HOP_LIMIT, source, to)
        self.send(_IPV6, b"\x33\x33" + to[12:], header + message)


def _checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071) of an even number of bytes."""
    return (0xFFFF - sum(struct.unpack(f"!{len(data) // 2}H", data)) % 0xFFFF).to_bytes(2, "big")


class Neighbors:
    """Announces and probes addresses on interfaces given by name. Not thread-safe.

    Sockets are kept open, because the kernel takes 10 to 30 ms to close one.
    """

    def __init__(self) -> None:
        self._sockets: dict[str, _PacketSocket] = {}
        self._advertisements: socket.socket | None = None

    def _open(self, interface: str) -> _PacketSocket:
        if interface not in self._sockets:
            self._sockets[interface] = _PacketSocket(interface)
        sock = self._sockets[interface]
        if sock.socket.getsockname()[0] != interface:  # it has been replaced under the same name
            sock.socket.bind((interface, _ARP))
        # Clear any pending error, or the next send would fail after the interface has been down.
        sock.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return sock

    def announce(self, interface: str, address: str) -> None:
        """Announce `address` once on `interface`. Raises `OSError`."""
        sock = self._open(interface)
        if not sock.own:
            return
        if ":" not in address:
            packed = socket.inet_aton(address)
            # Some systems learn from requests only, others only from replies.
            sock.send_arp(_REQUEST, packed, _ZERO_MAC, packed)
            sock.send_arp(_REPLY, packed, _BROADCAST_MAC, packed)
            return
        packed = socket.inet_pton(socket.AF_INET6, address)
        # A router that omits the router flag makes its neighbors drop their routes through it
        # (RFC 4861 §7.2.5).
        flags = _OVERRIDE | (_IS_ROUTER if _is_router(interface) else 0)
        message = _MESSAGE.pack(_ADVERTISEMENT, 0, 0, flags, packed) + _HARDWARE_OPTION + sock.own
        sock.send_icmpv6(packed, _ALL_NODES, message)

    def is_ethernet(self, interface: str) -> bool:
        """Return True if announcements and probes can be sent on `interface`. Raises `OSError`."""
        return bool(self._open(interface).own)

    def send_probe(self, interface: str, address: str) -> None:
        """Ask once who has `address`, without waiting for an answer. Raises `OSError`.

        Probes carry no sender IP address, so they do not alter neighbor caches (RFC 5227 §2.1.1,
        RFC 4862 §5.4.2).
        """
        sock = self._open(interface)
        if ":" in address and not self._advertisements:
            self._advertisements = _open_advertisements()
        if sock.own:
            _send_probe(sock, address)

    def read_answers(self, wanted: Container[str]) -> dict[str, str]:
        """Return the MAC address for each of `wanted` that another host has claimed since the last call.

        Never waits. Raises `OSError`, for example once after an interface has gone down.
        """
        claims = []
        for listener in self._listeners():
            parse = _read_arp if listener.family == socket.AF_PACKET else _read_advertised
            with contextlib.suppress(BlockingIOError):
                for _ in range(_READ_LIMIT):
                    address, mac = parse(listener.recv(2048, socket.MSG_DONTWAIT))
                    if address in wanted:
                        claims.append((address, mac))
        own = _own_hardware_addresses() if claims else []
        return {address: mac.hex(":") for address, mac in claims if mac not in own}

    def clear_errors(self) -> None:
        """Keep an interface that has gone down from failing the next `read_answers` for all the others."""
        for listener in self._listeners():
            listener.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    def probe(self, wanted: Mapping[str, str], wait_s: float, count: int = 2) -> dict[str, str]:
        """Probe `count` times in `wait_s` seconds for the addresses in `wanted` (address to interface).

        Returns the MAC address for each one that another host uses. Raises `OSError`.
        """
        found: dict[str, str] = {}
        self.clear_errors()
        self.read_answers(())
        for _ in range(count):
            for address, interface in wanted.items():
                self.send_probe(interface, address)
            deadline_s = time.monotonic() + wait_s / count
            while len(found) < len(wanted) and (left_s := deadline_s - time.monotonic()) > 0:
                select.select(self._listeners(), [], [], left_s)
                found.update(self.read_answers(wanted))
        return found

    def _listeners(self) -> list[socket.socket]:
        listeners = [sock.socket for sock in self._sockets.values()]
        return [*listeners, self._advertisements] if self._advertisements else listeners

    def close(self) -> None:
        for listener in self._listeners():
            listener.close()
        self._sockets.clear()
        self._advertisements = None


def _is_router(interface: str) -> bool:
    try:
        with open(_ROUTER_SETTING.format(interface), "rb") as file:
            return file.read().strip() != b"0"
    except FileNotFoundError:
        return False


def _own_hardware_addresses() -> list[bytes]:
    """Return the MAC addresses of all local interfaces, any of which may reply for a local address."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # the interface has just disappeared
                reply = fcntl.ioctl(any_socket, _SIOCGIFHWADDR, _IFREQ.pack(name.encode(), b""))
                found.append(_IFREQ.unpack(reply)[1])
    return found


def _open_advertisements() -> socket.socket:
    blocked = [0xFFFFFFFF] * 8
    word, bit = divmod(_ADVERTISEMENT, 32)
    blocked[word] &= ~(1 << bit)
    listener = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    listener.setsockopt(socket.IPPROTO_ICMPV6, _FILTER, _FILTER_WORDS.pack(*blocked))
    return listener


def _send_probe(sock: _PacketSocket, address: str) -> None:
    if ":" not in address:
        sock.send_arp(_REQUEST, _NO_ADDRESS, _ZERO_MAC, socket.inet_aton(address))
        return
    packed = socket.inet_pton(socket.AF_INET6, address)
    message = _MESSAGE.pack(_SOLICITATION, 0, 0, 0, packed)
    sock.send_icmpv6(bytes(16), _SOLICITED_NODE[:13] + packed[13:], message)


def _read_arp(data: bytes) -> tuple[str, bytes]:
    """Return the sender's IP and MAC address from an ARP packet, or empty values if it is not one."""
    if len(data) < _ARP_PACKET.size or not data.startswith(_FOR_IPV4):
        return "", b""
    _, _, own, sender, _, _ = _ARP_PACKET.unpack_from(data)
    return socket.inet_ntoa(sender), own


def _read_advertised(data: bytes) -> tuple[str, bytes]:
    """Return the target of a neighbor advertisement and its MAC address, or b"" if it has none."""
    if len(data) < _MESSAGE.size:
        return "", b""
    _, _, _, _, target = _MESSAGE.unpack_from(data)
    option = data[_MESSAGE.size : _MESSAGE.size + 8]
    return socket.inet_ntop(socket.AF_INET6, target), option[2:] if option[:2] == _HARDWARE_OPTION else b""
