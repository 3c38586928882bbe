"""The promotion check, which a leader with a database passes before it opens a takeover record (P10). Pure.

It begins once the previous host's resources count as stopped. What must stay true:

- The leader is judged by a position that was taken after that stop.
- No server that is up and could take over has newer data, unless handing over to it has failed.
- The leader's nomination is in the log directly before its takeover record.

Any fact can lapse between two ticks, so each visit begins at CHECKING and goes as far as it can.
"""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

from raftctl.cluster.database.fitness import Fitness
from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.peers.transport import Transport
from raftctl.failover.database import rules
from raftctl.raft.core import Core
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND, SECOND

# How long a leader waits for the positions of the servers that are up.
ANSWER_NS = SECOND
# How long a leader tries to pass the leadership to a server with newer data.
_YIELD_NS = 15 * SECOND
# A position from a poll that began before the leader arrived is good for this long.
_FRESH_NS = 500 * MILLISECOND


class PromotionState(enum.Enum):
    """How far a visit has come. `PromotionCheck` has one method for each state but the last."""

    CHECKING = enum.auto()
    """The leader needs a position of its own database from a poll that began after the previous primary had
    stopped, and that position must be fit. An unfit leader stays here until the core replaces it."""

    CATCHING_UP = enum.auto()
    """The previous primary has stopped in order, and the local database is still receiving its last writes.
    The wait ends when they have arrived, or when the database makes no more progress and `Fitness` rules."""

    COMPARING = enum.auto()
    """The leader waits for the other servers' positions, and for those with newer data to be able to lead,
    for at most `ANSWER_NS`. With the final position of an orderly stop, it has nothing to compare."""

    YIELDING = enum.auto()
    """Another server has newer data, so the caller passes the leadership to it. If this host still leads
    after `_YIELD_NS`, it goes on with its own database, which is fit."""

    NOMINATING = enum.auto()
    """The leader appends the record that names its database as the next primary. That is refused only
    during a leadership transfer."""

    NOMINATED = enum.auto()
    """The nomination is the last entry of the log. The caller must append the takeover record in the same
    tick, because any entry between the two would void the nomination."""


class PromotionTrigger(enum.Enum):
    FIT = enum.auto()
    CAUGHT_UP = enum.auto()
    NEWER_FOUND = enum.auto()
    NONE_NEWER = enum.auto()
    YIELD_EXPIRED = enum.auto()
    APPENDED = enum.auto()


TRANSITIONS = {
    (PromotionState.CHECKING, PromotionTrigger.FIT): PromotionState.CATCHING_UP,
    (PromotionState.CATCHING_UP, PromotionTrigger.CAUGHT_UP): PromotionState.COMPARING,
    (PromotionState.COMPARING, PromotionTrigger.NEWER_FOUND): PromotionState.YIELDING,
    (PromotionState.COMPARING, PromotionTrigger.NONE_NEWER): PromotionState.NOMINATING,
    (PromotionState.YIELDING, PromotionTrigger.YIELD_EXPIRED): PromotionState.NOMINATING,
    (PromotionState.NOMINATING, PromotionTrigger.APPENDED): PromotionState.NOMINATED,
}

_WAITS = {
    PromotionState.CHECKING: "checking the database's position",
    PromotionState.CATCHING_UP: "waiting for the database to receive the primary's last writes",
    PromotionState.COMPARING: "comparing the databases' positions",
    PromotionState.YIELDING: "{newer} has newer data",
    PromotionState.NOMINATING: "a leadership transfer is in progress",
}


class _Poll(NamedTuple):
    """A poll that began when the resources under the takeover record `record` had stopped."""

    record: int = 0
    number: int = 0
    began: Instant = LONG_AGO


class _Stay(NamedTuple):
    """An unbroken series of visits in `term`, after the takeover record `record`."""

    term: int = 0
    record: int = 0
    arrived_at: Instant = LONG_AGO
    visited_at: Instant = LONG_AGO


class PromotionCheck:
    """Call only within a tick. In YIELDING, `newer` is the server that should lead instead."""

    def __init__(
        self, own: Instance, core: Core, store: PrimaryStore, exchange: PositionExchange, transport: Transport
    ) -> None:
        self._own = own
        self._core = core
        self._store = store
        self._exchange = exchange
        self._transport = transport
        self.state = PromotionState.CHECKING
        self.newer: Instance = ""
        self._fresh = _Poll()
        self._stay = _Stay()
        self._yield_term = 0
        self._yield_until = LONG_AGO

    def on_stopped(self, now: Instant, record: int) -> None:
        """Poll now that the resources under `record` have stopped, which saves a successor's wait."""
        if record > self._fresh.record:
            self._fresh = _Poll(record, self._exchange.begin_poll(now), now)

    def visit(self, now: Instant, fitness: Fitness) -> PromotionState:
        """Go as far as `fitness` and the other servers allow, and return the state that was reached."""
        steps = {
            PromotionState.CHECKING: self._check,
            PromotionState.CATCHING_UP: self._catch_up,
            PromotionState.COMPARING: self._compare,
            PromotionState.YIELDING: self._yield,
            PromotionState.NOMINATING: self._nominate,
        }
        self._arrive(now, fitness)
        self.state = PromotionState.CHECKING
        while self.state in steps and (trigger := steps[self.state](now, fitness)):
            self.state = TRANSITIONS[self.state, trigger]
        return self.state

    def describe_wait(self) -> str:
        """Say why the last visit has not reached NOMINATED."""
        return _WAITS[self.state].format(newer=self._core.name(self.newer))

    def _arrive(self, now: Instant, fitness: Fitness) -> None:
        """Ask for the positions that the check needs, once in each stay."""
        stay = self._stay
        record = fitness.context.record.index
        if (stay.term, stay.record) != (self._core.term, record) or now.since(stay.visited_at) > _FRESH_NS:
            stay = _Stay(self._core.term, record, arrived_at=now)
            if not self._is_newest(fitness):
                self._exchange.ask(now, self._core.term)
            if self._fresh.record != record or now.since(self._fresh.began) > _FRESH_NS:
                self._fresh = _Poll(record, self._exchange.begin_poll(now), now)
        self._stay = stay._replace(visited_at=now)

    def _is_newest(self, fitness: Fitness) -> bool:
        """No replica can be ahead of an orderly stop, but the last primary may have restarted since."""
        primary = fitness.primary
        is_complete = rules.is_complete(primary, fitness.report.position)
        return primary.is_final and primary.host != self._own and is_complete

    def _check(self, now: Instant, fitness: Fitness) -> PromotionTrigger | None:
        return None if fitness.report.poll < self._fresh.number or fitness.unfit else PromotionTrigger.FIT

    def _catch_up(self, now: Instant, fitness: Fitness) -> PromotionTrigger | None:
        return None if fitness.is_catching_up else PromotionTrigger.CAUGHT_UP

    def _compare(self, now: Instant, fitness: Fitness) -> PromotionTrigger | None:
        rivals = {} if self._is_newest(fitness) else self._find_rivals(fitness.primary)
        rank = rules.rank_data(fitness.primary, self._own, fitness.report.position)
        newer = [each for each in sorted(rivals, key=rivals.__getitem__, reverse=True) if rivals[each] > rank]
        ready = [each for each in newer if self._core.why_no_transfer(now, each) is None]
        is_answered = all(self._exchange.heard[each].answers == self._exchange.question for each in rivals)
        is_late = now.reached(self._stay.arrived_at.plus(ANSWER_NS))
        if not is_late and not (is_answered and ready == newer):
            return None
        self.newer = ready[0] if ready else ""
        return PromotionTrigger.NEWER_FOUND if ready else PromotionTrigger.NONE_NEWER

    def _find_rivals(self, primary: rules.PrimaryRecord) -> dict[Instance, tuple[int, int]]:
        """Return the `rank_data` of the other servers that are up and could take over."""
        return {
            each: rules.rank_data(primary, each, frame.report.position)
            for each, frame in self._exchange.heard.items()
            if self._transport.address_of(each)
            and frame.is_host_eligible
            and not rules.why_unfit(primary, each, frame.report.position)
        }

    def _yield(self, now: Instant, fitness: Fitness) -> PromotionTrigger | None:
        if self._yield_term != self._core.term:
            self._yield_term = self._core.term
            self._yield_until = now.plus(_YIELD_NS)
        return PromotionTrigger.YIELD_EXPIRED if now.reached(self._yield_until) else None

    def _nominate(self, now: Instant, fitness: Fitness) -> PromotionTrigger | None:
        core = self._core
        promotion = re.sub("[^0-9A-Za-z]", "", core.configuration.cluster_id)[:12]
        promotion += f"t{core.term}i{core.last_index + 1}"
        nomination = rules.nominate(fitness.primary, self._own, fitness.report.position, promotion)
        return PromotionTrigger.APPENDED if self._store.write(now, nomination) else None
