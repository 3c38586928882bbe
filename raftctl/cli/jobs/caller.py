"""Finds out whether this process is part of the start of the resources, and so must not wait for that."""

from __future__ import annotations

import os
from collections.abc import Sequence

from raftctl.cli import output
from raftctl.resources.systemd import systemctl
from raftctl.util import process_groups
from raftctl.util.errors import RaftctlError

CGROUP = "/proc/self/cgroup"


def is_part_of_start(node_pid: int, units: Sequence[str]) -> bool:
    """Return True in a hook, in one of the listed `units`, and in a unit that starts or stops with one."""
    return "RAFTCTL_EVENT" in os.environ or _is_below(process_groups.parent(node_pid)) or _is_in(units)


def _is_below(supervisor: int) -> bool:
    """Return True if this process descends from `supervisor`. `su` and `sudo` drop a hook's variables."""
    pid = os.getppid()
    while pid and pid != supervisor:
        pid = process_groups.parent(pid)
    return bool(pid)


def _is_in(units: Sequence[str]) -> bool:
    if not units:
        return False
    with open(CGROUP, encoding="utf-8") as file:
        paths = [line.split(":", 2)[2] for line in file.read().splitlines()]
    # systemd escapes a name that could clash with a controller's file by a leading underscore.
    names = (name.removeprefix("_") for path in paths for name in path.split("/"))
    own = next((name for name in names if name.endswith((".service", ".socket", ".mount"))), "")
    if not own or own in units:
        return bool(own)
    try:
        listed = {status.alias_of or unit for unit, status in systemctl.query(units).items()}
        return not listed.isdisjoint(systemctl.find_dependents(own))
    except RaftctlError as error:
        output.report(f"cannot tell whether {own} is part of the start of the services: {error}")
        return False
