"""Operates the database's unit through a shell that has stayed root."""

from __future__ import annotations

import contextlib
import select
import subprocess
import threading
from collections.abc import Iterator

from raftctl.util.errors import RaftctlError, not_none
from raftctl.util.installation import read_resource

# Debian's unit allows an hour for a stop.
UNIT_TIMEOUT_S = 3600.0


class UnitControl:
    """Create it as root. Thread-safe."""

    def __init__(self, unit: str, lock: str) -> None:
        self._unit = unit
        self._lock = threading.Lock()
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", read_resource("postgres/unit.sh").decode(), "raftctl", unit, lock],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def order(self, word: str) -> bool:
        """Carry out an order of `unit.sh`, and return whether it has succeeded. Raises `OSError`."""
        answers = not_none(self._shell.stdout)
        with self._lock:
            not_none(self._shell.stdin).write(f"{word}\n".encode())
            return bool(select.select([answers], [], [], UNIT_TIMEOUT_S)[0]) and answers.readline() == b"0\n"

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the unit stopped during the block. It then starts again, which this does not wait for."""
        if not self.order("hold"):
            raise RaftctlError(f"cannot stop {self._unit}")
        yield  # after an error, the exit of this process releases it
        self.order("release")
