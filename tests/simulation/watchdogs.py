"""A host's watchdog device, which behaves like `softdog`, and the checks for P6.13."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

from raftctl.failover.journal import peek_journal
from raftctl.util.quantities import SECOND

if TYPE_CHECKING:
    from simulation.hosts import Host

DEVICE = "/dev/watchdog"


class Resets(enum.Enum):
    """Whether the faults of a profile justify a reset."""

    ALLOWED = "allowed"
    FORBIDDEN = "forbidden"


class Device:
    """Replaces `raftctl.resources.watchdog_device` and its `ArmedDevice`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._world = host.world
        self._rounding_s = host.rng.child("watchdog").choice((0, 0, 2))
        self._is_open = False
        self._fires_at: int | None = None
        self.timeout_s = 0
        # The last takeover record whose stop an operator asked for, as far as the supervisor was told.
        self.requested_record = 0
        self._was_reset_for_failed_stop = False

    def inspect(self, path: str, timeout_s: int) -> str | None:
        return None if self._fires_at is None else f"{path} is in use"

    def arm(self, path: str, timeout_s: int) -> Device:
        if self._fires_at is not None:
            self._world.fail("P6.13: a running watchdog is armed again", self._host.name)
        if peek_journal(self._host.durable_journal).watchdog != path:
            self._world.fail("P6.13: the watchdog is not journaled", self._host.name)
        self.timeout_s = timeout_s + self._rounding_s
        self._is_open = True
        self.feed()
        return self

    def feed(self) -> None:
        self._fires_at = self._world.now + int(self.timeout_s * SECOND / self._host.clock.raw_rate)
        self._world.at(self._fires_at, self._expire)

    def disarm(self, path: str = DEVICE) -> None:
        host = self._host
        is_blocked = peek_journal(host.durable_journal).record in self._world.applications.failed_records
        if self._fires_at is not None and not (host.has_journaled_pause or is_blocked):
            self._world.applications.check_disarm(host)
        self._stop()

    def close(self) -> None:
        """Handle the exit of a supervisor. Closing an armed device restarts its timer."""
        if self._is_open:
            self._is_open = False
            self.feed()

    def lose_power(self) -> None:
        self._was_reset_for_failed_stop = False
        self._stop()

    def _stop(self) -> None:
        self._is_open = False
        self._fires_at = None

    def _expire(self) -> None:
        if self._fires_at != self._world.now:
            return
        if self._world.profile.watchdog is Resets.FORBIDDEN:
            self._world.fail("P6.13: needless reset", self._host.name)
        journal = peek_journal(self._host.durable_journal)
        if journal.blocks_cluster and journal.record == self.requested_record:
            self._world.fail(
                "P6.13: reset after a requested stop whose failure was committed", self._host.name
            )
        if journal.blocks_cluster and self._was_reset_for_failed_stop:
            self._world.fail("P6.13: reset loop", self._host.name)
        self._world.announce(self._host.name, "is reset by its watchdog")
        self._host.lose_power()
        self._was_reset_for_failed_stop = journal.stop_failures > 0
        self._host.resume()
