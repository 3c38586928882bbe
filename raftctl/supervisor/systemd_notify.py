"""Sends READY=1, STATUS=…, STOPPING=1 and WATCHDOG=1 to systemd. See sd_notify(3).

Each message uses a new socket, so that it also reaches a systemd that has been re-executed. systemd accepts
messages only from the unit's main process (NotifyAccess=main), so nodes and hooks do not get NOTIFY_SOCKET.
systemd restarts the service if no WATCHDOG=1 arrives within WatchdogSec=. A hung supervisor cannot send it,
and a supervisor whose node hangs withholds it.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping, Sequence

from raftctl.supervisor.child import NodeSupervisor
from raftctl.supervisor.lifecycle import NodePhase
from raftctl.util.event_loop import Loop

_RETRY_NS = 1_000_000_000
# How long the nodes may take to exit after their resources have stopped.
_EXIT_MARGIN_NS = 30_000_000_000


def notify(text: str) -> bool:
    """Send the `NAME=value` lines of `text` to $NOTIFY_SOCKET, and return True on success.

    Never blocks or raises. Returns False if the variable is unset, nothing is listening, or the queue that
    all services share is full. A STATUS can be lost that way; the caller retries READY=1.
    """
    path = os.fsencode(os.environ.get("NOTIFY_SOCKET", ""))
    if not path:
        return False
    # A leading @ stands for the NUL byte of the abstract namespace.
    address = b"\0" + path[1:] if path[:1] == b"@" else path
    kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    try:
        with socket.socket(socket.AF_UNIX, kind) as sender:
            sender.sendto(text.encode("utf-8", "replace"), address)
    except OSError:
        return False
    return True


class ServiceStatus:
    """Reports state changes of `nodes` to systemd. Runs on the event loop."""

    def __init__(self, loop: Loop, nodes: Sequence[NodeSupervisor]) -> None:
        self._loop = loop
        self._nodes = nodes
        self._log = logging.getLogger()
        self._sent_status = ""
        self._has_sent_ready = self._is_stopping = False

    def notify_stopping(self) -> None:
        """Send STOPPING=1; READY=1 never follows it."""
        self._is_stopping = True
        notify("STOPPING=1")
        limit_ns = max(node.shutdown_limit_ns for node in self._nodes)
        self._extend_timeout(self._loop.now() + limit_ns + _EXIT_MARGIN_NS)

    def _extend_timeout(self, until_ns: int) -> None:
        """Ask systemd to wait until `until_ns`: managed units may need longer than our TimeoutStopSec=."""
        left_us = (until_ns - self._loop.now()) // 1000
        if left_us > 0 and os.environ.get("NOTIFY_SOCKET") and not notify(f"EXTEND_TIMEOUT_USEC={left_us}"):
            self._loop.after(_RETRY_NS, lambda: self._extend_timeout(until_ns))

    def notify_changes(self) -> None:
        """Send STATUS if it has changed, and READY=1 when that is due."""
        texts = {node.config.name: node.status_text for node in self._nodes}
        text = "; ".join(texts.values() if len(texts) == 1 else map(": ".join, texts.items()))
        if text != self._sent_status and notify("STATUS=" + text.replace("\n", " ")):
            self._sent_status = text
        if not self._has_sent_ready and self._is_ready():
            self._has_sent_ready = True
            self._log.info("all nodes are ready or waiting for an address")
            self._notify_ready()

    def _is_ready(self) -> bool:
        """Return True if every node is ready or waiting for an address. Failed nodes are ignored.

        `systemctl start` and the boot wait for READY=1, and an address may not appear for an hour.
        """
        remaining = [
            node for node in self._nodes if node.fatal_status is None and node.phase is not NodePhase.FINISHED
        ]
        return bool(remaining) and not self._is_stopping and all(node.has_started for node in remaining)

    def _notify_ready(self) -> None:
        if os.environ.get("NOTIFY_SOCKET") and not self._is_stopping and not notify("READY=1"):
            self._loop.after(_RETRY_NS, self._notify_ready)


# WATCHDOG=1 is withheld once a node has this many unanswered pings. The supervisor kills it later.
WATCHDOG_MISSED_PINGS = 3
# The number of messages sent per watchdog timeout.
_FEEDS_PER_TIMEOUT = 4


def feed_watchdog(loop: Loop, environ: Mapping[str, str], nodes: Sequence[NodeSupervisor]) -> None:
    """Send WATCHDOG=1 periodically while all nodes respond, if the watchdog is enabled in `environ`."""
    timeout_us = environ.get("WATCHDOG_USEC", "")
    is_ours = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())

    def feed() -> None:
        if all(node.missed_pings < WATCHDOG_MISSED_PINGS for node in nodes):
            notify("WATCHDOG=1")
        loop.after(int(timeout_us) * 1000 // _FEEDS_PER_TIMEOUT, feed)

    if is_ours and timeout_us.isascii() and timeout_us.isdigit() and int(timeout_us):
        feed()
