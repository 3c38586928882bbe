"""Decides what the states of systemd units mean: has a unit started, and has it failed (P6.7)?

`raftctl.resources.systemd.driver` runs systemctl and acts on these decisions. A *group* is a unit of
`services` with the units that stop with it. A unit's *cleanup* is its ExecStopPost= commands. Times are
nanoseconds of CLOCK_MONOTONIC, which is also systemd's clock; 0 means never.
"""

from __future__ import annotations

import enum
import shlex
from collections.abc import Collection, Mapping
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
    only_tidies: bool = False
    """Each command of the cleanup does no more than remove or touch files."""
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
    was_tried: bool = False
    """systemd has tested the unit's conditions. Some versions count a skipped start against the limit."""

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
    def is_settled(self) -> bool:
        """True if the unit has settled as up or down, with nothing left over or to be repaired."""
        is_at_rest = not self.has_job if self.is_active else self.is_down and not self.has_processes
        return is_at_rest and self.load == "loaded"

    @property
    def is_pristine(self) -> bool:
        """True if systemd remembers no start, failure or restart that `reset-failed` could clear."""
        return self.active is Activity.INACTIVE and not (self.was_tried or self.start_began_ns)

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


def failed_while_stopping(status: UnitStatus) -> bool:
    return status.active is Activity.FAILED and status.stop_began_ns > status.start_began_ns


def _has_crashed(status: UnitStatus) -> bool:
    # Many daemons exit nonzero on SIGTERM. If the stop began before the exit, the exit was requested.
    was_stopped = (
        failed_while_stopping(status)
        and status.main_exited_ns > status.stop_began_ns
        and status.result in ("exit-code", "signal", "timeout")
    )
    return status.active is Activity.FAILED and not was_stopped


def hangs_after_crash(now_ns: int, status: UnitStatus) -> bool:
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
        return any(each.is_down and failed_while_stopping(each) and _has_crashed(each) for each in watched)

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
        if (status.is_down and _has_crashed(status)) or hangs_after_crash(now_ns, status):
            return Cause(
                Reason.RESOURCE_FAILED, name, result_text(status), was_killed=status.result == "signal"
            )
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


def is_service(unit: str) -> bool:
    return unit.endswith(".service")


def is_mount(unit: str) -> bool:
    return unit.endswith(".mount")
