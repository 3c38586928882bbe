"""Derives the timeline of leaders from the history, for the overview page."""

from __future__ import annotations

from typing import NamedTuple, Optional

from raftctl.failover.notify.history_entry import LEADERSHIP_EVENTS, HistoryEntry, HistoryEvent

LEADERSHIPS_LIMIT = 200
WHILE_DOWN = "while this node was down; time and cause unknown"
UNKNOWN = "time and cause unknown"


class Tenure(NamedTuple):
    """A period in which the node at the address `leader` led. `ended_s` is None while it lasts.

    Times are Unix times. This node was down from `seen_until_s` to `ended_s`, so that part is uncertain.
    """

    leader: str
    term: int
    started_s: float
    cause: str
    seen_until_s: float
    ended_s: Optional[float] = None


def read_time(text: str) -> float | None:
    """Return the Unix time that `clock.wall_text` formatted, or None for any other text."""
    # Imported late: it adds 7 ms to startup, and most nodes serve no pages.
    import datetime

    try:
        return datetime.datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()
    except ValueError:
        return None


class Leaderships:
    """One thread calls `add` with the entries as written. Any thread may read `tenures`."""

    def __init__(self) -> None:
        self.tenures: tuple[Tenure, ...] = ()  # oldest first; replaced atomically
        self._cause = ""  # why the last tenure ended

    def add(self, entry: HistoryEntry) -> None:
        at_s = read_time(entry.time)
        if at_s is None:
            return
        last = self.tenures[-1] if self.tenures else None
        if entry.event is HistoryEvent.STARTED:
            # It is not known yet when the previous process exited. An EXITED entry may supply that later.
            self._end(at_s, is_seen=False)
            self._cause = self._cause or (WHILE_DOWN if last else "")
        elif entry.event is HistoryEvent.EXITED:
            if last and last.seen_until_s < at_s and (last.ended_s is None or at_s <= last.ended_s):
                self._replace_last(last._replace(seen_until_s=at_s))
        elif entry.event in LEADERSHIP_EVENTS:
            self._change(entry, last, at_s)
        elif entry.leader:
            self._confirm(entry.leader, entry.term, last, at_s)

    def _change(self, entry: HistoryEntry, last: Tenure | None, at_s: float) -> None:
        if not entry.leader:
            self._end(at_s, is_seen=True)
        elif last and (last.leader, last.term) == (entry.leader, entry.term):
            # A term has one leader (P1.1), so it led throughout, even while this node did not see it.
            self._replace_last(last._replace(seen_until_s=at_s, ended_s=None))
            if entry.event in (HistoryEvent.ELECTED, HistoryEvent.FOLLOWING, HistoryEvent.LEADING):
                self._cause = ""
        else:
            cause = UNKNOWN if entry.event is HistoryEvent.FOLLOWING else entry.cause
            self._start(entry.leader, entry.term, at_s, cause)
        if entry.event is HistoryEvent.ELECTED and entry.leader and entry.code:
            # What the leader announced takes precedence over what this node observed.
            self._replace_last(self.tenures[-1]._replace(started_s=at_s, cause=entry.cause))
        if entry.event in (HistoryEvent.LOST, HistoryEvent.LEADERLESS):
            self._cause = self._cause or entry.cause

    def _confirm(self, leader: str, term: int, last: Tenure | None, at_s: float) -> None:
        """Use an unrelated entry as evidence that `leader` led at `at_s`.

        Such an entry may be written after a change of leader, so it never brings a former leader back. Its
        text may contain script output, which must not reach the public page.
        """
        if last is None or term > last.term:
            self._start(leader, term, at_s, "")  # the ELECTED entry was dropped or rotated out
        elif (last.leader, last.term, last.ended_s) == (leader, term, None):
            self._replace_last(last._replace(seen_until_s=max(at_s, last.seen_until_s)))

    def _start(self, leader: str, term: int, at_s: float, cause: str) -> None:
        self._end(at_s, is_seen=True)
        last = self.tenures[-1] if self.tenures else None
        if last and last.ended_s and at_s < last.ended_s:  # an election that this node missed
            self._replace_last(last._replace(ended_s=at_s, seen_until_s=min(at_s, last.seen_until_s)))
        started = Tenure(leader, term, at_s, self._cause or cause, at_s)
        self.tenures = (*self.tenures[1 - LEADERSHIPS_LIMIT :], started)
        self._cause = ""

    def _end(self, at_s: float, *, is_seen: bool) -> None:
        last = self.tenures[-1] if self.tenures else None
        if last and last.ended_s is None:
            seen_until_s = at_s if is_seen else last.seen_until_s
            self._replace_last(last._replace(ended_s=at_s, seen_until_s=seen_until_s))

    def _replace_last(self, tenure: Tenure) -> None:
        self.tenures = (*self.tenures[:-1], tenure)
