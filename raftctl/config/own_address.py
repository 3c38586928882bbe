"""Finds this host's entry in a shared `clusterNodes` list: the one address that this host can bind.

This lets every host use the same file. The search resolves names, and may block as long as the resolver does.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any, Callable, Optional

from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError

# Takes a host name. Returns why this host cannot bind it, or None if it can.
BindProblem = Callable[[str], Optional[str]]
UNKNOWN_NAME = "unknown name"


def find_bind_problem(host: str) -> str | None:
    """Return why `host` is not a local address, or None if it is.

    Resolves the name and tries to bind a free port on each result. Blocks as long as the resolver does.
    """
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return UNKNOWN_NAME
    for family, _, _, _, sockaddr in found:
        if _is_local(family, sockaddr):
            return None
    why = "a leading zero means octal, and " if host.replace(".", "").isdigit() else ""
    return "not on this host" if found[0][4][0] == host else f"{why}{found[0][4][0]} is not on this host"


def _is_local(family: int, sockaddr: tuple[Any, ...]) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(sockaddr)
    except OSError:
        return False
    return not _allows_nonlocal_bind() or _routes_to_itself(family, sockaddr)


def _allows_nonlocal_bind() -> bool:
    # Hosts that run keepalived or HAProxy often enable these settings, which let any bind succeed.
    for family in ("ipv4", "ipv6"):
        try:
            with open(f"/proc/sys/net/{family}/ip_nonlocal_bind", "rb") as setting:
                if setting.read(1) == b"1":
                    return True
        except OSError:
            continue
    return False


def _routes_to_itself(family: int, sockaddr: tuple[Any, ...]) -> bool:
    """Return whether the kernel picks `sockaddr` itself as the source address for a UDP socket sent there."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((sockaddr[0], 9, *sockaddr[2:]))
            source = probe.getsockname()[0]
    except OSError:
        return False
    host: str = sockaddr[0]
    return host.startswith("127.") or str(source) == host


def own_address(listed: Sequence[Address], bind_problem: BindProblem) -> Address:
    """Return the one entry of `listed` that this host can bind.

    Raises `HostNotListed` if there is none, and `UsageError` if there are several.
    """
    problems = {entry: bind_problem(entry.host) for entry in listed}
    here = [entry for entry, problem in problems.items() if problem is None]
    if len(here) == 1:
        return here[0]
    if here:
        raise UsageError(
            f'{len(here)} entries of "clusterNodes" match this host '
            f"({', '.join(map(str, here))}); if one of them is another host, as after cloning a VM, correct "
            'its line in /etc/hosts; otherwise choose one with "address": "tcp://HOST:PORT"'
        )
    reasons = ", ".join(f"{entry}: {problem}" for entry, problem in problems.items())
    raise HostNotListed(
        f'no entry of "clusterNodes" matches this host ({reasons}); '
        'add this host to the list, or set "address": "tcp://HOST:PORT"'
    )


def assume(*hosts: str) -> BindProblem:
    """Return a `BindProblem` that accepts only `hosts`. It resolves nothing, so it works offline."""
    return lambda host: None if host in hosts else "not on this host"


def assume_first() -> BindProblem:
    """Return a `BindProblem` that accepts the first entry, for commands where any host will do."""
    first: list[str] = []

    def bind_problem(host: str) -> str | None:
        first.append(host)
        return None if host == first[0] else "not on this host"

    return bind_problem


class HostNotListed(UsageError):
    """No listed address belongs to this host. At boot, that may change once the network is up."""
