"""Event hooks (P5): which changes are events, what the hooks receive, and how events are queued."""

from __future__ import annotations

import random

import pytest

from raftctl.failover.notify.events import EVENTS_LIMIT, Changes, EventQueue, Facts, HookEvent

H1, H2, H3, H4 = (f"tcp://h{number}:1" for number in range(1, 5))
THREE = (H1, H2, H3)


def follower(term=5, leader=H2, reason="r"):
    return Facts("FOLLOWER", "?", term, leader, reason)


def brief(found):
    return [one.event for one in found]


def seen(members=THREE, facts=None):
    """Changes of a node h1 that follows h2 in term 5."""
    made = Changes(H1)
    made.observe_members(members)
    made.observe_state(facts or follower())
    return made


def test_first_report_changes_state_and_leader():
    made = Changes(H1)
    found = made.observe_state(follower()._replace(members=THREE))
    assert brief(found) == ["state", "leader change"]
    assert found[0].facts == Facts("FOLLOWER", "UNINITIALIZED", 5, H2, "r", THREE)


def test_repeated_report_is_not_an_event():
    made = seen()
    assert made.observe_state(follower(reason="another")) == []
    assert made.observe_members(THREE) == []


def test_candidate_precedes_state_and_both_get_the_previous_state():
    found = seen().observe_state(Facts("CANDIDATE", "LEARNER", 6, None, "heard no leader"))
    assert brief(found) == ["candidate", "state", "leader change"]
    assert {one.facts for one in found} == {Facts("CANDIDATE", "FOLLOWER", 6, None, "heard no leader", THREE)}


def test_leader_change_keeps_the_previous_state():
    found = seen().observe_state(follower(6, H3))
    assert brief(found) == ["leader change"]
    assert (found[0].facts.previous, found[0].facts.term, found[0].facts.leader) == ("UNINITIALIZED", 6, H3)


def test_p5_a_new_term_is_a_change_even_for_the_same_leader():
    made = seen()
    assert brief(made.observe_state(follower(6))) == ["leader change"]


def test_new_term_without_a_leader_is_not_an_event():
    made = seen()
    made.observe_state(Facts("CANDIDATE", "", 6, None))
    assert made.observe_state(Facts("CANDIDATE", "", 7, None)) == []


# --- members


def test_initial_members_are_not_an_event():
    assert Changes(H1).observe_members(THREE) == []


def test_join_and_leave_name_the_member():
    found = seen().observe_members((H1, H3, H4))
    assert [(one.event, one.facts.member, one.facts.reason) for one in found] == [
        ("leave", H2, f"{H2} is no longer a member"),
        ("join", H4, f"{H4} is a member now"),
    ]
    assert found[0].facts.members == (H1, H3, H4) and found[0].facts.state == "FOLLOWER"


def test_changes_during_a_node_restart_are_reported_afterward():
    made = seen()
    made.observe_state(Facts("CANDIDATE", "FOLLOWER", 5, None, "node exited"))
    assert brief(made.observe_members((*THREE, H4))) == ["join"]


def test_admitted_node_reports_only_its_own_join():
    made = Changes(H1)
    made.observe_members(())
    assert [(one.event, one.facts.member) for one in made.observe_members(THREE)] == [("join", H1)]


def test_removed_node_reports_only_its_own_leave():
    made = seen()
    assert [(one.event, one.facts.member) for one in made.observe_members((H2, H4))] == [("leave", H1)]
    assert made.observe_members((H2,)) == []


def test_event_has_the_latest_members():
    made = seen()
    made.observe_members((*THREE, H4))
    assert made.observe_state(follower(6, H3))[0].facts.members == (*THREE, H4)


# --- quorum


def test_a_quorum_that_was_never_lost_is_not_regained():
    made = seen()
    assert made.observe_quorum(None, "") == [] and made.observe_quorum(True, "3 of 3") == []
    assert made.observe_quorum(True, "2 of 3") == []


def test_quorum_loss_and_recovery_are_each_reported_once():
    made = seen()
    made.observe_quorum(True, "")
    lost = made.observe_quorum(False, "1 of 3 voters are heard")
    assert brief(lost) == ["quorum lost"] and lost[0].facts.reason == "1 of 3 voters are heard"
    assert made.observe_quorum(False, "1 of 3, still") == []
    assert brief(made.observe_quorum(True, "2 of 3")) == ["quorum regained"]


def test_node_that_never_had_a_quorum_eventually_reports_it_lost():
    made = seen()
    assert brief(made.observe_quorum(False, "1 of 3")) == ["quorum lost"]


@pytest.mark.parametrize("after, expected", [(True, ["quorum regained"]), (False, [])])
def test_unknown_quorum_keeps_the_previous_value(after, expected):
    """A restarted node has not heard from its peers yet."""
    made = seen()
    made.observe_quorum(False, "")
    assert made.observe_quorum(None, "") == []
    assert brief(made.observe_quorum(after, "")) == expected


# --- the queue


def make_event(event, term=0, member=None):
    return HookEvent(event, Facts(term=term, member=member))


def drain(queue):
    found = []
    while len(queue):
        found.append(queue.take())
    return found


def test_p5_events_are_delivered_in_order():
    """Pitfall 9.5: keepalived's scripts ran out of order."""
    queue = EventQueue()
    given = [
        make_event(event, term) for term in range(4) for event in ("candidate", "state", "leader change")
    ]
    assert not any(map(queue.put, given))
    assert drain(queue) == given and queue.take() is None


def test_full_queue_drops_the_oldest_superseded_event():
    queue = EventQueue()
    queue.put(make_event("quorum lost"))
    queue.put(make_event("join", member="h4"))
    for term in range(EVENTS_LIMIT - 2):
        assert not queue.put(make_event("state", term))
    assert queue.put(make_event("leader change")) == make_event("state", 0)
    assert drain(queue) == [
        make_event("quorum lost"),
        make_event("join", member="h4"),
        *(make_event("state", term) for term in range(1, EVENTS_LIMIT - 2)),
        make_event("leader change"),
    ]


def test_quorum_regained_supersedes_quorum_lost():
    queue = EventQueue()
    for term in range(EVENTS_LIMIT):
        queue.put(make_event("join", member=f"h{term}"))
    queue.take()
    queue.put(make_event("quorum lost"))
    queue.put(make_event("quorum regained"))
    assert make_event("quorum lost") not in drain(queue)


def test_full_queue_drops_the_oldest_event_if_none_is_superseded():
    queue = EventQueue()
    for number in range(EVENTS_LIMIT + 1):
        queue.put(make_event("join", member=f"h{number}"))
    assert drain(queue)[0] == make_event("join", member="h1")


def test_join_is_superseded_only_by_the_same_members_leave():
    queue = EventQueue()
    queue.put(make_event("leave", member="h4"))
    assert queue.is_superseded(make_event("join", member="h4"))
    assert not queue.is_superseded(make_event("join", member="h5"))


def test_p5_flapping_keeps_the_latest_of_each_event_and_counts_all_drops():
    """Pitfall 9.5."""
    rng = random.Random(5)
    for _ in range(200):
        queue = EventQueue()
        last = {}
        put = 0
        gone = 0
        for term in range(int(rng.random() * 200)):
            event = ("candidate", "state", "leader change", "quorum lost")[int(rng.random() * 4)]
            last[event] = make_event(event, term)
            gone += queue.put(last[event]) is not None
            put += 1
            if rng.random() < 0.2:
                one = queue.take()
                gone += 1
                if last[one.event] == one:
                    del last[one.event]
        left = drain(queue)
        assert set(last.values()) <= set(left) and len(left) <= EVENTS_LIMIT
        assert [one.facts.term for one in left] == sorted(one.facts.term for one in left)
        assert gone + len(left) == put
