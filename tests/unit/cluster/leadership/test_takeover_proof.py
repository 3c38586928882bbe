"""A record that needs proof, and the attempt of a fence that is not required (P6.9)."""

from __future__ import annotations

import pytest
from support.in_memory.takeover_node import MS, Log, Node, at, log_with_open_record, next_record
from support.samples.reports import RUNNING

from raftctl.cluster.leadership.takeover import FENCE_MARGIN_NS, LeaderView
from raftctl.config import schema
from raftctl.failover import model
from raftctl.failover.controller import Controller
from raftctl.failover.model import Notice, Script
from raftctl.failover.notices import encode_notice
from raftctl.kv.takeover_record import Pause, Record, decode_state, encode_open, encode_state
from raftctl.resources.settings import controller_settings
from raftctl.util.addresses import Address
from raftctl.util.quantities import DAY, HOUR, SECOND

FENCE = {"fence_timeout_ns": 30 * SECOND}


def log_that_needs_proof(limit_ms=30_000):
    log = Log()
    Node("n1", log=log, limit_ms=limit_ms, needs_proof=True).poll(0, term=2)
    return log


# --- the record


@pytest.mark.parametrize("limit_ns", [0, 1, 40 * SECOND, 104 * DAY])
def test_p6_need_for_proof_survives_a_snapshot_beside_the_stop_time(limit_ns):
    record = next_record(None, 7, 2, encode_open("n1", 3 * SECOND, limit_ns, needs_proof=True))
    record, _ = decode_state(encode_state(record, Pause()))
    assert (record.needs_proof, record.stop_time_ns, record.allows_processes) == (
        True,
        limit_ns,
        limit_ns > 0,
    )


def test_p6_record_that_needs_proof_stays_within_the_limits_of_the_wire_format():
    record = next_record(None, 7, 2, encode_open("n1", 3 * SECOND, 104 * DAY, needs_proof=True))
    # A member drops a peer that sends more than these.
    assert record.delay_ns == HOUR and record.stop_limit_ns <= 1000 * DAY


def test_largest_timeouts_of_a_configuration_are_not_read_as_a_need_for_proof():
    units = tuple(f"u{number}.service" for number in range(schema.LIST_LIMIT))
    events = (("follower", Script(("/follower",), DAY, retry=100)),)
    node = schema.NodeConfig("/c", Address("h1", 1), events=events, services=units, takeover_delay_ns=HOUR)
    controller = Controller(controller_settings(node))
    controller.step(model.Now(0), model.CommandsChanged(1))
    limit_ns = controller.report().stop_limit_ns
    assert 100 * DAY < limit_ns <= 104 * DAY
    assert not Record(7, 2, "n1", HOUR, limit_ns).needs_proof


# --- the old host's demand


@pytest.mark.parametrize("limit_ms", [0, 30_000])
def test_p6_required_fence_binds_a_successor_that_has_none(limit_ms):
    node = Node("n2", log=log_that_needs_proof(limit_ms))
    index = node.log.last.index
    plan = node.poll(60_000, term=3, silence_ns=3 * SECOND)
    assert (plan.needs_proof, plan.fence, plan.record, plan.probe) == (True, index, 0, 0)
    node.takeover.confirm_fenced(3, index)
    assert node.poll(60_100, term=3).record > index
    assert not node.log.last.needs_proof and node.log.last.delay_ns == 3 * SECOND


def test_p6_report_of_the_old_host_is_proof():
    node = Node("n2", log=log_that_needs_proof())
    node.takeover.receive_notice(at(0), "n1", encode_notice(Notice.STOPPED, node.log.last.index))
    assert node.poll(0, term=3).record


def test_p6_host_that_keeps_stopping_is_fenced_after_its_own_stop_time():
    node = Node("n2", log=log_that_needs_proof(limit_ms=8000))
    index = node.log.last.index
    for ms in range(0, 8001, 500):
        node.takeover.receive_notice(at(ms), "n1", encode_notice(Notice.STOPPING, index))
        assert node.poll(ms, term=3).fence == (index if ms == 8000 else 0)


def test_p6_fence_that_became_required_in_a_pause_is_recorded_before_the_resume_is():
    record = log_with_open_record().last._replace(is_managed=False)
    node = Node("n1", needs_proof=True)
    node.supervisor(RUNNING, record.index)
    node.takeover.local_report = node.takeover.local_report._replace(pause_index=50)
    view = LeaderView(3, at(0), True, pause=Pause(50, False))
    record = next_record(record, 60, 3, node.takeover.decide(at(0), record, view).propose)
    assert record.needs_proof and not record.is_managed


def test_p6_extension_keeps_the_need_for_proof_and_raises_the_stop_time():
    node = Node("n1", log=log_that_needs_proof(), limit_ms=90_000)
    node.supervisor(RUNNING, node.log.last.index)
    node.poll(0, term=3)
    assert node.log.last.needs_proof and node.log.last.stop_time_ns == 90 * SECOND


# --- shared disks (P6.17)


def with_disk(node):
    node.takeover.local_report = node.takeover.local_report._replace(disks=("srv.mount",))
    return node


def test_p6_disk_that_is_found_later_extends_the_open_record():
    node = Node("n1")
    index = node.poll(0, term=2).record
    node.supervisor(RUNNING, index)
    assert not node.log.last.needs_proof
    assert with_disk(node).poll(100, term=2).record == index and node.log.last.needs_proof


def test_p6_host_with_a_disk_needs_proof_from_a_host_whose_record_asks_for_none():
    plan = with_disk(Node("n2", log=log_with_open_record())).poll(60_000, term=3)
    assert plan.needs_proof and not plan.record


def test_host_with_a_disk_needs_no_proof_from_a_host_that_had_only_vips():
    assert with_disk(Node("n2", log=log_with_open_record(limit_ms=0))).poll(3000, term=3).record


# --- a fence that is not required


def test_p6_optional_fence_gets_its_whole_timeout():
    node = Node("n2", log=log_with_open_record())
    index = node.log.last.index
    end_ms = 1700 + 30_000 + FENCE_MARGIN_NS // MS
    plan = node.poll(end_ms - 1, term=3, **FENCE)
    assert (plan.fence, plan.record, plan.needs_proof, plan.until) == (index, 0, False, at(end_ms))
    assert node.poll(end_ms, term=3, **FENCE).record > index


def test_p6_success_of_an_optional_fence_ends_the_wait_at_once():
    node = Node("n2", log=log_with_open_record())
    node.takeover.confirm_fenced(3, node.poll(1800, term=3, **FENCE).fence)
    assert node.poll(1801, term=3, **FENCE).record


def test_p6_failure_of_an_optional_fence_leaves_the_takeover_delay():
    node = Node("n2", log=log_with_open_record())
    node.takeover.note_fence_failed(3, node.poll(1800, term=3, **FENCE).fence)
    assert not node.poll(2999, term=3, **FENCE).record
    assert node.poll(3000, term=3, **FENCE).record


def test_p6_failure_of_a_fence_is_no_proof():
    node = Node("n2", log=log_that_needs_proof())
    node.takeover.note_fence_failed(3, node.poll(1800, term=3, **FENCE).fence)
    assert node.poll(60_000, term=3, **FENCE).needs_proof


def test_p6_leader_that_was_ineligible_during_the_delay_still_tries_its_fence():
    node = Node("n2", log=log_with_open_record())
    assert not node.poll(5000, term=3, yield_reason="unhealthy", **FENCE).fence
    plan = node.poll(5100, term=3, **FENCE)
    assert not plan.record and node.poll(6000, term=3, **FENCE).fence == node.log.last.index


def test_p6_short_delay_does_not_fence_a_host_before_it_can_report():
    node = Node("n2", delay_ms=0, log=log_with_open_record(delay_ms=0))
    plan = node.poll(1600, term=3, **FENCE)
    assert (plan.fence, plan.record) == (0, 0)
    assert node.poll(1700, term=3, **FENCE).fence
