"""Decides when the `alert` command runs, and composes its report (raftctl.json(5)). Pure.

`Alerts` compares what `status` shows with what the operator has been told, so there is no queue of events: a
change that has to wait is sent with the next report, unless it has been undone by then.

The leader reports new problems. While there is none, every host does. A host that has reported a problem also
reports that it has cleared, whoever leads by then, because no other host knows what it has sent.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple, Optional

from raftctl.failover.model import Role
from raftctl.util.errors import not_none
from raftctl.util.quantities import MILLISECOND, SECOND

# How long a problem must last, and how long a host must see no leader before it speaks for itself.
PROMPT_NS = 10 * SECOND
DELAYED_NS = 600 * SECOND
# A problem that returns sooner than this has not cleared.
CLEAR_NS = 5 * SECOND
# A report waits this long for related changes.
COMBINE_NS = 1500 * MILLISECOND
# After two reports in a row about one subject, further ones are this far apart.
FLAP_NS = 60 * SECOND
# The most problems that an observation holds, and the most cleared ones that a report lists.
PROBLEM_LIMIT = 20
# In characters, for the first line.
SUMMARY_LIMIT = 200
_POLL_NS = SECOND
_STANDBY_POLL_NS = 5 * SECOND


class Subject(NamedTuple):
    """The identity of a problem, whose text may change. `member` is an address, or "" for the cluster."""

    code: str
    member: str = ""


_MOVE = Subject("")


class ObservedProblem(NamedTuple):
    """A problem of `status`. It triggers an alert once it has lasted for `delay_ns`; never if None."""

    subject: Subject
    text: str
    hint: str = ""
    delay_ns: Optional[int] = PROMPT_NS


class AlertSeverity(enum.Enum):
    """The state of the cluster, as for `status --check`. The values appear in RAFTCTL_SEVERITY."""

    OK = "ok"
    WARNING = "warning"
    CRITICAL = "critical"


class StatusObservation(NamedTuple):
    """What an unprivileged `status` shows on the host `name` at `time`. All texts are single lines.

    `role` is STANDBY only while another host is promoted. `problems` has the most serious first. `silent`
    has the addresses of the members whose own problems are unknown. `running_term` is the current term if the
    resources run on this host, otherwise 0. `move` announces that they do; it is "" during a pause.
    """

    name: str = ""
    time: str = ""
    role: Role = Role.UNKNOWN
    severity: AlertSeverity = AlertSeverity.OK
    overview: tuple[str, ...] = ()
    problems: tuple[ObservedProblem, ...] = ()
    silent: tuple[str, ...] = ()
    running_term: int = 0
    move: str = ""


class AlertMessage(NamedTuple):
    """The input of the command. `summary` is the first line of `text`."""

    summary: str
    severity: AlertSeverity
    text: str


def compose(seen: StatusObservation, news: Sequence[str], cleared: Sequence[str] = ()) -> AlertMessage:
    """Return a report that begins with `news` and the `cleared` problems, followed by the current state."""
    cleared_lines = [f"cleared: {text}" for text in cleared[:PROBLEM_LIMIT]]
    summary = _summarize([*news, *cleared_lines])
    lines = [summary, "", *seen.overview]
    for problem in seen.problems:
        lines.append(f"problem: {problem.text}")
        if problem.hint:
            lines.append(f"    try: {problem.hint}")
    lines += [*cleared_lines, "", f"sent by raftctl on {seen.name} at {seen.time}", ""]
    return AlertMessage(summary, seen.severity, "\n".join(lines))


def _summarize(changes: Sequence[str]) -> str:
    count = len(changes)
    while count > 1 and len("; ".join(changes[:count])) > SUMMARY_LIMIT:
        count -= 1
    shown = "; ".join(changes[:count])
    return shown if count == len(changes) else f"{shown} (and {len(changes) - count} more)"


class _Told(enum.Enum):
    """What this host has told the operator about a problem."""

    NOTHING = enum.auto()
    LISTED = enum.auto()  # it was among the current problems in a report about something else
    RAISED = enum.auto()


class _Tracked(NamedTuple):
    text: str
    since_ns: int
    told: _Told = _Told.NOTHING
    gone_ns: int | None = None  # since when it is known to be absent


class _Sent(NamedTuple):
    """The last report about a subject, and whether it closely followed another."""

    at_ns: int
    is_flapping: bool


class Alerts:
    """What one host has observed and reported. Times are monotonic, in ns.

    Its size is bounded by the number of subjects: the problem codes times the members.
    """

    def __init__(self, running_term: int = 0) -> None:
        """`running_term` is a term in which the resources already run here, which is not news."""
        self._seen = StatusObservation()
        self._announced_term = running_term
        self._tracked: dict[Subject, _Tracked] = {}
        self._sent: dict[Subject, _Sent] = {}
        self._leaderless_ns: int | None = None  # since when
        self._due_ns: int | None = None  # since when a report is due

    @property
    def poll_ns(self) -> int:
        """The time until the next observation. A standby only keeps track of how long problems last."""
        has_told = any(each.told is not _Told.NOTHING for each in self._tracked.values())
        return _STANDBY_POLL_NS if self._seen.role is Role.STANDBY and not has_told else _POLL_NS

    def observe(self, seen: StatusObservation, now_ns: int) -> None:
        """Record the current state."""
        self._seen = seen
        if seen.role is not Role.UNKNOWN:
            self._leaderless_ns = None
        elif self._leaderless_ns is None:
            self._leaderless_ns = now_ns
        if seen.running_term and not seen.move:
            self._announced_term = seen.running_term
        self._sent = {
            subject: sent for subject, sent in self._sent.items() if now_ns - sent.at_ns < 2 * FLAP_NS
        }
        current = self._current
        for subject, problem in current.items():
            tracked = self._tracked.get(subject, _Tracked(problem.text, now_ns))
            # Keep the wording that the operator has seen.
            text = tracked.text if tracked.told is _Told.RAISED else problem.text
            self._tracked[subject] = tracked._replace(text=text, gone_ns=None)
        for subject in [subject for subject in self._tracked if subject not in current]:
            self._observe_absence(subject, now_ns)

    def _observe_absence(self, subject: Subject, now_ns: int) -> None:
        tracked = self._tracked[subject]
        is_hidden = subject.member in self._seen.silent if subject.member else self._seen.role is Role.UNKNOWN
        if is_hidden and tracked.told is not _Told.NOTHING:
            self._tracked[subject] = tracked._replace(gone_ns=None)
        elif tracked.gone_ns is None:
            self._tracked[subject] = tracked._replace(gone_ns=now_ns)
        elif tracked.told is _Told.NOTHING and now_ns - tracked.gone_ns >= CLEAR_NS:
            del self._tracked[subject]

    def take(self, now_ns: int) -> AlertMessage | None:
        """Return the report to send now, if any; it then counts as sent. Call this after `observe`."""
        seen = self._seen
        moves = [_MOVE] if seen.running_term not in (0, self._announced_term) else []
        raised = self._lasting(now_ns)
        gone = {subject: each.gone_ns for subject, each in self._tracked.items() if each.gone_ns is not None}
        cleared = [subject for subject in gone if self._tracked[subject].told is not _Told.NOTHING]
        settled = [subject for subject in cleared if now_ns - gone[subject] >= CLEAR_NS]
        if all(self._is_held(subject, now_ns) for subject in (*moves, *raised, *settled)):
            self._due_ns = None
            return None
        if self._due_ns is None:
            self._due_ns = now_ns
        if now_ns - self._due_ns < COMBINE_NS:
            return None
        # A report describes the whole state, so it includes the changes that are not due yet.
        message = compose(
            seen,
            [*(seen.move for _ in moves), *(self._current[subject].text for subject in raised)],
            [self._tracked[subject].text for subject in cleared],
        )
        for subject in (*moves, *raised, *cleared):
            self._sent[subject] = _Sent(now_ns, is_flapping=subject in self._sent)
        self._mark_told(raised, cleared)
        return message

    def _mark_told(self, raised: Sequence[Subject], cleared: Sequence[Subject]) -> None:
        self._due_ns = None
        self._announced_term = self._seen.running_term or self._announced_term
        for subject in cleared:
            del self._tracked[subject]
        for subject in self._current:
            tracked = self._tracked[subject]
            if tracked.told is not _Told.RAISED:
                self._tracked[subject] = tracked._replace(
                    told=_Told.RAISED if subject in raised else _Told.LISTED
                )

    @property
    def _current(self) -> dict[Subject, ObservedProblem]:
        """The first problem of each subject that can trigger an alert, in order."""
        current: dict[Subject, ObservedProblem] = {}
        for problem in self._seen.problems:
            if problem.delay_ns is not None:
                current.setdefault(problem.subject, problem)
        return current

    def _lasting(self, now_ns: int) -> list[Subject]:
        """Return the problems that this host should raise."""
        # Without this wait, every host would repeat the old problems during each failover.
        is_alone = self._leaderless_ns is not None and now_ns - self._leaderless_ns >= PROMPT_NS
        if self._seen.role is not Role.LEADER and not is_alone:
            return []
        return [
            subject
            for subject, problem in self._current.items()
            if self._tracked[subject].told is not _Told.RAISED
            and now_ns - self._tracked[subject].since_ns >= not_none(problem.delay_ns)
        ]

    def _is_held(self, subject: Subject, now_ns: int) -> bool:
        sent = self._sent.get(subject)
        return sent is not None and sent.is_flapping and now_ns - sent.at_ns < FLAP_NS
