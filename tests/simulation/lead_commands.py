"""Simulated `lead` commands, driven by the production `resources/lead.py`.

Each host runs one `raftctl lead --restart`. CMD starts soon after GO. After SIGTERM it either exits quickly
or overruns the deadline of a host that has lost its lease, and is killed. During a pause CMD outlives the
supervisor, and `lead` usually reconnects to the next one.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Callable

from raftctl.failover.notify.events import HookInput
from raftctl.resources.lead import CommandDriver
from raftctl.resources.lead_process import Phase
from raftctl.util.process_id import Group
from simulation.applications import LEAD

if TYPE_CHECKING:
    from simulation.supervisor import Supervisor

MS = 1_000_000
ARRIVAL_MS = 400
OFFER_MS = 8
START_MS = 3
EXIT_MS = 100
SLOW_EXIT_MS = 4000
GONE_MS = 1000


class Command:
    """Replaces `raftctl.resources.lead_process.LeadProcess` and the processes that it controls."""

    stuck = False

    def __init__(
        self, supervisor: Supervisor, on_offer: Callable[[Command], None], on_change: Callable[[], None]
    ) -> None:
        self._host = supervisor.host
        self._loop = supervisor.loop
        self._on_offer = on_offer
        self._on_change = on_change
        self._applications = supervisor.world.applications
        self._rng = supervisor.rng.child(LEAD)
        self.phase = Phase.WAITING
        self.group = None
        self.term = 0
        self.advertised = ""
        self._number = 0  # counts process groups
        self._has_started = False  # CMD has started
        self._is_connected = True  # `raftctl lead` is connected

    def __str__(self) -> str:
        return LEAD

    def info(self) -> None:
        """Simulated commands do not appear in `status`."""

    @property
    def is_abandoned(self) -> bool:
        return self.group is not None and not self._is_connected

    @property
    def is_starting(self) -> bool:
        return self.phase in (Phase.PREPARING, Phase.OFFERED)

    def _later(self, span: int, action: Callable[[], None]) -> None:
        """Call `action` in `span` ns, unless the phase has changed by then."""
        phase = self.phase
        number = self._number

        def check() -> None:
            if (phase, number) == (self.phase, self._number):
                action()

        self._loop.after(span, check)

    def prepare(self) -> None:
        self.phase = Phase.PREPARING
        self._later(self._rng.between(0, OFFER_MS * MS), self._offer)

    def _offer(self) -> None:
        self._number += 1
        self.phase = Phase.OFFERED
        self.group = self._host.new_group()
        self._has_started = False
        self._on_offer(self)

    def go(self, hook_input: HookInput) -> None:
        self.phase = Phase.RUNNING
        self.term = hook_input.term
        self._applications.check_start(self._host)
        self._on_change()
        self._loop.after(self._rng.between(0, START_MS * MS), functools.partial(self._begin, self._number))

    def _begin(self, number: int) -> None:
        if number == self._number and self.phase in (Phase.RUNNING, Phase.KEPT):
            self._has_started = True
            self._host.lead_group = self.group
            self._applications.start(self._host, LEAD)

    def terminate(self, reason: str, kill_after_ns: int) -> None:
        if self.group is None:
            return
        if self.phase != Phase.STOPPING:
            if self._has_started:
                self._host.world.pauses.check_not_paused(self._host, "CMD is stopped")
            self.phase = Phase.STOPPING
            needs_ms = SLOW_EXIT_MS if self._rng.chance(0.5) else EXIT_MS
            self._later(self._rng.between(0, needs_ms * MS), self.kill)
        self._later(kill_after_ns, self.kill)

    def kill(self) -> None:
        """Terminate the whole process group."""
        if self.group:
            self._exited()
            self.phase = Phase.WAITING if self._is_connected else Phase.GONE
            self.term = 0
            self._on_change()

    def _exited(self) -> None:
        self.group = None
        if self._has_started:
            self._applications.stop(self._host, LEAD)

    def close(self) -> None:
        if self.group and self.phase != Phase.KEPT:
            self._exited()
        self.phase = Phase.GONE

    # --- maintenance mode

    def set_paused(self, *, paused: bool, term: int) -> None:
        self.phase = Phase.KEPT if paused else Phase.RUNNING
        self.term = term
        if not paused and not self._is_connected:
            self._later(GONE_MS * MS, lambda: self._is_connected or self.terminate("raftctl lead exited", 0))

    def take_over(self, group: Group, term: int) -> None:
        """Adopt the CMD that the previous supervisor left running."""
        self.phase = Phase.KEPT
        self.term = term
        self.group = group
        self._has_started = True
        self._is_connected = False

    def reconnect(self) -> bool:
        """Reattach `raftctl lead` to its CMD. Return False if CMD is being stopped."""
        self._is_connected = self.phase in (Phase.KEPT, Phase.RUNNING)
        return self._is_connected


class Commands(CommandDriver):
    """The real driver, with a simulated client in place of connections."""

    def expect_client(self) -> None:
        self._loop.after(self._loop.supervisor.rng.between(0, ARRIVAL_MS * MS), self._connect)

    def _connect(self) -> None:
        if not (self._clients and self._loop.supervisor.rng.chance(0.8) and self._clients[0].reconnect()):
            self._clients.append(self._new_client())
        self._sync_soon()

    def _new_client(self) -> Command:
        return Command(self._loop.supervisor, self._offered, self._sync_soon)

    def _take_over(self, group: Group, term: int) -> None:
        host = self._loop.supervisor.host
        self._groups.append(group)
        if group == host.lead_group and host.world.applications.runs_at(host, LEAD):
            self._clients.append(self._new_client())
            self._clients[-1].take_over(group, term)
