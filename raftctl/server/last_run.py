"""Remembers when this host last ran the resources, in the file `last-run`.

A run counts once it has lasted `PROOF_S` and its monitors have passed. The file is written only from then on,
so no failover waits for it, and it trails the truth by at most `_SAVE_EVERY_S`.
"""

from __future__ import annotations

import logging
import os
import threading
import time

from raftctl.failover.model import State
from raftctl.ipc import MonitorVerdict
from raftctl.observe.report import PROOF_S
from raftctl.server.node_handle import NodeHandle
from raftctl.storage import side_files
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason, write_atomic

_NAME = "last-run"
_SAVE_EVERY_S = 60

_log = logging.getLogger(__name__)


class LastRunRecorder:
    """Maintains the handle's `last_run_at`. Only the constructor blocks."""

    def __init__(self, handle: NodeHandle) -> None:
        self._handle = handle
        self._run = (0, 0)  # the takeover record, and how often a unit has restarted
        self._counts_at_s = 0.0  # monotonic
        self._saved_at = 0
        self._has_warned = False
        self._thread = threading.Thread()
        try:
            handle.last_run_at = side_files.read(handle.config.data_dir, _NAME, _decode) or 0
        except RaftctlError as error:
            _log.warning("%s; status will not show when this host last ran the resources", error)

    def poll(self) -> None:
        """Call this about once a second, from the main thread."""
        handle = self._handle
        report = handle.resources
        run = report.record, report.restarts
        if report.state is not State.RUNNING or report.waiting_for:
            self._counts_at_s = 0.0
        elif run != self._run or not self._counts_at_s:
            self._run = run
            self._counts_at_s = time.monotonic() + PROOF_S
            self._saved_at = 0
        elif time.monotonic() >= self._counts_at_s and (
            handle.supervisor.monitors == MonitorVerdict(handle.latest.view.term, passed=True)
        ):
            at = handle.last_run_at = int(time.time())
            if abs(at - self._saved_at) >= _SAVE_EVERY_S and not self._thread.is_alive():
                self._saved_at = at
                self._thread = threading.Thread(target=self._save, args=(at,), name=_NAME, daemon=True)
                self._thread.start()

    def _save(self, at: int) -> None:
        path = os.path.join(self._handle.config.data_dir, _NAME)
        try:
            write_atomic(path, f"{at}\n".encode())
        except OSError as error:
            if not self._has_warned:
                _log.warning("cannot write %s: %s", path, reason(error))
            self._has_warned = True


def _decode(raw: bytes) -> int:
    if not (raw.strip().isdigit() and len(raw) <= 12):
        raise ValueError("not a Unix time")
    return int(raw)
