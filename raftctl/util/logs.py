"""Non-blocking logging for the daemons, in the format `[time] [name] LEVEL text`.

Lines go through a bounded queue to a writer thread. When the queue is full they are dropped and counted, so a
blocked log file never stalls the node or the supervisor.

`logging.handlers` does not fit: WatchedFileHandler loses lines while it cannot reopen the file, and a hung
write holds the lock that `logging.shutdown` needs, so the process would never exit.

Python loads a codec on its first use, by which time a distribution upgrade may have deleted it. Every
daemon process imports this module, so it loads the codecs that they use.
"""

from __future__ import annotations

import contextlib
import encodings.ascii
import encodings.unicode_escape  # noqa: F401 (see the module's docstring)
import errno
import logging
import os
import queue
import select
import threading
import time
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

from raftctl.util import clock
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import FULL
from raftctl.util.fs import NO_SPACE, open_regular, reason

QUEUE_LIMIT = 4096
STANDARD_ERROR = 2
# syslog(3) priorities for the systemd journal.
_PRIORITIES = {"CRITICAL": 2, "ERROR": 3, "WARNING": 4, "INFO": 6, "DEBUG": 7}
_HINTS = {
    errno.ENOENT: "create its directory, or ",
    errno.EACCES: "grant this user write access, or ",
    errno.ENXIO: 'omit "logFile" to log to standard error, or ',
    **dict.fromkeys(NO_SPACE, "free some disk space, or "),
}


class NoSpaceForLog(UsageError):
    """No space for a new log file. Avoids exit status 2, after which systemd would not restart."""

    exit_status = FULL


def setup(label: str, log_file: str | None, level: str, logger: str = "") -> Logs:
    """Direct a logger to `log_file` (None: standard error), labeling each line with `label`.

    `logger` defaults to the root logger. A named logger stops propagating; the supervisor has one per node.
    `level` is one of the configuration's `LOG_LEVELS`. Raises `UsageError` if the file cannot be opened.
    """
    return Logs(_Sink(label, log_file), level, logging.getLogger(logger or None))


class Logs:
    """A log created by `setup`. Thread-safe."""

    def __init__(self, sink: _Sink, level: str, logger: logging.Logger) -> None:
        self._sink = sink
        self._logger = logger
        self._worker = Worker("log", QUEUE_LIMIT)
        self._handler = _Handler(self._worker, self._write)
        self._failed = 0  # lines that the sink failed to write
        self._reported = 0  # dropped lines already reported in the log
        self._saved = logger.level, logger.propagate
        self._worker.start()  # first, so that a failure leaves the logger unchanged
        logger.setLevel(level.upper())
        logger.propagate = False
        logger.addHandler(self._handler)

    @property
    def dropped(self) -> int:
        """The number of records lost to a full queue or a write error."""
        return self._handler.dropped + self._failed

    def flush(self, deadline_s: float = 2.0) -> bool:
        """Wait up to `deadline_s` seconds for queued records to be written. Return False on timeout."""
        return self._worker.flush(deadline_s)

    def switch(self, path: str | None, descriptor: int | None, level: str) -> None:
        """Set the level and, unless `descriptor` is None, switch to that result of `open_target(path)`."""
        self._logger.setLevel(level.upper())
        if descriptor is not None:
            self._worker.put_always(lambda: self._sink.switch(path, descriptor))

    def close(self, deadline_s: float = 2.0) -> None:
        """Stop logging and flush for up to `deadline_s` seconds. A hung writer thread is abandoned."""
        self._logger.removeHandler(self._handler)
        level, self._logger.propagate = self._saved
        self._logger.setLevel(level)
        self._handler.close()
        if self._worker.stop(deadline_s):
            self._sink.close()

    def _write(self, line: _Line) -> None:
        lost = self.dropped - self._reported
        if lost:
            if not self._sink.write(_Line(time.time(), "WARNING", f"log lines dropped: {lost}")):
                self._failed += 1  # drop this line too: the gap must be reported first
                return
            self._reported += lost
        self._failed += not self._sink.write(line)


def close_all(logs: Sequence[Logs], deadline_s: float = 2.0) -> None:
    """Close all `logs` within a total of `deadline_s` seconds."""
    end_s = time.monotonic() + deadline_s
    for one in logs:
        one.close(max(0.0, end_s - time.monotonic()))


class Worker:
    """A thread that runs possibly blocking functions from a bounded queue, in order.

    Only `flush` and `stop` block. One thread calls `start` and `stop`; the other methods are thread-safe.
    """

    def __init__(self, name: str, limit: int) -> None:
        self._queue: queue.SimpleQueue[Callable[[], Any] | None] = queue.SimpleQueue()
        self._limit = limit
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread, unless that has been done."""
        if self._thread.ident is None:
            self._thread.start()

    def put(self, function: Callable[[], Any]) -> bool:
        """Queue `function`, or return False if the queue is full."""
        if self._queue.qsize() >= self._limit:
            return False
        self._queue.put(function)
        return True

    def put_always(self, function: Callable[[], Any]) -> None:
        """Queue `function` even if the queue is full. For rare calls that must not be lost."""
        self._queue.put(function)

    def flush(self, deadline_s: float) -> bool:
        """Wait up to `deadline_s` seconds for the queued functions to finish. Return False on timeout."""
        is_done = threading.Event()
        self._queue.put(is_done.set)
        return is_done.wait(deadline_s)

    def stop(self, deadline_s: float) -> bool:
        """Stop the thread once the queue is empty. Return False if that takes over `deadline_s` seconds."""
        self._queue.put(None)
        if self._thread.is_alive():
            self._thread.join(deadline_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        for function in iter(self._queue.get, None):
            function()


class _Line(NamedTuple):
    created: float
    level: str
    text: str


class _Handler(logging.Handler):
    """A logging handler that never blocks: records that find the queue full are dropped and counted."""

    def __init__(self, worker: Worker, write: Callable[[_Line], None]) -> None:
        super().__init__()
        self._worker = worker
        self._write = write
        self.dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        try:
            # Format now: the arguments may have changed by the time the writer runs.
            line = _Line(record.created, record.levelname, self.format(record))
        except Exception:  # noqa: BLE001
            # Formatting the arguments can raise anything, and logging must not crash its caller.
            self.dropped += 1
            return
        if not self._worker.put(lambda: self._write(line)):
            self.dropped += 1


class _Sink:
    """The log file, reopened after rotation. Writer thread only.

    Each line is one unbuffered write(2), so lines from different processes do not interleave.
    """

    def __init__(self, label: str, path: str | None) -> None:
        self._label = label
        self._path = path
        self._descriptor = open_target(path)
        self._is_journal = _is_journal()
        self._is_torn = False  # the last line was only partly written (full disk)

    def write(self, line: _Line) -> bool:
        """Write `line` and return True if it was written completely."""
        self._follow_rotation()
        priority = f"<{_PRIORITIES.get(line.level, 6)}>" if self._path is None and self._is_journal else ""
        # Indent continuation lines so that logged text cannot forge a log entry.
        escaped = (
            "".join(
                c if c == "\n" or c.isprintable() else c.encode("unicode_escape").decode() for c in line.text
            )
            .rstrip("\n")
            .replace("\n", f"\n{priority}    ")
        )
        newline = "\n" if self._is_torn else ""
        timestamp = clock.wall_text(line.created)
        whole = f"{newline}{priority}[{timestamp}] [{self._label}] {line.level} {escaped}\n"
        left = whole.encode("utf-8", "backslashreplace")
        try:
            while left:
                try:
                    left = left[os.write(self._descriptor, left) :]
                    self._is_torn = bool(left)
                except BlockingIOError:
                    # Another process made the shared standard error non-blocking; give its reader a second.
                    if not select.select([], [self._descriptor], [], 1.0)[1]:
                        raise
        except OSError:
            return False
        return True

    def _follow_rotation(self) -> None:
        if self._path is None:
            return
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(self._descriptor), os.stat(self._path)):
                return
        # If reopening fails, keep the old file and retry on the next line.
        with contextlib.suppress(UsageError):
            self.switch(self._path, open_target(self._path))

    def switch(self, path: str | None, descriptor: int) -> None:
        """Switch to `descriptor`, the result of `open_target(path)`."""
        self.close()
        self._path = path
        self._descriptor = descriptor
        self._is_torn = False

    def close(self) -> None:
        path = self._path
        self._path = None
        if path is not None:
            # NFS may report a full disk only on close, which costs nothing but log lines.
            with contextlib.suppress(OSError):
                os.close(self._descriptor)


def _is_journal() -> bool:
    """Return True if standard error goes to the journal, which reads `<3>` prefixes (sd-daemon(3))."""
    try:
        found = os.fstat(STANDARD_ERROR)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def open_target(path: str | None) -> int:
    """Open the log file for appending (None: standard error). Never blocks on a FIFO.

    Raises `UsageError`.
    """
    if path is None:
        return STANDARD_ERROR
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    try:
        if path == os.devnull:
            return os.open(path, flags | os.O_CLOEXEC)
        return open_regular(path, flags, 0o640)
    except OSError as error:
        hint = _HINTS.get(error.errno or 0, "") + 'change "logFile"'
        kind = NoSpaceForLog if error.errno in NO_SPACE else UsageError
        raise kind(f"log file {path} can't be opened ({reason(error)}); {hint}") from None
