"""Finding the descendants of a command below real subreapers."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import pytest
from support.live.cluster import has_exited, wait_for
from support.paths import TOP

from raftctl.util import descendants, process_groups

# Takes the name in its argument, and runs a command that prints its own pid and that of a daemon.
SUBREAPER = """
import subprocess, sys
from raftctl.util import linux
linux.set_child_subreaper(enabled=True)
linux.set_process_name(sys.argv[1])
script = "echo $$ $(setsid sh -c 'echo $$; exec sleep 600 >&-' &); exec sleep 600"
subprocess.Popen(["sh", "-c", script], start_new_session=True)
sys.stdin.read()
"""
NAME = descendants.reaper_name(descendants.LEAD_REAPER, os.getpid())


@contextlib.contextmanager
def tree(name=NAME):
    """Yield the pid of a subreaper, the group of its command, and the pid of the command's daemon."""
    argv = [sys.executable, "-c", SUBREAPER, name]
    with subprocess.Popen(argv, cwd=TOP, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reaper:
        command, daemon = map(int, reaper.stdout.readline().split())
        try:
            yield reaper.pid, process_groups.of(command), daemon
        finally:
            for pid in (command, daemon):
                os.kill(pid, signal.SIGKILL)


def test_p6_daemon_is_found_and_killed_although_the_subreaper_reaps_nothing():
    with tree() as (_, command, daemon):
        found = descendants.of_lead_command(command)
        assert sorted(found.groups()) == sorted([command.number, daemon]) and not found.have_exited()
        found.kill()
        wait_for(found.have_exited, "all have exited")
        assert has_exited(daemon) and has_exited(command.number)


def test_other_children_of_an_unnamed_parent_do_not_belong_to_the_command():
    """That parent may be init."""
    with tree("systemd") as (_, command, _):
        found = descendants.of_lead_command(command)
        assert found.groups() == [] and found.have_exited()


def test_parent_counts_as_lead_only_if_the_subreaper_is_named_after_it():
    with tree() as (reaper, _, _):
        assert descendants.lead_of(reaper) == os.getpid()
    with tree(NAME + "0") as (reaper, _, _):
        assert descendants.lead_of(reaper) is None


def test_p8_parent_of_another_user_does_not_count_as_lead(monkeypatch):
    with tree() as (reaper, _, _):
        monkeypatch.setattr(process_groups, "owner", lambda pid: 1000 if pid == reaper else 0)
        assert descendants.lead_of(reaper) is None


def test_p8_only_processes_that_the_user_could_signal_are_killed(monkeypatch):
    with tree() as (_, command, _), monkeypatch.context() as patch:
        patch.setattr(os, "kill", lambda pid, number: pytest.fail(f"signaled {pid}"))
        found = descendants.of_lead_command(command)
        found.kill(os.getuid() + 1)
        assert not found.have_exited()


def test_p6_process_that_forks_and_exits_during_each_walk_has_not_exited(monkeypatch):
    unused_pids = iter(range(1 << 23, 1 << 24))
    monkeypatch.setattr(process_groups, "child_finder", lambda: lambda parent: [next(unused_pids)])
    found = descendants.Descendants([process_groups.of(os.getpid())], 0)
    assert found.groups() == [] and not found.have_exited()
