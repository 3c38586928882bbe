"""Tells whether a data directory would survive a reboot, from /proc/self/mountinfo; see proc(5)."""

from __future__ import annotations

import os
import re

MOUNTS = "/proc/self/mountinfo"
_MEMORY_TYPES = ("tmpfs", "ramfs", "devtmpfs", "rootfs")
_MEMORY_DEVICE = re.compile(r"/dev/z?ram\d+")


def is_in_memory(path: str) -> bool:
    """Return True if the kernel says that what is written to `path`, which need not exist, stays in RAM."""
    kind, source, options = _find_mount(path)
    upper = re.search(r"(?:^|,)upperdir=(/[^,]*)", options) if kind == "overlay" else None
    # In a container, the upper directory is one of the host's, and cannot be examined.
    if upper and os.path.isdir(upper[1]):
        kind, source, _ = _find_mount(upper[1])
    return kind in _MEMORY_TYPES or bool(_MEMORY_DEVICE.fullmatch(source))


def _find_mount(path: str) -> list[str]:
    """Return the type, source and options of the file system of `path`; empty strings if it is unknown."""
    path = os.path.realpath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    device = os.stat(path).st_dev
    with open(MOUNTS, encoding="utf-8", errors="surrogateescape") as mounts:
        for line in mounts:
            if line.split()[2] == f"{os.major(device)}:{os.minor(device)}":
                return line.rstrip("\n").partition(" - ")[2].split(" ", 2)
    return ["", "", ""]
