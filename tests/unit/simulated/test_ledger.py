"""Each of the simulator's checks for a replicated database notices a broken rule (P10)."""

from __future__ import annotations

import pytest
from simulation import replication as simulated_replication
from simulation.faults import Fault
from simulation.profiles import SHORT
from simulation.run import run
from simulation.stories import run_text
from simulation.world import Violation

from raftctl.cluster.database import sampling
from raftctl.cluster.database.promotion import Promotions
from raftctl.cluster.database.promotion_check import PromotionCheck
from raftctl.cluster.database.sync_set import SyncSet
from raftctl.failover import controller
from raftctl.failover.database import rules as replication
from raftctl.failover.database.rules import DatabaseRole
from raftctl.failover.database.scheduler import DatabasePhase, VerbScheduler
from raftctl.util.quantities import SECOND

pytestmark = pytest.mark.slow


def _skip_demotion(scheduler, call, stop=VerbScheduler.stop):
    stop(scheduler, call)
    scheduler.phase = DatabasePhase.DEMOTED
    scheduler._demote_at_ns = 1 << 62
    scheduler._report = scheduler._report._replace(is_final=True)
    scheduler.has_news = True
    scheduler._complete(None)


# The rule, the steps that put it to the test, and the replacement that breaks it.
STORIES = {
    "two primaries": ("operator transfers to h2; wait 1 s", VerbScheduler, "stop", _skip_demotion),
    "a primary without the lease": (
        "all processes hang on h1; h3 loses power; wait 7 s",
        controller,
        "_roles",
        lambda resources: (),
    ),
    "a switchover loses writes": (
        "replication to h2 and h3 lags by 1 s; wait 1 s; raftctl is stopped on h1; wait 3 s",
        Promotions,
        "before_close",
        lambda self, now: None,
    ),
    "a failover loses too much": (
        "the agent is replaced with an old one on h1; "  # or the replicas would be marked
        "replication to h2 and h3 is cut for 30 s; wait 13 s; h1 loses power; wait 7 s",
        sampling,
        "age_samples",
        lambda primary, elapsed_ms, max_lag_ms: primary,
    ),
    "a newer replica is passed over": (
        "replication to h2 is cut for 30 s; wait 1 s; h1 loses power; wait 10 s",
        PromotionCheck,
        "_find_rivals",
        lambda self, primary: {},
    ),
    "writes are discarded unseen": (
        "replication to h2 and h3 is cut for 9 s; wait 2 s; h1 loses power; wait 8 s; h1 boots; wait 5 s",
        replication,
        "must_save",
        lambda primary, position, follows: False,
    ),
}


@pytest.mark.parametrize("rule", STORIES)
def test_p10_a_story_notices_a_broken_rule(rule, monkeypatch):
    steps, owner, name, replacement = STORIES[rule]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(Violation) as caught:
        run_text("\n".join(["cluster with redis", *steps.split("; "), ""]))
    assert caught.value.rule == f"P10: {rule}"


def _keep_every_promotion(primary, host, position, promotion, nominate=replication.nominate):
    return nominate(primary, host, position, promotion)._replace(kept=(primary.promotion,))


def _object_only_to_joining(sync, now, fitness, instance, acked, original=SyncSet._object):
    return None if instance in fitness.primary.awaited else original(sync, now, fitness, instance, acked)


_LOST_ALONE = "replication to h2 is cut for 8 s; wait 3 s; h1 loses power; wait 7 s"
SYNCHRONOUS_STORIES = {
    "a confirmed commit is lost": (_LOST_ALONE, replication, "find_distrust", lambda primary, host: None),
    "an optional copy has a confirmed commit": (
        f"{_LOST_ALONE}; operator promotes h2; wait 1 s; h1 boots; wait 3 s",
        replication,
        "nominate",
        _keep_every_promotion,
    ),
    "writes do not resume": ("h2 loses power; wait 25 s", SyncSet, "_object", _object_only_to_joining),
}


@pytest.mark.parametrize("rule", SYNCHRONOUS_STORIES)
def test_p10_a_story_notices_a_broken_rule_for_synchronous_commits(rule, monkeypatch):
    steps, owner, name, replacement = SYNCHRONOUS_STORIES[rule]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(Violation) as caught:
        run_text("\n".join(["cluster with postgres and witness", *steps.split("; "), ""]))
    assert caught.value.rule == f"P10: {rule}"


def _find_rule(*faults):
    """Return the first rule that a few runs with these faults violate."""
    plan = tuple(Fault(3500, kind, kind) for kind in faults)
    rules = (run("database_switchovers" + SHORT, seed, plan=plan).rule for seed in range(1, 11))
    return next(filter(None, rules), None)


def test_p10_a_needless_copy_is_noticed(monkeypatch):
    monkeypatch.setattr(replication, "must_save", lambda primary, position, follows: position.is_known)
    assert _find_rule("transfer") == "P10: a copy without a fault"


def test_p10_an_empty_first_primary_is_noticed(monkeypatch):
    monkeypatch.setattr(replication, "may_be_first", lambda own, others: own.role is DatabaseRole.REPLICA)
    assert _find_rule() == "P10: the first primary lacks data"


def test_p10_a_replica_that_never_follows_is_noticed(monkeypatch):
    monkeypatch.setattr(simulated_replication, "_SETTLE_NS", 10 * SECOND)
    monkeypatch.setattr(VerbScheduler, "_next_copy", lambda self, now, data: None)
    assert _find_rule() == "P10: the databases do not converge after healing"


@pytest.mark.long
def test_p10_the_profiles_exercise_each_rule():
    missing = {
        "a switchover",
        "a failover with a loss",
        "a restart in place",
        "a discard of saved writes",
        "a save that needs no copy",
        "a demotion by the keeper",
        "a loss that an operator has accepted",
        "an emergency start",
    }
    for seed in range(1, 101):
        result = run("database_operators", seed)
        assert result.violation is None, seed
        missing -= set(result.exercised)
        if not missing:
            break
    assert not missing
