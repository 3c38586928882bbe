"""The VIP driver under the real controller: when the addresses are set and removed (P6)."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import socket
import time
from types import SimpleNamespace

import pytest
from support.fakes.hook_processes import node
from support.live.cluster import NEVER_S
from support.live.resource_manager import PAUSE, RESUME, LiveResources

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover import controller
from raftctl.failover.causes import Reason
from raftctl.failover.model import ChangeState, Journal, Kind, Notice, Resource, Script, State
from raftctl.failover.vip_timing import TAKEOVER_DELAY_NS, VipGoal
from raftctl.ipc import VipOutcome
from raftctl.resources.vip import driver as vip_driver
from raftctl.resources.vip.process import VipProcess
from raftctl.util.fork import fork
from raftctl.util.quantities import SECOND

HELD = ipc.VipState(0, VipOutcome.HELD)
NOT_HELD = HELD._replace(outcome=VipOutcome.NOT_HELD, problem="not permitted")
NO_INTERFACE = HELD._replace(outcome=VipOutcome.NO_INTERFACE, problem="no device")
OLD = "10.0.0.50"
NEW = "10.0.0.51"


class World(LiveResources):
    """Uses a real VIP process that adds no addresses.

    The process answers a job to hold an address with `messages`, and a removal with `removal`. If that is
    None, it hangs instead.
    """

    def __init__(self, directory, addresses, events):
        super().__init__(
            directory, events=events, virtual_addresses=tuple(VirtualAddress(each, 32) for each in addresses)
        )
        self._trace = directory / "trace"
        self._trace.touch()
        self.messages = [HELD]
        self.hold_delay_s = 0
        self.removal = VipOutcome.REMOVED
        self.pids = []
        driver = self.manager.drivers[Kind.VIP]
        driver.process_type = type("Process", (VipProcess,), {"start": self._start})

    def _start(self, left_ns):
        def child_main(sock):
            reader = ipc.MessageReader(ipc.TO_VIP)
            seen = set()
            while data := sock.recv(65536):
                for job in (job for message in reader.receive(data) for job in message.jobs):
                    if (job.number, job.goal) not in seen:
                        seen.add((job.number, job.goal))
                        what, states = self._perform(job, left_ns())
                        self._record(f"{what} {job.number} {job.vip}")
                        sock.sendall(
                            b"".join(ipc.encode(each._replace(number=job.number)) for each in states)
                        )
            return 0

        pid, self._socket = fork(child_main)
        self.pids.append(pid)
        return pid, self._socket

    def _perform(self, job, left_ns):
        if job.goal is VipGoal.KEEP:
            return "kept", [HELD._replace(outcome=VipOutcome.KEPT)]
        if job.goal is VipGoal.HOLD and job.vip.device == "missing":
            return "set", [NO_INTERFACE]
        if job.goal is VipGoal.HOLD and left_ns:
            time.sleep(self.hold_delay_s)
            return "set-at-once" if job.is_probed else "set", self.messages
        return "removed", [HELD._replace(outcome=self.removal)] if self.removal else []

    def drop_addresses(self):
        """Make the latest process remove the first address, although the driver has not asked it to."""
        number = int(self._trace.read_text().split()[1])
        job = ipc.VipJob(number, VirtualAddress(OLD, 32), VipGoal.REMOVE)
        ipc.send_message(self._socket, ipc.VipJobs((job,)))

    def _record(self, what):
        with open(self._trace, "a", encoding="ascii") as file:
            file.write(f"{what}\n")

    @property
    def trace(self):
        return [line.split()[0] for line in self._trace.read_text().splitlines()]

    @property
    def addresses(self):
        return list(dict.fromkeys(line.split()[-1] for line in self._trace.read_text().splitlines()))

    @property
    def vip_status(self):
        return next(iter(self.status(ipc.VipReport).addresses), ipc.VipStatus(OLD))

    def run_as_leader(self):
        self.lead()
        self.until_state(State.RUNNING)


@pytest.fixture
def make(tmp_path):
    worlds = []

    def build(addresses=(OLD,), journal=None, **hooks):
        events = tuple(
            (name, Script(("/bin/sh", "-c", text), NEVER_S * SECOND)) for name, text in hooks.items()
        )
        world = World(tmp_path, addresses, events)
        worlds.append(world)
        world.boot(journal)
        if journal is None:
            world.until_state(State.STOPPED)
            (tmp_path / "trace").write_text("")
            del world.pids[:]
        return world

    yield build
    for world in reversed(worlds):
        world.close()
        for pid in world.pids:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def left_by_previous_run(**fields):
    return Journal("n1", 12, 5, 5.0, (Resource(Kind.VIP, OLD, 2 * SECOND, prefix=32),), **fields)


def paused_journal(world_with_vip):
    """Return the journal of a host that was paused with its VIP."""
    world_with_vip.run_as_leader()
    world_with_vip.pause()
    world_with_vip.until_applied(PAUSE)
    return world_with_vip.journal._replace(started_at=5.0)


def test_p6_the_vip_needs_an_open_record_and_is_removed_before_the_record_is_closed(make):
    world = make()
    report = world.report
    assert (report.has_resources, report.stop_limit_ns, report.vip_expiry_ns) == (True, 0, TAKEOVER_DELAY_NS)
    world.lead(record=0)
    assert world.report.state is State.STOPPED and world.pids == []
    world.lead(allows_processes=False)
    world.until_state(State.RUNNING)
    world.demote()
    assert not world.has_sent(Notice.STOPPED)
    world.until_state(State.STOPPED)
    assert world.trace == ["set", "removed"] and world.has_sent(Notice.STOPPED)


def test_status_and_history_show_conflicts_and_problems(make):
    world = make()
    world.messages = [NOT_HELD, HELD._replace(also_at="02:99")]
    world.run_as_leader()
    status = world.vip_status
    assert status.since and (status.problem, status.also_at) == ("", "02:99")
    world.demote()
    world.until_state(State.STOPPED)
    assert world.vip_status == ipc.VipStatus(OLD)
    assert [event for event, _ in world.history] == ["vip-problem", "vip-problem", "vip-added", "vip-removed"]


def test_p6_the_vip_starts_first_and_stops_last(make, tmp_path):
    # The earlier step is slow each time, so that a later one that does not wait would overtake it.
    trace = shlex.quote(str(tmp_path / "trace"))
    world = make(leader=f"echo leader >>{trace}", follower=f"sleep 0.2; echo follower >>{trace}")
    world.hold_delay_s = 0.2
    world.run_as_leader()
    world.demote()
    world.until_state(State.STOPPED)
    assert world.trace == ["set", "leader", "follower", "removed"]


def test_p6_a_vip_that_cannot_be_set_is_a_failure_and_no_hook_runs(make, tmp_path, monkeypatch):
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", SECOND // 10)
    world = make(leader=f"echo leader >>{tmp_path}/trace")
    world.messages = [NOT_HELD]
    world.lead()
    world.until_state(State.STOPPED)
    assert [failure.cause.reason for failure in world.report.failures] == [Reason.RESOURCE_FAILED]
    assert world.trace == ["set", "removed"]
    assert world.vip_status.problem == "", "nothing would ever clear the warning on a standby"


def test_a_vip_without_an_interface_fails_only_when_its_process_falls_silent(make, monkeypatch):
    world = make()
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", SECOND)
    world.messages = [NO_INTERFACE]
    world.run_as_leader()
    assert (world.vip_status.since, world.vip_status.problem, world.report.failures) == (0, "no device", ())
    world.until(lambda: world.report.failures)


@pytest.mark.slow
def test_an_added_vip_without_an_interface_fails_alone(make, tmp_path):
    world = make()
    world.run_as_leader()
    vips = (VirtualAddress(OLD, 32), VirtualAddress(NEW, 32, "missing"))
    world.context.config = node((), data_dir=str(tmp_path))._replace(virtual_addresses=vips)
    world.manager.reload()
    world.until(lambda: "removed" in world.trace)
    world.until(lambda: world.report.vips == (OLD,))
    assert world.trace == ["set", "set", "removed"] and world.report.state is State.RUNNING
    assert [change.state for change in world.report.changes] == [ChangeState.FAILED]


def test_p6_no_hook_runs_under_a_record_that_covers_only_the_vip(make, tmp_path):
    world = make(leader=f"echo leader >>{tmp_path}/trace")
    world.lead(allows_processes=False)
    world.until(lambda: world.vip_status.since and world.journal)
    assert (world.report.state, world.report.waiting_for) == (State.STARTING, ())
    world.run_as_leader()
    assert world.trace == ["set", "leader"]


def test_p6_a_crashed_process_is_replaced_until_one_confirms_the_removal(make, monkeypatch):
    world = make()
    monkeypatch.setattr(vip_driver, "_JOB_TIMEOUT_NS", SECOND // 2)
    world.run_as_leader()
    os.kill(world.pids[0], signal.SIGSTOP)
    world.until(lambda: len(world.pids) == 2, "a stopped process is killed and replaced")
    world.removal = None
    os.kill(world.pids[1], signal.SIGKILL)
    world.until(lambda: len(world.pids) == 3, "a killed process is replaced")
    assert world.report.state is State.RUNNING
    world.removal = VipOutcome.REMOVED
    world.demote()
    world.until(lambda: len(world.pids) == 4, "a process that does not remove the VIP is replaced")
    assert not world.has_sent(Notice.STOPPED)
    world.until(lambda: world.has_sent(Notice.STOPPED))


def test_p6_a_leader_does_not_go_on_without_a_vip_that_its_process_has_dropped(make, tmp_path):
    """The process may see a lapse of the lease that is over before the controller looks."""
    trace = shlex.quote(str(tmp_path / "trace"))
    world = make(leader=f"echo leader >>{trace}", follower=f"echo follower >>{trace}")
    world.run_as_leader()
    world.drop_addresses()
    world.until(lambda: world.has_sent(Notice.STOPPED), "the leader has stopped its resources")
    assert world.trace[:4] == ["set", "leader", "removed", "follower"]
    assert not world.report.failures


def test_a_vip_whose_replacement_process_never_sets_it_has_failed(make, monkeypatch):
    world = make()
    world.run_as_leader()
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", SECOND // 5)
    world.messages = []
    os.kill(world.pids[0], signal.SIGKILL)
    world.until_state(State.STOPPED)
    assert [failure.cause.reason for failure in world.report.failures] == [Reason.RESOURCE_FAILED]


def miss_address(world, checks):
    for _ in range(checks):
        world.manager.drivers[Kind.VIP].on_presence({OLD})


def test_a_process_that_restores_its_address_between_checks_is_not_killed(make):
    world = make()
    world.run_as_leader()
    for _ in range(3):
        miss_address(world, 1)
        world.manager.drivers[Kind.VIP].on_presence(())
    world.demote()
    world.until_state(State.STOPPED)
    assert len(world.pids) == 1


def test_a_vip_that_stays_away_after_one_replacement_has_failed(make, monkeypatch):
    world = make()
    world.run_as_leader()
    world.messages = [HELD._replace(also_at="02:99")]
    miss_address(world, 2)
    world.until(lambda: world.vip_status.also_at, "the replacement holds the VIP")
    assert not world.report.failures
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", SECOND // 10)
    miss_address(world, 3)
    world.until_state(State.STOPPED)
    assert [failure.cause.reason for failure in world.report.failures] == [Reason.RESOURCE_FAILED]
    assert len(world.pids) == 2


def test_p6_a_hung_process_is_neither_replaced_nor_reported_stopped_until_it_exits(make, monkeypatch):
    world = make()
    world.removal = None
    world.run_as_leader()
    kills = []
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", SECOND // 10)
    with monkeypatch.context() as patch:
        patch.setattr(VipProcess, "kill", lambda process: kills.append(process.pid))
        miss_address(world, 2)
        world.until(lambda: len(kills) == 2, "the removal has timed out too")
    assert world.report.failures and not world.has_sent(Notice.STOPPED) and len(world.pids) == 1
    world.removal = VipOutcome.REMOVED
    os.kill(world.pids[0], signal.SIGKILL)
    world.until(lambda: world.has_sent(Notice.STOPPED))


def test_a_process_that_has_exited_under_a_debugger_is_replaced_and_reaped_later(make, monkeypatch):
    world = make()
    world.run_as_leader()
    with monkeypatch.context() as patch:
        patch.setattr(VipProcess, "reap", lambda process: None)  # only the debugger sees the exit
        miss_address(world, 2)
        world.until(lambda: world.trace == ["set", "set"])
    world.manager.reap()
    assert not os.path.exists(f"/proc/{world.pids[0]}")


def test_a_process_that_hangs_as_a_pause_begins_is_replaced(make, monkeypatch):
    world = make()
    world.run_as_leader()
    with monkeypatch.context() as patch:
        patch.setattr(VipProcess, "send", lambda process, jobs: None)
        world.pause()
        world.until(lambda: not os.path.exists(f"/proc/{world.pids[0]}"), "the process is killed")
    world.until_applied(PAUSE)
    assert world.trace == ["set", "kept"] and not world.report.interrupted


def test_an_address_that_disappears_during_a_pause_is_no_failure(make, monkeypatch):
    world = make()
    world.run_as_leader()
    world.pause()
    monkeypatch.setattr(vip_driver, "_FAILS_AFTER_NS", 0)
    miss_address(world, 3)
    world.until_applied(PAUSE)
    assert world.trace == ["set", "kept"] and len(world.pids) == 1 and not world.report.interrupted


@pytest.mark.parametrize("journal, removed", [(Journal(), [NEW]), (left_by_previous_run(), [OLD, NEW])])
def test_p6_recovery_removes_the_journaled_and_the_configured_addresses(make, journal, removed):
    world = make((NEW,), journal)
    assert not world.report.idle
    world.until_state(State.STOPPED)
    assert sorted(world.addresses) == removed and world.trace == ["removed"] * len(removed)


@pytest.mark.slow
@pytest.mark.parametrize("leads, then", [(True, "set"), (False, "removed")])
def test_p6_pause_keeps_the_vip_without_a_process_and_resume_needs_the_lease(make, leads, then):
    world = make()
    world.messages = [HELD._replace(also_at="02:99")]
    world.run_as_leader()
    world.pause()
    world.until_applied(PAUSE)
    assert world.trace == ["set", "kept"]
    assert world.vip_status.since and world.vip_status.also_at is None
    world.lose()
    if leads:
        world.lead(term=8)
    world.resume()
    world.until_applied(RESUME)
    assert world.trace[2:] == [then] and world.has_sent(Notice.STOPPED) is not leads


def test_p6_a_process_that_dies_as_a_pause_begins_is_replaced_by_one_that_keeps_the_vip(make):
    world = make()
    world.run_as_leader()
    os.kill(world.pids[0], signal.SIGKILL)
    world.pause()
    world.lose()
    world.until_applied(PAUSE)
    assert world.trace == ["set", "kept"] and not world.report.interrupted


def test_p6_a_resume_waits_for_a_new_job_if_the_old_one_was_told_to_keep_the_vip(make):
    world = make()
    world.run_as_leader()
    os.kill(world.pids[0], signal.SIGKILL)
    world.until(lambda: len(world.pids) == 2)
    world.pause()
    world.resume()
    world.until(lambda: not world.report.waiting_for)
    assert world.trace == ["set", "set", "kept", "set"]


@pytest.mark.slow
def test_p6_a_pause_does_not_bring_back_a_vip_that_failed_to_stop(make, monkeypatch):
    monkeypatch.setattr(controller, "KILL_WAIT_NS", 0)
    world = make()
    world.removal = VipOutcome.FAILED
    world.run_as_leader()
    world.lose()
    world.until_state(State.STOP_FAILED)
    world.pause()
    world.until_applied(PAUSE)
    count = len(world.trace)
    world.until(lambda: len(world.trace) > count + 1)
    assert set(world.trace[1:]) == {"removed"}


def test_p6_a_process_that_does_not_read_its_jobs_is_killed_without_blocking():
    ours, theirs = socket.socketpair()
    kills = []
    with ours, theirs:
        for _ in range(10_000):
            VipProcess.send(SimpleNamespace(_socket=ours, kill=lambda: kills.append(1)), ipc.VipJobs(()))
    assert kills


def test_one_process_serves_all_addresses_and_ends_with_the_last(make):
    world = make((OLD, NEW))
    world.run_as_leader()
    world.demote()
    world.until_state(State.STOPPED)
    assert world.trace == ["set", "set", "removed", "removed"] and len(world.pids) == 1
    world.until(lambda: not os.path.exists(f"/proc/{world.pids[0]}"))


def test_p6_a_new_term_gets_a_process_that_reads_its_lease(make):
    world = make()
    world.run_as_leader()
    world.pause()
    world.lead(term=8)
    world.resume()
    world.until_applied(RESUME)
    assert len(world.pids) == 2 and "removed" not in world.trace


@pytest.mark.parametrize("valid_ns, first", [(60 * SECOND, "set-at-once"), (0, "set")])
def test_p6_only_recent_probes_for_the_same_address_count(make, monkeypatch, valid_ns, first):
    monkeypatch.setattr(vip_driver, "TAKEOVER_PROBES_VALID_NS", valid_ns)
    world = make((OLD, NEW))
    world.manager.drivers[Kind.VIP].on_unanswered([VirtualAddress(OLD, 32)])
    world.run_as_leader()
    assert dict(zip(world.addresses, world.trace)) == {OLD: first, NEW: "set"}


@pytest.mark.parametrize("term, expected", [(5, "set-at-once"), (4, "set")])
def test_p6_only_a_handover_in_this_term_replaces_the_probes(make, monkeypatch, term, expected):
    monkeypatch.setattr(vip_driver, "TAKEOVER_PROBES_VALID_NS", 60 * SECOND)
    world = make()
    world.manager.drivers[Kind.VIP].on_handover(term)
    world.run_as_leader()
    assert world.trace == [expected]


def test_p6_the_next_supervisor_adopts_the_vip_after_the_pause(make):
    world = make(journal=paused_journal(make()))
    world.lead(term=8)
    assert world.pids == [] and world.report.pause_index == PAUSE
    assert world.vip_status.since == 5.0
    world.resume()
    world.until_applied(RESUME)
    assert world.trace == ["set", "kept", "set"]
    assert world.vip_status.since == 5.0 and world.notices == []


@pytest.mark.parametrize("configured", [(), (NEW,)])
def test_p6_an_address_that_left_the_configuration_during_a_pause_is_removed(make, configured):
    world = make(configured, left_by_previous_run(pause=PAUSE, intact=True))
    world.lead(term=8)
    world.resume()
    world.until(lambda: world.report.vips == configured and not world.report.changes)
    assert world.trace[:2] == ["set", "removed"] and not world.report.failures
    assert world.addresses == [OLD] + [NEW] * len(configured)


def test_a_shutdown_completes_when_the_vip_is_removed(make):
    world = make()
    world.run_as_leader()
    world.shut_down()
    assert world.shutdowns == []
    world.until(lambda: world.shutdowns)
    world.lead(term=8, record=20)
    assert world.report.state is State.STOPPED
    assert world.trace == ["set", "removed"] and len(world.pids) == 1
