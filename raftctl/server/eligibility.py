"""Tracks whether this node is eligible to lead. It is not while it is drained or its health check fails.

An ineligible node still votes and replicates, but campaigns later than the others and is normally not
promoted (see cluster/candidacy.py for the exceptions). If it is elected because no other node could be, it
acts as an interim leader. A drain is a marker file in the data directory, so it survives restarts.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time

from raftctl.failover.checks import CheckReport, CheckStatus
from raftctl.server.inbox import Inbox, NodeCall
from raftctl.util.fs import sync_directory, write_atomic

_NAME = "drained"


class Drain:
    """The marker file of a drained node. `is_on` mirrors the state on disk. Thread-safe."""

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(data_dir, _NAME)
        self._lock = threading.Lock()
        self.is_on = _may_exist(self._path)

    def set(self, is_on: bool) -> None:
        """Create or remove the file durably; raise `OSError` if the change may not have reached the disk."""
        with self._lock:
            if is_on:
                write_atomic(self._path, b"")
            elif self.is_on:
                # An operator may have removed it by hand, which has the same effect.
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(self._path)
                sync_directory(os.path.dirname(self._path))
            self.is_on = is_on


def _may_exist(path: str) -> bool:
    """Return False only if `path` definitely does not exist, so that an error never cancels a drain."""
    try:
        os.stat(path)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return True


class EligibilityState:
    """The drain state and the latest check report. Thread-safe, but only the main thread calls `take`."""

    def __init__(self, drain: Drain, inbox: Inbox, *, has_check: bool) -> None:
        """With `has_check`, the verdict is unknown until the supervisor's first report."""
        self.drain = drain
        self._inbox = inbox
        self.checks = CheckReport((CheckStatus("", since=time.time()),) if has_check else ())

    def take(self, report: CheckReport) -> list[CheckStatus]:
        """Store the supervisor's report, and return the checks that have reached a new verdict."""
        before = self.checks
        self.checks = report
        return report.changes_since(before)

    def apply_drain(self) -> None:
        """Pass the drain state to the node, after a drain's leadership transfer or after an undrain."""
        # Read `is_on` on the node thread, because two concurrent changes may be posted out of order.
        self._inbox.post(NodeCall(lambda node, now: node.set_drained(self.drain.is_on)))
