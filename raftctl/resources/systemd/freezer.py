"""Freezes the processes of a unit with the kernel's cgroup v2 freezer (P6.4). `cgroup` is its ControlGroup=.

SIGSTOP would not do, because systemd sends SIGCONT when ExecStop= times out, and `systemctl freeze` refuses a
unit that is stopping. The unit's own cgroup is never frozen: systemd thaws it for each new job, and newer
versions block until a command that they spawn there has run. The processes move to a frozen cgroup below it
instead. SIGKILL still reaches them there, and systemd removes that cgroup with the unit's.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal

from raftctl.util import cgroups
from raftctl.util.fs import is_below

ROOT = "/sys/fs/cgroup"
_CHILD = "raftctl-frozen"
# A process may fork just before it is moved.
_ROUNDS = 20


def freeze(cgroup: str) -> None:
    """Keep every process of the unit from returning to user space. Raises `OSError`."""
    path = ROOT + cgroup
    if not os.path.exists(os.path.join(os.path.dirname(path), "cgroup.freeze")):
        raise OSError(errno.ENOTSUP, "this host has no cgroup v2 freezer")
    try:
        _move_processes(path)
    except OSError:
        if os.path.exists(path):  # otherwise the unit has just stopped
            raise


def _move_processes(path: str) -> None:
    with os.scandir(path) as entries:
        if any(entry.is_dir() and entry.name != _CHILD for entry in entries):
            raise OSError(errno.ENOTSUP, "it has control groups of its own")
    with contextlib.suppress(FileExistsError):
        os.mkdir(f"{path}/{_CHILD}")
    _write(f"{path}/{_CHILD}/cgroup.freeze", "1")
    moved: set[str] = set()
    for _ in range(_ROUNDS):
        # The kernel does not move a process that is exiting.
        pids = set(_read(f"{path}/cgroup.procs").split()) - moved
        if not pids:
            return
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                _write(f"{path}/{_CHILD}/cgroup.procs", pid)
        moved |= pids
    raise OSError(errno.EBUSY, "it keeps starting processes")


def is_outside(pid: int, cgroup: str) -> bool:
    """Return True if the process `pid` exists, but `freeze` would miss it."""
    try:
        place = cgroups.read_paths(pid).get(cgroups.UNIFIED, cgroup)
    except OSError:
        return False
    return not is_below(place, [cgroup])


def find_frozen(cgroup: str) -> list[int]:
    """Return the processes that `freeze` has frozen, also in an earlier run of raftctl."""
    path = f"{ROOT}{cgroup}/{_CHILD}"
    is_frozen = _read_if_present(f"{path}/cgroup.freeze").strip() == "1"
    return list(map(int, _read_if_present(f"{path}/cgroup.procs").split())) if is_frozen else []


def thaw(cgroup: str) -> None:
    """Undo `freeze`, if there is anything to undo. Raises `OSError`."""
    if find_frozen(cgroup):
        _write(f"{ROOT}{cgroup}/{_CHILD}/cgroup.freeze", "0")


def kill(cgroup: str) -> None:
    """Kill the frozen processes without systemd, which may be waiting for one of them. Raises `OSError`."""
    for pid in filter(None, find_frozen(cgroup)):  # 0 stands for a process in another PID namespace
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def cpu_ns(cgroup: str) -> int:
    """Return the CPU time that the unit has used. The kernel counts that even without the CPU controller."""
    words = _read_if_present(f"{ROOT}{cgroup}/cpu.stat").split()
    return 1000 * int(dict(zip(words[::2], words[1::2])).get("usage_usec", 0))


def awaits_disk(cgroup: str) -> bool:
    """Return True if a thread of the unit is in uninterruptible sleep, as during fsync; see proc(5)."""
    paths = (f"{ROOT}{cgroup}{child}/cgroup.threads" for child in ("", f"/{_CHILD}"))
    threads = (thread for path in paths for thread in _read_if_present(path).split())
    stats = (_read_if_present(f"{cgroups.PROC}/{thread}/task/{thread}/stat") for thread in threads)
    return any(stat.rpartition(") ")[2].startswith("D") for stat in stats)


def _read(path: str) -> str:
    with open(path, encoding="ascii", errors="replace") as file:
        return file.read()


def _read_if_present(path: str) -> str:
    try:
        return _read(path)
    except OSError:
        return ""  # the cgroup or the thread has gone, or never existed


def _write(path: str, text: str) -> None:
    descriptor = os.open(path, os.O_WRONLY)
    try:
        os.write(descriptor, text.encode("ascii"))
    finally:
        os.close(descriptor)
