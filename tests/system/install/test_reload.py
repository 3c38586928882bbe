"""Configuration reload (SIGHUP) on real nodes."""

from __future__ import annotations

import contextlib
import os
import pathlib
import signal
import socket

import pytest
from support.live.cluster import Cluster, wait_for
from support.live.reloading import reload, send_sighup


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("shared"), 1) as cluster:
        yield cluster.start()


@pytest.fixture
def host(shared_cluster):
    """A host shared by the tests that only reload it. Its settings are restored after each test."""
    host = shared_cluster.leader()
    settings = dict(host.settings)
    yield host
    host.settings = settings
    reload(host)


@pytest.fixture
def fresh_host(tmp_path):
    """A separate host, for a test that stops it or kills its node."""
    with Cluster(tmp_path, 1) as cluster:
        yield cluster.start().leader()


def test_new_leader_hook_runs_without_restarting_node(fresh_host, tmp_path):
    pid = fresh_host.node_pid
    term = fresh_host.request("state")["term"]
    marker = tmp_path / "ran"
    script = tmp_path / "hook.sh"
    script.write_text(f"#!/bin/sh\necho $RAFTCTL_EVENT $RAFTCTL_TERM >> {marker}\n")
    script.chmod(0o700)
    logged = reload(fresh_host, events={"stop": str(script), "leader": str(script)})
    assert "reloaded, changed: events" in logged
    assert (fresh_host.node_pid, fresh_host.request("state")["term"]) == (pid, term)
    # The node is already the leader, and no hook has run for this term (P5).
    wait_for(lambda: marker.exists() and marker.read_text() == f"leader {term}\n", "the leader hook has run")
    # `status --check` needs this field to report a takeover that hangs in the hook.
    assert fresh_host.request("status")["members"][0]["report"]["hasWorkload"]
    assert fresh_host.stop() == 0
    assert marker.read_text() == f"leader {term}\nstop {term}\n"


def open_files(pid):
    directory = f"/proc/{pid}/fd"
    paths = []
    for name in os.listdir(directory):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            paths.append(os.readlink(os.path.join(directory, name)))
    return paths


def test_log_file_and_level_change_in_supervisor_and_node(fresh_host, tmp_path):
    other = str(tmp_path / "other.log")
    reload(fresh_host, logFile=other, logLevel="debug")
    wait_for(lambda: other in open_files(fresh_host.node_pid), "the node has opened the new file")
    # Make the running node process log something.
    with socket.create_connection(("127.0.0.1", fresh_host.port)) as client:
        client.sendall(b"x" * 5000)

    def is_logged(text):
        with open(other, encoding="utf-8") as file:
            return any("[127.0.0.1]" in line and text in line for line in file)

    wait_for(lambda: is_logged("closed the connection from"), "the node logs to the new file")
    fresh_host.kill_node()
    wait_for(lambda: fresh_host.state() == "LEADER", "the restarted node leads")
    wait_for(lambda: is_logged("reports LEADER"), "the restarted node logs to the new file")


def test_setting_that_needs_restart_is_reported_on_every_reload(host):
    assert "restart required to change heartbeat" in reload(host, heartbeat="150 ms", logLevel="debug")
    assert "restart required to change heartbeat" in reload(host, logLevel="info")


@pytest.mark.parametrize(
    "content, detail",
    [
        ("{", "line 1, column 2"),
        ('{"address": "tcp://127.0.0.1:1", "priority": -1}', "out of range"),
        (None, "no such file"),
    ],
)
def test_p9_invalid_file_changes_nothing_and_logs_one_line(host, content, detail):
    pid = host.node_pid
    if content is None:
        os.unlink(host.config)
    else:
        with open(host.config, "w", encoding="utf-8") as file:
            file.write(content)
    text = send_sighup(host)
    lines = [line for line in text.splitlines() if "reload failed" in line]
    assert len(lines) == 1 and detail in lines[0]
    # SIGHUP does not show the error, and the next start would fail, so `status` must report it.
    wait_for(lambda: "edit_invalid" in host.problem_codes(), "status reports the failure")
    reload(host)
    wait_for(lambda: "edit_invalid" not in host.problem_codes(), "the problem is cleared")
    assert host.node_pid == pid and host.state() == "LEADER"


@pytest.mark.parametrize("settings", [{"dataDir": "elsewhere"}, {"address": "tcp://127.0.0.1:1"}, None])
def test_restarted_node_uses_configuration_of_its_supervisor(fresh_host, settings):
    """If it read the file again, it could start without its data, or not at all."""
    assert fresh_host.request("put", key="k", value="v")["ok"]
    term = fresh_host.request("state")["term"]
    before = dict(fresh_host.settings)
    if settings:
        fresh_host.settings.update(settings)
        fresh_host.write_config()
    else:
        os.unlink(fresh_host.config)
    fresh_host.kill_node()
    fresh_host.settings = before
    wait_for(lambda: fresh_host.state() == "LEADER", fresh_host.log_text)
    assert fresh_host.request("get", key="k")["value"] == "v" and fresh_host.request("state")["term"] > term


def test_rotated_log_is_reopened(host):
    os.rename(host.log, host.log + ".1")
    host.supervisor.send_signal(signal.SIGHUP)
    wait_for(lambda: os.path.exists(host.log) and "reloaded, " in host.log_text(), "the new file")


def test_health_check_is_added_changed_and_removed_while_leading(host, tmp_path):
    def check():
        return host.request("state")["check"]

    assert check() is None
    script = tmp_path / "web.sh"
    script.write_text("#!/bin/sh\necho at work\nexit 3\n")
    script.chmod(0o700)
    reload(host, check={"run": str(script), "interval": "100 ms", "fall": 100})
    wait_for(lambda: check() and check()["inARow"] >= 2, "two runs")
    # The check keeps passing until it has failed 100 times.
    assert (check()["state"], check()["lastStatus"], check()["lastLine"]) == (
        "passing",
        "status 3",
        "at work",
    )
    assert host.state() == "LEADER"
    reload(host, check={"run": str(script), "interval": "100 ms", "fall": 2})
    wait_for(lambda: check()["state"] == "failing", "the check fails")
    wait_for(lambda: check()["inARow"] >= 5, "it keeps failing")
    assert host.state() == "LEADER"  # there is no better host
    del host.settings["check"]
    reload(host)
    wait_for(lambda: check() is None, "the check is gone")
    assert host.state() == "LEADER"


def test_sigusr1_and_sigusr2_do_not_affect_leadership(host):
    """Operators send these out of habit: keepalived dumps its state on SIGUSR1, and nginx reopens its log."""
    before = host.node_pid
    term = host.request("state")["term"]
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        for pid in (host.supervisor.pid, before):
            os.kill(pid, number)
    send_sighup(host)
    assert host.supervisor.poll() is None
    assert (host.node_pid, host.request("state")["term"]) == (before, term)
    stderr = pathlib.Path(host.directory, "stderr")
    wait_for(lambda: "server/loop.py" in stderr.read_text(encoding="utf-8"), "the node's stack traces")
