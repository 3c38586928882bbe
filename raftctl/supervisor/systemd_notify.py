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

from raftctl.resources.systemd import guards
from raftctl.resources.systemd.systemctl import keep_stop_timeout
from raftctl.supervisor.child import NodeSupervisor
from raftctl.supervisor.lifecycle import NodePhase
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import SECOND

_RETRY_NS = 1_000_000_000
# How long the nodes may take to exit after their resources have stopped.
_EXIT_MARGIN_NS = 30_000_000_000
# Each extension is short, so that systemd still kills a raftctl that hangs in its stop.
_EXTENSION_NS = 90 * SECOND
# A quicker stop leaves no trace in systemd's configuration.
_SLOW_STOP_NS = 20 * SECOND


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
        self._stop_ends_ns = 0

    def notify_stopping(self) -> None:
        """Send STOPPING=1; READY=1 never follows it. Each call restarts the time that the stop may take."""
        limit_ns = max(node.shutdown_limit_ns for node in self._nodes)
        self._stop_ends_ns = self._loop.now() + limit_ns + _EXIT_MARGIN_NS
        if self._is_stopping:
            return
        self._is_stopping = True
        notify("STOPPING=1")
        if os.environ.get("NOTIFY_SOCKET"):
            self._extend_timeout()
            self._loop.after(_SLOW_STOP_NS, lambda: self._outlast_reloads(limit_ns + _EXIT_MARGIN_NS))

    def _extend_timeout(self) -> None:
        """Keep systemd waiting: managed units may need longer than our TimeoutStopSec=."""
        left_ns = min(self._stop_ends_ns - self._loop.now(), _EXTENSION_NS)
        if left_ns > 0:
            notify(f"EXTEND_TIMEOUT_USEC={left_ns // 1000}")
        self._loop.after(_RETRY_NS, self._extend_timeout)

    def _outlast_reloads(self, limit_ns: int) -> None:
        def finished(error: str) -> None:
            if error:
                self._log.warning("a daemon-reload could cut this stop short: %s", error)

        service = self._nodes[0].config.service_name
        if any(node.config.services for node in self._nodes) and guards.is_in_use(service):
            self._loop.in_thread("timeout", lambda: keep_stop_timeout(service, limit_ns // SECOND), finished)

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
