"""Connects to a daemon's unix socket. `raftctl state` imports this module, so it avoids slow imports."""

from __future__ import annotations

import errno
import os
import socket
import sys
import time

_OTHERS_WRITE = 0o002  # stat.S_IWOTH
# The delay before another attempt if the daemon's backlog is full.
_RETRY_S = 0.02


def public_socket(command: str) -> str:
    """Return the socket that every user may open, for the daemon whose command socket is `command`."""
    return os.path.splitext(command)[0] + ".public.sock"


def connect_command(sock: socket.socket, path: str) -> None:
    """Connect to the command socket `path` or, if this user may not open it, to the public socket.

    Raises `OSError`, like `connect_unix`.
    """
    try:
        connect_unix(sock, path)
    except PermissionError as error:
        if error.errno != errno.EACCES:
            raise
        connect_unix(sock, public_socket(path))


def connect_unix(sock: socket.socket, path: str) -> None:
    """Connect to a daemon's unix socket. The path may exceed the 107 bytes of sockaddr_un.

    Raises `OSError`, including `PermissionError` if another account could have planted the socket.
    """
    parent, name = os.path.split(os.path.abspath(path))
    directory = os.open(parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _connect(sock, f"/proc/self/fd/{directory}/{name}")
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        uid = int.from_bytes(credentials[4:8], sys.byteorder)
        if uid not in (0, os.geteuid()) and not is_owned_by(directory, uid):
            raise PermissionError(errno.EPERM, f"the socket is owned by untrusted uid {uid}")
    finally:
        os.close(directory)


def _connect(sock: socket.socket, path: str) -> None:
    """Connect, retrying until the socket's timeout while the daemon's backlog is full.

    On a socket with a timeout, a plain `sock.connect` would fail immediately.
    """
    start_s = time.monotonic()
    while True:
        try:
            sock.connect(path)
            return
        except BlockingIOError:
            if time.monotonic() - start_s >= (sock.gettimeout() or 0.0):
                raise
        time.sleep(_RETRY_S)


def is_owned_by(directory: int, uid: int) -> bool:
    """Return True if `uid` owns the open directory and neither it nor its parent is world-writable."""
    own = os.fstat(directory)
    parent = os.stat("..", dir_fd=directory)
    return own.st_uid == uid and not (own.st_mode | parent.st_mode) & _OTHERS_WRITE
