"""Simulated host clocks, with rates in parts per million."""

from __future__ import annotations

from raftctl.util.instants import Instant

PPM = 1_000_000


class Clock:
    """The two clocks of one host, as functions of true time in ns. Readings never decrease."""

    def __init__(self, true_ns: int, start: Instant) -> None:
        self._since = true_ns
        self._start = start
        self.boot_ppm = self.raw_ppm = PPM

    def read(self, true_ns: int) -> Instant:
        passed = true_ns - self._since
        return Instant(
            self._start.boot + passed * self.boot_ppm // PPM, self._start.raw + passed * self.raw_ppm // PPM
        )

    def set_rates(self, true_ns: int, boot_ppm: int, raw_ppm: int) -> None:
        self._start = self.read(true_ns)
        self._since = true_ns
        self.boot_ppm = boot_ppm
        self.raw_ppm = raw_ppm

    def true_time_of(self, true_ns: int, end: Instant) -> int:
        """Return the first true time, not before `true_ns`, at which both clocks have reached `end`."""
        boot = -(-(end.boot - self._start.boot) * PPM // self.boot_ppm)
        raw = -(-(end.raw - self._start.raw) * PPM // self.raw_ppm)
        return max(true_ns, self._since + max(boot, raw))
