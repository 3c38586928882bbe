"""Finds the live process that a unit's PIDFile= names; see systemd.service(5).

The service's user can often write that file, so nothing in it is trusted. Only /run and /proc are read,
because any other file system could hang the supervisor's main thread.
"""

from __future__ import annotations

import os

from raftctl.util import fs, process_groups
from raftctl.util.process_id import Group

RUNTIME = "/run"
# A process that is this much younger than the file has only reused the ID. It allows for clock adjustments.
_TOLERANCE_S = 5


def find_process(path: str) -> Group | None:
    """Return the ID and start time of the process in `path`; None if the file is unusable or stale."""
    if not _is_in_runtime(path):
        return None
    try:
        with open(fs.open_regular(path, os.O_RDONLY), "rb") as file:
            # In this order, a daemon that rewrites the file cannot make its old contents look new.
            written = os.fstat(file.fileno())
            pid = int(file.readline(32))
        process = Group(pid, process_groups.describe(pid).start_ticks)
        user = os.stat(f"/proc/{pid}").st_uid
    except (OSError, ValueError):
        return None  # usually there is no file, or no such process
    is_stale = process_groups.started_at(process) > written.st_mtime + _TOLERANCE_S
    return process if written.st_uid in (0, user) and not is_stale else None


def is_running(process: Group) -> bool:
    """Return True if a result of `find_process` has not exited yet."""
    try:
        return process_groups.describe(process.number).start_ticks == process.start_ticks
    except OSError:
        return False


def _is_in_runtime(path: str) -> bool:
    # Parents go first, so that no link is followed to another file system. systemd has normalized the path.
    return path == RUNTIME or (
        path.startswith(f"{RUNTIME}/") and _is_in_runtime(os.path.dirname(path)) and not os.path.islink(path)
    )
