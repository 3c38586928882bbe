"""The cost of reads and writes on the node thread, measured in calls because timings vary."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.in_memory.nodes import MS, World

from raftctl.cluster.node import Node
from raftctl.cluster.peers import transport
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.kv import command_format
from raftctl.observe.metrics import Counters
from raftctl.raft import leader as leader_rules
from raftctl.raft import lease, wire_format
from raftctl.raft.core import Core
from raftctl.raft.inputs import FOLLOWER, Persisted
from raftctl.raft.messages import COMMAND, Append, Entry, Write
from raftctl.server import loop
from raftctl.storage import wal_records
from raftctl.util import clock
from raftctl.util.instants import Instant

PUT = command_format.encode_put(b"key", b"v" * 100)


def three_nodes():
    """Return a world of three nodes, and its leader."""
    world = World()
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(3000)
    return world, world.leaders()[0]


def counted(monkeypatch, owner, name, matches=lambda *_: True):
    """Record the calls of `owner.name` whose arguments satisfy `matches`."""
    calls = []
    former = getattr(owner, name)

    def count(*arguments):
        if matches(*arguments):
            calls.append(arguments)
        return former(*arguments)

    monkeypatch.setattr(owner, name, count)
    return calls


def test_concurrent_writes_share_one_append_one_encoding_and_one_disk_write(monkeypatch):
    world, leader = three_nodes()
    appends = counted(
        monkeypatch,
        transport,
        "encode_message",
        lambda message: isinstance(message, Append) and message.entries,
    )
    sent = counted(monkeypatch, leader, "send", lambda address, kind, body, urgent: PUT in body)
    writes = counted(monkeypatch, leader, "submit")
    for _ in range(8):
        leader.replica.submit(world.instant, NodeRequest(world.count(), RequestKind.PROPOSE, PUT))
    leader.tick()
    world.run(20)
    assert len(leader.replies) == 8
    assert [len(message.entries) for (message,) in appends] == [8]
    assert len(sent) == 2 and sent[0][2] is sent[1][2]
    assert [len(write.entries) for (write,) in writes] == [8]


def test_entry_has_the_same_encoding_on_disk_and_wire_and_its_body_is_not_copied():
    entry = Entry(3, 7, COMMAND, PUT)
    on_wire = wire_format.encode_entries((entry,))
    on_disk = wal_records.encode_items(Write(1, None, (entry,)))
    assert on_disk[1:] == on_wire and on_disk[2] is on_wire[1] is entry.body


def test_write_does_not_trigger_a_reconcile(monkeypatch):
    world, leader = three_nodes()
    while leader.replica.core._state.leading.heartbeat_due != world.instant.plus(50 * MS):
        world.run(1)  # until halfway between two heartbeats
    reconciles = counted(monkeypatch, Node, "_reconcile")
    views = counted(monkeypatch, Core, "view")
    assert world.call(leader, RequestKind.PROPOSE, PUT, 5).code is None
    assert reconciles == views == []


def test_heartbeats_publish_the_renewed_lease_without_a_reconcile(monkeypatch):
    world, leader = three_nodes()
    world.run(1000)
    reconciles = counted(monkeypatch, Node, "_reconcile", lambda node, now: node is leader.replica)
    world.run(5000)  # fifty heartbeats
    assert len(reconciles) <= 6
    assert leader.published.state(world.instant, leader.instance) == "LEADER"


def test_ack_of_an_old_round_does_not_recompute_the_lease(monkeypatch):
    world, leader = three_nodes()
    world.call(leader, RequestKind.PROPOSE, PUT)
    counts = counted(monkeypatch, leader_rules, "advance_commit")
    renewals = counted(monkeypatch, lease, "renew", lambda state, now: state.own == leader.instance)
    leader.replica.submit(world.instant, NodeRequest(world.count(), RequestKind.PROPOSE, PUT))
    leader.tick()
    world.run(4)  # less than a heartbeat: no new round
    assert len(counts) >= 2
    assert len(renewals) <= 1  # only for the local write


def test_read_is_confirmed_by_its_own_round():
    world, leader = three_nodes()
    world.call(leader, RequestKind.PROPOSE, PUT)
    assert world.call(leader, RequestKind.READ, b"key", 10).value == b"v" * 100


@pytest.mark.parametrize("slow", (0, 1))
def test_read_is_confirmed_by_the_fastest_follower(slow, monkeypatch):
    world, leader = three_nodes()
    while leader.replica.core._state.leading.heartbeat_due != world.instant.plus(50 * MS):
        world.run(1)
    peers = list(leader.replica.core.progress.items())
    for number, (_, progress) in enumerate(peers):
        progress.latency_ns = 2 * MS if number == slow else MS
    sent = counted(monkeypatch, leader, "send")
    assert world.call(leader, RequestKind.READ, b"key", 5).code == "not_found"
    ((address, *_),) = sent
    assert world.nodes[str(address)].instance == peers[1 - slow][0]


def test_first_read_after_a_write_tells_both_followers_of_the_commit(monkeypatch):
    world, leader = three_nodes()
    while leader.replica.core._state.leading.heartbeat_due != world.instant.plus(50 * MS):
        world.run(1)
    assert world.call(leader, RequestKind.PROPOSE, PUT, 20)
    sent = counted(monkeypatch, leader, "send")
    world.call(leader, RequestKind.READ, b"key", 5)
    assert len(sent) == 2
    world.call(leader, RequestKind.READ, b"key", 5)
    assert len(sent) == 3


def test_read_falls_back_to_the_other_follower_at_the_next_heartbeat(monkeypatch):
    world, leader = three_nodes()
    world.call(leader, RequestKind.PROPOSE, PUT)
    while leader.replica.core._state.leading.heartbeat_due != world.instant.plus(50 * MS):
        world.run(1)
    sent = counted(monkeypatch, leader, "send")
    assert world.call(leader, RequestKind.READ, b"key", 5).value == b"v" * 100
    ((address, *_),) = sent
    monkeypatch.setattr(world.nodes[str(address)].replica, "receive", lambda *_: None)
    token = world.count()
    leader.replica.submit(world.instant, NodeRequest(token, RequestKind.READ, b"key"))
    leader.tick()
    world.run(40)
    assert token not in leader.replies
    world.run(10)  # the next heartbeat goes to both
    assert leader.replies[token].value == b"v" * 100
    assert world.call(leader, RequestKind.READ, b"key", 5).value == b"v" * 100


def test_p2_batch_shares_one_timestamp_taken_after_it_arrived(monkeypatch):
    """Stickiness that starts before its message was sent could end before the lease does."""
    calls = []
    arrivals = []
    moments = iter(range(1000, 2000))
    persisted = Persisted(1)
    end = []
    machine = SimpleNamespace(
        submit=lambda now, item: calls.append(("request", now.boot)),
        persisted=lambda now, *_: calls.append(("disk", now.boot)),
        tick=lambda now: now.plus(10**12),
        core=SimpleNamespace(role=FOLLOWER),
    )
    batches = [
        [
            NodeRequest(1, RequestKind.PROPOSE, PUT),
            NodeRequest(2, RequestKind.PROPOSE, PUT),
            persisted,
            NodeRequest(3, RequestKind.PROPOSE, PUT),
            persisted,
        ]
    ]
    inbox = SimpleNamespace(post=end.append)

    def take(timeout_s):
        arrivals.append(clock.now().boot)
        if batches:
            return batches.pop()
        node.stop()
        return []

    inbox.take = take
    node = loop.TickLoop(machine, inbox, Counters(), print)
    node.start()
    monkeypatch.setattr(clock, "now", lambda: Instant(next(moments), 1))
    node.run()
    kinds = [kind for kind, _ in calls]
    assert kinds == ["request", "request", "disk", "request", "disk"]
    assert {at for _, at in calls} == {arrivals[-2] + 1}
