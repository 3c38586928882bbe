"""Judges whether the local database may be promoted, by `failover/database/rules.py` (P10). Pure."""

from __future__ import annotations

from typing import NamedTuple

from raftctl.cluster.database.position_exchange import PositionExchange, PositionFrame
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.database.sampling import STALL_NS
from raftctl.failover.database import rules
from raftctl.failover.database.rules import (
    DatabaseActivity,
    DatabaseReport,
    DataPosition,
    PrimaryRecord,
    UnfitReason,
)
from raftctl.failover.model import Report
from raftctl.kv.takeover_record import Record
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import SECOND
from raftctl.util.refusals import Refusal, RefusalReason

# How long a database may make no progress toward the final position.
PROGRESS_NS = 3 * SECOND
_NO_KEY = 'this host has no "replication" key, but another server has'


class PromotionContext(NamedTuple):
    """The state of the takeover.

    `is_holding`: this host has, or has proposed, a takeover record that is in use. `is_authoritative`: it
    is the leader, with its lease and its no-op. `is_willing`: as in `PositionFrame`. `is_stranded`: this
    host has lost both a VIP's network and the first network. The second may not admit the replicas, so it
    hands over even if none catches up (P5.8).
    """

    record: Record
    report: Report = Report()
    is_paused: bool = False
    is_holding: bool = False
    is_authoritative: bool = False
    is_willing: bool = False
    is_stranded: bool = False


class Fitness:
    """What this node knows about the databases in the current tick, and its verdict on its own."""

    def __init__(
        self,
        own: Instance,
        core: Core,
        store: PrimaryStore,
        exchange: PositionExchange,
        listed: tuple[str, ...],
        *,
        has_database: bool,
    ) -> None:
        """`listed` is `clusterNodes`."""
        self._own = own
        self._core = core
        self._store = store
        self._exchange = exchange
        self._listed = listed
        self.has_database = has_database
        self.context = PromotionContext(Record(0, 0, "", 0, 0, done=True))
        self.primary = PrimaryRecord()  # the stored record, with what this node knows besides
        self.report = DatabaseReport()  # the supervisor's, unless that is too old
        self.unfit: UnfitReason | None = None
        self._progress: tuple[object, Instant] = (None, LONG_AGO)

    def refresh(self, now: Instant, context: PromotionContext) -> None:
        self.context = context
        self.report = self._own_report(now)
        self.primary = self._complete_record()

    def judge(self, now: Instant) -> None:
        """Set `unfit`. The stored record may have changed since `refresh`."""
        self.primary = self._complete_record()
        self.unfit = self._why_unfit(now) if self.has_database and not self.context.is_holding else None

    def _own_report(self, now: Instant) -> DatabaseReport:
        exchange = self._exchange
        is_polled = exchange.report.activity is DatabaseActivity.NONE
        since = exchange.unanswered_since or (exchange.reported_at if is_polled else None)
        is_stalled = since is not None and now.since(since) > STALL_NS
        return exchange.report._replace(position=DataPosition()) if is_stalled else exchange.report

    def reports(self) -> dict[Instance, DatabaseReport]:
        own = {self._own: self.report} if self.has_database else {}
        return {**own, **{instance: frame.report for instance, frame in self._exchange.heard.items()}}

    @property
    def is_led_by_holder(self) -> bool:
        """Whether the leader has the open takeover record."""
        record = self.context.record
        if self._core.role == LEADER:
            return self.context.is_holding
        return not record.done and record.instance == self._core.view().leader

    def _complete_record(self) -> PrimaryRecord:
        """Return the stored record with what follows from a pause or from an emergency start."""
        primary = self._store.current
        if self.is_led_by_holder:
            return primary
        if primary.host and not self.context.record.is_managed:
            primary = primary._replace(is_unwatched=True)
        heirs = [each for each, report in self.reports().items() if rules.is_heir(primary, each, report)]
        if heirs and not self.context.is_paused:
            return rules.inherit(primary, primary.host if primary.host in heirs else min(heirs))
        return primary

    def _why_unfit(self, now: Instant) -> UnfitReason | None:
        position = self.report.position
        state = (self.primary.promotion, self.primary.is_final, position)
        if state != self._progress[0]:
            self._progress = state, now
        unfit = rules.why_unfit(self.primary, self._own, position)
        if unfit is UnfitReason.NO_PRIMARY and self._may_be_first():
            return None
        return None if unfit is UnfitReason.INCOMPLETE and self.is_catching_up(now) else unfit

    def is_catching_up(self, now: Instant) -> bool:
        """Return True if the local database lacks the final position, but may still reach it."""
        primary = self.primary
        is_behind = 0 < rules.count_reached(primary, self.report.position) < len(primary.samples)
        is_late = now.reached(self._progress[1].plus(PROGRESS_NS))
        return primary.is_final and is_behind and not (primary.chosen or is_late)

    def other_servers(self) -> list[Instance]:
        return [
            member.instance
            for member in self._core.configuration.members
            if member.instance != self._own and not self._core.is_witness(member.instance)
        ]

    def _may_be_first(self) -> bool:
        """Return True if every server has reported, and the local database has all their data."""
        addresses = [member.address for member in self._core.configuration.members]
        others = [self._exchange.heard.get(each, PositionFrame()) for each in self.other_servers()]
        return all(each in addresses for each in self._listed) and rules.may_be_first(
            self.report.position, [frame.report.position for frame in others]
        )

    @property
    def objection(self) -> str:
        """Why replication keeps this host from leading, or ""."""
        if not self.has_database:
            # It would serve a read-only database.
            is_odd = self.primary.host and self._exchange.heard and not self.context.is_holding
            return _NO_KEY if is_odd and not self._core.is_witness(self._own) else ""
        if self.unfit and self._exchange.reported_at is None:
            return "the database has not been checked yet"
        return f"the database {self.unfit.describe()}" if self.unfit else ""

    @property
    def own_refusal(self) -> Refusal | None:
        """Why the local database must not be promoted, if so."""
        return self.refusal(self._own, self.unfit) if self.unfit else None

    def refusal(self, instance: Instance, unfit: UnfitReason) -> Refusal:
        return Refusal(RefusalReason.DATABASE_UNFIT, self._core.name(instance), unfit.describe())
