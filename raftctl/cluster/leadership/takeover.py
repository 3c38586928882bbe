"""Takeover: a new leader waits for the previous host's resources to stop before it takes over (P6).

Pure. The latest takeover record (`kv/takeover_record.py`) names the host whose resources may be running.
`Takeover` waits for that host, and decides which record to propose and under which record the local resources
may start. Elections, reads and writes never wait for any of this. The supervisor tracks what runs on this
host (`failover/controller.py`), and planned moves are in `switchover.py`.

An unreachable host cannot report that its resources have stopped, so `Takeover` passes it to the fence hook
(`resources/fence.py`). A successful fence, or `fence confirm`, counts as that report. If the record or
this host's own settings need proof, nothing else ends the wait. Otherwise the hook gets one attempt (P6.9).

If that host ran only VIPs and was replaced because it fell silent, the supervisor probes for them
(`resources/vip/probe.py`), and the wait ends if no host answers (P6.8). With other resources, that host's
promise can shorten the wait, on the same condition (`failover/promise.py`, P6.20).

Other hosts may report resources outside that record, above all those of an emergency start (P6.14). The
leader waits for them last, when nothing else blocks it, because only then does such a host stop them.

Before the first record, these are the copies that ran when raftctl was installed (P6.16).

During a pause (`maintenance.py`), no leader starts resources or waits for them to stop. The silence of the
active host proves nothing during the pause, nor afterward until that host reports that its resources depend
on the lease again (`Record.is_managed`).

`role.py` executes each `TakeoverPlan` and passes on the supervisor's `Report`.

In the comments, h1 is the previous host, whose resources may still be running, and h2 is the leader that
takes over. h3 is a host with an emergency start. This node can be any of them.
"""

from __future__ import annotations

import enum
from typing import Callable, NamedTuple

from raftctl.failover import promise
from raftctl.failover.model import (
    FENCE_AFTER_FAILURES,
    NOTICE_INTERVAL_NS,
    Notice,
    Report,
    State,
    failure_notice,
)
from raftctl.failover.notices import decode_notice
from raftctl.kv import takeover_record
from raftctl.kv.takeover_record import (
    Pause,
    Record,
    encode_done,
    encode_managed,
    encode_open,
    encode_stop_failed,
)
from raftctl.raft.messages import Instance
from raftctl.util.errors import require
from raftctl.util.instants import LONG_AGO, Instant, later

# How long a STOPPING notice stays valid: three notice intervals, so that a lost notice does no harm.
STOPPING_TTL_NS = 1_700_000_000
# In this time a live supervisor would have sent three notices, and its node would have acknowledged many
# heartbeats. Fencing cannot be undone, so nothing shorter counts as silence.
SILENT_NS = STOPPING_TTL_NS
# How long an ORPHANED notice stays valid: five times the 3 s that Python took to start on an overloaded host.
# This is no longer than a hook may take, and a leader waits the whole time only if the next process never
# reports.
ORPHANED_TTL_NS = 15_000_000_000
# A new Python process cannot start, read its files and connect any faster. A STOPPING notice that follows
# ORPHANED sooner than this therefore comes from the dead supervisor.
NEXT_PROCESS_NS = 30_000_000
# A waiting leader polls every `_POLL_INTERVAL_NS`. After a stall of more than `STALL_NS` (SIGSTOP, a busy
# host) it may have missed notices, so it waits another `STALL_GRACE_NS` before it considers a host silent.
_POLL_INTERVAL_NS = 100_000_000
STALL_NS = 250_000_000
STALL_GRACE_NS = 700_000_000
# The supervisor reports the end of a fence script, so this matters only if that report is late.
FENCE_MARGIN_NS = 2_000_000_000
# The probes begin this long before a promise ends, and take half of that time.
_PROBE_AHEAD_NS = 200_000_000
# A placeholder for the latest record in a cluster that has never started any resources.
NO_RECORD = Record(0, 0, "", 0, 0, done=True)


class TakeoverState(enum.Enum):
    """How far this node has come in its term. `Takeover` has one method for each state."""

    FOLLOWING = "following"  # not the Raft leader
    CATCHING_UP = "catching up"  # elected, but the latest record may not be applied yet
    WAITING = "waiting"  # the previous resources may still be running
    CLEARED = "cleared"  # the wait is over, so this host may have a record of its own


class TakeoverTrigger(enum.Enum):
    ELECTED = "elected"
    CAUGHT_UP = "caught up"
    WAIT_ENDED = "wait ended"
    STOP_FAILED = "stop failed"
    RUNNING_ELSEWHERE = "running elsewhere"
    FENCE_DUE = "fence due"
    DEPOSED = "deposed"


TRANSITIONS = {
    (TakeoverState.FOLLOWING, TakeoverTrigger.ELECTED): TakeoverState.CATCHING_UP,
    (TakeoverState.CATCHING_UP, TakeoverTrigger.CAUGHT_UP): TakeoverState.WAITING,
    (TakeoverState.CATCHING_UP, TakeoverTrigger.DEPOSED): TakeoverState.FOLLOWING,
    (TakeoverState.WAITING, TakeoverTrigger.WAIT_ENDED): TakeoverState.CLEARED,
    (TakeoverState.WAITING, TakeoverTrigger.DEPOSED): TakeoverState.FOLLOWING,
    # A failed stop may be reported after the takeover delay has expired.
    (TakeoverState.CLEARED, TakeoverTrigger.STOP_FAILED): TakeoverState.WAITING,
    # A leader that was paused or ineligible is about to start, and another host reports resources.
    (TakeoverState.CLEARED, TakeoverTrigger.RUNNING_ELSEWHERE): TakeoverState.WAITING,
    # Such a leader could not fence while it waited.
    (TakeoverState.CLEARED, TakeoverTrigger.FENCE_DUE): TakeoverState.WAITING,
    (TakeoverState.CLEARED, TakeoverTrigger.DEPOSED): TakeoverState.FOLLOWING,
}


class RemoteResources(NamedTuple):
    """Another host's resources under `record`, which may be running until `until`.

    `orphaned_at` is when it reported that its supervisor is gone, or None if STOPPING came last.
    """

    record: int
    until: Instant
    orphaned_at: Instant | None = None

    def is_covered_by(self, index: int) -> bool:
        """Return True if these resources stop with those under their host's record `index`.

        An earlier STOPPING notice may be about an emergency start that the host has not adopted (P6.14).
        """
        return self.record == index or (self.record < index and self.orphaned_at is not None)


class HoldReason(enum.Enum):
    """Why a leader may not start yet. The values describe the wait; `host` is the one that is waited for."""

    PAUSED = "the cluster is paused, and its resources are on {host}"
    STOP_FAILED = "{host} failed to stop its resources"
    UNCONFIRMED = "waiting for confirmation that {host} is off"
    STOPPING = "waiting for {host} to stop its resources"
    STOPPING_HERE = "waiting for this host's previous resources to stop"
    EMERGENCY = "waiting for {host} to end its emergency start"
    HANDOVER = "waiting for {host}, which already runs the services"
    UNHEARD = "waiting for {host} to say whether it already runs the services"


class Hold(NamedTuple):
    """One reason to wait for `instance`. It ends at `until`; if that is None, time alone does not end it."""

    reason: HoldReason
    instance: Instance
    until: Instant | None = None


class LeaderView(NamedTuple):
    """This node's state as Raft leader.

    `since`: when it was elected. `is_ready`: its no-op is applied. `can_serve`: it holds the lease and is
    not stopping. `yield_reason`: why it declines to take over, or "". `pause`: the last pause or resume
    applied. `silence_ns`: how long the host of the latest record is known to have been silent before the
    election. `unheard`: before the first record, a server that has not acknowledged this leader, or "".
    `fence_timeout_ns`: the timeout of the fence script, or 0 if there is none that can run against that host.
    `needs_nomination`: it has a database, and may open a record only after the promotion check.
    `outlasted_term`: the previous leader's term, if its lease had run out before the election; otherwise 0.
    """

    term: int
    since: Instant
    is_ready: bool
    can_serve: bool = True
    yield_reason: str = ""
    pause: Pause = Pause()
    silence_ns: int = 0
    unheard: Instance = ""
    fence_timeout_ns: int = 0
    needs_nomination: bool = False
    outlasted_term: int = 0

    @property
    def is_active(self) -> bool:
        """True if this leader is able and willing to run the resources."""
        return self.is_ready and self.can_serve and not self.yield_reason

    @property
    def may_start(self) -> bool:
        """True if only another host's resources can keep this leader from starting its own."""
        return self.is_active and not self.pause.is_on


class TakeoverPlan(NamedTuple):
    """The result of `Takeover.decide`. For the record indexes, 0 means none."""

    blocker: str = ""  # why it may not take over
    until: Instant | None = None  # when that wait ends at the latest, if known
    record: int = 0  # the open record under which this host may run resources
    propose: bytes | None = None  # the body of a TAKEOVER entry to propose
    report: int = 0  # this host's record, about which to send `notice` to the leader
    due: Instant | None = None  # when to call `decide` again
    needs_proof: bool = False  # the wait ends only with proof that the resources have stopped
    fence: int = 0  # the open record whose host should be fenced
    notice: Notice = Notice.STOPPED
    probe: int = 0  # the open record whose VIPs should be probed for
    emergency: Instance = ""  # the host whose emergency start is waited for
    awaits_nomination: bool = False  # the wait is over, but this leader's database has not been nominated
    is_at_promotion_check: bool = False  # and nothing else keeps it from opening a record


_BEFORE_NOMINATION = TakeoverPlan("the database has yet to be chosen", awaits_nomination=True)


class _ProposalKey(NamedTuple):
    """The entry `body`, as proposed in `term` while `pause_index` and `record` were the latest applied."""

    term: int = 0
    pause_index: int = 0
    record: int = 0
    body: bytes | None = None


class _Evidence(NamedTuple):
    """What the leader of `term` has learned about the host of `record`. Later evidence compares greater."""

    term: int = 0
    record: int = 0


class _FailedStops(NamedTuple):
    """How often a host has failed to stop under `record`. A later report compares greater."""

    record: int = 0
    failures: int = 0


class _SentNotice(NamedTuple):
    """This host's last notice about `record`, which is to be repeated at `repeat_at`."""

    record: int = 0
    repeat_at: Instant = LONG_AGO


class Takeover:
    """Decides when this host may take over the resources from another. Call only within a tick."""

    def __init__(
        self,
        own: Instance,
        delay: int,
        name: Callable[[Instance], str],
        *,
        needs_proof: bool = False,
        last_ack: Callable[[Instance], Instant | None] = lambda instance: None,
    ) -> None:
        """`delay` is this node's `takeover delay` in ns, and `name` returns an instance's display name.

        If `needs_proof`, silence never counts as evidence that another host's resources have stopped, and
        this host's records ask the same of its successor.
        `last_ack` returns when an instance last acknowledged this leader, or None.
        """
        self._own = own
        self._delay = delay
        self._name = name
        self._is_fence_required = needs_proof
        self._last_ack = last_ack
        self.local_report: Report | None = None  # the latest from this host's supervisor
        self.follower_wait_ns = 0  # how long this host's record must make a successor wait for its hook
        self._state = TakeoverState.FOLLOWING
        self._term = 0  # the term in which this node leads; 0 on a follower
        self._authorized = 0  # the last record under which the supervisor was told to start
        self._proposed = _ProposalKey()
        self._remote: dict[Instance, RemoteResources] = {}
        self._stopped: dict[Instance, int] = {}
        self._failed: dict[Instance, _FailedStops] = {}
        # The last successful fence. A later leader needs new proof, because the host may have come back
        # and continued under the same record.
        self._fenced = _Evidence()
        self._unfenced = _Evidence()  # the last fence that failed or ran out of time
        self._fencing_since: Instant | None = None  # since when this leader has asked for a fence
        self._unanswered = _Evidence()  # the last probes that no host answered
        self._reported = _SentNotice()
        # The last poll of the wait, and the end of the last stall. Both start at the election.
        self._polled_at = LONG_AGO
        self._resumed_at = LONG_AGO
        # Since when only resources outside the latest record can block the takeover; None while others do.
        self._unblocked_at: Instant | None = None
        self._started_term = 0  # the last term in which this leader started its resources

    def receive_notice(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a stop notice from a member or its supervisor; may raise `ProtocolError`."""
        notice, index = decode_notice(body)
        # Notices can be reordered. If h1's late notice about an old record replaced a newer one, h2 could
        # fence h1 after it has stopped (P6.9), or forget its failed stop and start beside it (P6.11).
        if notice is Notice.STOPPED:
            self._stopped[instance] = max(self._stopped.get(instance, 0), index)
            self._forget(instance, index)
            return
        if notice in (Notice.STOP_FAILED, Notice.RETRY_FAILED):
            failures = FENCE_AFTER_FAILURES if notice is Notice.RETRY_FAILED else 1
            known = self._failed.get(instance, _FailedStops())
            self._failed[instance] = max(known, _FailedStops(index, failures))
            return
        before = self._remote.get(instance, RemoteResources(0, LONG_AGO))
        if index < before.record:
            return  # superseded by notices about a later record
        # The last STOPPING of h1's dead supervisor can arrive after ORPHANED (P6.5). If it counted, it would
        # cut the wait short, and h2 could start before h1's next process has reported the orphans.
        if notice is Notice.ORPHANED:
            self._remote[instance] = RemoteResources(index, now.plus(ORPHANED_TTL_NS), orphaned_at=now)
        elif (
            index > before.record
            or before.orphaned_at is None
            or now.since(before.orphaned_at) >= NEXT_PROCESS_NS
        ):
            self._remote[instance] = RemoteResources(index, now.plus(STOPPING_TTL_NS))

    def confirm_fenced(self, term: int, index: int) -> None:
        """Record that the leader of `term` has proof that the host of the open record `index` is off."""
        self._fenced = max(self._fenced, _Evidence(term, index))

    def note_fence_failed(self, term: int, index: int) -> None:
        """Record that the fence script of the leader of `term` has failed for the host of record `index`."""
        self._unfenced = max(self._unfenced, _Evidence(term, index))

    def confirm_unanswered(self, term: int, index: int) -> None:
        """Record that no host answered the probes that the leader of `term` requested for record `index`."""
        self._unanswered = _Evidence(term, index)

    def _forget(self, instance: Instance, index: int) -> None:
        if instance in self._remote and self._remote[instance].is_covered_by(index):
            del self._remote[instance]

    def has_failed(self, record: Record) -> bool:
        """Return True if this host failed to stop its resources, and any later leader will know that."""
        if self.is_own(record):
            return record.stop_failures > 0 and not self._has_stopped(record)
        return self.local_report is not None and self.local_report.stop_failures > 0

    def orphaned_record(self, record: Record) -> int:
        """Return the record whose resources a dead supervisor has left running on this host, or 0.

        A supervisor reports a record before it starts anything under it, so `idle` means that nothing is
        running.
        """
        report = self.local_report
        if report is not None and report.idle:
            return 0
        if self.is_own(record):
            return record.index
        return report.record if report else 0

    def decide(self, now: Instant, record: Record, leadership: LeaderView | None) -> TakeoverPlan:
        """Decide whether to wait, fence or start, given the latest applied takeover record.

        `leadership` is None on a follower.
        """
        self._track_term(leadership)
        if record.done:
            self._forget(record.instance, record.index)
        if leadership is None:
            return self._follow(now, record)
        if leadership.is_active and record.term == leadership.term:
            # The record has just been opened: its resources have yet to start.
            self._authorized = max(self._authorized, record.index)
        if self._has_started(record):
            self._started_term = leadership.term
        # h2 may finish its wait long before it can start, for example while it is ineligible. Without these
        # checks it would ignore h1's late report of a failed stop (P6.11), or an emergency start on h3
        # (P6.14), and start a second copy.
        if self._state is TakeoverState.CLEARED:
            self._observe_blockers(now, is_blocked=not leadership.may_start)
            if self._stop_failures(record):
                self._transition(TakeoverTrigger.STOP_FAILED)
            elif self._holds_elsewhere(now, record) or self._unheard(now, leadership):
                self._transition(TakeoverTrigger.RUNNING_ELSEWHERE)
            elif self._owes_fence(record, leadership):
                self._transition(TakeoverTrigger.FENCE_DUE)
        # Each returns its plan, or the trigger that leads to a later state.
        steps: dict[
            TakeoverState, Callable[[Instant, Record, LeaderView], TakeoverPlan | TakeoverTrigger]
        ] = {
            TakeoverState.CATCHING_UP: self._catch_up,
            TakeoverState.WAITING: self._wait,
            TakeoverState.CLEARED: self._lead,
        }
        while isinstance(result := steps[self._state](now, record, leadership), TakeoverTrigger):
            self._transition(result)
        return result

    def _transition(self, trigger: TakeoverTrigger) -> None:
        require((self._state, trigger) in TRANSITIONS, "invalid transition", self._state, trigger)
        self._state = TRANSITIONS[self._state, trigger]

    def _track_term(self, leadership: LeaderView | None) -> None:
        """Start over in each term, even if this node was not seen as a follower in between."""
        term = leadership.term if leadership else 0
        if term == self._term:
            return
        self._term = term
        if self._state is not TakeoverState.FOLLOWING:
            self._transition(TakeoverTrigger.DEPOSED)
        if leadership:
            self._transition(TakeoverTrigger.ELECTED)
            self._polled_at = leadership.since
            self._resumed_at = leadership.since
            self._unblocked_at = None
            self._fencing_since = None

    def _follow(self, now: Instant, record: Record) -> TakeoverPlan:
        """FOLLOWING: keep reporting the result of this host's stop until the record reflects it."""
        if not self.is_own(record) or not self._stop_entry(record):
            return TakeoverPlan()
        if self._reported.record != record.index or now.reached(self._reported.repeat_at):
            self._reported = _SentNotice(record.index, repeat_at=now.plus(NOTICE_INTERVAL_NS))
            notice = (
                Notice.STOPPED if self._has_stopped(record) else failure_notice(self._stop_failures(record))
            )
            return TakeoverPlan(report=record.index, due=self._reported.repeat_at, notice=notice)
        return TakeoverPlan(due=self._reported.repeat_at)

    def _catch_up(
        self, now: Instant, record: Record, leadership: LeaderView
    ) -> TakeoverPlan | TakeoverTrigger:
        """CATCHING_UP: do nothing until `record` is known to be the latest."""
        if leadership.is_ready:
            return TakeoverTrigger.CAUGHT_UP
        return TakeoverPlan("waiting for its first log entry to be applied")

    def _wait(self, now: Instant, record: Record, leadership: LeaderView) -> TakeoverPlan | TakeoverTrigger:
        """WAITING: hold back until the previous resources count as stopped, and fence if necessary."""
        self._observe_stall(now)
        time_to_stop = self._time_to_stop(now, record, leadership)
        fence = self._to_fence(now, record, leadership, is_late=not time_to_stop)
        proof = self._need_for_proof(record, leadership, is_silent=fence > 0)
        self._fencing_since = (self._fencing_since or now) if fence else None
        holds = [*proof, *(time_to_stop or self._time_to_fence(now, record, leadership))]
        self._observe_blockers(now, is_blocked=bool(holds) or not leadership.may_start)
        holds += self._holds_elsewhere(now, record) + self._unheard(now, leadership)
        if not holds:
            return TakeoverTrigger.WAIT_ENDED
        first = holds[0]
        promise_ns = self._trusted_promise_ns(record, leadership)
        probe_in_ns = now.until(leadership.since.plus(promise_ns - _PROBE_AHEAD_NS)) if promise_ns else 0
        is_probe_due = self._may_probe(record, leadership) or (promise_ns and not probe_in_ns)
        poll_at = now.plus(min(probe_in_ns or _POLL_INTERVAL_NS, _POLL_INTERVAL_NS))
        return TakeoverPlan(
            blocker=first.reason.value.format(host=self._name(first.instance)),
            until=first.until,
            propose=self._once(leadership, record, self._stop_entry(record)),
            due=min([*(hold.until for hold in holds if hold.until), poll_at], key=now.until),
            needs_proof=bool(proof),
            fence=fence,
            probe=record.index if is_probe_due else 0,
            emergency=first.instance if first.reason is HoldReason.EMERGENCY else "",
        )

    def _lead(self, now: Instant, record: Record, leadership: LeaderView) -> TakeoverPlan:
        """CLEARED: commit the result of a stop, then obtain a record, then run the resources under it."""
        stop_entry = self._stop_entry(record)
        if stop_entry or not leadership.is_active:
            # With a database, only a host that has passed the promotion check is LEADER.
            is_early = leadership.needs_nomination and leadership.is_active
            plan = _BEFORE_NOMINATION if is_early else TakeoverPlan(leadership.yield_reason)
            return plan._replace(propose=self._once(leadership, record, stop_entry))
        if not self.is_own(record):
            entry = self._replace_entry(record, leadership.pause)
            is_open = entry is not None and entry[0] == takeover_record.OPEN
            if leadership.needs_nomination and is_open and not self.is_opening(record, leadership):
                return _BEFORE_NOMINATION._replace(is_at_promotion_check=True)
            return TakeoverPlan(propose=self._once(leadership, record, entry))
        self._authorized = record.index
        # The extension goes first. Once the record is managed again, h2 trusts its limits (P6.10).
        entry = self._extend_entry(record) or self._managed_entry(record, leadership.pause)
        return TakeoverPlan(record=record.index, propose=self._once(leadership, record, entry))

    def _replace_entry(self, record: Record, pause: Pause) -> bytes | None:
        """Return the entry that supersedes `record`, whose resources count as stopped, or None."""
        if pause.is_on or not self.local_report:
            return None
        if self.local_report.has_resources:
            return self._open_entry(self.local_report, NO_RECORD)
        # No new record replaces it, and a pause would keep it open.
        return None if record.done else encode_done(record.index)

    def _stop_entry(self, record: Record) -> bytes | None:
        """Return an entry with the result of the stop under `record`, unless the log already has it."""
        if self._has_stopped(record):
            return encode_done(record.index)
        failures = self._stop_failures(record)
        return encode_stop_failed(record.index, failures) if failures > record.stop_failures else None

    def _stop_failures(self, record: Record) -> int:
        """Return how often the stop under the open record `record` is known to have failed."""
        if record.done:
            return 0
        if self.is_own(record):
            return max(record.stop_failures, self.local_report.stop_failures if self.local_report else 0)
        failed = self._failed.get(record.instance, _FailedStops())
        return max(record.stop_failures, failed.failures if failed.record == record.index else 0)

    def _open_entry(self, report: Report, record: Record) -> bytes:
        """Return an entry that extends this host's `record`, or opens one if that is `NO_RECORD`."""
        own_ns = self._delay if takeover_record.allows_processes(report.stop_limit_ns) else 0
        delay_ns = max(own_ns, report.vip_expiry_ns, report.watchdog_delay_ns, self.follower_wait_ns)
        limit_ns = record.with_promise(report.stop_limit_ns, self._term, self._own_promise_ns(record))
        return encode_open(self._own, delay_ns, limit_ns, needs_proof=record.needs_proof or self._needs_proof)

    def _own_promise_ns(self, record: Record) -> int:
        report = self.local_report
        return report.promise_ns if report and 0 < report.record == record.index else 0

    def _extend_entry(self, record: Record) -> bytes | None:
        """Return an entry that extends this host's open record if it no longer covers the resources."""
        report = self.local_report
        if report and (
            report.stop_limit_ns > record.stop_time_ns
            or (self._needs_proof and not record.needs_proof)
            or report.vip_expiry_ns > record.delay_ns
            or report.watchdog_delay_ns > record.delay_ns
            or self.follower_wait_ns > record.delay_ns
            or self._own_promise_ns(record) > record.promise_ns(self._term)
        ):
            return self._open_entry(report, record)
        return None

    def _managed_entry(self, record: Record, pause: Pause) -> bytes | None:
        """Return the entry that marks this host's record `is_managed` again after a pause, if that is due."""
        report = self.local_report
        if record.is_managed or pause.is_on or report is None or report.pause_index != pause.index:
            return None
        return encode_managed(record.index, pause.index)

    def is_own(self, record: Record) -> bool:
        """Return True if `record` is open and belongs to this host."""
        return not record.done and record.instance == self._own

    def is_undisputed(self, record: Record) -> bool:
        """Return True if `record` is this host's, and no other has reported an emergency start since."""
        return self.is_own(record) and all(each.record <= record.index for each in self._remote.values())

    def _is_remote(self, record: Record) -> bool:
        return not record.done and record.instance != self._own

    def must_yield(self, record: Record, pause: Pause, leader: Instance) -> bool:
        """Return True if this host's emergency start must end for `leader`, an eligible peer (P6.14).

        That is so if it runs the resources, or will without any proof. `record` and `pause` must be current.
        """
        # If h3 yielded to a leader that is held up by a pause, a failed stop or the need for proof, the
        # resources would run nowhere. The record of h3 or of the leader needs no proof from a lost host, so
        # there h3 must yield, or the leader would wait for its emergency forever.
        if not (self.local_report and self.local_report.emergency.resources) or pause.is_on:
            return False
        if record.done:
            return True
        if record.instance == leader:
            return not record.stop_failures
        return self.is_own(record) or not self._lacks_proof(record)

    def awaits(self, record: Record, term: int) -> bool:
        """Return True if the leader of `term` is waiting for another host's resources under `record`."""
        is_cleared = self._state is TakeoverState.CLEARED and term == self._term
        return self._is_remote(record) and not is_cleared

    @property
    def _needs_proof(self) -> bool:
        """True if this host has a required fence (P6.9), or a disk that two hosts could mount (P6.17)."""
        return self._is_fence_required or bool(self.local_report and self.local_report.disks)

    def _lacks_proof(self, record: Record) -> bool:
        """Return True if the resources under `record` may keep running however long their host is silent."""
        # The delay assumes that h1 stops when its lease ends. A pause lifts that rule (P6.10), a failed stop
        # has broken it (P6.11), and a required fence on either host means that the operator does not trust it
        # (P6.9). In each case h2 would otherwise start while h1 may still be running.
        # The disks of h2 count too, because the record of h1 may not name its own (P6.17).
        is_wanted_here = self._needs_proof if record.allows_processes else self._is_fence_required
        is_demanded = record.needs_proof or is_wanted_here
        return is_demanded or not record.is_managed or self._stop_failures(record) > 0

    def _may_probe(self, record: Record, leadership: LeaderView) -> bool:
        """Return True if unanswered probes can replace the takeover delay of `record` (P6.8)."""
        # A probe finds only addresses, so h2 would otherwise start beside a database that h1 is still
        # stopping. Without known silence, as after a RELEASE, h2 is elected so early that h1 may still
        # have a VIP that the probes miss.
        return (
            self._is_remote(record)
            and not record.allows_processes
            and not self._lacks_proof(record)
            and leadership.silence_ns > 0
        )

    def _trusted_promise_ns(self, record: Record, leadership: LeaderView) -> int:
        """Return the promise of the host of `record`, if this leader may rely on it; otherwise 0 (P6.20)."""
        # h1 keeps a promise only in the term in which it has made it: it may run an older release in the
        # next. And after a RELEASE, h2 is elected before the moment from which h1's keeper counts.
        promise_ns = record.promise_ns(leadership.outlasted_term)
        is_distrusted = self._delay > promise.LONGEST_DELAY_NS or self._lacks_proof(record)
        return promise_ns if promise.is_binding(promise_ns) and not is_distrusted else 0

    def _is_gone(self, record: Record, leadership: LeaderView) -> bool:
        """Return True if unanswered probes have ended the wait for `record` (P6.8)."""
        return self._may_probe(record, leadership) and self._is_unanswered(record)

    def _is_unanswered(self, record: Record) -> bool:
        return self._unanswered == _Evidence(self._term, record.index)

    def _owes_fence(self, record: Record, leadership: LeaderView) -> bool:
        """Return True if the fence script must have its attempt before this leader starts (P6.9)."""
        return (
            leadership.fence_timeout_ns > 0
            and leadership.may_start
            and self._is_remote(record)
            and not self._has_stopped(record)
            and not self._is_gone(record, leadership)
            and self._unfenced != _Evidence(self._term, record.index)
        )

    def _time_to_fence(self, now: Instant, record: Record, leadership: LeaderView) -> list[Hold]:
        """Return the hold that lets the fence script finish, unless it has had its attempt."""
        if self._fencing_since is None or not self._owes_fence(record, leadership):
            return []
        until = self._fencing_since.plus(leadership.fence_timeout_ns + FENCE_MARGIN_NS)
        if now.reached(until):
            self.note_fence_failed(self._term, record.index)
            return []
        return [Hold(HoldReason.UNCONFIRMED, record.instance, until)]

    def _to_fence(self, now: Instant, record: Record, leadership: LeaderView, *, is_late: bool) -> int:
        """Return the index of `record` if its host should be fenced, or 0.

        `is_late`: the host has used up its time to stop, so signs of life no longer protect it.
        """
        # Without these checks, h2 would power off h1 during a pause (P6.10), when it cannot take over itself,
        # or after h1 has reported its stop (P6.9). It would even fence itself over its own record.
        if not leadership.may_start or not self._is_remote(record) or self._has_stopped(record):
            return 0
        instance = record.instance
        index = record.index
        remote = self._remote.get(instance)
        ack = self._last_ack(instance)
        is_stopping = remote is not None and remote.record == index and not now.reached(remote.until)
        is_responsive = ack is not None and not now.reached(ack.plus(SILENT_NS))
        is_silent = now.reached(self._delay_end(leadership, SILENT_NS))
        failures = self._stop_failures(record)
        if failures:
            is_late = failures >= FENCE_AFTER_FAILURES  # a responsive host gets one retry
        # Until h1 is late, a notice or an acknowledgment protects it, or h2 would power it off in the middle
        # of an orderly stop. `is_silent` gives h1 time to send either to the new leader (P6.9).
        return index if is_late or (is_silent and not is_stopping and not is_responsive) else 0

    def _has_stopped(self, record: Record) -> bool:
        """Return True if the resources under the open record `record` have stopped or never started."""
        if record.done:
            return False
        # The index must match, or h1's report about its previous record would let h2 start beside the copy
        # that h1 has started since (P6.2).
        is_fenced = self._fenced == _Evidence(self._term, record.index)
        if record.index == self._stopped.get(record.instance) or is_fenced:
            return True
        if record.instance != self._own or self.local_report is None or not self.local_report.idle:
            return False
        # Being idle is not enough (P6.2): h1 is also idle just before it starts, and would close the record
        # that it is about to use. The first comparison shows that the supervisor is finished with the record.
        # The second covers a record that it never received, because h1 restarted or began a switchover first.
        # Without it that record would stay open, and h2 would wait for an idle host.
        return record.index <= self.local_report.stopped_through or self._authorized < record.index

    def _may_have_started(self, record: Record) -> bool:
        """Return True if this host's open record is in use, other than by a previous run's leftovers."""
        return self._authorized == record.index or self._is_running_under(record)

    def _is_running_under(self, record: Record) -> bool:
        report = self.local_report
        return (
            report is not None
            and not report.idle
            and report.record == record.index
            and report.state not in (State.STOPPING, State.STOP_FAILED)
        )

    def _need_for_proof(self, record: Record, leadership: LeaderView, *, is_silent: bool) -> list[Hold]:
        """Return the hold of another host's `record` that time does not end, if there is one."""
        if not (self._is_remote(record) and self._lacks_proof(record)):
            return []
        if leadership.pause.is_on:
            reason = HoldReason.PAUSED
        elif self._stop_failures(record):
            reason = HoldReason.STOP_FAILED
        else:
            reason = HoldReason.UNCONFIRMED if is_silent else HoldReason.STOPPING
        return [Hold(reason, record.instance)]

    def _time_to_stop(self, now: Instant, record: Record, leadership: LeaderView) -> list[Hold]:
        """Return the hold that gives the host of `record` time to stop, unless that time is over (P6.3)."""
        if record.done or (self.is_own(record) and self._may_have_started(record)):
            return []
        delay = self._delay_for(record, leadership)
        limit = leadership.since.plus(max(record.stop_time_ns, delay))
        delay_end = self._delay_end(leadership, delay)
        remote = self._remote.get(record.instance)
        # h1 may be cut off and unable to report. Without the delay, h2 would start before h1 has noticed the
        # end of its lease and stopped (P6.4).
        if not now.reached(delay_end) and not self._is_gone(record, leadership):
            end = delay_end
        elif self.is_own(record) and self.local_report and not self.local_report.idle:
            # This host is still stopping what its previous run left behind. If the delay ended the wait, it
            # would take over in the middle of that stop.
            end = limit
        elif remote and remote.record == record.index:
            # h1's stop is outlasting the delay, and h2 would start beside it (P6.3). The notice expires, so
            # that h2 does not wait for the whole limit if h1 dies meanwhile.
            end = remote.until
        else:
            return []
        reason = HoldReason.STOPPING_HERE if self.is_own(record) else HoldReason.STOPPING
        # Without the limit, a stop that hangs on h1 would block h2 for as long as h1 sends notices (P6.3).
        until = min(end, limit, key=now.until)
        return [] if now.reached(until) else [Hold(reason, record.instance, until)]

    def _delay_for(self, record: Record, leadership: LeaderView) -> int:
        """Return how long after the election the host of `record` is late, unless it reports a slow stop."""
        # The delay of a record that needs proof is only there for a leader that cannot read that demand.
        recorded = self._delay if record.needs_proof else record.delay_ns
        delay = max(recorded, self._delay) if record.allows_processes else recorded
        # A VIP that is still there shows that h1 has not kept its promise.
        has_no_vips = self.local_report is not None and not self.local_report.vips
        if has_no_vips or self._is_unanswered(record):
            delay = min(self._trusted_promise_ns(record, leadership) or delay, delay)
        # A late host is fenced even if it responds, so h1 must have had the time to report (P6.9).
        may_be_fenced = record.needs_proof or leadership.fence_timeout_ns > 0
        return max(delay, SILENT_NS) if may_be_fenced else delay

    def _holds_elsewhere(self, now: Instant, record: Record) -> list[Hold]:
        """Return a hold for each host that reports resources outside `record`, the longest first.

        This happens if a leader that had just started missed their notices and opened the next record, and
        during an emergency start, whose notices name a record that does not exist yet (P6.14). Only the
        end of those notices ends the wait for an emergency.
        """
        # Once h2 has started, waiting prevents no overlap. It would only take the resources from h2 (P6.14).
        if self._unblocked_at is None or self._started_term == self._term:
            return []
        # A stop that hangs on h1 must not block h2 forever, unless h2 needs proof (P6.9). With only
        # the delay as its limit, h2 would start before h1's next process has reported its orphans (P6.5).
        limit = None if self._needs_proof else self._unblocked_at.plus(max(self._delay, ORPHANED_TTL_NS))
        holds = []
        for instance, remote in sorted(self._remote.items(), key=lambda item: item[1].until, reverse=True):
            if instance == self._own or now.reached(remote.until):
                continue
            if remote.record > record.index:
                holds.append(Hold(HoldReason.EMERGENCY if record.index else HoldReason.HANDOVER, instance))
            elif instance != record.instance or not remote.is_covered_by(record.index):
                # The latest record does not cover these resources. Without this hold, h2 would start beside
                # them as soon as that record is closed (P6.3).
                until = min(remote.until, limit or remote.until, key=now.until)
                holds.append(Hold(HoldReason.STOPPING, instance, until))
        return [hold for hold in holds if not (hold.until and now.reached(hold.until))]

    def _unheard(self, now: Instant, leadership: LeaderView) -> list[Hold]:
        """Return the hold that gives every server time to report a running copy to the first leader."""
        # h2 and a witness can elect h2 before h3 knows that it is a member, and h2 would start beside the
        # copy on h3. Its notice precedes its first acknowledgment (P6.16).
        until = leadership.since.plus(max(self._delay, STOPPING_TTL_NS))
        has_units = self.local_report is not None and self.local_report.units
        if not (leadership.unheard and has_units) or now.reached(until):
            return []
        return [Hold(HoldReason.UNHEARD, leadership.unheard, until)]

    def find_duplicates(self, now: Instant, record: Record) -> list[Instance]:
        """Return the other hosts that report running resources outside any record up to `record`."""
        heard = (each for each in self._remote.items() if not now.reached(each[1].until))
        return [instance for instance, remote in heard if remote.record > record.index]

    def has_begun(self, record: Record, term: int) -> bool:
        """Return True if the leader of `term` has opened a record, or is this host and runs its resources."""
        return record.term == term or self._opens(record, term) or self._started_term == term

    def _has_started(self, record: Record) -> bool:
        """Return True if this leader has opened `record`, or its resources under it are still intact."""
        # After a pause, h2 may still run everything under an older term's record, and must not give that up
        # for an emergency start on h3. If some of it has stopped, h2 has to wait, or it would restart that
        # part beside h3's copy (P6.14).
        is_interrupted = self.local_report is not None and self.local_report.interrupted
        is_intact = self._is_running_under(record) and not is_interrupted
        return self.is_own(record) and (record.term == self._term or is_intact)

    def _observe_blockers(self, now: Instant, *, is_blocked: bool) -> None:
        self._unblocked_at = None if is_blocked else self._unblocked_at or now

    def _observe_stall(self, now: Instant) -> None:
        if now.since(self._polled_at) > STALL_NS:
            self._resumed_at = now
            # The notices that would have renewed these may still be queued.
            for instance, remote in self._remote.items():
                if not self._polled_at.reached(remote.until):
                    until = later(remote.until, now.plus(STALL_GRACE_NS))
                    self._remote[instance] = remote._replace(until=until)
        self._polled_at = now

    def _delay_end(self, leadership: LeaderView, delay: int) -> Instant:
        """Return when `delay` ends: that long after the election, or later if this node has stalled."""
        end = leadership.since.plus(delay)
        has_stalled = self._resumed_at != leadership.since
        return later(end, self._resumed_at.plus(STALL_GRACE_NS)) if has_stalled else end

    def _once(self, leadership: LeaderView, record: Record, body: bytes | None) -> bytes | None:
        """Return `body`, or None if this leader has already proposed it."""
        # A proposal can be lost with its term, and a record that is committed during a pause is ignored
        # (P6.10). Without the term and the pause in the key, h2 would never propose that record again, and
        # would start nothing. `_opens` needs the record.
        key = _ProposalKey(leadership.term, leadership.pause.index, record.index, body)
        if body is None or key == self._proposed:
            return None
        self._proposed = key
        return body

    def is_clear(self, record: Record, term: int) -> bool:
        """Return True if this host is idle and has no record that is open or was proposed in `term`."""
        is_idle = self.local_report is None or self.local_report.idle
        return is_idle and not self.is_own(record) and not self._opens(record, term)

    def is_settled(self, record: Record, term: int) -> bool:
        """Return True if neither the result of this host's stop nor a new record awaits commit."""
        if self.is_own(record):
            return self._stop_entry(record) is None
        return not self._opens(record, term)

    def is_opening(self, record: Record, leadership: LeaderView) -> bool:
        """Return True if this leader has proposed a record after `record`, and no pause has canceled it."""
        return self._opens(record, leadership.term) and self._proposed.pause_index == leadership.pause.index

    def is_holding(self, record: Record, leadership: LeaderView | None) -> bool:
        """Return True if resources may run here under `record`, or are about to under it or the next."""
        if not self.is_own(record):
            return leadership is not None and self.is_opening(record, leadership)
        is_running = self.local_report is not None and not self.local_report.idle
        return is_running or (leadership is not None and record.term == leadership.term)

    def _opens(self, record: Record, term: int) -> bool:
        """Return True if the leader of `term` has proposed to open a record after `record`."""
        proposed = self._proposed
        is_open = proposed.body is not None and proposed.body[0] == takeover_record.OPEN
        return is_open and proposed.term == term and proposed.record == record.index
