"""A VIP is renewed only under the lease, and is never on two hosts even if the kernel removes it late."""

from __future__ import annotations

import collections

import pytest

from raftctl.failover.vip_timing import (
    LIFETIME_S,
    SEND_LIMIT_NS,
    TAKEOVER_DELAY_NS,
    VipGoal,
    VipSchedule,
)
from raftctl.util.instants import Instant

MS = 1_000_000
LEASE = 450 * MS
# How long the kernel may take on a busy host, in ms.
BUSY = 100


def at(ms):
    return Instant(ms * MS, ms * MS)


class Host:
    """Polls a schedule with the jobs 1 and 2 when it asks for that, and records when each action is due."""

    def __init__(self, answered=(), missing=()):
        self.schedule = VipSchedule()
        self.ms = 0
        self.times = collections.defaultdict(list)
        self._answered = answered
        self._missing = missing
        self.assign(VipGoal.HOLD, 1, 2)

    def assign(self, goal, *numbers):
        self.schedule.assign(dict.fromkeys(numbers, goal), at(self.ms))

    def run(self, until_ms, lease_end_ms=10**6):
        while self.ms < until_ms:
            now = at(self.ms)
            actions = self.schedule.poll(now, max(0, min(LEASE, (lease_end_ms - self.ms) * MS)))
            for name in "renew", "remove", "not_reset", "keep", "in_use", "announce", "probe", "reset":
                for number in getattr(actions, name):
                    self.times[name, number].append(self.ms)
            for number in set(actions.place).difference(self._missing):
                self.schedule.on_placed(number, now)
            for number in actions.probe:
                self.schedule.on_probed(number, now)
                if number in self._answered:
                    self.schedule.on_answer(number, "02:99")
            self.ms = min(until_ms, self.ms + actions.wait_ns // MS)
        return self.times


@pytest.fixture
def host():
    """A host that has held both addresses since 30 ms, at 100 ms."""
    host = Host()
    host.run(100)
    return host


@pytest.mark.parametrize("trouble", [{}, {"answered": [2]}, {"missing": [2]}])
def test_an_address_is_renewed_at_every_interval_whatever_happens_to_another(trouble):
    assert Host(**trouble).run(1000)["renew", 1] == [30, 280, 530, 780]


def test_p6_an_address_for_which_a_host_answers_is_taken_after_a_second_and_few_probes():
    times = Host(answered=[2]).run(2000)
    assert 1000 <= times["renew", 2][0] < 1100 and len(times["probe", 2]) == 6


def test_announcements_slow_down_and_share_no_second_with_later_probes(host):
    times = host.run(26_000)
    assert times["announce", 1] == [30, 1030, 2030, 3030, 4030, 5030, 15_030, 25_030]
    assert times["probe", 1] == [0, 15, 7030, 7045, 17_030, 17_045]


def test_the_probes_before_a_takeover_are_not_repeated():
    host = Host()
    host.schedule.skip_probes([1])
    times = host.run(100)
    assert (times["probe", 1], times["announce", 1], times["probe", 2]) == ([], [0], [0, 15])


def test_restored_address_is_announced_again(host):
    host.run(6100).clear()
    host.schedule.announce_again([1])
    times = host.run(8000)
    assert (times["announce", 1], times["announce", 2]) == ([6280, 7280], [])


@pytest.mark.parametrize("end_ms, renewals", [(0, []), (20, []), (280, [30]), (281, [30, 280])])
def test_addresses_are_removed_as_soon_as_the_lease_ends(end_ms, renewals):
    times = Host().run(1000, end_ms)
    assert (times["remove", 1], times["renew", 1], times["reset", 1]) == ([end_ms], renewals, [])


def test_p6_a_job_that_has_ended_is_not_revived_by_a_late_message(host):
    host.run(200, lease_end_ms=150)
    host.assign(VipGoal.KEEP, 1)
    assert host.run(1000)["keep", 1] == []


@pytest.mark.parametrize("end_ms, removed_ms", [(5000, 1100), (350, 250), (200, 100)])
def test_p6_resetting_connections_does_not_delay_removal_past_the_lease(host, end_ms, removed_ms):
    host.assign(VipGoal.REMOVE, 1, 2)
    times = host.run(2000, end_ms)
    assert times["remove", 1] == times["remove", 2] == times["not_reset", 1] == [removed_ms]


def test_addresses_are_renewed_until_their_connections_are_reset(host):
    host.assign(VipGoal.REMOVE, 1)
    host.run(600)
    host.schedule.on_reset([1], at(600))
    times = host.run(1000)
    assert (times["renew", 1], times["remove", 1], times["not_reset", 1]) == ([30, 280, 530], [600], [])
    assert times["renew", 2] == [30, 280, 530, 780]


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
        renewed = lease_end - 1 + SEND_LIMIT_NS // MS
        gone = gone_at(renewed, None if other is None else renewed + other)
        assert gone <= lease_end + TAKEOVER_DELAY_NS / MS / 1.1, lease_end


def test_p6_takeover_delay_is_under_two_and_a_half_seconds():
    assert TAKEOVER_DELAY_NS < 2500 * MS


def test_a_new_address_that_is_answered_for_is_neither_added_nor_announced():
    host = Host(answered=[2])
    host.schedule.mark_new([1, 2])
    times = host.run(2000)
    assert times["in_use", 2] == [50] and not times["renew", 2] and not times["announce", 2]
    assert times["probe", 1] == [0, 50, 100, 150] and times["announce", 1][0] == 200


def test_a_new_address_is_not_given_up_once_it_is_held():
    answered = []
    host = Host(answered=answered)
    host.schedule.mark_new([1])
    host.run(1000)
    answered.append(1)
    assert not host.run(20_000)["in_use", 1]
    assert host.schedule.is_held(1) and host.schedule.also_at(1) == "02:99"
