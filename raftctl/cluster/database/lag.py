"""Measures how far the local database is behind the primary, for `status`. Pure."""

from __future__ import annotations

from raftctl.cluster.database.fitness import Fitness
from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.failover.database import rules
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND


class LagMeter:
    def __init__(self, store: PrimaryStore, exchange: PositionExchange) -> None:
        self._store = store
        self._exchange = exchange
        self._complete_at: Instant | None = None  # the local database has all writes until then
        self._served_at = LONG_AGO  # when another host was last known to be the primary

    def on_served_elsewhere(self, now: Instant) -> None:
        self._served_at = now

    def measure(self, fitness: Fitness) -> int | None:
        """Return for how many ms the primary has taken writes that the local database lacks, if known."""
        primary = fitness.primary
        position = fitness.report.position
        reported_at = self._exchange.reported_at
        count = rules.count_reached(primary, position)
        if reported_at is None or not rules.contains(primary, position):
            return None
        if count == len(primary.samples) or fitness.context.is_holding:
            self._complete_at = min(reported_at, self._store.changed_at)
            return 0
        if count:
            # A sample is dated by its predecessor, so the next one says when the missing one was taken.
            age_ms = sum(each.age_ms for each in primary.samples[count + 1 : count + 2])
            self._complete_at = self._store.changed_at.plus(-age_ms * MILLISECOND)
        if self._complete_at is None:
            return None
        return max(min(reported_at, self._served_at).since(self._complete_at), 0) // MILLISECOND
