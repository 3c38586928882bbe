"""Takeover records: how long a new leader waits for the previous host, and what it commits (P6)."""

from __future__ import annotations

import pytest
from support.in_memory.takeover_node import MS, Log, Node, at, log_with_open_record, next_record
from support.samples.reports import RUNNING, STOP_FAILED, STOPPED, report

from raftctl.cluster.leadership.takeover import NO_RECORD, LeaderView, Takeover
from raftctl.failover.model import Emergency, Kind, Notice, Report, Resource, State
from raftctl.failover.notices import decode_notice, encode_notice
from raftctl.kv.takeover_record import (
    Pause,
    Record,
    decode_state,
    encode_done,
    encode_open,
    encode_state,
)
from raftctl.util.errors import Malformed, ProtocolError

S = 1000 * MS


# --- the record


def test_p6_done_entry_closes_only_the_record_with_its_index():
    last = next_record(None, 7, 2, encode_open("n1", 3 * S, 40 * S))
    assert last == Record(7, 2, "n1", 3 * S, 40 * S)
    assert next_record(last, 8, 2, encode_done(6)) == last
    assert next_record(last, 8, 2, encode_done(7)) == last._replace(done=True)
    newer = next_record(last, 9, 3, encode_open("n2", S, S))
    assert next_record(newer, 10, 3, encode_done(7)) == newer
    assert next_record(None, 10, 3, encode_done(7)) is None


@pytest.mark.parametrize(
    "record",
    [
        None,
        Record(7, 2, "n1", 3, 40),
        Record(7, 2, "n1", 3, 40, True),
        Record(7, 2, "n1", 3, 40, False, False, 2),
    ],
)
def test_record_round_trips_through_a_snapshot(record):
    for pause in (Pause(), Pause(9, True, 1_800_000_000), Pause(9, True, 1_800_000_000, "root@h2")):
        assert decode_state(encode_state(record, pause)) == (record, pause)


@pytest.mark.parametrize(
    "body", [b"", b"\x01", b"\x05" + bytes(8), encode_done(1) + b"x", b"\x01" + bytes(16)]
)
def test_malformed_entry_is_rejected(body):
    with pytest.raises(Malformed):
        next_record(None, 1, 1, body)


@pytest.mark.parametrize(
    "body", [bytes(16), bytes(17) + b"\x02n", bytes(53), bytes(53) + b"\xff", bytes(53) + b"n" * 65]
)
def test_malformed_record_is_rejected(body):
    with pytest.raises(Malformed):
        decode_state(body)


@pytest.mark.parametrize(
    "body", [b"", b"\x00" + bytes(8), b"\x06" + bytes(8), encode_notice(Notice.STOPPED, 1) + b"x"]
)
def test_malformed_notice_is_rejected(body):
    with pytest.raises(ProtocolError):
        decode_notice(body)


# --- no wait


def test_without_a_hook_there_is_no_record_and_no_wait():
    node = Node(has_work=False)
    assert node.poll(0, term=2)[:3] == ("", None, 0)
    assert node.log.last == NO_RECORD


def test_p6_the_first_leader_opens_a_record_before_its_hook_may_start():
    node = Node()
    plan = node.takeover.decide(at(0), NO_RECORD, LeaderView(2, at(0), True))
    assert (plan.record, plan.blocker) == (0, "") and plan.propose
    assert node.takeover.decide(at(0), NO_RECORD, LeaderView(2, at(0), True)).propose is None, "twice"
    node.log.append(2, plan.propose)
    assert node.poll(0, term=2).record == node.log.last.index == 20


def test_p6_a_record_that_was_lost_with_its_term_is_proposed_again():
    takeover = Node().takeover
    lost = takeover.decide(at(0), NO_RECORD, LeaderView(2, at(0), True)).propose
    assert lost and takeover.decide(at(10), NO_RECORD, LeaderView(4, at(10), True)).propose == lost


def test_p6_leader_does_nothing_until_its_no_op_is_applied():
    node = Node()
    plan = node.takeover.decide(at(0), NO_RECORD, LeaderView(2, at(0), False))
    assert plan.blocker and not plan.propose and not plan.record


def test_p6_closed_record_causes_no_wait():
    log = Log()
    Node("n1", log=log).poll(0, term=2)
    log.append(2, encode_done(log.last.index))
    plan = Node("n2", log=log).poll(0, term=3)
    assert (plan.blocker, plan.record) == ("", log.last.index)
    assert log.last.instance == "n2"


# --- another host's open record


@pytest.mark.parametrize("theirs, own, wait_ms", [(3000, 3000, 3000), (5000, 1000, 5000), (1000, 5000, 5000)])
def test_p6_wait_uses_the_larger_of_the_two_delays(theirs, own, wait_ms):
    log = log_with_open_record(theirs)
    node = Node("n2", own, log)
    for ms in (0, wait_ms - 1):
        plan = node.poll(1000 + ms, term=3, since_ms=1000)
        assert (plan.blocker, plan.record) == ("waiting for <n1> to stop its resources", 0)
        assert plan.until == at(1000 + wait_ms)
        assert plan.due == at(1000 + min(ms + 100, wait_ms))
    plan = node.poll(1000 + wait_ms, term=3, since_ms=1000)
    assert (plan.blocker, plan.record) == ("", log.last.index) and log.last.instance == "n2"


def test_p6_a_wait_that_ended_in_an_earlier_term_does_not_count():
    node = Node("n2")
    assert node.poll(0, term=2).record
    node.log.append(3, encode_open("n1", 3 * S, 30 * S))
    assert node.takeover.awaits(node.log.last, 4)
    assert node.poll(1000, term=4, since_ms=1000).until == at(4000)


def test_leader_without_resources_does_not_close_a_record_twice():
    log = log_with_open_record()
    log.append(2, encode_done(log.last.index))
    index = log.index
    assert (Node("n2", log=log, has_work=False).poll(0, term=3).blocker, log.index) == ("", index)


def test_p6_zero_takeover_delay_causes_no_wait():
    assert not Node("n2", 0, log_with_open_record(0)).poll(1005, term=3, since_ms=1000).blocker


def test_p6_stopped_notice_ends_the_wait():
    log = log_with_open_record()
    node = Node("n2", log=log)
    assert node.poll(0, term=3).blocker
    node.takeover.receive_notice(at(10), "n1", encode_notice(Notice.STOPPED, log.last.index))
    assert node.poll(10, term=3).record == log.last.index
    assert log.last.instance == "n2"


def test_p6_stopped_notice_for_another_record_or_host_is_ignored():
    log = log_with_open_record()
    node = Node("n2", log=log)
    node.takeover.receive_notice(at(10), "n1", encode_notice(Notice.STOPPED, log.last.index - 10))
    node.takeover.receive_notice(at(10), "n3", encode_notice(Notice.STOPPED, log.last.index))
    assert node.poll(10, term=3).blocker


def test_p6_stopped_notice_survives_a_late_one_for_an_earlier_record():
    node = Node("n2", log=log_with_open_record(), needs_proof=True)
    for index in (20, 10):
        node.takeover.receive_notice(at(0), "n1", encode_notice(Notice.STOPPED, index))
    plan = node.poll(5000, term=3)
    assert not plan.fence and plan.record


def test_p6_failed_stop_survives_a_late_notice_for_an_earlier_record():
    node = Node("n2", log=log_with_open_record())
    for index in (20, 10):
        node.takeover.receive_notice(at(0), "n1", encode_notice(Notice.STOP_FAILED, index))
    plan = node.poll(5000, term=3)
    assert not plan.record and plan.needs_proof


def test_p6_stopping_notices_extend_the_wait_up_to_the_record_limit():
    log = log_with_open_record(limit_ms=8000)
    node = Node("n2", log=log)
    for ms in range(0, 8000, 500):
        node.takeover.receive_notice(at(ms), "n1", encode_notice(Notice.STOPPING, log.last.index))
        assert node.poll(ms, term=3).blocker, ms
    node.takeover.receive_notice(at(7999), "n1", encode_notice(Notice.STOPPING, log.last.index))
    assert node.poll(7999, term=3).until == at(8000)
    assert not node.poll(8000, term=3).blocker


def test_p6_wait_ends_when_the_last_stopping_notice_expires():
    log = log_with_open_record()
    node = Node("n2", log=log)
    node.takeover.receive_notice(at(2900), "n1", encode_notice(Notice.STOPPING, log.last.index))
    node.takeover.receive_notice(at(2900), "n3", encode_notice(Notice.STOPPING, log.last.index))
    assert node.poll(4599, term=3).blocker
    assert not node.poll(4600, term=3).blocker


def test_p6_stopping_notice_after_the_wait_is_ignored():
    log = log_with_open_record()
    node = Node("n2", log=log)
    index = node.poll(3000, term=3).record
    node.takeover.receive_notice(at(3001), "n1", encode_notice(Notice.STOPPING, 20))
    assert node.poll(3001, term=3).record == index == log.last.index


def test_p6_third_leader_waits_for_the_first_if_the_second_never_took_over():
    """Pitfall 9.2: the second leader dies while it is waiting, so it has nothing to stop."""
    log = log_with_open_record(4000)
    second = Node("n2", 1000, log)
    assert second.poll(1000, term=3, since_ms=1000).blocker
    assert log.last.instance == "n1"
    third = Node("n3", 1000, log)
    third.takeover.receive_notice(at(2000), "n2", encode_notice(Notice.STOPPED, log.last.index))
    assert third.poll(5999, term=4, since_ms=2000).until == at(6000)
    assert third.poll(6000, term=4, since_ms=2000).record == log.last.index


def test_p6_third_leader_waits_for_the_second_if_it_took_over():
    log = log_with_open_record(1000)
    Node("n2", 5000, log).poll(6000, term=3, since_ms=1000)
    first = log.last.index
    assert log.last.instance == "n2"
    third = Node("n3", 1000, log)
    third.takeover.receive_notice(at(7000), "n1", encode_notice(Notice.STOPPED, 20))
    assert third.poll(11_999, term=4, since_ms=7000).until == at(12_000)
    third.takeover.receive_notice(at(11_999), "n2", encode_notice(Notice.STOPPED, first))
    assert not third.poll(11_999, term=4, since_ms=7000).blocker


# --- VIPs


def use_vips(node, limit_ms=0):
    """Give the host VIPs that the kernel removes within 1.6 s."""
    node.takeover.local_report = report(STOPPED, 0, 0, True, limit_ms * MS, vip_expiry_ns=1600 * MS)


def test_p6_wait_for_vips_lasts_only_until_they_expire():
    first = Node()
    use_vips(first)
    plan = first.poll(0, term=2)
    assert plan.record == first.log.last.index
    assert first.log.last == Record(20, 2, "n1", 1600 * MS, 0)
    node = Node("n2", log=first.log)
    assert node.poll(1000, term=3, since_ms=1000).until == at(2600)
    plan = node.poll(2600, term=3, since_ms=1000)
    assert (plan.blocker, plan.record) == ("", node.log.last.index)


def test_p6_processes_start_only_after_the_longer_delay_is_committed():
    node = Node()
    use_vips(node)
    index = node.poll(0, term=2).record
    use_vips(node, limit_ms=30_000)
    pending = node.takeover.decide(at(10), node.log.last, LeaderView(2, at(0), True))
    assert pending.record == index
    node.log.append(2, pending.propose)
    plan = node.poll(20, term=2)
    assert plan.record == index
    assert node.log.last == Record(index, 2, "n1", 3 * S, 30 * S)


def test_p6_a_record_is_extended_for_an_added_vip_and_never_shrinks():
    node = Node()
    use_vips(node, limit_ms=30_000)
    index = node.poll(0, term=2).record
    node.takeover.local_report = report(STOPPED, 0, 0, True, 20 * S, vip_expiry_ns=4 * S)
    node.poll(10, term=2)
    assert node.log.last == Record(index, 2, "n1", 4 * S, 30 * S)


def test_p6_a_record_is_opened_and_extended_with_the_delay_of_the_watchdog():
    node = Node()
    for delay_ns in (18 * S, 22 * S):
        node.takeover.local_report = report(STOPPED, 0, 0, True, 5 * S, watchdog_delay_ns=delay_ns)
        node.poll(0, term=2)
        assert node.log.last.delay_ns == delay_ns
    assert Node("n2", log=node.log).poll(1000, term=3, since_ms=1000).until == at(23_000)


def successor_of_vips(limit_ms=0, **options):
    first = Node()
    use_vips(first, limit_ms)
    first.poll(0, term=2)
    return Node("n2", log=first.log, **options)


@pytest.mark.parametrize("silence_ms", [20, 300, 2600])
def test_p6_unanswered_probes_end_the_wait_for_vips(silence_ms):
    node = successor_of_vips()
    plan = node.poll(100, term=3, silence_ns=silence_ms * MS)
    assert (plan.probe, plan.until) == (20, at(1600))
    node.takeover.confirm_unanswered(3, 20)
    plan = node.poll(101, term=3, silence_ns=silence_ms * MS)
    assert (plan.blocker, plan.probe, node.log.last.instance) == ("", 0, "n2")


@pytest.mark.parametrize(
    ("options", "changes", "silence_ms"),
    [
        pytest.param({}, {}, 0, id="no known silence"),
        pytest.param({"limit_ms": 30_000}, {}, 2500, id="other resources"),
        pytest.param({"needs_proof": True}, {}, 2500, id="required fence"),
        pytest.param({}, {"is_managed": False}, 2500, id="pause"),
        pytest.param({}, {"stop_failures": 1}, 2500, id="failed stop"),
        pytest.param({}, {"instance": "n2"}, 2500, id="own record"),
    ],
)
def test_p6_probes_are_neither_requested_nor_trusted(options, changes, silence_ms):
    node = successor_of_vips(**options)
    node.log.last = node.log.last._replace(**changes)
    node.takeover.local_report = None
    node.takeover.confirm_unanswered(3, 20)
    plan = node.poll(100, term=3, silence_ns=silence_ms * MS)
    assert plan.blocker and not plan.probe


@pytest.mark.parametrize(("term", "index"), [(2, 20), (3, 10)])
def test_p6_probes_count_only_for_their_term_and_record(term, index):
    node = successor_of_vips()
    node.takeover.confirm_unanswered(term, index)
    assert node.poll(100, term=3, silence_ns=2500 * MS).until == at(1600)


def test_p6_a_host_that_reports_stopping_is_awaited_despite_unanswered_probes():
    node = successor_of_vips()
    node.takeover.receive_notice(at(50), "n1", encode_notice(Notice.STOPPING, 20))
    node.takeover.confirm_unanswered(3, 20)
    assert node.poll(100, term=3, silence_ns=2500 * MS).until == at(1600)


def test_p6_takeover_delay_is_at_least_the_vip_expiry():
    node = Node(delay_ms=500)
    use_vips(node, limit_ms=4000)
    node.poll(0, term=2)
    assert node.log.last == Record(20, 2, "n1", 1600 * MS, 4 * S)


# --- another host's supervisor has died


def orphan(node, ms, instance="n1", before=0):
    notice = encode_notice(Notice.ORPHANED, node.log.last.index - before)
    node.takeover.receive_notice(at(ms), instance, notice)


def test_p6_wait_for_orphans_allows_time_for_the_next_process_to_start():
    node = Node("n2", log=log_with_open_record())
    orphan(node, 10)
    for ms in range(0, 15_010, 500):
        assert node.poll(ms, term=3).blocker == "waiting for <n1> to stop its resources", ms
    assert node.poll(15_009, term=3).until == at(15_010)
    assert not node.poll(15_010, term=3).blocker


def test_p6_orphan_notice_received_as_a_follower_still_counts():
    node = Node("n2", log=log_with_open_record())
    orphan(node, 10)
    assert node.poll(12_000, term=3, since_ms=11_000).blocker
    assert node.poll(15_009, term=3, since_ms=11_000).blocker
    assert not node.poll(15_010, term=3, since_ms=11_000).blocker


@pytest.mark.parametrize("limit_ms, delay_ms, wait_ms", [(8000, 3000, 8000), (2000, 3000, 3000)])
def test_p6_wait_for_orphans_ends_at_the_record_limit(limit_ms, delay_ms, wait_ms):
    node = Node("n2", delay_ms, log_with_open_record(limit_ms=limit_ms))
    orphan(node, 10)
    assert node.poll(wait_ms - 1, term=3).until == at(wait_ms)
    assert not node.poll(wait_ms, term=3).blocker


def test_p6_stopping_notice_replaces_the_orphan_notice():
    """The next process repeats its notices, so the usual timeout applies again."""
    node = Node("n2", log=log_with_open_record())
    orphan(node, 0)
    node.takeover.receive_notice(at(6000), "n1", encode_notice(Notice.STOPPING, node.log.last.index))
    assert node.poll(7699, term=3).blocker
    assert not node.poll(7700, term=3).blocker


def test_p6_stopped_notice_ends_the_wait_for_orphans():
    log = log_with_open_record()
    node = Node("n2", log=log)
    orphan(node, 0)
    assert node.poll(6000, term=3).blocker
    node.takeover.receive_notice(at(6000), "n1", encode_notice(Notice.STOPPED, log.last.index))
    assert node.poll(6000, term=3).record == log.last.index and log.last.instance == "n2"


def replaced(**options):
    """Return a node that knows of n1's orphans, after n3, which missed the notice, has led."""
    node = Node("n2", log=log_with_open_record(), **options)
    orphan(node, 0)
    third = Node("n3", log=node.log)
    third.poll(3000, term=3)
    third.log.append(3, encode_done(third.log.last.index))
    assert (node.log.last.instance, node.log.last.done) == ("n3", True)
    return node


def test_p6_wait_for_orphans_survives_a_leader_that_missed_the_notice():
    node = replaced()
    assert node.poll(14_999, term=4, since_ms=5000).blocker == "waiting for <n1> to stop its resources"
    assert not node.poll(15_000, term=4, since_ms=5000).blocker


@pytest.mark.parametrize("needs_proof", [False, True])
def test_p6_only_a_required_fence_waits_without_limit_for_the_stop_of_an_earlier_record(needs_proof):
    node = replaced(needs_proof=needs_proof)
    for ms in range(5000, 60_000, 500):
        node.takeover.receive_notice(at(ms), "n1", encode_notice(Notice.STOPPING, 20))
        plan = node.poll(ms, term=4, since_ms=5000)
    assert bool(plan.record) is not needs_proof


def test_p6_stopped_notice_ends_the_wait_for_orphans_of_an_earlier_record():
    node = replaced()
    assert node.poll(6000, term=4, since_ms=5000).blocker
    node.takeover.receive_notice(at(6000), "n1", encode_notice(Notice.STOPPED, 20))
    assert not node.poll(6000, term=4, since_ms=5000).blocker


def test_p6_closing_a_record_discards_its_notices():
    node = Node("n2", log=log_with_open_record())
    orphan(node, 0)
    node.log.append(3, encode_done(20))
    node.poll(100)
    Node("n3", log=node.log).poll(200, term=3, since_ms=100)
    node.log.append(3, encode_done(node.log.last.index))
    assert not node.poll(300, term=4, since_ms=250).blocker


def test_p6_orphan_notice_for_an_earlier_record_of_the_same_host_is_ignored():
    node = Node("n2", log=log_with_open_record())
    orphan(node, 0, before=10)
    assert node.poll(2999, term=3).blocker
    assert not node.poll(3000, term=3).blocker


@pytest.mark.parametrize("notice", [Notice.STOPPING, Notice.STOPPED])
def test_p6_late_notice_for_an_earlier_record_is_ignored(notice):
    node = Node("n2", log=log_with_open_record())
    orphan(node, 0)
    node.takeover.receive_notice(at(100), "n1", encode_notice(notice, node.log.last.index - 10))
    assert node.poll(14_999, term=3).blocker


def test_p6_last_notice_of_a_dead_supervisor_is_not_attributed_to_the_next_process():
    """The two notices travel on different connections and can be reordered."""
    node = Node("n2", log=log_with_open_record())
    orphan(node, 100)
    node.takeover.receive_notice(at(129), "n1", encode_notice(Notice.STOPPING, node.log.last.index))
    assert node.poll(15_099, term=3).blocker
    assert not node.poll(15_100, term=3).blocker


def test_p6_notice_for_a_later_record_replaces_the_orphan_notice_immediately():
    node = Node("n2", log=log_with_open_record())
    orphan(node, 2900, before=10)
    node.takeover.receive_notice(at(2910), "n1", encode_notice(Notice.STOPPING, node.log.last.index))
    assert node.poll(3000, term=3).until == at(4610)


def test_p6_orphan_notice_after_the_takeover_is_ignored():
    log = log_with_open_record()
    node = Node("n2", log=log)
    index = node.poll(3000, term=3).record
    node.takeover.receive_notice(at(3001), "n1", encode_notice(Notice.ORPHANED, 20))
    assert node.poll(3001, term=3).record == index == log.last.index


@pytest.mark.parametrize("state, orphaned", [(RUNNING, 20), (STOP_FAILED, 20), (STOPPED, 0)])
def test_p6_orphaned_record_is_the_one_that_the_supervisor_started(state, orphaned):
    node = Node()
    assert node.poll(0, term=2).record == 20
    node.supervisor(state, 20 if orphaned else 0)
    assert node.takeover.orphaned_record(node.log.last) == orphaned


def test_p6_orphaned_record_comes_from_the_report_if_none_is_applied():
    node = Node()
    node.supervisor(RUNNING, 20)
    assert node.takeover.orphaned_record(NO_RECORD) == 20


def test_p6_without_a_report_only_the_hosts_open_record_is_orphaned():
    node = Node("n1", log=log_with_open_record())
    node.takeover.local_report = None
    assert node.takeover.orphaned_record(node.log.last) == 20
    for last in (NO_RECORD, node.log.last._replace(done=True)):
        assert node.takeover.orphaned_record(last) == 0
    other = Node("n2", log=node.log)
    other.takeover.local_report = None
    assert other.takeover.orphaned_record(node.log.last) == 0


# --- this host's record


def test_p6_reelected_leader_keeps_its_record_until_its_resources_stop():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(RUNNING, first)
    plan = node.poll(1000, term=5, since_ms=1000)
    assert (plan.blocker, plan.record) == ("", first)
    node.supervisor(STOPPED, stopped_through=first)
    plan = node.poll(1100, term=5, since_ms=1000)
    assert (plan.blocker, plan.record) == ("", first + 20) and node.log.last.term == 5


def test_p6_restarted_node_keeps_the_record_that_its_supervisor_is_using():
    log = Log()
    first = Node("n1", log=log).poll(0, term=2).record
    node = Node("n1", log=log)
    node.supervisor(RUNNING, first)
    assert node.poll(1000, term=5, since_ms=1000)[:3] == ("", None, first)


def test_p6_reelected_leader_does_not_wait_for_a_supervisor_report():
    node = Node()
    first = node.poll(0, term=2).record
    assert node.poll(10, term=5, since_ms=10)[:3] == ("", None, first)


def test_p6_local_stop_failure_causes_no_wait_and_keeps_the_record_open():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(STOP_FAILED, first)
    plan = node.poll(1000, term=5, since_ms=1000)
    assert (plan.blocker, plan.record) == ("", first) and not node.log.last.done


def test_p6_new_supervisor_stops_leftover_resources_first():
    log = log_with_open_record()
    node = Node("n1", log=log)
    node.supervisor(RUNNING, 0)  # it is recovering from the journal
    plan = node.poll(1000, term=5, since_ms=1000)
    assert plan.blocker == "waiting for this host's previous resources to stop" and not plan.record
    assert node.poll(30_900, term=5, since_ms=1000).blocker, "its supervisor reports them as running"
    assert not node.poll(31_000, term=5, since_ms=1000).blocker, "longer than its limit"
    node = Node("n1", log=log)
    node.supervisor(RUNNING, 0)
    assert node.poll(1000, term=5, since_ms=1000).blocker
    node.supervisor(STOPPED)
    assert node.poll(1000, term=5, since_ms=1000).record == log.last.index > 20


def test_p6_a_record_whose_resources_are_being_recovered_is_not_used_again():
    log = log_with_open_record()
    node = Node("n1", log=log)
    node.supervisor(State.STOPPING, log.last.index)
    plan = node.poll(1000, term=5, since_ms=1000)
    assert plan.blocker and not plan.record


def test_p6_leader_does_not_fence_itself_while_it_stops_leftover_resources():
    node = Node("n1", log=log_with_open_record())
    node.supervisor(State.STOPPING, node.log.last.index)
    plan = node.poll(5000, term=5)
    assert plan.blocker and not plan.fence


def test_p6_record_stays_open_until_the_supervisor_has_reported():
    log = log_with_open_record()
    node = Node("n1", log=log)
    node.takeover.local_report = None
    assert node.poll(1000, term=5, since_ms=1000).blocker
    assert not log.last.done


def test_p6_report_from_before_the_record_does_not_close_it():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(STOPPED, stopped_through=first - 10)
    assert node.poll(10, term=2).record == first and not node.log.last.done
    assert node.takeover.decide(at(20), node.log.last, None).report == 0


def test_p6_follower_reports_its_stop_twice_a_second_until_the_record_is_closed():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(RUNNING, first)
    assert node.poll(100).report == 0
    node.supervisor(STOPPED, stopped_through=first)
    reports = [ms for ms in range(100, 1300, 10) if node.poll(ms).report == first]
    assert reports == [100, 600, 1100]
    node.log.append(3, encode_done(first))
    assert node.poll(1300) == node.poll(1300)._replace(report=0, due=None)
    node.log.append(4, encode_open("n1", 3 * S, 30 * S))
    second = node.log.last.index
    node.supervisor(STOPPED, stopped_through=second)
    assert node.poll(1310).report == second > first, "reported immediately"


def test_p6_longer_stop_timeout_extends_the_open_record():
    """After a reload, other hosts must wait for the new timeout, and the resources must not restart."""
    log = Log()
    node = Node("n1", log=log, limit_ms=8000)
    first = node.poll(0, term=2).record
    node.limit = 60 * S
    node.supervisor(RUNNING, first)
    assert node.poll(100, term=2).record == log.last.index == first
    other = Node("n2", log=log)
    for ms in range(1000, 62_000, 500):
        other.takeover.receive_notice(at(ms), "n1", encode_notice(Notice.STOPPING, first))
        assert bool(other.poll(ms, term=3, since_ms=1000).blocker) == (ms < 61_000), ms


def test_p6_shorter_stop_timeout_leaves_the_record_unchanged():
    log = Log()
    node = Node("n1", log=log, limit_ms=8000)
    opened = node.poll(0, term=2) and log.last
    node.limit = 5 * S
    node.supervisor(RUNNING, opened.index)
    assert node.poll(100, term=2).record and log.last == opened
    newer = next_record(opened, 90, 3, encode_open("n2", 3 * S, 60 * S))
    assert newer == Record(90, 3, "n2", 3 * S, 60 * S)


# --- switchover


def test_p6_yielding_leader_starts_nothing_and_is_clear_once_its_record_is_closed():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(RUNNING, first)
    plan = node.poll(100, term=2, yield_reason="switchover")
    assert (plan.blocker, plan.record) == ("switchover", 0)
    assert not node.takeover.is_clear(node.log.last, 2)
    node.supervisor(STOPPED, stopped_through=first)
    assert not node.takeover.is_clear(node.log.last, 2)
    node.poll(200, term=2, yield_reason="switchover")
    assert node.log.last.done and node.takeover.is_clear(node.log.last, 2)
    node.supervisor(RUNNING, 0)
    assert not node.takeover.is_clear(node.log.last, 2), "something is still running"
    node.supervisor(STOPPED, stopped_through=first)
    assert node.poll(300, term=2).record == first + 20, "an aborted switchover opens a new record"


def test_p6_leader_with_a_proposed_record_is_not_clear():
    node = Node()
    plan = node.takeover.decide(at(0), NO_RECORD, LeaderView(2, at(0), True))
    assert not node.takeover.is_clear(NO_RECORD, 2)
    node.log.append(2, plan.propose)
    node.poll(10, term=2, yield_reason="switchover")
    assert node.log.last.done and node.takeover.is_clear(node.log.last, 2)


def test_ineligible_leader_opens_no_record():
    node = Node()
    assert node.poll(0, term=2, can_serve=False)[:3] == ("", None, 0)
    assert node.log.last == NO_RECORD


def test_p6_stopping_leader_is_settled_once_its_stop_is_committed():
    node = Node()
    first = node.poll(0, term=2).record
    node.supervisor(RUNNING, first)
    assert node.takeover.is_settled(node.log.last, node.term), "nothing to commit yet"
    node.supervisor(STOPPED, stopped_through=first)
    assert not node.takeover.is_settled(node.log.last, node.term)
    node.poll(10, term=2, can_serve=False)
    assert node.takeover.is_settled(node.log.last, node.term)


# --- a leader that stalled


def test_p6_stall_does_not_count_as_silence():
    log = log_with_open_record(1000)
    node = Node("n2", 1000, log)
    assert node.poll(400, term=3).until == at(1000)
    node.polled_ms = 2990  # SIGSTOP in between
    assert node.poll(3000, term=3).until == at(3700)
    node.takeover.receive_notice(at(3500), "n1", encode_notice(Notice.STOPPING, log.last.index))
    assert node.poll(3700, term=3).blocker, "it would have missed this notice"


def test_p6_stall_extends_the_wait_only_by_the_grace_period():
    log = log_with_open_record(1000)
    node = Node("n2", 1000, log)
    assert node.poll(400, term=3).blocker
    node.polled_ms = 2990
    assert node.poll(3000, term=3).blocker
    assert node.poll(3699, term=3).blocker
    assert not node.poll(3700, term=3).blocker


def test_p6_stall_beyond_the_record_limit_adds_no_wait():
    log = log_with_open_record(1000, limit_ms=8000)
    node = Node("n2", 1000, log)
    assert node.poll(400, term=3).blocker
    node.polled_ms = 8990
    assert not node.poll(9000, term=3).blocker


@pytest.mark.parametrize(
    ("record", "is_paused", "needs_proof", "expected"),
    [
        (NO_RECORD, False, True, True),
        (NO_RECORD, True, False, False),
        (Record(7, 2, "own", S, S), False, True, True),
        (Record(7, 2, "leader", S, S), False, True, True),
        (Record(7, 2, "leader", S, S, stop_failures=1), False, False, False),
        (Record(7, 2, "lost", S, S), False, False, True),
        (Record(7, 2, "lost", S, S), False, True, False),
        (Record(7, 2, "lost", S, S, stop_failures=1), False, False, False),
    ],
)
def test_p6_an_emergency_yields_unless_the_leader_is_held_up(record, is_paused, needs_proof, expected):
    takeover = Takeover("own", S, str, needs_proof=needs_proof)
    takeover.local_report = Report(emergency=Emergency((Resource(Kind.UNIT, "db"),)))
    assert takeover.must_yield(record, Pause(9, is_paused), "leader") is expected


# --- an emergency start on another host


def log_with_closed_record():
    log = log_with_open_record()
    log.append(2, encode_done(log.last.index))
    return log


def wait_for_emergency(node, from_ms, to_ms, **fields):
    """Let n3 send its notices while `node` leads in term 3, and return the last plan."""
    index = node.log.last.index + 1
    for ms in range(from_ms, to_ms + 1, 500):
        node.takeover.receive_notice(at(ms), "n3", encode_notice(Notice.STOPPING, index))
        plan = node.poll(ms, term=3, **fields)
    return plan


@pytest.mark.parametrize(
    "blocker", [{"pause": Pause(9, True)}, {"can_serve": False}, {"yield_reason": "another cluster"}]
)
def test_p6_the_wait_for_an_emergency_begins_when_nothing_else_blocks_and_ends_with_its_notices(blocker):
    node = Node("n2", log=log_with_closed_record())
    assert not wait_for_emergency(node, 0, 60_000, **blocker).emergency
    plan = wait_for_emergency(node, 60_000, 300_000)
    assert (plan.emergency, plan.until, plan.record) == ("n3", None, 0)
    assert node.poll(301_700, term=3).record


def test_p6_with_a_required_fence_the_leader_closes_the_record_and_waits_while_the_notices_last():
    node = Node("n2", log=log_with_open_record(), needs_proof=True)
    old = node.log.last.index
    assert wait_for_emergency(node, 0, 30_000).fence == old
    node.takeover.confirm_fenced(3, old)
    plan = wait_for_emergency(node, 30_000, 300_000)
    assert node.log.last.done and (plan.emergency, plan.until, plan.record) == ("n3", None, 0)
    assert node.poll(301_700, term=3).record > old


def test_p6_an_emergency_does_not_delay_the_fence_of_a_late_host():
    node = Node("n2", log=log_with_open_record(), needs_proof=True)
    node.acks["n1"] = at(3000)
    assert wait_for_emergency(node, 0, 3000).fence == node.log.last.index


def test_p6_the_first_leader_waits_for_a_running_copy_without_calling_it_an_emergency():
    node = Node("n2")
    plan = wait_for_emergency(node, 0, 300_000)
    assert plan.blocker and (plan.emergency, plan.until, plan.record) == ("", None, 0)
    assert node.poll(301_700, term=3).record


def test_p6_a_stall_does_not_end_the_wait_for_an_emergency():
    node = Node("n2", log=log_with_closed_record(), needs_proof=True)
    wait_for_emergency(node, 0, 1000)
    assert node.takeover.decide(at(3000), node.log.last, LeaderView(3, at(0), True)).emergency == "n3"


def test_p6_a_leader_whose_resources_have_started_does_not_wait_for_an_emergency():
    node = Node("n2", needs_proof=True)
    first = node.poll(0, term=3).record
    node.supervisor(RUNNING, first)
    assert wait_for_emergency(node, 500, 2000).record == first
    node.supervisor(STOPPED, stopped_through=first)
    assert wait_for_emergency(node, 2500, 3000).record > first


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_p6_after_a_pause_the_active_host_waits_for_an_emergency_unless_it_is_intact(is_interrupted):
    node = Node("n1", log=log_with_open_record())
    unmanaged = report(State.UNMANAGED, node.log.last.index)
    node.takeover.local_report = unmanaged._replace(interrupted=is_interrupted)
    wait_for_emergency(node, 0, 30_000, pause=Pause(9, True))
    assert bool(wait_for_emergency(node, 30_000, 30_000).emergency) is is_interrupted


def test_p6_a_record_that_its_host_closed_without_adopting_the_emergency_does_not_end_the_wait():
    node = Node("n2")
    node.takeover.receive_notice(at(0), "n3", encode_notice(Notice.STOPPING, 1))
    node.log.append(2, encode_open("n3", S, S))
    node.log.append(2, encode_done(node.log.last.index))
    assert node.poll(100, term=3).blocker
