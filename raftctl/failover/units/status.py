"""Decides what the states of systemd units mean: has a unit started, has it failed, has it stopped (P6.7)?

`raftctl.resources.systemd.driver` runs systemctl and acts on these decisions. A *group* is a unit of
`services` with the units that stop with it. A unit's *cleanup* is its ExecStopPost= commands. Times are
nanoseconds of CLOCK_MONOTONIC, which is also systemd's clock; 0 means never.
"""

from __future__ import annotations

import enum
import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from raftctl.failover.causes import Cause, Reason
from raftctl.util.quantities import HOUR, SECOND

# A unit may stay stopped this long, for example during a package upgrade, before the service moves.
STOPPED_GRACE_NS = 10 * SECOND
# A unit has failed if, this long after a crash, it still waits for its restart or for an endless stop.
DOWN_LIMIT_NS = 200 * SECOND
# A successful exit after at least this long is deliberate, as with a worker that recycles itself.
CLEAN_RUN_NS = 5 * SECOND
# The stop of a group is capped, because a successor may have to wait that long for a host that hangs.
LONGEST_STOP_NS = HOUR
# systemd gets this long to act on its own timeout before raftctl kills the unit.
STOP_MARGIN_NS = 5 * SECOND
STOP_LIMIT_NS = LONGEST_STOP_NS + STOP_MARGIN_NS
# systemd's DefaultTimeoutStopSec=.
DEFAULT_STOP_NS = 90 * SECOND
# How long leftover processes get to exit or to release a disk, and how long a killed unit gets to disappear.
LEFTOVER_WAIT_NS = 2 * SECOND
KILLED_WAIT_NS = 8 * SECOND
# How long a busy mount is retried at shutdown, after which no raftctl is left to retry it.
UNMOUNT_RETRY_NS = 10 * SECOND
# How long a stop waits for the start of a unit that `needs_full_start`.
START_WAIT_NS = 90 * SECOND
ONESHOT_HINT = (
    "if a timer or path unit starts it, list that unit instead; any other oneshot service needs "
    "RemainAfterExit=yes"
)


class Activity(enum.Enum):
    """ActiveState=, with the wait for an automatic restart as a state of its own."""

    INACTIVE = "inactive"
    ACTIVATING = "activating"
    AUTO_RESTART = "auto-restart"
    ACTIVE = "active"
    DEACTIVATING = "deactivating"
    FAILED = "failed"


class CleanupState(enum.Enum):
    """What is known of a unit's ExecStopPost= commands since its last start."""

    NONE = "none"  # it has no such command
    OK = "ok"  # none of them has failed so far
    FAILED = "failed"
    UNAVAILABLE = "unavailable"  # systemd could not execute one, as on a host where it is not installed
    KILLED = "killed"


class KillReason(enum.Enum):
    """Why raftctl kills a unit. `status` shows the value."""

    DEADLINE = "this host had lost its leadership, and another one could take over"
    RECOVERY = "raftctl had crashed, and another host could take over"
    FROZEN_DAEMON = "raftctl was frozen or dead, and another host could take over"
    CAP = "its stop had taken an hour"
    SECOND_SIGNAL = "raftctl had received a second stop signal"
    STALLED = "systemd had not stopped it in time"
    CRASHED = "its main process had crashed, and the others had not exited"
    UNFREEZABLE = "another host could take over, and it or a unit listed before it could not be frozen"
    SUPERSEDED = "it was frozen in its stop, and another host had taken over"
    NOT_THAWED = "it was frozen in its stop, and this host had not regained the leadership in time"
    LEFT_FROZEN = "it was frozen in its stop, and raftctl had stopped or crashed"
    OUT_OF_TIME = "it was frozen in its stop, and its TimeoutStopSec= had run out"
    IN_THE_WAY = "it was frozen in its stop, and the ExecStopPost= of another unit was about to time out"
    IDLE = "it was thawed to finish its stop, but had done no work for 10 s"


class UnitStatus(NamedTuple):
    """The properties of a unit; see org.freedesktop.systemd1(5). The defaults describe a stopped service."""

    active: Activity = Activity.INACTIVE
    phase: str = ""
    """SubState=."""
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
    refuses_stop: bool = False
    """RefuseManualStop=. Only a dependency can give the unit a stop job."""
    sends_sigkill: bool = True
    has_stop_command: bool = False
    stop_command_incomplete: bool = False
    """The unit has an ExecStop= command that is not known to have succeeded."""
    cleanup: CleanupState = CleanupState.NONE
    start_began_ns: int = 0
    stop_began_ns: int = 0
    """When the unit last left the active state."""
    main_started_ns: int = 0
    main_exited_ns: int = 0
    has_main_quit: bool = False
    """The main process has exited, and not because a signal killed it."""
    members: tuple[str, ...] = ()
    """The units that have PartOf= this one."""
    bound: tuple[str, ...] = ()
    """The units that have BindsTo= this one. They stop with it, but are neither guarded nor watched."""
    triggered: tuple[str, ...] = ()
    """The units that this timer, socket or path starts."""
    triggers: tuple[str, ...] = ()
    """The timers, sockets and paths that start this unit."""
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    part_of: tuple[str, ...] = ()
    pulls_in: tuple[str, ...] = ()
    """The units that start with this one."""
    requires: tuple[str, ...] = ()
    """Those of `pulls_in` without which this unit cannot start."""
    accepts: bool = False
    """This socket starts a new instance of its service for each connection."""
    hides_crash: bool = False
    """The unit was made from an init script, and stays active when its daemon dies."""
    alias_of: str = ""
    """The unit's real name, if it was queried by another."""
    device: str = ""
    """The path in /dev of this mount's disk. A bind mount has one only while it is active."""
    is_read_only: bool = False
    """This mount has the option `ro`."""
    pid_file: str = ""
    pam_name: str = ""
    main_pid: int = 0
    cgroup: str = ""
    has_restart_policy: bool = False
    """Restart= is set, so systemd may restart the unit by itself."""
    is_persistent: bool = False
    """This timer has Persistent=true."""

    @property
    def parts(self) -> tuple[str, ...]:
        """The units that may outlive this one, such as postgresql@15-main for Debian's postgresql.service."""
        return self.members + self.triggered

    @property
    def stops_with_it(self) -> tuple[str, ...]:
        """The units without whose stop that of this one is incomplete."""
        return self.parts + self.bound

    @property
    def needs_full_start(self) -> bool:
        """True if only ExecStop= undoes the start. systemd skips that unless the start has succeeded."""
        return self.remains_after_exit and self.has_stop_command and self.cleanup is CleanupState.NONE

    @property
    def is_active(self) -> bool:
        return self.active is Activity.ACTIVE

    @property
    def is_down(self) -> bool:
        """True if the unit is not running, and systemd is not about to change that."""
        return self.active in (Activity.INACTIVE, Activity.FAILED) and not self.has_job

    @property
    def has_orphans(self) -> bool:
        """True if the unit has stopped, but some of its processes have not."""
        return self.is_down and self.has_processes

    @property
    def starts_at_boot(self) -> bool:
        # "enabled-runtime" is a link in /run, which a reboot removes and `systemctl disable` does not. A
        # generator may recreate it, but typically for another unit, such as Debian's postgresql.service.
        return self.file == "enabled"


Statuses = Mapping[str, UnitStatus]
_LOAD_PROBLEMS = {"not-found": "it is not installed", "masked": "it is masked"}


def group_of(unit: str, statuses: Statuses, *, only_members: bool = False) -> dict[str, UnitStatus]:
    """Return the statuses of `unit` and, recursively, of the units that stop with it."""
    group = {}
    names = [unit]
    for name in names:
        if name not in group:
            status = group[name] = statuses[name]
            names += status.members if only_members else status.stops_with_it
    return group


def may_run(unit: str, statuses: Statuses) -> bool:
    """Return True if anything is left of the group of `unit`."""
    return any(each.has_processes or not each.is_down for each in group_of(unit, statuses).values())


def find_running_parts(unit: str, statuses: Statuses) -> list[str]:
    """Return the parts of `unit` that are active although it is down, as a new part can be."""
    names = [unit] if statuses[unit].is_down else []
    for name in names:  # grows as parts are found
        names += [part for part in dict.fromkeys(statuses[name].parts) if part not in names]
    # mount(8) makes a unit active too. That is an operator's doing, and has its own report.
    return [name for name in names if statuses[name].is_active and not is_mount(name)]


def sample_instances(statuses: Statuses) -> dict[str, UnitStatus]:
    """Return `statuses` with at most one instance for each socket, because clients decide their number.

    The instances share a template and stop together, so one stands for all.
    """
    omitted = {name for each in statuses.values() if each.accepts for name in sorted(each.triggered)[1:]}
    return {
        unit: status._replace(
            members=tuple(name for name in status.members if name not in omitted),
            bound=tuple(name for name in status.bound if name not in omitted),
            triggered=tuple(name for name in status.triggered if name not in omitted),
        )
        for unit, status in statuses.items()
    }


def without_bound(statuses: Statuses, own_unit: str) -> dict[str, UnitStatus]:
    """Return `statuses` as if `own_unit`, raftctl's service, were bound to no unit, and no unit to it."""
    return {
        unit: status._replace(bound=tuple(name for name in status.bound if own_unit not in (name, unit)))
        for unit, status in statuses.items()
    }


def _status_command(unit: str) -> str:
    return f"systemctl status {shlex.quote(unit)}"  # the name of a mount may have backslashes


def load_problem(unit: str, status: UnitStatus) -> Cause | None:
    """Return why systemd could not start `unit` from its unit file, or None."""
    if status.load == "loaded":
        return None
    detail = _LOAD_PROBLEMS.get(status.load, f"its unit file is invalid; see: {_status_command(unit)}")
    return Cause(Reason.UNIT_UNLOADABLE, unit, detail)


def result_text(status: UnitStatus) -> str:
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
        # If a unit that it requires has failed, the unit itself has not run.
        result = "" if status.result == "success" else f" ({result_text(status)})"
        detail = f"it did not start{result}; see: {_status_command(unit)}"
    elif status.type == "oneshot" and not status.remains_after_exit:
        detail = f"it is inactive after starting; {ONESHOT_HINT}"
    elif not status.conditions_met:
        detail = f"systemd skipped the start because a condition is not met; see: {_status_command(unit)}"
    else:
        detail = f"it exited right after starting; see: {_status_command(unit)}"
    # If the unit itself has failed, the last line from systemctl only repeats this advice.
    output = "" if status.active is Activity.FAILED else error
    return Cause(Reason.RESOURCE_FAILED, unit, detail, output)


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


def _hangs_after_crash(now_ns: int, status: UnitStatus) -> bool:
    """Return True if the main process has crashed, and systemd would wait for the rest almost forever.

    With a shorter TimeoutStopSec=, systemd kills the rest itself. A database may need all of that time.
    """
    return (
        status.active is Activity.DEACTIVATING
        and status.result != "success"
        and status.stop_timeout_ns >= LONGEST_STOP_NS
        and 0 < status.main_exited_ns <= status.stop_began_ns <= now_ns - DOWN_LIMIT_NS
    )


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

    @property
    def vital_pids(self) -> list[int]:
        """The main processes, at the last poll, that systemd would not restart after a crash."""
        watched = (status for name, status in self._last.items() if name in self._expected)
        return [status.main_pid for status in watched if status.main_pid and not status.has_restart_policy]

    def shows_crash(self, statuses: Statuses) -> bool:
        """Return True if a watched unit was running, and is down after a crash. Changes nothing."""
        watched = (status for name, status in statuses.items() if name in self._expected)
        # A failed start does not count: whoever restarted the unit may be about to roll a change back.
        return any(each.is_down and _failed_while_stopping(each) and _has_crashed(each) for each in watched)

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

        `clean_runs` are those of `long_runs` that are known to have succeeded. Restarting them is normal.
        """
        faults = []
        group = group_of(self._unit, statuses, only_members=True)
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
        if (status.is_down and _has_crashed(status)) or _hangs_after_crash(now_ns, status):
            return Cause(Reason.RESOURCE_FAILED, name, result_text(status))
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


def _has_jobs(status: UnitStatus) -> bool:
    """Return True if the stopped unit has processes that systemd spares, so that they survive a restart."""
    return status.has_orphans and status.kill_mode == "process"


def held_mounts(statuses: Statuses, disks: Mapping[str, str]) -> tuple[str, ...]:
    """Return the mounts that are down although their disk is still mounted, in the order of `disks`.

    `disks` is unit → mounted disk, for a stopping group and the units that stop after it. Of several mounts
    of one disk, only the last to stop must find it released. That cannot be left to a bind mount, which
    requires its source, and has no device once it is down.
    """
    return tuple(
        unit
        for unit, disk in disks.items()
        if all(
            statuses[other].is_down or unit in statuses[other].pulls_in
            for other in disks
            if disks[other] == disk
        )
    )


def _is_dying(status: UnitStatus) -> bool:
    """Return True if the unit's timeout has expired, and systemd has sent SIGKILL."""
    return status.phase.endswith("sigkill")


def _is_abandoned(status: UnitStatus) -> bool:
    """Return True if the unit's timeouts have expired, and systemd has given up because of SendSIGKILL=no."""
    return status.has_orphans and status.result == "timeout" and not status.sends_sigkill


def _patience_ns(statuses: Iterable[UnitStatus]) -> int:
    """Return how long to wait for units whose stop systemd is not timing."""
    left_ns = (0 if _is_dying(each) or _is_abandoned(each) else each.stop_timeout_ns for each in statuses)
    return max(left_ns, default=DEFAULT_STOP_NS) + STOP_MARGIN_NS


def _had_no_main(status: UnitStatus) -> bool:
    return not status.main_started_ns or (
        status.remains_after_exit and 0 < status.main_exited_ns <= status.stop_began_ns
    )


def _never_became_active(status: UnitStatus) -> bool:
    return status.stop_began_ns < status.start_began_ns


def _has_failed_since(status: UnitStatus, since_ns: int) -> bool:
    return status.active is Activity.FAILED and max(status.start_began_ns, status.stop_began_ns) >= since_ns


def _stop_command_failed(status: UnitStatus) -> bool:
    """Return True if ExecStop= was the only way to stop the unit, and has failed."""
    # Without RemainAfterExit=, the service is the unit's processes, so having none proves the stop.
    if not (status.remains_after_exit or status.has_processes):
        return False
    return _had_no_main(status) and status.stop_command_incomplete and _failed_while_stopping(status)


def _cleanup_failed(status: UnitStatus, *, was_killed: bool) -> bool:
    """Return True if the cleanup was cut short, or has failed where no orderly stop came before it.

    After an orderly stop or a crash, a command such as `rm PIDFILE` often fails for lack of work.
    """
    if status.cleanup is CleanupState.KILLED:
        return True
    if status.remains_after_exit and _never_became_active(status):
        # What keeps systemd from executing the cleanup has most likely kept it from executing the start.
        return status.cleanup is CleanupState.FAILED
    is_only_stop = status.remains_after_exit and _had_no_main(status) and not status.has_stop_command
    return status.cleanup in (CleanupState.FAILED, CleanupState.UNAVAILABLE) and (is_only_stop or was_killed)


_STILL_MOUNTED = "it is still mounted"
_DISK_HELD = "its disk is still mounted elsewhere on this host"
_PROCESSES_LEFT = "some of its processes are still running"


class StopStep(NamedTuple):
    """What to do next: finish, with `error` or without; or run these commands in order and poll again."""

    is_finished: bool = False
    error: Cause | None = None
    kill: tuple[str, ...] = ()
    """This comes first, because it could otherwise hit a cleanup that the stop has just begun."""
    terminate: tuple[str, ...] = ()
    stop: tuple[str, ...] = ()
    stop_unordered: tuple[str, ...] = ()
    """To be stopped without waiting for other jobs."""
    conflict: tuple[str, ...] = ()
    """To be stopped by starting a unit that conflicts with them."""


class StopState(enum.Enum):
    """How far an unfinished stop has come. `UnitStop` has one method for each state."""

    STOPPING = "stopping"  # systemd is stopping the units
    LINGERING = "lingering"  # all units are down, but some of their processes or disks are left
    KILLING = "killing"  # the deadline has passed
    OVERDUE = "overdue"  # killing has not helped within `KILLED_WAIT_NS`


class StopTrigger(enum.Enum):
    ALL_DOWN = "all down"
    SOME_BUSY = "some busy"
    FORCE = "force"
    KILL_TIMEOUT = "kill timeout"


# In any other combination, the trigger has no effect.
TRANSITIONS = {
    (StopState.STOPPING, StopTrigger.ALL_DOWN): StopState.LINGERING,
    (StopState.STOPPING, StopTrigger.FORCE): StopState.KILLING,
    (StopState.LINGERING, StopTrigger.SOME_BUSY): StopState.STOPPING,
    (StopState.LINGERING, StopTrigger.FORCE): StopState.KILLING,
    (StopState.KILLING, StopTrigger.KILL_TIMEOUT): StopState.OVERDUE,
}


class _StopPoll(NamedTuple):
    """What a poll has found of a group. See `UnitStop.advance` for the last four fields."""

    now_ns: int
    busy: Statuses
    """The units that are not down."""
    leftovers: tuple[str, ...]
    """The units that are down, but still have processes."""
    jobs: tuple[str, ...]
    """Those of `leftovers` whose processes raftctl has to end."""
    held: tuple[str, ...]
    has_lease: bool
    exiting: Statuses | None
    unblocked: Collection[str]

    @property
    def waiting(self) -> tuple[str, ...]:
        """The busy units that have not begun to stop. A queued job may be a start, which a stop replaces."""
        return tuple(name for name, status in self.busy.items() if status.active is not Activity.DEACTIVATING)

    @property
    def idle(self) -> tuple[str, ...]:
        """The waiting units that have no job."""
        return tuple(name for name in self.waiting if not self.busy[name].has_job)


class UnitStop:
    """One attempt to stop a group: `first_step`, then `advance` after each poll.

    systemd times each step of a unit's stop, and grants the extensions that it asks for. So this class only
    measures how long the group is *stalled*: none of its units is in such a step, or systemd is silent. The
    caller enforces `STOP_LIMIT_NS` and the end of the lease, with `force`.

    Failures from before `since_ns`, when the resources were started or the unit was added, do not count.
    If this is a retry, `last_error` is the result of the previous attempt. `known` is the group as it was
    last seen, if at all.
    """

    def __init__(
        self, unit: str, since_ns: int, last_error: Cause | None = None, known: Statuses | None = None
    ) -> None:
        self._unit = unit
        self._since_ns = since_ns
        self._last_error = last_error
        self._known = known or {}
        self._requested = {unit}
        self._terminated: set[str] = set()
        self._hurried: set[str] = set()  # the units that a stall has taken out of systemd's order
        self._conflicted: set[str] = set()
        self._stalled_since_ns: int | None = None
        self._accounted: set[str] = set()  # the units whose kill is reported already, or need not be
        self.kill_reason = KillReason.CRASHED  # the only one until the stop is forced
        self._killed: set[str] = set()
        self._dying: set[str] = set()  # those of `_killed` that were killed while systemd was responding
        self._interrupted: set[str] = set()  # the oneshot services whose start this stop has cut short
        self._start_wait_ends_ns: int | None = None
        self._parts: dict[str, None] = {}
        self._mount_busy_since_ns: dict[str, int] = {}
        self._state = StopState.STOPPING
        self._entered_ns = 0  # the time of the last transition

    @property
    def units(self) -> tuple[str, ...]:
        """The units to poll. systemd forgets the parts of a unit that it has unloaded."""
        return (self._unit, *self._parts)

    @property
    def is_forced(self) -> bool:
        return self._state in (StopState.KILLING, StopState.OVERDUE)

    def first_step(self) -> StopStep:
        """Return what to do without knowing any status. An inactive unit may have a start job to cancel."""
        if self.is_forced:
            # A cleanup may have begun since the last poll, so a unit that has one waits for the next.
            plain = (name for name in self.units if self._status(name).cleanup is CleanupState.NONE)
            return StopStep(stop_unordered=self.units, kill=self._choose_victims(plain))
        if any(status.needs_full_start for status in self._known.values()):
            return StopStep()
        return StopStep(stop=self.units)

    def force(self, now_ns: int, reason: KillReason = KillReason.DEADLINE) -> None:
        """Kill whatever is left from now on."""
        if not self.is_forced:
            self.kill_reason = reason
        self._transition(now_ns, StopTrigger.FORCE)
        self._dying.clear()
        self._note_interruptions()

    def resume(self) -> None:
        """Continue after a time without polls, which does not count as a stall."""
        self._stalled_since_ns = None

    def take_casualties(self, hit: Iterable[str]) -> list[str]:
        """Return those of `hit` that are news to report, given that SIGKILL has reached them.

        A unit that has had its own timeout since a SIGTERM is not, because systemd would kill it too.
        """
        names = [name for name in hit if name not in self._accounted and not _is_dying(self._status(name))]
        self._accounted.update(names)
        return names

    def outside_dependencies(self, statuses: Statuses, own_unit: str) -> tuple[str, ...]:
        """Return the other units that a shutdown must not stop yet, because a member of the group still runs.

        `statuses` is as for `advance`, and `own_unit` is raftctl's service. Only the members that wait for
        that service count, because systemd stops the others in order. The result is sorted.
        """
        group = self._group(statuses)
        waiting = [status for status in group.values() if own_unit in status.before and not status.is_down]
        # A unit that is only bound has no drop-in, so nothing else makes it wait.
        bound = {name for status in group.values() for name in status.bound}
        inside = {name for name, status in group.items() if name not in bound or own_unit in status.before}
        return tuple(sorted({name for status in waiting for name in status.after} - inside))

    def find_unblocked(self, statuses: Statuses, own_unit: str) -> tuple[str, ...]:
        """Return the members that a shutdown stops without waiting for `own_unit`, raftctl's service.

        These are ordered after raftctl, so their jobs keep their order. `statuses` must include `own_unit`.
        """
        if statuses[own_unit].active is Activity.DEACTIVATING:
            return ()  # a member that is left may lack its drop-in, and still wait through another unit
        return tuple(name for name, status in self._group(statuses).items() if own_unit not in status.before)

    def advance(
        self,
        now_ns: int,
        statuses: Statuses | None,
        *,
        has_lease: bool,
        exiting: Statuses | None = None,
        held: Collection[str] = (),
        unblocked: Collection[str] = (),
    ) -> StopStep:
        """Decide the next step.

        `statuses` covers `units` and their parts, or is None if systemd did not respond.
        `exiting` is given while systemd is stopping raftctl or the host. Managed units are ordered before
        raftctl, so their stop jobs would wait for raftctl, which is waiting for them. It holds the statuses
        of the other units that the group is ordered before. `held` is the result of `held_mounts`, and
        `unblocked` that of `find_unblocked`.
        """
        if now_ns - self._entered_ns >= KILLED_WAIT_NS:
            self._transition(now_ns, StopTrigger.KILL_TIMEOUT)
        if statuses is None:
            if self._has_stalled(now_ns, self._known.values()):
                self.force(now_ns, KillReason.STALLED)
            return self._retry_blindly()
        group = self._known = self._group(statuses)
        self._parts = {name: None for name in group if name != self._unit}
        busy = {name: status for name, status in group.items() if not status.is_down}
        leftovers = tuple(name for name, status in group.items() if status.has_orphans)
        jobs = tuple(name for name in leftovers if _has_jobs(group[name]))
        held = tuple(name for name in group if name in held)
        if not (busy or jobs):
            error = next(filter(None, map(self._find_command_error, group)), None)
            if error or not (leftovers or held):
                return StopStep(True, error)
        self._transition(now_ns, StopTrigger.SOME_BUSY if busy else StopTrigger.ALL_DOWN)
        steps = {
            StopState.STOPPING: self._stop,
            StopState.LINGERING: self._linger,
            StopState.KILLING: self._kill,
            StopState.OVERDUE: self._give_up,
        }
        poll = _StopPoll(now_ns, busy, leftovers, jobs, held, has_lease, exiting, unblocked)
        step = steps[self._state](poll)
        if step.is_finished or self.is_forced:
            return step
        if any(each.active is Activity.DEACTIVATING and not _is_dying(each) for each in busy.values()):
            self._stalled_since_ns = now_ns
        elif self._has_stalled(now_ns, (group[name] for name in (*busy, *leftovers))):
            step = self._end_stall(poll)
        # A unit that refuses a manual stop gets its job through a conflict. That job cannot leave the order,
        # but it keeps systemd from restarting the unit after a SIGTERM.
        refused = [name for name in step.stop_unordered if name in self._conflicted]
        conflict = [name for name in poll.waiting if busy[name].refuses_stop and name not in self._conflicted]
        self._conflicted.update(conflict)
        # Only once, because many programs take a second SIGTERM as an order to quit without saving.
        terminate = [name for name in (*jobs, *refused, *step.terminate) if name not in self._terminated]
        if terminate:
            self._terminated.update(terminate)
            self._stalled_since_ns = now_ns
        return step._replace(terminate=tuple(terminate), conflict=tuple(conflict))

    def _has_stalled(self, now_ns: int, left: Iterable[UnitStatus]) -> bool:
        if self._stalled_since_ns is None:
            self._stalled_since_ns = now_ns
        return not self.is_forced and now_ns - self._stalled_since_ns >= _patience_ns(left)

    def _end_stall(self, poll: _StopPoll) -> StopStep:
        """Give SIGTERM and its own time to each unit that is next in the order; if none is left, kill."""
        asked = self._hurried | self._terminated
        waiting = (name for name in poll.waiting if poll.busy.keys().isdisjoint(poll.busy[name].before))
        names = [name for name in waiting if name not in asked]
        if not names:
            self._accounted |= self._terminated
            self.force(poll.now_ns, KillReason.STALLED)
            return self._kill(poll)
        self._hurried.update(names)
        self._stalled_since_ns = poll.now_ns
        # A job is stuck behind that of an unlisted unit. Without a job, systemd has refused the request.
        return StopStep(
            terminate=tuple(name for name in names if name in poll.idle),
            stop_unordered=tuple(name for name in names if name not in poll.idle),
        )

    def _retry_blindly(self) -> StopStep:
        """Repeat the requests after a poll without a response, because they may have been lost too."""
        self._requested.clear()
        if self._state is StopState.OVERDUE:
            return _failed(self._unit, "systemd is not responding")
        if not self.is_forced:
            return self.first_step()
        self._dying.clear()
        return StopStep(stop_unordered=self.units, kill=self._choose_victims(self.units))

    def _status(self, name: str) -> UnitStatus:
        return self._known.get(name, UnitStatus())

    def _group(self, statuses: Statuses) -> Statuses:
        return {name: status for unit in self.units for name, status in group_of(unit, statuses).items()}

    def _transition(self, now_ns: int, trigger: StopTrigger) -> None:
        if (self._state, trigger) in TRANSITIONS:
            self._state = TRANSITIONS[self._state, trigger]
            self._entered_ns = now_ns

    def _stop(self, poll: _StopPoll) -> StopStep:
        """STOPPING: ask systemd to stop the units that are not stopping yet."""
        if self._awaits_start(poll):
            self._stalled_since_ns = poll.now_ns
            return StopStep()
        self._note_interruptions()
        if (mount := self._busy_mount(poll)) and not poll.jobs:
            busy_for_ns = poll.now_ns - self._mount_busy_since_ns.setdefault(mount, poll.now_ns)
            # A shutdown stops unmanaged units in no particular order, so its users may be about to exit.
            may_be_freed = poll.exiting is not None and busy_for_ns < UNMOUNT_RETRY_NS
            if not may_be_freed:
                return _failed(mount, _STILL_MOUNTED)
            self._stalled_since_ns = poll.now_ns
        self._requested.update(poll.idle)
        hung = self._choose_victims(
            name for name, status in poll.busy.items() if _hangs_after_crash(poll.now_ns, status)
        )
        if poll.exiting is None:
            return StopStep(stop=poll.waiting, kill=hung)
        # Keep the order where that is safe: a job that is already running does not wait for raftctl.
        stopping = (name for name, status in poll.exiting.items() if status.active is Activity.DEACTIVATING)
        ahead = {*poll.busy, *stopping}
        blocked = (name for name in poll.waiting if name not in poll.unblocked)
        return StopStep(
            stop=poll.idle,
            stop_unordered=tuple(name for name in blocked if ahead.isdisjoint(poll.busy[name].before)),
            kill=hung,
        )

    def _awaits_start(self, poll: _StopPoll) -> bool:
        """Return True if the stop has to wait, so that systemd will run ExecStop=."""
        if self._start_wait_ends_ns is None:
            self._start_wait_ends_ns = poll.now_ns + START_WAIT_NS
        # Without the lease, a daemon needs the little time that is left for its SIGTERM.
        return poll.now_ns < self._start_wait_ends_ns and any(
            poll.has_lease or status.type == "oneshot" for status in self._starting.values()
        )

    @property
    def _starting(self) -> Statuses:
        return {
            name: status
            for name, status in self._known.items()
            if status.needs_full_start and status.active is Activity.ACTIVATING
        }

    def _note_interruptions(self) -> None:
        # Any other type has its daemon in the unit, but the effects of a oneshot are usually elsewhere.
        self._interrupted.update(name for name, status in self._starting.items() if status.type == "oneshot")

    def _linger(self, poll: _StopPoll) -> StopStep:
        """LINGERING: give the leftover processes time to exit, and the kernel time to release a disk."""
        if poll.jobs or any(_is_abandoned(self._known[name]) for name in poll.leftovers):
            return StopStep()  # `_end_stall` kills them
        if not poll.leftovers:
            failure = _failed(poll.held[0], _DISK_HELD)
            # The kernel has had time since the last attempt, and a fence waits for the result of this one.
            wait_ns = 0 if failure.error == self._last_error else LEFTOVER_WAIT_NS
            if poll.exiting is not None:
                wait_ns = UNMOUNT_RETRY_NS
            return failure if poll.now_ns - self._entered_ns >= wait_ns else StopStep()
        # Without the lease, a failure may never reach the cluster, so leftovers are killed at the deadline.
        if poll.has_lease and poll.now_ns - self._entered_ns >= LEFTOVER_WAIT_NS:
            return _failed(poll.leftovers[0], _PROCESSES_LEFT)
        return StopStep()

    def _kill(self, poll: _StopPoll) -> StopStep:
        """KILLING: kill whatever is left, in no particular order."""
        mount = self._busy_mount(poll)
        # All units are killed at once, so the users of a mount need a moment to exit.
        if mount and poll.now_ns - self._entered_ns >= LEFTOVER_WAIT_NS:
            return _failed(mount, _STILL_MOUNTED)
        self._requested.update(poll.idle)
        self._note_interruptions()
        victims = self._choose_victims((*poll.busy, *poll.leftovers))
        self._dying.update(victims)
        return StopStep(stop_unordered=poll.waiting, kill=victims)

    def _choose_victims(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return those of `names` that SIGKILL helps to stop, and remember them."""
        victims = tuple(name for name in names if not self._is_spared(name))
        self._killed.update(victims)
        return victims

    def _is_spared(self, name: str) -> bool:
        status = self._status(name)
        # Its processes are dying already, and the cleanup may begin before another signal arrives.
        is_dying = name in self._dying and status.phase in ("stop-sigterm", "stop-sigkill")
        # Killing umount would keep the file system mounted, and killing a cleanup may leave a container.
        return (
            is_mount(name)
            or status.phase == "stop-post"
            or (is_dying and status.cleanup is not CleanupState.NONE)
        )

    def _give_up(self, poll: _StopPoll) -> StopStep:
        """OVERDUE: fail, and name what is left."""
        if poll.leftovers:
            return _failed(poll.leftovers[0], _PROCESSES_LEFT)
        if mount := self._busy_mount(poll):
            return _failed(mount, _STILL_MOUNTED)
        if poll.held:
            return _failed(poll.held[0], _DISK_HELD)
        name, status = next(iter(poll.busy.items()))
        if status.phase == "stop-post":
            return _failed(name, "its ExecStopPost= command is still running")
        return _failed(name, "it is still running after SIGKILL")

    def _busy_mount(self, poll: _StopPoll) -> str | None:
        """Return the first busy unit if all of them are mounts that systemd has failed to unmount."""
        failed = [name for name in poll.idle if is_mount(name) and name in self._requested]
        return failed[0] if failed and len(failed) == len(poll.busy) else None

    def _find_command_error(self, name: str) -> Cause | None:
        """Return why the commands of the stopped unit `name` may have left something that nobody can see."""
        status = self._known[name]
        if name in self._interrupted and _never_became_active(status):
            return Cause(
                Reason.STOP_UNVERIFIABLE, name, "systemd skipped it, because the start was interrupted"
            )
        if not _has_failed_since(status, self._since_ns):
            return None
        if _stop_command_failed(status):
            return Cause(Reason.STOP_UNVERIFIABLE, name, result_text(status))
        if _cleanup_failed(status, was_killed=name in self._killed):
            outcome = "was killed" if status.cleanup is CleanupState.KILLED else "did not succeed"
            return Cause(Reason.STOP_UNVERIFIABLE, name, f"ExecStopPost= {outcome}")
        # Only the attempt that has killed or interrupted the unit knows of that.
        last = self._last_error
        return last if last and (last.reason, last.subject) == (Reason.STOP_UNVERIFIABLE, name) else None


def is_mount(unit: str) -> bool:
    return unit.endswith(".mount")


def _failed(unit: str, detail: str) -> StopStep:
    return StopStep(True, Cause(Reason.STOP_FAILED, unit, detail))
