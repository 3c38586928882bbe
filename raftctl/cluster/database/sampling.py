"""Stores the positions of this host's database while it is the primary (P10). Pure.

`failover/database/rules.py` says what the samples must cover.
"""

from __future__ import annotations

from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.failover.database.rules import (
    DatabaseRole,
    DataPosition,
    PrimaryRecord,
    add_sample,
    age_samples,
    is_complete,
)
from raftctl.kv.takeover_record import Record
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND, SECOND

# A supervisor reports more often than this, even if every `position` runs into its timeout.
STALL_NS = 8 * SECOND


def _without_ages(primary: PrimaryRecord) -> PrimaryRecord:
    return primary._replace(samples=tuple(each._replace(age_ms=0) for each in primary.samples))


class PrimarySampler:
    """Call only within a tick, and only on an up-to-date leader whose nomination is the current one."""

    def __init__(self, store: PrimaryStore, exchange: PositionExchange, max_lag_ns: int) -> None:
        self._store = store
        self._exchange = exchange
        self._max_lag_ms = max_lag_ns // MILLISECOND
        self._term = 0
        self._covered_at: Instant | None = None  # the samples cover all writes until then, in `_term`
        self._refused_at: Instant | None = None  # since when no sample could be stored

    def begin(self, now: Instant, term: int) -> None:
        """Note that this host has just been nominated in `term`."""
        self._term = term
        self._covered_at = now
        self._refused_at = None

    def advance(self, now: Instant, term: int, record: Record, *, is_polled: bool) -> Instant | None:
        """Store what is new under the open `record`. Return when to call again, or None.

        `is_polled`: no other verb can be delaying `position`.
        """
        stored = self._store.current
        report = self._exchange.report
        if report.record != record.index and record.term == term and not stored.term:
            return None  # `promote` has yet to succeed
        if term != self._term:
            self._term = term
            self._covered_at = self._refused_at = None
        reported_at = self._exchange.reported_at
        is_silent = reported_at is None or now.since(reported_at) > STALL_NS
        if is_silent or report.position.role is not DatabaseRole.PRIMARY:
            # Only in a pause can a database that does not answer remain the primary for long.
            is_recent = self._covered_at is not None and now.since(self._covered_at) <= STALL_NS
            if (is_silent and is_polled) or not (record.is_managed or is_recent):
                self._give_up(now)
            return None
        return self._publish(now, self._sample(now, report.position, record)._replace(term=term))

    def _sample(self, now: Instant, position: DataPosition, record: Record) -> PrimaryRecord:
        """Return the record with `position` as its last sample."""
        primary = age_samples(
            self._store.current, now.since(self._store.changed_at) // MILLISECOND, self._max_lag_ms
        )
        if not record.is_managed and primary.samples and primary.samples[-1].history != position.history:
            # An operator may have replaced the data.
            primary = primary._replace(samples=(), forks=(), inherited=(), kept=())
        age_ms = now.since(self._covered_at) // MILLISECOND if self._covered_at else self._max_lag_ms
        primary = age_samples(add_sample(primary, position, age_ms), 0, self._max_lag_ms)
        return primary._replace(may_have_gaps=False, is_final=False)

    def _publish(self, now: Instant, primary: PrimaryRecord) -> Instant | None:
        store = self._store
        is_first = primary.term != store.current.term  # the replicas are waiting for it
        if _without_ages(primary) != _without_ages(store.current):
            due = store.changed_at.plus(SECOND)
            if not is_first and (store.is_pending or not now.reached(due)):
                return None if now.reached(due) else due
            if not store.write(now, primary, is_vital=is_first):
                self._refused_at = self._refused_at or now
                if now.since(self._refused_at) > STALL_NS:
                    self._give_up(now)
                return None
        self._covered_at = self._exchange.reported_at
        self._refused_at = None
        return None

    def amend(self, now: Instant, primary: PrimaryRecord) -> bool:
        """Store the current record with other lists of replicas. Return False if that is refused."""
        elapsed_ms = now.since(self._store.changed_at) // MILLISECOND
        return self._store.write(now, age_samples(primary, elapsed_ms, self._max_lag_ms))

    def _give_up(self, now: Instant) -> None:
        """Store that the samples may have a gap."""
        stored = self._store.current
        if not (stored.may_have_gaps or stored.is_final):
            self._store.write(now, stored._replace(may_have_gaps=True))

    def finish(self, now: Instant, record: Record, *, is_optional: bool, may_lose: bool) -> None:
        """Store the final position under `record`, which is about to be closed.

        `is_optional`: a successor may do without that position if it is unreadable. `may_lose`: even if not.
        """
        report = self._exchange.report
        if report.record != record.index:
            stored = self._store.current
            # A switchover has interrupted `promote`, so a successor needs the position of the nomination.
            if not (is_optional or stored.term) and len(stored.samples) > 1:
                self._store.write(now, stored._replace(samples=stored.samples[-1:]))
            return
        if report.is_final and report.position.is_known and not report.position.is_restored:
            primary = self._sample(now, report.position, record)
            # A database that has restarted since its last sample may have less than that.
            if is_complete(primary, report.position):
                self._store.write(now, primary._replace(is_final=True, has_failed=may_lose))
                return
        if not is_optional:
            self._give_up(now)
