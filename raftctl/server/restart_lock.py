"""Releases the restart lock that an interrupted or failed `svcrestart` or `apply` has left to this node.

A running command holds a file lock on the data directory, and the node leaves the restart lock to it. See
`cli/install/rolling_restart.py`. The node also ends the pause in which that command has restarted it.
"""

from __future__ import annotations

import logging
import os

from raftctl.kv.rules import RESTART_LOCK_KEY, UPGRADE_PAUSE_KEY
from raftctl.observe.restart_recovery import RestartRecovery, awaits_first_check, is_upgrade_pause
from raftctl.server.api import CommandHandlers
from raftctl.server.node_handle import NodeHandle
from raftctl.storage.disk_io import SYSTEM
from raftctl.storage.side_files import RestartRecord, read_restart_record
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import open_directory
from raftctl.util.logs import Worker

_TIMEOUT_S = 5.0

_log = logging.getLogger(__name__)


class RestartLockReleaser:
    """Releases the lock, or sets the handle's `kept_lock`. Has a thread, as it waits for disk and peers."""

    def __init__(self, handle: NodeHandle, handlers: CommandHandlers, incarnation: int) -> None:
        self._handle = handle
        self._handlers = handlers
        self._incarnation = incarnation
        self._recovery: RestartRecovery | None = None
        self._worker = Worker("restart-lock", 1)  # started when this node first holds the lock

    def poll(self) -> None:
        """Check the lock soon, if this node holds it. Main thread; does not block."""
        latest = self._handle.latest
        holder, revision = latest.restart_lock or (b"", 0)
        if holder != self._handle.address.encode() or latest.stopping or not latest.leader_address:
            return
        self._worker.start()
        self._worker.put(lambda: self._check(revision))

    def _check(self, revision: int) -> None:
        try:
            is_running = self._is_command_running()
            before = read_restart_record(self._handle.config.data_dir)
            if before and (before.revision != revision or before.incarnation == self._incarnation):
                before = None  # the restart is yet to come
            if before or not is_running:
                self._end_pause(has_restarted=bool(before))
            why = "" if is_running else self._try_release(revision, before)
        except (OSError, RaftctlError) as error:
            why = f"it could not be released yet: {error}"
        self._handle.kept_lock = (revision, why)

    def _end_pause(self, *, has_restarted: bool) -> None:
        names, revision = self._handle.latest.upgrade_pause or (b"", 0)
        if not revision:
            return
        status = self._handlers.cluster_status(_TIMEOUT_S)
        if not is_upgrade_pause(status, names.decode(errors="replace")):
            if not has_restarted:
                return  # the killed command's request may still be on its way
        elif awaits_first_check(status):
            return
        else:
            self._handlers.pausing.set_paused(_TIMEOUT_S, "the end of an upgrade", is_on=False)
        self._handlers.delete_key(UPGRADE_PAUSE_KEY, revision, _TIMEOUT_S)

    def _is_command_running(self) -> bool:
        descriptor = open_directory(self._handle.config.data_dir)
        try:
            return not SYSTEM.try_lock(descriptor)
        finally:
            os.close(descriptor)

    def _try_release(self, revision: int, before: RestartRecord | None) -> str:
        """Release the lock and return "", or return why it stays."""
        if before is None:
            return "svcrestart or apply failed or was interrupted before it completed a restart"
        if self._recovery is None or self._recovery.before != before:
            self._recovery = RestartRecovery(before)
        obstacle = self._recovery.find_obstacle(self._handlers.cluster_status(_TIMEOUT_S))
        if obstacle or self._handle.latest.upgrade_pause:
            return f"since its restart, {obstacle.text}" if obstacle else ""
        # A command that has started meanwhile rewrites the key before it relies on it, so this then fails.
        self._handlers.delete_key(RESTART_LOCK_KEY, revision, _TIMEOUT_S)
        _log.info("released the restart lock: this node has recovered from its restart")
        return ""
