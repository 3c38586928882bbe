"""Which addresses a node dials."""

from __future__ import annotations

from raftctl.cluster.peers.dial_targets import CALLER_LIMIT, CALLER_NS, DialTargets
from raftctl.raft.configuration import NO_MEMBERS, Member, configuration
from raftctl.raft.inputs import FOLLOWER, View
from raftctl.raft.messages import ORIGIN, Position
from raftctl.util.instants import Instant

A, B, C, D = (f"tcp://h{number}:1" for number in range(1, 5))
NOW = Instant(0, 0)


def view(members, removed=ORIGIN):
    return View(FOLLOWER, 1, None, NOW, 1, 1, members, removed)


FRESH = view(NO_MEMBERS)
MEMBERS = view(configuration("c", [Member("a", A, True), Member("b", B, True)]))


def test_list_is_dialed_until_there_is_a_configuration():
    targets = DialTargets(A, (A, B, C))
    assert targets.changed(NOW, FRESH, ()) == (B, C)
    assert targets.changed(NOW, MEMBERS, ()) == (B,)


def test_extra_addresses_are_deduplicated_and_sorted():
    assert DialTargets(A, ()).changed(NOW, MEMBERS, (D, C, B)) == (B, C, D)


def test_node_without_a_configuration_dials_the_leader_that_contacted_it():
    targets = DialTargets(D, ())
    assert targets.changed(NOW, FRESH, ()) is None
    targets.add_leader(A)
    assert targets.changed(NOW, FRESH, ()) == (A,)
    assert targets.changed(NOW, MEMBERS, ()) == (A, B)


def test_unchanged_targets_are_returned_once():
    targets = DialTargets(A, (B,))
    assert targets.changed(NOW, FRESH, ()) == (B,)
    assert targets.changed(NOW, FRESH, ()) is None
    assert targets.changed(NOW, MEMBERS, ()) is None


def test_former_member_is_dialed_for_a_limited_time():
    targets = DialTargets(A, ())
    targets.called(NOW, D)
    assert targets.changed(NOW, MEMBERS, ()) == (B, D)
    assert targets.changed(NOW.plus(CALLER_NS - 1), MEMBERS, ()) is None
    assert targets.changed(NOW.plus(CALLER_NS), MEMBERS, ()) == (B,)


def test_number_of_dialed_former_members_is_bounded():
    targets = DialTargets(A, ())
    for port in range(100):
        targets.called(NOW, f"tcp://h9:{port + 1}")
    assert len(targets.changed(NOW, MEMBERS, ())) == 1 + CALLER_LIMIT


def test_removed_node_dials_nothing():
    removed = MEMBERS._replace(removed=Position(2, 9))
    targets = DialTargets(A, (A, B, C))
    assert targets.changed(NOW, MEMBERS, ()) == (B,)
    assert targets.changed(NOW, removed, (D,)) == ()
