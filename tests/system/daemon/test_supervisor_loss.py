"""`after-stop` and the loss of the supervisor, on real processes (P4, P6, pitfalls 1.3 and 9.4)."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time

import pytest
from support.after_stop import LONG_ELECTIONS, after_stop
from support.live import cluster
from support.live.application_cluster import HookCluster
from support.live.cluster import NEVER_S, SHORT_ELECTIONS, Host, free_ports, has_exited, raftctl, wait_for

from raftctl.storage import datadir


def slow_cluster(directory):
    """Return three hosts whose election timeout outlasts a test. The first election does not wait for it."""
    return HookCluster(directory, (0.0, 0.0, 0.0), delays=(f"{NEVER_S} s",) * 3, **LONG_ELECTIONS)


@contextlib.contextmanager
def leader_unaffected(world):
    """Check that the leader, its term and its resources are unchanged for 1.5 s after the block."""
    leader = world.wait_healthy()
    term = leader.request("state")["term"]
    lines = world.lines()
    yield leader
    end = time.monotonic() + 1.5
    while time.monotonic() < end:
        result = leader.request("state")
        assert (result["state"], result["term"], world.lines()) == ("LEADER", term, lines)
        time.sleep(0.1)


# --- while the leader is running


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with slow_cluster(tmp_path_factory.mktemp("running")) as world:
        yield world


def test_p4_after_stop_does_not_affect_running_leader(running):
    """Pitfall 1.3: the running daemon holds the lock."""
    with leader_unaffected(running) as first:
        logged = after_stop(first)
        assert "skipping cleanup" in logged and "is in use by another raftctl" in logged


def test_p4_second_start_and_its_after_stop_do_not_affect_running_leader(running):
    """Pitfall 1.3: despite the journal, the second supervisor must not release the term or run `follower`."""
    with leader_unaffected(running) as first:
        second = raftctl("-c", first.config, "start")
        assert second.returncode == 6
        after_stop(first)
    assert "released" not in first.log_text()


def test_p4_invalid_configuration_does_not_affect_running_leader(running):
    with leader_unaffected(running) as first:
        bad = os.path.join(first.directory, "bad.json")
        with open(bad, "w", encoding="utf-8") as file:
            json.dump({**first.settings, "heartbeat": "soon"}, file)
        for command in ("start", "after-stop"):
            assert raftctl("-c", bad, command).returncode == 2


def test_p4_replaced_lock_file_skips_after_stop_and_makes_leader_exit(tmp_path):
    """With a new lock file, two processes can each hold a lock."""
    with cluster.Cluster(tmp_path, 1) as alone:
        first = alone.start().leader()
        lock = os.path.join(first.directory, "data", "lock")
        os.unlink(lock)
        open(lock, "wb").close()
        assert "this one was copied from" in after_stop(first)
        assert first.supervisor.wait(cluster.WAIT_TIMEOUT_S) == 74
        first.supervisor = None
        assert "data/lock: was removed or replaced" in first.log_text()


def test_after_stop_is_silent_if_daemon_never_ran(tmp_path):
    host = Host(str(tmp_path), free_ports(1)[0], {})
    result = raftctl("-c", host.config, "after-stop")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")
    assert host.log_text() == ""
    assert not os.path.exists(os.path.join(host.directory, "data"))


# --- after the leader dies


def test_p4_p6_supervisor_loss_fails_over_quickly_but_copy_or_reboot_releases_nothing(tmp_path):
    """Failover must wait for neither the election timeout nor the takeover delay."""
    with slow_cluster(tmp_path) as world:
        check_killed_service(world)
        check_killed_supervisor(world)
        check_frozen_supervisor(world)
        check_copied_directory(world, tmp_path / "copy")
        check_after_reboot(world)


def check_killed_service(world):
    first = world.wait_healthy()
    first.kill()
    assert "released term" in after_stop(first)
    assert [line[2] for line in world.lines()][:2] == ["begin", "end"]
    second = world.wait_running(other_than=first)
    world.assert_exclusive(2)
    assert second.state() == "LEADER"
    assert not os.path.exists(os.path.join(first.directory, "data", "resources.json"))
    first.start()


def check_killed_supervisor(world):
    """Pitfall 9.4: the node releases its term, then executes `after-stop`."""
    first = world.wait_healthy()
    node = first.node_pid
    os.kill(first.supervisor.pid, signal.SIGKILL)
    first.supervisor.wait(20)
    first.supervisor = None
    world.wait_running(other_than=first)
    wait_for(lambda: has_exited(node), "the node has exited")
    first.start()
    wait_for(lambda: first.state() == "FOLLOWER", "the host has rejoined")
    world.assert_exclusive(3)


def check_frozen_supervisor(world):
    """Pitfall 9.4: the node kills its frozen supervisor and gives up leadership."""
    first = world.wait_healthy()
    node = first.node_pid
    os.kill(first.supervisor.pid, signal.SIGSTOP)
    world.wait_running(other_than=first)
    assert first.supervisor.wait(20) == -signal.SIGKILL
    first.supervisor = None
    wait_for(lambda: has_exited(node), "the node has exited")
    assert "is not responding" in first.log_text()
    world.assert_exclusive(4)


def check_copied_directory(world, directory):
    """Pitfall 1.3: neither `after-stop` nor `start` runs `follower` in a copied data directory."""
    with leader_unaffected(world) as first:
        copied = str(directory / "data")
        copy = Host(str(directory), first.port, {**first.settings, "dataDir": copied})
        copy.settings["logFile"] = copy.log = str(directory / "log")
        copy.write_config()
        first.copy_data(copied)
        open(copy.log, "w").close()
        assert "this one was copied from" in after_stop(copy)
        copy.settings["address"] = copy.address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        copy.write_config()
        copy.start()
        copy.wait_for_log(f"{first.address} is using this data directory")
        assert copy.stop() == 0


def check_after_reboot(world):
    """Pitfall 1.3: after a reboot, another process may have used the directory."""
    first = world.wait_running_on_leader()
    before = world.lines()
    first.kill()
    rewrite_instance(first, boot_id="another")
    logged = after_stop(first)
    assert "before this host was booted" in logged and "released" not in logged
    assert world.lines() == before


def rewrite_instance(host, **fields):
    path = os.path.join(host.directory, "data", "instance")
    with open(path, "rb") as file:
        identity, _ = datadir.decode_identity(file.read())
    with open(path, "wb") as file:
        file.write(datadir.encode_identity(identity._replace(**fields)))


# A sitecustomize module, which Python imports before any raftctl code runs.
BLOCK_AFTER_STOP = """
import os, time
directory = os.path.dirname(__file__)
with open("/proc/self/cmdline", "rb") as file:
    argv = file.read().split(bytes(1))
if b"after-stop" in argv:
    open(os.path.join(directory, "blocked"), "w").close()
    while not os.path.exists(os.path.join(directory, "continue")):
        time.sleep(0.01)
"""


def test_p6_new_leader_waits_for_after_stop_that_starts_late(tmp_path, monkeypatch):
    """Python starts more slowly than the takeover delay, so the node's last report must cover the gap."""
    directory = tmp_path / "site"
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(BLOCK_AFTER_STOP)
    monkeypatch.setenv("PYTHONPATH", str(directory))
    monkeypatch.setattr(cluster, "PROGRAM", cluster.WITH_SITE)
    with HookCluster(tmp_path, (0.0, 0.0, 0.0), delays=("1 s",) * 3, **SHORT_ELECTIONS) as world:
        first = world.wait_running_on_leader()
        others = [host for host in world.cluster.hosts if host is not first]
        # If the hook were still running, the node would kill it together with the application.
        first.wait_for_log("[Event: leader] finished: status 0")
        first.supervisor.kill()
        first.supervisor.wait(20)
        first.supervisor = None
        wait_for((directory / "blocked").exists, "after-stop is starting")
        wait_for(
            lambda: any(f"waiting for {first.name} to stop" in host.log_text() for host in others),
            "the new leader is waiting",
        )
        end = time.monotonic() + 3.0
        while time.monotonic() < end:
            assert [line[2] for line in world.lines()] == ["begin"]
            assert "LEADER" not in [host.state() for host in others]
            time.sleep(0.05)
        (directory / "continue").touch()
        world.wait_running(other_than=first)
        world.assert_exclusive(2)
        assert "its supervisor is gone; this node releases term" in first.log_text()
        with open(os.path.join(first.directory, "data", "history"), encoding="utf-8") as file:
            assert "its supervisor is gone" in file.read()
