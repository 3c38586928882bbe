"""Identifies the client of a command connection and decides whether it has write access.

On the unix socket, root, the daemon's user and the raftctl group have write access. A TCP client has it only
if there is no secret and the port is bound to loopback. Everyone else is limited to the public actions.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import socket
import struct
from typing import Any, Callable, NamedTuple

from raftctl.util.addresses import is_loopback
from raftctl.util.errors import UsageError

GROUP = "raftctl"

# asm-generic/socket.h; the socket module has no name for it.
_SO_PEERGROUPS = 59
# The largest buffer that Python's getsockopt allows.
_GROUPS_SIZE = 1024


def _never_disconnected() -> bool:
    return False


class Caller(NamedTuple):
    """A client. `who` identifies it in logs ("root@h2", "tcp 127.0.0.1"); `transport` is "unix" or "tcp".

    `is_disconnected()` lets a long-running action notice that the client is gone. `is_local` is True for a
    client on this host. `is_privileged` is True for root and the daemon's user, who can read its files.
    `crowd()` is 0, unless the connection has a spare place; then it counts the requests in all such places.
    """

    can_write: bool
    who: str
    transport: str
    is_disconnected: Callable[[], bool] = _never_disconnected
    is_local: bool = False
    is_privileged: bool = False
    crowd: Callable[[], int] = int  # returns 0


def unix_caller(sock: socket.socket) -> Caller:
    """Identify a unix socket's client by its credentials at connect time."""
    _, user, group = peer_credentials(sock)
    # Check the group last: the lookup may block on a directory service, and root must not depend on that.
    can_write = _is_privileged(user) or is_in_group(sock, group, group_id(GROUP))
    who = f"{user_name(user)}@{socket.gethostname()}"
    return Caller(can_write, who, "unix", is_local=True, is_privileged=_is_privileged(user))


def is_known(sock: socket.socket) -> bool:
    """Return True if the client is root or the daemon's user. Never blocks."""
    return _is_privileged(peer_credentials(sock)[1])


def peer_credentials(sock: socket.socket) -> tuple[int, int, int]:
    """Return the (pid, uid, gid) of a unix socket's client at connect time."""
    return struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))


def has_write_access(sock: socket.socket, peer: tuple[int, int, int], allowed: int | None) -> bool:
    """Return True if `peer` (pid, uid, gid) is root, this user or in group `allowed`. Never blocks."""
    _, user, group = peer
    return _is_privileged(user) or is_in_group(sock, group, allowed)


def _is_privileged(user: int) -> bool:
    return user in (0, os.geteuid())


def tcp_caller(sock: socket.socket, address: Any, *, is_open: bool) -> Caller:
    """Identify a TCP client. `is_open` grants write access."""
    local_ip = sock.getsockname()[0]
    is_local = local_ip == address[0] or is_loopback(local_ip)
    return Caller(is_open, f"tcp {address[0]}", "tcp", is_local=is_local)


def is_in_group(sock: socket.socket, primary: int, gid: int | None) -> bool:
    """Return True if the client is in the group `gid`, which is None if the group does not exist.

    For a process with more than 256 groups, only the primary group counts.
    """
    if gid is None or gid == primary:
        return gid is not None
    try:
        groups = sock.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_SIZE)
    except OSError as error:
        if error.errno != errno.ERANGE:
            raise
        return False
    return (gid,) in struct.iter_unpack("I", groups)


def group_id(name: str) -> int | None:
    """Return the gid of `name`, or None. May block on a directory service."""
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def find_user(name: str) -> pwd.struct_passwd:
    """Look up a user or raise `UsageError`. May block on a directory service."""
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise UsageError(f"unknown user {name}; create it: useradd --system {name}") from None


def user_name(uid: int) -> str:
    """Return a user's name, or the uid if it has none. May block on a directory service."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
