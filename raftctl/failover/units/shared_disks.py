"""Decides which managed mounts another host must never mount at the same time (P6.17).

No host can tell whether its disk is shared: virtual disks have no telling transport, and cloned hosts have
equal UUIDs. But a disk that is mounted only on the active host is shared for all practical purposes.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftctl.failover.units.status import Statuses, UnitStatus, is_mount

# Cluster file systems coordinate their hosts, and the others cannot be written.
_SHAREABLE_TYPES = ("gfs2", "ocfs2", "iso9660", "squashfs", "erofs", "cramfs")


def find_earlier_mounts(status: UnitStatus) -> list[str]:
    """Return the units that `is_disk` needs in order to tell the mount with `status` from a bind mount."""
    # A bind mount has a device only while it is active.
    return list(filter(is_mount, status.after)) if status.device and not status.is_down else []


def is_disk(status: UnitStatus, earlier: Iterable[UnitStatus]) -> bool:
    """Return True for a mount of a block device. A bind mount is ordered after another one of its device."""
    return bool(status.device) and all(each.device != status.device for each in earlier)


def is_shareable(status: UnitStatus) -> bool:
    """Return True if two hosts may safely have this mount at once."""
    return status.type in _SHAREABLE_TYPES or status.is_read_only


class DiskSurvey:
    """Turns successive statuses of the managed units into the mounts that only one host may have.

    systemd describes a stopped mount as its unit file does, and an active one as the kernel does, which may
    since have made it read-only. So the verdict on a mount does not change while it is active.
    """

    def __init__(self) -> None:
        self._verdicts: dict[str, bool] = {}

    @property
    def mounts(self) -> tuple[str, ...]:
        return tuple(sorted(unit for unit, is_shared in self._verdicts.items() if is_shared))

    def has_seen(self, unit: str) -> bool:
        return unit in self._verdicts

    def find_needed(self, statuses: Statuses) -> list[str]:
        """Return the other units whose statuses `observe` needs. Usually there are none."""
        unseen = (status for unit, status in statuses.items() if unit not in self._verdicts)
        return [name for status in unseen for name in find_earlier_mounts(status)]

    def observe(self, statuses: Statuses, needed: Statuses, *, is_complete: bool) -> None:
        """Judge the units in `statuses`. If that `is_complete`, the others are no longer managed."""
        for unit, status in statuses.items():
            if status.is_down or unit not in self._verdicts:
                earlier = [needed[name] for name in find_earlier_mounts(status) if name in needed]
                self._verdicts[unit] = is_disk(status, earlier) and not is_shareable(status)
        if is_complete:
            self._verdicts = {unit: self._verdicts[unit] for unit in statuses}
