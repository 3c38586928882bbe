"""Decides when the `alert` command runs, and composes its report (raftctl.json(5)). Pure.

`Alerts` compares what `status` shows with what the operator has been told, so there is no queue of events: a
change that has to wait is sent with the next report, unless it has been undone by then.

The leader reports new problems. While there is none, every host does. A host that has reported a problem also
reports that it has cleared, whoever leads by then, because no other host knows what it has sent.
Every host reports an outage, because leadership may keep changing while it lasts.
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
# How long a host may be away for a rolling restart.
RESTART_NS = 60 * SECOND
# A problem that returns sooner than this has not cleared.
CLEAR_NS = 5 * SECOND
# A report waits this long for related changes.
COMBINE_NS = 1500 * MILLISECOND
# An interruption that lasts this long is an outage, not a failover in progress.
OUTAGE_NS = 20 * SECOND
# Resources that fail again sooner than this are in a crash loop, and have not recovered.
RECOVERY_NS = 15 * SECOND
# After two reports in a row, further ones are this far apart.
INTERVAL_NS = 60 * SECOND
# The delay after each consecutive failure of the command. The last one repeats.
_RETRY_DELAYS_NS = (2 * SECOND, 4 * SECOND, 8 * SECOND, INTERVAL_NS)
# The most problems that an observation holds, and the most cleared ones that a report lists.
PROBLEM_LIMIT = 20
# In characters, for the first line.
SUMMARY_LIMIT = 200
# The `member` of a problem that only shows while all of them report.
EVERY_MEMBER = "*"
_POLL_NS = SECOND
_STANDBY_POLL_NS = 5 * SECOND


class Subject(NamedTuple):
    """The identity of a problem, whose text may change. `member` is an address, or "" for the cluster."""

    code: str
    member: str = ""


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

    `role` is STANDBY only while another host has taken over. `problems` has the most serious first. `silent`
    has the addresses of the members whose own problems are unknown. `running_term` is the current term if the
    resources run on this host, otherwise 0. `move` announces that they do; it is "" during a pause.
    `outage` says what is down, unless the resources are known to run. Its delay is never None.
    `switchover_term` is the current term if its leader took over in a planned move, otherwise 0.
    `leader` says who leads, without the number of problems that `overview` has.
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
    outage: Optional[ObservedProblem] = None
    switchover_term: int = 0
    leader: str = ""


class AlertMessage(NamedTuple):
    """The input of the command. `summary` is the first line of `text`."""

    summary: str
    severity: AlertSeverity
    text: str


def compose(seen: StatusObservation, news: Sequence[str], cleared: Sequence[str] = ()) -> AlertMessage:
    """Return a report that begins with `news` and the `cleared` problems, followed by the current state.

    During an outage, the cleared problems stay out of the first line, where they would suggest a recovery.
    """
    cleared_lines = [f"cleared: {text}" for text in cleared[:PROBLEM_LIMIT]]
    summary = _summarize(news if seen.outage else [*news, *cleared_lines])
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
    """What this host has told the operator about a problem or an outage."""

    NOTHING = enum.auto()
    LISTED = enum.auto()  # it was in a report about something else, or in one that may not have arrived
    RAISED = enum.auto()


class _Tracked(NamedTuple):
    text: str
    since_ns: int
    told: _Told = _Told.NOTHING
    gone_ns: int | None = None  # since when it is known to be absent


class _Outage(NamedTuple):
    """One or more gaps in which the resources are down, less than `RECOVERY_NS` apart.

    A gap is classified when it ends, because only then does every host know why the leader changed.
    """

    since_ns: int
    time: str
    gap_ns: int  # when the latest gap began
    switchover_term: int  # as observed before that gap
    told: _Told = _Told.NOTHING
    running_ns: int | None = None  # since when they run again
    failures: int = 0  # how many of the gaps that have ended were not switchovers

    @property
    def is_crash_loop(self) -> bool:
        return self.failures > 1

    def is_over(self, now_ns: int) -> bool:
        return self.running_ns is not None and now_ns - self.running_ns >= RECOVERY_NS


class _Move(NamedTuple):
    term: int
    text: str
    time: str


class _Attempt(NamedTuple):
    """What the operator will have been told if the command succeeds."""

    raised: Sequence[Subject]
    cleared: Sequence[Subject]
    move: _Move | None
    is_down: bool
    is_recovery: bool


class _Sent(NamedTuple):
    """When the last report was delivered, and whether it closely followed another."""

    at_ns: int
    ends_burst: bool


class Alerts:
    """What one host has observed and reported. Times are monotonic, in ns.

    Its size is bounded by the number of subjects: the problem codes times the members.
    """

    def __init__(self, running_term: int = 0) -> None:
        """`running_term` is a term in which the resources already run here, which is not news."""
        self._seen = StatusObservation()
        self._running_term = running_term  # the last one in which the resources ran here
        self._move: _Move | None = None  # the last one, until it is reported
        self._outage: _Outage | None = None
        self._tracked: dict[Subject, _Tracked] = {}
        self._attempt: _Attempt | None = None
        self._sent: _Sent | None = None
        self._failures = 0  # since the last delivery
        self._retry_at_ns = 0
        self._leaderless_ns: int | None = None  # since when
        self._due_ns: int | None = None  # since when a report is due

    @property
    def poll_ns(self) -> int:
        """The time until the next observation. A standby only keeps track of how long problems last."""
        has_told = any(each.told is not _Told.NOTHING for each in self._tracked.values())
        is_idle = not (has_told or self._outage or self._failures)
        return _STANDBY_POLL_NS if self._seen.role is Role.STANDBY and is_idle else _POLL_NS

    @property
    def is_failing(self) -> bool:
        """True once the first, quick retries have failed too, until a report is delivered."""
        return self._failures >= len(_RETRY_DELAYS_NS)

    def observe(self, seen: StatusObservation, now_ns: int) -> None:
        """Record the current state."""
        before = self._seen
        self._seen = seen
        if seen.role is not Role.UNKNOWN:
            self._leaderless_ns = None
        elif self._leaderless_ns is None:
            self._leaderless_ns = now_ns
        if seen.move and seen.running_term != self._running_term:
            self._move = _Move(seen.running_term, seen.move, seen.time)
        self._running_term = seen.running_term or self._running_term
        self._outage = self._track_outage(before, now_ns)
        current = self._current
        for subject, problem in current.items():
            tracked = self._tracked.get(subject, _Tracked(problem.text, now_ns))
            # Keep the wording that the operator has seen.
            text = tracked.text if tracked.told is _Told.RAISED else problem.text
            self._tracked[subject] = tracked._replace(text=text, gone_ns=None)
        for subject in [subject for subject in self._tracked if subject not in current]:
            self._observe_absence(subject, now_ns)

    def _track_outage(self, before: StatusObservation, now_ns: int) -> _Outage | None:
        outage = self._outage
        seen = self._seen
        if outage is None:
            return _Outage(now_ns, seen.time, now_ns, before.switchover_term) if seen.outage else None
        if outage.running_ns is None:
            return outage if seen.outage else self._end_gap(outage, now_ns)
        if seen.outage:
            return outage._replace(running_ns=None, gap_ns=now_ns, switchover_term=before.switchover_term)
        return None if outage.told is _Told.NOTHING and outage.is_over(now_ns) else outage

    def _end_gap(self, outage: _Outage, now_ns: int) -> _Outage | None:
        if self._seen.switchover_term in (0, outage.switchover_term):
            return outage._replace(running_ns=now_ns, failures=outage.failures + 1)
        if outage.told is _Told.NOTHING and not outage.is_crash_loop:
            return None
        return outage._replace(running_ns=now_ns)

    def _observe_absence(self, subject: Subject, now_ns: int) -> None:
        tracked = self._tracked[subject]
        is_hidden = subject.member in self._seen.silent if subject.member else self._seen.role is Role.UNKNOWN
        is_hidden = is_hidden or (subject.member == EVERY_MEMBER and bool(self._seen.silent))
        if is_hidden and tracked.told is not _Told.NOTHING:
            self._tracked[subject] = tracked._replace(gone_ns=None)
        elif tracked.gone_ns is None:
            self._tracked[subject] = tracked._replace(gone_ns=now_ns)
        elif tracked.told is _Told.NOTHING and now_ns - tracked.gone_ns >= CLEAR_NS:
            del self._tracked[subject]

    def take(self, now_ns: int) -> AlertMessage | None:
        """Return the report to send now, if any. Call this after `observe`.

        Pass the result of sending it to `finish` before taking another.
        """
        if self._is_unsettled(now_ns):
            self._due_ns = None
            return None
        if not self._is_due(now_ns):
            return None
        self._due_ns = None
        is_down = self._seen.outage is not None
        # A report describes the whole state, so it includes the changes that are not due yet.
        self._attempt = _Attempt(
            self._lasting(now_ns), list(self._cleared), self._move, is_down, self._has_recovered(now_ns)
        )
        omitted = self._transient(now_ns)
        # Even if this attempt fails, the operator should learn of what has come and gone.
        for subject in self._current:
            if self._tracked[subject].told is _Told.NOTHING and subject not in omitted:
                self._tracked[subject] = self._tracked[subject]._replace(told=_Told.LISTED)
        if is_down and self._outage and self._outage.told is _Told.NOTHING:
            self._outage = self._outage._replace(told=_Told.LISTED)
        return self._compose(self._attempt, omitted)

    def finish(self, now_ns: int, *, succeeded: bool) -> None:
        """Record the result of the command. Only a success makes the last report count as sent."""
        attempt = self._attempt
        if attempt is None:
            return  # the command was started before reloads turned alerts off and on again
        self._attempt = None
        if not succeeded:
            self._retry_at_ns = now_ns + _RETRY_DELAYS_NS[min(self._failures, len(_RETRY_DELAYS_NS) - 1)]
            self._failures += 1
            return
        self.reset_backoff()
        self._sent = _Sent(now_ns, self._sent is not None and now_ns - self._sent.at_ns < 2 * INTERVAL_NS)
        for subject in attempt.cleared:
            del self._tracked[subject]
        for subject in attempt.raised:
            self._tracked[subject] = self._tracked[subject]._replace(told=_Told.RAISED)
        if self._move == attempt.move:
            self._move = None
        if attempt.is_down:
            self._outage = not_none(self._outage)._replace(told=_Told.RAISED)
        elif attempt.is_recovery:
            self._outage = None

    def reset_backoff(self) -> None:
        """Forget the failures of the command, so that unreported changes do not wait for a retry."""
        self._failures = 0

    def _is_unsettled(self, now_ns: int) -> bool:
        """Return True while it is too early to say that the resources are down, or that they are back."""
        outage = self._outage
        if outage is None or outage.is_over(now_ns):
            return False
        if self._seen.outage:
            since_ns = outage.since_ns if outage.is_crash_loop else outage.gap_ns
            return now_ns - since_ns < not_none(self._seen.outage.delay_ns) + COMBINE_NS
        return outage.is_crash_loop or outage.told is not _Told.NOTHING

    def _is_due(self, now_ns: int) -> bool:
        """Return True if a report should be sent now. Starts the wait for related changes."""
        told = not_none(self._outage).told if self._seen.outage else None
        if self._failures:
            return told is _Told.NOTHING or now_ns >= self._retry_at_ns
        if told in (_Told.NOTHING, _Told.LISTED):
            return True
        if not self._has_news(now_ns):
            self._due_ns = None
            return False
        if self._due_ns is None:
            self._due_ns = now_ns
        # In a crash loop, the resources may never be down for long enough to wait for related changes.
        is_complete = self._seen.outage is not None or now_ns - self._due_ns >= COMBINE_NS
        return is_complete and not self._is_rate_limited(now_ns)

    def _has_news(self, now_ns: int) -> bool:
        if self._move or self._lasting(now_ns) or self._has_recovered(now_ns):
            return True
        return not self._seen.outage and any(now_ns - at_ns >= CLEAR_NS for at_ns in self._cleared.values())

    def _has_recovered(self, now_ns: int) -> bool:
        return self._outage is not None and self._outage.is_over(now_ns)

    def _is_rate_limited(self, now_ns: int) -> bool:
        if self._sent is None or now_ns - self._sent.at_ns >= INTERVAL_NS:
            return False
        # During an outage, the second report of a burst is saved for the recovery.
        return self._sent.ends_burst or self._seen.outage is not None

    def _compose(self, attempt: _Attempt, omitted: Sequence[Subject]) -> AlertMessage:
        seen = self._seen
        if omitted:
            problems = tuple(problem for problem in seen.problems if problem.subject not in omitted)
            severity = seen.severity if problems else AlertSeverity.OK
            seen = seen._replace(problems=problems, severity=severity, overview=(seen.leader,))
        news = []
        if seen.outage:
            news.append(seen.outage.text)
            seen = seen._replace(severity=AlertSeverity.CRITICAL)
        elif attempt.is_recovery:
            since = not_none(self._outage).time
            news.append(f"recovered: the cluster is in service (the trouble began at {since})")
        if move := attempt.move:
            dated = f"at {move.time}, {move.text}"
            seen = seen._replace(overview=(*seen.overview, dated))
            if seen.move and seen.running_term == move.term and not seen.outage:
                news.append(seen.move)
            elif not news:
                news.append(dated)
        news += [self._current[subject].text for subject in attempt.raised]
        cleared = [self._tracked[subject].text for subject in attempt.cleared]
        if not (news or cleared):
            news.append("an earlier alert could not be sent; this is the current state")
        # The text of an outage may also be that of a problem.
        return compose(seen, list(dict.fromkeys(news)), cleared)

    @property
    def _cleared(self) -> dict[Subject, int]:
        """The problems that a report has mentioned and that are gone, and since when."""
        return {
            subject: each.gone_ns
            for subject, each in self._tracked.items()
            if each.gone_ns is not None and each.told is not _Told.NOTHING
        }

    @property
    def _current(self) -> dict[Subject, ObservedProblem]:
        """The first problem of each subject that can trigger an alert, in order."""
        current: dict[Subject, ObservedProblem] = {}
        for problem in self._seen.problems:
            if problem.delay_ns is not None:
                current.setdefault(problem.subject, problem)
        return current

    def _transient(self, now_ns: int) -> list[Subject]:
        """Return the problems that the report of a switchover omits, as they may be part of the work."""
        seen = self._seen
        is_switchover = self._move is not None and self._move.term == seen.switchover_term
        if not is_switchover or seen.outage or seen.severity is AlertSeverity.CRITICAL:
            return []
        return [
            subject
            for subject, problem in self._current.items()
            if self._tracked[subject].told is _Told.NOTHING
            and now_ns - self._tracked[subject].since_ns < not_none(problem.delay_ns)
        ]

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
