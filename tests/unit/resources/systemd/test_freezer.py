"""The freezer and the unit driver's use of it, on a directory that stands for the cgroup file system."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
from types import SimpleNamespace

import pytest
from support.fakes.systemctl import FakeSystemctl

from raftctl.failover.model import Call, Completed, Kind, MustKill, Op, Resource
from raftctl.failover.units.freezing import find_obstacle
from raftctl.failover.units.stop import KillReason
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd import freezer
from raftctl.resources.systemd.driver import UnitDriver
from raftctl.resources.systemd.kills import KillRecorder
from raftctl.resources.systemd.systemctl import parse_statuses
from raftctl.util import cgroups
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import HOUR, SECOND

WEB = Resource(Kind.UNIT, "web.service")
CGROUP = "/system.slice/web.service"


@pytest.fixture
def cgroup(tmp_path, monkeypatch):
    """The directory of a unit with one process, which `process` is."""
    path = tmp_path / CGROUP.lstrip("/")
    (path / "raftctl-frozen").mkdir(parents=True)
    for name in ("../cgroup.freeze", "raftctl-frozen/cgroup.freeze", "raftctl-frozen/cgroup.procs"):
        (path / name).touch()
    monkeypatch.setattr(freezer, "ROOT", str(tmp_path))
    with subprocess.Popen(["sleep", "600"]) as process:
        (path / "cgroup.procs").write_text(f"{process.pid}\n")
        yield SimpleNamespace(path=path, process=process)
        process.kill()


class Driver:
    """A driver for WEB, which only SIGKILL stops."""

    def __init__(self, fake):
        self.fake = fake
        fake.write(WEB.name, "active")
        fake.write(f"hangs-{WEB.name}")
        fake.write(f"more-{WEB.name}", f"ControlGroup={CGROUP}\nTasksCurrent=0\nTimeoutStopUSec=infinity")
        self.loop = Loop()
        self.events = []
        self.kills = []
        self.lease = SimpleNamespace(left_ns=0)
        node = SimpleNamespace(services=(), service_name="freezer-test", data_dir=str(fake.directory))
        context = NodeContext(self.loop, logging.getLogger("units"), node)
        self.driver = UnitDriver(context, self.lease, self.events.append)
        self.loop.on_signal = lambda number: self.driver.reap()
        self.loop.catch([signal.SIGCHLD])

    def invoke(self, *ops):
        for op in ops:
            getattr(self.driver, op.value)(Call(op, WEB))

    def result(self):
        def found():
            return [each for each in self.events if isinstance(each, (Completed, MustKill))]

        timer = self.loop.after(30 * SECOND, lambda: None)
        self.loop.run(lambda: bool(found()) or not timer.is_set)
        (event,) = found()
        self.events.clear()
        return event


@pytest.fixture
def host(tmp_path, monkeypatch, cgroup):
    fake = FakeSystemctl(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    host = Driver(fake)
    monkeypatch.setattr(KillRecorder, "record", lambda self, *kill: host.kills.append(kill))
    yield host
    host.driver.close()
    host.loop.close()


def test_processes_are_frozen_below_the_unit_until_they_are_thawed(cgroup):
    freezer.freeze(CGROUP)
    assert freezer.find_frozen(CGROUP) == [cgroup.process.pid]
    freezer.thaw(CGROUP)
    assert freezer.find_frozen(CGROUP) == []


def test_a_unit_that_has_just_stopped_needs_no_freezing(cgroup):
    freezer.freeze("/system.slice/gone.service")
    assert freezer.find_frozen("/system.slice/gone.service") == []


def test_p6_a_missing_freezer_is_not_taken_for_a_stopped_unit(cgroup):
    with pytest.raises(OSError, match="no cgroup v2 freezer"):
        freezer.freeze("/elsewhere/web.service")


def test_p6_a_unit_with_control_groups_of_its_own_is_not_frozen(cgroup):
    (cgroup.path / "payload").mkdir()
    with pytest.raises(OSError, match="of its own"):
        freezer.freeze(CGROUP)


def test_the_work_of_a_unit_is_read_from_the_kernel(cgroup):
    (cgroup.path / "cpu.stat").write_text("usage_usec 1500\nuser_usec 1000\n")
    (cgroup.path / "cgroup.threads").write_text(f"{os.getpid()}\n")
    assert (freezer.cpu_ns(CGROUP), freezer.awaits_disk(CGROUP)) == (1_500_000, False)


@pytest.mark.slow
@pytest.mark.parametrize("lease_ns", [0, HOUR])
def test_p6_the_driver_thaws_only_under_the_lease(host, lease_ns):
    host.invoke(Op.STOP, Op.FREEZE)
    assert host.result() == Completed(WEB, Op.FREEZE)
    host.lease.left_ns = lease_ns
    host.invoke(Op.THAW)
    assert bool(freezer.find_frozen(CGROUP)) is not bool(lease_ns)


@pytest.mark.slow
def test_p6_a_thawed_stop_still_covers_the_parts_that_systemd_has_forgotten(host):
    host.fake.write(f"triggers-{WEB.name}", "job.service")
    for name in ("job.service", "hangs-job.service", "stays-job.service"):
        host.fake.write(name, "active")
    host.invoke(Op.STOP)
    host.loop.run(lambda: host.fake.state("job.service") == "deactivating")
    host.fake.write(f"triggers-{WEB.name}")
    host.fake.write("more-job.service", "ControlGroup=/system.slice/job.service")
    host.invoke(Op.FREEZE)
    assert host.result() == Completed(WEB, Op.FREEZE)
    host.lease.left_ns = HOUR
    host.invoke(Op.THAW, Op.STOP, Op.KILL)
    assert host.result().op is Op.STOP
    assert host.fake.state("job.service") == "failed"


@pytest.mark.slow
def test_p6_a_freeze_that_systemd_does_not_confirm_becomes_a_kill(host):
    host.fake.write("unresponsive")
    host.invoke(Op.STOP, Op.FREEZE)
    assert host.result() == MustKill(WEB, KillReason.UNFREEZABLE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "event"),
    [
        (CGROUP, Completed(WEB, Op.FREEZE)),
        (f"{CGROUP}/raftctl-frozen", Completed(WEB, Op.FREEZE)),
        ("", Completed(WEB, Op.FREEZE)),  # it has just exited
        ("/user.slice/session-c1.scope", MustKill(WEB, KillReason.UNFREEZABLE)),
    ],
)
def test_p6_a_main_process_that_has_left_its_unit_is_killed(host, tmp_path, monkeypatch, place, event):
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path / "proc"))
    if place:
        (tmp_path / "proc/4242").mkdir(parents=True)
        (tmp_path / "proc/4242/cgroup").write_text(f"1:net_cls:/\n0::{place}\n")
    host.fake.write(f"more-{WEB.name}", f"ControlGroup={CGROUP}\nMainPID=4242")
    host.invoke(Op.STOP, Op.FREEZE)
    assert host.result() == event


@pytest.mark.slow
def test_a_stop_kills_what_an_earlier_run_has_left_frozen(host):
    freezer.freeze(CGROUP)
    host.invoke(Op.STOP)
    assert host.result().op is Op.STOP
    assert (host.fake.state(WEB.name), host.kills) == ("failed", [([WEB.name], KillReason.LEFT_FROZEN)])


@pytest.mark.slow
@pytest.mark.parametrize("ops", [(), (Op.THAW, Op.STOP)], ids=["frozen", "thawed"])
@pytest.mark.parametrize(
    ("result", "kills"), [("timeout", [([WEB.name], KillReason.OUT_OF_TIME)]), ("success", [])]
)
def test_a_timeout_that_the_freeze_has_used_up_is_reported_as_a_kill(host, ops, result, kills):
    host.invoke(Op.STOP, Op.FREEZE)
    host.result()
    host.lease.left_ns = HOUR
    host.invoke(*ops)
    host.fake.write(f"more-{WEB.name}", f"Result={result}")
    os.unlink(host.fake.directory / "units" / f"hangs-{WEB.name}")
    host.fake.write(WEB.name, "inactive")
    assert (host.result(), host.kills) == (Completed(WEB, Op.STOP), kills)


@pytest.mark.slow
@pytest.mark.parametrize(("code", "is_reported"), [(os.CLD_EXITED, False), (os.CLD_KILLED, True)])
def test_a_thawed_unit_that_exits_after_a_timeout_of_exec_stop_was_not_killed(host, code, is_reported):
    host.invoke(Op.STOP, Op.FREEZE)
    host.result()
    host.lease.left_ns = HOUR
    host.invoke(Op.THAW, Op.STOP)
    host.fake.write(f"more-{WEB.name}", f"Result=timeout\nExecMainCode={code}")
    os.unlink(host.fake.directory / "units" / f"hangs-{WEB.name}")
    host.fake.write(WEB.name, "inactive")
    assert (host.result(), bool(host.kills)) == (Completed(WEB, Op.STOP), is_reported)


@pytest.mark.slow
def test_a_frozen_unit_is_killed_before_a_cleanup_that_may_wait_for_it_times_out(host):
    app = Resource(Kind.UNIT, "app.service")
    cleanup = "ExecStopPost={ path=/bin/unlock ; ignore_errors=yes ; pid=0 ; code=(null) ; status=0/0 }"
    host.fake.write(f"more-{app.name}", cleanup)
    host.lease.left_ns = HOUR
    host.driver.start(Call(Op.START, app))
    assert host.result() == Completed(app, Op.START)
    host.fake.write(app.name, "deactivating")
    began_ns = host.loop.now()
    state = f"SubState=stop-post\nActiveExitTimestampMonotonic={began_ns // 1000}"
    host.fake.write(f"more-{app.name}", f"{cleanup}\n{state}\nTimeoutStopUSec=4s")
    host.invoke(Op.STOP, Op.FREEZE)
    assert host.result() == Completed(WEB, Op.FREEZE)
    assert host.result() == MustKill(WEB, KillReason.IN_THE_WAY)
    assert host.loop.now() - began_ns >= 2 * SECOND


@pytest.mark.slow
def test_frozen_processes_are_killed_even_if_systemd_does_not_respond(host, cgroup):
    host.invoke(Op.STOP, Op.FREEZE)
    host.result()
    host.fake.write("unresponsive")
    host.invoke(Op.KILL)
    host.result()
    assert cgroup.process.wait(30) == -signal.SIGKILL
    assert host.kills == [([WEB.name], KillReason.DEADLINE)]


@pytest.mark.slow
def test_an_emergency_start_thaws_what_a_dead_supervisor_has_left_frozen(host):
    freezer.freeze(CGROUP)
    host.lease.left_ns = HOUR
    host.invoke(Op.START)
    assert host.result() == Completed(WEB, Op.START)
    assert freezer.find_frozen(CGROUP) == []


@pytest.mark.parametrize(
    ("programs", "main_pid", "is_frozen"),
    [
        (["/bin/rm", "/usr/bin/touch", "rmdir"], 7, True),
        (["/bin/rm"], 0, False),
        (["/bin/rm", "/usr/bin/docker"], 7, False),
        (["/bin/sh"], 7, False),
        (["/opt/app/rm"], 7, False),
    ],
)
def test_p6_only_a_cleanup_that_tidies_up_allows_a_freeze(programs, main_pid, is_frozen):
    form = (
        "ExecStopPost={{ path={0} ; argv[]={0} rm x ; ignore_errors=yes ; pid=0 ; code=(null) ; status=0/0 }}"
    )
    lines = [*map(form.format, programs), f"MainPID={main_pid}", "LoadState=loaded", "ActiveState=active"]
    assert (find_obstacle(parse_statuses([WEB.name], lines)) == "") is is_frozen
