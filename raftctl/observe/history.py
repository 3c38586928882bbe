"""Records a node's history: changes of leader, lease and membership, with their causes.

A worker thread writes the file, so neither the event loop nor a client waits for the disk. If its queue is
full, entries are dropped, and the next entry records how many.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Sequence
from typing import Callable, NamedTuple

from raftctl.cluster.leader_changes import Downtime, Election, LeaderChange
from raftctl.cluster.visible_state import NodeStatus
from raftctl.failover.causes import Cause, Reason, describe, summarize
from raftctl.failover.model import Emergency, Report, State
from raftctl.failover.notify.history_entry import (
    ANNOUNCED_EVENTS,
    BY_SUPERVISOR,
    PROGRAM_EVENTS,
    HistoryEntry,
    HistoryEvent,
)
from raftctl.observe.leaderships import Leaderships, Tenure
from raftctl.observe.summary import describe_downtime
from raftctl.raft.configuration import Configuration
from raftctl.raft.inputs import FOLLOWER, LEADER, Decision, View
from raftctl.raft.messages import ORIGIN
from raftctl.storage.history_file import append_entries, read, read_as_written
from raftctl.util import clock
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason
from raftctl.util.logs import Worker

QUEUE_LIMIT = 256
# How many entries stay in memory: enough for several minutes of flapping.
RECENT_LIMIT = 128
# In characters. Both the cause and the operator's name may come from a client.
CAUSE_LIMIT = 1024
BY_LIMIT = 256
# How many past leaders are remembered, for events that are reported late.
_KNOWN_LEADERS_LIMIT = 8
# More entries than the file can hold.
_ALL = 10_000
_EMERGENCY_EVENTS = (HistoryEvent.EMERGENCY_STARTED, HistoryEvent.EMERGENCY_ENDED)
# A failover records one entry per VIP, which would push the earlier failovers out of `History.recent`.
_NOT_IN_MEMORY = (*PROGRAM_EVENTS, HistoryEvent.VIP_ADDED, HistoryEvent.VIP_REMOVED)

_log = logging.getLogger(__name__)


class _KnownLeader(NamedTuple):
    since_s: float  # Unix time
    term: int
    address: str | None
    is_self: bool = False


def _summarize(change: LeaderChange) -> str:
    return summarize(change.cause, abbreviate(change.former))


class History:
    """Call `observe` from the event loop, and `record` from any thread. Neither blocks."""

    def __init__(
        self,
        path: str,
        describe_silent: Callable[[], str],
        term: int = 0,
        last_index: int = 0,
        explain: Callable[[LeaderChange], str] = _summarize,
        name: Callable[[str], str] = abbreviate,
    ) -> None:
        """`term` and `last_index` come from the disk; the previous process recorded the events until then.

        `describe_silent` lists the unresponsive voters, `explain` describes a leader change, and
        `name(address)` returns a host's name.
        """
        self._path = path
        self._describe_silent = describe_silent
        self._explain = explain
        self._name = name
        self._worker = worker = Worker("history", QUEUE_LIMIT)
        # `flush` waits until all earlier entries are written.
        self.start = worker.start
        self.flush = worker.flush
        self.stop = worker.stop
        self._lock = threading.Lock()
        self._dropped = 0
        self._failed = False
        self._leaders: tuple[_KnownLeader, ...] = (_KnownLeader(0.0, term, None),)  # replaced atomically
        self._is_leader = self._removed = False
        self._configuration: Configuration | None = None
        self._pause_index = last_index
        self._elected_term = 0  # of the latest election that this process has seen
        self._outage: Downtime | None = None  # the latest one that this process has seen
        self._inherited_term = term  # the file already has the elections up to this term
        self._before_join: set[tuple[HistoryEvent, int, str]] = set()  # event, term and time
        self._emergency: Emergency | None = None  # None until the first report
        self._leaderships: Leaderships | None = None
        # The newest entries, including those of the previous process but no `PROGRAM_EVENTS` and no new
        # VIP entries. Any thread may read them without disk access.
        self.recent: tuple[HistoryEntry, ...] = ()

    def observe(self, status: NodeStatus, is_leader: bool, decisions: Sequence[Decision]) -> None:
        """Record what has changed since the last call.

        `is_leader` is True if the node's state is LEADER. `decisions` only add detail to an entry's text.
        """
        view = status.view
        self._observe_elections(status)
        self._observe_leader(status, is_leader, decisions[-1].cause if decisions else "")
        was_removed = self._removed
        self._removed = view.removed != ORIGIN
        if self._removed and not was_removed:
            self.record(HistoryEvent.REMOVED, Cause(Reason.REMOVED))
        old = self._configuration
        new = view.configuration
        self._configuration = new
        if old and old is not new and (changes := _describe_changes(old, new, self._name)):
            # The entry has no time. One that arrives already committed was appended in this node's absence.
            is_late = view.leader is not None and status.is_configuration_committed
            self.record(HistoryEvent.MEMBERS, ", ".join(changes), time_unknown=is_late)
        self._observe_pause(status)

    def _observe_elections(self, status: NodeStatus) -> None:
        for election in status.elections:
            if election.change.term > self._elected_term:
                self._elected_term = election.change.term
                self._record_election(election, status.view.released_term)
            outage = election.outage
            if outage and outage != self._outage and election.change.term == self._elected_term:
                self._outage = outage
                self._record_outage(election, outage)

    def _record_election(self, election: Election, released_here: int) -> None:
        change = election.change
        # A leader that has restarted does not remember that it stepped down.
        released = max(election.released_term, released_here if released_here < change.term else 0)
        self._enqueue(
            HistoryEntry(
                time=clock.wall_text(election.at_ms / 1000),
                event=HistoryEvent.ELECTED,
                term=change.term,
                leader=election.leader,
                cause=self._explain(change),
                code=change.cause.reason,
                released_term=released,
                cause_time=clock.wall_text(change.at_ms / 1000) if change.at_ms else None,
            )
        )

    def _record_outage(self, election: Election, outage: Downtime) -> None:
        since = clock.wall_text(outage.since_ms / 1000)
        elected = clock.wall_text(election.at_ms / 1000)
        self._enqueue(
            HistoryEntry(
                clock.wall_text((outage.since_ms + outage.duration_ms) / 1000),
                HistoryEvent.OUTAGE_ENDED,
                election.change.term,
                election.leader,
                describe_downtime(since, outage.duration_ms, elected, election.change.cause.reason),
                outage_ms=outage.duration_ms,
            )
        )

    def _observe_leader(self, status: NodeStatus, is_leader: bool, detail: str) -> None:
        view = status.view
        leader = status.leader_address
        former = self._leaders[-1]
        has_changed = (former.term, former.address) != (view.term, leader)
        if has_changed:
            current = _KnownLeader(time.time(), view.term, leader, view.role == LEADER)
            self._leaders = (*self._leaders[1 - _KNOWN_LEADERS_LIMIT :], current)
        was_leader = self._is_leader
        self._is_leader = is_leader
        if was_leader and not is_leader:
            self.record(
                HistoryEvent.LOST, self._why_lost(status, former, detail), released_term=view.released_term
            )
        elif former.address and not leader:
            cause = _why_leaderless(view, former, detail)
            text = self._explain(LeaderChange(former.term, former.address, cause))
            self.record(
                HistoryEvent.LEADERLESS, ": ".join(filter(None, (text, cause.detail))), code=cause.reason
            )
        if leader and has_changed and view.role != LEADER:
            text = "in contact with the leader"
            if not status.elections:
                text += "; the time and cause of its election are unknown"
            self.record(HistoryEvent.FOLLOWING, text, released_term=view.released_term)
        if is_leader and not was_leader:
            self.record(HistoryEvent.LEADING, "acknowledged by a majority")

    def _why_lost(self, status: NodeStatus, former: _KnownLeader, detail: str) -> Cause:
        if status.stopping:
            return Cause(Reason.SHUTDOWN)
        if status.view.released_term == former.term or clock.now().within(status.view.holds_until):
            return Cause(Reason.DEMOTED, detail=detail)
        return Cause(Reason.LEASE_EXPIRED, detail=self._describe_silent())

    def _observe_pause(self, status: NodeStatus) -> None:
        pause = status.pause
        if pause.index <= self._pause_index:
            return
        self._pause_index = pause.index
        # `at` is in whole seconds. The end of that second keeps this entry after that of the request.
        at_s = min(pause.at + 0.999, time.time())
        if pause.is_on:
            host = self._name(status.runs_at)
            text = f"resources stay on {host}" if host else "no resources are running"
            self.record(HistoryEvent.PAUSED, text, pause.by, at_s)
        else:
            self.record(HistoryEvent.RESUMED, "failover is enabled again", pause.by, at_s)

    def observe_emergency(self, report: Report) -> None:
        """Record the start or the end of an emergency (P6.14). Call from one thread, with each report."""
        before = self._emergency
        emergency = self._emergency = report.emergency if report.emergency.is_declared else Emergency()
        if emergency == before:
            return
        if emergency.resources:
            names = ", ".join(emergency.names)
            self.record(HistoryEvent.EMERGENCY_STARTED, names, BY_SUPERVISOR, emergency.started_at)
        elif before is None:
            # `_is_redundant` drops this unless the previous process left an emergency open.
            text = "it ended while the daemon was down"
            self.record(HistoryEvent.EMERGENCY_ENDED, text, BY_SUPERVISOR, time_unknown=True)
        else:
            outcome = "adopted" if report.state is State.RUNNING else "stopped"
            self.record(HistoryEvent.EMERGENCY_ENDED, f"{outcome} {', '.join(before.names)}", BY_SUPERVISOR)

    def record(
        self,
        event: HistoryEvent,
        cause: Cause | str,
        by: str | None = None,
        at_s: float | None = None,
        *,
        code: Reason | None = None,
        released_term: int = 0,
        time_unknown: bool = False,
    ) -> None:
        """Record an event that happened now, or at the Unix time `at_s`.

        A `Cause` supplies both the code and the text of the entry.
        """
        if isinstance(cause, Cause):
            code = cause.reason
            cause = describe(cause, with_output=True)
        leaders = self._leaders
        now_s = time.time()
        # A leader with a time in the future was seen before this host's clock was set back.
        leader = (
            leaders[-1]
            if at_s is None
            else next((known for known in reversed(leaders) if not at_s < known.since_s <= now_s), leaders[0])
        )
        self._enqueue(
            HistoryEntry(
                time=clock.wall_text(now_s if at_s is None else at_s),
                event=event,
                term=leader.term,
                leader=leader.address,
                cause=cause[:CAUSE_LIMIT],
                code=code,
                by=by and by[:BY_LIMIT],
                released_term=released_term,
                time_unknown=time_unknown,
            )
        )

    def _enqueue(self, entry: HistoryEntry) -> None:
        with self._lock:
            entry = entry._replace(dropped=self._dropped)
            self._dropped = 0 if self._worker.put(lambda: self._write(entry)) else self._dropped + 1

    def _write(self, entry: HistoryEntry) -> None:
        if not self.recent:
            self._read_recent()
        if self._is_redundant(entry):
            return
        if self._leaderships:
            self._leaderships.add(entry)
        if entry.event not in _NOT_IN_MEMORY:
            self.recent = (*self.recent[1 - RECENT_LIMIT :], entry)
        try:
            append_entries(self._path, [entry])
        except OSError as error:
            if not self._failed:
                _log.warning(
                    "cannot write %s (%s); history entries are being lost", self._path, reason(error)
                )
            self._failed = True
        else:
            self._failed = False

    def _is_redundant(self, entry: HistoryEntry) -> bool:
        """Return True if the entries of the previous process already say what `entry` does."""
        if entry.event in ANNOUNCED_EVENTS:
            is_known = (entry.event, entry.term, entry.time) in self._before_join
            return is_known or entry.term <= self._inherited_term
        if entry.event not in _EMERGENCY_EVENTS:
            return False
        last = next((each for each in reversed(self.recent) if each.event in _EMERGENCY_EVENTS), None)
        open_since = last.time if last and last.event is HistoryEvent.EMERGENCY_STARTED else None
        if entry.event is HistoryEvent.EMERGENCY_STARTED:
            return entry.time == open_since
        return entry.time_unknown and open_since is None

    def _read_recent(self) -> None:
        with contextlib.suppress(OSError):  # the next append fails too, and logs it
            self.recent = tuple(read_as_written(self._path, RECENT_LIMIT, programs=False))
        # The previous process may have voted in a term without seeing its leader.
        seen_term = next((entry.term for entry in reversed(self.recent) if entry.leader), 0)
        if seen_term <= self._inherited_term:
            self._inherited_term = seen_term
            return
        # A join has discarded the data. The terms in the file may be those of this cluster or of another,
        # so only the time, which is the same in every announcement, identifies an event.
        with contextlib.suppress(OSError):
            self._before_join = {
                (entry.event, entry.term, entry.time)
                for entry in read_as_written(self._path, _ALL)
                if entry.event in ANNOUNCED_EVENTS
            }

    def track_leaderships(self) -> None:
        """Maintain `leaderships` from now on. This costs memory, and reads the whole file once."""
        self._worker.put_always(self._read_leaderships)

    def _read_leaderships(self) -> None:
        leaderships = Leaderships()
        try:
            for entry in read_as_written(self._path, _ALL):
                leaderships.add(entry)
        except OSError as error:
            _log.warning(
                "cannot read %s (%s); the overview page omits earlier leaders", self._path, reason(error)
            )
        self._leaderships = leaderships

    @property
    def leaderships(self) -> tuple[Tenure, ...]:
        """The latest leaderships, oldest first. Any thread; no disk access."""
        return self._leaderships.tenures if self._leaderships else ()

    def read(self, count: int, *, programs: bool = True) -> list[HistoryEntry]:
        """Like `history_file.read`, but raises `RaftctlError`. Any thread; may block."""
        try:
            return read(self._path, count, programs=programs)
        except OSError as error:
            raise RaftctlError(f"{self._path}: {reason(error)}") from error


def entries_within(entries: Sequence[HistoryEntry], now_s: float, span_s: float) -> list[HistoryEntry]:
    """Return the entries of the `span_s` seconds before the Unix time `now_s`.

    Entries from the future are omitted: they were written before this host's clock was set back.
    """
    since = clock.wall_text(now_s - span_s)
    now = clock.wall_text(now_s)
    return [entry for entry in entries if since <= entry.time <= now]


def was_lost(old_term: int, new_term: int, released_term: int | None) -> bool:
    """Return True if the leader of `old_term` was replaced without stepping down gracefully.

    `released_term` comes from the `View` in which the leader of `new_term` was first seen.
    """
    return released_term is None or not old_term <= released_term < new_term


def _why_leaderless(view: View, former: _KnownLeader, detail: str) -> Cause:
    if view.released_term == former.term:
        return Cause(Reason.UNKNOWN)
    if view.term > former.term:
        return Cause(Reason.ELECTION)
    if former.is_self:
        return Cause(Reason.QUORUM_LOST, detail=detail)
    # A follower forgets its leader when the term is released, and becomes a pre-candidate on a timeout.
    return Cause(Reason.UNKNOWN) if view.role == FOLLOWER else Cause(Reason.UNREACHABLE, detail=detail)


def _describe_changes(before: Configuration, after: Configuration, name: Callable[[str], str]) -> list[str]:
    was_voter = {member.instance: member.voter for member in before.members}
    # A host with an empty disk is a new member, even at the address of the one that it replaces.
    removed = [
        f"{name(member.address)} was removed" for member in before.members if not after.find(member.instance)
    ]
    return removed + [
        f"{name(member.address)} is now {'a voter' if member.voter else 'a learner'}"
        for member in after.members
        if was_voter.get(member.instance) != member.voter
    ]
