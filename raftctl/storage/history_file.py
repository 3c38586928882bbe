"""The file `history` in the data directory: one `HistoryEntry` per line, as JSON.

No decision depends on the file, so it is not synced, and an error only loses entries. When it exceeds
`LIMIT_BYTES`, it is atomically replaced by a shorter one. After a crash or a full disk the last line may be
torn: the next writer starts a new line, and readers skip the torn one.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence

from raftctl.failover.notify.history_entry import PROGRAM_EVENTS, HistoryEntry
from raftctl.util import codec
from raftctl.util.fs import open_regular, write_atomic
from raftctl.util.strict_json import parse_object

LIMIT_BYTES = 512 * 1024
ENTRY_LIMIT = 4096


def append_entries(path: str, entries: Sequence[HistoryEntry]) -> None:
    """Append `entries` to the file, creating it if necessary. One writer only; raises `OSError`."""
    descriptor = open_regular(path, os.O_RDWR | os.O_APPEND | os.O_CREAT)
    try:
        size = os.fstat(descriptor).st_size
        torn = size > 0 and os.pread(descriptor, 1, size - 1) != b"\n"
        data = (b"\n" if torn else b"") + b"".join(map(_line, entries))
        while data:
            data = data[os.write(descriptor, data) :]
        size = os.fstat(descriptor).st_size
        if size > LIMIT_BYTES:
            write_atomic(path, _shorten(os.pread(descriptor, size, 0)))
    finally:
        os.close(descriptor)


def _shorten(data: bytes) -> bytes:
    """Keep the newest quarter of a full file, and up to a quarter of older lines, without program events."""
    newest = _newest_lines(data, LIMIT_BYTES // 4)
    older = data[: len(data) - len(newest)].splitlines(keepends=True)
    kept = b"".join(line for line in older if (entry := _parse(line)) and entry.event not in PROGRAM_EVENTS)
    return _newest_lines(kept, LIMIT_BYTES // 4) + newest


def _newest_lines(data: bytes, limit: int) -> bytes:
    return data if len(data) <= limit else data[data.find(b"\n", len(data) - limit) + 1 :]


def _line(entry: HistoryEntry) -> bytes:
    line = json.dumps(codec.encode(entry), separators=(",", ":"))
    if len(line) > ENTRY_LIMIT:
        line = json.dumps(codec.encode(entry._replace(cause=entry.cause[:256])))
    return line.encode("ascii") + b"\n"


def _parse(line: bytes) -> HistoryEntry | None:
    """Return None for a torn line, or for an event that only a newer release knows."""
    try:
        return codec.decode(HistoryEntry, parse_object(line), lenient=True)
    except ValueError:
        return None


def read(path: str, count: int, *, programs: bool = True) -> list[HistoryEntry]:
    """Return the newest `count` entries, oldest first, or [] if there is no file.

    `programs` includes `PROGRAM_EVENTS`. Raises `OSError`. Any thread or process may call this.
    """
    return _in_order(read_as_written(path, count, programs=programs))


def read_as_written(path: str, count: int, *, programs: bool = True) -> list[HistoryEntry]:
    """Like `read`, but in the order in which this node learned of the events."""
    try:
        with open(open_regular(path, os.O_RDONLY), "rb") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(max(0, size - 2 * LIMIT_BYTES))
            lines = file.read(2 * LIMIT_BYTES).split(b"\n")
    except FileNotFoundError:
        return []
    entries: list[HistoryEntry] = []
    for line in reversed(lines):
        if len(entries) >= count:
            break
        entry = _parse(line)
        if entry and (programs or entry.event not in PROGRAM_EVENTS):
            entries.append(entry)
    return entries[::-1]


def _in_order(entries: list[HistoryEntry]) -> list[HistoryEntry]:
    """Sort the entries by time, but not across a point at which the host's clock was set back."""
    periods: list[list[HistoryEntry]] = [[]]
    clock = ""
    for entry in entries:
        if not entry.is_backdated:
            if entry.time < clock:
                periods.append([])
            clock = entry.time
        periods[-1].append(entry)
    return [entry for period in periods for entry in sorted(period, key=lambda entry: entry.time)]
