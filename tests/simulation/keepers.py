"""The keeper of a simulated host, which stops the units if raftctl does not, and its terms (P6.4).

`Keeper` follows the loop of the script in `raftctl.resources.systemd.keeper`, including its naps. It runs
while raftctl is frozen or dead, but not while the whole host is frozen.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from raftctl.failover.model import DATABASE
from raftctl.failover.units.keeper_terms import WAKING_NS, Terms
from raftctl.resources.systemd.guards import FlagState
from simulation.agents import AgentProcess

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.units import Unit

MS = 1_000_000
_LONGEST_NAP_NS = 600 * MS
_SPAWN_NS = 80 * MS


class Keeper:
    """Also replaces `LeaseFile`."""

    path = "terms"

    def __init__(self, host: Host) -> None:
        self._host = host
        self._world = host.world
        self._rng = host.rng.child("keeper")
        self._terms = Terms()
        self._script: Iterator[int] | None = None
        self._job: Iterator[int] | None = None  # `end_hooks`
        self._halt: Iterator[int] | None = None  # `keep_promise`
        self.is_killed = False  # and not yet restarted
        self.excuse = ""  # why it may break the promise in the terms
        self._stopped: tuple[int, int] | None = None  # the times for which it has last acted
        self._spare_until_ns = 0
        self._author: object = None  # stands for the PID in the terms
        self.stalled_until = 0

    def read(self) -> Terms:
        return self._terms

    def update(self, before: Terms, terms: Terms) -> None:
        self._terms = terms
        self._author = self._host.supervisor
        if terms.is_in_force and not self._script:
            self._script = self._run()
            self._resume(self._script, self._now_ns)
        if terms.promise != before.promise:
            if terms.promise and self._host.has_old_release:
                self._world.fail("P6.20: a promise in the terms of an old keeper", self._host.name)
            self.excuse = self.excuse if terms.promise else ""
            self._wake()

    def can_keep_promise(self, *, has_database: bool) -> bool:
        return not (self.is_killed or self._host.has_old_release)

    def kill_for(self, span_ns: int) -> None:
        """End only the part that keeps promises, so that P6.4 needs no excuse."""

        def restart() -> None:
            self.is_killed = False
            self._wake()

        if not self.is_killed:
            self.is_killed = True
            self._halt = None
            self.excuse = (
                "the keeper has died, and its promise was not yet withdrawn" if self._terms.promise else ""
            )
            self._world.after(span_ns, restart)

    def _wake(self) -> None:
        if not self.is_killed:
            self._halt = self._keep_promise()
            self._resume(self._halt, self._now_ns)

    def _keep_promise(self) -> Iterator[int]:
        host = self._host
        kept = None
        while promise := self._terms.promise:
            end_ns = self._terms.lease_end_ns
            # The script rounds both the end of the lease and its clock to 10 ms.
            left_ns = end_ns + promise.halt_after_ns + 20 * MS - self._now_ns
            if left_ns > 0 or kept == end_ns:
                yield left_ns if left_ns > 0 else self._poll_ns
                continue
            kept = end_ns
            if host.flag is FlagState.DETACHED:
                continue
            if host.has_journaled_pause and self._world.pauses.is_on:
                self._world.fail("P6.10: the keeper halts a host in a pause", host.name)
            if host.process and host.process.has_lease:
                self._world.fail("P6.20: the keeper halts a host under its lease", host.name)
            self._world.trace(host.name, "the keeper keeps its promise")
            self._terms = self._terms._replace(has_expired=True)
            yield self._rng.between(0, _SPAWN_NS)
            self._demote()
            for address in promise.vips:
                self._world.kernels.remove(host, address)

    def write_lease_end(self, end_ns: int) -> None:
        self._terms = self._terms._replace(lease_end_ns=end_ns)

    def remove(self) -> None:
        self.lose_power()

    def lose_power(self) -> None:
        self._terms = Terms()
        self._script = self._job = self._halt = self._stopped = None

    def _resume(self, script: Iterator[int], wake_at_ns: int) -> None:
        host = self._host
        if script not in (self._script, self._job, self._halt):
            return
        if host.is_suspended or host.is_stopped or self._world.now < self.stalled_until:
            self._world.after(10 * MS, self._resume, script, wake_at_ns)
            return
        if self._now_ns > wake_at_ns + WAKING_NS:
            self._spare_until_ns = self._now_ns + WAKING_NS
        nap_ns = next(script, None)
        if nap_ns is not None:
            self._world.after(
                int(nap_ns / host.clock.boot_rate) + 1, self._resume, script, self._now_ns + nap_ns
            )
        elif script is self._script:
            self._script = None

    @property
    def _now_ns(self) -> int:
        return self._host.clock.at(self._world.now).boot

    @property
    def _poll_ns(self) -> int:
        return min(self._terms.kill_after_ns // 4, _LONGEST_NAP_NS)

    @property
    def _is_due(self) -> bool:
        return self._terms.is_in_force and self._now_ns >= self._terms.stop_at_ns

    def _run(self) -> Iterator[int]:
        """Yield each nap. To save events, this ends where the script would only wait for other terms."""
        yield self._rng.between(0, 4 * self._poll_ns)
        while (terms := self._terms).is_in_force:
            times = terms.lease_end_ns, terms.silent_at_ns
            if (calm_ns := min(times) - self._now_ns) > self._poll_ns:
                yield calm_ns
            elif not self._is_due:
                yield min(terms.stop_at_ns - self._now_ns, self._poll_ns)
            elif self._host.flag is FlagState.DETACHED:
                return
            elif times != self._stopped:
                self._stopped = times
                self._check_need()
                self._world.announce(self._host.name, "systemd enforces the lease")
                self._terms = terms._replace(has_expired=True)
                self._host.flag = FlagState.FORBIDDEN
                self._demote()
                self._job = self._end_hooks()
                self._resume(self._job, self._now_ns)
                yield from self._stop_in_order()
            elif self._now_ns < terms.kill_at_ns:
                yield min(terms.kill_at_ns - self._now_ns, self._poll_ns)
            elif self._now_ns < self._spare_until_ns:
                yield 100 * MS
            elif self._kill_all(self._units) and not terms.hooks:
                return
            else:
                yield self._poll_ns

    @property
    def _units(self) -> list[str]:
        return [name for (name,) in self._terms.groups if name != DATABASE]

    def _demote(self) -> None:
        database = self._host.database
        if (DATABASE,) in self._terms.groups:
            self._world.ledger.count("a demotion by the keeper")
            AgentProcess(database, database.demote(is_planned=False), lambda outcome: None)

    def _end_hooks(self) -> Iterator[int]:
        host = self._host
        was_killed = was_stopped = False
        while (hooks := self._terms.hooks) and self._is_due and host.flag is not FlagState.DETACHED:
            now_ns = self._now_ns
            stop_at_ns = self._terms.stop_at_ns
            late_at_ns = self._terms.lease_end_ns + hooks.kill_after_ns
            is_late = now_ns >= late_at_ns
            if now_ns < self._spare_until_ns or (hooks.units and is_late and not self._kill_all(hooks.units)):
                pass
            elif not was_killed and now_ns >= stop_at_ns + hooks.grace_ns:
                was_killed = True
                if host.supervisor and host.supervisor is self._author:
                    self._check_kill()
                    host.kill_service()
            elif was_killed and (is_late or not hooks.units):
                return
            elif hooks.units and not was_stopped and now_ns >= (stop_at_ns + late_at_ns) // 2:
                was_stopped = True
                self._unit(*hooks.units).stop()
            yield 100 * MS

    def _check_kill(self) -> None:
        host = self._host
        if not host.is_halted or host.emergency.is_declared:
            self._world.fail("P6.19: the keeper kills a live supervisor, or in an emergency", host.name)
        if host.has_journaled_pause and self._world.pauses.is_on:
            self._world.fail("P6.10: the keeper kills raftctl in a pause", host.name)

    def _kill_all(self, names: Sequence[str]) -> bool:
        """Return True if the units were down already."""
        units = [self._unit(name) for name in names]
        were_down = all(unit.status.is_down for unit in units)
        for unit in units:
            if unit.status.phase != "stop-post":
                unit.execute(("kill", "--signal=KILL"))
            unit.stop()
        return were_down

    @property
    def _are_hook_units_late(self) -> bool:
        hooks = self._terms.hooks
        return bool(hooks and hooks.units) and self._now_ns >= self._terms.lease_end_ns + hooks.kill_after_ns

    @property
    def _has_demote_failed(self) -> bool:
        run = self._host.supervisor.parts.resources.controller._run
        return any(each.name == DATABASE for each in run.failed_to_stop)

    def _check_need(self) -> None:
        """Check that the keeper does not go ahead of a supervisor that has been running all along."""
        host = self._host
        was_away = host.is_halted or host.resumed_at or not host.supervisor_alive
        if was_away or self._has_demote_failed:
            return
        if self._now_ns < self._terms.kill_at_ns and not self._are_hook_units_late:
            self._world.fail("P6.4: the keeper stops the units of a live supervisor", host.name)

    def _stop_in_order(self) -> Iterator[int]:
        for name in self._units:
            if not self._is_due or self._host.flag is FlagState.DETACHED:
                return
            kill_at_ns = self._terms.kill_at_ns
            self._unit(name).stop()
            while not self._host.units[name].status.is_down and self._now_ns < kill_at_ns:
                yield min(10 * MS, kill_at_ns - self._now_ns)

    def _unit(self, name: str) -> Unit:
        if self._host.has_journaled_pause and self._world.pauses.is_on:
            self._world.fail("P6.10: the keeper stops a unit in a pause", self._host.name)
        return self._host.find_unit(name)
