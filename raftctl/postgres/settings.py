"""Judges PostgreSQL's settings: which differ between two servers, and whom a server listens to. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

# These depend on the role, on the host, or on the hardware.
_LOCAL = re.compile(
    r"(primary_|recovery_|transaction_|huge_page|unix_socket_).*|restore_command|listen_addresses"
    r"|cluster_name|data_directory|(config|hba|ident|external_pid|ssl_cert|ssl_key)_file"
    r"|dynamic_shared_memory_type|hot_standby"
)
# The value of synchronous_standby_names that raftctl gives a primary.
_AWAITED = re.compile(r'^FIRST [0-9] \(("[0-9a-f]{16,}",?)+\)$')
_LOOPBACK = re.compile(r"localhost|127\..*|::1|")
_ADDRESS = re.compile(r"localhost|[0-9.]*|.*:.*")


def find_differences(own: Mapping[str, str], theirs: Mapping[str, str], hosts: Collection[str]) -> list[str]:
    """Return the settings that differ by more than the names and addresses `hosts`.

    >>> own = {"archive_command": "send h1", "fsync": "on", "cluster_name": "a", "app.key": "1"}
    >>> find_differences(own, {"archive_command": "send h2", "fsync": "off"}, ["h1", "h2"])
    ['app.key', 'fsync']
    """
    words = "|".join(map(re.escape, sorted(filter(None, hosts), key=len, reverse=True)))
    host = re.compile(rf"(?<![0-9A-Za-z.])({words or 'localhost'})(?![0-9A-Za-z])")
    return [
        name
        for name in sorted({*own, *theirs})
        if own.get(name) != theirs.get(name)
        and not _LOCAL.fullmatch(name)
        and len({host.sub("", _AWAITED.sub("", each.get(name, ""))) for each in (own, theirs)}) > 1
    ]


def find_unheard(listen: str, vips: Sequence[str], *, binds_absent: bool) -> list[str]:
    """Return whom a server with the listen_addresses `listen` misses.

    A server starts before it has the VIP, so listing that works only if the kernel `binds_absent` addresses.

    >>> find_unheard("localhost, 10.0.0.5", ["10.0.0.5"], binds_absent=False)
    ['10.0.0.5']
    >>> find_unheard("0.0.0.0", ["10.0.0.5", "fd00::5"], binds_absent=False)
    ['fd00::5']
    """
    entries = [each.strip(' "') for each in listen.lower().split(",")]
    has_name = not all(map(_ADDRESS.fullmatch, entries))  # it may stand for a VIP
    missed = [
        vip
        for vip in vips
        if not {"*", "::" if ":" in vip else "0.0.0.0"} & set(entries)
        and not (binds_absent and (vip in entries or has_name))
    ]
    return missed or (["the other servers"] if all(map(_LOOPBACK.fullmatch, entries)) else [])
