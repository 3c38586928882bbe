"""What the supervisor reports about `lead` commands for `status` and `history`."""

from __future__ import annotations

import json
import time

import pytest
from support.fakes.lead_client import World

from raftctl import ipc
from raftctl.ipc import LeadState
from raftctl.resources import lead_process
from raftctl.resources.lead_process import COMMAND_LIMIT, brief


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()


def row(world):
    (found,) = world.rows
    return found


def test_command_state_goes_from_waiting_to_running_to_stopping_and_back(world):
    before = time.time()
    client = world.client()
    waiting = row(world)
    assert (waiting.command, waiting.state, waiting.pid, waiting.term) == (
        "the test",
        LeadState.WAITING,
        None,
        None,
    )
    assert before <= waiting.since <= time.time() and waiting.waiter_pid > 0
    world.lead(term=5)
    client.offer("trap 'sleep 0.2; exit 3' TERM; while :; do sleep 0.01; done")
    assert row(world) == waiting  # CMD has not started until GO
    assert client.receive_kind() == "lead_go"
    running = row(world)
    assert (running.state, running.pid, running.term) == (LeadState.RUNNING, client.process.pid, 5)
    assert running.since > waiting.since
    world.run_for(0.1)
    world.lose("the lease expired")
    assert (row(world).state, row(world).pid) == (LeadState.STOPPING, client.process.pid)
    assert client.receive_kind() == "lead_terminating"
    assert client.receive_kind() == "lead_finished"
    again = row(world)
    assert (again.state, again.pid, again.term) == (LeadState.WAITING, None, None)
    assert again.since > running.since
    client.close()
    world.until(lambda: not world.rows, "the command is no longer listed")


def test_the_history_records_the_start_and_why_the_command_was_stopped(world):
    client = world.client()
    world.lead(term=5)
    client.run_command()
    pid = client.process.pid
    assert world.history == [("lead-started", f"the test, process {pid}")]
    world.lose("switchover")
    assert client.receive_kind() == "lead_terminating" and client.receive_kind() == "lead_finished"
    text = f"the test, process {pid}: stopped by raftctl, switchover; signal 15 (SIGTERM)"
    assert world.history[1:] == [("lead-exited", text)]


def run_to_exit(world, directory, script):
    """Start a CMD that exits by running `script`, and return its client."""
    client = world.client()
    world.lead()
    client.run_command(f"until test -e {directory}/go; do sleep 0.01; done; {script}")
    (directory / "go").touch()
    world.until(lambda: len(world.history) == 2, "the exit is recorded")
    return client


@pytest.mark.parametrize(
    "script, status",
    [("exit 7", "status 7"), ("kill -9 $$", "signal 9 (SIGKILL)"), ("sleep 600 & exit 0", "status 0")],
)
def test_the_history_records_a_command_that_exits_by_itself(world, tmp_path, script, status):
    client = run_to_exit(world, tmp_path, script)
    assert world.history[1] == (
        "lead-exited",
        f"the test, process {client.process.pid}: exited on its own; {status}",
    )


def test_an_unreadable_exit_status_is_reported_as_unknown(world, tmp_path, monkeypatch):
    monkeypatch.setattr("raftctl.resources.lead.process_groups.exit_status", lambda group: None)
    run_to_exit(world, tmp_path, "exit 0")
    assert world.history[1][1].endswith(": exited on its own; exit status unknown")


def test_a_command_that_never_started_is_not_in_the_history(world):
    client = world.client()
    world.lead()
    client.offer()
    world.until(lambda: world.groups)
    world.lose()
    assert row(world).state == LeadState.WAITING
    assert client.receive_kind() == "lead_terminating" and client.receive_kind() == "lead_finished"
    assert world.history == [] and row(world).state == LeadState.WAITING


def test_a_refused_client_is_not_shown(world):
    for _ in range(ipc.LEAD_LIMIT):
        world.client()
    assert len(world.rows) == ipc.LEAD_LIMIT
    assert world.client(hello=False).receive_kind() == "lead_refused"
    assert len(world.rows) == ipc.LEAD_LIMIT


@pytest.mark.parametrize(
    "argv, expected",
    [
        (["/opt/app", "--password", "hunter2"], "/opt/app, 2 arguments"),
        (["sleep", "600"], "sleep, 1 argument"),
        (["app"], "app"),
        (["/" + "x" * 500, "a"], "..." + "x" * 50 + ", 1 argument"),
    ],
)
def test_arguments_are_hidden_because_they_may_be_secrets(argv, expected):
    assert brief(argv) == expected


def test_a_command_name_is_shortened_and_escaped():
    assert lead_process.sanitize("a\x1b[2J\nb\udc80") == "a\\x1b[2J\\nb\\udc80"
    assert lead_process.sanitize("\x1b" * 500) == ("\\x1b" * COMMAND_LIMIT)[:COMMAND_LIMIT]
    assert lead_process.sanitize("ü, 1 argument") == "ü, 1 argument"


def test_the_largest_report_fits_in_a_message(world):
    client = world.client(hello=False)
    client.send("lead_hello", command="\x1b\U0001f600" * 1000)
    world.until(lambda: world.rows, "the command is listed")
    line = ipc.encode(ipc.LeadCommandReport(world.rows * ipc.LEAD_LIMIT))
    assert len(line) < ipc.LINE_LIMIT // 4
    assert json.loads(line)["commands"][0]["command"] == world.rows[0].command
