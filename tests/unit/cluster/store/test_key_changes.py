"""The age of raftctl's own keys, which decides when a lock may be taken over."""

from __future__ import annotations

import pytest
from support.in_memory.snapshotting import by_role, three, write

from raftctl.cluster.store.key_changes import ChangeTracker, KeyRange
from raftctl.cluster.store.requests import RequestKind
from raftctl.kv import command_format
from raftctl.kv.locks import LOCK_PREFIX
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND

KEY = LOCK_PREFIX + "job"
KEYS = KeyRange(KEY.encode(), False)
START = Instant(100 * SECOND, 50 * SECOND)


def age_ms(tracker, now):
    ages = tracker.ages(now, KEYS, [KEYS.key])
    return ages.written_ms.get(KEY, ages.unchanged_ms)


def age_on(world, node):
    assert node.store.get(KEYS.key)
    found = []
    node.replica.call(world.instant, lambda node, now: found.append(age_ms(node.applier.changes, now)))
    node.tick()
    return found[0]


def put(world, node):
    assert world.call(node, RequestKind.PROPOSE, command_format.encode_put(KEYS.key, b"v")).code is None


@pytest.fixture
def world():
    """Three nodes, on which the key is 5 s old."""
    world = three()
    put(world, by_role(world)[0])
    world.run(5300)
    assert all(age_on(world, node) >= 5000 for node in world.nodes.values())
    return world


@pytest.mark.parametrize(("boot_s", "raw_s"), [(3600, 2), (2, 3)])
def test_p2_5_age_is_measured_on_the_slower_clock(boot_s, raw_s):
    tracker = ChangeTracker()
    tracker.reset(START)
    assert age_ms(tracker, Instant(START.boot + boot_s * SECOND, START.raw + raw_s * SECOND)) == 2000


def test_only_a_write_to_the_key_resets_its_age(world):
    leader = by_role(world)[0]
    write(world, leader, 1)
    assert age_on(world, leader) >= 5000
    put(world, leader)
    world.run(300)
    assert all(age_on(world, node) < 1000 for node in world.nodes.values())


def test_age_restarts_after_a_restart(world):
    follower = by_role(world)[1]
    follower.kill()
    follower.start()
    follower.tick()
    world.run(700)
    assert 0 < age_on(world, follower) <= 700


@pytest.mark.slow
def test_age_restarts_after_a_snapshot_install(world):
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 40)
    world.unreachable.update(world.nodes)
    away.start()
    away.tick()
    world.run(3000)
    assert age_on(world, away) >= 3000
    world.unreachable.clear()
    world.run(1500)
    assert away.store.digest() == leader.store.digest()
    assert age_on(world, away) <= 1500 and age_on(world, leader) >= 6500


def test_elections_do_not_affect_the_age(world):
    leader, *others = by_role(world)
    term = leader.published.view.term
    leader.kill()
    world.run(4000)
    assert all(node.published.view.term > term and age_on(world, node) >= 9000 for node in others)
