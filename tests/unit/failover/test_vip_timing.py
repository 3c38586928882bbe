"""A VIP is renewed only under the lease, and is never on two hosts even if the kernel removes it late."""

from __future__ import annotations

import pytest

from raftctl.failover.vip_timing import (
    LIFETIME_S,
    SEND_LIMIT_NS,
    TAKEOVER_DELAY_NS,
    VipActions,
    VipSchedule,
    reset_timeout_ns,
)
from raftctl.util.instants import Instant

MS = 1_000_000
LEASE = 450 * MS
# How long the kernel may take on a busy host, in ms.
BUSY = 100


def at(ms):
    return Instant(ms * MS, ms * MS)


def poll_at(schedule, *times_ms, **more):
    return [schedule.poll(at(ms), LEASE, **more) for ms in times_ms]


def test_addresses_are_renewed_at_every_interval():
    schedule = VipSchedule()
    assert poll_at(schedule, 1000, 1100, 1250) == [
        VipActions(renew=True, announce=True, wait_ns=250 * MS),
        VipActions(wait_ns=150 * MS),
        VipActions(renew=True, wait_ns=250 * MS),
    ]


def test_announcements_are_repeated_for_as_long_as_the_address_is_held():
    schedule = VipSchedule()
    announced = [ms for ms in range(0, 60_000, 250) if schedule.poll(at(ms), LEASE).announce]
    assert announced == [0, *range(5000, 60_000, 10_000)]


def test_restored_address_is_announced_again():
    schedule = VipSchedule()
    poll_at(schedule, 1000, 6000)
    assert schedule.poll(at(6100), LEASE, needs_announce=True) == VipActions(wait_ns=150 * MS)
    assert [ms for ms in range(6250, 20_000, 250) if schedule.poll(at(ms), LEASE).announce] == [6250, 11_250]


def test_addresses_are_removed_as_soon_as_the_lease_ends():
    schedule = VipSchedule()
    assert schedule.poll(at(1000), 30 * MS).wait_ns == 30 * MS
    assert schedule.poll(at(1030), 0) == VipActions(remove=True)
    assert VipSchedule().poll(at(1000), 0) == VipActions(remove=True), "including leftover addresses"


@pytest.mark.parametrize("left_ms, timeout_ms", [(2000, 200), (250, 150), (100, 0), (0, 0)])
def test_p6_resetting_connections_does_not_delay_removal_past_the_lease(left_ms, timeout_ms):
    assert reset_timeout_ns(left_ms * MS) == timeout_ms * MS


def gone_at(renewed, other=None):
    """Return when Linux removes an address (`check_lifetime`, net/ipv4/devinet.c). All times are in ms.

    `other` is when another address is added on that host, or None.
    """

    def next_check(now):
        ends = renewed + LIFETIME_S * 1000
        rounded = -(-ends // 1000) * 1000
        return max(rounded if rounded < ends + 250 else ends, now + 1000)

    check = next_check(renewed)
    if other is not None and other < check:
        check = other if other >= renewed + LIFETIME_S * 1000 - 20 else next_check(other)
    return check + BUSY


@pytest.mark.parametrize("other", [None, 0, 300, 979, 990])
def test_p6_takeover_delay_outlasts_the_previous_address(other):
    """Worst case: the old host renews at the end of its lease, and the kernel gets the request late.

    A new leader is elected at that moment, and its clock runs 10% fast.
    """
    for lease_end in range(10_000, 11_000):
        assert VipSchedule().poll(at(lease_end - 1), 1 * MS).renew
        renewed = lease_end - 1 + SEND_LIMIT_NS // MS
        gone = gone_at(renewed, None if other is None else renewed + other)
        assert gone <= lease_end + TAKEOVER_DELAY_NS / MS / 1.1, lease_end


def test_p6_takeover_delay_is_under_two_and_a_half_seconds():
    assert TAKEOVER_DELAY_NS < 2500 * MS
