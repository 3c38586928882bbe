"""Running the `alert` command: polls, retries and reloads."""

from __future__ import annotations

import pytest
from support.fakes.hook_processes import FAILED, OTHER, SECOND, FakeProcess, World, exit_all, running

from raftctl import ipc
from raftctl.failover.model import Role, Script
from raftctl.failover.notify.alerts import StatusObservation
from raftctl.resources.process import HookRunner

COMMAND = Script(("/usr/bin/mail", "hunter2"), 30 * SECOND)


class AlertWorld(World):
    """A host whose node answers each poll with `seen`."""

    def __init__(self, directory):
        super().__init__((), directory)
        self.seen = StatusObservation(role=Role.STANDBY)
        self.polls = 0
        self.failure = None
        self.context.reports.attach(self._receive)

    def _receive(self, message):
        if isinstance(message, ipc.AlertPoll):
            self.polls += 1
            self.loop.after(0, lambda: self.host.alert.observe(self.seen))
        elif isinstance(message, ipc.AlertStatus):
            self.failure = message.failure
        return True

    def configure(self, command=COMMAND):
        self.host.reload(self.node._replace(alert=command))

    def take_over(self, term):
        self.seen = StatusObservation(role=Role.LEADER, running_term=term, move=f"moved in {term}")
        self.lead(term)
        self.loop.run(3000)

    def fail_every_attempt(self):
        for _ in range(60):
            for process in running():
                process.emit("cannot post to hunter2")
            exit_all(FAILED)
            self.loop.run(1000)


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(FakeProcess, "started", [])
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)
    world = AlertWorld(tmp_path)
    yield world
    world.close()


def summaries():
    return [process.input.splitlines()[0] for process in FakeProcess.started]


def test_no_line_of_a_report_starts_with_a_tilde(world):
    world.configure()
    world.seen = StatusObservation(role=Role.LEADER, running_term=2, move="~! id", overview=("~! ls ~",))
    world.lead(2)
    world.loop.run(3000)
    (process,) = FakeProcess.started
    lines = process.input.splitlines()
    assert " ~! ls ~" in lines and not any(line.startswith("~") for line in lines)


def test_node_is_polled_only_while_there_is_a_command(world):
    world.state("FOLLOWER", 1, OTHER)
    world.loop.run(60_000)
    assert world.polls == 0
    world.configure()
    world.loop.run(60_000)
    polls = world.polls
    assert 10 < polls < 15
    world.configure(None)
    world.loop.run(60_000)
    assert world.polls == polls


def test_adding_the_command_on_the_leader_announces_no_move(world):
    world.take_over(1)
    world.configure()
    world.loop.run(10_000)
    assert summaries() == []


def test_changes_wait_for_a_hung_command_and_are_then_combined(world):
    world.configure()
    for term in (1, 2, 3):
        world.take_over(term)
    assert [process.timeout_ns for process in running()] == [COMMAND.timeout_ns]
    exit_all()
    world.loop.run(3000)
    assert summaries() == ["moved in 1", "moved in 3"]


def test_failed_command_is_retried_and_then_reported_without_its_output(world):
    world.configure()
    world.take_over(1)
    exit_all(FAILED)
    assert world.failure is None
    world.fail_every_attempt()
    assert summaries() == ["moved in 1"] * 4
    assert world.failure.status == "status 1" and "hunter2" not in repr(world.failure)
    world.loop.run(60_000)
    assert summaries() == ["moved in 1"] * 5
    exit_all()
    assert world.failure is None


def test_failure_is_reported_soon_and_stays_while_new_reports_keep_arriving(world):
    world.configure()
    failed = []
    for term in range(1, 16):
        world.take_over(term)
        exit_all(FAILED)
        failed.append(world.failure is not None)
    assert not failed[0] and all(failed[7:])


def test_reload_clears_the_failure_and_retries(world):
    world.configure()
    world.take_over(1)
    world.fail_every_attempt()
    assert world.failure
    world.configure()
    assert world.failure is None
    world.loop.run(3000)
    assert len(running()) == 1


@pytest.mark.parametrize("command, expected", [(Script(("/bin/other",), SECOND), ["/bin/other"]), (None, [])])
def test_retry_uses_the_reloaded_command(world, command, expected):
    world.configure()
    world.take_over(1)
    exit_all(FAILED)
    world.configure(command)
    world.loop.run(60_000)
    assert [process.script for process in running()] == expected


def test_reports_are_remembered_when_the_node_process_restarts(world):
    world.configure()
    world.take_over(1)
    exit_all()
    world.host.detach("node exited")
    world.host.attach(world.lease_state)
    world.host.node_ready("n1")
    world.loop.run(10_000)
    assert summaries() == ["moved in 1"]
