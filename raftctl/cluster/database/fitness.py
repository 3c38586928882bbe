"""Judges whether the local database may be promoted, by `failover/database/rules.py` (P10). Pure."""

from __future__ import annotations

from collections.abc import Mapping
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


class PromotionContext(NamedTuple):
    """The state of the takeover.

    `is_holding`: this host has, or has proposed, a takeover record that is in use. `is_authoritative`: it
    is the leader, with its lease and its no-op. `is_host_eligible`: as in `PositionFrame`. `is_stranded`:
    this host has lost both a VIP's network and the first network. The second may not admit the replicas, so
    it hands over even if none catches up (P5.8).
    """

    record: Record
    report: Report = Report()
    is_paused: bool = False
    is_holding: bool = False
    is_authoritative: bool = False
    is_host_eligible: bool = False
    is_stranded: bool = False


class Fitness(NamedTuple):
    """What this node knows about the databases at one moment, and its verdict on its own."""

    context: PromotionContext = PromotionContext(Record(0, 0, "", 0, 0, done=True))
    primary: PrimaryRecord = PrimaryRecord()
    """The stored record, with what follows from a pause or from an emergency start."""
    report: DatabaseReport = DatabaseReport()
    """The supervisor's, without a position if that is too old."""
    reports: Mapping[Instance, DatabaseReport] = {}
    """Those of all servers that are heard, including this one."""
    unfit: UnfitReason | None = None
    is_catching_up: bool = False
    """The local database lacks the final position, but may still reach it."""


def is_led_by_holder(core: Core, context: PromotionContext) -> bool:
    """Return True if the leader has the open takeover record."""
    if core.role == LEADER:
        return context.is_holding
    return not context.record.done and context.record.instance == core.view().leader


def other_servers(core: Core, own: Instance) -> list[Instance]:
    return [
        member.instance
        for member in core.configuration.members
        if member.instance != own and not core.is_witness(member.instance)
    ]


def refuse_unfit(name: str, unfit: UnfitReason) -> Refusal:
    return Refusal(RefusalReason.DATABASE_UNFIT, name, unfit.describe())


class FitnessJudge:
    """Computes a `Fitness`. It remembers only the last progress of the database, and the last handover."""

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
        self._has_database = has_database
        self._is_led = False
        self._handed_over_at = 0  # the end of the log when the primary ceased to lead
        self._progress: object = None
        self._progressed_at = LONG_AGO

    def judge(self, now: Instant, context: PromotionContext) -> Fitness:
        report = self._own_report(now)
        reports = {self._own: report} if self._has_database else {}
        reports.update({instance: frame.report for instance, frame in self._exchange.heard.items()})
        primary = self._complete_record(context, reports)
        may_switch_over = self._may_switch_over(context)
        if not self._has_database or context.is_holding:
            return Fitness(context, primary, report, reports)
        is_catching_up = self._is_catching_up(now, primary, report.position)
        unfit = self._why_unfit(primary, report.position, is_catching_up=is_catching_up)
        if unfit in (UnfitReason.NOT_SYNCED, UnfitReason.STALLED) and may_switch_over:
            unfit = None  # a switchover has its own proof
        return Fitness(context, primary, report, reports, unfit, is_catching_up)

    def _may_switch_over(self, context: PromotionContext) -> bool:
        """Return True while the primary leads, or its final position may be in the log, but unapplied."""
        was_led = self._is_led
        self._is_led = is_led_by_holder(self._core, context)
        if was_led and not self._is_led:
            self._handed_over_at = self._core.last_index
        return self._is_led or (self._store.applied < self._handed_over_at and not context.is_authoritative)

    def _own_report(self, now: Instant) -> DatabaseReport:
        exchange = self._exchange
        is_polled = exchange.report.activity is DatabaseActivity.NONE
        since = exchange.unanswered_since or (exchange.reported_at if is_polled else None)
        is_stalled = since is not None and now.since(since) > STALL_NS
        return exchange.report._replace(position=DataPosition()) if is_stalled else exchange.report

    def _complete_record(
        self, context: PromotionContext, reports: Mapping[Instance, DatabaseReport]
    ) -> PrimaryRecord:
        primary = self._store.current
        if is_led_by_holder(self._core, context):
            return primary
        if primary.host and not context.record.is_managed:
            primary = rules.lose_sight(primary)
        if primary.former and not primary.term and self._was_never_promoted(primary, context, reports):
            primary = primary._replace(synced=primary.former, former=())
        heirs = [
            each for each, report in reports.items() if rules.succeeds_by_emergency(primary, each, report)
        ]
        if heirs and not context.is_paused:
            return rules.inherit(primary, primary.host if primary.host in heirs else min(heirs))
        return primary

    def _was_never_promoted(
        self, primary: PrimaryRecord, context: PromotionContext, reports: Mapping[Instance, DatabaseReport]
    ) -> bool:
        """Return True if the nominated host has stopped, and still has the history of its nomination."""
        frame = self._exchange.heard.get(primary.host, PositionFrame())
        stopped = context.report.stopped_through if primary.host == self._own else frame.stopped
        position = reports.get(primary.host, DatabaseReport()).position
        has_stopped = context.record.instance == primary.host and stopped >= context.record.index
        return has_stopped and position.is_known and position.history == primary.nominated

    def _is_catching_up(self, now: Instant, primary: PrimaryRecord, position: DataPosition) -> bool:
        progress = (primary.promotion, primary.is_final, position)
        if progress != self._progress:
            self._progress = progress
            self._progressed_at = now
        is_behind = 0 < rules.count_reached(primary, position) < len(primary.samples)
        is_late = now.reached(self._progressed_at.plus(PROGRESS_NS))
        return primary.is_final and is_behind and not (primary.chosen or is_late)

    def _why_unfit(
        self, primary: PrimaryRecord, position: DataPosition, *, is_catching_up: bool
    ) -> UnfitReason | None:
        unfit = rules.why_unfit(primary, self._own, position)
        if unfit is UnfitReason.NO_PRIMARY and self._may_be_first(position):
            return None
        return None if unfit is UnfitReason.INCOMPLETE and is_catching_up else unfit

    def _may_be_first(self, position: DataPosition) -> bool:
        """Return True if every server has reported, and the local database has all their data."""
        addresses = [member.address for member in self._core.configuration.members]
        others = [
            self._exchange.heard.get(each, PositionFrame()) for each in other_servers(self._core, self._own)
        ]
        return all(each in addresses for each in self._listed) and rules.may_be_first(
            position, [frame.report.position for frame in others]
        )
