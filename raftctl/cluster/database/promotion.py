"""Decides which server's database is promoted, by the rules of `failover/database/rules.py` (P10). Pure.

- A server whose database is unfit (`fitness.py`) is not eligible to lead.
- A leader opens a takeover record only once it has passed the promotion check (`promotion_check.py`).
- Before a switchover stops anything, the successor must reach a position that the primary had after the
  request. `sampling.py` then stores the final position, for which the successor waits in that check.

`leadership/role.py` calls this module. `position_exchange.py` brings it the positions.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from raftctl.cluster.database.fitness import (
    Fitness,
    FitnessJudge,
    PromotionContext,
    is_led_by_holder,
    other_servers,
    refuse_unfit,
)
from raftctl.cluster.database.lag import LagMeter
from raftctl.cluster.database.manual_promotion import OperatorChoices
from raftctl.cluster.database.position_exchange import PositionExchange, PositionFrame
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.database.promotion_check import PromotionCheck, PromotionState
from raftctl.cluster.database.sampling import PrimarySampler
from raftctl.cluster.database.silence import SilenceWatch
from raftctl.cluster.database.stalls import StallWatch
from raftctl.cluster.database.sync_set import SyncSet
from raftctl.cluster.peers.reach import Reach
from raftctl.cluster.peers.transport import Transport
from raftctl.cluster.store.requests import NodeResponse
from raftctl.failover.causes import Reason
from raftctl.failover.database.findings import find_loss
from raftctl.failover.database.rules import (
    AgentKind,
    DatabaseRole,
    DataPosition,
    ReplicationStatus,
    ReplicationView,
    ServerDatabase,
    UnfitReason,
    find_distrust,
)
from raftctl.failover.database.sync_state import SyncMode
from raftctl.failover.model import DATABASE, Eligibility, State
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND, SECOND
from raftctl.util.refusals import Refusal, RefusalReason

# How long a switchover waits for its successor before it stops anything.
CATCH_UP_NS = 5 * SECOND
# How long a stranded leader does. It then stops anyway, early enough for the replica to be within `maxLag`.
_STRANDED_NS = 2 * SECOND
_POLL_NS = 100 * MILLISECOND
_NO_KEY = 'this host has no "replication" key, but another server has'


class CatchUp(NamedTuple):
    """A switchover's wait until `until`. `target` is the primary's first position from `poll` on."""

    poll: int
    until: Instant
    target: Optional[DataPosition] = None


class Promotions:
    """Call only within a tick, and `advance` before the other methods that decide anything."""

    def __init__(
        self,
        own: Instance,
        core: Core,
        store: PrimaryStore,
        transport: Transport,
        reach: Reach,
        listed: tuple[str, ...],
        max_lag_ns: int,
        heartbeat_ns: int,
    ) -> None:
        """`listed` is `clusterNodes`. `max_lag_ns` is 0 if this host has no database."""
        self._own = own
        self._core = core
        self._transport = transport
        self._reach = reach
        self.has_database = max_lag_ns > 0
        self.exchange = PositionExchange(transport)
        self.store = store
        self._sampler = PrimarySampler(self.store, self.exchange, max_lag_ns)
        self._judge = FitnessJudge(own, core, store, self.exchange, listed, has_database=self.has_database)
        self.fitness = Fitness()  # judged anew in each tick, and after a nomination or an operator's choice
        self.choices = OperatorChoices(own, core, store, self.exchange)
        self.check = PromotionCheck(own, core, store, self.exchange, transport)
        self._silence = SilenceWatch(core, heartbeat_ns)
        self.sync = SyncSet(own, core, store, self.exchange, self._silence)
        self._stalls = StallWatch(own, core, store, self.exchange, self._silence)
        self._lag = LagMeter(store, self.exchange)
        self._promotion_record = 0  # the takeover record that follows this process's last nomination
        self._urgent_until = LONG_AGO
        self._rebuild = 0
        self.status: ReplicationStatus | None = None

    @property
    def is_used(self) -> bool:
        return bool(self.has_database or self.exchange.heard or self.choices.is_busy or self.store.exists)

    @property
    def has_new_record(self) -> bool:
        """Whether `advance` has yet to see a change of the stored record."""
        store = self.store
        has_committed = not store.is_pending and store.committed.change != store.current.change
        return self.has_database and (store.is_outdated or has_committed)

    def receive(self, now: Instant, instance: Instance, body: bytes) -> bool:
        """Handle a POSITION frame, and return whether it has changed anything. May raise `ProtocolError`."""
        before = self.exchange.heard.get(instance), self.exchange.poll
        if self._core.configuration.find(instance):
            frame = self.exchange.receive(now, instance, body)
            record = self.fitness.context.record
            if instance == record.instance and frame.stopped >= record.index:
                self.check.on_stopped(now, record.index)
        return before != (self.exchange.heard.get(instance), self.exchange.poll)

    def advance(self, now: Instant, context: PromotionContext) -> Instant | None:
        """Judge the local database, and keep the stored record current. Return when to call again."""
        self.exchange.expire(now)
        self.store.refresh(now)
        stored = self.store.current
        self.fitness = self._judge.judge(now, context)
        due = self._maintain(now) if context.is_authoritative else None
        if self.store.current is not stored:
            self.fitness = self._judge.judge(now, context)
        if self._core.role != LEADER:
            self.exchange.question = ""
            self.choices.restart_timer()
        return min(
            filter(None, (due, now.plus(_POLL_NS) if self.fitness.is_catching_up else None)),
            default=None,
        )

    def answer_choices(self, now: Instant) -> list[tuple[int, NodeResponse | None]]:
        """Return the responses to PROMOTE requests; see `OperatorChoices.answer`."""
        stored = self.store.current
        responses = self.choices.answer(now, self.fitness)
        if self.store.current is not stored:
            self.fitness = self._judge.judge(now, self.fitness.context)
        return responses

    @property
    def objection(self) -> str:
        """Why replication keeps this host from leading, or ""."""
        fitness = self.fitness
        if not self.has_database:
            # It would serve a read-only database.
            is_odd = fitness.primary.host and self.exchange.heard and not fitness.context.is_holding
            return _NO_KEY if is_odd and not self._core.is_witness(self._own) else ""
        if fitness.unfit and self.exchange.reported_at is None:
            return "the database has not been checked yet"
        return f"the database {fitness.unfit.describe()}" if fitness.unfit else ""

    @property
    def own_refusal(self) -> Refusal | None:
        """Why the local database must not be promoted, if so."""
        unfit = self.fitness.unfit
        return refuse_unfit(self._core.name(self._own), unfit) if unfit else None

    def request_rebuild(self) -> Refusal | None:
        """Have the local replica copy the primary afresh, or return why it cannot."""
        name = self._core.name(self._own)
        context = self.fitness.context
        if not (self.has_database and self.status and self.exchange.reported_at):
            return Refusal(RefusalReason.NO_DATABASE, name)
        objections = {
            "is the primary; first run: raftctl transfer": context.is_holding,
            "has a custom agent": self.fitness.report.agent is not AgentKind.BUILTIN,
            "cannot copy the primary during a pause": context.is_paused,
            "has no primary to copy": not self.status.view.source,
        }
        if why := next((text for text, holds in objections.items() if holds), ""):
            return Refusal(RefusalReason.NO_REBUILD, name, why)
        self._rebuild += 1
        return None

    # --- the leader's record

    @property
    def _is_nominated(self) -> bool:
        """Whether the open takeover record is this host's, and was opened with the current nomination."""
        record = self.fitness.context.record
        is_own = not record.done and record.instance == self._own == self.store.current.host
        return self.has_database and is_own

    def _maintain(self, now: Instant) -> Instant | None:
        context = self.fitness.context
        stored = self.store.current
        if context.is_holding and context.report.state is State.STOPPING:
            self.choices.restart_timer()  # the switchover to a restored database may take longer
        if self.choices.has_expired(now):
            write = self._sampler.amend if context.is_holding else self.store.write
            write(now, stored._replace(chosen="", chosen_history=""))
        elif context.is_holding and self._is_nominated:
            is_polled = context.report.state in (State.STARTING, State.RUNNING)
            # The lists go first, because commits may be waiting, and a sample waits for any other write.
            again = self._watch_replicas(now)
            due = self._sampler.advance(now, self._core.term, context.record, is_polled=is_polled)
            return min(filter(None, (again, due)), default=None)
        elif self.fitness.primary != stored:
            self.store.write(now, self.fitness.primary)  # the host of an emergency start may fall silent
        elif not self.store.is_pending and self._is_abandoned(now):
            self.store.write(now, None, is_vital=False)
        return None

    def _watch_replicas(self, now: Instant) -> Instant | None:
        stored = self.store.current
        context = self.fitness.context
        if not stored.term or stored.is_final or self.fitness.report.record != context.record.index:
            return self._silence.plan(now, ())
        has_lost_link = any(each.reason is Reason.INTERFACE_DOWN for each in context.report.problems)
        self._silence.observe(now, is_cut_off=has_lost_link or self._reach.has_only_second_network(now))
        wanted = self.sync.advance(now, self.fitness)._replace(
            stalled=self._stalls.advance(now, self.fitness)
        )
        if wanted != stored and not self._sampler.amend(now, wanted):
            return now.plus(_POLL_NS)
        return self._silence.plan(now, wanted.awaited)

    def commits_wait_for(self, now: Instant, instance: Instance) -> bool:
        return (
            self.fitness.context.is_holding and self._is_nominated and self.sync.is_waiting_for(now, instance)
        )

    def _is_abandoned(self, now: Instant) -> bool:
        """Return True if no server has a database any more. Its frame would precede its acknowledgment."""
        acks = map(self._core.last_ack, other_servers(self._core, self._own))
        return (
            not (self.has_database or self.exchange.heard)
            and self.store.exists
            and self._core.why_ineligible(self._own) is None
            and all(ack and now.since(ack) < SECOND for ack in acks)
        )

    def before_close(self, now: Instant) -> None:
        """Store the final position, because this leader is about to close the latest takeover record."""
        if self._is_nominated:
            context = self.fitness.context
            has_failed = context.report.eligibility is Eligibility.INELIGIBLE or context.is_stranded
            # After another resource's failure, this host can still serve what the replicas lack.
            cause = context.report.cause
            may_lose = context.is_stranded or (has_failed and cause is not None and cause.subject == DATABASE)
            self._sampler.finish(now, context.record, is_optional=has_failed, may_lose=may_lose)

    # --- the promotion check

    def try_to_nominate(self, now: Instant) -> PromotionState:
        """Visit the promotion check. If this returns NOMINATED, the caller must open its record at once."""
        state = self.check.visit(now, self.fitness)
        if state is PromotionState.CATCHING_UP:
            self._urgent_until = now.plus(2 * _POLL_NS)
        elif state is PromotionState.NOMINATED:
            self._sampler.begin(now, self._core.term)
            self._promotion_record = self._core.last_index + 1
            self.fitness = self._judge.judge(now, self.fitness.context._replace(is_holding=True))
        return state

    # --- switchovers

    @property
    def is_serving(self) -> bool:
        """Whether this leader's database is the primary, and stays so unless a switchover begins."""
        context = self.fitness.context
        return (
            self._is_nominated
            and self.fitness.report.record == context.record.index
            and context.report.state in (State.STARTING, State.RUNNING)
            and self._core.why_ineligible(self._own) is None
        )

    def catch_up(
        self, now: Instant, wait: CatchUp | None, to: Instance | None, *, is_optional: bool
    ) -> CatchUp | Instance | Refusal:
        """Begin or continue a switchover's `wait` for `to`, or for the best voter if that is None.

        Return the wait while it lasts, and then the successor or why there is none. A switchover that
        `is_optional` is refused if it would lose anything, or would wait for the successor's replay.
        """
        if to and to == self.store.current.chosen:
            return to
        is_stranded = self.fitness.context.is_stranded
        if wait is None:
            until = now.plus(_STRANDED_NS if is_stranded else CATCH_UP_NS)
            wait = CatchUp(self.exchange.ask(now, self._core.term), until)
        own = self.fitness.report
        if wait.target is None and own.poll >= wait.poll and own.position.role is DatabaseRole.PRIMARY:
            wait = wait._replace(target=own.position)
        if is_optional and wait.target and (refusal := self.loss_refusal):
            return refusal
        best = to or self._core.best_successor(now) or ""
        # Until the deadline, the successor should also have replayed it, or the outage would include that.
        if self._has_reached(best, wait.target, is_prompt=is_optional or not now.reached(wait.until)):
            return best
        if not now.reached(wait.until):
            self._urgent_until = now.plus(2 * _POLL_NS) if wait.target else self._urgent_until
            return wait
        for other in () if to else other_servers(self._core, self._own):
            if (
                self._has_reached(other, wait.target, is_prompt=is_optional)
                and self._core.why_no_transfer(now, other) is None
            ):
                return other
        if is_stranded:
            return best
        if wait.target is None:
            return refuse_unfit(self._core.name(self._own), UnfitReason.DOWN)
        return Refusal(RefusalReason.DATABASE_BEHIND, self._core.name(best), limit=CATCH_UP_NS)

    def _has_reached(
        self, instance: Instance, target: DataPosition | None, *, is_prompt: bool = False
    ) -> bool:
        frame = self.exchange.heard.get(instance)
        if target is None or frame is None or frame.answers != self.exchange.question:
            return False
        position = frame.report.position
        has_received = position.history == target.history and position.offset >= target.offset
        return has_received and not (is_prompt and frame.report.is_replaying)

    @property
    def loss_refusal(self) -> Refusal | None:
        """What a switchover would lose that no replica can have, and that the site has not accepted."""
        is_active = self.is_serving or self.fitness.context.is_paused
        loss = find_loss(self.fitness.report.findings) if is_active else None
        return loss and Refusal(RefusalReason.DATABASE_LOSS, loss.hint, loss.describe())

    def explain(self, to: Instance | None) -> Refusal | None:
        """Return why the database of `to`, or else of some other server, keeps it from taking over."""
        for instance, frame in sorted(self.exchange.heard.items()):
            if frame.unfit and frame.is_host_eligible and to in (None, instance):
                return refuse_unfit(self._core.name(instance), frame.unfit)
        return None

    # --- results

    def publish(self, now: Instant) -> None:
        """Send this host's frame, and update `status`."""
        context = self.fitness.context
        primary = self.fitness.primary
        view = self._core.view()
        is_serving = is_led_by_holder(self._core, context) and (primary.host, primary.term) == (
            view.leader,
            view.term,
        )
        is_serving = is_serving and not primary.is_final
        is_replica = is_serving and view.role != LEADER
        if is_replica:
            self._lag.on_served_elsewhere(now)
        source = self._transport.leader_address(view) if is_replica and not context.is_paused else None
        is_urgent = not now.reached(self._urgent_until)
        frames = dict(self.exchange.heard)
        if self.has_database:
            own = PositionFrame(
                self.fitness.report,
                self.fitness.unfit,
                self._lag.measure(self.fitness),
                context.is_host_eligible,
                context.report.stopped_through,
                is_urgent=is_urgent and context.is_holding,
            )
            frames[self._own] = self.exchange.send(now, own)
        is_awaited = any(frame.is_urgent for frame in self.exchange.heard.values())
        committed = self.store.committed
        is_own = self._is_nominated and committed.promotion == self.store.current.promotion
        status = ReplicationStatus(
            ReplicationView(
                self.store.current,
                self._promotion_record
                if self._is_nominated and context.record.index == self._promotion_record
                else 0,
                self._reach.choose_address(primary.host, source) if source else "",
                self.exchange.poll,
                is_awaited or (is_urgent and not context.is_holding),
                self._own if primary.sync_limit else "",
                committed.change if is_own else 0,
                committed.awaited if is_own else (),
                self._rebuild,
            ),
            is_serving,
            tuple(self._describe(each, frames[each], is_serving=is_serving) for each in sorted(frames)),
            self._find_mode(frames),
        )
        self.status = status if self.is_used else None

    def _find_mode(self, frames: dict[Instance, PositionFrame]) -> SyncMode:
        primary = self.fitness.primary
        if primary.sync_limit:
            return SyncMode.SYNCHRONOUS
        frame = frames.get(primary.host) or next(iter(frames.values()), PositionFrame())
        return SyncMode.MIXED if frame.report.sync.mode is SyncMode.SYNCHRONOUS else frame.report.sync.mode

    def _describe(self, instance: Instance, frame: PositionFrame, *, is_serving: bool) -> ServerDatabase:
        primary = self.fitness.primary
        position = frame.report.position
        last = [each for each in primary.samples[-1:] if each.history == position.history]
        # While the primary serves, a replica judges itself only for a switchover.
        distrust = find_distrust(primary, instance) if is_serving else None
        is_intended = self.fitness.context.is_paused or 0 < primary.sync_limit <= len(primary.synced)
        return ServerDatabase(
            instance,
            frame.report,
            frame.unfit or (None if is_intended else distrust),
            frame.lag_ms,
            max(last[0].offset - position.offset, 0) if last else None,
            frame.is_host_eligible
            and not (frame.unfit or distrust)
            and position.role is DatabaseRole.REPLICA,
            self.choices.offer(instance, self.fitness),
            instance in primary.synced,
        )
