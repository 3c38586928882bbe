"""Reloads the configuration on request. config/reloading.py lists the keys that can be reloaded.

The supervisor must not block on a disk, so a thread reads and validates the file and opens the log files. The
loop then receives either a `ReloadedConfig` or an error message, so a file is applied entirely or not at all.
Only one read runs at a time, even if it hangs. It includes the checks of `reload_check`, and may take as
long as it makes progress. `main` and `child` apply the changes.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from typing import Callable, NamedTuple

from raftctl import ipc
from raftctl.config import permissions
from raftctl.config.loader import load_for_running
from raftctl.config.reloading import find_changes, serialize, update
from raftctl.config.schema import Config, NodeConfig
from raftctl.preflight import reload_check
from raftctl.preflight.reload_check import EditedNode
from raftctl.preflight.site import find_own_service
from raftctl.util import logs, progress
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Loop, Timer


class LoadedNode(NamedTuple):
    """The configuration that a node is running. See `EditedNode` for `voters`."""

    config: NodeConfig
    voters: tuple[str, ...] = ()


class ReloadedConfig(NamedTuple):
    """A valid configuration.

    `opened` holds the descriptors of newly opened log files: the supervisor's, then one for each node. None
    means that the path has not changed.
    """

    loaded: Config
    nodes: tuple[NodeConfig, ...]
    opened: tuple[int | None, ...]


class ConfigReload:
    """Reads the file on each `start`. Requests during a read are coalesced. Runs on the event loop.

    `done(config, error)` is called after each read, with either a configuration or an error message. It is
    also called immediately for a request that arrives while an earlier read has stalled.
    `running()` is called before each read.
    """

    def __init__(
        self,
        loop: Loop,
        loaded: Config,
        running: Callable[[], Sequence[LoadedNode]],
        done: Callable[[ReloadedConfig | None, str], None],
    ) -> None:
        self._loop = loop
        self._path = loaded.path
        self._done = done
        self._loaded = loaded
        self._running = running
        self._checking = threading.Event()  # set by the reader thread while it runs the checks
        self._log_files = [loaded.log_file, *(node.config.log_file for node in running())]
        # `_timer` is unset while `_is_reading` if the reader thread has been given up.
        self._is_reading = self._is_queued = False
        self._timer = Timer()
        self.started_ns = 0  # the latest result answers the requests before this monotonic time

    def start(self) -> None:
        """Start reading the file in a thread. Does not block."""
        if self._is_reading:
            self._is_queued = True
            if not self._timer.is_set:
                self._report_busy()
            return
        log_files = tuple(self._log_files)
        nodes = self._running()
        self.started_ns = time.monotonic_ns()
        work = progress.ThreadProgress()
        self._loop.in_thread("reload", lambda: work.run(lambda: self._read(nodes, log_files)), self._on_read)
        self._is_reading = True
        self._is_queued = False
        self._timer = self._loop.after(progress.POLL_NS, lambda: self._poll(work))

    def _read(
        self, nodes: Sequence[LoadedNode], log_files: Sequence[str | None]
    ) -> tuple[ReloadedConfig | None, str]:
        try:
            loaded, found = read(self._path, [node.config for node in nodes])
            self._check(nodes, loaded, found)
            paths = [loaded.log_file, *(node.log_file for node in found)]
            return ReloadedConfig(loaded, found, _open_changed(log_files, paths)), ""
        except RaftctlError as error:
            return None, str(error)

    def _check(self, nodes: Sequence[LoadedNode], loaded: Config, found: Sequence[NodeConfig]) -> None:
        edited = [
            # A new address or service name takes effect only at a restart.
            EditedNode(
                after._replace(address=before.address, service_name=before.service_name),
                find_changes(self._loaded, loaded, before, after),
                voters,
            )
            for (before, voters), after in zip(nodes, found)
        ]
        self._checking.set()
        try:
            running = loaded._replace(nodes=tuple(node.config for node in edited))
            reload_check.require_usable(find_own_service(running), edited)
            for node in edited:
                reload_check.require_dropins(node)
            service = find_own_service(self._loaded)
            for (before, _), node in zip(nodes, edited):
                reload_check.require_no_new_hazard(service, before, node.config)
        finally:
            self._checking.clear()

    def _on_read(self, result: tuple[ReloadedConfig | None, str]) -> None:
        reloaded, _ = result
        self._is_reading = False
        if not self._timer.is_set:
            _close(reloaded.opened if reloaded else ())
        else:
            self._timer.cancel()
            if reloaded:
                self._log_files = [reloaded.loaded.log_file, *(node.log_file for node in reloaded.nodes)]
            self._done(*result)
        if self._is_queued:
            self.start()

    def _poll(self, work: progress.ThreadProgress) -> None:
        if not (why := work.poll()):
            self._timer = self._loop.after(progress.POLL_NS, lambda: self._poll(work))
            return
        if self._checking.is_set():
            problem = f"checking the changes {why}; check any new scripts, then try again"
        else:
            problem = f"reading {why}" + "; check for a hung file system" * work.is_stalled
        self._done(None, f"{self._path}: {problem}")
        if self._is_queued:
            self._report_busy()

    def _report_busy(self) -> None:
        self.started_ns = time.monotonic_ns()
        self._done(None, f"{self._path}: an earlier reload is still busy; will retry when it ends")


def read(path: str, nodes: Sequence[NodeConfig]) -> tuple[Config, tuple[NodeConfig, ...]]:
    """Return the validated file, and its version of the running `nodes`. Raises `UsageError`."""
    loaded = load_for_running([node.address.host for node in nodes], path, environ=os.environ)
    permissions.require_trusted(loaded)
    found = loaded.find(nodes)
    if any(len(serialize(update(node, new))) > ipc.RELOAD_LIMIT for node, new in zip(nodes, found)):
        raise UsageError(
            f"{path}: a node's settings exceed {ipc.RELOAD_LIMIT // 1024} KiB, the limit for a reload; "
            "move long commands into scripts, or restart raftctl"
        )
    return loaded, found


def _open_changed(current: Sequence[str | None], wanted: Sequence[str | None]) -> tuple[int | None, ...]:
    """Open the log files whose path has changed. Raises `UsageError`, leaving none open."""
    opened: list[int | None] = []
    try:
        for before, after in zip(current, wanted):
            opened.append(None if before == after else logs.open_target(after))
    except RaftctlError:
        _close(opened)
        raise
    return tuple(opened)


def _close(opened: Sequence[int | None]) -> None:
    for descriptor in opened:
        if descriptor is not None and descriptor != logs.STANDARD_ERROR:
            os.close(descriptor)
