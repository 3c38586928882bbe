"""The timeout of the watchdog device, and how long the next leader waits for it to reset a host."""

from __future__ import annotations

from raftctl.util.limits import LONGEST_TAKEOVER_DELAY
from raftctl.util.quantities import SECOND

# Covers the time since the last feed, and the time to verify a stop and to disarm the device.
MARGIN_S = 5
# The supervisor's death restarts the timer once, which doubles it, and clock rates may differ by 10%.
_WAIT_PER_SECOND_NS = 2 * SECOND * 11 // 10
# The longest timeout whose wait fits in a takeover record.
LONGEST_TIMEOUT_S = LONGEST_TAKEOVER_DELAY // _WAIT_PER_SECOND_NS


def timeout_s(takeover_delay_ns: int) -> int:
    """Return the timeout to request from the device, rounded up to whole seconds."""
    return (takeover_delay_ns + SECOND - 1) // SECOND + MARGIN_S


def record_delay_ns(timeout_s: int) -> int:
    """Return the least `delay_ns` of a takeover record, given the timeout read back from the device."""
    return timeout_s * _WAIT_PER_SECOND_NS
