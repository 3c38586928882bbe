"""The files of the problems that outlast a reboot, until an operator clears them. The node reports them.

`killed` names the units that raftctl has killed (P6.4). The supervisor, `after-stop` and the keeper each
append lines to it:

    1767225600 redis-server.service it had not stopped after an hour

`failed-starts` has a line of the same form for each resource whose last start has failed (P5.9). Its text is
a JSON list of the cause and the log. Only the supervisor writes this file, and it replaces it each time.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import threading
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftctl.util import codec
from raftctl.util.fs import reason, sync_directory, write_atomic

_LINE = re.compile(r"(\d{1,11}) ([!-~]+) ([ -~]+)\n")
# Only the end of a longer file is read.
_LIMIT = 64 << 10


class Kill(NamedTuple):
    at: int  # Unix time
    unit: str
    why: str


class FailedStart(NamedTuple):
    """Anyone may read `why`. `log` may contain secrets: show it only to trusted clients."""

    at: int  # Unix time
    name: str
    why: str
    log: tuple[str, ...] = ()


class Incidents:
    """`kills` and `failed_starts` are as of the last `refresh`, oldest first. Thread-safe; methods block."""

    def __init__(self, data_dir: str) -> None:
        self.kills_path = os.path.join(data_dir, "killed")
        self.kills: tuple[Kill, ...] = ()
        self.failed_starts: tuple[FailedStart, ...] = ()
        self.cleared_at = 0.0  # the Unix time of this process's last `clear`
        self._starts_path = os.path.join(data_dir, "failed-starts")
        self._lock = threading.Lock()

    def append_kills(self, units: Sequence[str], why: str, log: logging.Logger) -> None:
        """Record durably that `units` were killed just now. A failure is only logged."""
        text = "".join(f"{int(time.time())} {unit} {why}\n" for unit in units)
        try:
            with open(self.kills_path, "a", encoding="utf-8") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            sync_directory(os.path.dirname(self.kills_path))
        except OSError as error:
            log.error(
                "cannot record the kill in %s, so status will not show it: %s", self.kills_path, reason(error)
            )

    def save_failed_starts(self, starts: Sequence[FailedStart]) -> None:
        """Replace the failed starts durably. Raises `OSError`."""
        text = "".join(f"{at} {name} {json.dumps([why, *log])}\n" for at, name, why, log in starts)
        if text:
            write_atomic(self._starts_path, text.encode())
        else:
            _remove(self._starts_path)

    def refresh(self) -> None:
        """Read the files, without their damaged lines. Raises `OSError`."""
        with self._lock:
            self.kills = tuple(Kill(*each) for each in _read(self.kills_path))
            self.failed_starts = tuple(self._read_failed_starts())

    def clear(self) -> None:
        """Remove the files durably. Raises `OSError`."""
        with self._lock:
            _remove(self.kills_path)
            _remove(self._starts_path)
            self.kills = self.failed_starts = ()
            self.cleared_at = time.time()

    def _read_failed_starts(self) -> Iterator[FailedStart]:
        for at, name, text in _read(self._starts_path):
            with contextlib.suppress(ValueError, RecursionError):
                why, *log = codec.decode(tuple[str, ...], json.loads(text))
                yield FailedStart(at, name, why, tuple(log))


def _read(path: str) -> list[tuple[int, str, str]]:
    text = ""
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        file.seek(max(file.seek(0, os.SEEK_END) - _LIMIT, 0))
        text = file.read(_LIMIT).decode("ascii", "replace")
    return [(int(at), name, rest) for at, name, rest in _LINE.findall(text)]


def _remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
        sync_directory(os.path.dirname(path))
