"""Reads the output of hooks, checks and system programs, and formats its last line for `status`."""

from __future__ import annotations

import os
from typing import Callable

from raftctl.util.event_loop import READ, Loop
from raftctl.util.quantities import SECOND

_CHUNK = 4096
_LINE_LIMIT = 4096
# A hook's output budget: the burst size and the sustained rate, which amounts to 700 MB a day.
_BURST_BYTES = 256 * 1024
_BYTES_PER_SECOND = 8 * 1024
# The approximate size of a log line's prefix: time, address and event.
_PREFIX_BYTES = 80
# `systemctl show` prints about 1 KiB for each unit.
PROGRAM_LIMIT_BYTES = 32 * 1024 * 1024
# The number of characters that `status` shows from the last line of a hook or check.
SHOWN_LIMIT = 200


class Output:
    """Reads lines from a pipe until EOF, splits them at 4 KiB, and calls `on_line` for each.

    Lines over the rate limit are counted and suppressed, except the last, which may explain why a hook
    failed.
    """

    def __init__(self, loop: Loop, fd: int, on_line: Callable[[str], None]) -> None:
        self._loop = loop
        self._fd = fd
        self._on_line = on_line
        self._rest = b""
        self._budget_bytes = _BURST_BYTES
        self._refilled_ns = loop.now()
        # The number of lines suppressed since the last logged one, and the newest of them.
        self._suppressed = 0
        self._newest = b""
        self.is_open = True
        os.set_blocking(fd, False)
        loop.watch(fd, READ, self._read)

    def _read(self) -> None:
        try:
            data = os.read(self._fd, _CHUNK)
        except BlockingIOError:
            return
        if data:
            self._receive(data)
        else:
            self.close()

    def _receive(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            self._add_line(line)
        if len(self._rest) >= _LINE_LIMIT:
            line = self._rest
            self._rest = b""
            self._add_line(line)

    def _add_line(self, line: bytes) -> None:
        now_ns = self._loop.now()
        gained = (now_ns - self._refilled_ns) * _BYTES_PER_SECOND // SECOND
        if gained:
            self._budget_bytes = min(self._budget_bytes + gained, _BURST_BYTES)
            self._refilled_ns = now_ns
        # After dropping lines, wait for a second's worth of budget, so that several lines in a row are
        # logged.
        if self._budget_bytes < (_BYTES_PER_SECOND if self._suppressed else len(line) + _PREFIX_BYTES):
            self._suppressed = self._suppressed + 1
            self._newest = line
            return
        self._report_suppressed(self._suppressed)
        self._log_line(line)

    def _log_line(self, line: bytes) -> None:
        self._budget_bytes -= len(line) + _PREFIX_BYTES
        self._on_line(line.decode("utf-8", "backslashreplace").rstrip("\r"))

    def _report_suppressed(self, count: int) -> None:
        if count:
            self._on_line(f"({count} lines of output suppressed)")
        self._suppressed = 0

    def drain(self) -> None:
        """Read up to 64 KiB of what remains in the pipe after the process has exited."""
        for _ in range(64 * 1024 // _CHUNK):
            if not self.is_open:
                return
            self._read()

    def close(self) -> None:
        if not self.is_open:
            return
        self.is_open = False
        if self._rest:
            self._add_line(self._rest)
        if self._suppressed:
            self._report_suppressed(self._suppressed - 1)
            self._log_line(self._newest)
        self._loop.forget(self._fd)
        os.close(self._fd)


class ProgramOutput(Output):
    """Output that is parsed, not logged: once the program has exited, `on_line` gets every line, whole.

    Beyond `PROGRAM_LIMIT_BYTES` it gets only a message, so that a part is never mistaken for the whole.
    """

    def __init__(self, loop: Loop, fd: int, on_line: Callable[[str], None]) -> None:
        super().__init__(loop, fd, on_line)
        self._data = bytearray()

    def _receive(self, data: bytes) -> None:
        self._data += data
        if len(self._data) > PROGRAM_LIMIT_BYTES:
            self._data[:] = b"the output is too long"
            self.close()

    def drain(self) -> None:
        # With large pages, a pipe holds more than the 64 KiB that suffice for a log.
        size = None
        while self.is_open and size != len(self._data):
            size = len(self._data)
            self._read()
        self.close()
        for line in self._data.decode("utf-8", "backslashreplace").split("\n"):
            self._on_line(line)


def shown_line(line: str) -> str:
    """Return a line of output as `status` shows it: printable, at most `SHOWN_LIMIT` characters."""
    return "".join(char if char.isprintable() else " " for char in line).strip()[:SHOWN_LIMIT]
