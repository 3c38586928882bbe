"""Tells a thread that is slow from one that is stuck, so that a deadline can grow with the work.

A thread makes progress if it uses any CPU time, or waits for something that has a timeout of its own. One
that is blocked on a hung file system does neither, however busy the host is.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Callable, TypeVar

POLL_NS = 1_000_000_000
# Polls are counted instead of time, so that a pause of the whole process does not count as a hang.
STALL_POLLS = 10
# Just under the longest request, so that the client still gets the reason.
_LIMIT_POLLS = 540

_T = TypeVar("_T")
_waiting: set[int] = set()  # the threads that are within `bounded_wait`


@contextlib.contextmanager
def bounded_wait() -> Iterator[None]:
    """Count the block, which must have a timeout, as progress of the calling thread."""
    _waiting.add(threading.get_ident())
    try:
        yield
    finally:
        _waiting.discard(threading.get_ident())


class ThreadProgress:
    """One thread calls `run`, and another calls `poll` every `POLL_NS` until that returns."""

    def __init__(self) -> None:
        self._thread: tuple[int, int] | None = None  # its identifier and its CPU clock, during `run`
        self._cpu_ns = self._polls = self._idle_polls = 0

    @property
    def is_stalled(self) -> bool:
        return self._idle_polls >= STALL_POLLS

    def run(self, work: Callable[[], _T]) -> _T:
        self._thread = threading.get_ident(), time.pthread_getcpuclockid(threading.get_ident())
        try:
            return work()
        finally:
            self._thread = None

    def poll(self) -> str:
        """Return why to give up, as a phrase that can follow the name of the work; or ""."""
        before_ns = self._cpu_ns
        if thread := self._thread:
            with contextlib.suppress(OSError):  # the thread has just ended
                self._cpu_ns = time.clock_gettime_ns(thread[1])
        is_idle = thread and self._cpu_ns == before_ns and thread[0] not in _waiting
        self._idle_polls = self._idle_polls + 1 if is_idle else 0
        self._polls += 1
        if self.is_stalled:
            return f"has made no progress for {STALL_POLLS} s"
        return f"has taken more than {_LIMIT_POLLS // 60} minutes" if self._polls > _LIMIT_POLLS else ""
