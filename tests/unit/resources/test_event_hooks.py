"""The queue of notification hooks (P5): ordering, its size limit, retries and shutdown."""

from __future__ import annotations

import logging

import pytest
from support.fakes.hook_processes import (
    FAILED,
    LOG,
    MS,
    OTHER,
    OWN,
    FakeLoop,
    FakeProcess,
    events,
    exit_all,
    node,
    running,
)

from raftctl.failover.notify.events import EVENTS_LIMIT, Facts
from raftctl.resources.context import NodeContext
from raftctl.resources.event_hooks import DRAIN_TIMEOUT_NS, EventHooks
from raftctl.resources.process import GRACE_NS, HookRunner
from raftctl.util import codec

SECOND_MS = 1000
NOTIFICATIONS = ("candidate", "state", "leader change", "join", "leave", "quorum lost", "quorum regained")


@pytest.fixture(autouse=True)
def processes(monkeypatch):
    monkeypatch.setattr(FakeProcess, "started", [])
    monkeypatch.setattr(FakeProcess, "spawn_fails", False)
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)


class World:
    """The queue of a node that is ready."""

    def __init__(self, events=NOTIFICATIONS, retry=0):
        self.loop = FakeLoop()
        self.context = NodeContext(self.loop, LOG, node(events, retry))
        self.hooks = EventHooks(self.context)
        self.hooks.observe_cluster((OWN, OTHER), None, "")
        self.hooks.set_ready()

    def state(self, state, term=1, leader=None):
        self.hooks.observe_state(Facts(state, "", term, leader, "r"))

    def flap(self, times, first_term=1):
        for term in range(first_term, first_term + times):
            self.state("FOLLOWER", term, OTHER)
            self.state("CANDIDATE", term)


def test_p5_events_run_one_at_a_time_and_in_order():
    """Pitfall 9.5."""
    world = World()
    world.flap(2)
    assert len(running()) == 1
    exit_all()
    assert events() == [
        "state(1)",
        "leader change(1)",
        "candidate(1)",
        "state(1)",
        "leader change(1)",
        "state(2)",
        "leader change(2)",
        "candidate(2)",
        "state(2)",
        "leader change(2)",
    ]


def test_hook_receives_the_state_at_the_time_of_its_event():
    world = World(("state", "leave"))
    world.state("FOLLOWER", 3, OTHER)
    world.hooks.observe_cluster((OWN,), None, "")
    world.state("LEADER", 4, OWN)
    exit_all()
    keys = ("state", "previousState", "leader", "member", "members")
    inputs = [{key: codec.encode(process.input)[key] for key in keys} for process in FakeProcess.started]
    assert inputs == [
        {
            "state": "FOLLOWER",
            "previousState": "UNINITIALIZED",
            "leader": OTHER,
            "member": None,
            "members": [OWN, OTHER],
        },
        {
            "state": "FOLLOWER",
            "previousState": "UNINITIALIZED",
            "leader": OTHER,
            "member": OTHER,
            "members": [OWN],
        },
        {"state": "LEADER", "previousState": "FOLLOWER", "leader": OWN, "member": None, "members": [OWN]},
    ]


def test_event_without_a_hook_is_not_queued():
    world = World(("quorum lost",))
    world.flap(EVENTS_LIMIT)
    world.hooks.observe_cluster((OWN, OTHER), False, "1 of 3")
    assert events() == [f"quorum lost({EVENTS_LIMIT})"]


def test_nothing_runs_before_the_node_is_ready():
    hooks = EventHooks(NodeContext(FakeLoop(), LOG, node(NOTIFICATIONS)))
    hooks.observe_state(Facts("FOLLOWER", "", 1, OTHER))
    assert events() == []
    hooks.set_ready()
    assert events() == ["state(1)"]


def test_p5_full_queue_logs_dropped_events_and_keeps_the_latest_of_each_kind(caplog):
    """The node flaps while a hook is hung (pitfall 9.5)."""
    caplog.set_level(logging.INFO)
    world = World()
    world.state("LEADER", 1, OWN)
    world.flap(50, 2)
    exit_all()
    assert len(events()) == 1 + EVENTS_LIMIT
    last = {event.partition("(")[0]: event for event in events()}
    assert last == {name: f"{name}(51)" for name in ("candidate", "state", "leader change")}
    dropped = [message for message in caplog.messages if "] dropped: " in message]
    assert dropped[0].startswith("[Event: leader change]")
    assert len(dropped) + len(events()) == 2 + 50 * 5


# --- retries


def test_failed_hook_is_retried_before_the_next_event(caplog):
    caplog.set_level(logging.INFO)
    world = World(("state", "quorum lost"), retry=1)
    world.state("FOLLOWER", 1, OTHER)
    world.hooks.observe_cluster((OWN, OTHER), False, "1 of 3")
    FakeProcess.started[0].exit(FAILED)
    assert events() == ["state(1)"]
    world.loop.run(SECOND_MS)
    assert events() == ["state(1)", "state(1)"]
    FakeProcess.started[1].exit(FAILED)
    assert events() == ["state(1)", "state(1)", "quorum lost(1)"]
    assert world.context.hook_failures == {"state": 2}
    assert "[Event: state] starting, term 1: r, attempt 2" in caplog.text


@pytest.mark.parametrize("is_waiting", [True, False])
def test_newer_event_of_the_same_kind_cancels_a_retry(is_waiting):
    world = World(("state",), retry=9)
    world.state("FOLLOWER", 1, OTHER)
    if is_waiting:
        world.state("LEADER", 2, OWN)
    FakeProcess.started[0].exit(FAILED)
    if not is_waiting:
        assert events() == ["state(1)"]
        world.state("LEADER", 2, OWN)
    assert events() == ["state(1)", "state(2)"]
    world.loop.run(5 * SECOND_MS)
    assert len(events()) == 2


def test_hooks_that_cannot_be_spawned_fail_without_blocking_the_queue(monkeypatch):
    world = World()
    monkeypatch.setattr(FakeProcess, "spawn_fails", True)
    world.flap(3)
    world.loop.run(1)
    assert world.context.hook_failures == {"state": 6, "leader change": 6, "candidate": 3}


def test_closed_queue_starts_nothing_after_a_failed_spawn(monkeypatch):
    world = World()
    monkeypatch.setattr(FakeProcess, "spawn_fails", True)
    world.state("FOLLOWER", 1, OTHER)
    monkeypatch.setattr(FakeProcess, "spawn_fails", False)
    world.hooks.runner.close()
    world.loop.run(SECOND_MS)
    assert events() == []


def test_queued_event_is_dropped_if_a_reload_removes_its_hook(caplog):
    caplog.set_level(logging.INFO)
    world = World(("state", "candidate"))
    world.state("CANDIDATE", 1)
    world.context.config = node(("leader change",))
    FakeProcess.started[0].exit(FAILED)
    assert events() == ["candidate(1)"]
    assert "[Event: state] dropped: its hook is no longer configured" in caplog.text
    world.state("FOLLOWER", 1, OTHER)
    assert events() == ["candidate(1)", "leader change(1)"]


# --- shutdown


def test_queued_events_still_run_at_shutdown():
    world = World()
    world.state("FOLLOWER", 1, OTHER)
    world.hooks.drain()
    assert not world.hooks.is_finished
    exit_all()
    assert events() == ["state(1)", "leader change(1)"] and world.hooks.is_finished


def test_empty_queue_shuts_down_immediately():
    world = World(())
    world.hooks.drain()
    assert world.hooks.is_finished


def test_slow_hook_is_terminated_at_shutdown_and_the_rest_are_dropped(caplog):
    world = World()
    world.state("FOLLOWER", 1, OTHER)
    world.hooks.drain()
    world.loop.run(DRAIN_TIMEOUT_NS // MS - 1)
    assert FakeProcess.started[0].why == ""
    world.loop.run(1)
    assert FakeProcess.started[0].why == "the node has exited"
    FakeProcess.started[0].exit(FAILED)
    assert world.hooks.is_finished and events() == ["state(1)"]
    assert "[Event: leader change] dropped: the node is shutting down" in caplog.text


def test_shutdown_does_not_wait_for_a_hook_that_survives_sigkill():
    world = World()
    world.state("FOLLOWER", 1, OTHER)
    world.hooks.drain()
    world.loop.run((DRAIN_TIMEOUT_NS + 2 * GRACE_NS) // MS)
    assert world.hooks.is_finished and not running()


def test_second_stop_signal_drops_all_events():
    world = World(retry=3)
    world.state("FOLLOWER", 1, OTHER)
    world.hooks.force_stop()
    FakeProcess.started[0].exit(FAILED)
    world.hooks.force_stop()
    world.loop.run(5 * SECOND_MS)
    assert events() == ["state(1)"]
    world.hooks.drain()
    assert world.hooks.is_finished
