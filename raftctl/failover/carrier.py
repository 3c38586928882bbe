"""Decides which losses of carrier on a VIP's interface make a host unhealthy.

Pure; resources/vip/interfaces.py supplies the events.
"""

from __future__ import annotations

import collections

_MIN_DEBOUNCE_NS = 1_000_000_000
_MAX_DEBOUNCE_NS = 2_500_000_000
# A standby is healthy again after this long without a problem, so that a flapping link does not move the VIPs
# back and forth. It is short because a witness may have been elected and be waiting for a healthy host.
STABLE_NS = 3_000_000_000
_FLAP_LOSSES = 3
_FLAP_WINDOW_NS = 10_000_000_000
FLAPPING = "its interface lost its carrier 3 times within 10 s"


def debounce_ns(election_min_ns: int) -> int:
    """Return how long a problem with an interface must last to count.

    A replugged cable or a network restart that is too short to cause an election should not move the VIP.
    """
    return min(max(election_min_ns, _MIN_DEBOUNCE_NS), _MAX_DEBOUNCE_NS)


class FlapDetector:
    """Detects a link that keeps failing, each time too briefly to count. Times are monotonic."""

    def __init__(self) -> None:
        self._has_carrier = True
        self._losses_ns: collections.deque[int] = collections.deque(maxlen=_FLAP_LOSSES)

    def observe(self, now_ns: int, *, has_carrier: bool) -> None:
        """Record the state of the link, which may be the same as before."""
        if self._has_carrier and not has_carrier:
            self._losses_ns.append(now_ns)
        self._has_carrier = has_carrier

    def is_flapping(self, now_ns: int) -> bool:
        """Return True for `STABLE_NS` after a loss of carrier that was the third within 10 s."""
        losses_ns = self._losses_ns
        return (
            len(losses_ns) == _FLAP_LOSSES
            and losses_ns[-1] - losses_ns[0] <= _FLAP_WINDOW_NS
            and now_ns - losses_ns[-1] < STABLE_NS
        )
