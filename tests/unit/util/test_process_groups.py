"""Inspecting and terminating real process groups through /proc."""

from __future__ import annotations

import errno
import os
import signal
import subprocess

import pytest
from support.fakes.hook_processes import MS, FakeLoop

from raftctl.util import process_groups
from raftctl.util.event_loop import Loop
from raftctl.util.process_groups import KILL_TIMEOUT_NS, Termination
from raftctl.util.process_id import Group


@pytest.fixture
def exited():
    """Run a shell command and leave it a zombie until the test ends."""
    processes = []

    def run(script):
        process = subprocess.Popen(["sh", "-c", script], start_new_session=True)
        processes.append(process)
        group = process_groups.of(process.pid)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        return group

    yield run
    for process in processes:
        process.wait(20)


@pytest.mark.parametrize(
    "script, status", [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", -9), ("kill -TERM $$", -15)]
)
def test_the_status_of_a_zombie_is_read(exited, script, status):
    assert process_groups.exit_status(exited(script)) == status


def test_running_reaped_or_reused_process_has_no_status(exited):
    assert process_groups.exit_status(process_groups.of(os.getpid())) is None
    group = exited("exit 3")
    assert process_groups.exit_status(group._replace(start_ticks=group.start_ticks + 1)) is None
    os.waitpid(group.number, 0)
    assert process_groups.exit_status(group) is None


def test_uninspectable_group_counts_as_alive(monkeypatch):
    def refuse(path):
        raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))

    monkeypatch.setattr(os, "listdir", refuse)
    assert process_groups.is_alive(os.getpgrp())


def test_zombie_that_is_reaped_during_the_scan_is_not_alive(exited, monkeypatch):
    group = exited("exit 0")
    listdir = os.listdir

    def reap_and_list(path):
        monkeypatch.undo()
        os.waitpid(group.number, 0)
        return listdir(path)

    monkeypatch.setattr(os, "listdir", reap_and_list)
    assert not process_groups.is_alive(group.number)


def test_hidden_exit_status_is_not_reported_as_0(exited, monkeypatch):
    """The kernel shows 0 in that case; see proc(5)."""

    def refuse(path):
        raise PermissionError(13, "Permission denied")

    group = exited("exit 3")
    monkeypatch.setattr(os, "readlink", refuse)
    assert process_groups.exit_status(group) is None


def test_signal_counts_as_sent_if_the_group_exits_before_sigcont(monkeypatch):
    process = subprocess.Popen(["sleep", "600"], start_new_session=True)
    killpg = os.killpg

    def kill_and_reap(number, signal_number):
        killpg(number, signal_number)
        process.wait(20)

    monkeypatch.setattr(os, "killpg", kill_and_reap)
    assert process_groups.send_signal(process_groups.of(process.pid))
    assert not process_groups.send_signal(process_groups.Group(process.pid, 1))


def test_p6_child_forked_during_a_scan_is_not_missed(monkeypatch):
    """A script may fork on SIGTERM. If its group looked empty, resources could start on two hosts."""
    script = "exec 3<&0; (read x <&3; sleep 600 <&- 3<&- >&- & exit) & exit"
    first = subprocess.Popen(
        ["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True
    )
    os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT)
    list_directory = os.listdir

    def list_then_fork(path):
        names = list_directory(path)
        monkeypatch.undo()
        first.stdin.write(b"go\n")
        first.stdout.read(1)  # EOF: everything but `sleep` has exited
        return names

    monkeypatch.setattr(os, "listdir", list_then_fork)
    with first:
        try:
            assert process_groups.is_alive(first.pid)
        finally:
            os.killpg(first.pid, signal.SIGKILL)


@pytest.fixture(params=["this kernel", "no CONFIG_PROC_CHILDREN", "a thread exits"])
def any_proc(request, monkeypatch):
    if request.param == "no CONFIG_PROC_CHILDREN":
        monkeypatch.setattr(process_groups, "_CHILDREN", "/proc/{pid}/task/{thread}/absent")
    elif request.param == "a thread exits":
        list_directory = os.listdir
        monkeypatch.setattr(os, "listdir", lambda path: ["0", *list_directory(path)])


def test_p6_termination_includes_descendant_groups(any_proc):
    """Like `su -c`, which forwards SIGTERM to its shell but not to the shell's child."""
    program = "trap '' TERM; echo $$; exec sleep 600"
    first = subprocess.Popen(
        ["sh", "-c", 'setsid sh -c "$0" & wait', program],
        stdout=subprocess.PIPE,
        bufsize=0,
        start_new_session=True,
    )
    child = int(first.stdout.readline())
    outcomes = []
    loop = Loop()
    assert process_groups.describe(child).session == child != first.pid
    Termination(loop, process_groups.of(first.pid), 100 * MS, lambda: outcomes.append(True), outcomes.append)
    loop.run(lambda: outcomes)
    loop.close()
    survived = process_groups.is_alive(child)
    process_groups.send_signal(Group(child, 0), signal.SIGKILL)
    first.communicate()
    assert outcomes == [True] and not survived


@pytest.mark.parametrize("with_session", [False, True])
def test_p6_termination_of_a_session_includes_a_group_that_sigterm_has_started(with_session):
    script = "trap 'set -m; sleep 600 >&- & echo $!; exit' TERM; echo; while :; do sleep 0.01; done"
    outcomes = []
    loop = Loop()
    with subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as shell:
        shell.stdout.readline()
        group = process_groups.of(shell.pid)
        Termination(
            loop, group, MS, lambda: outcomes.append(True), outcomes.append, with_session=with_session
        )
        child = int(shell.stdout.readline())
        loop.run(lambda: outcomes)
    loop.close()
    survived = child in process_groups.members(shell.pid)
    process_groups.send_signal(Group(child, 0), signal.SIGKILL)
    assert outcomes == [True] and survived != with_session


def test_p6_many_groups_need_only_one_scan_of_proc(monkeypatch):
    """PostgreSQL has a group per session. Scanning once for each would delay SIGKILL by seconds."""
    script = "for each in 1 2 3 4 5 6 7 8; do setsid sh -c 'echo $$; exec sleep 600' & done; wait"
    first = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True)
    groups = [first.pid, *(int(first.stdout.readline()) for _ in range(8))]
    scans = []
    list_directory = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: (scans.append(path), list_directory(path))[1])
    assert process_groups.live_groups(groups) == groups and scans == ["/proc"]
    process_groups.send_signal(Group(first.pid, 0), signal.SIGKILL)
    first.communicate()


# --- termination, on a fake clock

TERM = signal.SIGTERM
KILL = signal.SIGKILL


class World:
    def __init__(self, monkeypatch):
        self.loop = FakeLoop()
        self.sent = []
        self.events = []
        self.is_alive = True
        self.can_signal = True
        monkeypatch.setattr(process_groups, "live_groups", lambda groups: groups if self.is_alive else [])
        monkeypatch.setattr(process_groups, "_with_descendants", lambda group, with_session: [group])
        monkeypatch.setattr(process_groups, "signal_groups", self._send)

    def _send(self, groups, number, user):
        self.sent.append((self.loop.now_ns // MS, number))
        return self.can_signal

    def terminate(self, grace_ms):
        return Termination(
            self.loop, Group(7, 1), grace_ms * MS, lambda: self.events.append("exited"), self.events.append
        )


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


def test_p5_sigterm_is_immediate_and_sigkill_follows_the_grace_period(world):
    world.terminate(2000)
    world.loop.run(1999)
    assert world.sent == [(0, TERM)]
    world.loop.run(1)
    assert world.sent == [(0, TERM), (2000, KILL)] and world.events == []
    world.is_alive = False
    world.loop.run(10_000)
    assert world.events == ["exited"] and len(world.sent) == 2


def test_zero_grace_period_skips_sigterm(world):
    world.terminate(0)
    world.loop.run(1)
    assert world.sent == [(0, KILL)]


def test_earliest_kill_deadline_wins(world):
    termination = world.terminate(2000)
    world.loop.run(100)
    termination.kill_within(300 * MS)
    termination.kill_within(5000 * MS)
    world.loop.run(300)
    assert world.sent == [(0, TERM), (400, KILL)]


def test_poll_detects_the_exit_immediately(world):
    termination = world.terminate(2000)
    world.loop.run(1000)
    world.is_alive = False
    termination.poll()
    assert world.events == ["exited"]
    world.loop.run(10_000)
    assert world.sent == [(0, TERM)]


@pytest.mark.parametrize("can_signal, why", [(True, "survived SIGKILL"), (False, "can't be killed by")])
def test_stuck_group_is_reported_once_and_may_still_exit(world, can_signal, why):
    world.can_signal = can_signal
    world.terminate(0)
    world.loop.run(10 * KILL_TIMEOUT_NS // MS)
    (events,) = world.events
    assert why in events
    world.is_alive = False
    world.loop.run(1000)
    assert world.events == [events, "exited"]


def test_canceled_termination_does_nothing_more(world):
    world.terminate(2000).cancel()
    world.is_alive = False
    world.loop.run(10_000)
    assert world.sent == [(0, TERM)] and world.events == []
