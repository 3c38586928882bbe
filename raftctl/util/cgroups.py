"""Finds the control groups of a process; see cgroups(7)."""

from __future__ import annotations

import re

PROC = "/proc"
UNIFIED = ""
SYSTEMD_V1 = "name=systemd"
# Not the service of a user or of a container.
_SYSTEM_UNIT = re.compile(r"(?:/[^/\s]+\.slice)+/(?!user@)([^/\s]+\.service)")


def read_paths(pid: int | str = "self") -> dict[str, str]:
    """Return the process's path in each hierarchy, by its controllers. Raises `OSError`."""
    with open(f"{PROC}/{pid}/cgroup", encoding="utf-8", errors="replace") as file:
        rows = [line.split(":", 2) for line in file.read().splitlines()]
    return {controllers: path for _, controllers, path in rows}


def find_system_unit(pid: int) -> str:
    """Return the system service that has the process, or "". Raises `OSError`."""
    paths = read_paths(pid)
    # A container can list a hierarchy that only its host uses.
    found = _SYSTEM_UNIT.match(paths.get(SYSTEMD_V1, "")) or _SYSTEM_UNIT.match(paths.get(UNIFIED, ""))
    return found[1] if found else ""
