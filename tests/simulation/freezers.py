"""The cgroup freezer of the simulated hosts, and the checks of what becomes of a frozen unit (P6.4)."""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.units import Unit


class Cgroup:
    """The ControlGroup= of a simulated unit. Its methods replace `raftctl.resources.systemd.freezer`.

    `overlap` is set once another host has started something beside the frozen unit: to an excuse, or "".
    """

    def __init__(self, host: Host, unit: Unit, name: str) -> None:
        self._name = name
        self._host = host
        self._world = host.world
        self._unit = unit
        self.frozen_at: int | None = None
        self.frozen_ns = 0  # in total, up to the last thaw
        self.overlap: str | None = None
        self.is_read_only = False
        self.was_orphaned = False  # the supervisor has died since the unit's last start

    def __repr__(self) -> str:
        return self._name

    def freeze(self) -> None:
        unit = self._unit
        if unit.stop_fault or unit.survived_stop or self.is_read_only:
            raise OSError(errno.EROFS, "Read-only file system")
        if self.frozen_at is None and unit.is_running:
            self._world.announce(self._host.name, f"{self._name} is frozen")
            self.frozen_at = self._world.now
            self.overlap = None

    def thaw(self) -> None:
        if self.frozen_at is None:
            return
        self._world.announce(self._host.name, f"{self._name} is thawed")
        self.frozen_ns += self._world.now - self.frozen_at
        self.frozen_at = None
        if self.overlap is not None:
            self._world.overlap("P6.4: thawed after another host has started", self._host.name, self.overlap)

    def find_frozen(self) -> list[int]:
        return [] if self.frozen_at is None else [1]

    def kill(self) -> None:
        raise AssertionError("the simulated systemd always responds")

    @staticmethod
    def is_outside(pid: int, cgroup: Cgroup) -> bool:
        return False

    def cpu_ns(self) -> int:
        return 0 if self._unit.is_idle else self._world.now

    def awaits_disk(self) -> bool:
        return False

    def check_kill(self) -> None:
        """Check that a unit loses its save only if another host has taken over, or raftctl has failed."""
        host = self._host
        if not self._world.profile.keeps_saves or self.was_orphaned:
            return
        records = (each.process.store.takeover for each in self._world.hosts if each.process)
        if not any(each and (each.index, each.done) > (self._unit.record, False) for each in records):
            self._world.fail("P6.4: a save is lost although no other host has started", host.name)
