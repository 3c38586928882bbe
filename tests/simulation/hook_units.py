"""The unit that the hooks of a simulated host start and stop, and its guard (P6.19).

If the profile has `hook_units`, the application of the hooks is this unit. Otherwise raftctl cannot see it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from simulation.applications import HOOKS
from simulation.units import Shape, Unit

if TYPE_CHECKING:
    from simulation.hosts import Host

NAME = "hooked.service"


class HookUnit(Unit):
    """Also replaces `HookFlag`. `has_flag` is lost in a reboot, and the guard then blocks."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, HOOKS)
        self.shape = Shape.PLAIN

    def prepare(self) -> str:
        return ""

    close = prepare

    def set(self, *, is_blocked: bool) -> str:
        self.has_flag = not is_blocked
        return ""

    @property
    def may_start(self) -> bool:
        return self.has_flag

    def start_from_hook(self) -> None:
        if not self.has_flag:
            self._world.fail("P6.19: the guard blocks the leader's unit", self._host.name)
        self.record = self._host.supervisor.report.record
        if not self.is_running:
            self.start()

    def start_by_hand(self) -> None:
        """Start the unit as a package upgrade does, but not while a hook has opened the guard."""
        supervisor = self._host.supervisor
        if self.status.is_down and (supervisor is None or supervisor.report.idle):
            self.start()

    def execute(self, argv: Sequence[str]) -> int:
        if "stop" not in argv:
            return super().execute(argv)
        self._world.pauses.check_not_paused(self._host, "the unit is stopped")
        self.stop()
        return self.latency_ns()

    def lose_power(self) -> None:
        super().lose_power()
        self.has_flag = False
