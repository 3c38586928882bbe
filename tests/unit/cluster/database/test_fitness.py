"""When a replica that the record does not list as synchronous may nevertheless lead (P10)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cluster.database.fitness import FitnessJudge, PromotionContext
from raftctl.cluster.database.position_exchange import PositionExchange, PositionFrame
from raftctl.failover.database.rules import (
    DatabaseReport,
    DataSample,
    PrimaryRecord,
    UnfitReason,
    parse_position,
)
from raftctl.kv.takeover_record import Record
from raftctl.raft.inputs import FOLLOWER
from raftctl.util.instants import Instant

NOW = Instant(1, 1)
# The host "b" has been nominated, and has the takeover record 10.
NOMINATED = PrimaryRecord(
    "b", "p2", samples=(DataSample("old", 5),), nominated="old", sync_limit=2, former=("c",)
)


def report(line):
    return DatabaseReport(parse_position(line)[0])


def judge(primary, frame=None, leader=None):
    """Return the verdict of the replica "c" on itself."""
    core = SimpleNamespace(role=FOLLOWER, view=lambda: SimpleNamespace(leader=leader))
    exchange = PositionExchange(None)
    exchange.receive_report(NOW, report("replica old 5"))
    exchange.heard = {"b": frame} if frame else {}
    judge = FitnessJudge(
        "c", core, SimpleNamespace(current=primary, applied=10), exchange, (), has_database=True
    )
    return judge.judge(NOW, PromotionContext(Record(10, 1, "b", 1, 0, done=False))).unfit


@pytest.mark.parametrize(
    ("frame", "unfit"),
    [
        (PositionFrame(report("replica old 5"), stopped=10), None),
        (PositionFrame(report("replica old 5"), stopped=9), UnfitReason.NOT_SYNCED),
        (PositionFrame(report("replica new 6"), stopped=10), UnfitReason.NOT_SYNCED),
        (PositionFrame(report(""), stopped=10), UnfitReason.NOT_SYNCED),
        (None, UnfitReason.NOT_SYNCED),
    ],
)
def test_p10_the_former_list_counts_only_if_the_nominated_host_has_stopped_unpromoted(frame, unfit):
    assert judge(NOMINATED, frame) is unfit


@pytest.mark.parametrize(
    ("fields", "unfit"),
    [({}, UnfitReason.NOT_SYNCED), ({"sync_limit": 0, "stalled": ("c",)}, UnfitReason.STALLED)],
)
def test_p10_an_untrusted_replica_is_eligible_only_while_the_primary_leads(fields, unfit):
    samples = DataSample("old", 5), DataSample("old", 9)
    primary = NOMINATED._replace(term=1, former=(), samples=samples, **fields)
    assert (judge(primary, leader="b"), judge(primary)) == (None, unfit)


def test_p10_it_stays_eligible_until_it_has_applied_what_the_primary_left_in_the_log():
    view = SimpleNamespace(leader="b")
    core = SimpleNamespace(role=FOLLOWER, view=lambda: view, last_index=12)
    store = SimpleNamespace(current=NOMINATED._replace(term=1, former=()), applied=10)
    exchange = PositionExchange(None)
    exchange.receive_report(NOW, report("replica old 5"))
    judge = FitnessJudge("c", core, store, exchange, (), has_database=True)
    context = PromotionContext(Record(10, 1, "b", 1, 0, done=False))
    assert judge.judge(NOW, context).unfit is None
    view.leader = None
    assert judge.judge(NOW, context).unfit is None
    assert judge.judge(NOW, context._replace(is_authoritative=True)).unfit is UnfitReason.NOT_SYNCED
    store.applied, core.last_index = 12, 14
    assert judge.judge(NOW, context).unfit is UnfitReason.NOT_SYNCED
