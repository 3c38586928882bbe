"""When to arm, feed and disarm the watchdog, which resets a host that fails to stop in time (P6.13)."""

from __future__ import annotations

import enum

from raftctl.failover.health import FAILURE_WINDOW_NS
from raftctl.failover.model import (
    ArmedReboot,
    Journal,
    Now,
    Recover,
    Settings,
    WatchdogCall,
    WatchdogOp,
    WatchdogUnfed,
)
from raftctl.failover.watchdog_timing import record_delay_ns
from raftctl.util.errors import require
from raftctl.util.quantities import SECOND

FEED_INTERVAL_NS = SECOND // 2


class WatchdogPhase(enum.Enum):
    DISARMED = "disarmed"
    JOURNALING = "journaling"  # the journal comes first, or nobody would disarm the device after a crash
    ARMING = "arming"
    ARMED = "armed"
    INHERITED = "inherited"  # from a dead supervisor; opening the device would postpone the reset


class WatchdogTrigger(enum.Enum):
    REQUEST = "request"
    SUCCEED = "succeed"
    FAIL = "fail"
    INHERIT = "inherit"
    RELEASE = "release"


TRANSITIONS = {
    (WatchdogPhase.DISARMED, WatchdogTrigger.REQUEST): WatchdogPhase.JOURNALING,
    (WatchdogPhase.DISARMED, WatchdogTrigger.INHERIT): WatchdogPhase.INHERITED,
    (WatchdogPhase.JOURNALING, WatchdogTrigger.SUCCEED): WatchdogPhase.ARMING,
    (WatchdogPhase.JOURNALING, WatchdogTrigger.RELEASE): WatchdogPhase.DISARMED,
    (WatchdogPhase.ARMING, WatchdogTrigger.SUCCEED): WatchdogPhase.ARMED,
    (WatchdogPhase.ARMING, WatchdogTrigger.FAIL): WatchdogPhase.DISARMED,
    (WatchdogPhase.ARMED, WatchdogTrigger.RELEASE): WatchdogPhase.DISARMED,
    (WatchdogPhase.INHERITED, WatchdogTrigger.RELEASE): WatchdogPhase.DISARMED,
}


def is_reset_needless(saved: Journal) -> bool:
    """Return True if the failed stop in `saved`, the journal on disk, should not reset the host.

    Once the cluster has committed the failure, it blocks every takeover (P6.11), and a reset only serves to
    end that block. An operator who asked for the stop does not expect one, and a second one would not help.
    """
    return saved.blocks_cluster and (saved.is_stop_requested or saved.follows_failed_stop)


def describe_reboot(reboot: ArmedReboot) -> str:
    """Explain how the last boot ended. Not every driver can tell a reset from a power loss."""
    after = " after a failed stop" if reboot.had_failed_stop else ""
    if reboot.was_reset:
        return f"the watchdog {reboot.device} reset this host{after}"
    return (
        f"the last boot ended{after} with the watchdog {reboot.device} armed; "
        "this host may have been reset or lost power"
    )


class WatchdogState:
    """The state of this host's watchdog device. Part of the controller; not thread-safe.

    `device` is the path that the journal must name, or None. `delay_ns` is the least delay of a takeover
    record for resources that need the watchdog, or 0 if none is configured. `feed_at_ns` is when to call
    `feed` again, or None. `follows_failed_stop` is as in `Journal`, and `reboot` as in `Report`.
    """

    def __init__(self, settings: Settings) -> None:
        self._configured = settings.watchdog
        self._timeout_s = settings.watchdog_timeout_s
        self.phase = WatchdogPhase.DISARMED
        self.device: str | None = None
        # Most drivers accept the timeout as it is, and then the first record needs no extension.
        self.delay_ns = record_delay_ns(self._timeout_s) if self._configured else 0
        self.feed_at_ns: int | None = None
        self.follows_failed_stop = False
        self.reboot: ArmedReboot | None = None
        self._reboot_expires_ns = 0
        self._actual_timeout_ns = self._fires_at_ns = 0
        self._is_unfed = False

    def allows_start(self, committed_delay_ns: int) -> bool:
        """Return True if the reset would come before a successor starts, or no watchdog is configured."""
        if not self._configured:
            return True
        return self.phase is WatchdogPhase.ARMED and committed_delay_ns >= self.delay_ns

    def recover(self, now_ns: int, event: Recover) -> list[ArmedReboot]:
        """Take over from the previous supervisor, which may have left the device armed."""
        journal = event.journal or Journal()
        self.follows_failed_stop = event.same_boot and journal.follows_failed_stop
        if not journal.watchdog:
            return []
        if event.same_boot:
            self.device = journal.watchdog
            self._fire(WatchdogTrigger.INHERIT)
            return []
        self.follows_failed_stop = journal.stop_failures > 0
        self.reboot = ArmedReboot(journal.watchdog, event.was_reset, self.follows_failed_stop)
        self._reboot_expires_ns = now_ns + FAILURE_WINDOW_NS
        return [self.reboot]

    def expire_reboot(self, now_ns: int) -> int | None:
        """Forget `reboot` once it has expired. Return when to call again, or None."""
        if now_ns >= self._reboot_expires_ns:
            self.reboot = None
        return self._reboot_expires_ns if self.reboot else None

    def arm(self, *, is_journal_current: bool) -> list[WatchdogCall]:
        """Take the next step toward an armed device, if one is configured."""
        if self._configured and self.phase is WatchdogPhase.DISARMED:
            self.device = self._configured
            self._fire(WatchdogTrigger.REQUEST)
        elif self.device and self.phase is WatchdogPhase.JOURNALING and is_journal_current:
            self._fire(WatchdogTrigger.SUCCEED)
            return [WatchdogCall(WatchdogOp.ARM, self.device, self._timeout_s)]
        return []

    def on_armed(self, now_ns: int, timeout_s: int) -> None:
        self._actual_timeout_ns = timeout_s * SECOND
        self._restart_timer(now_ns)
        self.delay_ns = record_delay_ns(timeout_s)
        self._fire(WatchdogTrigger.SUCCEED)

    def on_failed(self) -> None:
        self._fire(WatchdogTrigger.FAIL)

    def disarm(self) -> list[WatchdogCall]:
        """Give up the device. While it is being armed, that waits for the step that brings the result."""
        device = self.device
        phase = self.phase
        if device is None or phase is WatchdogPhase.ARMING:
            return []
        self._fire(WatchdogTrigger.RELEASE)
        return [] if phase is WatchdogPhase.JOURNALING else [WatchdogCall(WatchdogOp.DISARM, device)]

    def feed(self, now: Now) -> list[WatchdogCall]:
        """Return the feed that is due, if any."""
        if not self.device or self.phase is not WatchdogPhase.ARMED:
            self.feed_at_ns = None
        elif self.feed_at_ns is None or now.ns >= self.feed_at_ns:
            # Keep polling without the lease: during a switchover, no event announces its return.
            self.feed_at_ns = now.ns + FEED_INTERVAL_NS
            if now.lease_ns:
                self._restart_timer(now.ns)
                return [WatchdogCall(WatchdogOp.FEED, self.device)]
        return []

    def warn_if_unfed(self, now: Now) -> list[WatchdogUnfed]:
        """Return a warning if the feeding has stopped since the last call."""
        if self._is_unfed:
            return []
        if self.phase is WatchdogPhase.INHERITED:
            warning = WatchdogUnfed()
        elif self.phase is WatchdogPhase.ARMED and not now.lease_ns:
            warning = WatchdogUnfed(max(self._fires_at_ns - now.ns, 0))
        else:
            return []
        self._is_unfed = True
        return [warning]

    def _restart_timer(self, now_ns: int) -> None:
        self._fires_at_ns = now_ns + self._actual_timeout_ns
        self._is_unfed = False

    def _fire(self, trigger: WatchdogTrigger) -> None:
        require((self.phase, trigger) in TRANSITIONS, "invalid transition", self.phase, trigger)
        self.phase = TRANSITIONS[self.phase, trigger]
        if self.phase is WatchdogPhase.DISARMED:
            self.device = None
