"""Responses to operator commands stay accurate when a leader is lost or a request is late."""

from __future__ import annotations

import queue
import socket
import threading

import pytest
from support.fakes.admin_node import ROOT, Node
from support.fakes.peer_sockets import DEADLINE_S, wait_until
from support.fakes.rpc_server import Node as Served
from support.in_memory.nodes import World, bootstrapped
from support.in_memory.partitions import cut
from support.in_memory.three_nodes import ThreeNodes
from support.in_memory.upgrades import cluster, newer  # noqa: F401
from support.samples.reports import RUNNING, STARTING, STOPPED, report

from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.net import rpc
from raftctl.net.acceptor import is_closed
from raftctl.net.protocol import CommandError
from raftctl.net.rpc import CommandServer
from raftctl.server.admin import FENCE_CONFIRM_S
from raftctl.server.inbox import PendingRequests, to_command_error


def submit(world, node, kind, body=b"", run_ms=0):
    token = world.count()
    node.replica.submit(world.instant, NodeRequest(token, kind, body))
    node.tick()
    world.run(run_ms)
    return token


def expire(world, node, token):
    node.replica.call(world.instant, lambda machine, now: machine.requests.expire(token))
    node.tick()


def raft_leaders(world):
    return [node for node in world.nodes.values() if node.alive and node.replica.core.role == "leader"]


def two_leaders(world, old):
    """Partition `old`. Return the new leader, while `old` still leads too, and a function to heal."""
    heal = cut(world, old)
    while len(raft_leaders(world)) < 2:
        world.run(1)
    return next(node for node in raft_leaders(world) if node is not old), heal


# --- drain


@pytest.mark.slow
def test_drain_does_not_report_an_interim_leader_during_a_slow_stop(tmp_path):
    three = ThreeNodes()
    index = three.start_resources()
    leader = three.leader
    token = three.submit(RequestKind.TRANSFER)  # the request that `drain` sends
    three.world.run(5000)  # it times out before the stop completes
    expire(three.world, leader, token)
    response = leader.replies[token]
    problem = Node(tmp_path, transfer=response).request("drain")["problem"]
    three.report(leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert leader.state == "FOLLOWER", "the switchover continued"
    assert "interim leader" not in (problem or ""), problem


def test_drain_does_not_report_an_interim_leader_during_another_switchover(tmp_path):
    three = ThreeNodes()
    index = three.start_resources()
    leader = three.leader
    three.submit(RequestKind.TRANSFER)  # like a failed check or preemption
    token = three.submit(RequestKind.TRANSFER)
    three.world.run(10)
    problem = Node(tmp_path, transfer=leader.replies[token]).request("drain")["problem"]
    three.report(leader, STOPPED, stopped_through=index)
    three.world.run(300)
    assert leader.state == "FOLLOWER"
    assert "interim leader" not in (problem or ""), problem


def test_drain_overtaken_by_undrain_is_reported_as_canceled(tmp_path):
    node = Node(tmp_path)
    del node.replies[RequestKind.TRANSFER]  # a slow stop
    responses = []
    posted = queue.SimpleQueue()
    post = node.post
    node.post = lambda item: (posted.put(item), post(item))

    def drain():
        try:
            responses.append(node.actions.handle({"action": "drain", "timeoutMs": 20_000}, ROOT))
        except CommandError as error:
            responses.append(error.reason)

    thread = threading.Thread(target=drain)
    thread.start()
    transfer = posted.get(timeout=DEADLINE_S)
    assert node.request("undrain") == {"drained": False}
    node.actions.deliver(transfer, NodeResponse(None, 0, b"i2"))
    thread.join(10)
    assert not node.drain.is_on and responses == ["drain_canceled"]


# --- remove


@pytest.mark.slow
def test_uncommitted_removal_does_not_make_a_retry_report_not_found():
    world, leader = bootstrapped()
    other = next(node for node in world.nodes.values() if node is not leader)
    heal = cut(world, leader)
    first = submit(world, leader, RequestKind.REMOVE, encode_removal(other.address, forced=False))
    world.run(300)
    expire(world, leader, first)
    assert leader.replies[first].code == "unknown_outcome"
    second = submit(world, leader, RequestKind.REMOVE, encode_removal(other.address, forced=False), 10)
    response = leader.replies.get(second)
    world.run(3000)
    heal()
    world.run(5000)
    is_member = world.leaders()[0].published.view.configuration.at_address(other.address) is not None
    assert not (is_member and response and response.code == "not_found")


def test_deposed_leader_does_not_report_not_found():
    world, old = bootstrapped()
    new, _ = two_leaders(world, old)
    world.add(4, (), 2 if new.address == "tcp://h:2" else 1 if new.address == "tcp://h:1" else 3)
    while new.replica.core.configuration.at_address("tcp://h:4") is None and raft_leaders(world) != [new]:
        world.run(1)
    world.run(5)
    assert old in raft_leaders(world) and new.published.view.configuration.at_address("tcp://h:4")
    token = submit(world, old, RequestKind.REMOVE, encode_removal("tcp://h:4", forced=False), 1)
    assert old.replies.get(token, NodeResponse(None, 0, None)).code != "not_found"


# --- fence confirm


def five_without_proof():
    """Return (world, new, old), where `new` is waiting for `old` to be fenced."""
    world = World(needs_proof=True)
    for port in range(1, 6):
        world.add(port, (1, 2, 3, 4, 5))
    world.run(3000)
    for node in world.nodes.values():
        send_report(world, node, report(STOPPED, 0, 0, True, 5_000_000_000))
    world.run(100)
    (old,) = world.leaders()
    index = old.published.record
    send_report(world, old, report(RUNNING, index, 0, True, 5_000_000_000))
    world.run(100)
    old.kill()
    world.run(8000)
    (new,) = raft_leaders(world)
    assert new.state == "CANDIDATE" and new.published.wait.needs_proof
    return world, new, old


def send_report(world, node, host_report):
    node.replica.call(world.instant, lambda machine, now: machine.receive_report(host_report))
    node.tick()


@pytest.mark.slow
def test_deposed_leader_does_not_accept_fence_confirm():
    """The operator would see success while the real leader waits forever."""
    world, stale, old = five_without_proof()
    _, heal = two_leaders(world, stale)
    token = submit(world, stale, RequestKind.FENCED, old.address.encode())
    response = stale.replies.get(token)
    heal()
    world.run(60_000)
    (leader,) = raft_leaders(world)
    is_waiting = leader.state == "CANDIDATE" and leader.published.wait.needs_proof
    assert not (is_waiting and response and response.code is None), '"h1 counts as off"'


@pytest.mark.slow
def test_fence_confirm_does_not_apply_to_a_later_failure():
    """Otherwise a confirmation queued on a partitioned node could cause a split brain."""
    three = ThreeNodes(needs_proof=True)
    first = three.start_resources()
    world = three.world
    host = three.leader
    host.kill()  # power failure
    world.run(8000)
    (second,) = raft_leaders(world)
    isolated = next(node for node in world.nodes.values() if node not in (host, second))
    heal = cut(world, isolated)
    world.run(3000)
    token = submit(world, isolated, RequestKind.FENCED, host.address.encode())
    world.run(int(FENCE_CONFIRM_S * 1000))
    expire(world, isolated, token)
    assert isolated.replies[token].code == "no_leader"
    host.start()  # the power is back
    host.tick()
    send_report(world, host, report(STOPPED, 0, first, True, 5_000_000_000))
    world.run(5000)
    (leader,) = raft_leaders(world)
    if leader is not host:
        taken = leader.published.record
        submit(world, leader, RequestKind.TRANSFER, encode_transfer(host.instance, ""), 100)
        send_report(world, leader, report(STOPPED, 0, taken, True, 5_000_000_000))
        world.run(1500)
    assert raft_leaders(world) == [host], [node.address for node in raft_leaders(world)]
    index = host.published.record
    assert host.state == "LEADER" and index > first
    send_report(world, host, report(RUNNING, index, first, True, 5_000_000_000))
    world.run(1000)
    host.alive = False  # the node hangs while its resources keep running
    heal()
    world.run(30_000)
    (leader,) = raft_leaders(world)
    assert leader.state == "CANDIDATE" and leader.published.wait.needs_proof, "the confirmation has expired"


def test_fence_confirm_waits_only_briefly_for_a_leader(tmp_path, monkeypatch):
    spans = []
    monkeypatch.setattr(PendingRequests, "request", lambda its, kind, body, span_s: spans.append(span_s))
    for timeout_ms in (200, 600_000):
        Node(tmp_path).request("fenced", member="h2", timeoutMs=timeout_ms)
    assert spans == [0.2, FENCE_CONFIRM_S]


# --- hook rerun, transfer


def test_interrupted_rerun_has_an_unknown_outcome(tmp_path):
    three = ThreeNodes()
    index = three.start_resources()
    leader = three.leader
    token = three.submit(RequestKind.RERUN)
    three.world.run(100)
    three.report(leader, STOPPED, stopped_through=index)
    three.world.run(100)
    again = three.record(leader)
    assert again > index
    three.report(leader, STARTING, again, stopped_through=index)  # the new `leader` hook runs
    cut(three.world, leader)
    three.world.run(3000)
    assert Node(tmp_path, rerun=leader.replies[token]).refusal("rerun")[0] == "unknown_outcome"


def test_interrupted_transfer_does_not_claim_that_nothing_changed():
    three = ThreeNodes()
    three.start_resources()
    leader = three.leader
    token = three.submit(RequestKind.TRANSFER)
    three.world.run(1000)  # `follower` runs
    cut(three.world, leader)
    three.world.run(3000)
    response = leader.replies[token]
    assert "nothing was changed" not in to_command_error(response, 30).message


def test_interrupted_leader_removal_has_an_unknown_outcome():
    three = ThreeNodes()
    index = three.start_resources()
    leader = three.leader
    world = three.world
    token = submit(world, leader, RequestKind.REMOVE, encode_removal(leader.address, forced=False), 500)
    three.report(leader, STOPPED, stopped_through=index)  # its resources have stopped
    while leader.replica.core.role == "leader":
        world.run(1)
    for node in world.nodes.values():
        if node is not leader:
            node.kill()
    world.run(3000)
    expire(world, leader, token)
    assert leader.replies[token].code == "unknown_outcome"


def test_transfer_fails_if_leadership_returns_to_the_same_host(tmp_path):
    """Otherwise `raftctl transfer && reboot` would reboot the active host."""
    three = ThreeNodes()
    index = three.start_resources()
    former = three.leader
    world = three.world
    witness = next(node for node in world.nodes.values() if node is not former)
    witness.replica.core._state.ranking.change(priority=0)
    witness.tick()
    world.run(1500)
    token = three.submit(RequestKind.TRANSFER)
    three.report(former, STOPPED, stopped_through=index)
    while token not in former.replies:
        world.run(1)
    successor = next(
        node for node in world.nodes.values() if node.instance.encode() == former.replies[token].value
    )
    assert successor is not witness
    successor.kill()  # or its check has just failed
    token = submit(world, former, RequestKind.TAKEN_OVER, b"", 6000)
    assert raft_leaders(world) == [former] and former.state == "LEADER"
    index = three.start_resources()
    world.run(100)
    assert former.replies[token] == NodeResponse(None, 0, former.instance.encode())
    node = Node(tmp_path, transfer=NodeResponse(None, 0, b"i2"), taken_over=NodeResponse(None, 0, b"i1"))
    assert node.latest.leader_address == "tcp://h1:1"
    assert node.refusal("transfer")[0] == "refused"


# --- upgrade


def test_appended_upgrade_does_not_claim_that_nothing_changed(newer):
    world, leader, nodes = cluster(2, 2, 2)
    others = [node for node in nodes if node is not leader]
    first = submit(world, leader, RequestKind.FINISH_UPGRADE, b"", 2)  # the followers persist the entry
    others[0].kill()
    others[1].kill()
    expire(world, leader, first)
    assert leader.replies[first].code == "unknown_outcome"
    second = submit(world, leader, RequestKind.FINISH_UPGRADE, b"", 5)
    response = leader.replies[second]
    for node in others:
        node.start()
        node.tick()
    world.run(5000)
    assert leader.store.level == 2
    assert not response.refusal.changed_nothing


# --- all modifying requests


def test_frozen_daemon_drops_requests_whose_clients_have_disconnected(tmp_path, monkeypatch):
    """During SIGSTOP or suspend the kernel queues the request, and its timeout starts only when read."""
    path = str(tmp_path / "s")
    node = Served()
    found = []
    monkeypatch.setattr(rpc, "is_closed", lambda sock: found.append(is_closed(sock)) or found[-1])
    frozen = CommandServer(None, path, node)  # it listens, and no thread runs
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        client.sendall(b'{"action": "put", "key": "k", "value": "old", "timeoutMs": 100}\n')
    frozen.start()
    wait_until(lambda: found == [True])
    frozen.close(5)
    assert "put" not in [action for action, _ in node.received]
