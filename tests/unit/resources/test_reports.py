"""Reports from the supervisor to a node: coalescing, queueing and limits."""

from __future__ import annotations

import os

import pytest

from raftctl import ipc
from raftctl.lease_state import GROUPS_LIMIT, LeaseState
from raftctl.resources.context import QUEUE_LIMIT, SOON_NS, NodeReports, RunningGroups
from raftctl.util.event_loop import Timer


def commands(pid):
    return (ipc.LeadCommandInfo("app", ipc.LeadState.WAITING, 0.0, pid),)


class World:
    """Acts as both the loop and the node process. `capacity` is how many more messages it accepts."""

    def __init__(self):
        self._timers = []
        self.received = []
        self.capacity = 10**6
        self.commands_now = commands(1)
        self.reports = NodeReports(self)
        self.reports.add(ipc.LeadCommandReport, lambda: ipc.LeadCommandReport(self.commands_now))
        self.reports.add(ipc.HookReport, lambda: None)

    def after(self, delay_ns, callback):
        assert delay_ns == SOON_NS
        self._timers.append(Timer(callback))
        return self._timers[-1]

    @property
    def timers(self):
        return [timer for timer in self._timers if timer.is_set]

    def fire_timers(self):
        for timer in self.timers:
            timer.fire()

    def send(self, message):
        ipc.encode(message)
        if self.capacity:
            self.capacity -= 1
            self.received.append(message)
            return True
        return False

    def texts(self):
        return [message.text for message in self.received if isinstance(message, ipc.SupervisorEvent)]


@pytest.fixture
def world():
    return World()


def test_ready_process_receives_current_reports_and_queued_events(world):
    world.reports.send(ipc.LeadCommandReport)
    world.reports.add_to_history("lead-exited", "one")
    world.fire_timers()
    assert world.received == []
    world.reports.attach(world.send)
    assert [type(message) for message in world.received] == [ipc.LeadCommandReport, ipc.SupervisorEvent]
    assert world.received[0].commands == commands(1) and world.texts() == ["one"]
    world.reports.attach(world.send)
    assert world.texts() == ["one"]  # not sent again


def test_nothing_is_sent_to_an_exited_process(world):
    world.reports.attach(world.send)
    world.reports.attach(None)
    world.received.clear()
    world.reports.send_soon(ipc.LeadCommandReport)
    world.reports.add_to_history("lead-exited", "one")
    world.fire_timers()
    world.reports.flush()
    assert world.received == [] and world.timers == []


def test_published_report_is_sent_when_it_changes_and_to_each_new_process(world):
    unready = ipc.Readiness(("web.service requires db.service",))
    world.reports.publish(ipc.Readiness())
    world.reports.attach(world.send)
    assert [world.reports.publish(each) for each in (ipc.Readiness(), unready, unready)] == [
        False,
        True,
        False,
    ]
    world.reports.attach(world.send)
    sent = [each for each in world.received if isinstance(each, ipc.Readiness)]
    assert sent == [ipc.Readiness(), unready, unready]


def test_changes_are_coalesced_into_one_current_report(world):
    world.reports.attach(world.send)
    world.received.clear()
    for number in range(1000):
        world.commands_now = commands(number)
        world.reports.send_soon(ipc.LeadCommandReport)
    assert world.received == [] and len(world.timers) == 1
    world.fire_timers()
    assert world.received == [ipc.LeadCommandReport(commands(999))]
    world.fire_timers()
    assert len(world.received) == 1


def test_queue_is_bounded_and_keeps_the_newest_events(world):
    world.reports.attach(world.send)
    world.capacity = 0
    for number in range(QUEUE_LIMIT + 10):
        world.reports.add_to_history("lead-started", str(number))
        world.fire_timers()
    world.capacity = 3
    world.reports.flush()
    assert world.texts() == ["10", "11", "12"]
    world.capacity = 10**6
    world.reports.add_to_history("lead-started", "last")
    world.fire_timers()
    assert world.texts() == [*map(str, range(10, QUEUE_LIMIT + 10)), "last"]


def test_flush_cancels_the_deferred_send(world):
    world.reports.attach(world.send)
    world.received.clear()
    world.reports.add_to_history("lead-exited", "one")
    world.reports.flush()
    assert world.texts() == ["one"] and world.timers == []


def test_p6_excess_process_groups_are_dropped_from_the_lease_state():
    """The groups of resources are always kept."""
    lease_state = LeaseState.create()
    groups = RunningGroups()
    groups.attach(lease_state)
    for name in range(GROUPS_LIMIT - 3):
        groups.register(f"resource {name}", os.getpid(), is_resource=True)
    for name in ("events", "check", "fence"):
        groups.register(name, os.getpid())
    assert list(map(len, lease_state.groups())) == [GROUPS_LIMIT - 3, 2]
    lease_state.close()
