"""A promise in the takeover record, and when a successor relies on it (P6.20)."""

from __future__ import annotations

import pytest
from support.in_memory.takeover_node import MS, Node, at
from support.samples.reports import RUNNING

from raftctl.failover.model import Notice
from raftctl.failover.notices import encode_notice
from raftctl.failover.promise import WITHDRAWN_NS
from raftctl.kv.takeover_record import Pause, decode_state, encode_state


def update(node, **fields):
    node.takeover.local_report = node.takeover.local_report._replace(**fields)


def promising(promise_ns=900 * MS):
    node = Node()
    node.poll(0, term=2)
    node.supervisor(RUNNING, 20)
    update(node, promise_ns=promise_ns)
    node.poll(1, term=2)
    return node


def successor(old=None, **options):
    node = Node("n2", log=(old or promising()).log, **options)
    update(node, vips=("10.0.0.50",))
    return node


def test_p6_a_promise_survives_a_snapshot_and_shortens_nothing_for_an_older_release():
    record, _ = decode_state(encode_state(promising().log.last, Pause()))
    assert [record.promise_ns(term) for term in (0, 1, 2, 3)] == [0, 0, 900 * MS, 0]
    assert (record.index, record.delay_ns, record.stop_time_ns // MS) == (20, 3000 * MS, 30_000)


def test_p6_the_digits_of_a_timeout_are_not_taken_for_a_promise():
    node = Node()
    update(node, stop_limit_ns=30_000 * MS + 90)
    node.poll(0, term=2)
    assert node.log.last.promise_ns(2) == 0


def test_p6_a_promise_is_rounded_up():
    assert promising(1001 * MS).log.last.promise_ns(2) == 1010 * MS


def test_p6_a_withdrawn_promise_can_be_made_again_in_a_later_term():
    node = promising()
    for ms, term, promise_ns in (2, 2, WITHDRAWN_NS), (3, 5, 900 * MS):
        update(node, promise_ns=promise_ns)
        node.poll(ms, term=term)
        assert (node.log.last.index, node.log.last.promise_ns(term)) == (20, promise_ns)


@pytest.mark.parametrize("term", [1001, 1002, 10**9])
def test_p6_a_record_that_is_too_many_terms_old_can_only_withdraw(term):
    node = promising()
    node.poll(2, term=term)
    assert node.log.last.promise_ns(term) >= WITHDRAWN_NS


def test_p6_a_promise_for_another_record_is_not_proposed():
    node = promising(0)
    update(node, record=10, promise_ns=900 * MS)
    node.poll(2, term=2)
    assert node.log.last.promise_ns(2) == 0


def test_p6_a_promise_and_unanswered_probes_end_the_wait():
    node = successor()
    plan = node.poll(650, term=3, outlasted_term=2)
    assert (plan.probe, plan.due) == (0, at(700))
    plan = node.poll(700, term=3, outlasted_term=2)
    assert (plan.probe, plan.until) == (20, at(3000))
    node.takeover.confirm_unanswered(3, 20)
    assert node.poll(899, term=3, outlasted_term=2).until == at(900)
    assert node.poll(900, term=3, outlasted_term=2).record == node.log.last.index > 20


def test_p6_a_successor_without_vips_needs_no_probes():
    assert Node("n2", log=promising().log).poll(100, term=3, outlasted_term=2).until == at(900)


@pytest.mark.parametrize(
    ("promise_ns", "options", "changes", "outlasted_term"),
    [
        pytest.param(900 * MS, {}, {}, 0, id="release"),
        pytest.param(900 * MS, {}, {}, 3, id="later term"),
        pytest.param(WITHDRAWN_NS, {}, {}, 2, id="withdrawn"),
        pytest.param(900 * MS, {"delay_ms": 3001}, {}, 2, id="raised delay"),
        pytest.param(900 * MS, {"needs_proof": True}, {}, 2, id="required fence"),
        pytest.param(900 * MS, {}, {"is_managed": False}, 2, id="pause"),
        pytest.param(900 * MS, {}, {"stop_failures": 1}, 2, id="failed stop"),
    ],
)
def test_p6_a_promise_is_not_trusted(promise_ns, options, changes, outlasted_term):
    node = successor(promising(promise_ns), **options)
    node.log.last = node.log.last._replace(**changes)
    node.takeover.local_report = None
    node.takeover.confirm_unanswered(4, 20)
    plan = node.poll(2900, term=4, outlasted_term=outlasted_term)
    assert plan.blocker and not plan.probe


def test_p6_a_host_that_reports_stopping_is_awaited_despite_its_promise():
    node = successor()
    node.takeover.confirm_unanswered(3, 20)
    node.takeover.receive_notice(at(500), "n1", encode_notice(Notice.STOPPING, 20))
    assert node.poll(1000, term=3, outlasted_term=2).until == at(2200)


def test_p6_a_promise_does_not_replace_the_attempt_of_a_fence():
    node = successor()
    node.takeover.confirm_unanswered(3, 20)
    fields = {"term": 3, "outlasted_term": 2, "fence_timeout_ns": 30_000 * MS}
    assert not node.poll(1600, **fields).fence
    plan = node.poll(1700, **fields)
    assert plan.blocker and plan.fence == 20
