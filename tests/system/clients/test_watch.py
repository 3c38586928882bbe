"""`raftctl watch` and its blocking read, against real nodes."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.live.blocking_reads import instrument, wait_until_blocked
from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, Cluster, wait_for

import raftctl
from raftctl.actions import MAX_WATCH_MS, TOO_MANY_WATCHERS
from raftctl.client import MAX_WAIT_S
from raftctl.server.watches import MAX_WATCHERS
from raftctl.util.error_codes import ErrorCode


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("watch"), 3) as cluster:
        yield instrument(cluster).start()


@pytest.fixture
def follower(cluster):
    leader = cluster.leader()
    return next(host for host in cluster.hosts if host is not leader)


@pytest.fixture
def store(cluster):
    with connect(cluster.leader()) as client:
        yield client


@pytest.fixture
def alone(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        yield instrument(cluster).start().leader()


def connect(host):
    return raftctl.connect(host.config, timeout=WAIT_TIMEOUT_S)


@contextlib.contextmanager
def watching(host, *args):
    argv = [*PROGRAM, "-c", host.config, "watch", "--timeout", str(WAIT_TIMEOUT_S), *args]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def next_state(process):
    return json.loads(process.stdout.readline())


def test_a_key_is_printed_when_it_is_created_changed_and_deleted(follower, store):
    with watching(follower, "color") as watch:
        absent = {"key": "color", "value": None, "revision": 0}
        assert next_state(watch) == absent
        wait_until_blocked(follower, "color")
        store.put("color/other", "not watched")
        revision = store.put("color", "red")
        assert next_state(watch) == {"key": "color", "value": "red", "revision": revision}
        wait_until_blocked(follower, "color")
        revision = store.put("color", b"\xff")
        assert next_state(watch) == {
            "key": "color",
            "value": "/w==",
            "encoding": "base64",
            "revision": revision,
        }
        wait_until_blocked(follower, "color")
        store.delete("color")
        assert next_state(watch) == absent


def test_a_prefix_is_printed_as_a_whole(follower, store):
    def keys():
        return [entry["key"] for entry in next_state(watch)["entries"]]

    store.put("app/b", "1")
    with watching(follower, "--prefix", "app/") as watch:
        assert keys() == ["app/b"]
        wait_until_blocked(follower, "app/")
        store.put("apple", "not watched")
        store.put("app/a", "2")
        assert keys() == ["app/a", "app/b"]
        wait_until_blocked(follower, "app/")
        store.delete("app/b")  # the newest revision stays the same
        assert keys() == ["app/a"]


def test_a_burst_of_writes_is_seen_in_order_and_ends_on_the_latest(follower, store):
    with watching(follower, "burst") as watch:
        seen = [next_state(watch)["revision"]]
        latest = max(store.put("burst", str(number)) for number in range(50))
        while seen[-1] != latest:
            seen.append(next_state(watch)["revision"])
        assert seen == sorted(set(seen))


def test_once_exits_after_the_first_change(follower, store):
    store.put("once", "old")
    with watching(follower, "once", "--once") as watch:
        assert next_state(watch)["value"] == "old"
        wait_until_blocked(follower, "once")
        store.put("once", "new")
        assert next_state(watch)["value"] == "new"
        assert watch.wait(WAIT_TIMEOUT_S) == 0


def test_a_failed_command_is_retried_without_another_change(follower, store, tmp_path):
    script = 'echo "$RAFTCTL_KEY $RAFTCTL_REVISION $(cat)"; test -e "$0" || { touch "$0"; false; }'
    revision = store.put("retry", "value")
    with watching(follower, "retry", "--", "sh", "-c", script, tmp_path / "failed") as watch:
        assert [watch.stdout.readline() for _ in range(2)] == [b"retry %d value\n" % revision] * 2


def test_commands_run_one_at_a_time_and_skip_to_the_latest_value(follower, store, tmp_path):
    script = 'echo "start $(cat)"; until test -e "$0"; do sleep 0.02; done; echo end'
    store.put("slow", "1")
    with watching(follower, "slow", "--once", "--", "sh", "-c", script, tmp_path / "go") as watch:
        assert watch.stdout.readline() == b"start 1\n"
        store.put("slow", "2")
        store.put("slow", "3")
        (tmp_path / "go").touch()
        assert watch.stdout.read() == b"end\nstart 3\nend\n"
        assert watch.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_reaches_the_process_group_and_ends_watch_after_it(follower, tmp_path, number):
    step = """trap 'sleep 0.3; touch "$0"; trap - INT; kill -INT $$' INT TERM
              echo up; while :; do sleep 0.05; done"""
    script = 'sh -c "$0" "$1"; echo next step'
    with watching(follower, "signal", "--", "sh", "-c", script, step, tmp_path / "cleaned") as watch:
        assert watch.stdout.readline() == b"up\n"
        watch.send_signal(number)
        assert watch.wait(WAIT_TIMEOUT_S) == -number
        assert (tmp_path / "cleaned").exists()
        assert watch.stdout.read() == b""


@pytest.mark.parametrize("script, printed", [("wc -c", b"200000\n"), ("echo unread", b"unread\n")])
def test_a_command_may_read_or_ignore_a_value_larger_than_a_pipe(follower, store, script, printed):
    store.put("large", b"x" * 200_000)
    with watching(follower, "large", "--once", "--", "sh", "-c", script) as watch:
        assert printed in iter(watch.stdout.readline, b"")
        store.put("large", b"y" * 200_000)
        assert watch.wait(WAIT_TIMEOUT_S) == 0


def test_once_counts_a_change_that_was_undone_while_the_command_failed(follower, store):
    script = 'echo "$RAFTCTL_REVISION"; test "$RAFTCTL_REVISION" = 0'
    with watching(follower, "undone", "--once", "--", "sh", "-c", script) as watch:
        assert next_state(watch) == 0
        assert store.put("undone", "bad") == next_state(watch)
        store.delete("undone")
        assert watch.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize("args", [(), ("k", "--prefix", "p"), ("k" * 2000,), ("k", "--", "/no/such/command")])
def test_bad_arguments_get_one_line(follower, args):
    done = follower.raftctl("watch", *args)
    assert done.returncode and not done.stdout and len(done.stderr.splitlines()) == 1


def test_malformed_requests_do_not_end_the_node(follower):
    pid = follower.node_pid
    for fields in (
        {},
        {"key": 1},
        {"key": ""},
        {"key": "\ud800"},
        {"key": "\ud800", "prefix": True},
        {"key": "k", "prefix": "yes"},
        {"key": "k", "version": 1},
        {"key": "k", "waitMs": -1},
        {"key": "k", "waitMs": MAX_WATCH_MS + 1},
        {"key": "k", "waitMs": 10**400},
        {"key": "k", "waitMs": 0.5},
    ):
        assert follower.request("watch", **fields)["ok"] is False, fields
    assert follower.node_pid == pid


def test_watchers_continue_across_a_leader_change(cluster, follower):
    former = cluster.leader()
    with watching(former, "moved") as first, watching(follower, "moved") as second:
        assert next_state(first) == next_state(second)
        assert former.raftctl("transfer", follower.address).returncode == 0
        assert cluster.leader().request("put", key="moved", value="yes")["ok"]
        assert next_state(first)["value"] == next_state(second)["value"] == "yes"


def test_a_watcher_continues_across_a_crash_a_restart_and_a_restore(alone, tmp_path):
    def put(value):
        wait_for(lambda: alone.state() == "LEADER", "the node leads")
        assert alone.request("put", key="k", value=value)["ok"]
        assert next_state(watch)["value"] == value

    backup = str(tmp_path / "backup")
    with watching(alone, "k") as watch:
        next_state(watch)
        alone.kill_node()
        put("saved")
        assert alone.raftctl("backup", backup).returncode == 0
        assert alone.stop() == 0
        alone.start()
        put("lost")
        assert alone.stop() == 0
        os.rename(alone.settings["dataDir"], tmp_path / "aside")
        assert alone.raftctl("restore", backup).returncode == 0
        alone.start()
        assert next_state(watch)["value"] == "saved"
        put("restored")


def test_a_node_serves_200_watchers_beside_other_commands_and_refuses_more(alone):
    with ThreadPoolExecutor(MAX_WATCHERS) as pool, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(alone)) for _ in range(MAX_WATCHERS)]
        states = [client.poll("k", wait_s=MAX_WAIT_S) for client in clients]
        assert len(states) >= 200

        def next_value(client, state):
            found = state
            while found.version == state.version:
                found = client.poll("k", since=state, wait_s=MAX_WAIT_S)
            return found.item.value

        values = pool.map(next_value, clients, states)
        wait_until_blocked(alone, "k", MAX_WATCHERS)
        with connect(alone) as extra, pytest.raises(raftctl.Unavailable) as refused:
            next(extra.watch("k"))
        assert (refused.value.code, refused.value.reason) == (ErrorCode.BUSY.value, TOO_MANY_WATCHERS)
        done = alone.raftctl("watch", "k")
        assert done.returncode and str(MAX_WATCHERS).encode() in done.stderr
        assert alone.raftctl("status").returncode == 0
        assert alone.raftctl("put", "k", "v").returncode == 0
        assert list(values) == [b"v"] * MAX_WATCHERS

        clients[0].close()
        with connect(alone) as extra:
            assert next(extra.watch("k"))[0].value == b"v"


def test_a_graceful_shutdown_ends_a_blocking_read(alone):
    with connect(alone) as client, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.poll, "k", since=client.poll("k"), wait_s=MAX_WAIT_S)
        wait_until_blocked(alone, "k")
        assert alone.stop() == 0
        with pytest.raises(raftctl.Unavailable) as ended:
            waiting.result(WAIT_TIMEOUT_S)
        assert ended.value.code == ErrorCode.STOPPING.value  # a closed connection has no code
