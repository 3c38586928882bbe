"""Finds out whether this process is part of the start of the resources, and so must not wait for that."""

from __future__ import annotations

import os

from raftctl.cli import output
from raftctl.observe.report import StatusReply
from raftctl.resources.systemd import systemctl
from raftctl.util import cgroups, process_groups
from raftctl.util.errors import RaftctlError
from raftctl.util.quantities import MILLISECOND, SECOND


def is_part_of_start(status: StatusReply, asked_s: float) -> bool:
    """Return True in a hook, and in a unit that starts with the resources.

    `status` is the leader's, and was requested at the monotonic time `asked_s`.
    """
    supervisor = process_groups.parent(status.state.pid)
    return "RAFTCTL_EVENT" in os.environ or _is_below(supervisor) or _is_in_unit(status, asked_s)


def _is_below(supervisor: int) -> bool:
    """Return True if this process descends from `supervisor`. `su` and `sudo` drop a hook's variables."""
    pid = os.getppid()
    while pid and pid != supervisor:
        pid = process_groups.parent(pid)
    return bool(pid)


def _is_in_unit(status: StatusReply, asked_s: float) -> bool:
    units = status.resources.units
    paths = cgroups.read_paths().values()
    # systemd escapes a name that could clash with a controller's file by a leading underscore.
    names = (name.removeprefix("_") for path in paths for name in path.split("/"))
    own = next((name for name in names if name.endswith((".service", ".socket", ".mount"))), "")
    if not own or own in units:
        return bool(own)
    row = status.own_row
    leading_ms = row.report.state_ms if row and row.report else 0
    try:
        found = systemctl.query([own, *units])
        # systemd does not say who started a unit. If no timer did, it may be a hook that now waits for it.
        is_new = found[own].start_began_ns > asked_s * SECOND - leading_ms * MILLISECOND
        if is_new and not any(unit.endswith(".timer") for unit in found[own].triggers):
            return True
        listed = {found[unit].alias_of or unit for unit in units}
        return not listed.isdisjoint(systemctl.find_dependents(own))
    except RaftctlError as error:
        output.report(f"cannot tell whether {own} is part of the start of the services: {error}")
        return False
