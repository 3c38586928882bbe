"""Rules about disks that could stay mounted, or be mounted, on a standby."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence

from raftctl.failover.units.shared_disks import find_earlier_mounts, is_disk, is_shareable
from raftctl.failover.units.status import Statuses
from raftctl.preflight.site import Hazard, Site
from raftctl.preflight.unit_view import UnitView
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason

FSTAB = "/etc/fstab"
# The types of mounts that `resources.systemd.disks` can check. The kernel's ext4 also serves ext2 and ext3.
_CHECKED_TYPES = ("", "auto", "ext2", "ext3", "ext4", "xfs")


def check_unfenced(site: Site) -> Iterator[Hazard]:
    if site.node.fence_is_required or site.node.watchdog:
        return
    for unit in _shared_disks(site, site.units.managed):
        yield Hazard(
            unit,
            f"{unit} mounts a disk, so a failover from an unreachable host needs proof that the host is off",
            'set a required "fence" or a "watchdog", or "fence": "manual" to confirm that by hand; if no '
            'second host can mount this disk, name the unit in "exclusiveDisks"; see: raftctl help shared '
            "disks",
        )


def check_unlisted(site: Site) -> Iterator[Hazard]:
    managed = site.units.managed
    disks = _shared_disks(site, site.units.find_pulled_in(managed))
    # This queries most of the host's units, so it comes last.
    at_boot = site.units.find_booted(managed) if disks else ()
    for unit in disks:
        if unit not in at_boot:
            yield Hazard(
                unit,
                f"{unit} starts with a managed unit, but raftctl does not unmount it, so a switchover "
                "mounts a shared disk on two hosts",
                'add it to "services", before the units that need it; if each host has its own disk, mount '
                "it at boot instead",
            )


def check_hidden(site: Site) -> Iterator[Hazard]:
    # With a watchdog, the sandbox denies access to devices without hiding them.
    if site.service.is_hardened and not site.node.watchdog:
        managed = site.units.managed
        for unit in _shared_disks(site, managed):
            if managed[unit].type in _CHECKED_TYPES:
                yield Hazard(
                    unit,
                    f"the sandbox hides the disk of {unit}, so raftctl cannot check that it is really "
                    "unmounted",
                    'install the service without --hardened and "hardened", or add a "watchdog"; see: '
                    "raftctl help mounted",
                )


def check_fstab(site: Site) -> list[Hazard]:
    return find_fstab_hazards(site.node.services)


def _disk_mounts(view: UnitView, states: Statuses) -> list[str]:
    return [
        unit
        for unit, state in states.items()
        if is_disk(state, view.query(find_earlier_mounts(state)).values())
    ]


def _shared_disks(site: Site, states: Statuses) -> list[str]:
    """Return the mounts in `states` that a second host could make too, and must not."""
    return [
        unit
        for unit in _disk_mounts(site.units, states)
        if not is_shareable(states[unit]) and unit not in site.node.exclusive_disks
    ]


def find_fstab_hazards(units: Sequence[str]) -> list[Hazard]:
    """Return a hazard for each of `units` that is in fstab(5) without noauto; raise `RaftctlError`."""
    mounts = [unit for unit in units if unit.endswith(".mount")]
    try:
        with open(FSTAB, encoding="utf-8", errors="replace") as file:
            entries = [line.split() for line in file if not line.lstrip().startswith("#")] if mounts else []
    except FileNotFoundError:
        return []
    except OSError as error:
        raise RaftctlError(f"{FSTAB}: {reason(error)}") from None
    automatic = {
        _mount_unit(fields[1])
        for fields in entries
        if len(fields) > 2 and "noauto" not in "".join(fields[3:4]).split(",")
    }
    return [
        Hazard(
            unit,
            f"{unit} is in {FSTAB} without noauto, so mount -a mounts it on a standby",
            "add that option",
        )
        for unit in mounts
        if unit in automatic
    ]


def _mount_unit(mount_point: str) -> str:
    """Return the unit for the second field of an fstab entry, as `systemd-escape --path` names it."""
    path = re.sub(rb"\\([0-3][0-7]{2})", lambda found: bytes([int(found[1], 8)]), mount_point.encode())
    relative = os.path.normpath(path).strip(b"/")
    escaped = re.sub(rb"^\.|[^\w:./]", lambda found: b"\\x%02x" % found[0][0], relative)
    return f"{escaped.decode().replace('/', '-') or '-'}.mount"
