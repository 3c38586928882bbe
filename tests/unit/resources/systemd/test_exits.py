"""How the unit driver reacts when a main process exits. Time is simulated, so no poll comes by chance."""

import errno
import logging
import os
from types import SimpleNamespace

import pytest
from support.fakes.hook_processes import OK, FakeLoop

from raftctl.failover.causes import Reason
from raftctl.failover.model import Call, Completed, Fault, Kind, Op, Resource
from raftctl.resources.context import NodeContext
from raftctl.resources.process import HookRunner
from raftctl.resources.systemd import guards
from raftctl.resources.systemd.driver import UnitDriver
from raftctl.resources.systemd.systemctl import SHOW
from raftctl.util import linux

WEB = "web.service"
PID = 100
POLL_MS = 1000
RUNNING = {"ActiveState": "active", "MainPID": PID, "Restart": "no"}
STOPPED = {"ActiveState": "inactive"}
CRASHED = {
    "ActiveState": "failed",
    "Result": "signal",
    "InactiveExitTimestampMonotonic": 1,
    "ExecMainExitTimestampMonotonic": 2,
    "ActiveExitTimestampMonotonic": 3,
}


class Machine(FakeLoop):
    """An event loop with pidfds, and a systemd that shows the properties in `units` at once."""

    def __init__(self):
        super().__init__()
        self.units = {WEB: RUNNING}
        self.events = []
        self.pids = {}  # by descriptor
        self.callbacks = {}  # by PID
        config = SimpleNamespace(services=(WEB,), service_name="raftctl", data_dir="/nonexistent")
        self.driver = UnitDriver(
            NodeContext(self, logging.getLogger("units"), config), None, self.events.append
        )

    def pidfd_open(self, pid):
        descriptor = os.open(os.devnull, os.O_RDONLY)
        self.pids[descriptor] = pid
        return descriptor

    def watch(self, descriptor, events, callback):
        self.callbacks[self.pids[descriptor]] = callback

    def forget(self, descriptor):
        del self.callbacks[self.pids[descriptor]]

    def make_process(self, loop, on_line, on_end):
        def show(argv, environment, timeout_ns):
            asked = argv[2].removeprefix("--property=").split(",")
            for unit in argv[len(SHOW) :]:
                for name, value in {"LoadState": "loaded", **self.units[unit]}.items():
                    assert name in asked
                    on_line(f"{name}={value}")
                on_line("")
            self.after(0, lambda: on_end(OK))

        return SimpleNamespace(start_program=show, kill=lambda why: None)

    def invoke(self, op):
        getattr(self.driver, op.value)(Call(op, Resource(Kind.UNIT, WEB)))
        self.run(0)
        self.events.clear()

    def exit(self, properties, unit=WEB):
        """End the main process of `unit`, which then has `properties`."""
        notify = self.callbacks[self.units[unit]["MainPID"]]
        self.units[unit] = properties
        notify()

    def faults_within(self, duration_ms):
        self.run(duration_ms)
        return [event.cause.reason for event in self.events if isinstance(event, Fault)]


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    monkeypatch.setattr(HookRunner, "process_type", made.make_process)
    monkeypatch.setattr(linux, "pidfd_open", made.pidfd_open)
    monkeypatch.setattr(guards.StartFlag, "allow", lambda flag, unit: "")
    yield made
    made.driver.close()
    assert not made.callbacks


@pytest.mark.parametrize("unit", [WEB, "part.service"])
def test_a_crash_is_a_fault_after_a_tenth_of_a_second(machine, unit):
    machine.units = {
        WEB: {**RUNNING, "ConsistsOf": "part.service"},
        "part.service": {**RUNNING, "MainPID": 7},
    }
    machine.invoke(Op.ADOPT)
    machine.exit(CRASHED, unit)
    assert machine.faults_within(100) == [Reason.RESOURCE_FAILED]


def test_a_unit_that_a_script_starts_again_at_once_has_not_failed(machine):
    machine.invoke(Op.ADOPT)
    machine.exit(CRASHED)
    machine.run(99)
    machine.units[WEB] = {**RUNNING, "MainPID": PID + 1}
    assert machine.faults_within(POLL_MS) == []
    assert list(machine.callbacks) == [PID + 1]


def test_a_crash_is_noticed_early_if_systemd_needs_a_moment_to_end_the_unit(machine):
    machine.invoke(Op.ADOPT)
    machine.exit({**CRASHED, "ActiveState": "deactivating"})
    machine.run(449)
    machine.units[WEB] = CRASHED
    assert machine.faults_within(1) == [Reason.RESOURCE_FAILED]


@pytest.mark.parametrize(
    "properties",
    [
        pytest.param(STOPPED, id="stopped"),
        pytest.param({**CRASHED, "ExecMainExitTimestampMonotonic": 4}, id="unclean exit on request"),
        pytest.param({**CRASHED, "InactiveExitTimestampMonotonic": 4}, id="failed restart"),
        pytest.param({**CRASHED, "Job": 7}, id="about to start"),
    ],
)
def test_any_other_exit_neither_advances_nor_delays_the_poll(machine, properties):
    machine.invoke(Op.ADOPT)
    machine.exit(properties)
    machine.run(POLL_MS - 1)
    assert [type(event) for event in machine.events] == [Completed]  # of the adoption
    machine.events.clear()
    machine.run(1)
    assert machine.events


def test_a_part_that_runs_briefly_during_a_restart_is_not_expected_to_stay(machine):
    running = {**RUNNING, "ConsistsOf": "flush.service"}
    machine.units = {WEB: running, "flush.service": STOPPED}
    machine.invoke(Op.ADOPT)
    machine.exit({**running, "MainPID": PID + 1})
    machine.units["flush.service"] = {"ActiveState": "active"}
    machine.run(POLL_MS - 1)
    machine.units["flush.service"] = STOPPED
    assert machine.faults_within(60 * POLL_MS) == []


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM, errno.ESRCH, errno.EMFILE])
def test_without_a_pidfd_the_regular_poll_finds_the_crash(machine, monkeypatch, number):
    def refuse(pid):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(linux, "pidfd_open", refuse)
    machine.invoke(Op.ADOPT)
    machine.units[WEB] = CRASHED
    assert machine.faults_within(POLL_MS) == [Reason.RESOURCE_FAILED]


def test_only_32_processes_are_watched_and_none_that_systemd_would_restart(machine):
    parts = {f"w@{pid}.service": {**RUNNING, "MainPID": pid} for pid in range(40)}
    machine.units = {WEB: {**RUNNING, "Restart": "on-failure", "ConsistsOf": " ".join(parts)}, **parts}
    machine.invoke(Op.ADOPT)
    assert sorted(machine.callbacks) == list(range(1, 33))


def test_a_process_that_systemd_still_shows_after_its_exit_is_not_watched_again(machine):
    machine.invoke(Op.ADOPT)
    machine.exit(RUNNING)
    machine.run(POLL_MS)
    assert not machine.callbacks


def test_a_pause_closes_the_pidfd(machine):
    machine.invoke(Op.ADOPT)
    (descriptor,) = machine.pids
    machine.invoke(Op.DETACH)
    assert not machine.callbacks and not os.path.exists(f"/proc/self/fd/{descriptor}")


def test_a_pause_right_after_a_crash_prevents_the_fault(machine):
    machine.invoke(Op.ADOPT)
    machine.exit(CRASHED)
    machine.invoke(Op.DETACH)
    assert machine.faults_within(POLL_MS) == []
