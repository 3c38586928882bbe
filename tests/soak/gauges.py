"""Measures the daemons' processes and data directories from the outside; see proc(5)."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence

from support.live.cluster import Host, has_exited

from soak.verdict import Metric, Readings


class Gauges:
    """Reads the processes that run now. A reading raises `AssertionError` once one of them has exited."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._pids: dict[str, int] = {}
        self._directories: dict[str, str] = {}
        for number, host in enumerate(hosts, 1):
            self._pids[f"h{number} supervisor"] = host.supervisor.pid
            self._pids[f"h{number} node"] = host.node_pid
            self._directories[f"h{number} data"] = host.settings["dataDir"]

    def sizes(self) -> Readings:
        """Return the memory of each process, resident or swapped, and the size of each directory, in KiB."""
        readings = {}
        for name, pid in self._processes():
            readings[name, Metric.MEMORY] = _sum_status(pid, "VmRSS", "VmSwap")
        for name, directory in self._directories.items():
            readings[name, Metric.DISK] = _directory_bytes(directory) // 1024
        return readings

    def counts(self) -> Readings:
        """Return the number of threads and of open descriptors of each process."""
        readings = {}
        for name, pid in self._processes():
            readings[name, Metric.THREADS] = _sum_status(pid, "Threads")
            readings[name, Metric.DESCRIPTORS] = len(os.listdir(f"/proc/{pid}/fd"))
        return readings

    def _processes(self) -> list[tuple[str, int]]:
        for name, pid in self._pids.items():
            assert not has_exited(pid), f"{name} (PID {pid}) exited or was restarted"
        return list(self._pids.items())


def _sum_status(pid: int, *fields: str) -> int:
    with open(f"/proc/{pid}/status", encoding="ascii", errors="replace") as file:
        rows = [line.partition(":") for line in file]
    return sum(int(value.split()[0]) for name, _, value in rows if name in fields)


def _directory_bytes(directory: str) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # compaction deletes files meanwhile
                status = os.lstat(os.path.join(parent, name))
                total += max(status.st_size, status.st_blocks * 512)
    return total
