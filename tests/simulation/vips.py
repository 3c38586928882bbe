"""Simulated VIPs: kernels that expire them late, the renewal process, and the check for P6.8 (one holder).

The production `resources/vip/driver.py` and `failover/vip_timing.py` decide when to add and remove the VIP.
Only the probes before a takeover are simulated. Nothing answers the later ones, so apart from the one
exception in P6.8, timing alone must keep the VIP unique.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Callable

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.vip_timing import (
    LIFETIME_S,
    SEND_LIMIT_NS,
    TAKEOVER_DELAY_NS,
    TAKEOVER_PROBES,
    TAKEOVER_PROBES_NS,
    VipActions,
    VipGoal,
    VipSchedule,
)
from raftctl.ipc import VipOutcome

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

MS = 1_000_000
# A reload may add the others to the first.
ADDRESSES = ("10.0.0.50", "10.0.0.51", "10.0.0.52")
# Maximum delays from process start to the first lease check, and from a check to the kernel.
START_MS = 10
SEND_MS = 3
# Maximum time that the process outlives the supervisor.
LINGER_MS = 100
# Maximum delay of the kernel's address expiry; see resources/vip/netlink.py.
LATE_MS = 1080
# The exception in P6.8 requires silence for `election min`. A fast clock can shrink that to this fraction.
EXCUSED_SILENCE = 0.9


def describe(address: str) -> str:
    return "the VIP" if address == ADDRESSES[0] else f"the VIP {address}"


class Kernels:
    """Tracks which hosts have which VIPs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng.child("kernels")
        # (host, address) → sequence number of its latest renewal.
        self.holders: dict[tuple[Host, str], int] = {}
        self._renewals = 0
        self.processes: list[Process] = []
        # (follower, leader) → when the follower last acknowledged that leader.
        self.acknowledged: dict[tuple[Host, Host], int] = {}
        # (host, address, renewal) of the VIPs that fall under the exception in P6.8.
        self._excused: set[tuple[Host, str, int]] = set()

    def addresses_at(self, host: Host) -> list[str]:
        return sorted(address for holder, address in self.holders if holder is host)

    def renew(self, host: Host, address: str) -> None:
        if (host, address) not in self.holders:
            self._world.announce(host.name, f"has {describe(address)}")
            self._world.applications.check_failed_stops(host)
            for (other, held), renewal in self.holders.items():
                if held == address:
                    excuse = self._excuse(other, address, renewal)
                    self._world.overlap("P6.8: VIP on two hosts", f"{host.name} and {other.name}", excuse)
            record = host.process and host.process.store.takeover
            if record and record.instance == host.process.instance and record.delay_ns < TAKEOVER_DELAY_NS:
                self._world.fail("P6.1: the record does not cover the VIP", f"{host.name}: {record}")
        self.keep(host, address)
        late = self._rng.between(0, LATE_MS if self._rng.chance(0.5) else 100)
        span = (LIFETIME_S * 1000 + late) * MS / host.clock.raw_rate
        self._world.after(int(span), self._expire, host, address, self._renewals)

    def probe(self, loop: Any, vips: Sequence[VirtualAddress], on_done: Callable[[str], None]) -> None:
        """Replace `raftctl.resources.vip.probe.probe_vips`. Probes and their answers obey partitions."""
        host = loop.supervisor.host
        addresses = [vip.address for vip in vips]
        is_for_successor = bool(loop.supervisor.report.frozen)  # no takeover relies on its result

        def send(left: int) -> None:
            held = [(other, each) for other, each in self.holders if other is not host and each in addresses]
            answers = [other.name for other, each in held if self._answers(other, host, each)]
            if answers or not host.can_probe:
                objection = f"{answers[0]} answers a probe" if host.can_probe else "cannot probe"
                self._world.announce(host.name, objection)
                on_done(objection)
            elif left:
                loop.after(TAKEOVER_PROBES_NS // TAKEOVER_PROBES, lambda: send(left - 1))
            elif is_for_successor:
                on_done("")
            else:
                self._excused.update(
                    (other, each, self.holders[other, each])
                    for other, each in held
                    if self._has_timed_out(other, host)
                )
                self._world.announce(host.name, "no host answers its probes")
                on_done("")

        loop.after(MS, lambda: send(TAKEOVER_PROBES))

    def _answers(self, holder: Host, prober: Host, address: str) -> bool:
        networks = self._world.networks
        on = networks.vips.get(address)
        if not (networks.delivers(on, prober, holder) and networks.delivers(on, holder, prober)):
            return False
        network = self._world.network
        is_cut = network.is_cut(holder.address, prober.address) or network.is_cut(
            prober.address, holder.address
        )
        return not (holder.is_suspended or holder.is_stopped or (is_cut and not holder.is_cut_by_port))

    def _has_timed_out(self, holder: Host, prober: Host) -> bool:
        """Return True if `prober` followed `holder`, and has since waited out its election timeout."""
        silence = self._world.now - self.acknowledged.get((prober, holder), self._world.now)
        return silence >= EXCUSED_SILENCE * holder.timing.election_min

    def _excuse(self, holder: Host, address: str, renewal: int) -> str:
        """Return why `holder` may still have a VIP that another host adds (P6.8, P6.14), or ""."""
        if address in holder.emergency.names:
            return holder.emergency_excuse
        is_abandoned = holder.is_halted or not any(
            process.host is holder and address in process.addresses.values() and process.status is None
            for process in self.processes
        )
        has_fence = self._world.applications.requires_fence(holder)
        if (holder, address, renewal) in self._excused and is_abandoned and not has_fence:
            return "the probes missed a VIP that no process was left to remove"
        return ""

    def _expire(self, host: Host, address: str, renewal: int) -> None:
        if self.holders.get((host, address)) == renewal:
            self._world.announce(host.name, f"its kernel expires {describe(address)}")
            del self.holders[host, address]

    def keep(self, host: Host, address: str) -> None:
        """Make the VIP permanent, as in maintenance mode."""
        self._world.started_at[address] = self._world.now
        self._renewals += 1
        self.holders[host, address] = self._renewals

    def remove(self, host: Host, address: str) -> None:
        if self.holders.pop((host, address), None):
            self._world.announce(host.name, f"no longer has {describe(address)}")

    def lose_power(self, host: Host) -> None:
        for address in self.addresses_at(host):
            self.remove(host, address)
        for process in self.processes:
            if process.host is host:
                process.status = -signal.SIGKILL

    def is_clear(self, host: Host) -> bool:
        """Return True if `host` has neither a VIP nor a process that could add one."""
        return not self.addresses_at(host) and all(
            process.status is not None for process in self.processes if process.host is host
        )

    @property
    def at_leader(self) -> bool:
        """True if the leader has exactly its configured VIPs."""
        return any(
            host.process and host.process.reports_leader and self.addresses_at(host) == sorted(host.file.vips)
            for host in self._world.hosts
        )


class Process:
    """Replaces `raftctl.resources.vip.process.VipProcess` and its child process."""

    pid = 1 << 30  # not a real PID

    def __init__(
        self,
        loop: Any,
        left_ns: Callable[[], int],
        on_message: Callable[[ipc.VipState], None],
        on_zombie: Callable[[], None],
    ) -> None:
        self._supervisor = loop.supervisor
        self.addresses: dict[int, str] = {}  # by job number
        self._left_ns = left_ns
        self._on_message = on_message
        self.host = self._supervisor.host
        self._world = self._supervisor.world
        self._rng = self._supervisor.rng.child(f"addresses {self._world.now}")
        self._schedule = VipSchedule()
        self.status: int | None = None
        self._inbox: list[ipc.VipJobs] = []
        self._seen: set[ipc.VipJob] = set()
        self._held: set[int] = set()
        self._is_orphaned = self._is_waiting = False
        self._steps = 0
        self._world.kernels.processes.append(self)
        self._next(self._rng.between(0, START_MS * MS), self._poll)

    def _next(self, delay_ns: int, step: Callable[[], None]) -> None:
        """Replace the next step. Like the real process, this one does one thing at a time."""
        self._is_waiting = False
        self._steps += 1
        number = self._steps
        self._world.after(delay_ns, lambda: self.status is None and number == self._steps and step())

    def _now(self) -> Any:
        return self.host.clock.at(self._world.now)

    def _poll(self) -> None:
        if self.host.is_halted:
            self._next(10 * MS, self._poll)
            return
        for (jobs,) in self._inbox:
            new = self._schedule.assign({job.number: job.goal for job in jobs}, self._now())
            self.addresses.update({job.number: job.vip.address for job in jobs if job.number in new})
            self._schedule.skip_probes(job.number for job in jobs if job.is_probed and job.number in new)
            self._schedule.mark_new(job.number for job in jobs if job.is_new and job.number in new)
        self._inbox.clear()
        actions = self._schedule.poll(self._now(), 0 if self._is_orphaned else self._left_ns())
        if actions.renew:
            delay_ns = self._rng.between(0, SEND_LIMIT_NS if self._rng.chance(0.1) else SEND_MS * MS)
            actions.wake_in(max(0, actions.wait_ns - delay_ns))
            self._next(delay_ns, lambda: self._renew(actions))
        else:
            self._perform(actions)

    def _renew(self, actions: VipActions) -> None:
        if self.host.is_halted or self._rng.chance(0.01):
            # Stopped since the lease check: SIGALRM is delivered as soon as the process continues.
            self._end(-signal.SIGALRM)
            return
        for number in actions.renew:
            self._world.kernels.renew(self.host, self.addresses[number])
            if number not in self._held:
                self._held.add(number)
                self._report(number, VipOutcome.HELD)
        self._perform(actions)

    def _perform(self, actions: VipActions) -> None:
        for number in actions.remove:
            self._world.kernels.remove(self.host, self.addresses.pop(number))
            self._report(number, VipOutcome.REMOVED)
        for number in actions.keep:
            self._world.kernels.keep(self.host, self.addresses.pop(number))
            self._report(number, VipOutcome.KEPT)
        for number in actions.probe:
            self._schedule.on_probed(number, self._now())
        for number in actions.place:
            self._schedule.on_placed(number, self._now())
        if actions.reset and not self._rng.chance(0.1):  # otherwise `ss` hangs
            self._schedule.on_reset(actions.reset, self._now())
        if self._is_orphaned and not self.addresses:
            self._end(0)
            return
        wait_ns = 0 if self._inbox or self._is_orphaned else actions.wait_ns
        self._next(wait_ns + self._rng.between(0, MS), self._poll)
        self._is_waiting = True

    def _report(self, number: int, outcome: VipOutcome) -> None:
        self._post(lambda: self._on_message(ipc.VipState(number, outcome)))

    def _post(self, action: Callable[[], None]) -> None:
        """Run `action` in the supervisor after a short delay, if it is still alive."""
        self._supervisor.loop.after(self._rng.between(0, MS), action)

    def _end(self, status: int) -> None:
        self.status = status
        self._post(self._supervisor.parts.reap)

    def _wake(self, within_ms: int) -> None:
        if self._is_waiting:
            self._next(self._rng.between(0, within_ms * MS), self._poll)

    # --- called by the supervisor

    def send(self, message: ipc.VipJobs) -> None:
        for job in message.jobs:
            if job.goal is VipGoal.REMOVE and job not in self._seen:
                self.host.file.check_stop(job.vip.address)
        self._seen.update(message.jobs)
        self._inbox.append(message)
        self._wake(1)

    def kill(self) -> None:
        if self.status is None:
            self._end(-signal.SIGKILL)

    def reap(self) -> int | None:
        return self.status

    def close(self) -> None:
        """Handle the supervisor's exit. Sometimes this process is killed along with it."""
        if self.status is None and self._rng.chance(0.5):
            self.status = -signal.SIGKILL
        self._is_orphaned = True
        self._wake(LINGER_MS)
