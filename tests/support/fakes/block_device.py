"""A block device as the kernel shows it in /dev, /sys and /proc, for a user who cannot create one."""

import stat
from types import SimpleNamespace

from raftctl.resources.systemd import disks

DEVICE = "/dev/null"  # 1:3


def mount_disk(directory, monkeypatch, driver="/proc/fs/ext4"):
    """Make `DEVICE` a mounted disk. Removing the returned directory releases it."""
    monkeypatch.setattr(disks, "stat", SimpleNamespace(S_ISBLK=stat.S_ISCHR))
    monkeypatch.setattr(disks, "BLOCK_DEVICES", str(directory))
    monkeypatch.setattr(disks, "FILE_SYSTEMS", [f"{directory}{each}" for each in disks.FILE_SYSTEMS])
    (directory / "1:3").symlink_to("../../devices/virtual/block/dm-3")
    entry = directory / driver.lstrip("/") / "dm-3"
    entry.mkdir(parents=True)
    return entry
