"""Decides which replicas each commit waits for, and which may be promoted in a failover (P10). Pure.

**Every confirmed commit is on the disk of the last primary, and of each server in `PrimaryRecord.synced`. A
failover promotes no other server.** Commits wait for all of `awaited`, so any one member can take over alone.

- A replica joins in this order: `awaited` is committed, the agent's `sync` proves that commits wait, the
  replica flushes a position that was taken after that, and only then is it stored in `synced`.
- It leaves both lists in one write. The supervisor hears of that only once it is committed, so a primary
  without a quorum is never released, and confirms nothing.
- Nobody leaves while the primary's database is down, and a leader that has itself been out of touch waits
  before it blames a replica. Either would let the primary's failure disqualify its successor.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftctl.cluster.database.fitness import Fitness, other_servers
from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.database.silence import SilenceWatch
from raftctl.failover.database.rules import DatabaseReport, DatabaseRole, PrimaryRecord, UnfitReason
from raftctl.failover.database.sync_state import SyncMode
from raftctl.failover.health import backoff_ns
from raftctl.raft.core import Core
from raftctl.raft.inputs import Decision
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND, SECOND

# Two polls are at least this far apart, unless something has asked for the second.
_POLLS_NS = 900 * MILLISECOND
# The longest that a leader keeps a replica because the fault may be its own, so that it may yet hand over.
HOLD_NS = 10 * SECOND
# How long a server that shuts down stays for the release.
_LEAVE_NS = 5 * SECOND
_FORGET_NS = 300 * SECOND


class DropReason(enum.Enum):
    """The values are for the log."""

    ASYNCHRONOUS = "replication is asynchronous"
    PAUSED = "the cluster is paused"
    STOPPING = "its host is shutting down"
    REBUILDING = "an operator has asked for a rebuild"
    SURPLUS = "enough other replicas are synchronous"
    SILENT = "its host is silent"
    DOWN = "it does not answer"
    DISCONNECTED = "it is not connected"
    LAGGING = "it is too far behind"
    STANDSTILL = "it confirms nothing"
    OVERRIDDEN = "something else has changed the setting"


_PLANNED = (
    DropReason.ASYNCHRONOUS,
    DropReason.PAUSED,
    DropReason.STOPPING,
    DropReason.REBUILDING,
    DropReason.SURPLUS,
)


class _Since(NamedTuple):
    number: int = 0
    at: Instant = LONG_AGO


class _Target(NamedTuple):
    """The primary's first offset after `sync` had succeeded for a change."""

    promotion: str = ""
    change: int = 0
    offset: int = 0


def choose_limit(fitness: Fitness, servers: Iterable[Instance]) -> int:
    """Return for how many replicas commits may wait.

    An older release would not obey `synced`, so a server that does not answer keeps the mode as it is.
    """
    is_possible = all(
        each.sync.mode.can_acknowledge
        or (fitness.primary.sync_limit and each.position.role is DatabaseRole.DOWN)
        for each in (fitness.reports.get(server, DatabaseReport()) for server in servers)
    )
    own = fitness.report.sync
    return own.limit if own.mode is SyncMode.SYNCHRONOUS and is_possible else 0


class SyncSet:
    """Call only within a tick. The caller takes the `decisions`."""

    def __init__(
        self,
        own: Instance,
        core: Core,
        store: PrimaryStore,
        exchange: PositionExchange,
        silence: SilenceWatch,
    ) -> None:
        self._own = own
        self._core = core
        self._store = store
        self._exchange = exchange
        self._silence = silence
        self._polls = (_Since(), _Since())  # the primary's last two offsets
        self._stands: dict[Instance, _Since] = {}  # its own offset, while it is behind
        self._drops: dict[Instance, _Since] = {}  # how many in a row
        self._held: dict[Instance, Instant] = {}  # since when it would have been dropped
        self._target = _Target()
        self._logged = PrimaryRecord()
        self._reasons: dict[Instance, DropReason] = {}
        self.decisions: list[Decision] = []

    def advance(self, now: Instant, fitness: Fitness) -> PrimaryRecord:
        """Return the record to store. Call on an up-to-date leader that has published its history."""
        stored = self._store.current
        report = fitness.report
        self._log_committed()
        is_up = report.position.role is DatabaseRole.PRIMARY
        if not (is_up or fitness.context.is_paused):
            return stored
        limit = choose_limit(fitness, other_servers(self._core, self._own)) if is_up else stored.sync_limit
        acked = dict(report.sync.acked)
        self._watch(report.position.offset, acked)
        awaited = self._choose(now, fitness, limit, acked)
        synced = tuple(each for each in awaited if each in stored.synced)
        change = stored.change + (awaited != stored.awaited)
        if change and report.confirmed == change:
            if self._target[:2] != (stored.promotion, change):
                self._target = _Target(stored.promotion, change, report.position.offset)
            synced = tuple(each for each in awaited if each in synced or self._has_target(each, acked))
        return stored._replace(sync_limit=limit, awaited=awaited, synced=synced, former=(), change=change)

    def _has_target(self, each: Instance, acked: Mapping[Instance, int]) -> bool:
        # While a replica is disconnected, a clone can acknowledge in its name. So the host must agree.
        frame = self._exchange.heard.get(each)
        is_reported = frame is not None and frame.report.position.offset >= self._target.offset
        return is_reported and acked.get(each, -1) >= self._target.offset

    def _choose(
        self, now: Instant, fitness: Fitness, limit: int, acked: Mapping[Instance, int]
    ) -> tuple[Instance, ...]:
        stored = self._store.current
        held = self._held
        self._held = {}
        usable = []
        for each in sorted({*other_servers(self._core, self._own), *stored.awaited}):
            why = self._object(now, fitness, each, acked) if limit else DropReason.ASYNCHRONOUS
            if each not in stored.awaited:
                usable += [each] if not why and self._may_join(now, each, acked[each]) else []
            elif not why:
                usable.append(each)
            elif (
                self._silence.may_be_own and why not in _PLANNED and now.since(held.get(each, now)) < HOLD_NS
            ):
                self._held[each] = held.get(each, now)
                usable.append(each)
            else:
                self._note_drop(now, each, why)
        best = sorted(usable, key=self._rank)[:limit]
        # A replica makes room for a better one only once that could take over.
        is_replaced = all(each in stored.synced for each in best)
        for each in usable:
            if each in stored.awaited and each not in best and is_replaced:
                self._note_drop(now, each, DropReason.SURPLUS)
        return tuple(each for each in usable if each in best or (each in stored.awaited and not is_replaced))

    def _rank(self, instance: Instance) -> tuple[bool, int, bool]:
        frame = self._exchange.heard.get(instance)
        is_eligible = bool(frame and frame.is_host_eligible)
        return (
            not is_eligible,
            -self._core.report_of(instance).priority,
            instance not in self._store.current.awaited,
        )

    def _watch(self, offset: int, acked: Mapping[Instance, int]) -> None:
        """Note the primary's offset, and since when each replica that lacks it has stood still."""
        at = self._exchange.reported_at or LONG_AGO
        behind = {name: reached for name, reached in acked.items() if reached < offset}
        stands = {name: each for name, each in self._stands.items() if behind.get(name) == each.number}
        self._polls = self._polls if at == self._polls[1].at else (self._polls[1], _Since(offset, at))
        self._stands = {name: stands.get(name, _Since(reached, at)) for name, reached in behind.items()}

    def _stands_still(self, instance: Instance) -> bool:
        return instance in self._stands and self._polls[1].at.since(self._stands[instance].at) >= _POLLS_NS

    def _object(
        self, now: Instant, fitness: Fitness, instance: Instance, acked: Mapping[Instance, int]
    ) -> DropReason | None:
        stored = self._store.current
        frame = self._exchange.heard.get(instance)
        is_confirmed = fitness.report.confirmed == stored.change and instance in stored.awaited
        objections = {
            DropReason.PAUSED: fitness.context.is_paused,
            DropReason.STOPPING: self._core.is_stopping(instance)
            or not self._core.configuration.find(instance),
            DropReason.REBUILDING: frame is not None and frame.report.is_rebuilding,
            DropReason.OVERRIDDEN: is_confirmed and instance not in fitness.report.sync.waits,
            DropReason.SILENT: self._silence.is_silent(now, instance),
            DropReason.DOWN: frame is None or frame.report.position.role is not DatabaseRole.REPLICA,
            DropReason.DISCONNECTED: instance not in acked,
            DropReason.LAGGING: frame is not None and frame.unfit is UnfitReason.LAGGING,
            DropReason.STANDSTILL: self._stands_still(instance),
        }
        return next((reason for reason, holds in objections.items() if holds), None)

    def _may_join(self, now: Instant, instance: Instance, reached: int) -> bool:
        count, at = self._drops.get(instance, _Since())
        return reached >= self._polls[0].number and now.since(at) >= backoff_ns(count)

    def _note_drop(self, now: Instant, instance: Instance, why: DropReason) -> None:
        count, at = self._drops.get(instance, _Since())
        is_repeated = now.since(at) < _FORGET_NS and why not in _PLANNED
        self._drops[instance] = _Since(count + 1 if is_repeated else 1, now)
        self._reasons[instance] = why

    def _log_committed(self) -> None:
        before = self._logged
        after = self._logged = self._store.committed
        for each in before.awaited if before.promotion == after.promotion else ():
            if each not in after.awaited and each in self._reasons:
                what = f"stops waiting for the database on {self._core.name(each)}"
                self.decisions.append(Decision(self._reasons.pop(each).value, what))
        for each in after.synced if before.promotion == after.promotion else ():
            if each not in before.synced:
                what = f"may fail over to the database on {self._core.name(each)}"
                self.decisions.append(Decision("it has every confirmed commit", what))

    def is_waiting_for(self, now: Instant, instance: Instance) -> bool:
        """Return True if this primary's commits could stall, should `instance` stop its database now."""
        stored = self._store.current
        report = self._exchange.report
        is_recent = now.since(self._drops.get(instance, _Since()).at) < _LEAVE_NS
        is_releasing = report.confirmed != stored.change and is_recent
        return report.position.role is DatabaseRole.PRIMARY and (instance in stored.awaited or is_releasing)
