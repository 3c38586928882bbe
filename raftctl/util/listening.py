"""Reads the TCP sockets of this network namespace; see proc_net(5)."""

from __future__ import annotations

import contextlib
import itertools
import socket
import struct
from collections.abc import Iterable

_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")
_LISTEN = "0A"
# FIN_WAIT2, TIME_WAIT and CLOSE: the peer knows that this end has closed.
_CLOSED = ("05", "06", "07")
# The kernel formats this many sockets in about the time that it takes to start a process.
_ROW_LIMIT = 2000


def read_ports() -> tuple[int, ...] | None:
    """Return the ports in order, or None if they cannot be read, as without a free descriptor."""
    ports = set()
    try:
        for path in _TABLES:
            with contextlib.suppress(FileNotFoundError), open(path, encoding="ascii") as file:  # no IPv6
                rows = map(str.split, itertools.islice(file, 1, None))
                # The listeners come first, so the number of connections does not matter.
                listeners = itertools.takewhile(lambda row: row[3] == _LISTEN, rows)
                ports |= {int(row[1].rpartition(":")[2], 16) for row in listeners}
    except OSError:
        return None
    return tuple(sorted(ports))


def may_have_connections(addresses: Iterable[str]) -> bool:
    """Return False if no open connection has one of the IP `addresses` as its local end."""
    ips = [ip for each in addresses for ip in ([each] if ":" in each else [each, f"::ffff:{each}"])]
    packed = (socket.inet_pton(socket.AF_INET6 if ":" in ip else socket.AF_INET, ip) for ip in ips)
    wanted = {"".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", each)) for each in packed}
    for path in _TABLES:
        try:
            with open(path, encoding="ascii") as file:
                for number, (_, local, _, state, *_) in enumerate(map(str.split, file)):
                    is_open = local.partition(":")[0] in wanted and state not in (_LISTEN, *_CLOSED)
                    if is_open or number > _ROW_LIMIT:
                        return True
        except OSError as error:
            return path == _TABLES[0] or not isinstance(error, FileNotFoundError)  # or there is no IPv6
    return False
