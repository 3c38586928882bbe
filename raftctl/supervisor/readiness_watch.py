"""Reports what a standby lacks in order to take over, for `status`. See `raftctl.preflight.standby_check`.

A poll only looks at files. systemd is asked again after a daemon-reload or an edit, or if its answer is old.
"""

from __future__ import annotations

import time

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import Report
from raftctl.preflight.standby_check import Needs, find_gaps, find_needs
from raftctl.preflight.unit_view import UnitQueryError
from raftctl.resources.context import NodeContext
from raftctl.resources.output import shown_line
from raftctl.supervisor.hazard_watch import GENERATED_UNITS, find_expiry_ns
from raftctl.util.fs import file_version
from raftctl.util.quantities import SECOND

POLL_NS = 10 * SECOND
# A gap is reported once this many polls in a row have found it, because a package may be being replaced.
_POLLS = 3
# The first poll counts at once, or a restart would cause an alert that the problem has cleared.
_FIRST_POLL_NS = 2 * SECOND
_REPORT_LIMIT = 4


class ReadinessWatch:
    """Runs on the event loop. Each poll has a thread of its own, and none starts while the last one hangs."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._is_standby = True
        self._is_closed = False
        self._streaks: dict[str, int] | None = None
        # Used only by the thread: systemd's last answer, its inputs, and when it expires.
        self._needs = Needs()
        self._inputs: object = None
        self._expires_ns = 0
        self._timer = context.loop.after(_FIRST_POLL_NS, self._poll)
        context.reports.publish(ipc.Readiness())

    def follow(self, report: Report) -> None:
        self._is_standby = not (report.record or report.emergency.resources)

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()

    def _poll(self) -> None:
        node = self._context.config
        if self._is_standby and node.services:
            self._context.loop.in_thread("readiness", lambda: self._inspect(node), self._finish)
        else:
            self._finish([])

    def _inspect(self, node: NodeConfig) -> list[str]:
        gaps = find_gaps(self._needs)
        inputs = node.services, file_version(GENERATED_UNITS)
        started_ns = time.monotonic_ns()
        # A new gap is checked at once, because systemd rereads a stopped unit even without a daemon-reload.
        if (inputs, gaps) == self._inputs and started_ns < self._expires_ns:
            return gaps
        try:
            self._needs = find_needs(node)
        except UnitQueryError:
            return gaps  # the unit driver reports that systemd does not answer
        gaps = find_gaps(self._needs)
        self._inputs = inputs, gaps
        self._expires_ns = find_expiry_ns(started_ns, has_problem=bool(gaps))
        return gaps

    def _finish(self, gaps: list[str]) -> None:
        if self._is_closed:
            return
        before = dict.fromkeys(gaps, _POLLS) if self._streaks is None else self._streaks
        self._streaks = {gap: before.get(gap, 0) + 1 for gap in gaps}
        lasting = [shown_line(gap) for gap, polls in self._streaks.items() if polls >= _POLLS]
        self._context.reports.publish(ipc.Readiness(tuple(lasting[:_REPORT_LIMIT])))
        self._timer = self._context.loop.after(POLL_NS, self._poll)
