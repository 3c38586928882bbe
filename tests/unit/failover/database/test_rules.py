"""The rules for a replicated database (P10)."""

from __future__ import annotations

import doctest
import random

import pytest

from raftctl.failover.database import rules
from raftctl.failover.database.rules import (
    DatabaseReport,
    DataSample,
    PrimaryRecord,
    UnfitReason,
    add_sample,
    age_samples,
    count_reached,
    inherit,
    lose_sight,
    may_be_first,
    must_save,
    nominate,
    parse_position,
    rank_data,
    succeeds_by_emergency,
    why_unfit,
)

# h1 was promoted at offset 100 of the history "a".
PRIMARY = PrimaryRecord(
    "h1",
    "p2",
    term=5,
    samples=(DataSample("b", 200, 10_000), DataSample("b", 300, 5000), DataSample("b", 400, 1000)),
    forks=(DataSample("a", 100),),
    inherited=("p1",),
)
FINAL = PRIMARY._replace(is_final=True)


def at(text):
    return parse_position(text if text.startswith(("primary", "down")) else f"replica {text}")[0]


def test_the_examples_run():
    result = doctest.testmod(rules)
    assert result.attempted and not result.failed


@pytest.mark.parametrize(
    "line",
    [
        "",
        "primary empty",
        "replica a",
        "replica a -1",
        "replica unknown 5",
        "replica é 1",
        "replica a 1 pid=",
    ],
)
def test_any_other_line_means_that_the_database_is_down(line):
    assert why_unfit(PRIMARY, "h1", parse_position(line)[0]) is UnfitReason.DOWN


@pytest.mark.parametrize(
    ("primary", "host", "position", "reason"),
    [
        (PRIMARY, "h2", "b 200", None),
        (PRIMARY, "h2", "b 999", None),
        (PRIMARY, "h2", "b 199", UnfitReason.LAGGING),
        (PRIMARY, "h2", "a 100", UnfitReason.LAGGING),
        (PRIMARY, "h2", "a 101", UnfitReason.DIVERGED),
        (PRIMARY, "h2", "c 999", UnfitReason.DIVERGED),
        (PRIMARY, "h2", "unknown", UnfitReason.UNKNOWN),
        (PRIMARY, "h1", "unknown", None),
        (PRIMARY, "h1", "empty", UnfitReason.EMPTY),
        (PRIMARY, "h1", "b 199", UnfitReason.LAGGING),
        (PRIMARY, "h1", "c 999", UnfitReason.DIVERGED),
        (PRIMARY._replace(term=0), "h1", "c 999", None),
        (PRIMARY._replace(term=0), "h1", "empty", UnfitReason.EMPTY),
        (PrimaryRecord("h1", nominated="empty"), "h1", "empty", None),
        (PRIMARY._replace(nominated="empty"), "h1", "empty", UnfitReason.EMPTY),
        (FINAL, "h2", "b 399", UnfitReason.INCOMPLETE),
        (FINAL, "h1", "b 399", UnfitReason.INCOMPLETE),
        (FINAL._replace(may_have_gaps=True), "h2", "b 400", None),
        (FINAL._replace(has_failed=True), "h2", "b 200", None),
        (PRIMARY._replace(may_have_gaps=True), "h2", "b 400", UnfitReason.UNWATCHED),
        (PRIMARY._replace(may_have_gaps=True), "h1", "b 400", None),
        (PRIMARY._replace(chosen="h2", chosen_history="c"), "h2", "c 1", None),
        (PRIMARY._replace(chosen="h2", chosen_history="c"), "h2", "empty", UnfitReason.NOT_CHOSEN),
        (PRIMARY._replace(chosen="h2", chosen_history="b"), "h1", "b 400", UnfitReason.NOT_CHOSEN),
        (PrimaryRecord(), "h1", "b 400", UnfitReason.NO_PRIMARY),
    ],
)
def test_p10_which_databases_are_fit(primary, host, position, reason):
    assert why_unfit(primary, host, at(position)) is reason


@pytest.mark.parametrize(
    ("position", "follows", "saves"),
    [
        ("a 100", "", False),
        ("a 101", "p1", True),
        ("b 999", "", False),
        ("c 1", "p2", True),
        ("empty", "", False),
        ("unknown", "p2", False),
        ("unknown", "p1", False),
        ("unknown", "p0", True),
        ("unknown", "", True),
    ],
)
def test_p10_which_databases_are_saved(position, follows, saves):
    assert must_save(PRIMARY, at(position), follows) is saves


@pytest.mark.parametrize(
    ("own", "others", "is_first"),
    [
        ("unknown", ["empty", "empty"], True),
        ("a 5", ["a 5", "a 4"], True),
        ("primary a 5", ["a 6"], True),
        ("a 5", ["a 6"], False),
        ("a 5", ["primary a 5"], False),
        ("a 5", ["b 1"], False),
        ("unknown", ["unknown"], False),
        ("empty", ["unknown"], False),
        ("a 5", ["down"], False),
        ("down", [], False),
    ],
)
def test_p10_the_first_primary_has_all_data(own, others, is_first):
    assert may_be_first(at(own), [at(each) for each in others]) is is_first


def test_p10_a_restarted_primary_ranks_just_below_its_last_sample():
    order = [("h2", "b 200"), ("h2", "b 399"), ("h1", "unknown"), ("h2", "b 400"), ("h1", "b 401")]
    ranks = [rank_data(PRIMARY, host, at(position)) for host, position in order]
    assert ranks == sorted(set(ranks))


def promoted(primary, host, position):
    return add_sample(nominate(primary, host, at(position), "p3"), at("primary c 500"), 0)


def test_p10_what_a_successor_lacks_is_no_longer_part_of_the_history():
    after = promoted(PRIMARY, "h2", "b 350")
    assert [must_save(after, at(each), "p2") for each in ("a 100", "b 350", "b 351", "unknown")] == [
        False,
        False,
        True,
        True,
    ]
    assert after.samples[2] == DataSample("b", 350, 1000)
    after = promoted(PRIMARY, "h2", "a 50")
    assert [must_save(after, at(each), "") for each in ("a 50", "a 51", "b 1")] == [False, True, True]
    assert must_save(promoted(PRIMARY, "h2", "x 50"), at("a 1"), "")


def test_p10_only_an_orderly_stop_proves_that_a_restarted_primary_has_everything():
    for position in ("b 400", "unknown"):
        assert must_save(promoted(PRIMARY, "h1", "unknown"), at(position), "p2")
        assert not must_save(promoted(FINAL, "h1", "unknown"), at(position), "p2")
    assert must_save(promoted(FINAL, "h2", "unknown"), at("unknown"), "p2")
    assert must_save(promoted(FINAL, "h2", "b 399"), at("unknown"), "p2")


def test_p10_the_final_position_is_still_required_if_the_successor_fails_to_start():
    assert why_unfit(nominate(FINAL, "h2", at("b 400"), "p3"), "h3", at("b 399")) is UnfitReason.LAGGING


def test_p10_an_emergency_start_inherits_only_from_the_promotion_that_it_followed():
    marked = DatabaseReport(at("primary e 1"), follows="p2", was_emergency_primary=True)
    assert succeeds_by_emergency(PRIMARY, "h2", marked)
    assert not succeeds_by_emergency(PRIMARY, "h2", marked._replace(follows="p1"))
    assert not succeeds_by_emergency(PRIMARY, "h2", marked._replace(position=at("empty")))
    assert why_unfit(inherit(FINAL, "h2"), "h2", marked.position) is None
    assert why_unfit(inherit(FINAL, "h2"), "h1", at("b 400")) is UnfitReason.UNWATCHED


@pytest.mark.parametrize("max_lag_ms", [3000, 10_000, 600_000])
def test_p10_the_first_sample_covers_every_overdue_write_and_the_list_stays_short(max_lag_ms):
    draw = random.Random(max_lag_ms)
    primary = PrimaryRecord(samples=(DataSample("a", 0),))
    polls = [(0, 0)]  # the time and the offset
    for _ in range(2000):
        gap_ms = draw.choice((1000, 1000, 1000, 1100, 6000))
        now_ms, offset = polls[-1][0] + gap_ms, polls[-1][1] + draw.randrange(3)
        polls.append((now_ms, offset))
        primary = add_sample(age_samples(primary, gap_ms, max_lag_ms), at(f"primary a {offset}"), gap_ms)
        primary = age_samples(primary, 0, max_lag_ms)
        assert len(primary.samples) <= 16
        # A write just after a poll is first seen by the next one.
        overdue = next(offset for at_ms, offset in polls if at_ms > now_ms - max_lag_ms)
        assert now_ms < max_lag_ms or not count_reached(primary, at(f"a {overdue - 1}"))
        recent = next(offset for at_ms, offset in polls if at_ms > now_ms - max_lag_ms * 3 // 4)
        assert count_reached(primary, at(f"a {recent}"))


def test_p10_a_replica_may_take_a_new_history_before_it_has_the_end_of_the_old_one():
    primary = PRIMARY._replace(samples=(DataSample("a", 100), DataSample("b", 100)))
    assert why_unfit(primary, "h3", at("b 5")) is UnfitReason.LAGGING
    assert must_save(nominate(primary, "h3", at("b 5"), "p3"), at("a 100"), "p1")


# --- synchronous replication, and Redis's marks

SYNCHRONOUS = PRIMARY._replace(sync_limit=2, awaited=("h2", "h3"), change=3, synced=("h2",), kept=("p1",))
MARKED = PRIMARY._replace(stalled=("h3",))


@pytest.mark.parametrize(
    ("primary", "host", "text", "reason"),
    [
        (SYNCHRONOUS, "h1", "b 400", None),
        (SYNCHRONOUS, "h2", "b 200", None),
        (SYNCHRONOUS, "h2", "empty", UnfitReason.EMPTY),
        (SYNCHRONOUS, "h2", "b 199", UnfitReason.LAGGING),
        (SYNCHRONOUS, "h3", "b 999", UnfitReason.NOT_SYNCED),
        (SYNCHRONOUS._replace(may_have_gaps=True), "h2", "b 400", None),
        (SYNCHRONOUS._replace(is_final=True), "h3", "b 400", None),
        (SYNCHRONOUS._replace(is_final=True, has_failed=True), "h2", "b 399", None),
        (SYNCHRONOUS._replace(is_final=True, has_failed=True), "h3", "b 399", UnfitReason.INCOMPLETE),
        (SYNCHRONOUS._replace(chosen="h3", chosen_history="b"), "h3", "b 1", None),
        (lose_sight(SYNCHRONOUS), "h2", "b 400", UnfitReason.UNWATCHED),
        (MARKED, "h2", "b 200", None),
        (MARKED, "h3", "b 399", UnfitReason.STALLED),
        (MARKED, "h3", "b 400", None),
        (MARKED._replace(is_final=True), "h3", "b 400", None),
    ],
)
def test_p10_a_failover_promotes_only_a_database_that_the_record_trusts(primary, host, text, reason):
    assert why_unfit(primary, host, at(text)) is reason


def test_p10_a_nomination_keeps_the_mode_and_trusts_no_replica():
    record = nominate(SYNCHRONOUS, "h2", at("b 400"), "p3")
    assert (record.sync_limit, record.awaited, record.synced, record.change) == (2, (), (), 0)


@pytest.mark.parametrize(
    ("primary", "host", "text", "former", "kept"),
    [
        (SYNCHRONOUS, "h2", "b 300", ("h1",), ("p1", "p2")),
        (SYNCHRONOUS._replace(is_final=True), "h3", "b 400", ("h1", "h2"), ("p1", "p2")),
        (SYNCHRONOUS, "h1", "b 400", ("h2",), ()),
        (SYNCHRONOUS, "h1", "primary b 400", (), ()),
        (SYNCHRONOUS._replace(chosen="h2"), "h2", "b 400", (), ()),
        (FINAL, "h2", "b 400", (), ()),
    ],
)
def test_p10_a_nomination_remembers_who_has_every_confirmed_commit(primary, host, text, former, kept):
    record = nominate(primary, host, at(text), "p3")
    assert (record.former, record.kept) == (former, kept)


def test_p10_nothing_is_trusted_after_an_emergency_start():
    record = inherit(SYNCHRONOUS._replace(former=("h2",)), "h3")
    assert (record.synced, record.former, record.kept) == ((), (), ())


# --- a restored database

RESTORED = at("restored-1 900")


@pytest.mark.parametrize("host", ["h1", "h2"])
@pytest.mark.parametrize(
    "primary", [PRIMARY, FINAL, inherit(PRIMARY, "h1"), PRIMARY._replace(sync_limit=1, synced=("h2",))]
)
def test_p10_a_restored_database_is_fit_only_while_that_restore_is_chosen(primary, host):
    assert why_unfit(primary, host, RESTORED) is UnfitReason.DIVERGED
    chosen = primary._replace(chosen=host, chosen_history=RESTORED.history)
    assert why_unfit(chosen, host, RESTORED) is None
    assert why_unfit(chosen, host, at("restored-2 900")) is UnfitReason.NOT_CHOSEN


def test_p10_a_restore_leaves_the_first_primary_to_an_operator():
    assert not may_be_first(RESTORED, [at("empty")])
    assert not may_be_first(at("a 1"), [RESTORED])


def test_p10_every_other_database_is_saved_once_a_restored_one_is_promoted():
    chosen = FINAL._replace(sync_limit=1, synced=("h2",), chosen="h2", chosen_history=RESTORED.history)
    primary = add_sample(nominate(chosen, "h2", RESTORED, "p3"), at("primary c 901"), 0)
    assert not (primary.kept or primary.chosen)
    assert all(must_save(primary, at(text), "p2") for text in ("a 1", "b 400", "unknown"))
