"""Decides which server's database is promoted, by the rules of `failover/replication.py` (P10). Pure.

- A server whose database is unfit is not eligible to lead.
- A leader opens a takeover record only at the *gate*. There it takes a position after the previous primary
  has stopped, passes the leadership to a server with newer data if there is one, and stores its claim.
- Before a switchover stops anything, the successor must reach a position that the primary had after the
  request. `sampling.py` then stores the final position, for which the successor waits at the gate.
- An operator can choose a database while none is the primary.

`leadership.py` calls this module. `position_exchange.py` brings it the positions.
"""

from __future__ import annotations

import re
import zlib
from typing import TYPE_CHECKING, NamedTuple, Optional

from raftctl.cluster.position_exchange import PositionExchange, PositionFrame
from raftctl.cluster.primary_store import PrimaryStore
from raftctl.cluster.records import decode_record, encode_record
from raftctl.cluster.requests import NodeRequest, NodeRequestHandler, NodeResponse, refuse
from raftctl.cluster.sampling import STALL_NS, PrimarySampler
from raftctl.failover import replication as rules
from raftctl.failover.model import Eligibility, Report, State
from raftctl.failover.replication import (
    DatabaseActivity,
    DatabaseReport,
    DatabaseRole,
    DataPosition,
    PrimaryRecord,
    ReplicationStatus,
    ReplicationView,
    ServerDatabase,
    UnfitReason,
)
from raftctl.kv.takeover_record import Record
from raftctl.raft.core import Core
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND, SECOND
from raftctl.util.refusals import Refusal, RefusalReason

if TYPE_CHECKING:
    from raftctl.cluster.transport import Transport

# How long a switchover waits for its successor before it stops anything.
CATCH_UP_NS = 5 * SECOND
# How long a database may make no progress toward the final position.
PROGRESS_NS = 3 * SECOND
# How long a leader waits for the positions of the servers that are up.
ANSWER_NS = SECOND
# How long an operator's choice stands. Later, it could pass over a primary that has returned.
CHOICE_NS = 60 * SECOND
# How long a leader tries to pass the leadership to a server with newer data.
_YIELD_NS = 15 * SECOND
# A position from a round that began before the gate was reached is good for this long.
_FRESH_NS = 500 * MILLISECOND
_POLL_NS = 100 * MILLISECOND
_NO_KEY = 'this host has no "replication" key, but another server has'


class PromotionContext(NamedTuple):
    """The state of the takeover.

    `is_holding`: this host has, or has proposed, a takeover record that is in use. `is_authoritative`: it
    is the leader, with its lease and its no-op. `is_willing`: as in `PositionFrame`.
    """

    record: Record
    report: Report = Report()
    is_paused: bool = False
    is_holding: bool = False
    is_authoritative: bool = False
    is_willing: bool = False


class CatchUp(NamedTuple):
    """A switchover's wait until `until`. `target` is the primary's first position from `round` on."""

    round: int
    until: Instant
    target: Optional[DataPosition] = None


class _Round(NamedTuple):
    """A round that began when the resources under the takeover record `record` had stopped."""

    record: int = 0
    number: int = 0
    began: Instant = LONG_AGO


class _Choice(NamedTuple):
    instance: Instance
    offer: str


def encode_choice(instance: Instance, offer: str) -> bytes:
    """Return the body of a PROMOTE request. `offer` is the `ServerDatabase.offer` that the operator saw."""
    return encode_record(_Choice(instance, offer))


class Promotions(NodeRequestHandler):
    """Call only within a tick, and `advance` before the other methods that decide anything."""

    def __init__(
        self,
        own: Instance,
        core: Core,
        store: PrimaryStore,
        transport: Transport,
        listed: tuple[str, ...],
        max_lag_ns: int,
    ) -> None:
        """`listed` is `clusterNodes`. `max_lag_ns` is 0 if this host has no database."""
        self._own = own
        self._core = core
        self._transport = transport
        self._listed = listed
        self.has_database = max_lag_ns > 0
        self.exchange = PositionExchange(transport)
        self.store = store
        self._sampler = PrimarySampler(self.store, self.exchange, max_lag_ns)
        self._context = PromotionContext(Record(0, 0, "", 0, 0, done=True))
        self._primary = PrimaryRecord()  # the stored record, with what this node knows besides
        self._report = DatabaseReport()  # the supervisor's, unless that is too old
        self._unfit: UnfitReason | None = None
        self._progress: tuple[object, Instant] = (None, LONG_AGO)
        self._fresh = _Round()
        self._cleared = 0  # the takeover record that follows this process's last claim
        self._gate = (0, 0, LONG_AGO, LONG_AGO)  # term, record, arrival and last visit
        self._yield_by = (0, LONG_AGO)  # term and deadline
        self._urgent_until = LONG_AGO
        self._chosen_at: Instant | None = None
        self._choices: dict[int, _Choice] = {}
        self._chosen: list[int] = []  # the requests whose choice is being committed
        self._complete_at: Instant | None = None  # the local database has all writes until then
        self._served_at = LONG_AGO  # when another host was last known to be the primary
        self.status: ReplicationStatus | None = None

    @property
    def is_used(self) -> bool:
        return bool(self.has_database or self.exchange.heard or self.is_busy or self.store.exists)

    @property
    def is_busy(self) -> bool:
        return bool(self._choices or self._chosen)

    @property
    def has_new_record(self) -> bool:
        """Whether `advance` has yet to see a change of the stored record."""
        return self.has_database and self.store.is_outdated

    def receive(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a POSITION frame; may raise `ProtocolError`."""
        if self._core.configuration.find(instance):
            frame = self.exchange.receive(now, instance, body)
            record = self._context.record
            # This saves the successor's wait for a position at the gate.
            if instance == record.instance and frame.stopped >= record.index > self._fresh.record:
                self._fresh = _Round(record.index, self.exchange.begin_round(now), now)

    def advance(self, now: Instant, context: PromotionContext) -> Instant | None:
        """Judge the local database, and keep the stored record current. Return when to call again."""
        self._context = context
        self.exchange.expire(now)
        self.store.refresh(now)
        self._report = self._own_report(now)
        self._primary = self._complete_record()
        due = self._maintain(now) if context.is_authoritative else None
        if self._core.role != LEADER:
            self.exchange.question = ""
            self._chosen_at = None
        self._primary = self._complete_record()
        self._unfit = self._judge(now) if self.has_database and not context.is_holding else None
        return min(
            filter(None, (due, now.plus(_POLL_NS) if self._is_catching_up(now) else None)), default=None
        )

    # --- fitness

    def _own_report(self, now: Instant) -> DatabaseReport:
        exchange = self.exchange
        is_polled = exchange.report.activity is DatabaseActivity.NONE
        since = exchange.unanswered_since or (exchange.reported_at if is_polled else None)
        is_stalled = since is not None and now.since(since) > STALL_NS
        return exchange.report._replace(position=DataPosition()) if is_stalled else exchange.report

    def _reports(self) -> dict[Instance, DatabaseReport]:
        own = {self._own: self._report} if self.has_database else {}
        return {**own, **{instance: frame.report for instance, frame in self.exchange.heard.items()}}

    @property
    def _is_led_by_holder(self) -> bool:
        """Whether the leader has the open takeover record."""
        record = self._context.record
        if self._core.role == LEADER:
            return self._context.is_holding
        return not record.done and record.instance == self._core.view().leader

    def _complete_record(self) -> PrimaryRecord:
        """Return the stored record with what follows from a pause or from an emergency start."""
        primary = self.store.current
        if self._is_led_by_holder:
            return primary
        if primary.host and not self._context.record.is_managed:
            primary = primary._replace(is_unwatched=True)
        heirs = [each for each, report in self._reports().items() if rules.is_heir(primary, each, report)]
        if heirs and not self._context.is_paused:
            return rules.inherit(primary, primary.host if primary.host in heirs else min(heirs))
        return primary

    def _judge(self, now: Instant) -> UnfitReason | None:
        position = self._report.position
        state = (self._primary.promotion, self._primary.is_final, position)
        if state != self._progress[0]:
            self._progress = state, now
        unfit = rules.why_unfit(self._primary, self._own, position)
        if unfit is UnfitReason.NO_PRIMARY and self._may_be_first():
            return None
        return None if unfit is UnfitReason.INCOMPLETE and self._is_catching_up(now) else unfit

    def _is_catching_up(self, now: Instant) -> bool:
        """Return True if the local database lacks the final position, but may still reach it."""
        primary = self._primary
        is_behind = 0 < rules.count_reached(primary, self._report.position) < len(primary.samples)
        is_late = now.reached(self._progress[1].plus(PROGRESS_NS))
        return primary.is_final and is_behind and not (primary.chosen or is_late)

    def _other_servers(self) -> list[Instance]:
        return [
            member.instance
            for member in self._core.configuration.members
            if member.instance != self._own
            and self._core.why_ineligible(member.instance) is not IneligibleReason.WITNESS
        ]

    def _may_be_first(self) -> bool:
        """Return True if every server has reported, and the local database has all their data."""
        addresses = [member.address for member in self._core.configuration.members]
        others = [self.exchange.heard.get(each, PositionFrame()) for each in self._other_servers()]
        return all(each in addresses for each in self._listed) and rules.may_be_first(
            self._report.position, [frame.report.position for frame in others]
        )

    @property
    def objection(self) -> str:
        """Why replication keeps this host from leading, or ""."""
        if not self.has_database:
            # It would serve a read-only database.
            is_odd = self._primary.host and self.exchange.heard and not self._context.is_holding
            is_witness = self._core.why_ineligible(self._own) is IneligibleReason.WITNESS
            return _NO_KEY if is_odd and not is_witness else ""
        if self._unfit and self.exchange.reported_at is None:
            return "the database has not been checked yet"
        return f"the database {self._unfit.describe()}" if self._unfit else ""

    # --- the leader's record

    @property
    def _has_claim(self) -> bool:
        """Whether the open takeover record is this host's, and was opened with the current claim."""
        record = self._context.record
        is_own = not record.done and record.instance == self._own == self.store.current.host
        return self.has_database and is_own

    def _maintain(self, now: Instant) -> Instant | None:
        context = self._context
        stored = self.store.current
        self._chosen_at = (self._chosen_at or now) if stored.chosen else None
        if context.is_holding and self._has_claim:
            is_polled = context.report.state in (State.STARTING, State.RUNNING)
            return self._sampler.advance(now, self._core.term, context.record, is_polled=is_polled)
        if self._chosen_at and now.reached(self._chosen_at.plus(CHOICE_NS)):
            self.store.write(now, stored._replace(chosen="", chosen_history=""))
        elif self._primary != stored:
            self.store.write(now, self._primary)  # the host of an emergency start may fall silent
        elif not self.store.is_pending and self._is_abandoned(now):
            self.store.write(now, None, is_vital=False)
        return None

    def _is_abandoned(self, now: Instant) -> bool:
        """Return True if no server has a database any more. Its frame would precede its acknowledgment."""
        acks = map(self._core.last_ack, self._other_servers())
        return (
            not (self.has_database or self.exchange.heard)
            and self.store.exists
            and self._core.why_ineligible(self._own) is None
            and all(ack and now.since(ack) < SECOND for ack in acks)
        )

    def before_close(self, now: Instant) -> None:
        """Store the final position, because this leader is about to close the latest takeover record."""
        if self._has_claim:
            has_failed = self._context.report.eligibility is Eligibility.INELIGIBLE
            self._sampler.finish(now, self._context.record, has_failed=has_failed)

    # --- the gate

    def pass_gate(self, now: Instant) -> tuple[str, Instance]:
        """Store this leader's claim if it may; the caller must then open its record at once.

        Otherwise return why not, and the server that should lead instead, if any.
        """
        primary = self._primary
        position = self._report.position
        # No replica can be ahead of an orderly stop, but the last primary may have restarted since.
        is_newest = primary.is_final and primary.host != self._own and rules.is_complete(primary, position)
        arrived_at = self._arrive(now, must_ask=not is_newest)
        if self._report.round < self._fresh.number or self._unfit:
            return "checking the database's position", ""
        if self._is_catching_up(now):
            self._urgent_until = now.plus(2 * _POLL_NS)
            return "waiting for the database to receive the primary's last writes", ""
        rivals = {} if is_newest else self._find_rivals()
        is_late = now.reached(arrived_at.plus(ANSWER_NS))
        rank = rules.rank_data(primary, self._own, position)
        newer = [each for each in sorted(rivals, key=rivals.__getitem__, reverse=True) if rivals[each] > rank]
        ready = [each for each in newer if self._core.why_no_transfer(now, each) is None]
        is_answered = all(self.exchange.heard[each].answers == self.exchange.question for each in rivals)
        if not is_late and not (is_answered and ready == newer):
            return "comparing the databases' positions", ""
        if ready and self._may_yield(now):
            return f"{self._core.name(ready[0])} has newer data", ready[0]
        core = self._core
        promotion = re.sub("[^0-9A-Za-z]", "", core.configuration.cluster_id)[:12]
        promotion += f"t{core.term}i{core.last_index + 1}"
        if not self.store.write(now, rules.claim(primary, self._own, position, promotion)):
            return "a leadership transfer is in progress", ""
        self._sampler.begin(now, core.term)
        self._cleared = core.last_index + 1
        self._primary = self.store.current
        self._context = self._context._replace(is_holding=True)
        return "", ""

    def _arrive(self, now: Instant, *, must_ask: bool) -> Instant:
        """Ask for the positions that the gate needs, once. Return since when this leader has been there."""
        term, index, arrived_at, visited_at = self._gate
        record = self._context.record.index
        if (term, index) != (self._core.term, record) or now.since(visited_at) > _FRESH_NS:
            arrived_at = now
            if must_ask:
                self.exchange.ask(now, self._core.term)
            if self._fresh.record != record or now.since(self._fresh.began) > _FRESH_NS:
                self._fresh = _Round(record, self.exchange.begin_round(now), now)
        self._gate = self._core.term, record, arrived_at, now
        return arrived_at

    def _find_rivals(self) -> dict[Instance, tuple[int, int]]:
        """Return the `rank_data` of the other servers that are up and could take over."""
        return {
            each: rules.rank_data(self._primary, each, frame.report.position)
            for each, frame in self.exchange.heard.items()
            if self._transport.address_of(each)
            and frame.is_willing
            and not rules.why_unfit(self._primary, each, frame.report.position)
        }

    def _may_yield(self, now: Instant) -> bool:
        if self._yield_by[0] != self._core.term:
            self._yield_by = self._core.term, now.plus(_YIELD_NS)
        return not now.reached(self._yield_by[1])

    # --- switchovers

    @property
    def is_serving(self) -> bool:
        """Whether this leader's database is the primary, and stays so unless a switchover begins."""
        context = self._context
        return (
            self._has_claim
            and self._report.record == context.record.index
            and context.report.state in (State.STARTING, State.RUNNING)
            and self._core.why_ineligible(self._own) is None
        )

    def catch_up(
        self, now: Instant, wait: CatchUp | None, to: Instance | None
    ) -> CatchUp | Instance | Refusal:
        """Begin or continue a switchover's `wait` for `to`, or for the best voter if that is None.

        Return the wait while it lasts, and then the successor or why there is none.
        """
        if wait is None:
            wait = CatchUp(self.exchange.ask(now, self._core.term), now.plus(CATCH_UP_NS))
        own = self._report
        if wait.target is None and own.round >= wait.round and own.position.role is DatabaseRole.PRIMARY:
            wait = wait._replace(target=own.position)
        best = to or self._core.best_successor(now) or ""
        if self._has_reached(best, wait.target):
            return best
        if not now.reached(wait.until):
            self._urgent_until = now.plus(2 * _POLL_NS) if wait.target else self._urgent_until
            return wait
        for other in () if to else self._other_servers():
            if self._has_reached(other, wait.target) and self._core.why_no_transfer(now, other) is None:
                return other
        if wait.target is None:
            return self._refusal(self._own, UnfitReason.DOWN)
        return Refusal(RefusalReason.DATABASE_BEHIND, self._core.name(best), limit=CATCH_UP_NS)

    def _has_reached(self, instance: Instance, target: DataPosition | None) -> bool:
        frame = self.exchange.heard.get(instance)
        if target is None or frame is None or frame.answers != self.exchange.question:
            return False
        position = frame.report.position
        return position.history == target.history and position.offset >= target.offset

    def explain(self, to: Instance | None) -> Refusal | None:
        """Return why the database of `to`, or else of some other server, keeps it from taking over."""
        for instance, frame in sorted(self.exchange.heard.items()):
            if frame.unfit and frame.is_willing and to in (None, instance):
                return self._refusal(instance, frame.unfit)
        return None

    @property
    def own_refusal(self) -> Refusal | None:
        """Why the local database must not be promoted, if so."""
        return self._refusal(self._own, self._unfit) if self._unfit else None

    def _refusal(self, instance: Instance, unfit: UnfitReason) -> Refusal:
        return Refusal(RefusalReason.DATABASE_UNFIT, self._core.name(instance), unfit.describe())

    # --- an operator's choice

    def submit(self, request: NodeRequest) -> None:
        self._choices[request.token] = decode_record(_Choice, request.body)

    def withdraw(self, token: int) -> bool:
        return self._choices.pop(token, None) is not None

    def answer_choices(self, now: Instant) -> list[tuple[int, NodeResponse | None]]:
        """Return the responses to PROMOTE requests. None passes the request on to the next leader."""
        responses: list[tuple[int, NodeResponse | None]] = []
        is_leader = self._core.role == LEADER
        if not self.store.is_pending:
            # The chosen host may take the leadership as soon as it sees the choice, so it is the caller who
            # finds out whether the choice was committed.
            responses += [(token, NodeResponse(None)) for token in self._chosen]
            self._chosen = []
        if is_leader and (not self._context.is_authoritative or self._core.is_transferring):
            return responses
        for token, choice in self._choices.items():
            if not is_leader:
                responses.append((token, None))
            elif refusal := self._why_not_choose(choice):
                responses.append((token, refuse(refusal)))
            else:
                history = self._reports()[choice.instance].position.history
                self.store.write(now, self._primary._replace(chosen=choice.instance, chosen_history=history))
                self._primary = self.store.current
                self._chosen_at = now
                self._chosen.append(token)
        self._choices = {}
        return responses

    def _why_not_choose(self, choice: _Choice) -> Refusal | None:
        instance = choice.instance
        name = self._core.name(instance)
        report = self._reports().get(instance)
        frame = self.exchange.heard.get(instance)
        if self._context.is_paused:
            return Refusal(RefusalReason.PAUSED)
        if self._context.is_holding:
            return Refusal(RefusalReason.PRIMARY_RUNNING, self._core.name(self._own), name)
        if report is None:
            return Refusal(RefusalReason.NO_DATABASE, name)
        if report.position.role is DatabaseRole.DOWN:
            return self._refusal(instance, UnfitReason.DOWN)
        if not (frame.is_willing if frame else self._context.is_willing):
            return Refusal(RefusalReason.SUCCESSOR_INELIGIBLE, name)
        return None if choice.offer == self._offer(instance) else Refusal(RefusalReason.CHOICE_OUTDATED, name)

    def _offer(self, instance: Instance) -> str:
        """Return a digest of what an operator weighs: the last primary, and which databases answer."""
        histories = sorted(
            (each, report.position.history)
            for each, report in self._reports().items()
            if report.position.role is not DatabaseRole.DOWN
        )
        return f"{zlib.crc32(repr((self.store.current.promotion, instance, histories)).encode()):08x}"

    # --- results

    def publish(self, now: Instant) -> None:
        """Send this host's frame, and update `status`."""
        context = self._context
        primary = self._primary
        view = self._core.view()
        is_serving = self._is_led_by_holder and (primary.host, primary.term) == (view.leader, view.term)
        is_serving = is_serving and not primary.is_final
        is_replica = is_serving and view.role != LEADER
        self._served_at = now if is_replica else self._served_at
        is_urgent = not now.reached(self._urgent_until)
        frames = dict(self.exchange.heard)
        if self.has_database:
            own = PositionFrame(
                self._report,
                self._unfit,
                self._measure_lag(),
                context.is_willing,
                context.report.stopped_through,
                is_urgent=is_urgent and context.is_holding,
            )
            frames[self._own] = self.exchange.send(now, own)
        is_awaited = any(frame.is_urgent for frame in self.exchange.heard.values())
        status = ReplicationStatus(
            ReplicationView(
                self.store.current,
                self._cleared if self._has_claim and context.record.index == self._cleared else 0,
                (self._transport.leader_address(view) or "") if is_replica and not context.is_paused else "",
                self.exchange.round,
                is_awaited or (is_urgent and not context.is_holding),
            ),
            is_serving,
            tuple(self._describe(each, frames[each]) for each in sorted(frames)),
        )
        self.status = status if self.is_used else None

    def _measure_lag(self) -> int | None:
        """Return for how many ms the primary has taken writes that the local database lacks, if known."""
        primary = self._primary
        position = self._report.position
        reported_at = self.exchange.reported_at
        count = rules.count_reached(primary, position)
        if reported_at is None or not rules.contains(primary, position):
            return None
        if count == len(primary.samples) or self._context.is_holding:
            self._complete_at = min(reported_at, self.store.changed_at)
            return 0
        if count:
            # A sample is dated by its predecessor, so the next one says when the missing one was taken.
            age_ms = sum(each.age_ms for each in primary.samples[count + 1 : count + 2])
            self._complete_at = self.store.changed_at.plus(-age_ms * MILLISECOND)
        if self._complete_at is None:
            return None
        return max(min(reported_at, self._served_at).since(self._complete_at), 0) // MILLISECOND

    def _describe(self, instance: Instance, frame: PositionFrame) -> ServerDatabase:
        position = frame.report.position
        last = [each for each in self._primary.samples[-1:] if each.history == position.history]
        return ServerDatabase(
            instance,
            frame.report,
            frame.unfit,
            frame.lag_ms,
            max(last[0].offset - position.offset, 0) if last else None,
            frame.is_willing and not frame.unfit and position.role is DatabaseRole.REPLICA,
            self._offer(instance),
        )
