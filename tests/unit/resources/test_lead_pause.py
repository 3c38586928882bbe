"""`lead` commands while the cluster is paused, across restarts of the supervisor, with real processes."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest
from support.fakes.lead_client import World
from support.live.resource_manager import PAUSE, RESUME, TIMEOUT_S

from raftctl.failover.model import Notice, Signal, State
from raftctl.net import permissions
from raftctl.resources import lead_process
from raftctl.resources.lead_process import Peer
from raftctl.util import process_groups
from raftctl.util.quantities import SECOND

PAUSED = {"kind": "lead_pause", "isOn": True}
RESUMED = {"kind": "lead_pause", "isOn": False}


def restart(world):
    """Return the world of the next supervisor."""
    world.manager.close()
    return World(world.directory, journal=world.journal)


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()


@pytest.fixture
def running(world):
    """A command that keeps running during a pause, under record 12."""
    client = world.client()
    world.lead(term=5, record=12)
    client.run_command()
    world.pause()
    assert client.receive() == PAUSED
    world.until_applied(PAUSE)
    return client


@pytest.fixture
def successor(world, running):
    """The next supervisor, started after the first one has notified the client of the pause."""
    found = restart(world)
    yield found
    found.close()


def is_running(client):
    """Return True if CMD is still running after a pending signal would have taken effect."""
    try:
        client.process.wait(0.2)
    except subprocess.TimeoutExpired:
        return True
    return False


def reconnect(successor, client):
    """Reconnect as the `raftctl lead` of `client` would, and return the new client."""
    found = successor.client(hello=False)
    found.send("lead_hello", command="the test")
    found.process = client.process
    return found


def impersonate_another_process(monkeypatch):
    other = Peer(os.getppid(), os.getuid(), os.getgid())
    monkeypatch.setattr(permissions, "peer_credentials", lambda sock: other)


def test_p6_in_a_pause_a_command_outlives_lease_node_and_supervisor(world, running):
    world.lose()
    world.shut_down()
    world.manager.post(Signal.FORCE_STOP)
    assert running.receives_nothing() and world.shutdowns and not world.has_sent(Notice.STOPPED)
    world.manager.close()
    assert running.receive_kind() == "closed" and is_running(running)


def test_p6_after_a_pause_a_command_runs_under_the_current_term(world, running):
    world.lose()
    world.lead(term=7, record=12)
    world.resume()
    assert running.receive() == RESUMED
    world.until_applied(RESUME)
    assert running.receives_nothing() and world.rows[0].term == 7
    world.lose()
    assert [running.receive_kind(), running.receive_kind()] == ["lead_terminating", "lead_finished"]
    world.until_record_is_closed()


def test_p6_after_a_pause_a_command_stops_if_the_node_is_not_the_leader(world, running):
    world.lose()
    world.resume()
    assert running.receive() == RESUMED
    assert running.receive_kind() == "lead_terminating"
    assert running.receive() == {"kind": "lead_finished", "lost": True}


def test_p6_a_command_stops_with_its_client_even_during_a_pause(world, running):
    running.sock.close()
    world.until(lambda: not world.groups, "the group has exited")
    assert not is_running(running)


def test_p6_no_command_starts_during_a_pause(world, running):
    other = world.client()
    os.kill(running.process.pid, signal.SIGKILL)
    assert running.receive() == {"kind": "lead_finished", "lost": False}
    world.lead(term=5, record=12)
    assert other.receives_nothing() and running.receives_nothing()
    world.until_record_is_closed()
    world.resume()
    world.lead(term=5, record=13)
    assert other.receive_kind() == "lead_prepare"


@pytest.mark.parametrize("has_offered", [False, True])
def test_p6_a_pause_waits_for_a_command_that_is_starting(world, has_offered):
    """Otherwise nothing would run during a pause that begins right after a failover."""
    client = world.client()
    world.lead()
    if has_offered:
        client.offer()
        world.until(lambda: world.groups, "the journal is being written")
    world.pause()
    assert world.report.pause_index == 0
    if not has_offered:
        client.offer()
    assert [client.receive_kind(), client.receive()] == ["lead_go", PAUSED]
    world.until_applied(PAUSE)


def test_pause_does_not_wait_for_a_hung_client_whose_late_process_never_starts(world, monkeypatch):
    monkeypatch.setattr(lead_process, "_OFFER_TIMEOUT_NS", SECOND // 10)
    client = world.client()
    world.lead()
    world.pause()
    world.until_applied(PAUSE)
    client.offer()
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]


def test_p6_a_client_reconnects_to_its_command_at_the_next_supervisor(successor, running):
    group = process_groups.of(running.process.pid)
    assert successor.groups == (group,) and successor.report.record == 12
    (row,) = successor.rows
    assert (row.command, row.state.value, row.pid) == ("from a previous run", "running", group.number)
    found = reconnect(successor, running)
    assert found.receive() == PAUSED and found.receives_nothing()
    (row,) = successor.rows
    assert (row.command, row.waiter_pid) == ("the test", os.getpid())
    successor.lead(term=9, record=12)
    successor.resume()
    assert found.receive() == RESUMED
    successor.until_applied(RESUME)
    assert found.receives_nothing()
    successor.lose()
    assert [found.receive_kind(), found.receive_kind()] == ["lead_terminating", "lead_finished"]


def test_p6_only_the_parent_of_a_command_can_reconnect_to_it(successor, running, monkeypatch):
    impersonate_another_process(monkeypatch)
    assert reconnect(successor, running).receive_kind() == "lead_wait"


@pytest.mark.slow
def test_p6_after_a_pause_a_command_stops_if_its_client_does_not_reconnect(successor, running, monkeypatch):
    """Until it has stopped, the resume has not taken effect and no other command starts."""
    successor.lead(term=9, record=12)
    successor.resume()
    assert successor.report.pause_index == 0
    impersonate_another_process(monkeypatch)
    assert successor.client().receive_kind() == "lead_prepare"
    assert running.process.poll() == -signal.SIGTERM
    successor.until_applied(RESUME)


def test_p6_a_client_that_reconnects_soon_after_the_pause_keeps_its_command(successor, running):
    successor.lead(term=9, record=12)
    successor.resume()
    found = reconnect(successor, running)
    assert found.receive() == RESUMED
    successor.until(lambda: successor.rows[0].command == "the test", "the hello has arrived")
    successor.until_applied(RESUME)
    successor.skip(lead_process._HELLO_TIMEOUT_NS)  # past the deadline for reconnecting
    assert found.receives_nothing() and is_running(running)


def test_p6_a_client_that_reconnects_while_its_command_is_stopping_waits(successor, running):
    successor.resume()
    found = reconnect(successor, running)
    assert found.receive_kind() == "lead_wait"
    successor.until(lambda: not successor.groups, "the group has exited")
    assert running.process.wait(TIMEOUT_S) == -signal.SIGTERM


def test_a_group_that_exited_while_no_supervisor_ran_is_forgotten(world, running):
    os.kill(running.process.pid, signal.SIGKILL)
    running.process.wait(TIMEOUT_S)
    successor = restart(world)
    assert successor.groups == () and successor.rows == ()
    successor.until_record_is_closed()
    assert successor.report.state is State.UNMANAGED
    successor.close()
