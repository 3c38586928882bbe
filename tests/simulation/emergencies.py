"""What `raftctl emergency` does to a simulated host, and the file that it leaves for the daemon."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Callable

from raftctl.failover.model import Emergency, Kind, Resource
from raftctl.util.quantities import SECOND
from simulation.units import GUARDS

if TYPE_CHECKING:
    from simulation.hosts import Host


class File:
    """Replaces `raftctl.resources.emergency.EmergencyFile`."""

    def __init__(self, context: Any, data_dir: str, post: Callable[[Emergency], None]) -> None:
        self._host = context.loop.supervisor.host
        self._post = post
        self._last = Emergency()

    def refresh(self) -> None:
        if self._host.emergency != self._last:
            self._last = self._host.emergency
            self._post(self._last)

    def end(self) -> None:
        self._host.world.announce(self._host.name, "the emergency is over")
        self._host.emergency = Emergency()

    def close(self) -> None:
        """There is no timer to cancel."""


def start(host: Host) -> None:
    vips = [Resource(Kind.VIP, address, 2 * SECOND, prefix=32) for address in host.file.vips]
    units = [Resource(Kind.UNIT, name, 90 * SECOND) for name in host.file.services]
    host.emergency = Emergency((*vips, *units), 1.0, host.supervisor.loop.now())
    for vip in vips:
        host.world.kernels.keep(host, vip.name)
    for unit in units:
        GUARDS.allow(host.name, unit.name)
        host.units[unit.name].start()
    host.supervisor.parts.lease.refresh()
