"""Decides what becomes of a unit that is still stopping at its deadline (P6.4).

The deadline assumes that another host is about to start. In an outage of the whole network none is, and a
kill would lose what the unit is saving. So the unit is frozen, which stops it as well as a kill does. What
must stay true: a frozen unit runs again only if no other host has started, and none can before the next
deadline.

1. At the deadline the controller freezes the units, or kills those that freezing may not stop.
2. A leader that has started nothing passes the leadership back to this host
   (`raftctl.cluster.leadership.handback`). This step is not needed for safety.
3. The controller thaws the units under this host's lease, if its open record is known to be the latest. A
   successor commits a record before it starts (P6.1), so none has started. The next one waits for the
   takeover delay after this lease (P6.3). The stop continues in order, and a lost lease leads back to 1.
4. In every other case the units are killed, which is always safe.

A follower must not thaw: it cannot know that its notices reach the leader. An operator's emergency start on
this host takes the place of the lease in step 3.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping

from raftctl.failover.model import ClusterView, Now, Role
from raftctl.failover.units.status import Activity, CleanupState, Statuses, UnitStatus
from raftctl.util.quantities import SECOND

# A frozen unit keeps its locks on other hosts. A switch reboots in less time than this.
FROZEN_LIMIT_NS = 300 * SECOND
# How long a leader gets to pass the leadership back. Meanwhile it waits, so this adds to the outage.
HANDBACK_NS = 3 * SECOND
# A thawed unit that uses less than `_BUSY_CPU_NS` in this time, and waits for no disk, is not saving.
IDLE_LIMIT_NS = 10 * SECOND
_BUSY_CPU_NS = IDLE_LIMIT_NS // 50
# The time that a cleanup gets to notice that a frozen unit was killed.
_CLEANUP_MARGIN_NS = 2 * SECOND
# The kernel does the work of any other type of unit, such as a mount.
_FREEZABLE = (".service", ".target", ".socket", ".timer", ".path")


class FreezeAction(enum.Enum):
    KEEP = "keep"
    THAW = "thaw"
    KILL = "kill"


class Freeze:
    """The time for which the units have been frozen, from `now_ns` until they are thawed or killed."""

    def __init__(self, now_ns: int) -> None:
        self.since_ns = now_ns
        self._handback_ends_ns: int | None = None

    @property
    def has_leader(self) -> bool:
        """True if this host follows a leader or is one, so that the units will soon be thawed or killed."""
        return self._handback_ends_ns is not None

    @property
    def due_ns(self) -> int:
        """When the action becomes KILL, unless something changes."""
        ends_ns = self.since_ns + FROZEN_LIMIT_NS
        return min(ends_ns, self._handback_ends_ns or ends_ns)

    def judge(self, now: Now, view: ClusterView, record: int) -> FreezeAction:
        """Decide what to do with the units that are frozen under the open `record`."""
        if now.lease_ns and view.held_record == record:
            return FreezeAction.THAW
        if now.lease_ns or view.role is Role.STANDBY:
            self._handback_ends_ns = self._handback_ends_ns or now.ns + HANDBACK_NS
        else:
            self._handback_ends_ns = None
        return FreezeAction.KILL if now.ns >= self.due_ns else FreezeAction.KEEP


def find_obstacle(group: Statuses) -> str:
    """Return why freezing the processes of `group` may not stop all that it does, or ""."""
    for name, status in group.items():
        if status.has_orphans and status.kill_mode != "process":
            return f"{name} has left processes behind"  # under the lease, that could fail the stop
        if status.is_down:
            continue
        if not name.endswith(_FREEZABLE):
            return f"{name} is not a service"
        if name.endswith(".service") and status.active is Activity.DEACTIVATING and not status.cgroup:
            return f"{name} has no control group"
        # These commands may be what stops a container, or releases a disk.
        is_tidy = status.only_tidies and (status.main_pid or status.phase == "stop-post")
        if status.cleanup is not CleanupState.NONE and not is_tidy:
            return f"{name} has an ExecStopPost= command"
        if status.remains_after_exit and status.has_stop_command and not status.main_pid:
            return f"only ExecStop= stops {name}"
    return ""


def is_cleanup_late(now_ns: int, statuses: Statuses) -> bool:
    """Return True if an ExecStopPost= command may be about to time out, which would block every takeover.

    It may be waiting for a frozen unit, whose port still accepts connections.
    """
    return any(
        each.phase == "stop-post" and now_ns >= each.stop_began_ns + each.stop_timeout_ns - _CLEANUP_MARGIN_NS
        for each in statuses.values()
    )


def find_timed_out(frozen: Collection[str], statuses: Statuses, *, is_thawed: bool) -> list[str]:
    """Return those of the once `frozen` units that systemd has killed. Its timeout runs during a freeze."""
    return [name for name, each in statuses.items() if name in frozen and _has_timed_out(each, is_thawed)]


def _has_timed_out(status: UnitStatus, is_thawed: bool) -> bool:
    # Result= keeps the first failure, which may be that of ExecStop=.
    is_late = 0 < status.stop_timeout_ns <= status.main_exited_ns - status.stop_began_ns
    has_failed = status.result == "timeout" or (status.result != "success" and is_late)
    # A timeout of ExecStop= only leads to SIGTERM, on which a thawed unit may quit.
    has_quit = is_thawed and status.has_main_quit
    return status.phase.endswith("sigkill") or (status.is_down and has_failed and not has_quit)


class IdleWatch:
    """Tells a thawed group that is saving from one that ignores SIGTERM, for which nothing should wait."""

    def __init__(self) -> None:
        self.is_idle = False
        self._since_ns = 0
        self._cpu_ns: Mapping[str, int] | None = None

    def observe(self, now_ns: int, cpu_ns: Mapping[str, int], *, awaits_disk: bool) -> None:
        """`cpu_ns` has the CPU time of each member that has processes."""
        before = self._cpu_ns
        if (
            awaits_disk
            or before is None
            or before.keys() != cpu_ns.keys()
            or sum(cpu_ns.values()) - sum(before.values()) >= _BUSY_CPU_NS
        ):
            self._since_ns = now_ns
            self._cpu_ns = cpu_ns
        self.is_idle = now_ns - self._since_ns >= IDLE_LIMIT_NS
