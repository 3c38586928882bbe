"""Tells from files whether a query of systemd would find anything new, at a hundredth of its cost.

For the sake of journald, systemd keeps a link for each service from its first process until it is down. That
is not a stable interface. So it decides only when to query, and only if raftctl's own service has a link.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection

from raftctl.failover.units.status import Statuses, is_service
from raftctl.resources.context import NodeContext
from raftctl.util.quantities import MILLISECOND

# Each daemon-reload recreates the directories of the generators in it.
RUNTIME = "/run/systemd"
# A second change within one tick of the kernel's clock would leave the same time.
_TICK_NS = 20 * MILLISECOND


class UnitHints:
    """Reads only tmpfs and /proc, so it does not block."""

    def __init__(self, context: NodeContext) -> None:
        self._own_unit = f"{context.config.service_name}.service"

    def has_link(self, unit: str) -> bool:
        return os.path.lexists(f"{RUNTIME}/units/invocation:{unit}")

    def is_running(self, pid: int) -> bool:
        return os.path.exists(f"/proc/{pid}")

    def stamp(self) -> object:
        """Return a value that changes when any service starts or has stopped, and with a daemon-reload."""
        try:
            times_ns = [os.stat(path).st_mtime_ns for path in (RUNTIME, f"{RUNTIME}/units")]
        except OSError:
            return object()
        is_settled = all(abs(time.time_ns() - each) > _TICK_NS for each in times_ns)
        return times_ns if is_settled and self.has_link(self._own_unit) else object()

    def find_up(self, group: Collection[str]) -> list[str]:
        """Return the units of `group` that are not down; none, unless it has only services."""
        return list(filter(self.has_link, group)) if all(map(is_service, group)) else []

    def is_unchanged(self, stamp: object, found: Statuses) -> bool:
        """Return True if `found`, from a query that followed `stamp`, seems to be true still.

        The one change that this misses is a requested stop, while the main process has not exited.
        """
        return stamp == self.stamp() and all(
            is_service(unit)
            and status.is_settled
            and self.has_link(status.alias_of or unit) == status.is_active
            and (not status.main_pid or self.is_running(status.main_pid))
            for unit, status in found.items()
        )
