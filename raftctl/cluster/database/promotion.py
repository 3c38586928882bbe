"""Decides which server's database is promoted, by the rules of `failover/database/rules.py` (P10). Pure.

- A server whose database is unfit (`fitness.py`) is not eligible to lead.
- A leader opens a takeover record only at the *gate*. There it takes a position after the previous primary
  has stopped, passes the leadership to a server with newer data if there is one, and stores its claim.
- Before a switchover stops anything, the successor must reach a position that the primary had after the
  request. `sampling.py` then stores the final position, for which the successor waits at the gate.

`leadership/role.py` calls this module. `position_exchange.py` brings it the positions.
"""

from __future__ import annotations

import re
from typing import NamedTuple, Optional

from raftctl.cluster.database.fitness import Fitness, PromotionContext
from raftctl.cluster.database.lag import LagMeter
from raftctl.cluster.database.manual_promotion import OperatorChoices
from raftctl.cluster.database.position_exchange import PositionExchange, PositionFrame
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.database.sampling import PrimarySampler
from raftctl.cluster.peers.reach import Reach
from raftctl.cluster.peers.transport import Transport
from raftctl.failover.database import rules
from raftctl.failover.database.rules import (
    DatabaseRole,
    DataPosition,
    ReplicationStatus,
    ReplicationView,
    ServerDatabase,
    UnfitReason,
)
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
# How long a leader waits for the positions of the servers that are up.
ANSWER_NS = SECOND
# How long a leader tries to pass the leadership to a server with newer data.
_YIELD_NS = 15 * SECOND
# A position from a round that began before the gate was reached is good for this long.
_FRESH_NS = 500 * MILLISECOND
_POLL_NS = 100 * MILLISECOND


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
        self.fitness = Fitness(own, core, store, self.exchange, listed, has_database=self.has_database)
        self.choices = OperatorChoices(own, core, store, self.exchange, self.fitness)
        self._lag = LagMeter(store, self.exchange, self.fitness)
        self._fresh = _Round()
        self._cleared = 0  # the takeover record that follows this process's last claim
        self._gate = (0, 0, LONG_AGO, LONG_AGO)  # term, record, arrival and last visit
        self._yield_by = (0, LONG_AGO)  # term and deadline
        self._urgent_until = LONG_AGO
        self.status: ReplicationStatus | None = None

    @property
    def is_used(self) -> bool:
        return bool(self.has_database or self.exchange.heard or self.choices.is_busy or self.store.exists)

    @property
    def has_new_record(self) -> bool:
        """Whether `advance` has yet to see a change of the stored record."""
        return self.has_database and self.store.is_outdated

    def receive(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a POSITION frame; may raise `ProtocolError`."""
        if self._core.configuration.find(instance):
            frame = self.exchange.receive(now, instance, body)
            record = self.fitness.context.record
            # This saves the successor's wait for a position at the gate.
            if instance == record.instance and frame.stopped >= record.index > self._fresh.record:
                self._fresh = _Round(record.index, self.exchange.begin_round(now), now)

    def advance(self, now: Instant, context: PromotionContext) -> Instant | None:
        """Judge the local database, and keep the stored record current. Return when to call again."""
        self.exchange.expire(now)
        self.store.refresh(now)
        self.fitness.refresh(now, context)
        due = self._maintain(now) if context.is_authoritative else None
        if self._core.role != LEADER:
            self.exchange.question = ""
            self.choices.on_not_leading()
        self.fitness.judge(now)
        return min(
            filter(None, (due, now.plus(_POLL_NS) if self.fitness.is_catching_up(now) else None)),
            default=None,
        )

    # --- the leader's record

    @property
    def _has_claim(self) -> bool:
        """Whether the open takeover record is this host's, and was opened with the current claim."""
        record = self.fitness.context.record
        is_own = not record.done and record.instance == self._own == self.store.current.host
        return self.has_database and is_own

    def _maintain(self, now: Instant) -> Instant | None:
        context = self.fitness.context
        stored = self.store.current
        has_expired = self.choices.has_expired(now)
        if context.is_holding and self._has_claim:
            is_polled = context.report.state in (State.STARTING, State.RUNNING)
            return self._sampler.advance(now, self._core.term, context.record, is_polled=is_polled)
        if has_expired:
            self.store.write(now, stored._replace(chosen="", chosen_history=""))
        elif self.fitness.primary != stored:
            self.store.write(now, self.fitness.primary)  # the host of an emergency start may fall silent
        elif not self.store.is_pending and self._is_abandoned(now):
            self.store.write(now, None, is_vital=False)
        return None

    def _is_abandoned(self, now: Instant) -> bool:
        """Return True if no server has a database any more. Its frame would precede its acknowledgment."""
        acks = map(self._core.last_ack, self.fitness.other_servers())
        return (
            not (self.has_database or self.exchange.heard)
            and self.store.exists
            and self._core.why_ineligible(self._own) is None
            and all(ack and now.since(ack) < SECOND for ack in acks)
        )

    def before_close(self, now: Instant) -> None:
        """Store the final position, because this leader is about to close the latest takeover record."""
        if self._has_claim:
            context = self.fitness.context
            has_failed = context.report.eligibility is Eligibility.INELIGIBLE or context.is_stranded
            # After another resource's failure, this host can still serve what the replicas lack.
            cause = context.report.cause
            may_lose = context.is_stranded or (has_failed and cause is not None and cause.subject == DATABASE)
            self._sampler.finish(now, context.record, has_failed=has_failed, may_lose=may_lose)

    # --- the gate

    def pass_gate(self, now: Instant) -> tuple[str, Instance]:
        """Store this leader's claim if it may; the caller must then open its record at once.

        Otherwise return why not, and the server that should lead instead, if any.
        """
        primary = self.fitness.primary
        position = self.fitness.report.position
        # No replica can be ahead of an orderly stop, but the last primary may have restarted since.
        is_newest = primary.is_final and primary.host != self._own and rules.is_complete(primary, position)
        arrived_at = self._arrive(now, must_ask=not is_newest)
        if self.fitness.report.round < self._fresh.number or self.fitness.unfit:
            return "checking the database's position", ""
        if self.fitness.is_catching_up(now):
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
        self.fitness.primary = self.store.current
        self.fitness.context = self.fitness.context._replace(is_holding=True)
        return "", ""

    def _arrive(self, now: Instant, *, must_ask: bool) -> Instant:
        """Ask for the positions that the gate needs, once. Return since when this leader has been there."""
        term, index, arrived_at, visited_at = self._gate
        record = self.fitness.context.record.index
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
            each: rules.rank_data(self.fitness.primary, each, frame.report.position)
            for each, frame in self.exchange.heard.items()
            if self._transport.address_of(each)
            and frame.is_willing
            and not rules.why_unfit(self.fitness.primary, each, frame.report.position)
        }

    def _may_yield(self, now: Instant) -> bool:
        if self._yield_by[0] != self._core.term:
            self._yield_by = self._core.term, now.plus(_YIELD_NS)
        return not now.reached(self._yield_by[1])

    # --- switchovers

    @property
    def is_serving(self) -> bool:
        """Whether this leader's database is the primary, and stays so unless a switchover begins."""
        context = self.fitness.context
        return (
            self._has_claim
            and self.fitness.report.record == context.record.index
            and context.report.state in (State.STARTING, State.RUNNING)
            and self._core.why_ineligible(self._own) is None
        )

    def catch_up(
        self, now: Instant, wait: CatchUp | None, to: Instance | None
    ) -> CatchUp | Instance | Refusal:
        """Begin or continue a switchover's `wait` for `to`, or for the best voter if that is None.

        Return the wait while it lasts, and then the successor or why there is none.
        """
        is_stranded = self.fitness.context.is_stranded
        if wait is None:
            until = now.plus(_STRANDED_NS if is_stranded else CATCH_UP_NS)
            wait = CatchUp(self.exchange.ask(now, self._core.term), until)
        own = self.fitness.report
        if wait.target is None and own.round >= wait.round and own.position.role is DatabaseRole.PRIMARY:
            wait = wait._replace(target=own.position)
        best = to or self._core.best_successor(now) or ""
        if self._has_reached(best, wait.target):
            return best
        if not now.reached(wait.until):
            self._urgent_until = now.plus(2 * _POLL_NS) if wait.target else self._urgent_until
            return wait
        for other in () if to else self.fitness.other_servers():
            if self._has_reached(other, wait.target) and self._core.why_no_transfer(now, other) is None:
                return other
        if is_stranded:
            return best
        if wait.target is None:
            return self.fitness.refusal(self._own, UnfitReason.DOWN)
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
                return self.fitness.refusal(instance, frame.unfit)
        return None

    # --- results

    def publish(self, now: Instant) -> None:
        """Send this host's frame, and update `status`."""
        context = self.fitness.context
        primary = self.fitness.primary
        view = self._core.view()
        is_serving = self.fitness.is_led_by_holder and (primary.host, primary.term) == (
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
                self._lag.measure(),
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
                self._reach.choose_address(primary.host, source) if source else "",
                self.exchange.round,
                is_awaited or (is_urgent and not context.is_holding),
            ),
            is_serving,
            tuple(self._describe(each, frames[each]) for each in sorted(frames)),
        )
        self.status = status if self.is_used else None

    def _describe(self, instance: Instance, frame: PositionFrame) -> ServerDatabase:
        position = frame.report.position
        last = [each for each in self.fitness.primary.samples[-1:] if each.history == position.history]
        return ServerDatabase(
            instance,
            frame.report,
            frame.unfit,
            frame.lag_ms,
            max(last[0].offset - position.offset, 0) if last else None,
            frame.is_willing and not frame.unfit and position.role is DatabaseRole.REPLICA,
            self.choices.offer(instance),
        )
