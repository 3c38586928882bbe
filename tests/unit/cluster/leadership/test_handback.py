"""When a leader passes the leadership to a host with frozen units, and when these may thaw (P6.4)."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
from support.in_memory.takeover_node import at
from support.samples.reports import STOPPED, report

from raftctl.cluster.leadership.role import LeaderRole
from raftctl.cluster.leadership.switchover import Switchovers
from raftctl.cluster.leadership.takeover import LeaderView
from raftctl.failover.model import Notice
from raftctl.failover.notices import encode_notice
from raftctl.kv.takeover_record import Record
from raftctl.raft.inputs import FOLLOWER, LEADER

RECORD = Record(10, 2, "n1", 0, 1)


def node(own, *, record=RECORD, role=LEADER, applied=20):
    """Return a node whose term began at index 20, and its switchovers."""
    switchovers = Switchovers(own, 0)
    core = mock.Mock(role=role, term=3, term_start=20)
    core.last_ack.return_value = core.why_no_transfer.return_value = None
    leadership = LeaderRole(
        own=own,
        core=core,
        applier=SimpleNamespace(applied=applied, store=SimpleNamespace(takeover=record)),
        requests=None,
        switchovers=switchovers,
        pauses=None,
        confirmations=None,
        promotions=None,
        reach=None,
        delay=0,
        report=None,
    )
    leadership.receive_report(report(STOPPED, 0, 0, True, 1))
    return leadership, switchovers


@pytest.mark.parametrize(
    ("changes", "held"),
    [({}, 10), ({"applied": 19}, 0), ({"role": FOLLOWER}, 0), ({"record": RECORD._replace(done=True)}, 0)],
)
def test_p6_a_record_is_held_only_by_a_leader_that_knows_it_to_be_the_latest(changes, held):
    assert node("n1", **changes)[0].held_record == held


@pytest.mark.parametrize(
    ("sender", "index", "has_proposed", "is_granted"),
    [("n1", 10, False, True), ("n3", 10, False, False), ("n1", 9, False, False), ("n1", 10, True, False)],
)
def test_the_leadership_returns_to_the_records_host_until_the_leader_has_proposed_its_own(
    sender, index, has_proposed, is_granted
):
    leadership, switchovers = node("n2")
    if has_proposed:
        assert leadership._takeover.decide(at(0), RECORD, LeaderView(3, at(0), True)).propose
    leadership.hand_back(at(0), sender, encode_notice(Notice.STOPPING, index))
    assert switchovers.is_busy is is_granted


@pytest.mark.parametrize(
    ("changes", "expected"), [({}, True), ({"term": 1}, False), ({"stop_failures": 1}, False)]
)
def test_p6_only_a_clean_stop_in_the_previous_term_is_a_handover(changes, expected):
    leadership, _ = node("n2")
    leadership._inherited = 3, RECORD._replace(done=True, **changes)
    assert leadership.is_handed_over is expected
