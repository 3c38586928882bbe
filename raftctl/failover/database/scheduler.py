"""Decides which verb of the `replication` agent runs next on this host (P10). Pure.

The node decides who is promoted and whom to follow (`rules.py`). What must stay true here:

- `promote` runs only under the nomination of the record that the controller starts under, and under the
  lease.
- `LocalData` is durable before `promote`, `save` or `follow` changes what it describes.
- `follow` runs only if the primary has all local data, or that data is saved. It never outlasts the promotion
  for which that was decided.
- A rebuild begins only once commits no longer wait for this replica, because its copy lacks the latest ones.
- A primary that is none of the controller's or the operator's business is demoted, and counts as diverged.
- `sync` runs only for a committed list, and a report claims it only with a position that was taken afterward.
- Verbs do not overlap, except that a poll is abandoned if `promote`, `demote` or `sync` is due.
"""

from __future__ import annotations

import collections
import enum
from typing import NamedTuple, Union

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database import rules
from raftctl.failover.database.following import (
    NOTHING_SAVED,
    FollowStep,
    LocalData,
    choose_step,
    finish_step,
    is_kept,
    prepare_step,
)
from raftctl.failover.database.rules import (
    DatabaseActivity,
    DatabaseReport,
    DatabaseRole,
    DataPosition,
    ReplicationView,
    Verb,
    VerbError,
)
from raftctl.failover.database.sync_state import DEFAULT_SYNC_LIMIT, SyncState, parse_sync
from raftctl.failover.health import backoff_ns
from raftctl.failover.model import DATABASE, AgentMode, Call, Completed, Fault, Now
from raftctl.util.errors import not_none, require
from raftctl.util.quantities import MILLISECOND, SECOND

POSITION_TIMEOUT_NS = 5 * SECOND
POLL_NS = SECOND
URGENT_POLL_NS = 20 * MILLISECOND
FOLLOW_AGAIN_NS = 10 * SECOND
_SYNC_AGAIN_NS = SECOND
# A primary has failed after this many polls in a row without an answer.
FALL = 3
# Limits the report. The log names every copy.
_COPY_LIMIT = 32
_NEVER_NS = 1 << 63
_RESTARTED = Cause(
    Reason.RESOURCE_FAILED, DATABASE, "the database has stopped or changed since it was chosen"
)
_NOT_CHOSEN = Cause(Reason.RESOURCE_FAILED, DATABASE, "the cluster has not chosen this database")
# With these, a start has failed before `promote` could run.
NOT_PROMOTED = (_RESTARTED, _NOT_CHOSEN)


_ACTIVITIES = {Verb.SAVE: DatabaseActivity.SAVING, Verb.FOLLOW: DatabaseActivity.FOLLOWING}


class VerbRun(NamedTuple):
    """Run `verb`. `promote` waits at its gate for `VerbControl.PROCEED`. `source` is a member's address."""

    verb: Verb
    promotion: str = ""
    source: str = ""
    may_discard: bool = False
    is_planned: bool = False
    replicas: tuple[str, ...] = ()  # `sync`: whom to wait for; `follow`: the name of this one, if any
    change: int = 0
    is_kept: bool = False  # `save`: the primary has every commit that this database has confirmed
    is_rebuild: bool = False  # `follow` must make a fresh copy, and the database may not start


class VerbControl(enum.Enum):
    """What to do with the running verb. Its end is still expected, except after ABANDON."""

    PROCEED = enum.auto()
    TERMINATE = enum.auto()
    KILL = enum.auto()
    ABANDON = enum.auto()


# `LocalData` means: write it, and call `on_written`.
VerbAction = Union[VerbRun, VerbControl, LocalData]


class DatabasePhase(enum.Enum):
    STANDBY = enum.auto()
    """The controller has no use for the database. It is polled, and as far as the `AgentMode` allows, a stray
    primary is demoted and a replica is kept following (`following.py`)."""

    PROMOTING = enum.auto()
    """The controller starts the database. Any other verb is ended first. `promote` then waits at its gate
    until the journal and `LocalData` are durable, and proceeds only under the lease."""

    PROMOTED = enum.auto()
    """`promote` has succeeded. The start is complete once a position says that the database is a primary; the
    verb's own last line can be that position."""

    PRIMARY = enum.auto()
    """The database serves under a takeover record, and is only polled. If it exits, stops answering or turns
    into a replica, that is reported as a `Fault`, and the controller decides about a stop."""

    DEMOTING = enum.auto()
    """The controller stops the database. A planned `demote` may take its time, but only under the lease.
    When that ends, it is killed, and an unplanned one follows."""

    DEMOTED = enum.auto()
    """`demote` has succeeded. The stop is complete once a position says that the database is no primary, and
    that is the final position of its record."""


class DatabaseTrigger(enum.Enum):
    START = enum.auto()
    STOP = enum.auto()
    KEEP = enum.auto()  # a pause has begun, or has been found in the journal
    SUCCEED = enum.auto()
    CONFIRM = enum.auto()
    FAIL = enum.auto()


TRANSITIONS = {
    # The controller orders its calls, and each replaces the previous one.
    **{(phase, DatabaseTrigger.START): DatabasePhase.PROMOTING for phase in DatabasePhase},
    **{(phase, DatabaseTrigger.STOP): DatabasePhase.DEMOTING for phase in DatabasePhase},
    **{(phase, DatabaseTrigger.KEEP): DatabasePhase.PRIMARY for phase in DatabasePhase},
    (DatabasePhase.PROMOTING, DatabaseTrigger.SUCCEED): DatabasePhase.PROMOTED,
    (DatabasePhase.PROMOTING, DatabaseTrigger.FAIL): DatabasePhase.STANDBY,
    (DatabasePhase.PROMOTED, DatabaseTrigger.CONFIRM): DatabasePhase.PRIMARY,
    (DatabasePhase.PROMOTED, DatabaseTrigger.FAIL): DatabasePhase.STANDBY,
    (DatabasePhase.DEMOTING, DatabaseTrigger.SUCCEED): DatabasePhase.DEMOTED,
    (DatabasePhase.DEMOTING, DatabaseTrigger.FAIL): DatabasePhase.STANDBY,
    (DatabasePhase.DEMOTED, DatabaseTrigger.CONFIRM): DatabasePhase.STANDBY,
    (DatabasePhase.DEMOTED, DatabaseTrigger.FAIL): DatabasePhase.STANDBY,
}


class _Attachment(NamedTuple):
    """What the last successful `follow` was for, and the database's process at that time."""

    promotion: str = ""
    source: str = ""
    pid: int = 0
    replicas: tuple[str, ...] = ()


class VerbScheduler:
    """The database of one host. Call `advance` after every input, and again at `deadline_ns`.

    The caller then sends `report` if `has_news`, and only after that posts the `events`. It watches the
    process `pid`. `data` is None until the file has been read. Without it, only a stop runs any verb.
    """

    def __init__(self, sync_limit: int = DEFAULT_SYNC_LIMIT) -> None:
        self._sync_limit = sync_limit
        self._confirmed = self._abandoned_for = 0  # values of `ReplicationView.change`
        self._sync_at_ns = 0
        self.phase = DatabasePhase.STANDBY
        self.mode = AgentMode.SUSPENDED
        self.data: LocalData | None = None
        self.running: VerbRun | None = None
        self.events: collections.deque[Completed | Fault] = collections.deque()
        self.deadline_ns: int | None = None
        self.has_news = False
        self.pid = 0
        self._view = ReplicationView()
        self._report = DatabaseReport()
        self._call: Call | None = None
        self._promotion = ""
        self._durable: LocalData | None = None
        self._writing: LocalData | None = None
        self._poll_number = 0  # when the running verb began
        self._is_journaled = self._is_gated = self._is_interrupted = self._has_failed = False
        self._has_exited = False  # since `position` last answered
        self._has_answered = False
        self._followed = _Attachment()
        self._misses = self._failures = self._strays = 0
        self._poll_at_ns = self._retry_at_ns = self._repeat_at_ns = self._demote_at_ns = self._write_at_ns = 0
        self._error = self._poll_error = self._write_error = ""

    @property
    def report(self) -> DatabaseReport:
        data = self.data or LocalData()
        return self._report._replace(
            follows=data.follows,
            was_emergency_primary=data.was_emergency_primary,
            error=self._write_error or self._error or self._poll_error,
            saved=data.copies,
            is_rebuilding=data.is_rebuilding,
        )

    @property
    def poll(self) -> int:
        """`ReplicationView.poll` when the running verb began."""
        return self._poll_number

    @property
    def is_busy(self) -> bool:
        """True while an exit would cut short a write, or any verb but a poll."""
        return bool(self._writing or (self.running and self.running.verb is not Verb.POSITION))

    # --- inputs

    def on_loaded(self, data: LocalData, durable: LocalData) -> None:
        self.data = data
        self._durable = durable

    def on_reread(self, data: LocalData) -> None:
        if self.data and self.phase is DatabasePhase.STANDBY and data.is_diverged:
            self.data = data
            self.has_news = True

    def on_written(self, now: Now, error: str) -> None:
        self._write_error = error
        if error:
            self._write_at_ns = now.ns + SECOND
            if self.phase is DatabasePhase.PROMOTING:
                self._complete(Cause(Reason.RESOURCE_FAILED, DATABASE, error))
        self._durable = None if error else self._writing
        self._writing = None

    def on_copies_removed(self, paths: tuple[str, ...]) -> None:
        data = not_none(self.data)
        self.data = data._replace(copies=tuple(each for each in data.copies if each not in paths))

    def on_view(self, view: ReplicationView) -> None:
        before = self._view
        self._view = view
        if (view.source, view.primary.promotion) != (before.source, before.primary.promotion):
            self._poll_at_ns = self._retry_at_ns = self._failures = 0
        if view.rebuild > before.rebuild and self.data and self.phase is DatabasePhase.STANDBY:
            self.data = self.data._replace(is_rebuilding=True)
            self._retry_at_ns = self._failures = 0
            self._error = ""
            self.has_news = True
        if view.name != before.name:
            self._followed = _Attachment()  # the agent may have changed the name during a pause
        if view.change != before.change:
            self._sync_at_ns = 0
        if view.poll != before.poll or view.is_urgent > before.is_urgent:
            self._poll_at_ns = 0

    def on_node_exit(self) -> None:
        """The next node counts its polls anew."""
        self.on_view(ReplicationView(self._view.primary))
        self._poll_number = 0
        self._report = self._report._replace(poll=0)

    def on_exit(self) -> None:
        """The process `pid` has exited."""
        self._poll_at_ns = 0
        self._has_exited = True
        is_proceeding = self.running and self.running.verb is Verb.PROMOTE and not self._is_gated
        if self.phase is DatabasePhase.PRIMARY:
            self._fail("has exited")
        elif self.phase is DatabasePhase.PROMOTING and not is_proceeding:
            self._complete(_RESTARTED)

    def start(self, call: Call) -> None:
        self._call = call
        self._transition(DatabaseTrigger.START)
        if self.data is None or not 0 < self._view.record == call.record:
            self._complete(_NOT_CHOSEN)
            return
        if self._has_exited or self._view.primary.nominated not in ("", self._report.position.history):
            self._complete(_RESTARTED)  # it may have less data than the nomination says
            return
        self._promotion = self._view.primary.promotion
        self._is_journaled = self._has_failed = False
        self._confirmed = self._abandoned_for = 0
        self.data = self.data._replace(
            follows=self._promotion, saved_for="", needless_for="", is_copying=False, is_only_ahead=False
        )

    def proceed(self) -> None:
        """The journal has the process group of `promote`."""
        self._is_journaled = True

    def stop(self, call: Call) -> None:
        self._call = call
        self._transition(DatabaseTrigger.STOP)

    def keep(self, call: Call) -> None:
        """The database is detached or adopted as the primary of `call.record`."""
        self._transition(DatabaseTrigger.KEEP)
        self._report = self._report._replace(record=call.record, is_final=False)

    def on_end(self, now: Now, error: str, line: str) -> None:
        """The running verb has failed with `error`, or succeeded if that is "". `line` is its last one."""
        run = not_none(self.running)
        was_interrupted = self._is_interrupted
        self.running = None
        self._is_interrupted = self._is_gated = False
        failure = VerbError(run.verb.value, error) if error else None
        if run.verb is Verb.POSITION:
            position, pid = rules.parse_position("" if error else line)
            is_down = position.role is DatabaseRole.DOWN
            failure = failure or VerbError(run.verb.value, "its last line is not a position")
            self._poll_error = failure.encode() if is_down else ""
            sync = self._report.sync if is_down else parse_sync(line, self._sync_limit)
            self._on_position(now, position, pid, sync)
            return
        if run.verb is Verb.SYNC:
            self._error = failure._replace(output=line).encode() if failure and not was_interrupted else ""
            self._confirmed = 0 if failure or was_interrupted else run.change
            self._sync_at_ns = now.ns + _SYNC_AGAIN_NS if failure else 0
            self._poll_at_ns = 0
            return
        if run.verb in _ACTIVITIES:
            self._report = self._report._replace(activity=DatabaseActivity.NONE, since=0.0)
            self.has_news = True
        if not was_interrupted:
            (self._on_copy_end if run.verb in _ACTIVITIES else self._on_switch_end)(now, run, failure, line)
        if self._poll_at_ns == _NEVER_NS:
            self._poll_at_ns = 0

    def _on_switch_end(self, now: Now, run: VerbRun, failure: VerbError | None, line: str) -> None:
        self._error = error = failure.encode() if failure else ""
        is_start = run.verb is Verb.PROMOTE
        if self.phase is not (DatabasePhase.PROMOTING if is_start else DatabasePhase.DEMOTING):
            return
        if error:
            self._complete(
                Cause(Reason.RESOURCE_FAILED if is_start else Reason.STOP_FAILED, DATABASE, error, line)
            )
            return
        self._transition(DatabaseTrigger.SUCCEED)
        position, pid = rules.parse_position(line)
        # A database that has crashed has no final position that is worth a successor's wait.
        # Before the first poll, the report would say that the agent lacks `sync`, which ends that mode.
        if (position.role is not DatabaseRole.DOWN and self._has_answered) or self._has_failed:
            self._on_position(now, position, pid, self._report.sync._replace(waits=(), acked=()))

    def _on_copy_end(self, now: Now, run: VerbRun, failure: VerbError | None, line: str) -> None:
        data = not_none(self.data)
        # What these two verbs print is public, as their progress.
        self._error = failure._replace(output=line).encode() if failure else ""
        if failure:
            self._failures += 1
            self._retry_at_ns = now.ns + backoff_ns(self._failures)
            if run.is_rebuild:  # or a sound replica without room for a copy would never follow again
                self.data = data._replace(is_rebuilding=False)
        elif run.verb is Verb.SAVE and line == NOTHING_SAVED:
            self.data = data._replace(needless_for=run.promotion)
        elif run.verb is Verb.SAVE:
            copies = tuple(dict.fromkeys((*data.copies, line)))[-_COPY_LIMIT:]
            saved_at = self._report.position
            saved = LocalData(saved_for=run.promotion, saved_at=saved_at, is_copying=True, copies=copies)
            self.data = saved._replace(is_rebuilding=data.is_rebuilding)
        else:
            is_rebuilding = data.is_rebuilding and not run.is_rebuild
            self.data = finish_step(data, run.promotion)._replace(is_rebuilding=is_rebuilding)
            if run.is_rebuild:  # the copy has yet to answer
                self._report = self._report._replace(position=DataPosition(), rebuilt_at=now.unix_time)
            self._followed = _Attachment(run.promotion, run.source, self.pid, run.replicas)
            self._failures = 0
            self._repeat_at_ns = now.ns + FOLLOW_AGAIN_NS

    def _on_position(self, now: Now, position: DataPosition, pid: int, sync: SyncState) -> None:
        is_primary = position.role is DatabaseRole.PRIMARY
        is_down = position.role is DatabaseRole.DOWN
        if position.is_known and position.history != self._report.position.history:
            # A primary can begin a new history by itself, and its replica may show it before the record does.
            self._repeat_at_ns = now.ns + FOLLOW_AGAIN_NS
        self._report = self._report._replace(
            position=position, poll=self._poll_number, sync=sync, confirmed=self._confirmed
        )
        self.has_news = True
        self._misses = self._misses + 1 if is_down else 0
        self.pid = self.pid if is_down else pid
        self._has_exited = self._has_exited and is_down
        self._has_answered = self._has_answered or not is_down
        self._poll_at_ns = min(
            self._poll_at_ns, now.ns + (URGENT_POLL_NS if self._view.is_urgent else POLL_NS)
        )
        if self.phase is DatabasePhase.PROMOTED:
            self._confirm_promotion(is_primary)
        elif self.phase is DatabasePhase.DEMOTED:
            self._report = self._report._replace(is_final=not is_primary and self._report.record > 0)
            still = Cause(Reason.STOP_FAILED, DATABASE, "the database is still a primary after demote")
            self._complete(still if is_primary else None)
        elif self.phase is DatabasePhase.PRIMARY:
            if is_primary:
                self._has_failed = False
            elif self._misses >= FALL or not is_down:
                self._fail("does not answer" if is_down else "is no longer a primary")
        elif not is_primary:
            self._strays = self._demote_at_ns = 0
        elif self.data and self.mode is not AgentMode.HELD:
            self._report = self._report._replace(is_final=False)
            was_emergency_primary = self.data.was_emergency_primary or self.mode is AgentMode.EMERGENCY
            self.data = self.data.after_emergency()._replace(was_emergency_primary=was_emergency_primary)

    def _confirm_promotion(self, is_primary: bool) -> None:
        if not is_primary:
            self._complete(
                Cause(Reason.RESOURCE_FAILED, DATABASE, "the database is not a primary after promote")
            )
            return
        self.data = LocalData(self._promotion, copies=not_none(self.data).copies)
        self._report = self._report._replace(record=not_none(self._call).record, is_final=False)
        self._complete(None)

    def _complete(self, error: Cause | None) -> None:
        call = not_none(self._call)
        self._transition(DatabaseTrigger.FAIL if error else DatabaseTrigger.CONFIRM)
        self._followed = _Attachment()
        self.events.append(Completed(call.resource, call.op, error))

    def _transition(self, trigger: DatabaseTrigger) -> None:
        require((self.phase, trigger) in TRANSITIONS, "no such transition of the database's phase")
        self.phase = TRANSITIONS[self.phase, trigger]

    def _fail(self, why: str) -> None:
        self._has_failed = True
        self.events.append(Fault(Cause(Reason.RESOURCE_FAILED, DATABASE, f"the database {why}"), DATABASE))

    # --- decisions

    def advance(self, now: Now) -> list[VerbAction]:
        """Return what to do now, in order."""
        self.deadline_ns = None
        actions: list[VerbAction] = []
        if self.running and (control := self._control(now, self.running)):
            actions.append(control)
            self._is_gated = False
            self._is_interrupted = control in (VerbControl.TERMINATE, VerbControl.KILL)
            if control is VerbControl.ABANDON:
                self.running = None
        if not self.running and (run := self._next_run(now)):
            actions.append(run)
            self._begin(now, run)
        if self.data != self._durable and not self._writing and self._is_due(now, self._write_at_ns):
            self._writing = not_none(self.data)
            actions.append(self._writing)
        return actions

    @property
    def _is_durable(self) -> bool:
        return self.data == self._durable and not self._writing

    def _control(self, now: Now, run: VerbRun) -> VerbControl | None:
        is_switching = self.phase in (DatabasePhase.PROMOTING, DatabasePhase.DEMOTING)
        if self._is_interrupted:
            return None
        if run.verb is Verb.POSITION:
            # Commits may be waiting. But a `sync` that keeps failing must not starve the polls.
            is_urgent = self._must_sync(now) and self._abandoned_for != self._view.change
            self._abandoned_for = self._view.change if is_urgent else self._abandoned_for
            return VerbControl.ABANDON if is_switching or is_urgent else None
        if run.verb is Verb.SYNC:
            return VerbControl.KILL if is_switching else None
        if run.verb is Verb.DEMOTE:
            return VerbControl.KILL if run.is_planned and not now.lease_ns else None
        if run.verb is Verb.PROMOTE and self.phase is not DatabasePhase.PROMOTING:
            return VerbControl.KILL
        if run.verb is Verb.PROMOTE:
            may_run = self._is_gated and self._is_journaled and self._is_durable and now.lease_ns
            return VerbControl.PROCEED if may_run else None
        # The same host may be promoted again with less data, which `follow` would then copy.
        is_outdated = run.verb is Verb.FOLLOW and self._view.primary.promotion not in ("", run.promotion)
        is_outdated = is_outdated or (run.verb is Verb.FOLLOW and self.report.is_rebuilding > run.is_rebuild)
        must_end = is_switching or is_outdated or self.mode in (AgentMode.SUSPENDED, AgentMode.EMERGENCY)
        return VerbControl.TERMINATE if must_end else None

    def _must_sync(self, now: Now) -> bool:
        is_new = self.phase is DatabasePhase.PRIMARY and self._view.change not in (0, self._confirmed)
        # Repeating it on a database that hangs would delay the polls that end in a failover.
        return is_new and not (self._misses and self._sync_at_ns) and self._is_due(now, self._sync_at_ns)

    def _next_run(self, now: Now) -> VerbRun | None:
        if self.phase is DatabasePhase.PROMOTING:
            return VerbRun(Verb.PROMOTE, self._promotion)
        if self.phase is DatabasePhase.DEMOTING:
            return VerbRun(Verb.DEMOTE, is_planned=bool(now.lease_ns) and not self._has_failed)
        if self.phase in (DatabasePhase.PROMOTED, DatabasePhase.DEMOTED):
            return VerbRun(Verb.POSITION)
        if self.data is None:
            return None
        if self._must_sync(now):
            return VerbRun(Verb.SYNC, replicas=self._view.awaited, change=self._view.change)
        if self._is_due(now, self._poll_at_ns):
            return VerbRun(Verb.POSITION)
        if self.phase is not DatabasePhase.STANDBY or self.mode is not AgentMode.STANDBY:
            return None
        if self._report.position.role is DatabaseRole.PRIMARY:
            # Until the first nomination, it may be serving the site that has just added the key.
            is_stray = self._view.primary.host and not now.lease_ns
            return VerbRun(Verb.DEMOTE) if is_stray and self._is_due(now, self._demote_at_ns) else None
        return self._next_copy(now, self.data) if self._view.source else None

    def _next_copy(self, now: Now, data: LocalData) -> VerbRun | None:
        """Return the `save` or `follow` that a replica needs, once the file says that it may be running."""
        primary = self._view.primary
        source = self._view.source
        self.data = data = data._replace(was_emergency_primary=False)  # another host serves
        if data.is_rebuilding and self._view.name in primary.awaited:
            return None
        names = (self._view.name,) if self._view.name else ()
        step = choose_step(
            primary,
            self._report.position,
            data,
            is_attached=self._followed == _Attachment(primary.promotion, source, self.pid, names),
            may_repeat=now.ns >= self._repeat_at_ns,
        )
        if step is FollowStep.NOTHING or not self._is_due(now, self._retry_at_ns):
            return None
        self.data = prepare_step(data, step, primary.promotion)
        if not self._is_durable:
            return None
        if step is FollowStep.SAVE:
            kept = is_kept(primary, self._report.position, self.data)
            return VerbRun(Verb.SAVE, primary.promotion, source, is_kept=kept, is_rebuild=data.is_rebuilding)
        may_discard = step is not FollowStep.FOLLOW
        return VerbRun(
            Verb.FOLLOW, primary.promotion, source, may_discard, replicas=names, is_rebuild=data.is_rebuilding
        )

    def _begin(self, now: Now, run: VerbRun) -> None:
        self.running = run
        self._poll_number = self._view.poll
        self._poll_at_ns = _NEVER_NS  # unless something asks for a poll meanwhile
        self._is_gated = run.verb is Verb.PROMOTE
        if run.verb is Verb.DEMOTE and self.phase is DatabasePhase.STANDBY:
            self._strays += 1
            self._demote_at_ns = now.ns + backoff_ns(self._strays)
        if run.verb in _ACTIVITIES:
            activity = _ACTIVITIES[run.verb]
            self._report = self._report._replace(activity=activity, since=now.unix_time, is_final=False)
            self.has_news = True

    def _is_due(self, now: Now, at_ns: int) -> bool:
        """Return True if `at_ns` has come; otherwise ask for an `advance` at that time."""
        if at_ns > now.ns:
            self.deadline_ns = min(at_ns, self.deadline_ns or at_ns)
        return at_ns <= now.ns
