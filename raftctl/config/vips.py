"""Parses the "vip" key: the virtual IP addresses that only the leader holds.

Each is written as "10.0.0.50", "10.0.0.50/24", or `{"address": …, "dev": …, "prefix": …, "label": …}`.
"""

from __future__ import annotations

import json
import re
import socket
from typing import Any, NamedTuple, Optional

from raftctl.config.spelling import why_unknown
from raftctl.util.addresses import packed
from raftctl.util.errors import UsageError, excerpt

_KEYS = ("address", "dev", "prefix", "label")
# IFNAMSIZ in linux/if.h, less the terminating NUL. It applies to labels too.
_DEVICE_LIMIT = 15


class VirtualAddress(NamedTuple):
    """An IP address in canonical form, its prefix length, and its interface (None: chosen by routing).

    Only an IPv4 address can have a `label`, which always contains a colon.
    """

    address: str
    prefix: int
    device: Optional[str] = None
    label: Optional[str] = None

    def __str__(self) -> str:
        return self.address


def parse(value: Any) -> VirtualAddress:
    """Parse one VIP from its JSON value. Raises `UsageError`."""
    fields = value if isinstance(value, dict) else {"address": value}
    for name in fields:
        if name not in _KEYS:
            raise UsageError(why_unknown(name, "key", _KEYS))
    written = fields.get("address")
    if isinstance(written, str) and (options := re.findall(r"\s(dev|label)\s+(\S+)", written)):
        ours = json.dumps({"address": written.split()[0], **dict(options)})
        raise UsageError(f"{excerpt(written)} is keepalived's notation; use {ours}")
    if isinstance(written, str) and "/" in written:
        if "prefix" in fields:
            raise UsageError(f'{excerpt(written)} already has a prefix length; remove "prefix"')
        written, _, length = written.partition("/")
        fields = {**fields, "prefix": int(length) if re.fullmatch("[0-9]{1,3}", length) else length}
    literal = packed(written) if isinstance(written, str) else None
    # Abbreviated IPv4 forms such as "10.1" are refused, as few people know them.
    if literal is None or len(literal) == 4 and socket.inet_ntoa(literal) != written:
        raise UsageError(
            f'{excerpt(written)} is not an IP address; use "10.0.0.50", "10.0.0.50/24" or '
            '{"address": "10.0.0.50", "dev": "eth0"}'
        )
    is_ipv6 = len(literal) == 16
    # Refuse multicast and reserved addresses, and those that are valid only on this host or its link.
    if literal[0] in ((0, 0xFE, 0xFF) if is_ipv6 else (0, 127, *range(224, 256))):
        raise UsageError(f"{written} cannot be used as a VIP; choose a unicast address on the hosts' network")
    longest = 128 if is_ipv6 else 32
    prefix = fields.get("prefix", longest)
    device = fields.get("dev")
    if type(prefix) is not int or not 1 <= prefix <= longest:
        raise UsageError(f'"prefix": {excerpt(prefix)} is not a prefix length; use 1 to {longest}')
    if device is not None and not (isinstance(device, str) and 0 < len(device) <= _DEVICE_LIMIT):
        raise UsageError(f'"dev": {excerpt(device)} is not an interface name; see: ip link')
    shortest = socket.inet_ntop(socket.AF_INET6, literal) if is_ipv6 else socket.inet_ntoa(literal)
    return VirtualAddress(shortest, prefix, device, _parse_label(fields.get("label"), is_ipv6=is_ipv6))


def _parse_label(label: object, *, is_ipv6: bool) -> str | None:
    if label is None:
        return None
    if is_ipv6:
        raise UsageError('"label": Linux supports labels only on IPv4 addresses; remove it')
    if isinstance(label, str) and len(label) > _DEVICE_LIMIT:
        raise UsageError(f'"label": {excerpt(label)} is too long; use at most {_DEVICE_LIMIT} characters')
    # Without a colon, ifconfig and others take the label for the name of an interface.
    if not (isinstance(label, str) and re.fullmatch("[!-~]+:[!-~]+", label)):
        raise UsageError(
            f'"label": {excerpt(label)} is not an address label; use the interface name, a colon and '
            'a suffix, such as "eth0:1"'
        )
    return label
