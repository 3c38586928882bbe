"""Decides how to stop a group of systemd units, and when it has stopped (P6.7). `status.py` has the terms."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.units.status import (
    LONGEST_STOP_NS,
    Activity,
    CleanupState,
    Statuses,
    UnitStatus,
    failed_while_stopping,
    group_of,
    hangs_after_crash,
    is_mount,
    is_service,
    result_text,
)
from raftctl.util.quantities import SECOND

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
    return _had_no_main(status) and status.stop_command_incomplete and failed_while_stopping(status)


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

    @property
    def follows_crash(self) -> bool:
        """True if the last poll found the services down after a failure, so that another may end the stop."""
        known = self._known
        is_over = all(is_service(name) and status.is_down for name, status in known.items())
        return is_over and not self.is_forced and any(map(failed_while_stopping, known.values()))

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
            name for name, status in poll.busy.items() if hangs_after_crash(poll.now_ns, status)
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


def _failed(unit: str, detail: str) -> StopStep:
    return StopStep(True, Cause(Reason.STOP_FAILED, unit, detail))
