"""Asks the kernel whether a disk is mounted, at any path and in any namespace (P6.7).

A mount unit becomes inactive when its own path is gone, but a bind mount, a sandbox or a file that was open
during `umount -l` keeps the file system alive. Only /dev, /proc and /sys are read here, and no device is
opened, so a hung disk blocks nothing.
"""

from __future__ import annotations

import os
import stat

from raftctl.failover.units.status import Statuses

BLOCK_DEVICES = "/sys/dev/block"
# ext4 and XFS list each device here until they release it. Unlike /sys/fs/ext4, containers have the first.
FILE_SYSTEMS = ("/proc/fs/ext4", "/sys/fs/xfs")


def find_mounted(statuses: Statuses) -> dict[str, str]:
    """Return unit → the kernel's name of its disk, such as "dm-3", for those known to be mounted."""
    names = {unit: _kernel_name(status.device) for unit, status in statuses.items() if status.device}
    return {
        unit: name
        for unit, name in names.items()
        if name and any(os.path.exists(f"{directory}/{name}") for directory in FILE_SYSTEMS)
    }


def _kernel_name(device: str) -> str:
    try:
        node = os.stat(device)
        link = os.readlink(f"{BLOCK_DEVICES}/{os.major(node.st_rdev)}:{os.minor(node.st_rdev)}")
    except OSError:
        return ""  # it is not attached to this host, or the sandbox hides it
    return os.path.basename(link) if stat.S_ISBLK(node.st_mode) else ""
