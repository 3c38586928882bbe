"""Derives notification events from changes of state, leader, members, quorum and health; queues them (P5.1).

`Changes` compares a node's facts with the previous ones, across restarts of the node. A full `EventQueue`
drops the oldest event that a newer one about the same subject supersedes. The `leader`, `follower`, `start`
and `stop` hooks are not queued here: the resource controller runs them.
"""

from __future__ import annotations

import collections
import itertools
from typing import NamedTuple, Optional

from raftctl.failover.causes import Reason, describe
from raftctl.failover.model import Report
from raftctl.failover.notify.event_names import (
    CANDIDATE,
    HEALTHY,
    JOIN,
    LEADER_CHANGE,
    LEAVE,
    QUORUM_LOST,
    QUORUM_REGAINED,
    STATE,
    UNHEALTHY,
)
from raftctl.util import node_states

SECOND_QUEUE = (
    CANDIDATE,
    STATE,
    LEADER_CHANGE,
    JOIN,
    LEAVE,
    QUORUM_LOST,
    QUORUM_REGAINED,
    UNHEALTHY,
    HEALTHY,
)

EVENTS_LIMIT = 32


class Facts(NamedTuple):
    """The node's state as passed to a hook (raftctl-hooks(7)). `state` and `previous` are public states."""

    state: str = node_states.UNINITIALIZED
    previous: str = node_states.UNINITIALIZED
    term: int = 0
    leader: str | None = None
    reason: str = ""
    members: tuple[str, ...] = ()
    member: str | None = None
    """The address of the member that an event `join` or `leave` is about."""

    def without_leader(self, reason: str) -> Facts:
        """Return the facts after the end of this leadership, which `reason` explains."""
        return self._replace(state=node_states.CANDIDATE, previous=self.state, leader=None, reason=reason)


class HookInput(NamedTuple):
    """The JSON document on a hook's standard input. Each field is also a RAFTCTL_* environment variable."""

    event: str
    state: str
    previous_state: str
    term: int
    leader: Optional[str]
    address: str
    config: Optional[str]
    members: tuple[str, ...]
    member: Optional[str]
    reason: str


class FenceTarget(NamedTuple):
    """The host that the leader of `term` must fence: its open takeover `record` (0: none) and its address."""

    term: int = 0
    record: int = 0
    member: str = ""
    name: str = ""  # of that member, for the history


class HookEvent(NamedTuple):
    """An event and the node's state at that time."""

    event: str
    facts: Facts


class Changes:
    """Derives events from the changes at the node `own` (an address); each method returns the new events."""

    def __init__(self, own: str) -> None:
        self._own = own
        self._facts = Facts()
        self._members: tuple[str, ...] | None = None
        self._has_quorum: bool | None = None
        self._is_healthy = True

    def observe_state(self, facts: Facts) -> list[HookEvent]:
        """Compare state, term and leader. `facts.members` count only before the first `observe_members`."""
        before = self._facts
        is_new = facts.state != before.state
        members = facts.members if self._members is None else self._members
        self._facts = facts._replace(previous=before.state if is_new else before.previous, members=members)
        found = []
        if is_new and facts.state == node_states.CANDIDATE:
            found.append(CANDIDATE)
        if is_new:
            found.append(STATE)
        if facts.leader != before.leader or (facts.leader and facts.term != before.term):
            found.append(LEADER_CHANGE)
        return [HookEvent(event, self._facts) for event in found]

    def observe_members(self, members: tuple[str, ...]) -> list[HookEvent]:
        """Compare the members (addresses) of the configuration, () if the node is in no cluster."""
        before = self._members
        self._members = members
        self._facts = self._facts._replace(members=members)
        if before is None:
            return []
        came = [member for member in members if member not in before]
        left = [member for member in before if member not in members]
        # A node that joins or leaves itself does not know what the others did meanwhile.
        if self._own in came or self._own in left:
            came, left = ([self._own] if self._own in found else [] for found in (came, left))
        elif self._own not in members:
            return []
        return [self._of_member(LEAVE, member, "is no longer a member") for member in left] + [
            self._of_member(JOIN, member, "is a member now") for member in came
        ]

    def _of_member(self, event: str, member: str, what: str) -> HookEvent:
        return HookEvent(event, self._facts._replace(member=member, reason=f"{member} {what}"))

    def observe_quorum(self, has_quorum: bool | None, reason: str) -> list[HookEvent]:
        """Return the events for a change of quorum. None means unknown, and causes no event.

        Neither does the first quorum after startup.
        """
        if has_quorum is None:
            return []
        before = self._has_quorum
        self._has_quorum = has_quorum
        if has_quorum == before or (has_quorum and before is None):
            return []
        event = QUORUM_REGAINED if has_quorum else QUORUM_LOST
        return [HookEvent(event, self._facts._replace(reason=reason))]

    def observe_health(self, report: Report) -> list[HookEvent]:
        """Compare whether this host has a health problem, a failed stop or an unexpired resource failure."""
        causes = [
            cause
            for cause in (
                report.stop_error,
                *report.problems,
                *(failure.cause for failure in reversed(report.failures)),
            )
            if cause and cause.reason is not Reason.CHECK_PENDING
        ]
        before = self._is_healthy
        self._is_healthy = not causes
        if self._is_healthy == before:
            return []
        event, reason = (UNHEALTHY, describe(causes[0])) if causes else (HEALTHY, "no problems remain")
        return [HookEvent(event, self._facts._replace(reason=reason))]


# Event → its subject, if several events share one; each member is a subject of its own.
_SUBJECTS = {
    QUORUM_LOST: "quorum",
    QUORUM_REGAINED: "quorum",
    JOIN: "member",
    LEAVE: "member",
    UNHEALTHY: "health",
    HEALTHY: "health",
}


def _subject(happened: HookEvent) -> tuple[str, str | None]:
    return _SUBJECTS.get(happened.event, happened.event), happened.facts.member


class EventQueue:
    """At most `EVENTS_LIMIT` events, the oldest first."""

    def __init__(self) -> None:
        self._waiting: collections.deque[HookEvent] = collections.deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, happened: HookEvent) -> HookEvent | None:
        """Append `happened`; return the event that was dropped to make room, if any."""
        self._waiting.append(happened)
        if len(self._waiting) <= EVENTS_LIMIT:
            return None
        oldest = next(
            (
                position
                for position, waiting in enumerate(self._waiting)
                if self.is_superseded(waiting, position + 1)
            ),
            0,
        )
        dropped = self._waiting[oldest]
        del self._waiting[oldest]
        return dropped

    def is_superseded(self, happened: HookEvent, start: int = 0) -> bool:
        """Does an event about the same subject wait at the position `start` or behind it?"""
        subject = _subject(happened)
        return any(_subject(waiting) == subject for waiting in itertools.islice(self._waiting, start, None))

    def take(self) -> HookEvent | None:
        """Remove and return the oldest event, None if the queue is empty."""
        return self._waiting.popleft() if self._waiting else None
