"""VIP timing: when the leader renews, announces and removes addresses, and when others may take them.

An address has a short lifetime in the kernel and is renewed only under the lease. It therefore always
disappears: raftctl removes it when the lease ends, and if no process is left to do that, its lifetime
expires. The kernel may remove it late (see resources/vip/netlink.py). Pure; resources/vip/process.py executes
the decisions.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.util.instants import Instant

LIFETIME_S = 1
# During a pause an address stays without a lease, with a lifetime of 136 years. The maximum, 0xffffffff,
# means "permanent", and raftctl assumes that a permanent address belongs to another program.
PAUSED_LIFETIME_S = 0xFFFFFFFE
RENEW_INTERVAL_NS = 250_000_000
# The maximum time from checking the lease until the kernel receives the request.
SEND_LIMIT_NS = 100_000_000

# A margin for late removal by the kernel (see resources/vip/netlink.py), and for delays on a busy host.
_LATE_NS = 1_100_000_000

# If the previous host is silent, a new leader waits this long after its election before it adds an address.
# The clock rates of two hosts differ by at most 10% (P2).
TAKEOVER_DELAY_NS = (LIFETIME_S * 1_000_000_000 + SEND_LIMIT_NS + _LATE_NS) * 11 // 10
# The leader then probes each address (ARP or NDP), and keeps probing for up to this long while another host
# responds, because an overloaded kernel may be later still.
PROBE_TIMEOUT_NS = 1_000_000_000

# The successor of a silent leader sends this many probes in this time, and waits only if one is answered. If
# `election min` is less than `TAKEOVER_DELAY_NS`, nothing else protects the addresses of a leader that hangs.
TAKEOVER_PROBES = 5
TAKEOVER_PROBES_NS = 100_000_000

# Like keepalived, send this many announcements at once, and again later: switches may miss the first ones.
ANNOUNCEMENTS = 5
_ANNOUNCE_AGAIN_NS = 5_000_000_000
# Then repeat them indefinitely: a router that has missed them may keep its old ARP entry for hours.
_ANNOUNCE_INTERVAL_NS = 10_000_000_000

# The maximum time for resetting the connections on an address before it is removed.
_RESET_LIMIT_NS = 200_000_000


def reset_timeout_ns(left_ns: int) -> int:
    """Return how long resetting connections may delay a removal, given the time left on the lease, or 0."""
    return max(0, min(_RESET_LIMIT_NS, left_ns - SEND_LIMIT_NS))


class VipActions(NamedTuple):
    """The actions that are due now."""

    remove: bool = False
    renew: bool = False
    announce: bool = False  # and check whether another host also has the addresses
    wait_ns: int = 0  # the maximum time until the next `VipSchedule.poll`


class VipSchedule:
    """Schedules VIP operations for one leadership, starting at the first `poll`. Not thread-safe."""

    def __init__(self) -> None:
        self._renewed: Instant | None = None
        self._announcements: tuple[Instant, ...] = ()  # when the pending announcements are due

    def poll(self, now: Instant, left_ns: int, *, needs_announce: bool = False) -> VipActions:
        """Return the actions that are due. `left_ns` is the time remaining on the lease.

        `needs_announce`: an address has disappeared, or its interface has regained carrier. The address is
        restored at the next renewal rather than immediately, because another program may keep removing it.
        """
        if not left_ns:
            return VipActions(remove=True)
        if needs_announce or self._renewed is None:
            self._announcements = (now, now.plus(_ANNOUNCE_AGAIN_NS))
        elapsed_ns = RENEW_INTERVAL_NS if self._renewed is None else now.since(self._renewed)
        if elapsed_ns < RENEW_INTERVAL_NS:
            return VipActions(wait_ns=min(left_ns, RENEW_INTERVAL_NS - elapsed_ns))
        self._renewed = now
        waiting = tuple(at for at in self._announcements if not now.reached(at))
        announce = waiting != self._announcements
        self._announcements = waiting or (now.plus(_ANNOUNCE_INTERVAL_NS),)
        return VipActions(renew=True, announce=announce, wait_ns=min(left_ns, RENEW_INTERVAL_NS))
