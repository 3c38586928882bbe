"""VIP timing: when the leader renews, announces and removes addresses, and when others may take them.

An address has a short lifetime in the kernel and is renewed only under the lease. It therefore always
disappears: raftctl removes it when the lease ends, and if no process is left to do that, its lifetime
expires. The kernel may remove it late (see resources/vip/netlink.py). Pure; resources/vip/process.py executes
the decisions.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping

from raftctl.util.errors import require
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
# If the addresses are added within this time, they are not probed again.
TAKEOVER_PROBES_VALID_NS = 250_000_000

# An address that a reload has added is not urgent, and its owner may be a router that is slow to answer.
_NEW_PROBES = 4
_NEW_REPLY_TIMEOUT_NS = 50_000_000

# Any other check for a second holder sends this many probes, and waits this long after each.
_PROBES = 2
_REPLY_TIMEOUT_NS = 15_000_000
_PROBE_AGAIN_NS = 200_000_000  # while the previous holder answers
# An address that is held is checked this long after an announcement, because switches limit ARP per second.
_CHECK_DELAY_NS = 2_000_000_000

# Repeat the first announcement this many times at a short interval: switches may miss it.
_EARLY_REPEATS = 5
_ANNOUNCE_AGAIN_NS = 1_000_000_000
# Then repeat it indefinitely: a router that has missed them all may keep its old ARP entry for hours.
_ANNOUNCE_INTERVAL_NS = 10_000_000_000

# The maximum time for resetting the connections on the addresses that are being removed.
RESET_LIMIT_NS = 1_000_000_000
_RESET_POLL_NS = 5_000_000


class VipGoal(enum.Enum):
    """What a job does with its address. Only `HOLD` can change, and the other two end the job."""

    HOLD = "hold"
    REMOVE = "remove"
    KEEP = "keep"  # for a pause


class _JobPhase(enum.Enum):
    UNPLACED = enum.auto()  # its interface is not known
    PROBING = enum.auto()  # the previous holder may still have the address
    HELD = enum.auto()
    RESETTING = enum.auto()  # still renewed, because only an address that exists can send a reset
    RESET = enum.auto()


# A job can also end in any phase.
_TRANSITIONS = {
    _JobPhase.UNPLACED: (_JobPhase.PROBING,),
    _JobPhase.PROBING: (_JobPhase.HELD, _JobPhase.UNPLACED),
    _JobPhase.HELD: (_JobPhase.RESETTING, _JobPhase.UNPLACED),
    _JobPhase.RESETTING: (_JobPhase.RESET, _JobPhase.UNPLACED),
    _JobPhase.RESET: (),
}


class VipActions:
    """The numbers of the jobs for which each action is due, most urgent first."""

    def __init__(self, wait_ns: int) -> None:
        self.renew: list[int] = []  # add or renew within `SEND_LIMIT_NS`; call `on_failed` after an error
        self.remove: list[int] = []
        self.not_reset: list[int] = []  # those in `remove` whose connections were not reset in time
        self.keep: list[int] = []
        self.in_use: dict[int, str] = {}  # new addresses, each with the hardware address that answered
        self.announce: list[int] = []
        self.probe: list[int] = []  # send one probe, then call `on_probed`
        self.reset: list[int] = []  # start resetting connections, and call `on_reset` when that is done
        self.place: list[int] = []  # find the interface, and call `on_placed` if there is one
        self.wait_ns = wait_ns  # the maximum time from this `VipSchedule.poll` to the next

    def wake_in(self, wait_ns: int) -> None:
        self.wait_ns = min(self.wait_ns, wait_ns)


class _ScheduledJob:
    def __init__(self, number: int, goal: VipGoal, now: Instant) -> None:
        self.number = number
        self.goal = goal
        self.phase = _JobPhase.UNPLACED
        self.is_new = False  # any answer ends the job, until the address has been held
        self.entered = now
        self.due = now  # the next attempt to place the address, or the next step of a check
        self.probes = 0  # sent in the current check
        self.answer: str | None = None  # to the current check
        self.also_at: str | None = None  # the answer to the last complete check
        self.announcements = 0
        self.announced = now

    def enter(self, phase: _JobPhase, now: Instant, due_ns: int = 0) -> None:
        require(phase in _TRANSITIONS[self.phase], "invalid transition", self.phase, phase)
        self.phase = phase
        self.entered = now
        self.due = now.plus(due_ns)
        self.announcements = 0

    def is_announcement_due(self, now: Instant) -> bool:
        interval_ns = _ANNOUNCE_AGAIN_NS if self.announcements <= _EARLY_REPEATS else _ANNOUNCE_INTERVAL_NS
        return not self.announcements or now.since(self.announced) >= interval_ns


class VipSchedule:
    """Schedules the operations on all VIPs under one lease. No job waits for another. Not thread-safe.

    A job concerns one address, and ends when `poll` lists it in `remove`, `keep` or `in_use`.
    """

    def __init__(self) -> None:
        self._jobs: dict[int, _ScheduledJob] = {}
        self._last_number = 0
        self._renewed: Instant | None = None  # None if a renewal is due at once

    def assign(self, goals: Mapping[int, VipGoal], now: Instant) -> list[int]:
        """Set goals by job number, and return the new jobs, whose numbers exceed all earlier ones.

        A job that has ended is ignored: its address must not come back because two messages have crossed.
        """
        new = [number for number in goals if number > self._last_number]
        self._last_number = max(new, default=self._last_number)
        self._jobs.update({number: _ScheduledJob(number, goals[number], now) for number in new})
        for number, job in self._jobs.items():
            job.goal = goals.get(number, job.goal)
        return new

    def skip_probes(self, numbers: Iterable[int]) -> None:
        """Let the probes before a takeover count as the first check of these new jobs."""
        for number in numbers:
            self._jobs[number].probes = _PROBES

    def mark_new(self, numbers: Iterable[int]) -> None:
        """Make these new jobs give up if another host answers, instead of taking the address from it."""
        for number in numbers:
            self._jobs[number].is_new = True

    def is_held(self, number: int) -> bool:
        return self._jobs[number].phase is _JobPhase.HELD

    def also_at(self, number: int) -> str | None:
        """Return the hardware address of another host that had the address at the last check."""
        return self._jobs[number].also_at

    def on_placed(self, number: int, now: Instant) -> None:
        self._jobs[number].enter(_JobPhase.PROBING, now)

    def on_in_use(self, number: int) -> None:
        """End a job instead of placing it, because its new address is one of this host's own."""
        del self._jobs[number]

    def on_failed(self, number: int, now: Instant) -> None:
        """Start over after a delay, because the address cannot be set on its interface."""
        job = self._jobs[number]
        job.enter(_JobPhase.UNPLACED, now, RENEW_INTERVAL_NS)
        job.probes = 0
        job.answer = None

    def on_probed(self, number: int, now: Instant) -> None:
        job = self._jobs[number]
        job.probes += 1
        job.due = now.plus(_NEW_REPLY_TIMEOUT_NS if job.is_new else _REPLY_TIMEOUT_NS)

    def on_answer(self, number: int, hardware_address: str) -> None:
        """Note a packet from another holder. One that precedes the probes may be out of date."""
        job = self._jobs[number]
        if job.probes:
            job.answer = hardware_address

    def on_reset(self, numbers: Iterable[int], now: Instant) -> None:
        for job in map(self._jobs.get, numbers):
            if job and job.phase is _JobPhase.RESETTING:
                job.enter(_JobPhase.RESET, now)

    def announce_again(self, numbers: Iterable[int]) -> None:
        """Restart the announcements, because the addresses have disappeared or their link has changed.

        They are restored at the next renewal, not at once, because another program may keep removing them.
        """
        for number in numbers:
            self._jobs[number].announcements = 0

    def poll(self, now: Instant, left_ns: int) -> VipActions:
        """Return the actions that are due. `left_ns` is the time remaining on the lease."""
        actions = VipActions(left_ns or RENEW_INTERVAL_NS)
        for job in self._jobs.values():
            if job.goal is VipGoal.KEEP:
                actions.keep.append(job.number)
            elif job.goal is VipGoal.REMOVE or not left_ns:
                self._release(job, now, left_ns, actions)
            elif now.reached(job.due):
                self._advance(job, now, actions)
                actions.wake_in(0)  # the result decides what is due next
            else:
                actions.wake_in(now.until(job.due))
        for number in (*actions.remove, *actions.keep, *actions.in_use):
            del self._jobs[number]
        self._renew(now, actions)
        return actions

    @staticmethod
    def _release(job: _ScheduledJob, now: Instant, left_ns: int, actions: VipActions) -> None:
        has_time = left_ns > SEND_LIMIT_NS
        if job.phase is _JobPhase.HELD and has_time:
            job.enter(_JobPhase.RESETTING, now)
            actions.reset.append(job.number)
        if job.phase is _JobPhase.RESETTING and has_time and now.since(job.entered) < RESET_LIMIT_NS:
            actions.wake_in(_RESET_POLL_NS)
            return
        actions.remove.append(job.number)
        if job.phase is _JobPhase.RESETTING or (job.phase is _JobPhase.HELD and left_ns):
            actions.not_reset.append(job.number)

    def _advance(self, job: _ScheduledJob, now: Instant, actions: VipActions) -> None:
        if job.phase is _JobPhase.UNPLACED:
            job.due = now.plus(RENEW_INTERVAL_NS)
            actions.place.append(job.number)
        elif job.is_new and job.answer:
            actions.in_use[job.number] = job.answer
        elif job.probes < (_NEW_PROBES if job.is_new else _PROBES) and not job.answer:
            actions.probe.append(job.number)
        else:
            self._finish_check(job, now)

    def _finish_check(self, job: _ScheduledJob, now: Instant) -> None:
        job.also_at = job.answer
        job.answer = None
        job.probes = 0
        if job.phase is _JobPhase.HELD:
            job.due = now.plus(_ANNOUNCE_INTERVAL_NS)
        elif job.also_at and now.since(job.entered) < PROBE_TIMEOUT_NS:
            job.due = now.plus(_PROBE_AGAIN_NS)
        else:
            # A host that still answers is not a former leader, so take the address anyway.
            job.enter(_JobPhase.HELD, now, _CHECK_DELAY_NS)
            job.is_new = False
            self._renewed = None

    def _renew(self, now: Instant, actions: VipActions) -> None:
        if self._renewed is None or now.since(self._renewed) >= RENEW_INTERVAL_NS:
            self._renewed = now
            for job in self._jobs.values():
                if job.phase in (_JobPhase.HELD, _JobPhase.RESETTING):
                    actions.renew.append(job.number)
                if job.phase is _JobPhase.HELD and job.is_announcement_due(now):
                    job.announcements += 1
                    job.announced = now
                    job.due = now.plus(_CHECK_DELAY_NS)
                    actions.announce.append(job.number)
        actions.wake_in(RENEW_INTERVAL_NS - now.since(self._renewed))
