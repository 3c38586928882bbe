"""The requests `changes` and `reload`, which the node passes on to its supervisor.

Each report of the supervisor carries the monotonic time at which it began to read the files. A report answers
every request that was made before that time, so requests need neither IDs nor a queue.
"""

from __future__ import annotations

import time
from typing import Callable, TypeVar

from raftctl import ipc
from raftctl.actions import ChangesRequest, Empty
from raftctl.config.pending import PendingChanges
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.server.node_handle import NodeHandle
from raftctl.util.error_codes import ErrorCode

_POLL_S = 0.01
_Report = TypeVar("_Report", ipc.ConfigStatus, ipc.ReloadResult, ipc.FenceTests)


class ConfigHandlers:
    """Each public method handles one action; see `_route` in server/api.py."""

    def __init__(self, handle: NodeHandle, notify: Callable[[ipc.FromNode], None]) -> None:
        self._handle = handle
        self._notify = notify

    def changes(self, request: ChangesRequest, timeout_s: float, caller: Caller) -> PendingChanges:
        message = ipc.InspectConfig(request.with_hazards)
        asked_ns = time.monotonic_ns()

        def latest() -> ipc.ConfigStatus:
            report = self._handle.supervisor.config
            if report.started_ns < asked_ns <= report.stalled_ns:
                problem = "the supervisor makes no progress in reading the configuration"
                raise CommandError(ErrorCode.TIMEOUT, problem, "check for a hung file system")
            return report

        report = ask_supervisor(self._notify, message, latest, timeout_s)
        if report is None:
            raise CommandError(
                ErrorCode.TIMEOUT, "the supervisor is still reading the configuration", "try again"
            )
        if report.error:
            raise CommandError(ErrorCode.REFUSED, _redact(report.error, caller))
        return report.changes

    def reload(self, request: Empty, timeout_s: float, caller: Caller) -> Empty:
        report = ask_supervisor(
            self._notify, ipc.ReloadConfig(), lambda: self._handle.supervisor.reload, timeout_s
        )
        if report is None:
            raise CommandError(
                ErrorCode.UNKNOWN_OUTCOME, "the reload has not finished", "see the daemon's log"
            )
        if report.error:
            raise CommandError(
                ErrorCode.REFUSED, f"reload failed, configuration unchanged: {_redact(report.error, caller)}"
            )
        return Empty()


def ask_supervisor(
    notify: Callable[[ipc.FromNode], None],
    message: ipc.FromNode,
    latest: Callable[[], _Report],
    timeout_s: float,
) -> _Report | None:
    """Send `message`, and return the report that answers it; None after `timeout_s`."""
    asked_ns = time.monotonic_ns()
    end_s = time.monotonic() + timeout_s
    notify(message)
    while (report := latest()).started_ns < asked_ns:
        if time.monotonic() >= end_s:
            return None
        time.sleep(_POLL_S)
    return report


def _redact(error: str, caller: Caller) -> str:
    """Hide `error` from a client that may be unable to read the configuration or script that it quotes."""
    if caller.is_privileged:
        return error
    return "the edited configuration cannot be used; to see why, repeat the command as root"
