"""Finds and kills all descendants of a command, including those that have left its session.

The command's parent is a child subreaper (PR_SET_CHILD_SUBREAPER in prctl(2)): when a descendant's parent
exits, the kernel makes the subreaper its parent. So every descendant stays below the subreaper, even while
that is stopped, and any user can follow the tree in /proc.

The subreaper of a `lead` command is named `reaper/PID`, where PID is its parent, `raftctl lead`. The name
lets the supervisor and `after-stop` tell it from init, which is the parent once both have died.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator, Sequence

from raftctl.util import process_groups
from raftctl.util.process_groups import Process
from raftctl.util.process_id import Group

LEAD_REAPER = "reaper"
# The longest that `kill` repeats its pass, so that an event loop stays responsive.
_CHASE_S = 0.005


def reaper_name(role: str, parent: int) -> str:
    """Return the process name of a subreaper. With a `role` of 7 characters, it fits the kernel's limit."""
    return f"{role}/{parent}"


def lead_of(reaper: int) -> int | None:
    """Return the pid of `raftctl lead` if that is running, and the process `reaper` is its subreaper."""
    parent = process_groups.parent(reaper)
    is_named = process_groups.name(reaper) == reaper_name(LEAD_REAPER, parent)
    # Any process can choose that name, and must not be able to claim the children of root's init with it.
    return parent if is_named and process_groups.owner(parent) == process_groups.owner(reaper) else None


def of_lead_command(command: Group) -> Descendants:
    """Return the descendants of a `lead` command, whose process must exist. Any other group has none."""
    reaper = process_groups.parent(command.number)
    is_reaper = process_groups.name(reaper).startswith(f"{LEAD_REAPER}/")
    pids = filter(None, (reaper, lead_of(reaper))) if is_reaper else ()
    return Descendants([process_groups.of(pid) for pid in pids], command.start_ticks)


def reap_orphans(spared: int = 0) -> None:
    """Reap the children of this process that have exited, except the process `spared`."""
    with contextlib.suppress(ChildProcessError):  # there are no children
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            for pid in process_groups.child_finder()(os.getpid()):
                if pid != spared:
                    os.waitpid(pid, os.WNOHANG)


class Descendants:
    """The processes below the first of `reapers` that is running. The next inherits them if it dies.

    A subreaper may have inherited other children through exec, as from `cron & exec raftctl lead`. So a child
    is left out if it is older than the command's `start_ticks`, or in the subreaper's own session.
    """

    def __init__(self, reapers: Sequence[Group], start_ticks: int) -> None:
        self._reapers = reapers
        self._start_ticks = start_ticks

    def groups(self) -> list[int]:
        """Return their process groups. One that is being created may be missing."""
        return list(dict.fromkeys(process.group for _, process in self._walk()))

    def have_exited(self) -> bool:
        """Return True if none is left."""
        # A process gives its children to the subreaper before it exits, so one that forks and exits during
        # the walk changes the list. A read can skip an entry if another is reaped meanwhile, hence the third.
        before = self._children()
        return not any(self._walk()) and before == self._children() == self._children()

    def kill(self, user: int = 0) -> None:
        """Send SIGKILL to those that the uid `user` may signal. Repeat it until `have_exited`."""
        # A killed process cannot fork, but one that forks and exits in a loop may take many passes to hit.
        end_s = time.monotonic() + _CHASE_S
        while True:
            for pid, _ in self._walk():
                if process_groups.may_signal(user, pid):
                    with contextlib.suppress(ProcessLookupError, PermissionError):
                        os.kill(pid, signal.SIGKILL)
            if time.monotonic() >= end_s or self.have_exited():
                return

    def _reaper(self) -> tuple[int, int] | None:
        """Return the pid and the session of the subreaper that has the descendants now."""
        for reaper in self._reapers:
            with contextlib.suppress(OSError):  # it has exited
                found = process_groups.describe(reaper.number)
                if found.start_ticks == reaper.start_ticks:
                    return reaper.number, found.session
        return None

    def _children(self) -> tuple[int, list[int]] | None:
        reaper = self._reaper()
        return (reaper[0], process_groups.child_finder()(reaper[0])) if reaper else None

    def _walk(self) -> Iterator[tuple[int, Process]]:
        """Yield those that are running, with their pids. The newest children come first."""
        reaper = self._reaper()
        if reaper is None:
            return
        root, session = reaper
        find_children = process_groups.child_finder()
        pending = [(root, pid) for pid in find_children(root)]
        while pending:
            parent, pid = pending.pop()
            try:
                found = process_groups.describe(pid)
            except OSError:
                continue  # it has exited
            is_foreign = found.start_ticks < self._start_ticks or found.session == session
            # With any other parent, the pid may have been reused.
            if found.parent in (parent, root) and not is_foreign:
                yield pid, found
                pending += [(pid, child) for child in find_children(pid)]
