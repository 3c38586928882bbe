"""Reads the listening TCP ports of this network namespace; see proc_net(5)."""

from __future__ import annotations

import contextlib
import itertools

_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")
_LISTEN = "0A"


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
