"""The file in the data directory that holds `LocalData`: what this host knows about its database (P10)."""

from __future__ import annotations

import json
import os
from typing import Callable

from raftctl.failover.database.following import LocalData
from raftctl.util import codec
from raftctl.util.event_loop import Loop
from raftctl.util.fs import open_regular, reason, write_atomic

FILE_NAME = "replication.json"
_SIZE_LIMIT = 64 << 10


def read(data_dir: str) -> LocalData:
    """Return the file's content. If it is missing or damaged, the defaults are the safe answer."""
    try:
        with open(os.path.join(data_dir, FILE_NAME), "rb", opener=open_regular) as file:
            return codec.decode(LocalData, json.loads(file.read(_SIZE_LIMIT)))
    except (OSError, ValueError, RecursionError):
        return LocalData()


def write(data_dir: str, data: LocalData) -> str:
    """Durably replace the file. Return an error message, or ""."""
    path = os.path.join(data_dir, FILE_NAME)
    try:
        # Root writes it in an emergency start, and the service's user must still be able to read it.
        write_atomic(path, json.dumps(codec.encode(data)).encode("ascii") + b"\n", 0o644)
    except OSError as error:
        return f"cannot write {path}: {reason(error)}"
    return ""


def _is_removed(path: str) -> bool:
    try:
        os.lstat(path)
    except OSError as error:  # the agent may have more privileges than this process
        return isinstance(error, FileNotFoundError)
    return False


class DatabaseFile:
    """Accesses the disk in threads, and calls each `on_done` on the loop. The simulator replaces it."""

    def __init__(self, loop: Loop, data_dir: str) -> None:
        self._loop = loop
        self._data_dir = data_dir

    def read(self, on_done: Callable[[LocalData], None]) -> None:
        self._loop.in_thread("database", lambda: read(self._data_dir), on_done)

    def write(self, data: LocalData, on_done: Callable[[str], None]) -> None:
        self._loop.in_thread("database", lambda: write(self._data_dir, data), on_done)

    def find_removed(self, copies: tuple[str, ...], on_done: Callable[[tuple[str, ...]], None]) -> None:
        self._loop.in_thread("database", lambda: tuple(filter(_is_removed, copies)), on_done)
