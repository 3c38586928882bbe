"""The file `killed`, which names the units that raftctl has killed until an operator clears it (P6.4).

The supervisor, `after-stop` and the keeper each append lines, and the node reports them:

    1767225600 redis-server.service it had not stopped after an hour
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

from raftctl.util.fs import reason, sync_directory

_LINE = re.compile(r"(\d{1,11}) ([!-~]+) ([ -~]+)\n")
# Only the end of a longer file is read.
_LIMIT = 64 << 10


class Kill(NamedTuple):
    at: int  # Unix time
    unit: str
    why: str


class KillLog:
    """`kills` mirrors the file as of the last `refresh`, oldest first. Thread-safe; all methods block."""

    def __init__(self, data_dir: str) -> None:
        self.path = os.path.join(data_dir, "killed")
        self.kills: tuple[Kill, ...] = ()
        self._lock = threading.Lock()

    def append(self, units: Sequence[str], why: str, log: logging.Logger) -> None:
        """Record durably that `units` were killed just now. A failure is only logged."""
        text = "".join(f"{int(time.time())} {unit} {why}\n" for unit in units)
        try:
            with open(self.path, "a", encoding="utf-8") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            sync_directory(os.path.dirname(self.path))
        except OSError as error:
            log.error(
                "cannot record the kill in %s, so status will not show it: %s", self.path, reason(error)
            )

    def refresh(self) -> None:
        """Read the file, without its damaged lines. Raises `OSError`."""
        with self._lock:
            text = ""
            with contextlib.suppress(FileNotFoundError), open(self.path, "rb") as file:
                file.seek(max(file.seek(0, os.SEEK_END) - _LIMIT, 0))
                text = file.read(_LIMIT).decode("ascii", "replace")
            self.kills = tuple(Kill(int(at), unit, why) for at, unit, why in _LINE.findall(text))

    def clear(self) -> None:
        """Remove the file durably. Raises `OSError`."""
        with self._lock:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.path)
                sync_directory(os.path.dirname(self.path))
            self.kills = ()
