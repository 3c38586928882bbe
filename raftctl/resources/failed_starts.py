"""Keeps the failed starts of this host on disk for `status`, without delaying a failover (P5.9)."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Collection, Sequence

from raftctl.failover import model
from raftctl.failover.causes import Cause, describe
from raftctl.failover.notify.event_names import MONITOR
from raftctl.failover.starts import StartTracker, StartVerdict
from raftctl.resources.context import NodeContext
from raftctl.resources.output import shown_line
from raftctl.resources.settings import configured_resources
from raftctl.resources.systemd import systemctl
from raftctl.storage.incidents import FailedStart, Incidents
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason
from raftctl.util.logs import Worker

# journald needs a moment, and the failover should have the processor first.
_DELAY_S = 1.0
# A supervisor that exits waits this long for the record.
_EXIT_WAIT_S = 2.0
_QUEUE_LIMIT = 1024
# This keeps a member's report within its size limit.
_KEPT_STARTS = 3


class FailedStarts:
    """Runs on the event loop. Its thread starts with the first job, and does all I/O in order."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._tracker = StartTracker()
        self._files = Incidents(context.config.data_dir)
        self._worker = Worker("starts", _QUEUE_LIMIT)

    def observe(self, now: model.Now, event: model.Event, actions: Sequence[model.Action]) -> None:
        """Follow a step of the controller."""
        if isinstance(event, (model.Recover, model.Reload)):
            self._submit(StartVerdict(""))  # to drop what is no longer configured
        for verdict in self._tracker.observe(now, event, actions):
            self._submit(verdict)

    def on_monitors(self, cause: Cause | None) -> None:
        """All monitors have passed, or one has failed with `cause` without having passed since the start."""
        self._submit(StartVerdict(MONITOR, cause))

    def close(self) -> None:
        self._worker.stop(_EXIT_WAIT_S)

    def _submit(self, verdict: StartVerdict) -> None:
        config = self._context.config
        names = [each.name for each in configured_resources(config)]
        if config.monitors:
            names.append(MONITOR)
        self._worker.start()
        job = functools.partial(self._record, verdict, time.time(), names, verdict.name in config.services)
        if not self._worker.put(job):
            self._context.log.warning("cannot update the failed starts: the disk is not responding")

    def _record(self, verdict: StartVerdict, at: float, names: Collection[str], is_unit: bool) -> None:
        name, cause, began_at = verdict
        added = []
        if cause:
            time.sleep(_DELAY_S)
            # In a shutdown, systemd refuses to start anything. A host without systemd cannot tell.
            with contextlib.suppress(RaftctlError):
                if systemctl.shutdown_reason(systemctl.RESPONSE_TIMEOUT_NS):
                    return
            lines = self._read_log(cause.subject, began_at) if is_unit else []
            log = tuple(filter(None, map(shown_line, lines or [cause.output])))
            added = [FailedStart(int(at), name, describe(cause), log)]
        try:
            self._files.refresh()
            before = self._files.failed_starts
            starts = (*(each for each in before if each.name != name), *added)
            after = tuple(each for each in starts if each.name in names)[-_KEPT_STARTS:]
            if after != before:
                self._files.save_failed_starts(after)
        except OSError as error:
            self._context.log.error(
                "cannot update the failed starts in the data directory: %s", reason(error)
            )

    def _read_log(self, unit: str, since: float) -> list[str]:
        try:
            return systemctl.read_log(unit, since)
        except RaftctlError as error:
            self._context.log.warning("cannot read the log of %s: %s", unit, error)
            return []
