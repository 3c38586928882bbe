"""Reloads the configuration after SIGHUP. config/reloading.py lists the keys that can be reloaded.

The supervisor must not block on a disk, so a thread reads and validates the file and opens the log files. The
loop then receives either a `ReloadedConfig` or an error message, so a file is applied entirely or not at all.
Only one read runs at a time, even if it hangs. `main` and `child` apply the changes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Callable, NamedTuple

from raftctl import ipc
from raftctl.config import permissions
from raftctl.config.loader import load_for_running
from raftctl.config.reloading import serialize, update
from raftctl.config.schema import Config, NodeConfig
from raftctl.util import logs
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Loop, Timer

DEADLINE_NS = 10_000_000_000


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
    also called immediately for a request that arrives while an earlier read is hung past its deadline.
    """

    def __init__(
        self,
        loop: Loop,
        loaded: Config,
        nodes: Sequence[NodeConfig],
        done: Callable[[ReloadedConfig | None, str], None],
    ) -> None:
        self._loop = loop
        self._path = loaded.path
        self._done = done
        self._nodes = tuple(nodes)
        self._log_files = [loaded.log_file, *(node.log_file for node in nodes)]
        # `_deadline` is unset while `_is_reading` if the reader thread has timed out.
        self._is_reading = self._is_queued = False
        self._deadline = Timer()
        self.started_ns = 0  # the monotonic time at which the latest read began

    def start(self) -> None:
        """Start reading the file in a thread. Does not block."""
        if self._is_reading:
            self._is_queued = True
            if not self._deadline.is_set:
                self._done(None, f"{self._path}: an earlier read is still hung; will retry when it returns")
            return
        log_files = tuple(self._log_files)
        self.started_ns = time.monotonic_ns()
        self._loop.in_thread("reload", lambda: self._read(log_files), self._on_read)
        self._is_reading = True
        self._is_queued = False
        self._deadline = self._loop.after(DEADLINE_NS, self._time_out)

    def _read(self, log_files: Sequence[str | None]) -> tuple[ReloadedConfig | None, str]:
        try:
            return read(self._path, self._nodes, log_files), ""
        except RaftctlError as error:
            return None, str(error)

    def _on_read(self, result: tuple[ReloadedConfig | None, str]) -> None:
        reloaded, _ = result
        self._is_reading = False
        if not self._deadline.is_set:
            _close(reloaded.opened if reloaded else ())
        else:
            self._deadline.cancel()
            if reloaded:
                self._log_files = [reloaded.loaded.log_file, *(node.log_file for node in reloaded.nodes)]
            self._done(*result)
        if self._is_queued:
            self.start()

    def _time_out(self) -> None:
        self._done(
            None,
            f"{self._path}: read timed out after {DEADLINE_NS // 1_000_000_000} s; "
            "check for a hung file system",
        )


def read(path: str, nodes: Sequence[NodeConfig], log_files: Sequence[str | None]) -> ReloadedConfig:
    """Read and validate the file for the running `nodes`. Raises `UsageError`, leaving no file open.

    `log_files` are the paths of the log files that are currently open, starting with the supervisor's.
    """
    loaded = load_for_running([node.address.host for node in nodes], path, environ=os.environ)
    permissions.require_trusted(loaded)
    found = loaded.find(nodes)
    if any(len(serialize(update(node, new))) > ipc.RELOAD_LIMIT for node, new in zip(nodes, found)):
        raise UsageError(
            f"{path}: a node's settings exceed {ipc.RELOAD_LIMIT // 1024} KiB, the limit for a reload; "
            "move long commands into scripts, or restart raftctl"
        )
    opened: list[int | None] = []
    try:
        for before, after in zip(log_files, [loaded.log_file, *(node.log_file for node in found)]):
            opened.append(None if before == after else logs.open_target(after))
    except RaftctlError:
        _close(opened)
        raise
    return ReloadedConfig(loaded, found, tuple(opened))


def _close(opened: Sequence[int | None]) -> None:
    for descriptor in opened:
        if descriptor is not None and descriptor != logs.STANDARD_ERROR:
            os.close(descriptor)
