"""Finds the control groups of a process; see cgroups(7)."""

from __future__ import annotations

PROC = "/proc"
UNIFIED = ""
SYSTEMD_V1 = "name=systemd"


def read_paths(pid: int | str = "self") -> dict[str, str]:
    """Return the process's path in each hierarchy, by its controllers. Raises `OSError`."""
    with open(f"{PROC}/{pid}/cgroup", encoding="utf-8", errors="replace") as file:
        rows = [line.split(":", 2) for line in file.read().splitlines()]
    return {controllers: path for _, controllers, path in rows}
