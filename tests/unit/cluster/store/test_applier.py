"""Taking and installing snapshots in a cluster of whole nodes."""

from __future__ import annotations

import pytest
from support.in_memory.snapshotting import FEW_BYTES, by_role, index_of, three, write

from raftctl.cluster.store.requests import (
    ClientRequests,
    NodeRequest,
    NodeResponse,
    RequestKind,
    encode_reply,
    refuse,
)
from raftctl.cluster.store.snapshot_schedule import EVERY_NS
from raftctl.config.schema import STORE_LIMIT
from raftctl.kv import command_format
from raftctl.kv.state_machine import Store
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.inputs import FOLLOWER, LEADER, Accepted, View
from raftctl.raft.messages import Chunk, Position
from raftctl.util.errors import Malformed, ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason


def restart(world, *nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
        node.tick()
    world.run(2500)


def test_4_1_deleted_snapshot_is_replaced_immediately():
    world = three(log_bytes=1 << 20)
    leader, other, _third = by_role(world)
    write(world, leader, 3)
    assert index_of(leader) == 0
    leader.replica.call(world.instant, lambda node, now: node.applier.snapshots.lost())
    leader.tick()
    world.run(100)
    assert index_of(leader) == leader.published.applied > 3 and index_of(other) == 0
    write(world, leader, 3)
    assert index_of(leader) < leader.published.applied


def test_log_is_bounded_and_restart_loads_the_snapshot():
    world = three()
    leader, other, third = by_role(world)
    write(world, leader, 40)
    for node in (leader, other, third):
        assert index_of(node) > 30 and node.base.index > 20
        assert node.published.view.log_bytes < 4 * FEW_BYTES and node.published.view.log_count < 20
    digest = leader.store.digest()
    restart(world, leader, other, third)
    assert {node.store.digest() for node in world.nodes.values()} == {digest}
    assert world.call(other, RequestKind.READ, b"k4").value == b"v39"


def test_returning_follower_installs_and_serves_the_snapshot():
    world = three()
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 40)
    away.start()
    away.tick()
    world.run(700)
    assert any("discards log" in line for line in away.decisions)
    assert away.store.digest() == leader.store.digest() and away.published.applied == leader.published.applied
    assert away.replica.requests.look_up(b"k4").value == b"v39"
    write(world, away, 3)
    restart(world, away)
    assert away.store.digest() == leader.store.digest()


def test_leader_keeps_its_term_during_a_snapshot_transfer():
    world = three()
    world.chunk_bytes = 1  # about 400 round trips
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 40)
    term = leader.published.view.term
    away.start()
    away.tick()
    world.run(2500)
    assert away.store.digest() == leader.store.digest()
    assert (leader.state, leader.published.view.term) == ("LEADER", term)


def test_pitfall_4_2_writes_do_not_restart_a_snapshot_transfer():
    world = three()
    world.chunk_bytes = 3
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 20)
    away.start()
    away.tick()
    write(world, leader, 20)
    world.run(1000)
    assert sum("sends snapshot" in line for line in leader.decisions) == 1
    assert away.store.digest() == leader.store.digest()


def test_leader_does_not_spin_when_a_snapshot_is_due_during_a_transfer():
    # A busy loop would also stop the leader from publishing its status and lease.
    world = three()
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 20)
    leader.read_chunk = lambda peer, wanted: None  # a slow transfer
    away.start()
    away.tick()
    world.run(50)
    write(world, leader, 20)
    assert not leader.replica.core.may_snapshot and leader.replica.applier.snapshots.is_near
    world.run(1000)
    assert leader.state == "LEADER" and leader.published.applied == leader.replica.applier.applied
    assert world.instant.until(leader.due) > 0


def test_pitfall_3_2_member_that_lost_entry_1_rejoins_after_compaction():
    world = three()
    leader, other, third = by_role(world)
    third.kill()
    write(world, leader, 40)
    restart(world, leader, other)
    assert leader.replica.core.bootstrap_entry is None
    assert leader.published.fresh is other.published.fresh is False
    third.forget()
    third.start()
    third.tick()
    world.run(1500)
    assert third.cluster_id == leader.cluster_id and third.state == "FOLLOWER"
    assert third.store.digest() == leader.store.digest()


def test_member_that_lost_entry_1_gets_it_from_a_running_holder():
    world = three()
    leader, _other, third = by_role(world)
    third.kill()
    write(world, leader, 40)
    third.forget()
    third.start()
    third.tick()
    world.run(1500)
    assert third.cluster_id == leader.cluster_id and third.store.digest() == leader.store.digest()
    assert not any("admitted by" in line for line in third.decisions)


def test_snapshot_on_a_full_disk_is_retried_after_more_writes():
    world = three()
    leader = by_role(world)[0]
    leader.has_room = False
    write(world, leader, 10)
    assert (index_of(leader), leader.base.index) == (0, 0)
    leader.has_room = True
    write(world, leader, 10)
    assert index_of(leader) > 10


def test_snapshot_is_taken_daily_if_anything_changed():
    world = three(log_bytes=1 << 30)
    leader = by_role(world)[0]
    write(world, leader, 2)
    applier = leader.replica.applier
    now = world.instant
    assert applier.take_snapshot(now) is None
    assert applier.take_snapshot(now.plus(EVERY_NS - 2000 * 1_000_000)) is None
    mark, image = applier.take_snapshot(now.plus(EVERY_NS))
    assert (mark.position.index, mark.size) == (applier.applied, image.size)
    applier.snapshots.end(succeeded=True)
    assert applier.take_snapshot(now.plus(3 * EVERY_NS)) is None


@pytest.mark.slow
def test_comparison_entries_alone_trigger_the_daily_snapshot():
    world = three(log_bytes=1 << 30)
    leader = by_role(world)[0]
    write(world, leader, 1)
    applier = leader.replica.applier
    now = world.instant
    applier.take_snapshot(now)
    applier.take_snapshot(now.plus(EVERY_NS))
    applier.snapshots.end(succeeded=True)
    leader.replica.comparison._every = 1_000_000_000
    world.run(6000)
    assert leader.published.applied > applier.store.applied
    assert applier.take_snapshot(now.plus(3 * EVERY_NS)) is not None


def test_large_store_needs_more_writes_between_snapshots():
    world = three()
    leader = by_role(world)[0]
    for number in range(8):
        world.call(leader, RequestKind.PROPOSE, command_format.encode_put(b"large%d" % number, b"x" * 5000))
    world.run(50)
    before = index_of(leader)
    since = leader.replica.applier.snapshots._applied
    write(world, leader, (10_000 - since) // 230)  # a quarter of 40,000, at about 210 per write
    assert index_of(leader) == before
    write(world, leader, 20)
    assert index_of(leader) > before


def test_proposal_covered_by_an_installed_snapshot_has_an_unknown_outcome():
    requests = ClientRequests(Store(), lambda now, given: None, lambda address, body: True, {}, STORE_LIMIT)
    now = Instant(0, 0)
    requests.observe_leader(now, View(LEADER, 2, "n1", now, 0, 0, NO_MEMBERS), "a")
    for token in (1, 2):
        requests.submit(now, NodeRequest(token, RequestKind.PROPOSE, b""))
        requests.accepted([Accepted(token, 2, 4 + token)])
    requests.observe_leader(now, View(FOLLOWER, 3, "n2", now, 0, 0, NO_MEMBERS), "b")
    requests.restore(Store(), Position(2, 5))
    codes = [(request.token, response.code) for request, response in requests.take_responses()]
    assert codes == [(1, "unknown_outcome")]


def test_p8_malformed_forward_reply_is_rejected_and_the_request_keeps_waiting():
    requests = ClientRequests(Store(), lambda now, given: None, lambda address, body: True, {}, STORE_LIMIT)
    now = Instant(0, 0)
    requests.observe_leader(now, View(FOLLOWER, 3, "n2", now, 0, 0, NO_MEMBERS), "b")
    for token, kind in ((1, RequestKind.PROPOSE), (2, RequestKind.READ)):
        requests.submit(now, NodeRequest(token, kind, b"key"))
    refusal = encode_reply(2, refuse(Refusal(RefusalReason.BUSY)))
    for body in (encode_reply(1, NodeResponse(None, 0, b"\xff")), refusal + b"\xff", refusal[:-1]):
        with pytest.raises(ProtocolError):
            requests.forward_reply(now, "b", body)
    good = NodeResponse(None, 7, b"\xff")
    requests.forward_reply(now, "b", encode_reply(2, good))
    assert requests.take_responses() == [(NodeRequest(2, RequestKind.READ, b"key"), good)]


def test_p8_malformed_snapshot_is_rejected_before_its_last_chunk_is_written():
    world = three()
    node = world.leaders()[0]
    data = b"".join(node.store.image().slices())
    mark = node.replica.core.snapshot_mark(len(data) - 1)
    node.replica.applier.load(Chunk(mark, 0, data[:10]))
    with pytest.raises(Malformed):
        node.replica.applier.load(Chunk(mark, 10, data[10:-1]))
