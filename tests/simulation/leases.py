"""Checks for P2: one lease holder, a sticky quorum for the whole lease, and consistent replies to `state`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable, NamedTuple

from raftctl.raft.configuration import decode
from raftctl.raft.messages import Instance
from raftctl.raft.quorum import is_quorum
from raftctl.util.instants import Instant

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World


class Confirmed(NamedTuple):
    """A LEADER reply to `state`, confirmed by a quorum round that started after the request."""

    begin: int
    end: int
    host: str
    term: int


class Leases:
    """Checked after every tick, process start, process exit and lease expiry."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._confirmed: list[Confirmed] = []
        self._seen: dict[str, tuple] = {}
        self._cache: dict[tuple[str, str], tuple[Instant | None, int, int]] = {}
        self._released: dict[tuple[Instance, int], int] = {}  # (instance, incarnation) → released term

    # --- lease holders

    def needs_check(self, process: Process) -> bool:
        """Return True if this tick may have changed the lease holder or weakened the quorum behind the lease.

        Extending stickiness weakens nothing. Once any clock has been stopped, time alone changes which
        holders are stale, so every tick counts.
        """
        state = process.machine.core._state
        lease_state = process.lease_state
        sticky_until = process.sticky_until
        seen = (lease_state.lease_end, state.configuration, state.configuration_index <= state.commit_index)
        former, was_leading, before, until = self._seen.get(process.key, (None, False, seen, sticky_until))
        self._seen[process.key] = (process, lease_state.leading, seen, sticky_until)
        if former is not process or was_leading != lease_state.leading or self._world.clocks_stopped:
            return True
        ended = (
            process.now.reached(sticky_until)
            or sticky_until.boot < until.boot
            or sticky_until.raw < until.raw
        )
        return ended or (lease_state.leading and any(one is not other for one, other in zip(seen, before)))

    def record_release(self, instance: Instance, incarnation: int, term: int) -> None:
        """Record a RELEASE: this incarnation must not hold a lease in `term` again (P4)."""
        self._released[instance, incarnation] = term

    def check(self) -> None:
        holders = [
            host.process
            for host in self._world.all_hosts
            if host.process and host.process.has_lease and not self._world.checkers.is_leftover(host.process)
        ]
        if len(holders) > 1:
            # Stopped clocks may violate P2, but only for a bounded time (pitfall 7.1).
            holders = [holder for holder in holders if not self._is_stale(holder)]
        if len(holders) > 1:
            self._world.fail("P2: two lease holders", " ".join(holder.host.name for holder in holders))
        for holder in holders:
            if holder.lease_state.term <= self._released.get((holder.instance, holder.incarnation), 0):
                self._world.fail(
                    "P4: lease in a released term", f"{holder.host.name} {holder.lease_state.term}"
                )
            # An interim leader holds a lease so that its resources can stop, but must not report LEADER.
            is_eligible = holder.host.eligibility.priority and holder.is_healthy
            leading = holder.machine.core._state.leading
            if leading and leading.reports_leader and not is_eligible:
                self._world.fail("interim leader reports LEADER", holder.host.name)
        if holders and not self._is_stale(holders[0]):
            self._covered(holders[0])

    def _is_stale(self, holder: Process) -> bool:
        """Return True if the holder's clocks are stopped or resumed less than 0.9 × election min ago."""
        if holder.host.is_stopped:
            return True
        resumed = holder.host.clocks_resumed
        if resumed is None:
            return False
        return holder.now.within(resumed.plus(holder.timing.election_min * 9 // 10))

    def _covered(self, holder: Process) -> None:
        """Check that no other node can be elected before the lease expires. This fails long before leases
        overlap.
        """
        state = holder.machine.core._state  # the core has no public view of its log
        running = {host.process.instance: host.process for host in self._world.hosts if host.process}
        end = self._when(holder, holder.lease_state.lease_end, holder.host.clock.first_reaches)
        voters = self._electorate(state)
        bound = [
            voter
            for voter in {voter: True for some in voters for voter in some}
            if voter == holder.instance or self._is_bound(voter, running.get(voter), end)
        ]
        # During a membership change, a quorum of either configuration intersects every quorum of both
        # (dissertation §4.1).
        if not any(is_quorum(bound, some) for some in voters):
            self._world.fail(
                "P2: lease without a sticky quorum",
                f"{holder.host.name}: {' '.join(bound)} of {' '.join(voters[0])}",
            )

    @staticmethod
    def _electorate(state) -> list[tuple[Instance, ...]]:
        found = [state.voters]
        if state.configuration_index > state.commit_index:
            index, body = state.configuration_at(state.configuration_index - 1)
            found += [decode(body).voters] if index else []
        return found

    def _is_bound(self, voter: Instance, process: Process | None, end: int) -> bool:
        if process is None:
            # A dead voter restarts sticky, for the duration recorded on its disk.
            return self._world.checkers.may_be_sticky(voter)
        if process.host.is_rolled_back:
            # Informed peers reject it. If an uninformed peer admits it, later violations are excused.
            return True
        until = process.sticky_until
        return (
            not process.now.reached(until) and self._when(process, until, process.host.clock.reaches) >= end
        )

    def _when(self, process: Process, instant: Instant, reaches: Callable[[int, Instant], int]) -> int:
        """Return the simulated time at which the clock of `process` reaches `instant`. Cached."""
        known, changes, when = self._cache.get((process.key, reaches.__name__), (None, 0, 0))
        if known is not instant or changes != process.host.clock.changes:
            when = reaches(self._world.now, instant)
            self._cache[process.key, reaches.__name__] = (instant, process.host.clock.changes, when)
        return when

    # --- replies to `state`

    def confirmed(self, response: Confirmed) -> None:
        """Check that a reply to `state` does not contradict one that finished earlier (pitfall 7.1)."""
        for other in self._confirmed:
            if (
                other.end < response.begin
                and other.term >= response.term
                and (other.term, other.host) != (response.term, response.host)
            ):
                self._world.fail("P2: conflicting LEADER replies", f"{other}, {response}")
        self._confirmed.append(response)

    @property
    def responses(self) -> int:
        return len(self._confirmed)
