"""Decides what the states of systemd units mean: has a unit started, has it failed, has it stopped (P6.7)?

`raftctl.resources.systemd` runs systemctl and acts on these decisions. A *group* is a unit of `services` with
its parts. Times are nanoseconds of CLOCK_MONOTONIC, which is also systemd's clock; 0 means never.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftctl.failover.causes import Cause, Reason
from raftctl.util.quantities import HOUR, SECOND

# A unit may stay stopped this long, for example during a package upgrade, before the service moves.
STOPPED_GRACE_NS = 10 * SECOND
# A unit that is still waiting for an automatic restart after being down for this long has failed.
DOWN_LIMIT_NS = 200 * SECOND
# A successful exit after at least this long is deliberate, as with a worker that recycles itself.
CLEAN_RUN_NS = 5 * SECOND
# TimeoutStopSec= is capped, because a successor may have to wait that long for a host that hangs.
LONGEST_STOP_NS = HOUR
# systemd gets this long to act on its own timeout before raftctl kills the unit.
STOP_MARGIN_NS = 5 * SECOND
# How long leftover processes get to exit, and how long a killed unit gets to disappear.
LEFTOVER_WAIT_NS = 2 * SECOND
KILLED_WAIT_NS = 8 * SECOND
# How long a busy mount is retried at shutdown, after which no raftctl is left to retry it.
UNMOUNT_RETRY_NS = 10 * SECOND


class Activity(enum.Enum):
    """ActiveState=, with the wait for an automatic restart as a state of its own."""

    INACTIVE = "inactive"
    ACTIVATING = "activating"
    AUTO_RESTART = "auto-restart"
    ACTIVE = "active"
    DEACTIVATING = "deactivating"
    FAILED = "failed"


class UnitStatus(NamedTuple):
    """The properties of a unit; see org.freedesktop.systemd1(5). The defaults describe a stopped service."""

    active: Activity = Activity.INACTIVE
    load: str = "loaded"
    file: str = ""
    """UnitFileState=."""
    type: str = ""
    result: str = "success"
    has_job: bool = False
    restarts: int = 0
    """Automatic restarts since the last manual start."""
    invocation: str = ""
    """InvocationID=, which identifies one run of the unit."""
    has_processes: bool = False
    kill_mode: str = "control-group"
    remains_after_exit: bool = False
    conditions_met: bool = True
    stop_timeout_ns: int = 0
    stop_command_incomplete: bool = False
    """The unit has an ExecStop= command that is not known to have succeeded."""
    start_began_ns: int = 0
    stop_began_ns: int = 0
    """When the unit last left the active state."""
    main_started_ns: int = 0
    main_exited_ns: int = 0
    members: tuple[str, ...] = ()
    """The units that have PartOf= this one."""
    triggered: tuple[str, ...] = ()
    """The units that this timer, socket or path starts."""
    triggers: tuple[str, ...] = ()
    """The timers, sockets and paths that start this unit."""
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    part_of: tuple[str, ...] = ()
    pulls_in: tuple[str, ...] = ()
    """The units that start with this one."""
    accepts: bool = False
    """This socket starts a new instance of its service for each connection."""

    @property
    def parts(self) -> tuple[str, ...]:
        """The units that may outlive this one, such as postgresql@15-main for Debian's postgresql.service."""
        return self.members + self.triggered

    @property
    def is_active(self) -> bool:
        return self.active is Activity.ACTIVE

    @property
    def is_down(self) -> bool:
        """True if the unit is not running, and systemd is not about to change that."""
        return self.active in (Activity.INACTIVE, Activity.FAILED) and not self.has_job

    @property
    def starts_at_boot(self) -> bool:
        # "enabled-runtime" is a link in /run, which a reboot removes and `systemctl disable` does not. A
        # generator may recreate it, but typically for another unit, such as Debian's postgresql.service.
        return self.file == "enabled"


Statuses = Mapping[str, UnitStatus]
_LOAD_PROBLEMS = {"not-found": "it is not installed", "masked": "it is masked"}


def group_of(unit: str, statuses: Statuses, *, with_triggered: bool = True) -> dict[str, UnitStatus]:
    """Return the statuses of `unit` and, recursively, of its parts."""
    names = [unit]
    for name in names:
        status = statuses[name]
        names += [
            part
            for part in dict.fromkeys(status.parts if with_triggered else status.members)
            if part not in names
        ]
    return {name: statuses[name] for name in names}


def load_problem(unit: str, status: UnitStatus) -> Cause | None:
    """Return why systemd could not start `unit` from its unit file, or None."""
    if status.load == "loaded":
        return None
    detail = _LOAD_PROBLEMS.get(status.load, f"its unit file is invalid; see: systemctl status {unit}")
    return Cause(Reason.UNIT_UNLOADABLE, unit, detail)


def stop_timeout_ns(group: Statuses) -> int:
    """Return how long a graceful stop of `group` may take. Its units may stop one after the other."""
    return min(sum(status.stop_timeout_ns for status in group.values()), LONGEST_STOP_NS) + STOP_MARGIN_NS


def _result_text(status: UnitStatus) -> str:
    return f"systemd result '{status.result}'"


def is_still_starting(status: UnitStatus) -> bool:
    """Return True if the start job is still there, although `systemctl start` has failed.

    systemctl loses its connection when systemd re-executes itself, but the job survives. After an automatic
    restart the job is another one, and the first has failed.
    """
    return status.has_job and not (status.is_active or status.restarts)


def start_failure(unit: str, status: UnitStatus, error: str) -> Cause | None:
    """Evaluate the status after a start. `error` is the message of a failed `systemctl start`, or ""."""
    if status.is_active or (status.has_job and not error):
        return None
    if status.load != "loaded":
        return load_problem(unit, status)
    if error or status.active is not Activity.INACTIVE:
        detail = f"it did not start ({_result_text(status)}); see: systemctl status {unit}"
    elif status.type == "oneshot" and not status.remains_after_exit:
        detail = "it is inactive after starting; a oneshot service needs RemainAfterExit=yes"
    elif not status.conditions_met:
        detail = f"systemd skipped the start because a condition is not met; see: systemctl status {unit}"
    else:
        detail = f"it exited right after starting; see: systemctl status {unit}"
    return Cause(Reason.RESOURCE_FAILED, unit, detail, error)


def _failed_while_stopping(status: UnitStatus) -> bool:
    return status.active is Activity.FAILED and status.stop_began_ns > status.start_began_ns


def _has_crashed(status: UnitStatus) -> bool:
    # Many daemons exit nonzero on SIGTERM. If the stop began before the exit, the exit was requested.
    was_stopped = (
        _failed_while_stopping(status)
        and status.main_exited_ns > status.stop_began_ns
        and status.result in ("exit-code", "signal", "timeout")
    )
    return status.active is Activity.FAILED and not was_stopped


class UnitWatch:
    """Turns successive statuses of a started unit and its PartOf= members into faults.

    Triggered units come and go, so they are not watched. A member is watched once it has been active, or if
    it fails to start. `since_ns` is when the unit was started or adopted.
    """

    def __init__(self, unit: str, since_ns: int) -> None:
        self._unit = unit
        self._since_ns = since_ns
        self.restarts = 0
        """How many polls have found a watched unit in a new run, whoever restarted it."""
        self._expected = {unit}
        self._last: Statuses = {}
        self._away_since_ns: dict[str, int] = {}
        self._down_since_ns: dict[str, int] = {}

    @property
    def is_restarting(self) -> bool:
        """True if a watched unit was not active at the last poll."""
        return bool(self._away_since_ns)

    def long_runs(self, statuses: Statuses) -> list[str]:
        """Return the invocations that systemd has restarted since the last poll, after `CLEAN_RUN_NS`.

        A restart erases the exit status, so the caller has to find out which of them succeeded.
        """
        return [
            last.invocation
            for name, last in self._last.items()
            if name in statuses
            and _automatic_restarts(last, statuses[name])
            and last.invocation
            and last.active is not Activity.ACTIVATING
            and statuses[name].stop_began_ns - last.main_started_ns >= CLEAN_RUN_NS
        ]

    def observe(self, now_ns: int, statuses: Statuses, clean_runs: Collection[str] = ()) -> list[Cause]:
        """Return the faults that `statuses` reveals. It must include the unit's whole group.

        `clean_runs` are those of `long_runs` that are known to have succeeded. Their restart is no fault.
        """
        faults = []
        group = group_of(self._unit, statuses, with_triggered=False)
        # A member may have been removed or unloaded.
        self._away_since_ns = {name: ns for name, ns in self._away_since_ns.items() if name in group}
        self._down_since_ns = {name: ns for name, ns in self._down_since_ns.items() if name in group}
        for name, status in group.items():
            has_failed = (
                status.active in (Activity.FAILED, Activity.AUTO_RESTART)
                and status.start_began_ns >= self._since_ns
            )
            if (status.is_active or has_failed) and not status.triggers:
                self._expected.add(name)
            if name in self._expected:
                last = self._last.get(name, status)
                self.restarts += status.invocation != last.invocation
                crashes = _automatic_restarts(last, status) - (last.invocation in clean_runs)
                faults += [Cause(Reason.RESTARTED, name)] * crashes
                faults += filter(None, [self._outage(now_ns, name, status)])
        self._last = group
        return faults

    def _outage(self, now_ns: int, name: str, status: UnitStatus) -> Cause | None:
        away_ns = _duration_ns(self._away_since_ns, name, now_ns, holds=not status.is_active)
        down_ns = _duration_ns(self._down_since_ns, name, now_ns, holds=status.is_down)
        if status.is_down and _has_crashed(status):
            return Cause(Reason.RESOURCE_FAILED, name, _result_text(status))
        if down_ns >= STOPPED_GRACE_NS:
            return Cause(Reason.STOPPED_EXTERNALLY, name)
        if status.active is Activity.AUTO_RESTART and away_ns >= DOWN_LIMIT_NS:
            return Cause(Reason.RESOURCE_FAILED, name, f"it has been down for {away_ns // SECOND} s")
        return None


def _automatic_restarts(before: UnitStatus, status: UnitStatus) -> int:
    # A manual restart resets the counter.
    return status.restarts - before.restarts if status.restarts >= before.restarts else status.restarts


def _duration_ns(since_ns: dict[str, int], name: str, now_ns: int, *, holds: bool) -> int:
    """Return for how long a condition of `name` has held without interruption."""
    if not holds:
        since_ns.pop(name, None)
        return 0
    return now_ns - since_ns.setdefault(name, now_ns)


def _has_leftovers(status: UnitStatus) -> bool:
    return status.is_down and status.has_processes and status.kill_mode != "process"


def _stop_command_failed(status: UnitStatus, since_ns: int) -> bool:
    """Return True if ExecStop= was the only way to stop the unit, and has failed after `since_ns`."""
    had_no_main = not status.main_started_ns or (
        status.remains_after_exit and 0 < status.main_exited_ns <= status.stop_began_ns
    )
    return (
        had_no_main
        and status.stop_command_incomplete
        and _failed_while_stopping(status)
        and status.stop_began_ns >= since_ns
    )


class StopStep(NamedTuple):
    """What to do next: finish, with `error` or without; or else run these commands and poll again."""

    is_finished: bool = False
    error: Cause | None = None
    stop: tuple[str, ...] = ()
    stop_unordered: tuple[str, ...] = ()
    """To be stopped without waiting for other jobs."""
    kill: tuple[str, ...] = ()


class UnitStop:
    """One attempt to stop a group: `first_step`, then `advance` after each poll.

    Failures from before `since_ns`, when the resources were started, have already been dealt with.
    """

    def __init__(self, unit: str, since_ns: int) -> None:
        self._unit = unit
        self._since_ns = since_ns
        self._requested = {unit}
        self._parts: dict[str, None] = {}
        self._leftovers_since_ns: dict[str, int] = {}
        self._mount_busy_since_ns: dict[str, int] = {}
        self._killed_ns: int | None = None

    @property
    def units(self) -> tuple[str, ...]:
        """The units to poll. systemd forgets the parts of a unit that it has unloaded."""
        return (self._unit, *self._parts)

    @property
    def is_forced(self) -> bool:
        return self._killed_ns is not None

    def first_step(self) -> StopStep:
        """Return what to do without knowing any status. An inactive unit may have a start job to cancel."""
        if self.is_forced:
            return StopStep(stop_unordered=self.units, kill=_killable(self.units))
        return StopStep(stop=self.units)

    def force(self, now_ns: int) -> None:
        """Kill whatever is left from now on."""
        if self._killed_ns is None:
            self._killed_ns = now_ns

    def advance(
        self, now_ns: int, statuses: Statuses | None, *, has_lease: bool, exiting: Statuses | None = None
    ) -> StopStep:
        """Decide the next step.

        `statuses` covers `units` and their parts, or is None if systemd did not respond.
        `exiting` is given while systemd is stopping raftctl or the host. Managed units are ordered before
        raftctl, so their stop jobs would wait for raftctl, which is waiting for them. It holds the statuses
        of the other units that the group is ordered before.
        """
        killed_for_ns = 0 if self._killed_ns is None else now_ns - self._killed_ns
        is_overdue = killed_for_ns >= KILLED_WAIT_NS
        if statuses is None:
            self._requested.clear()  # the request may have been lost too
            return _failed(self._unit, "systemd is not responding") if is_overdue else self.first_step()
        group = {name: status for unit in self.units for name, status in group_of(unit, statuses).items()}
        self._parts = {name: None for name in group if name != self._unit}
        busy = {name: status for name, status in group.items() if not status.is_down}
        leftovers = [name for name, status in group.items() if _has_leftovers(status)]
        if not busy:
            for name, status in group.items():
                if _stop_command_failed(status, self._since_ns):
                    return StopStep(True, Cause(Reason.STOP_UNVERIFIABLE, name, _result_text(status)))
            if not leftovers:
                return StopStep(True)
        waited_ns = _duration_ns(self._leftovers_since_ns, self._unit, now_ns, holds=not busy)
        # Without the lease, a failure may never reach the cluster, so leftovers are killed at the deadline.
        has_waited = has_lease and not self.is_forced and waited_ns >= LEFTOVER_WAIT_NS
        if leftovers and (is_overdue or has_waited):
            return _failed(leftovers[0], "some of its processes are still running")
        idle = [
            name
            for name, status in busy.items()
            if not status.has_job and status.active is not Activity.DEACTIVATING
        ]
        if busy and all(_is_mount(name) and name in idle and name in self._requested for name in busy):
            busy_for_ns = now_ns - self._mount_busy_since_ns.setdefault(idle[0], now_ns)
            # Its users may be about to exit: the deadline kills all units at once, and a shutdown stops
            # unmanaged ones in no particular order.
            may_be_freed = (
                killed_for_ns < LEFTOVER_WAIT_NS
                if self.is_forced
                else exiting is not None and busy_for_ns < UNMOUNT_RETRY_NS
            )
            if not may_be_freed:
                return _failed(idle[0], "it is still mounted")
        if is_overdue:
            return _failed(next(iter(busy)), "it is still running after SIGKILL")
        self._requested.update(idle)
        # A job that is not running yet may be a start job, which a stop replaces.
        waiting = tuple(name for name, status in busy.items() if status.active is not Activity.DEACTIVATING)
        if self.is_forced:
            return StopStep(stop_unordered=waiting, kill=_killable((*busy, *leftovers)))
        if exiting is None:
            return StopStep(stop=waiting)
        # Keep the order where that is safe: a job that is already running does not wait for raftctl.
        ahead = {*busy, *(name for name, status in exiting.items() if status.active is Activity.DEACTIVATING)}
        return StopStep(
            stop=tuple(idle),
            stop_unordered=tuple(name for name in waiting if ahead.isdisjoint(busy[name].before)),
        )


def _is_mount(unit: str) -> bool:
    return unit.endswith(".mount")


def _killable(names: tuple[str, ...]) -> tuple[str, ...]:
    # Killing umount would only keep the file system mounted.
    return tuple(name for name in names if not _is_mount(name))


def _failed(unit: str, detail: str) -> StopStep:
    return StopStep(True, Cause(Reason.STOP_FAILED, unit, detail))
