"""One entry of a node's history, as it is stored in the file and sent to clients."""

from __future__ import annotations

import enum
from typing import NamedTuple, Optional

from raftctl.failover.causes import Reason


class HistoryEvent(enum.Enum):
    """What happened. The values appear in the output of `raftctl history`."""

    # Leadership.
    ELECTED = "elected"  # the time and cause come from the elected node, so they are the same on every host
    FOLLOWING = "following"  # this node made contact with the leader
    LEADING = "leading"  # this node became LEADER
    LOST = "lost"  # this node is no longer LEADER
    LEADERLESS = "leaderless"  # this node no longer knows of a leader
    # The cluster.
    OUTAGE_ENDED = "outage-ended"  # the resources are running again; measured by the leader
    MEMBERS = "members"
    REMOVED = "removed"
    PAUSED = "paused"
    RESUMED = "resumed"
    REQUESTED = "requested"  # an operator's command
    # The node process.
    STARTED = "started"
    STOPPING = "stopping"
    EXITED = "exited"  # usually written late, by the next process
    # Resources and scripts. The text of these entries may contain script output.
    CHECK = "check"
    HOOK_FAILED = "hook-failed"
    RESOURCE_FAILED = "resource-failed"
    STOP_FAILED = "stop-failed"
    WATCHDOG = "watchdog"  # the last boot ended with the device armed
    FENCED = "fenced"
    FENCE_FAILED = "fence-failed"
    VIP_ADDED = "vip-added"
    VIP_REMOVED = "vip-removed"
    VIP_PROBLEM = "vip-problem"
    LEAD_STARTED = "lead-started"
    LEAD_EXITED = "lead-exited"
    EMERGENCY_STARTED = "emergency-started"
    EMERGENCY_ENDED = "emergency-ended"


LEADERSHIP_EVENTS = (
    HistoryEvent.ELECTED,
    HistoryEvent.FOLLOWING,
    HistoryEvent.LEADING,
    HistoryEvent.LOST,
    HistoryEvent.LEADERLESS,
)
# Cron jobs may run `raftctl lead` every minute. These events must not push leader changes out of the history.
PROGRAM_EVENTS = (HistoryEvent.LEAD_STARTED, HistoryEvent.LEAD_EXITED)
# The leader repeats these to every node that connects.
ANNOUNCED_EVENTS = (HistoryEvent.ELECTED, HistoryEvent.OUTAGE_ENDED)
_BACKDATED_EVENTS = (*ANNOUNCED_EVENTS, HistoryEvent.PAUSED, HistoryEvent.RESUMED, HistoryEvent.EXITED)
# `HistoryEntry.by` of an event that the supervisor reported.
BY_SUPERVISOR = "supervisor"


class HistoryEntry(NamedTuple):
    """An event, with the term and the leader's address at its `time` (see `clock.wall_text`).

    `code` says why it happened; `cause` is for display only. ELECTED, LOST and LEADERLESS always have a code.
    """

    time: str
    event: HistoryEvent
    term: int = 0
    leader: Optional[str] = None
    cause: str = ""
    code: Optional[Reason] = None
    by: Optional[str] = None  # the operator, or `BY_SUPERVISOR`
    released_term: int = 0  # `View.released_term`; set for ELECTED, FOLLOWING and LOST
    dropped: int = 0  # how many entries were dropped just before this one
    time_unknown: bool = False  # it happened before `time`, which is when this node learned of it
    cause_time: Optional[str] = None  # for ELECTED, if known
    outage_ms: Optional[int] = None  # for OUTAGE_ENDED

    @property
    def is_backdated(self) -> bool:
        """Whether `time` comes from another process or host, and so may precede that of earlier entries."""
        return self.by == BY_SUPERVISOR or self.event in _BACKDATED_EVENTS
