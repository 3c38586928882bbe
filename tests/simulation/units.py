"""The systemd of a simulated host, with units that can crash, or fail to start or stop.

The production driver and `raftctl.failover.units.status` control it through `systemctl`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import TYPE_CHECKING, Callable

from raftctl.failover.causes import Cause
from raftctl.failover.journal import peek_journal
from raftctl.failover.units.status import Activity, CleanupState, UnitStatus
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd.guards import FlagState, StartFlag
from raftctl.resources.systemd.hints import UnitHints
from simulation import last_host
from simulation.applications import DISK, UNIT
from simulation.freezers import Cgroup

if TYPE_CHECKING:
    from simulation.hosts import Host

MS = 1_000_000
START_MS = 200
UNLISTED = "a copy ran before its host listed the unit"
CLEANUP_MS = (30, 150)
# A cleanup that begins this shortly before the first kill is not in the poll that led to the kill.
_RACE_MS = 25
_INACTIVE = UnitStatus(stop_timeout_ns=90_000 * MS)


class Shape(enum.Enum):
    """Where a unit's application runs."""

    PLAIN = "plain"  # in its main process
    TIDY = "tidy"  # likewise, and ExecStopPost= removes a file
    CONTAINER = "container"  # outside the unit, until ExecStopPost= removes it
    JOBS = "jobs"  # in processes that KillMode=process spares


_PROPERTIES: dict[Shape, dict[str, object]] = {
    Shape.PLAIN: {},
    Shape.CONTAINER: {"remains_after_exit": True, "cleanup": CleanupState.OK},
    Shape.TIDY: {"cleanup": CleanupState.OK, "only_tidies": True, "main_pid": 1, "has_restart_policy": True},
    Shape.JOBS: {"kill_mode": "process"},
}


class StopFault(enum.Enum):
    STUCK = "stuck"  # a process survives, even SIGKILL, and systemd sees it
    UNVERIFIABLE = "unverifiable"  # a stop command fails, and systemd cannot see the leftovers


class Flag(StartFlag):
    """Keeps the flag in `Host.flag` instead of a file."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.name)
        self._host = host

    @property
    def is_allowed(self) -> bool:
        return self._host.may_start_units

    def _enter(self, state: FlagState, unit: str) -> str:
        self._host.flag = state
        return ""


class Hints(UnitHints):
    """Replaces the files from which the driver guesses whether to ask systemd."""

    def __init__(self, context: NodeContext) -> None:
        self._host = context.loop.supervisor.host

    def has_link(self, unit: str) -> bool:
        found = self._host.find_unit(unit)
        return bool(found) and found.status.active not in (Activity.INACTIVE, Activity.FAILED)

    def is_running(self, pid: int) -> bool:
        return True  # a simulated unit is down as soon as its main process has exited

    def stamp(self) -> object:
        """Another shape and a broken unit file each take a daemon-reload."""
        return [
            (self.has_link(name), unit.status.invocation, unit.shape, unit.is_unloadable)
            for name, unit in self._host.units.items()
        ]


def parse_statuses(names: Sequence[str], lines: Sequence[UnitStatus]) -> dict[str, UnitStatus]:
    """Replaces the parser: the simulated `systemctl show` prints records, not text."""
    return dict(zip(names, lines))


def systemctl(host: Host, argv: Sequence[str], on_line: Callable[[UnitStatus | str], None]) -> int:
    """Execute a `systemctl` or `journalctl` command on `host` and return its duration in ns."""
    if argv[0] == "journalctl":
        for unit in host.units.values():
            if f"INVOCATION_ID={unit.last_success}" in argv:
                on_line(f"INVOCATION_ID={unit.last_success}")
        return host.unit.latency_ns()
    names = argv[argv.index("--") + 1 :]
    if "show" in argv:
        for name in names:
            on_line(unit.status if (unit := host.find_unit(name)) else _INACTIVE)
        return host.unit.latency_ns()
    (name,) = names
    return host.find_unit(name).execute(argv)


class Unit:
    """A unit, which outlives raftctl restarts.

    `record` is the takeover record of its last start. `survived_stop` is True if a stop since then left it
    running. `is_manual` is True if an operator has started it, and raftctl has not taken it over since.
    `excuse` is why raftctl need not stop this run, or "". If `is_idle`, it does no work while it stops.
    """

    def __init__(self, host: Host, name: str) -> None:
        self._name = name
        self._host = host
        self._world = host.world
        self._applications = host.world.applications
        self._rng = host.rng.child("unit" if name == UNIT else name)
        self.record = 0
        self.is_manual = False
        self.excuse = ""
        self.cgroup = Cgroup(host, self, name)
        self.is_broken = self.is_unloadable = self.is_idle = False
        self.stop_fault: StopFault | None = None
        self.stop_ms: tuple[int, int] = host.world.profile.stop_ms
        self.shape = Shape(host.world.rng.child("shape").choice(host.world.profile.unit_shapes))
        self.cleanup_fails = host.rng.child("cleanup").chance(0.5)  # after a failed start
        self._job = self._invocations = self._cleanup_began_ns = 0
        self.last_success = ""
        self.lose_power()

    @property
    def is_running(self) -> bool:
        return self._applications.runs_at(self._host, self._name)

    @property
    def may_start(self) -> bool:
        return self._host.may_start_units

    @property
    def status(self) -> UnitStatus:
        status = self._status._replace(**_PROPERTIES[self.shape])
        if status.has_processes or not status.is_down:
            status = status._replace(cgroup=self.cgroup)
        if self._name == DISK:
            status = status._replace(device="/dev/simulated")
        if self._lost_cleanup:
            status = status._replace(cleanup=self._lost_cleanup)
        return status._replace(load="bad-setting") if self.is_unloadable else status

    def check_stop(self, error: Cause | None) -> None:
        """Check the result of a stop that the driver has just finished."""
        is_seen = self._lost_cleanup or self._status.has_processes
        if is_seen and self.is_running and not (error or self._is_failure_reported):
            self._world.fail("P6.2: a stop counts as verified", f"{self._host.name}: {self.status}")
        self._is_failure_reported = self._lost_cleanup is not None

    def latency_ns(self) -> int:
        return self._rng.between(MS, 10 * MS)

    def execute(self, argv: Sequence[str]) -> int:
        """Execute a `systemctl` command that changes this unit, and return its duration in ns."""
        host = self._host
        if "start" in argv:
            self._applications.check_start(host, self._name)
            host.file.check_addition(self._name)
            last_host.check_retry(host, self._name)
            self.record = host.supervisor.report.record
            self.is_manual = False
            self.excuse = ""
            if self._status.is_active:
                return MS
            return self.start() + MS
        if "stop" in argv:
            self._world.pauses.check_not_paused(host, "the unit is stopped")
            # Without the flag, none of the units could be restarted.
            for name in [self._name] if host.may_start_units else host.units:
                host.file.check_stop(name)
            self.stop()
        elif "--signal=TERM" in argv and self._status.has_orphans and not self.survived_stop:
            self._queue(self._stop_span_ns(), lambda: self._exit(self._status.active, self._status.result))
        elif "--signal=KILL" in argv and self.is_running and not self.survived_stop:
            self._world.announce(host.name, f"{self._name} is killed")
            self.cgroup.check_kill()
            self._kill()
        elif "reset-failed" in argv:
            self.reset_failed()
        return self.latency_ns()

    def _kill(self) -> None:
        if self._status.phase != "stop-post":
            self._end_processes(Activity.FAILED, "signal")
            return
        is_race = (
            self._status.result == "success" and self._world.now - self._cleanup_began_ns < _RACE_MS * MS
        )
        if not (is_race or self._host.was_halted):
            self._world.fail("P6.7: a cleanup was killed", f"{self._host.name}: {self._name}")
        self._lose_cleanup(CleanupState.KILLED, "signal")

    def reset_failed(self) -> None:
        if self._status.active is Activity.FAILED:
            self._status = self._status._replace(active=Activity.INACTIVE, result="success")

    def start_by_hand(self) -> None:
        """Run `systemctl start`, which does nothing without the flag file."""
        if self._host.may_start_units and self._status.is_down:
            self._world.trace(self._host.name, f"{self._name} is started by hand")
            self.record = peek_journal(self._host.journal).record
            self.is_manual = True
            self.start()

    def start_unlisted(self) -> None:
        """Run a copy as on a host whose file has never listed the unit, so that it has no drop-in."""
        self.record = 0
        self.is_manual = True
        self.start(excuse=UNLISTED)

    def start(self, excuse: str = "") -> int:
        """Start the unit if its drop-in allows that, and return how many ns the start takes."""
        if not (self.may_start or excuse):
            self._world.announce(self._host.name, f"systemd skips the start of {self._name}")
            self._status = self._status._replace(conditions_met=False)
            return 0
        now = self._world.now
        span_ns = self._rng.between(0, START_MS * MS)
        self._status = _INACTIVE._replace(active=Activity.ACTIVATING, start_began_ns=now)
        self._begin_run()
        self.survived_stop = False
        self._lost_cleanup = None
        self._is_failure_reported = self.cgroup.was_orphaned = False
        self.excuse = excuse
        if self.is_broken and self.shape is Shape.CONTAINER:
            self._applications.start(self._host, self._name)
            self._end_processes(Activity.FAILED, "exit-code")
            return CLEANUP_MS[1] * MS  # the start job lasts until the unit has failed
        if self.is_broken or self.is_unloadable:
            self._exit(Activity.FAILED, "exit-code")
        else:
            self._applications.start(self._host, self._name)
            self._queue(span_ns, lambda: self._set(active=Activity.ACTIVE, has_processes=True))
        return span_ns

    def stop(self) -> None:
        """Queue a stop job, which continues if the supervisor dies."""
        if self._status.active not in (Activity.ACTIVE, Activity.ACTIVATING):
            return
        self._set(active=Activity.DEACTIVATING, phase="stop-sigterm", stop_began_ns=self._world.now)
        fault = self.stop_fault
        self.survived_stop = self.stop_fault is not None
        has_quick_main = self.shape is Shape.JOBS and fault is None
        self._queue(MS if has_quick_main else self._stop_span_ns(), lambda: self._stopped(fault))

    def _stop_span_ns(self) -> int:
        return self._rng.between(*(each * MS for each in self.stop_ms))

    def _stopped(self, fault: StopFault | None) -> None:
        self._set(phase="")
        if fault is None and self.shape is Shape.JOBS:
            self._set(active=Activity.INACTIVE, has_processes=True)
        elif fault is None:
            self._end_processes(Activity.INACTIVE, "success")
        elif fault is StopFault.STUCK:
            self._set(active=Activity.FAILED, result="timeout", has_processes=True)
        elif self.shape is Shape.CONTAINER:
            self._lose_cleanup(CleanupState.KILLED, "timeout")
        else:
            self._set(
                active=Activity.FAILED,
                result="exit-code",
                has_processes=False,
                main_started_ns=0,
                remains_after_exit=True,
                stop_command_incomplete=True,
            )

    def _end_processes(self, active: Activity, result: str) -> None:
        """Let the unit's own processes exit. Its cleanup, if it has one, runs however that came about."""
        if self.shape is not Shape.CONTAINER or self._status.is_down:
            self._exit(active, result)
            return
        if self._status.is_active:
            self._set(stop_began_ns=self._world.now)
        self._set(active=Activity.DEACTIVATING, phase="stop-post", result=result, has_processes=True)
        self._cleanup_began_ns = self._world.now
        span_ns = self._rng.between(*(each * MS for each in CLEANUP_MS))
        if self.is_broken and self.cleanup_fails and self._status.stop_began_ns < self._status.start_began_ns:
            self._queue(span_ns, lambda: self._lose_cleanup(CleanupState.FAILED, result))
        else:
            self._queue(span_ns, lambda: self._exit(active, result))

    def _lose_cleanup(self, cleanup: CleanupState, result: str) -> None:
        self._job += 1
        self._lost_cleanup = cleanup
        self.survived_stop = True
        self._set(active=Activity.FAILED, phase="", result=result, has_processes=False)

    def crash(self, *, restarts: bool) -> None:
        """Kill the unit's process. If `restarts` is set, systemd restarts it immediately."""
        if self._status.is_active and restarts:
            self._restart_automatically()
        elif self._status.is_active and self.shape is Shape.JOBS:
            self._set(active=Activity.FAILED, result="signal", main_exited_ns=self._world.now)
        elif self._status.is_active:
            self._end_processes(Activity.FAILED, "signal")

    def recycle(self) -> None:
        """Let the unit's process exit with status 0, and restart it immediately."""
        if self._status.is_active:
            self.last_success = self._status.invocation
            self._restart_automatically()

    def _restart_automatically(self) -> None:
        self._set(restarts=self._status.restarts + 1, stop_began_ns=self._world.now)
        self._begin_run()

    def _begin_run(self) -> None:
        self._invocations += 1
        self._set(invocation=f"{self._name} {self._invocations}", main_started_ns=self._world.now)

    def repair(self) -> None:
        """Clear all injected failures, and kill any processes left by a failed stop."""
        self.is_broken = False
        self.is_unloadable = False
        self.stop_fault = None
        if self.survived_stop and self._status.active is Activity.DEACTIVATING:
            self._exit(Activity.INACTIVE, "success")
        elif self.survived_stop:
            self._applications.stop(self._host, self._name)
            self._set(has_processes=False)

    def lose_power(self) -> None:
        self._job += 1
        self._status = _INACTIVE
        self.cgroup.frozen_at = None
        self.survived_stop = self._is_failure_reported = False
        self._lost_cleanup: CleanupState | None = None
        self._host.flag = FlagState.FORBIDDEN

    def _exit(self, active: Activity, result: str) -> None:
        self._job += 1
        self.cgroup.frozen_at = None
        self._applications.stop(self._host, self._name)
        self._set(active=active, phase="", result=result, has_processes=False, main_exited_ns=self._world.now)

    def _set(self, **properties: object) -> None:
        self._status = self._status._replace(**properties)

    def _queue(self, span_ns: int, finish: Callable[[], None]) -> None:
        """Replace the current job. It makes no progress while the unit is frozen."""
        job = self._job = self._job + 1
        cgroup = self.cgroup

        def running_ns() -> int:
            return (self._world.now if cgroup.frozen_at is None else cgroup.frozen_at) - cgroup.frozen_ns

        def advance() -> None:
            if job != self._job:
                return
            if cgroup.frozen_at is None and running_ns() >= ends_ns:
                finish()
            else:
                self._world.after(max(ends_ns - running_ns(), 10 * MS), advance)

        ends_ns = running_ns() + span_ns
        self._world.after(span_ns, advance)
