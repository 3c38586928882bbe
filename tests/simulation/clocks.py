"""A host's two clocks, which drift independently and can be stopped by a suspend or a hypervisor pause."""

from __future__ import annotations

from raftctl.util.instants import Instant

# Far from zero and from each other, to expose code that mixes up clocks.
BOOT_ORIGIN = 10_000_000_000
RAW_ORIGIN = 7_000_000_000


class HostClock:
    """BOOTTIME and MONOTONIC_RAW as functions of simulated time. Rates are clock ns per simulated ns."""

    def __init__(self, boot_rate: float = 1.0, raw_rate: float = 1.0) -> None:
        self.boot_rate = boot_rate
        self.raw_rate = raw_rate
        self._since = 0
        self._boot = float(BOOT_ORIGIN)
        self._raw = float(RAW_ORIGIN)
        self._runs_boot = self._runs_raw = True
        self._cached_at = -1
        self._cached = Instant(0, 0)
        self.changes = 0  # number of stops and restarts

    def at(self, now: int) -> Instant:
        if now != self._cached_at:
            span = now - self._since
            boot = self._boot + (span * self.boot_rate if self._runs_boot else 0)
            raw = self._raw + (span * self.raw_rate if self._runs_raw else 0)
            self._cached_at = now
            self._cached = Instant(int(boot), int(raw))
        return self._cached

    def change(self, now: int, *, runs_raw: bool = True, runs_boot: bool = True) -> None:
        """Start or stop the clocks at `now`. A suspend stops MONOTONIC_RAW; a hypervisor pause stops both."""
        span = now - self._since
        self._boot += span * self.boot_rate if self._runs_boot else 0
        self._raw += span * self.raw_rate if self._runs_raw else 0
        self._since = now
        self._cached_at = -1
        self._runs_boot = runs_boot
        self._runs_raw = runs_raw
        self.changes += 1

    def reaches(self, now: int, deadline: Instant) -> int:
        """Return the simulated time at which both clocks reach `deadline`, if they keep running."""
        here = self.at(now)
        boot = (deadline.boot - here.boot) / self.boot_rate
        raw = (deadline.raw - here.raw) / self.raw_rate
        return now + max(int(boot) + 1, int(raw) + 1, 0)

    def first_reaches(self, now: int, deadline: Instant) -> int:
        """Return the simulated time at which the first of the two clocks reaches `deadline`."""
        here = self.at(now)
        return now + max(
            min(
                int((deadline.boot - here.boot) / self.boot_rate),
                int((deadline.raw - here.raw) / self.raw_rate),
            ),
            0,
        )
