"""Rate-limits the log lines that peers and unauthenticated clients can cause.

A source's problem is logged when it appears, changes or clears. Repeats are counted and logged every five
minutes. Changes are limited per source, and first lines are limited across all new sources.
"""

from __future__ import annotations

import collections
import logging
import threading
import time
from typing import Callable

SOURCES = 64
REPEAT_S = 300.0
# Token bucket per source: the burst size and the seconds per additional line.
CHANGES = 20
CHANGE_S = 60.0
# Token bucket shared by all new sources.
NEW_SOURCES = 10
NEW_SOURCE_S = 10.0
_MAX_REASON = 200


class _TokenBucket:
    """Allows a burst of `burst` lines, then one every `interval_s` seconds."""

    def __init__(self, burst: int, interval_s: float, now_s: float) -> None:
        self._burst = burst
        self._interval_s = interval_s
        self._tokens = float(burst)
        self._refilled_at_s = now_s
        self.suppressed = 0

    def take(self, now_s: float) -> bool:
        """Take a token, or count a suppressed line and return False."""
        self._tokens = min(self._burst, self._tokens + (now_s - self._refilled_at_s) / self._interval_s)
        self._refilled_at_s = now_s
        if self._tokens < 1:
            self.suppressed += 1
            return False
        self._tokens -= 1
        return True

    def take_summary(self, lines: str = "lines") -> str:
        """Return a suffix that reports the suppressed lines, and reset the count."""
        count = self.suppressed
        self.suppressed = 0
        return f" ({count} {lines} suppressed)" if count else ""


class _Source(_TokenBucket):
    reason: str | None = None  # of the last line logged; "" after a recovery
    repeat_at_s = 0.0  # when that line may be repeated


class LogLimiter:
    """A rate-limited logger for per-source problems. Thread-safe and non-blocking."""

    def __init__(self, log: logging.Logger, now_s: Callable[[], float] = time.monotonic) -> None:
        """`now_s` is a monotonic clock in seconds."""
        self._log = log
        self._now_s = now_s
        self._lock = threading.Lock()
        self._sources: collections.OrderedDict[str, _Source] = collections.OrderedDict()
        self._new_sources = _TokenBucket(NEW_SOURCES, NEW_SOURCE_S, now_s())
        self.suppressed = 0  # total lines suppressed

    def problem(self, source: str, reason: str, line: str, level: int = logging.WARNING) -> None:
        """Log `line` about a problem with `source`. The same `reason` as last time makes it a repeat."""
        with self._lock:
            suffix = self._admit_problem(source, reason[:_MAX_REASON], self._now_s())
            if suffix is None:
                self.suppressed += 1
        if suffix is not None:
            self._log.log(level, "%s%s", line, suffix)

    def recovered(self, source: str, line: str, *, or_new: bool = False) -> None:
        """Log `line` if `source` had a problem or, with `or_new`, has not been seen before."""
        with self._lock:
            suffix = self._admit_recovery(source, or_new, self._now_s())
        if suffix is not None:
            self._log.info("%s%s", line, suffix)

    def _admit_problem(self, source: str, reason: str, now_s: float) -> str | None:
        """Return the suffix for the line, or None to suppress it."""
        summary = ""
        state = self._sources.get(source)
        if state is None:
            if not self._new_sources.take(now_s):
                return None
            state = self._add_source(source, now_s)
            summary = self._new_sources.take_summary("lines about other sources")
        self._sources.move_to_end(source)
        if reason == state.reason and now_s < state.repeat_at_s:
            state.suppressed += 1
            return None
        if reason != state.reason and not state.take(now_s):
            return None
        state.reason = reason
        state.repeat_at_s = now_s + REPEAT_S
        return summary or state.take_summary()

    def _admit_recovery(self, source: str, or_new: bool, now_s: float) -> str | None:
        state = self._sources.get(source) or (self._add_source(source, now_s) if or_new else None)
        if state is None or state.reason == "" or not state.take(now_s):
            return None
        state.reason = ""
        return state.take_summary()

    def _add_source(self, source: str, now_s: float) -> _Source:
        state = self._sources[source] = _Source(CHANGES, CHANGE_S, now_s)
        if len(self._sources) > SOURCES:
            self._sources.popitem(last=False)
        return state
