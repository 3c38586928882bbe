"""No descendant outlives a `lead` command by starting its own session (P6)."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess

import pytest
from support.after_stop import after_stop
from support.live.cluster import (
    PROGRAM,
    SHORT_ELECTIONS,
    WAIT_TIMEOUT_S,
    Cluster,
    freeze,
    has_exited,
    wait_for,
)
from support.live.escaping_programs import Daemon

from raftctl.util import process_groups
from raftctl.util.exit_status import INTERRUPTED_BY_CLUSTER, OWN_FAILURE


class World:
    """A single node, and a `lead` command that starts a daemon."""

    def __init__(self, host, directory):
        self.host = host
        self.daemon = Daemon(directory)
        self.lead = None
        self.command = self.helper = 0

    def start(self, manner, then=None, before=":"):
        """Start it. Unless the command goes on to run `then`, also wait until `status` shows it."""
        script = self.daemon.script(manner, then or "exec sleep 600")
        argv = [*PROGRAM, "-c", self.host.config, "lead", "--", "sh", "-c", script]
        self.lead = subprocess.Popen(["sh", "-c", f"{before}\nexec {shlex.join(argv)}"])
        self.command, self.helper = self.daemon.wait_until_started()
        if not then:
            wait_for(lambda: self.states() == ["running"], "status shows the command")

    @contextlib.contextmanager
    def frozen(self):
        """Stop `lead` and its helper, so that only the daemon can act."""
        for pid in (self.lead.pid, self.helper):
            freeze(pid)
        try:
            yield
        finally:
            for pid in (self.helper, self.lead.pid):
                os.kill(pid, signal.SIGCONT)

    def states(self):
        return [row["state"] for row in self.host.request("status").get("leadCommands", [{"state": "?"}])]

    def wait_until_stop_is_verified(self):
        wait_for(lambda: self.states() in ([], ["waiting"]), "the supervisor has finished the command")


@pytest.fixture
def world(tmp_path):
    with Cluster(tmp_path, 1, takeoverDelay="3 s", **SHORT_ELECTIONS) as cluster:
        made = World(cluster.start().leader(), tmp_path)
        yield made
        made.daemon.close()
        made.lead.kill()
        made.lead.wait(WAIT_TIMEOUT_S)


@pytest.mark.parametrize("manner", ["obey", "ignore", "hop"])
def test_p6_daemon_is_gone_when_the_command_has_exited(world, manner):
    world.start(manner, "exit 5")
    assert world.lead.wait(WAIT_TIMEOUT_S) == 5
    assert not world.daemon.is_running()
    assert world.daemon.has_cleaned_up() == (manner == "obey")


def test_p6_supervisor_ends_the_daemon_of_an_exited_command_without_lead(world):
    world.start("obey")
    with world.frozen():
        os.kill(world.command, signal.SIGKILL)
        world.wait_until_stop_is_verified()
        assert not world.daemon.is_running() and world.daemon.has_cleaned_up()


def test_p6_graceful_stop_waits_for_the_daemon_without_lead(world):
    world.start("obey")
    with world.frozen():
        assert world.host.stop() == 0
        assert not world.daemon.is_running() and world.daemon.has_cleaned_up()
    assert world.lead.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER


@pytest.mark.parametrize("manner", ["ignore", "hop"])
def test_p6_lost_lease_kills_the_daemon(world, manner):
    """A killed node would be back with a new lease before the deadline."""
    world.start(manner)
    node = world.host.node_pid
    freeze(node)
    try:
        assert world.lead.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER
    finally:
        with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
            os.kill(node, signal.SIGCONT)
    assert not world.daemon.is_running()


def test_p6_daemon_of_a_killed_lead_gets_one_sigterm_and_is_waited_for(world):
    world.start("ignore")
    world.lead.kill()
    world.wait_until_stop_is_verified()
    assert not world.daemon.is_running() and world.daemon.signals() == ["TERM"]
    wait_for(lambda: has_exited(world.helper), "the helper has exited")


def test_p6_supervisor_ends_the_daemon_if_the_helper_is_killed(world):
    world.start("ignore")
    freeze(world.lead.pid)
    os.kill(world.helper, signal.SIGKILL)
    world.wait_until_stop_is_verified()
    assert not world.daemon.is_running()
    world.lead.send_signal(signal.SIGCONT)
    assert world.lead.wait(WAIT_TIMEOUT_S) == OWN_FAILURE


def test_p6_lead_ends_the_daemon_if_the_helper_and_the_supervisor_are_killed(world):
    world.start("obey")
    with world.frozen():
        world.host.kill()
        os.kill(world.helper, signal.SIGKILL)
    assert world.lead.wait(WAIT_TIMEOUT_S) == OWN_FAILURE
    assert not world.daemon.is_running() and world.daemon.has_cleaned_up()


def test_p6_helper_ends_the_daemon_if_the_supervisor_dies(world):
    world.start("obey")
    world.host.kill()
    assert world.lead.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER
    assert not world.daemon.is_running() and world.daemon.has_cleaned_up()


def test_p6_after_stop_ends_the_daemon_without_lead(world):
    world.start("obey")
    with world.frozen():
        world.host.kill()
        after_stop(world.host)
        assert not world.daemon.is_running() and world.daemon.has_cleaned_up()


def test_p6_daemon_survives_a_restart_in_a_pause_and_is_still_tracked(world):
    world.start("obey")
    assert world.host.raftctl("pause").returncode == 0
    assert world.host.stop() == 0
    world.host.start()
    wait_for(lambda: world.host.state() and world.states() == ["running"], "the command is taken over")
    assert world.daemon.is_running()
    with world.frozen():
        os.kill(world.command, signal.SIGKILL)
        world.wait_until_stop_is_verified()
        assert not world.daemon.is_running()


def test_signal_is_forwarded_although_the_helper_was_stopped(world):
    world.start("obey")
    os.kill(world.helper, signal.SIGSTOP)
    world.lead.terminate()
    assert world.lead.wait(WAIT_TIMEOUT_S) == 128 + signal.SIGTERM
    assert not world.daemon.is_running()


def test_orphans_are_reaped(world, tmp_path):
    world.start("obey", "(true & echo $! > new); mv new orphan; exec sleep 600")
    wait_for((tmp_path / "orphan").exists, "there is an orphan")
    wait_for(lambda: not process_groups.parent(int((tmp_path / "orphan").read_text())), "it is reaped")


def test_child_that_lead_has_inherited_is_left_alone(world, tmp_path):
    world.start("obey", before=f"setsid sleep 600 & echo $! > {tmp_path}/other")
    other = int((tmp_path / "other").read_text())
    os.kill(world.helper, signal.SIGKILL)
    assert world.lead.wait(WAIT_TIMEOUT_S) == OWN_FAILURE
    assert not has_exited(other)
    os.kill(other, signal.SIGKILL)
