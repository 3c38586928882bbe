"""Reports the hazards that a node runs with, for `status`. See `raftctl.preflight.hazards`.

The rules start several processes, and a large group is slow to query. So a poll only looks at some files, and
runs the rules if those or the configuration have changed, or if the last result is old.
"""

from __future__ import annotations

import time
from typing import Callable

from raftctl import ipc
from raftctl.config.schema import Config, NodeConfig
from raftctl.preflight import disk_check, hazards
from raftctl.preflight.rules import Defect
from raftctl.preflight.site import find_own_service
from raftctl.util.event_loop import Loop
from raftctl.util.fs import file_version
from raftctl.util.quantities import SECOND

POLL_NS = 2 * SECOND
_CALM_POLL_NS = 10 * SECOND  # while there is no problem that could clear
# systemd recreates this directory in each daemon-reload; see systemd.generator(7).
GENERATED_UNITS = "/run/systemd/generator"
# The age at which a result is renewed. A problem must clear soon, even if its remedy changes none of them.
_RECHECK_NS = 600 * SECOND
_RECHECK_PROBLEM_NS = 30 * SECOND
# Renewing a result takes at most one part in this many of the time.
_DUTY_CYCLE = 100
_REPORT_LIMIT = 8


def find_expiry_ns(started_ns: int, *, has_problem: bool) -> int:
    """Return when to renew the result of a query that began at this monotonic time, and has just ended."""
    lifetime_ns = _RECHECK_PROBLEM_NS if has_problem else _RECHECK_NS
    return started_ns + max(lifetime_ns, _DUTY_CYCLE * (time.monotonic_ns() - started_ns))


class HazardWatch:
    """Watches one node. Runs on the event loop, with one thread at a time for the rules.

    `running()` returns the file and the node as they are in effect. `report` is called with each change.
    """

    def __init__(
        self,
        loop: Loop,
        running: Callable[[], tuple[Config, NodeConfig]],
        report: Callable[[ipc.HazardReport], None],
    ) -> None:
        self._loop = loop
        self._running = running
        self._send = report
        self._report = ipc.HazardReport()
        # Used only by the thread: the inputs of the last result, and when it expires.
        self._inputs: object = None
        self._expires_ns = 0
        loop.after(POLL_NS, self._poll)

    def _poll(self) -> None:
        loaded, node = self._running()
        self._loop.in_thread("hazards", lambda: self._inspect(loaded, node), self._finish)

    def _inspect(self, loaded: Config, node: NodeConfig) -> list[Defect] | None:
        """Return the hazards, or None to keep the last result."""
        paths = [GENERATED_UNITS, disk_check.FSTAB] if node.services or node.replication else []
        inputs = node, list(map(file_version, paths + [script.argv[0] for _, script in node.scripts]))
        started_ns = time.monotonic_ns()
        if inputs == self._inputs and started_ns < self._expires_ns:
            return None
        found = hazards.find_hazards(find_own_service(loaded), node)
        self._inputs = inputs
        self._expires_ns = find_expiry_ns(started_ns, has_problem=found != [])
        return found

    def _finish(self, found: list[Defect] | None) -> None:
        if found is not None:
            shown = found[:_REPORT_LIMIT]
            report = ipc.HazardReport(tuple(each.cause for each in shown), tuple(each.hint for each in shown))
            if report != self._report:
                self._report = report
                self._send(report)
        self._loop.after(_CALM_POLL_NS if self._report == ipc.HazardReport() else POLL_NS, self._poll)
