"""Finds out which units a SIGKILL has reached, and records them for `status` without blocking (P6.4)."""

from __future__ import annotations

import functools
from collections.abc import Sequence

from raftctl.failover.units.stop import KillReason
from raftctl.resources.context import NodeContext
from raftctl.storage.incidents import Incidents
from raftctl.util.logs import Worker

# A process that exits waits this long for the disk.
_EXIT_WAIT_S = 2.0
_QUEUE_LIMIT = 1024


def find_hit(names: Sequence[str], lines: Sequence[str], *, has_failed: bool) -> list[str]:
    """Return the units that had processes, given the result of `systemctl kill --fail` for `names`.

    It prints "Failed to kill unit NAME: ..." for each of the others. After any other error, it has done
    nothing. If it has timed out without a word, systemd may still carry out the request.
    """
    missed = [name for name in names if any(f" {name}: " in line for line in lines)]
    return [] if has_failed and any(lines) and not missed else [name for name in names if name not in missed]


class KillRecorder:
    """Runs on the event loop. Its thread starts with the first kill."""

    def __init__(self, context: NodeContext) -> None:
        self._log = context.log
        self._file = Incidents(context.config.data_dir)
        self._worker = Worker("kills", _QUEUE_LIMIT)

    def record(self, units: Sequence[str], reason: KillReason) -> None:
        self._log.error("killed %s: %s", ", ".join(units), reason.value)
        self._worker.start()
        self._worker.put(functools.partial(self._file.append_kills, units, reason.value, self._log))

    def close(self) -> None:
        self._worker.stop(_EXIT_WAIT_S)
