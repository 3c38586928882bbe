"""Decides when systemd may start the hook units on this host, and what the keeper does for hooks (P6.19).

The guard must never keep a working service down. So it blocks only while raftctl runs nothing here and all
hook units are down. One that runs without raftctl may be the only copy, and must survive a restart.
"""

from __future__ import annotations

from raftctl.failover.activation import Activation, Progress
from raftctl.failover.model import FollowerHook, HookGuard, HookUnitsFound, Op
from raftctl.failover.units.keeper_terms import STOPPING_GRACE_NS, HookTerms


class HookUnitTracker:
    """Part of the controller. `found` is the latest reading of the configured hooks, if there is one."""

    def __init__(self) -> None:
        self.found: HookUnitsFound | None = None
        self.guard = HookGuard.UNDECIDED
        self._running: tuple[str, ...] | None = None  # None until a poll or a stop
        self._busy_with = FollowerHook()
        self._stopped_by = ""  # the checksum of the last `follower` hook that has run here

    def observe(self, running: tuple[str, ...]) -> None:
        self._running = running

    def advance(self, hook: FollowerHook, *, is_busy: bool, is_emergency: bool) -> None:
        """Update `guard`. `is_busy`: this is the active host, or `hook` is running."""
        if is_busy:
            self._busy_with = hook
            # The block must not wait for a poll after the stop, because raftctl may exit at once.
            self._running = () if hook.units else None
        elif self._busy_with.checksum:
            self._stopped_by = self._busy_with.checksum
            self._busy_with = FollowerHook()
        if is_busy or is_emergency or self._running or (self.found and not self.found.names):
            self.guard = HookGuard.OPEN
        else:
            self.guard = HookGuard.UNDECIDED if self._running is None else HookGuard.BLOCKED

    def find_strays(self, hook: FollowerHook) -> tuple[str, ...]:
        """Return the hook units that run although `hook` has run here to stop them."""
        running = self._running if self._stopped_by == hook.checksum else None
        return tuple(each for each in running or () if each in hook.units)


def find_terms(run: Activation, deadline_ns: int) -> HookTerms | None:
    """Return what the keeper must do while the `follower` hook of `run` is due, or a `lead` command runs.

    `deadline_ns` is that of the hook units, or 0 if they have none.
    """
    hooks = [task for each, task in run.tasks.items() if each.stop and run.follower.checksum]
    commands = [task for each, task in run.tasks.items() if each.traits.is_on_demand and run.groups]
    has_hook_work = bool(hooks) or any(map(run.is_hook_unit, run.tasks))
    if not (has_hook_work or commands):
        return None
    is_stopping = all(task.call.op is Op.STOP for task in (*hooks, *commands))
    units = run.follower.units if has_hook_work and deadline_ns else ()
    return HookTerms(STOPPING_GRACE_NS if is_stopping else 0, deadline_ns, units)


def find_progress(run: Activation, terms: HookTerms | None) -> set[Progress]:
    """Return how far raftctl has come in halting the hook units of `terms` itself."""
    if not (terms and terms.units):
        return set()
    if run.seized_ns is None:
        return {Progress.PENDING}
    return {task.progress for each, task in run.tasks.items() if run.is_hook_unit(each)}
