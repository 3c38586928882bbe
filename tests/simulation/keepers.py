"""The keeper of a simulated host, which stops the units if raftctl does not, and its terms (P6.4).

`Keeper` follows the loop of the script in `raftctl.resources.systemd.keeper`, including its naps. It runs
while raftctl is frozen or dead, but not while the whole host is frozen.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftctl.failover.model import DATABASE
from raftctl.failover.units.keeper_terms import Terms
from raftctl.resources.systemd.guards import FlagState
from simulation.agents import AgentProcess

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.units import Unit

MS = 1_000_000
_LONGEST_NAP_NS = 600 * MS


class Keeper:
    """Also replaces `LeaseFile`."""

    path = "terms"

    def __init__(self, host: Host) -> None:
        self._host = host
        self._world = host.world
        self._rng = host.rng.child("keeper")
        self._terms = Terms()
        self._script: Iterator[int] | None = None

    def read(self) -> Terms:
        return self._terms

    def update(self, before: Terms, terms: Terms) -> None:
        self._terms = terms
        if terms.groups and not self._script:
            self._script = self._run()
            self._resume(self._script)

    def write_lease_end(self, end_ns: int) -> None:
        self._terms = self._terms._replace(lease_end_ns=end_ns)

    def remove(self) -> None:
        self.lose_power()

    def lose_power(self) -> None:
        self._terms = Terms()
        self._script = None

    def _resume(self, script: Iterator[int]) -> None:
        host = self._host
        if script is not self._script:
            return
        nap_ns = 10 * MS if host.is_suspended or host.is_stopped else next(script, None)
        if nap_ns is None:
            self._script = None
        else:
            self._world.after(int(nap_ns / host.clock.boot_rate) + 1, self._resume, script)

    @property
    def _now_ns(self) -> int:
        return self._host.clock.at(self._world.now).boot

    @property
    def _poll_ns(self) -> int:
        return min(self._terms.kill_after_ns // 4, _LONGEST_NAP_NS)

    @property
    def _is_due(self) -> bool:
        return bool(self._terms.groups) and self._now_ns >= self._terms.stop_at_ns

    def _run(self) -> Iterator[int]:
        """Yield each nap. To save events, this ends where the script would only wait for other terms."""
        yield self._rng.between(0, 4 * self._poll_ns)
        stopped = None
        while (terms := self._terms).groups:
            times = terms.lease_end_ns, terms.silent_at_ns
            if not self._is_due:
                yield min(terms.stop_at_ns - self._now_ns, self._poll_ns)
            elif self._host.flag is FlagState.DETACHED:
                return
            elif times != stopped:
                stopped = times
                self._check_need()
                self._world.announce(self._host.name, "systemd enforces the lease")
                self._terms = terms._replace(has_expired=True)
                self._host.flag = FlagState.FORBIDDEN
                self._demote()
                yield from self._stop_in_order()
            elif self._now_ns < terms.kill_at_ns:
                yield min(terms.kill_at_ns - self._now_ns, self._poll_ns)
            elif self._kill_all():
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

    def _kill_all(self) -> bool:
        """Return True if the units were down already."""
        units = [self._unit(name) for name in self._units]
        were_down = all(unit.status.is_down for unit in units)
        for unit in units:
            if unit.status.phase != "stop-post":
                unit.execute(("kill", "--signal=KILL"))
            unit.stop()
        return were_down

    def _check_need(self) -> None:
        """Check that the keeper does not go ahead of a supervisor that has been running all along."""
        host = self._host
        was_away = host.is_halted or host.resumed_at or not host.supervisor_alive
        if not was_away and self._now_ns < self._terms.kill_at_ns:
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
        return self._host.units[name]
