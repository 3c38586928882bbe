"""A conditional write that fails costs no log entry, and its answer is still linearizable."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import bootstrapped
from support.in_memory.partitions import cut

from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.util.error_codes import ErrorCode

ACQUIRE = encode_put(b"lock", b"mine", 0)


def submit(world, node, body):
    """Send a write, and return a function that returns its response, or None if there is none yet."""
    token = world.count()
    node.replica.submit(world.instant, NodeRequest(token, RequestKind.PROPOSE, body))
    node.tick()
    return lambda: node.replies.get(token)


def write(world, node, body):
    return world.call(node, RequestKind.PROPOSE, body)


def raft_leaders(world):
    return [node for node in world.nodes.values() if node.alive and node.replica.core.role == "leader"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_each_handover_takes_two_entries_however_many_wait(count):
    world, leader = bootstrapped(count)
    nodes = list(world.nodes.values())
    before = len(leader.log)
    for waiting in range(12, 0, -1):
        racers = [submit(world, nodes[number % count], ACQUIRE) for number in range(waiting)]
        world.run(50)
        (won,) = [racer() for racer in racers if racer().code is None]
        assert {racer()[:2] for racer in racers} <= {won[:2], (ErrorCode.COMPARE_FAILED, won.revision)}
        assert write(world, leader, encode_delete(b"lock", won.revision)).code is None
    assert len(leader.log) - before == 2 * 12


def test_writes_to_other_keys_do_not_wait_for_each_other():
    world, leader = bootstrapped()
    cut(world, leader)
    before = len(leader.log)
    for key in (b"a", b"a", b"b"):
        submit(world, leader, encode_put(key, b"", 0))
    world.run(50)
    assert len(leader.log) - before == 2


def test_p2_deposed_leader_does_not_fail_a_condition_that_has_become_true():
    world, old = bootstrapped()
    write(world, old, ACQUIRE)
    heal = cut(world, old)
    while len(raft_leaders(world)) < 2:
        world.run(1)
    (new,) = [node for node in raft_leaders(world) if node is not old]
    assert write(world, new, encode_delete(b"lock")).code is None
    assert old in raft_leaders(world)
    response = submit(world, old, ACQUIRE)
    world.run(10)
    assert response() is None
    heal()
    world.run(3000)
    assert response().code is None


def test_condition_that_becomes_true_during_its_read_is_proposed():
    world, leader = bootstrapped()
    write(world, leader, ACQUIRE)
    submit(world, leader, encode_delete(b"lock"))
    response = submit(world, leader, ACQUIRE)
    world.run(50)
    assert response().code is None


@pytest.mark.slow
def test_write_behind_one_that_a_new_leader_replaces_gets_an_answer():
    world, old = bootstrapped()
    heal = cut(world, old)
    racers = [submit(world, old, ACQUIRE) for _ in range(3)]
    world.run(3000)
    heal()
    world.run(3000)
    assert sorted(racer().code is None for racer in racers) == [False, False, True]
    assert not old.replica.requests._conditional
