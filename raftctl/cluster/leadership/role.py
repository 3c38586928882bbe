"""Ties Raft leadership to this host's resources (P6): takeover, switchover and resignation. Pure.

`takeover.py` decides when a leader may start its resources, and `switchover.py` sequences a planned move.
This module also passes the host's `Eligibility` to the core, and starts a switchover when a healthier host is
available. With a replicated database, `promotion.py` has a say in all of these.
"""

from __future__ import annotations

from typing import Callable

from raftctl.cluster.database.fitness import PromotionContext
from raftctl.cluster.database.promotion import Promotions
from raftctl.cluster.database.promotion_check import PromotionState
from raftctl.cluster.leadership.follower_runs import SharedFollowerRuns
from raftctl.cluster.leadership.maintenance import PauseContext, Pauses
from raftctl.cluster.leadership.switchover import Switchovers
from raftctl.cluster.leadership.takeover import NO_RECORD, LeaderView, Takeover, TakeoverPlan
from raftctl.cluster.peers.reach import Reach
from raftctl.cluster.store.applier import Applier
from raftctl.cluster.store.requests import (
    ClientRequests,
    NodeRequest,
    NodeRequestHandler,
    NodeResponse,
    refuse,
)
from raftctl.cluster.visible_state import SilentHost, Wait
from raftctl.failover.causes import Cause, Reason, describe
from raftctl.failover.follower_hook import wait_ns
from raftctl.failover.model import Eligibility, Notice, Report, State
from raftctl.failover.notices import decode_notice, encode_notice
from raftctl.kv.locks import DRILL_KEY, DRILL_TTL_MS
from raftctl.kv.rules import OUTDATED_PREFIX
from raftctl.kv.takeover_record import Pause, Record, encode_done
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision, EligibilityChanged, Move, Proposed, Rejected, Resigned, View
from raftctl.raft.messages import TAKEOVER, Instance
from raftctl.util.addresses import parse
from raftctl.util.instants import LONG_AGO, Instant, later
from raftctl.util.quantities import MILLISECOND
from raftctl.util.refusals import Refusal, RefusalReason

# How long a shutdown waits for the stop of its resources to be committed. Without a quorum that never
# happens; the shutdown then continues, and the next leader waits instead.
RESIGN_NS = 2_000_000_000
# How often a leader with a health problem looks for a healthier successor.
_SUCCESSOR_POLL_NS = 250_000_000
# How often a leader visits the promotion check, which has deadlines.
_PROMOTION_POLL_NS = 50_000_000
# The minimum interval between health-based switchovers, in case one is aborted.
_SWITCHOVER_RETRY_NS = 2_000_000_000
# How long the only host with a running copy waits to be made the leader. Its checks must pass first.
_HANDOVER_NS = 15_000_000_000

_PENALTIES = {eligibility: penalty for penalty, eligibility in enumerate(Eligibility)}
# The outlook of a host on which the resources keep failing (P5.7).
_KEEPS_FAILING = _PENALTIES[Eligibility.LAST_RESORT]


class FenceConfirmations(NodeRequestHandler):
    """The pending `fence confirm` requests. Call only within a tick."""

    def __init__(self) -> None:
        self.queue: dict[int, NodeRequest] = {}

    def submit(self, request: NodeRequest) -> None:
        self.queue[request.token] = request

    def withdraw(self, token: int) -> bool:
        return self.queue.pop(token, None) is not None


class LeaderRole:
    """Executes the decisions of `Takeover`, and reports this host's eligibility to the core.

    Call only within a tick. `index` is the `record` of the latest `TakeoverPlan`.
    """

    def __init__(
        self,
        *,
        own: Instance,
        core: Core,
        applier: Applier,
        requests: ClientRequests,
        switchovers: Switchovers,
        pauses: Pauses,
        confirmations: FenceConfirmations,
        promotions: Promotions,
        reach: Reach,
        delay: int,
        report: Callable[[View | None, bytes], None],
        needs_proof: bool = False,
        preempt_delay_ns: int | None = None,
        fence_timeout_ns: int = 0,
    ) -> None:
        """`report` sends a stop notice to the leader of a view, or to all peers if the view is None.

        See `Takeover` for `delay` and `needs_proof`. This host may preempt a leader once it has been fully
        eligible, in a cluster with a leader, for `preempt_delay_ns`; if that is None, it never does.
        """
        self._core = core
        self._applier = applier
        self._requests = requests
        self._switchovers = switchovers
        self._own = own
        self._report = report
        self._pauses = pauses
        self._promotions = promotions
        self._reach = reach
        self._takeover = Takeover(own, delay, self._name, needs_proof=needs_proof, last_ack=core.last_ack)
        self.follower_runs = SharedFollowerRuns(core, applier, requests)
        self._resign_by: Instant | None = None
        self._confirmations = confirmations
        self._may_lead_at_start = core.may_lead  # applies until the controller's first report
        self.is_drained = False
        self._preempt_delay_ns = preempt_delay_ns
        self._fence_timeout_ns = fence_timeout_ns
        self._preempt_at: Instant | None = None
        self._drill = 0, LONG_AGO  # the revision of a drill's lock, and when that expires
        self._rating: EligibilityChanged | None = None  # the last value passed to the core
        self._led_term = 0  # the last term in which this process was LEADER
        self._is_pinned = False  # a pause keeps the resources here, whatever the health
        self._switchover_at: Instant | None = None
        self._is_orphaned = False
        self._yield_at: Instant | None = None  # see `_hand_over`
        self._awaits_leadership = False
        # Whether this LEADER's resources have started, or it has none.
        self.has_started = False
        self.is_last_host = False  # as in `ClusterView`
        self._inherited = 0, NO_RECORD  # the last term that this node led, and the record at its start
        self.wait: Wait | None = None
        self.index = 0
        self.has_resigned = False

    def receive_report(self, report: Report) -> None:
        """Store the latest report from this host's resource controller."""
        self._takeover.local_report = report

    def set_drained(self, drained: bool) -> None:
        self.is_drained = drained

    def set_fence_timeout(self, timeout_ns: int) -> None:
        """Set the timeout of this host's fence script, or 0 if it has none."""
        self._fence_timeout_ns = timeout_ns

    def receive_notice(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a stop notice from `instance` or its supervisor; may raise `ProtocolError`."""
        # A former member's frame counts too if the latest takeover record names it.
        if self._core.configuration.find(instance) or self._record.instance == instance:
            self._takeover.receive_notice(now, instance, body)

    def confirm_fenced(self, term: int, index: int) -> None:
        """Record that a fence requested in `term` has succeeded for the host of record `index`."""
        self._takeover.confirm_fenced(term, index)

    def note_fence_failed(self, term: int, index: int) -> None:
        """Record that a fence requested in `term` has failed for the host of record `index`."""
        self._takeover.note_fence_failed(term, index)

    def confirm_unanswered(self, term: int, index: int) -> None:
        """Record that no host answered the probes requested in `term` for the VIPs of record `index`."""
        self._takeover.confirm_unanswered(term, index)

    def _respond(self, token: int, response: NodeResponse | None) -> None:
        """Respond to a request, or pass it on to the next leader if `response` is None."""
        if response:
            self._requests.complete(token, response)
        else:
            self._requests.reject(Rejected(token))

    def _check_confirmations(self, now: Instant) -> None:
        """Process the `fence confirm` requests once this leader is known to be up to date."""
        is_leader = self._core.role == LEADER
        if is_leader and not self._is_authoritative(now):
            return
        queue = self._confirmations.queue
        self._confirmations.queue = {}
        for request in queue.values():
            self._respond(request.token, self._confirm_fence(request) if is_leader else None)

    def _confirm_fence(self, request: NodeRequest) -> NodeResponse:
        record = self._record
        key = request.body.decode("utf-8", "replace")
        is_blocking = self._takeover.awaits(record, self._core.term) or (
            record.stop_failures and not record.done
        )
        if is_blocking and self._host_of(record).key == key:
            self._takeover.confirm_fenced(self._core.term, record.index)
            return NodeResponse(None)
        return refuse(Refusal(RefusalReason.FENCE_NOT_NEEDED, self._core.name_at(key)))

    def resign(self, now: Instant, election_max: int) -> None:
        """Release the term once the stop of the resources is committed, or at most `RESIGN_NS` from now."""
        self._resign_by = now.plus(min(election_max, RESIGN_NS))

    @property
    def is_paused(self) -> bool:
        return self._pauses.is_on_or_proposed(self._pause)

    @property
    def has_finished_stop(self) -> bool:
        """Whether nothing runs here or is about to, or else the stop has failed, and the log says so."""
        return self._takeover.is_clear(self._record, self._core.term) or self._takeover.has_failed(
            self._record
        )

    @property
    def has_only_vips(self) -> bool:
        """Whether this host has an open record that covers only VIPs."""
        return self._takeover.is_own(self._record) and not self._record.allows_processes

    def orphaned(self, now: Instant, *, has_stopped: bool = False) -> None:
        """Notify all peers of the resources that a dead supervisor left, and release the term at once (P6).

        Unless `has_stopped`, the next leader waits for them to stop, for at most `ORPHANED_TTL_NS`.
        """
        index = self._takeover.orphaned_record(self._record)
        if index:
            self._report(None, encode_notice(Notice.STOPPED if has_stopped else Notice.ORPHANED, index))
        self._resign_by = now
        self._is_orphaned = True

    def _update_eligibility(self, now: Instant) -> Instant | None:
        """Tell the core whether this host may lead. Return when to call again, or None."""
        rating = self._rate()
        if rating.may_lead and (objection := self._promotions.objection):
            rating = EligibilityChanged(False, objection, _PENALTIES[Eligibility.INELIGIBLE])
        if self._core.role != LEADER and self._reach.is_distrusted(now):
            # This also restarts the preempt delay. A leader moves only on the controller's verdict (P5.8).
            rating = rating._replace(
                penalty=max(rating.penalty, _PENALTIES[Eligibility.LAST_RESORT]),
                outlook=_PENALTIES[Eligibility.UNHEALTHY] if self._reach.is_suspected else rating.outlook,
            )
        if self._own in self.outdated:
            rating = rating._replace(penalty=max(rating.penalty, _PENALTIES[Eligibility.LAST_RESORT]))
        is_stable = rating.may_lead and not rating.penalty and self._core.view().leader is not None
        if not is_stable or self._preempt_delay_ns is None:
            self._preempt_at = None
        elif self._preempt_at is None:
            self._preempt_at = now.plus(self._preempt_delay_ns)
        preempt_at = self._preempt_at and later(self._preempt_at, self._find_end_of_drill(now))
        may_preempt = preempt_at is not None and now.reached(preempt_at)
        rating = rating._replace(preempt=may_preempt)
        # After a resume, delay any switchover until the operator has the response.
        self._is_pinned = self._takeover.is_own(self._record) and (
            self._pauses.is_on_or_proposed(self._pause) or (self._is_pinned and self._pauses.is_busy)
        )
        if self._is_pinned:
            rating = EligibilityChanged(True, "the cluster is paused, so the resources stay here")
        if rating != self._rating:
            self._rating = rating
            self._core.step(now, rating)
        return None if may_preempt else preempt_at

    @property
    def outdated(self) -> tuple[Instance, ...]:
        """The members that `deploy` has left with old files (P5.10)."""
        return tuple(
            member.instance
            for member in self._core.configuration.members
            if self._applier.store.get((OUTDATED_PREFIX + parse(member.address).host).encode())
        )

    def _find_end_of_drill(self, now: Instant) -> Instant:
        """Return until when a drill suspends preemption, which would not wait for a standby's monitors."""
        _, revision = self._applier.store.get(DRILL_KEY) or (b"", 0)
        if revision != self._drill[0]:
            self._drill = revision, now.plus(DRILL_TTL_MS * MILLISECOND) if revision else LONG_AGO
        return self._drill[1]

    def _rate(self) -> EligibilityChanged:
        """Combine the controller's verdict with what it does not know: the drain, and who led last."""
        report = self._takeover.local_report
        if self.is_drained:
            return EligibilityChanged(False, "drained by an operator")
        if report is None:
            return EligibilityChanged(self._may_lead_at_start, "not checked yet")
        eligibility = report.eligibility
        may_lead = eligibility is not Eligibility.INELIGIBLE and (
            self._is_incumbent or eligibility is not Eligibility.UNHEALTHY
        )
        return EligibilityChanged(
            may_lead,
            describe(report.cause) if report.cause else "eligible to lead",
            _PENALTIES[eligibility],
            outlook=_PENALTIES[report.outlook],
        )

    @property
    def _is_incumbent(self) -> bool:
        """Whether this process has been LEADER, and no other host has taken over since."""
        core = self._core
        return self._led_term > 0 and (
            self._record.instance == self._own or (core.role == LEADER and core.term == self._led_term)
        )

    def _switch_to_healthier_host(self, now: Instant) -> Instant | None:
        """Start a switchover if this leader is unhealthy and a better host exists. Return the next poll."""
        report = self._takeover.local_report
        core = self._core
        self.is_last_host = core.role == LEADER and not core.may_have_successor(now, _KEEPS_FAILING)
        if core.role != LEADER or self._pauses.is_on_or_proposed(self._pause) or report is None:
            return None
        if report.emergency.resources and report.eligibility is Eligibility.DEGRADED:
            return None  # a successor would hand back; once they are adopted, they can stop in order
        if report.down_cause:
            cause = report.down_cause
            successor = core.best_successor(now, _KEEPS_FAILING)
        elif report.cause and report.eligibility in (Eligibility.DEGRADED, Eligibility.UNHEALTHY):
            cause = report.cause
            successor = core.better_successor(now, self._reach.rivals or None)
        else:
            return None
        if successor and self._is_current and not self._switchovers.is_busy:
            self._switch_over(now, successor, describe(cause), cause)
        return now.plus(_SUCCESSOR_POLL_NS)

    def _switch_over(self, now: Instant, successor: Instance, why: str, cause: Cause | None = None) -> None:
        """Request a switchover, unless the last request was too recent."""
        if self._switchover_at is None or now.reached(self._switchover_at):
            self._switchover_at = now.plus(_SWITCHOVER_RETRY_NS)
            self._switchovers.request(0, successor, why, cause)

    def _hand_over(self, now: Instant) -> Instant | None:
        """Before this term's record, move the leadership to a host that runs the units (P6.14, P6.16).

        That saves a restart, and that host has the data. Return when to call again, or None.
        """
        report = self._takeover.local_report
        core = self._core
        self._awaits_leadership = False
        record = self._record
        # With a database, the promotion check decides by the data instead.
        is_decided = (
            self._promotions.has_database or self.is_paused or self._takeover.has_begun(record, core.term)
        )
        if report is None or (record.index and is_decided):
            self._yield_at = None
            return None
        duplicates = self._takeover.find_duplicates(now, record)
        if report.emergency.resources:
            leader = core.view().leader
            if leader is None or leader == self._own or core.why_ineligible(leader):
                self._yield_at = None
                return None
            self._yield_at = self._yield_at or now.plus(_HANDOVER_NS)
            may_lead = not record.index or self._may_soon_lead(report)
            self._awaits_leadership = (
                may_lead and leader not in duplicates and not now.reached(self._yield_at)
            )
            return now.plus(_SUCCESSOR_POLL_NS) if self._awaits_leadership else None
        self._yield_at = None
        if core.role != LEADER or not self._is_current or self._switchovers.is_busy:
            return None
        if not duplicates:
            self._yield_to_newer_files(now)
            return None
        ready = [each for each in duplicates if core.why_no_transfer(now, each) is None]
        if ready:
            self._switch_over(now, ready[0], f"{self._name(ready[0])} already runs the services")
        return now.plus(_SUCCESSOR_POLL_NS)

    def _yield_to_newer_files(self, now: Instant) -> None:
        """Undo an election that this host has won by its log, or before it knew that its files are old."""
        core = self._core
        was_chosen = core.view().released_term == core.term - 1
        # Without resources there is no record, but programs may have seen the state LEADER.
        has_begun = self._led_term == core.term or self._takeover.has_begun(self._record, core.term)
        if was_chosen or has_begun or self._own not in self.outdated:
            return
        successor = core.best_successor(now)
        if successor and core.report_of(successor).penalty < _PENALTIES[Eligibility.LAST_RESORT]:
            self._switch_over(now, successor, f"{self._name(successor)} has newer files")

    def _may_soon_lead(self, report: Report) -> bool:
        """Return True if this host is eligible, or only has yet to finish its first checks."""
        is_checking = all(each.reason is Reason.CHECK_PENDING for each in report.problems)
        is_eligible = self._rate().may_lead or (is_checking and report.eligibility is Eligibility.UNHEALTHY)
        return is_eligible and not (self.is_drained or self._core.is_witness(self._own))

    def hand_back(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a FROZEN frame (`handback.py`); may raise `ProtocolError`."""
        _, index = decode_notice(body)
        record = self._record
        if (
            self._is_current
            and (record.instance, record.index, record.done) == (instance, index, False)
            # Once this leader has proposed a record, a switchover would only prolong the outage.
            and self._takeover.is_clear(record, self._core.term)
            and not self._switchovers.is_busy
            and self._core.why_no_transfer(now, instance) is None
        ):
            self._switchovers.request(0, instance, f"{self._name(instance)} has yet to finish its stop", None)

    @property
    def frozen_record(self) -> int:
        """The record under which units are frozen on this host, or 0."""
        report = self._takeover.local_report
        return report.record if report and report.frozen else 0

    @property
    def held_record(self) -> int:
        """See `ClusterView`."""
        is_current = self._core.role == LEADER and self._is_current
        return self._record.index if is_current and self._takeover.is_undisputed(self._record) else 0

    @property
    def is_handed_over(self) -> bool:
        """See `ClusterView`. Nobody but its own host has led since that record was opened."""
        term, record = self._inherited
        return record.done and not record.stop_failures and record.term + 1 == term == self._core.term

    def _find_unheard(self) -> Instance:
        """Before the first record, return a voter that may lead and has not acknowledged this leader."""
        core = self._core
        for voter in () if self._record.index else sorted(core.configuration.voters):
            if voter != self._own and not core.is_witness(voter) and core.last_ack(voter) is None:
                return voter
        return ""

    @property
    def failure(self) -> str:
        """Why this host's resources failed, while it backs off; otherwise ""."""
        report = self._takeover.local_report or Report()
        cause = report.cause if report.eligibility is Eligibility.INELIGIBLE else report.down_cause
        return describe(cause) if cause else ""

    @property
    def _start_refusal(self) -> Refusal | None:
        """Why this leader's resources will not start, if that is certain."""
        failure = self.failure
        return (
            Refusal(RefusalReason.START_FAILED, detail=failure) if failure else self._promotions.own_refusal
        )

    def _advance_promotions(self, now: Instant) -> Instant | None:
        core = self._core
        is_leader = core.role == LEADER
        leadership = LeaderView(core.term, core.led_since, self._is_current, pause=self._pause)
        report = self._takeover.local_report or Report()
        is_stranded = (
            report.eligibility is Eligibility.UNHEALTHY
            and any(each.reason is Reason.INTERFACE_DOWN for each in report.problems)
            and self._reach.has_only_second_network(now)
        )
        context = PromotionContext(
            self._record,
            report,
            self.is_paused,
            is_holding=self._takeover.is_holding(self._record, leadership if is_leader else None),
            is_authoritative=is_leader and self._is_authoritative(now),
            is_host_eligible=self._rate().may_lead and not (core.is_stopping(self._own) or is_stranded),
            is_stranded=is_stranded,
        )
        due = self._promotions.advance(now, context)
        for token, response in self._promotions.answer_choices(now):
            self._respond(token, response)
        return due

    def _check_promotion(self, now: Instant, plan: TakeoverPlan, leadership: LeaderView) -> TakeoverPlan:
        """Return the plan that opens this leader's record, if its database may be promoted."""
        state = self._promotions.try_to_nominate(now)
        if state is PromotionState.NOMINATED:
            return self._takeover.decide(now, self._record, leadership._replace(needs_nomination=False))
        check = self._promotions.check
        blocker = check.describe_wait()
        if state is PromotionState.YIELDING and not self._switchovers.is_busy:
            self._switchovers.request(0, check.newer, blocker, None)
            # This leader could supersede the record, so its successor need not wait or fence again.
            plan = plan._replace(propose=None if self._record.done else encode_done(self._record.index))
        return plan._replace(blocker=blocker, due=now.plus(_PROMOTION_POLL_NS))

    def _advance_follower_runs(self, now: Instant) -> None:
        report = self._takeover.local_report
        if report:
            self.follower_runs.publish(now, report.follower_runs)
            # The supervisor may not know of the last stop yet, and a record that is too long never shrinks.
            self._takeover.follower_wait_ns = wait_ns(report.follower, self.follower_runs.current)

    def _advance_pauses(self, now: Instant) -> None:
        has_settled = (
            self.wait is None
            and not self._switchovers.is_busy
            and self._core.role == LEADER
            and (self.has_started or bool(self._start_refusal))
        )
        context = PauseContext(
            self._record,
            self._pause,
            self._takeover.local_report,
            self.runs_at,
            is_current=self._is_authoritative(now),
            has_settled=has_settled,
        )
        for token, response in self._pauses.advance(now, context):
            self._respond(token, response)

    @property
    def is_busy(self) -> bool:
        """Whether a request, switchover or resignation is pending, so that each tick must call `advance`."""
        return (
            self._switchovers.is_busy
            or self._switchovers.awaits_successor
            or self._pauses.is_busy
            or self._promotions.choices.is_busy
            or bool(self._confirmations.queue)
            or self._resign_by is not None
        )

    @property
    def _is_current(self) -> bool:
        """Whether this leader has applied its no-op, and thus everything that earlier leaders committed."""
        return self._applier.applied >= self._core.term_start

    def _is_authoritative(self, now: Instant) -> bool:
        """Return True if this leader holds its lease and has applied its no-op."""
        return self._is_current and now.within(self._core.view().holds_until)

    @property
    def _record(self) -> Record:
        return self._applier.store.takeover or NO_RECORD

    @property
    def _pause(self) -> Pause:
        return self._applier.store.pause

    def move(self, move: Move) -> None:
        """Start the switchover that the core recommends, unless one is in progress."""
        if not self._switchovers.is_busy:
            rating = self._rating
            why = rating.cause if rating and not rating.may_lead else f"switchover: {move.cause}"
            self._switchovers.request(0, move.successor, why, self._move_cause())

    def _move_cause(self) -> Cause | None:
        """Return why the core wants another leader; None if this node is only an interim leader."""
        core = self._core
        report = self._takeover.local_report
        if not core.why_ineligible(self._own):
            return Cause(Reason.DISK_FULL if core.is_full else Reason.PREEMPTED)
        if self._led_term != core.term:
            return None
        if self.is_drained:
            return Cause(Reason.DRAINED)
        return report.cause if report and report.cause else Cause(Reason.UNKNOWN)

    def step_down_cause(self, stop_reason: Reason | None) -> Cause | None:
        """Return why this node has just released its term; None if it was only an interim leader.

        `stop_reason` is why the node is shutting down, if it is.
        """
        if self._is_orphaned:
            return Cause(Reason.CRASHED)
        if stop_reason:
            return Cause(stop_reason)
        return Cause(Reason.DISK_HUNG) if self._core.view().is_hung else self._switchovers.cause

    def advance(self, now: Instant, *, stops: bool, yield_reason: str = "") -> Instant | None:
        """Advance takeover, switchover and resignation. Return when to call again, or None.

        `stops`: this node is shutting down. `yield_reason`: why it must not take over, or "".
        """
        if self._core.role == LEADER and self._is_current and self._inherited[0] != self._core.term:
            self._inherited = self._core.term, self._record
        if self._confirmations.queue:
            self._check_confirmations(now)
        self._advance_follower_runs(now)
        # An unused one still needs a call to notice that.
        has_database = self._promotions.is_used or self._promotions.status is not None
        sample_at = self._advance_promotions(now) if has_database else None
        self._advance_pauses(now)
        preempt_at = self._update_eligibility(now)
        poll_at = self._hand_over(now) or self._switch_to_healthier_host(now)
        if self._resign_by:
            settled = self._core.role != LEADER or self._takeover.is_settled(self._record, self._core.term)
            if settled or now.reached(self._resign_by):
                self._resign_by = None
                self.has_resigned = True
                self._core.step(now, Resigned("its supervisor is gone") if self._is_orphaned else Resigned())
        pause = self._pause._replace(is_on=self._pauses.is_on_or_proposed(self._pause))
        for rejected in self._switchovers.advance(
            now, self._core, self._takeover, self._record, pause, self._promotions
        ):
            self._requests.reject(rejected)
        due = self._take_over(now, yield_reason, stops=stops)
        if has_database:
            self._promotions.publish(now)
        return min(filter(None, (due, poll_at, preempt_at, sample_at)), default=None)

    def _take_over(self, now: Instant, yield_reason: str, *, stops: bool) -> Instant | None:
        """Execute the current `TakeoverPlan`: update `index` and `wait`, and send any proposal or notice."""
        leadership = None
        is_ready = True
        view = self._core.view()
        if view.role == LEADER:
            is_ready = self._is_current
            can_serve = not stops and now.within(view.lease_end)
            leadership = LeaderView(
                view.term,
                self._core.led_since,
                is_ready,
                can_serve,
                self._switchovers.reason or yield_reason,
                self._pause,
                self._core.silence_before_election(self._record.instance),
                self._find_unheard(),
                # A former member has no address to pass to the script.
                self._fence_timeout_ns if self._core.configuration.find(self._record.instance) else 0,
                self._promotions.has_database,
                self._core.outlasted_term,
            )
        plan = self._takeover.decide(now, self._record, leadership)
        is_long = is_ready and not plan.awaits_nomination
        if leadership and plan.is_at_promotion_check:
            plan = self._check_promotion(now, plan, leadership)
        self.index = plan.record
        silent = self._host_of(self._record) if plan.fence else None
        member = self._core.configuration.find(plan.emergency)
        emergency = member.address if member else ""
        self.wait = (
            Wait(plan.blocker, plan.until, is_long, plan.needs_proof, silent, plan.probe, emergency)
            if plan.blocker
            else None
        )
        is_leader = leadership is not None and leadership.can_serve and not plan.blocker
        self._led_term = view.term if is_leader else self._led_term
        # A `lead` command that connects later opens a record, but does not reset the flag.
        self.has_started = is_leader and (self.has_started or self._runs_under(plan.record))
        if leadership:
            responses = self._switchovers.take_responses(
                has_started=self.has_started, failure=self._start_refusal
            )
            for token, response in responses:
                self._requests.complete(token, response)
        if plan.report:
            self._report(view, encode_notice(plan.notice, plan.report))
        if plan.propose:
            if self._promotions.has_database and plan.propose == encode_done(self._record.index):
                self._promotions.before_close(now)
            self._core.step(now, Proposed(0, TAKEOVER, plan.propose))
        return min(filter(None, (plan.due, self._switchovers.due(), self._resign_by)), default=None)

    def _runs_under(self, record: int) -> bool:
        """Return True if this host has no resources, or all that work have started under `record`."""
        report = self._takeover.local_report
        if report is None or not report.has_resources:
            return report is not None
        is_running = report.state is State.RUNNING or (
            report.state is State.UNMANAGED and not report.interrupted
        )
        return (is_running or bool(report.down)) and 0 < record == report.record

    def _name(self, instance: Instance) -> str:
        member = self._core.configuration.find(instance)
        return self._core.name(instance) if member else f"a former member, {instance[:8]}"

    def must_yield(self, view: View) -> bool:
        """Return True if this host must end its emergency start, because another takes over (P6.14)."""
        if view.leader is None or view.leader == self._own or self._core.why_ineligible(view.leader):
            return False
        if self._awaits_leadership:
            return False
        # Until an entry of this term is applied, a pause or a record may be missing.
        is_current = view.term in (self._applier.applied_term, self._record.term)
        return is_current and self._takeover.must_yield(self._record, self._pause, view.leader)

    @property
    def emergency_notice(self) -> bytes | None:
        """The notice that makes a leader wait for this host's emergency start (P6.14), if it has one."""
        report = self._takeover.local_report
        if not (report and report.emergency.resources) or self.index:
            return None
        return encode_notice(Notice.STOPPING, self._record.index + 1)

    @property
    def handover_notice(self) -> bytes | None:
        """That notice, as long as the cluster has had no takeover record (P6.16)."""
        return None if self._record.index else self.emergency_notice

    @property
    def is_stop_requested(self) -> bool:
        """Whether this leader is in a switchover that an operator has asked for."""
        return self._switchovers.is_requested

    @property
    def runs_at(self) -> str:
        """The host whose resources may be running (see `SilentHost.key`), or ""."""
        return "" if self._record.done else self._host_of(self._record).key

    @property
    def awaited(self) -> Instance:
        """The host that this leader is waiting for; "" if there is none or the no-op is not applied yet."""
        is_awaited = self._is_current and self._takeover.awaits(self._record, self._core.term)
        return self._record.instance if is_awaited else ""

    def _host_of(self, record: Record) -> SilentHost:
        member = self._core.configuration.find(record.instance)
        return SilentHost(record.index, record.instance, member.address if member else "")

    def decisions(self, before: Wait | None) -> list[Decision]:
        """Return log lines for a wait that began or ended since `before`, except a wait for the no-op."""
        if self.wait and self.wait.is_long and (before is None or before.reason != self.wait.reason):
            return [Decision(self.wait.reason, "starts no resources for now")]
        if before and before.is_long and not self.wait and self._core.role == LEADER:
            was_waiting = before.until or before.needs_proof or before.emergency
            why = "the previous resources stopped or timed out" if was_waiting else "no other leader exists"
            return [Decision(why, "no longer waits")]
        return []
