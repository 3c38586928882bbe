"""The supervisor's single-threaded event loop for file descriptors, timers and signals.

Callbacks must not block; `Loop.in_thread` runs calls that might. An exception in a callback is a bug and ends
the loop.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import heapq
import itertools
import selectors
import signal
import socket
import threading
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, TypeVar

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike

_T = TypeVar("_T")

READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE
_WAKE_SIZE = 4096


class Timer:
    """A handle returned by `Loop.at`. `Timer()` is an unset timer. `cancel` is idempotent."""

    def __init__(self, callback: Callable[[], None] | None = None) -> None:
        self._callback = callback

    @property
    def is_set(self) -> bool:
        """True until the timer fires or is canceled."""
        return self._callback is not None

    def cancel(self) -> None:
        self._callback = None

    def fire(self) -> None:
        callback = self._callback
        self._callback = None
        if callback:
            callback()


class Loop:
    """The event loop. Main thread only."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._timers: list[tuple[int, int, Timer]] = []
        self._number = itertools.count()
        self._results: collections.deque[Callable[[], None]] = collections.deque()
        self._signals: collections.Counter[int] = collections.Counter()
        self._saved_handlers: dict[int, Any] = {}
        self._saved_wakeup_fd = -1
        self._wake_in, self._wake_out = socket.socketpair()
        for end in (self._wake_in, self._wake_out):
            end.setblocking(False)
        self.watch(self._wake_in, READ, self._drain_wakeups)
        self.on_signal: Callable[[int], None] = lambda number: None

    @staticmethod
    def now() -> int:
        """Return the monotonic time in ns, as used by `at`."""
        return time.monotonic_ns()

    def watch(self, source: FileDescriptorLike, events: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever `source` is ready for `events`. Replaces any earlier watch."""
        if self.is_watched(source):
            self._selector.modify(source, events, callback)
        else:
            self._selector.register(source, events, callback)

    def is_watched(self, source: FileDescriptorLike) -> bool:
        return source in self._selector.get_map()

    def forget(self, source: FileDescriptorLike) -> None:
        """Stop watching `source`, if it is watched. It must still be open."""
        if self.is_watched(source):
            self._selector.unregister(source)

    def at(self, when_ns: int, callback: Callable[[], None]) -> Timer:
        """Call `callback` once `now()` has reached `when_ns`."""
        timer = Timer(callback)
        heapq.heappush(self._timers, (when_ns, next(self._number), timer))
        return timer

    def after(self, span_ns: int, callback: Callable[[], None]) -> Timer:
        return self.at(self.now() + span_ns, callback)

    def in_thread(self, name: str, call: Callable[[], _T], on_done: Callable[[_T], None]) -> None:
        """Run `call` in a new daemon thread and pass its result to `on_done` on the loop.

        An exception from `call` is re-raised on the loop.
        """

        def work() -> None:
            try:
                result = call()
                self._results.append(lambda: on_done(result))
            except Exception as error:  # noqa: BLE001 (raised again on the loop)
                self._results.append(functools.partial(_reraise, error))
            with contextlib.suppress(OSError):  # a full buffer wakes the loop as well
                self._wake_out.send(b"\0")

        threading.Thread(target=work, name=name, daemon=True).start()

    def catch(self, numbers: Iterable[int]) -> None:
        """Route these signals to `on_signal` until `close`. The kernel may coalesce repeats."""
        self._saved_wakeup_fd = signal.set_wakeup_fd(self._wake_out.fileno(), warn_on_full_buffer=False)
        for number in numbers:
            self._saved_handlers[number] = signal.signal(number, self._count_signal)
        # Hooks would inherit ignored signals, whereas exec resets handled ones to the default.
        for number in signal.valid_signals():
            if signal.getsignal(number) == signal.SIG_IGN:
                self._saved_handlers[number] = signal.signal(number, lambda number, frame: None)
        # The mask is inherited too; if the parent blocked SIGCHLD, the exit of a hook would go unnoticed.
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def _count_signal(self, number: int, frame: object) -> None:
        self._signals[number] += 1

    def _drain_wakeups(self) -> None:
        # The bytes only wake the loop. `_count_signal` counts the signals, so a full buffer loses none.
        with contextlib.suppress(BlockingIOError):
            while self._wake_in.recv(_WAKE_SIZE):
                pass
        while self._results:
            self._results.popleft()()

    def run(self, until: Callable[[], bool]) -> None:
        """Iterate until `until()`, which is checked before each iteration, returns True."""
        while not until():
            self.run_once()

    def run_once(self) -> None:
        """Wait for the next signal, descriptor or timer, then run all due callbacks."""
        for key, _ in self._selector.select(self._select_timeout()):
            # An earlier callback in this iteration may have removed or replaced the watch.
            if self._selector.get_map().get(key.fd) is key:
                key.data()
        signals = self._signals
        self._signals = collections.Counter()
        for number in sorted(signals.elements()):
            self.on_signal(number)
        now = self.now()
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[2].fire()

    def _select_timeout(self) -> float | None:
        if self._signals:
            return 0
        while self._timers and not self._timers[0][2].is_set:  # a canceled timer need not wake the loop
            heapq.heappop(self._timers)
        if not self._timers:
            return None
        return max(0, self._timers[0][0] - self.now()) / 1e9

    def close(self) -> None:
        """Restore the previous signal handlers and drop all watches and timers."""
        if self._saved_handlers:
            for number, handler in self._saved_handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(self._saved_wakeup_fd)
        self._saved_handlers.clear()
        self._selector.close()
        self._wake_in.close()
        self._wake_out.close()


def _reraise(error: Exception) -> None:
    raise error
