"""Deadlines for blocking network calls. The client imports this module, so keep it light."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Sequence
from typing import Any


def time_left_s(deadline_s: float) -> float:
    """Return the time until the monotonic time `deadline_s`; raise `socket.timeout` if it has passed."""
    remaining_s = deadline_s - time.monotonic()
    if remaining_s <= 0:
        raise socket.timeout("timed out")
    return remaining_s


def resolve_host(host: str, port: int, deadline_s: float) -> Sequence[tuple[Any, ...]]:
    """Like `getaddrinfo`, but raise `OSError` at the monotonic time `deadline_s`.

    The resolver has no timeout, so it runs in a thread that may be abandoned.
    """
    import threading  # imported lazily: most commands use the unix socket

    found: list[Sequence[tuple[Any, ...]] | Exception] = []

    def resolve() -> None:
        try:
            found.append(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError) as error:
            found.append(error)

    thread = threading.Thread(target=resolve, daemon=True)
    thread.start()
    thread.join(time_left_s(deadline_s))
    if not found:
        raise OSError(errno.EHOSTUNREACH, "name lookup timed out")
    if isinstance(found[0], Exception):
        raise found[0]
    return found[0]
