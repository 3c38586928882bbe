"""When the fence's `test` command runs, and what is reported of it."""

from __future__ import annotations

import pytest
from support.fakes.hook_processes import FAILED, SECOND, FakeProcess, World, exit_all, running

from raftctl import ipc
from raftctl.failover.model import Script
from raftctl.resources.process import HookRunner

H2 = "tcp://h2:8089"
H3 = "tcp://h3:8089"


class FenceWorld(World):
    """A host whose node says that the `servers` are up."""

    def __init__(self, directory):
        super().__init__((), directory)
        self.servers = (H2,)
        self.failing = []
        self.context.reports.attach(self._receive)
        self.configure(Script(("/status",), 30 * SECOND))

    def _receive(self, message):
        if isinstance(message, ipc.FenceTestDue):
            request = ipc.TestFence(self.servers, tuple({H2, H3} - {*self.servers}))
            self.loop.after(0, lambda: self.host.fence_tester.test(request))
        elif isinstance(message, ipc.FenceTests):
            self.failing = [each.server for each in message.results if each.failure]
        return True

    def configure(self, test):
        self.host.reload(self.node._replace(fence=Script(("/off",), 30 * SECOND), fence_test=test))
        self.loop.run(1)

    def minutes_of_runs(self, minutes, *outcome):
        found = []
        for minute in range(minutes):
            found += [minute] * len(running())
            exit_all(*outcome)
            self.loop.run(60_000)
        return found


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(FakeProcess, "started", [])
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)
    world = FenceWorld(tmp_path)
    yield world
    world.close()


@pytest.mark.slow
def test_a_working_fence_is_tested_hourly(world):
    assert world.minutes_of_runs(130) == [0, 60, 120]
    assert world.failing == []


@pytest.mark.slow
def test_a_failing_test_is_repeated_twice_and_then_hourly(world):
    assert world.minutes_of_runs(130, FAILED) == [0, 1, 6, 66, 126]
    assert world.failing == [H2]


def test_the_failure_for_a_server_that_is_down_stands_until_it_is_tested(world):
    exit_all(FAILED)
    world.servers = (H3,)
    world.loop.run(60_000)
    exit_all()
    assert world.failing == [H2]
    world.servers = (H2, H3)
    world.configure(world.context.config.fence_test)
    exit_all()
    exit_all()
    assert world.failing == []


def test_a_request_during_a_round_starts_another(world):
    world.host.fence_tester.test(ipc.TestFence((H2,)))
    assert len(running()) == 1
    exit_all()
    assert len(FakeProcess.started) == 2


@pytest.mark.slow
def test_removing_the_test_ends_its_failure_and_its_runs(world):
    exit_all(FAILED)
    world.loop.run(60_000)
    world.configure(None)
    exit_all(FAILED)
    assert world.minutes_of_runs(70) == []
    assert world.failing == []
