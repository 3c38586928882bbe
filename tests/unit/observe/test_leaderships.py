"""The timeline of leaders, as derived from the history."""

from __future__ import annotations

from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.observe.leaderships import LEADERSHIPS_LIMIT, WHILE_DOWN, Leaderships, Tenure
from raftctl.util.clock import wall_text

START_S = 1_782_000_000


def tenures(*entries):
    """Return the tenures for entries of (second, event, term, leader, cause), relative to `START_S`."""
    timeline = Leaderships()
    for at_s, event, term, leader, *cause in entries:
        time = wall_text(START_S + at_s)
        timeline.add(HistoryEntry(time, HistoryEvent(event), term, leader, " ".join(cause)))
    return [
        tenure._replace(
            started_s=tenure.started_s - START_S,
            seen_until_s=tenure.seen_until_s - START_S,
            ended_s=tenure.ended_s and tenure.ended_s - START_S,
        )
        for tenure in timeline.tenures
    ]


BOOTSTRAP = ((0, "started", 0, None), (1, "members", 1, None), (2, "elected", 2, "a", "votes 2/3"))


def test_tenure_records_why_the_previous_one_ended():
    assert tenures(
        *BOOTSTRAP,
        (3, "leading", 2, "a"),
        (9, "lost", 2, "a", "switchover"),
        (10, "leaderless", 2, None, "transfer"),
        (11, "elected", 3, "b", "votes 2/3"),
    ) == [Tenure("a", 2, 2, "votes 2/3", 10, 10), Tenure("b", 3, 11, "switchover", 11)]


def test_tenure_continues_if_the_leader_reappears_in_the_same_term():
    assert tenures(*BOOTSTRAP, (5, "leaderless", 2, None, "a silent"), (9, "elected", 2, "a")) == [
        Tenure("a", 2, 2, "votes 2/3", 9)
    ]
    assert tenures(
        *BOOTSTRAP,
        (5, "stopping", 2, "a"),
        (8, "started", 2, None),
        (9, "elected", 2, "a"),
        (20, "elected", 3, "b", "majority"),
    ) == [Tenure("a", 2, 2, "votes 2/3", 20, 20), Tenure("b", 3, 20, "majority", 20)]


def test_time_while_this_node_was_down_is_uncertain():
    assert tenures(*BOOTSTRAP, (5, "check", 2, "a"), (60, "started", 2, None), (61, "elected", 4, "b")) == [
        Tenure("a", 2, 2, "votes 2/3", 5, 60),
        Tenure("b", 4, 61, WHILE_DOWN, 61),
    ]


def test_missed_election_ends_the_previous_tenure_at_its_real_time():
    back = ((60, "started", 2, None), (20, "elected", 4, "b"), (61, "following", 4, "b"))
    assert [(each.leader, each.started_s, each.ended_s) for each in tenures(*BOOTSTRAP, *back)] == [
        ("a", 2, 20),
        ("b", 20, None),
    ]


def test_exit_entry_shortens_the_uncertain_period_in_either_order():
    restart = (60, "started", 2, None)
    exited = (40, "exited", 2, None)
    for entries in ((exited, restart), (restart, exited)):
        assert tenures(*BOOTSTRAP, *entries) == [Tenure("a", 2, 2, "votes 2/3", 40, 60)]


def test_late_entry_is_not_a_leader_change():
    lost = (9, "leaderless", 2, None, "a silent")
    elected = (11, "elected", 3, "b")
    for late in ((8, "hook-failed", 2, "a", "password"), (10, "hook-failed", 2, None, "password")):
        assert tenures(*BOOTSTRAP, lost, late) == [Tenure("a", 2, 2, "votes 2/3", 9, 9)]
        assert tenures(*BOOTSTRAP, lost, elected, late) == [
            Tenure("a", 2, 2, "votes 2/3", 9, 9),
            Tenure("b", 3, 11, "a silent", 11),
        ]


def test_script_output_never_becomes_a_cause():
    for event in ("hook-failed", "check", "fenced", "fence-failed"):
        assert tenures((5, event, 2, "a", "password"), (7, event, 3, "b", "password")) == [
            Tenure("a", 2, 5, "", 7, 7),
            Tenure("b", 3, 7, "", 7),
        ]


def test_entry_with_an_invalid_time_is_ignored():
    timeline = Leaderships()
    timeline.add(HistoryEntry("yesterday", HistoryEvent.ELECTED, 1, "a"))
    assert timeline.tenures == ()


def test_oldest_tenures_are_dropped():
    kept = tenures(*((at_s, "elected", at_s, "a") for at_s in range(LEADERSHIPS_LIMIT + 5)))
    assert [tenure.term for tenure in kept] == list(range(5, LEADERSHIPS_LIMIT + 5))
