"""The key through which the hosts share the runs of their `follower` hook (P6.15)."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import bootstrapped

from raftctl.cluster.store.requests import FIRST_OWN_TOKEN, RequestKind
from raftctl.failover.model import FollowerRuns, IdleRun, Report, StopRun
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.rules import FOLLOWER_KEY

STOP = StopRun(5, "a", 19_000)


def report(host, *stops):
    idle = IdleRun(host.instance, "a", True)
    host.replica.receive_report(Report(follower_runs=FollowerRuns(stops, (idle,))))
    return idle


@pytest.mark.slow
def test_runs_that_all_hosts_report_at_once_reach_every_host():
    world, leader = bootstrapped()
    hosts = list(world.nodes.values())
    idle = {report(host, STOP) for host in hosts}
    world.run(5000)
    for host in hosts:
        runs = host.published.follower_runs
        assert (runs.stops, set(runs.idle)) == ((STOP,), idle)
        assert all(token < FIRST_OWN_TOKEN for token in host.replies)
    revision = leader.store.get(FOLLOWER_KEY)[1]
    world.run(5000)
    assert leader.store.get(FOLLOWER_KEY)[1] == revision


def test_deleting_the_key_forgets_only_the_stops():
    world, leader = bootstrapped()
    idle = report(leader, STOP)
    world.run(2000)
    world.call(leader, RequestKind.PROPOSE, encode_delete(FOLLOWER_KEY))
    world.run(2000)
    assert leader.published.follower_runs == FollowerRuns(idle=(idle,))


@pytest.mark.parametrize(
    "value",
    [
        b"\xff",
        b"[" * 4000,
        b'{"stops": [{"record": 1}]}',
        b'{"stops": [{"record": 1, "hook": "a", "durationMs": 1000000000000000000000}]}',
        b'{"stops": [{"record": 1, "hook": "%s", "durationMs": 1}]}' % (b"a" * 100_000),
        b'{"idle": [{"instance": "a former member", "hook": "a", "hasFailed": true}]}',
    ],
    ids=["binary", "nested", "incomplete", "huge", "long", "stranger"],
)
def test_p8_a_bad_value_counts_as_none_and_is_replaced(value):
    world, leader = bootstrapped()
    world.call(leader, RequestKind.PROPOSE, encode_put(FOLLOWER_KEY, value))
    world.run(2000)
    assert leader.published.follower_runs == FollowerRuns()
    idle = report(leader, STOP)
    world.run(2000)
    assert leader.published.follower_runs == FollowerRuns((STOP,), (idle,))


def test_a_single_node_writes_no_key_that_would_keep_it_from_joining():
    world, leader = bootstrapped(1)
    report(leader, STOP)
    world.run(2000)
    assert leader.store.count == 0
