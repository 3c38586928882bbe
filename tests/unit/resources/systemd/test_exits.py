"""When the unit driver asks systemd. Time is simulated, so no poll comes by chance."""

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
from raftctl.resources.systemd import guards, hints
from raftctl.resources.systemd.driver import REUSE_NS, UnitDriver
from raftctl.resources.systemd.systemctl import SHOW
from raftctl.util import linux
from raftctl.util.quantities import HOUR, MILLISECOND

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
        self.verbs = []
        self.lease = SimpleNamespace(left_ns=HOUR)
        self.config = SimpleNamespace(services=(WEB,), service_name="raftctl", data_dir="/none", monitors=())
        self.driver = UnitDriver(
            NodeContext(self, logging.getLogger("units"), self.config), self.lease, self.events.append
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
            self.verbs.append(argv[1] if argv[1] == "show" else argv[2])
            asked = argv[2].removeprefix("--property=").split(",")
            for unit in argv[len(SHOW) :] if argv[1] == "show" else ():
                for name, value in {"LoadState": "loaded", **self.units.get(unit, STOPPED)}.items():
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
def machine(monkeypatch, tmp_path):
    made = Machine()
    monkeypatch.setattr(HookRunner, "process_type", made.make_process)
    monkeypatch.setattr(linux, "pidfd_open", made.pidfd_open)
    monkeypatch.setattr(hints, "RUNTIME", str(tmp_path))
    for verb in "allow", "forbid":
        monkeypatch.setattr(guards.StartFlag, verb, lambda flag, unit: "")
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


# --- hints


@pytest.fixture
def link(tmp_path):
    """A function that creates or removes the link of a unit, without changing the directories' times."""

    def change(unit, *, exists=True):
        path = tmp_path / f"units/invocation:{unit}"
        (path.touch if exists else path.unlink)()
        for directory in tmp_path, path.parent:
            os.utime(directory, (0, 0))

    (tmp_path / "units").mkdir()
    change("raftctl.service")
    return change


@pytest.fixture
def idle(machine, link):
    """A machine whose unit runs with a main process that no pidfd watches."""
    link(WEB)
    machine.units[WEB] = {**RUNNING, "MainPID": os.getpid(), "Restart": "always"}
    machine.invoke(Op.ADOPT)
    machine.verbs.clear()
    return machine


def test_systemd_is_asked_rarely_while_nothing_changes(idle):
    idle.run(2 * REUSE_NS // MILLISECOND)
    assert idle.verbs == ["show"] * 2


def test_a_standby_asks_rarely_too(machine, link):
    machine.units[WEB] = STOPPED
    machine.run(REUSE_NS // MILLISECOND - 1)
    assert machine.verbs == ["show"]


@pytest.mark.parametrize("sign", ["link", "process", "any unit", "daemon-reload"])
def test_p5_any_sign_of_a_change_is_followed_up_at_the_next_poll(idle, link, tmp_path, monkeypatch, sign):
    idle.units[WEB] = CRASHED
    assert idle.faults_within(POLL_MS) == []
    if sign == "link":
        link(WEB, exists=False)
    elif sign == "process":
        monkeypatch.setattr(hints.UnitHints, "is_running", lambda self, pid: False)
    else:
        os.utime(tmp_path / "units" if sign == "any unit" else tmp_path, (1, 1))
    assert idle.faults_within(POLL_MS) == [Reason.RESOURCE_FAILED]


@pytest.mark.parametrize("why", ["no link of its own", "monitor", "timer", "job", "stopped", "unloadable"])
def test_p5_each_poll_asks_where_a_change_could_leave_no_sign(idle, link, why):
    if why == "no link of its own":
        link("raftctl.service", exists=False)
    elif why == "monitor":
        idle.config.monitors = ("monitor",)
    elif why == "stopped":
        link(WEB, exists=False)
    idle.units[WEB] = {
        "timer": {**idle.units[WEB], "ConsistsOf": "web.timer"},
        "job": {**idle.units[WEB], "Job": 7},
        "stopped": STOPPED,
        "unloadable": {**idle.units[WEB], "LoadState": "not-found"},
    }.get(why, idle.units[WEB])
    idle.driver.reload()
    idle.run(0)
    per_poll = len(idle.verbs)
    idle.run(3 * POLL_MS)
    assert len(idle.verbs) == 4 * per_poll


@pytest.mark.parametrize("stop_ms, most", [(40, 1), (3000, 11)])
def test_a_stop_is_verified_as_soon_as_the_link_has_gone(idle, link, stop_ms, most):
    idle.units[WEB] = {"ActiveState": "deactivating"}
    idle.invoke(Op.STOP)
    idle.run(stop_ms)
    idle.units[WEB] = STOPPED
    link(WEB, exists=False)
    idle.events.clear()
    idle.run(4 + stop_ms // 100)
    assert Completed(Resource(Kind.UNIT, WEB), Op.STOP) in idle.events
    assert idle.verbs[0] == "stop" and len(idle.verbs) <= 1 + most


def test_p6_a_missing_link_verifies_no_stop(idle, link):
    link(WEB, exists=False)
    idle.invoke(Op.STOP)
    idle.run(POLL_MS)
    assert not any(isinstance(event, Completed) for event in idle.events)


@pytest.mark.parametrize("lease_ns, verbs", [(HOUR, ["show", "show"]), (0, ["show", "stop", "show"])])
def test_under_the_lease_a_crash_and_its_stop_take_one_query_each(machine, lease_ns, verbs):
    machine.invoke(Op.ADOPT)
    machine.verbs.clear()
    machine.exit(CRASHED)
    assert machine.faults_within(100) == [Reason.RESOURCE_FAILED]
    machine.lease.left_ns = lease_ns
    machine.driver.stop(Call(Op.STOP, Resource(Kind.UNIT, WEB)))
    machine.run(10)
    assert machine.verbs == verbs and machine.events[-1] == Completed(Resource(Kind.UNIT, WEB), Op.STOP)


@pytest.mark.parametrize(
    "properties, age_ms, verbs",
    [
        (STOPPED, 999, ["start"]),
        (STOPPED, 1000, ["show", "start"]),
        (CRASHED, 0, ["reset-failed", "start"]),
        ({**STOPPED, "InactiveExitTimestampMonotonic": 1}, 0, ["reset-failed", "start"]),
        ({**STOPPED, "ConditionTimestampMonotonic": 1}, 0, ["reset-failed", "start"]),
    ],
)
def test_a_start_runs_first_only_what_it_needs(machine, properties, age_ms, verbs):
    machine.units[WEB] = properties
    machine.driver.prepare()
    machine.run(age_ms)
    machine.verbs.clear()
    machine.invoke(Op.START)
    assert machine.verbs[: len(verbs)] == verbs
    machine.verbs.clear()
    machine.invoke(Op.START)
    assert machine.verbs[0] == "show"
