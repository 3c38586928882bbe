"""The public Python client, against a real node."""

from __future__ import annotations

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import packing
from support.live.blocking_reads import instrument, wait_until_blocked
from support.live.cluster import TOP, WAIT_TIMEOUT_S, Cluster, freeze, wait_for

import raftctl
from raftctl.client import MAX_WAIT_S
from raftctl.net.protocol import LineReader
from raftctl.util.error_codes import ErrorCode


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("client"), 1) as cluster:
        yield instrument(cluster).start().leader()


@pytest.fixture
def client(host):
    wait_for(lambda: host.state() == "LEADER", "the node leads")
    with raftctl.connect(host.config, timeout=WAIT_TIMEOUT_S) as client:
        yield client


def test_state_and_status(client):
    assert client.state() == client.status().state.state == "LEADER"
    assert client.is_leader()


def test_put_get_and_delete(client):
    assert client.get("k") is None
    for value, stored in (("é", "é".encode()), (b"\xff\0", b"\xff\0"), ("", b"")):
        revision = client.put("k", value)
        assert client.get("k") == client.get("k", stale=True) == raftctl.Item("k", stored, revision)
    assert client.delete("k")
    assert not client.delete("k")


def test_compare_and_set(client):
    revision = client.put("cas", "first", if_revision=0)
    with pytest.raises(raftctl.CompareFailed) as failed:
        client.put("cas", "second", if_revision=0)
    assert failed.value.revision == revision and isinstance(failed.value, raftctl.NothingChanged)
    with pytest.raises(raftctl.CompareFailed):
        client.delete("cas", if_revision=revision + 1)
    assert client.delete("cas", if_revision=client.put("cas", "second", if_revision=revision))


def test_items_and_watch_join_the_pages_of_a_long_reply(client):
    value = b"x" * 60_000
    expected = [(key, value, client.put(key, value)) for key in (f"long/{n:02}" for n in range(12))]
    assert client.items("long/") == next(client.watch("long/", prefix=True)) == expected


def test_a_connection_that_awaits_a_reply_is_not_used_for_another_request(client, monkeypatch):
    outer, inner = ((key, b"v", client.put(key, "v")) for key in ("outer", "inner"))
    replies = []

    def ask_first(reader):
        monkeypatch.undo()
        replies.append(client.get("inner"))
        assert replies == [inner]
        return reader.next_line()

    monkeypatch.setattr(LineReader, "next_line", ask_first)
    assert client.get("outer") == outer and replies


def test_watch_yields_each_state_while_the_client_is_used_for_other_requests(host, client):
    states = client.watch("watched")
    assert next(states) == []
    revision = client.put("watched", "v")
    assert next(states) == [("watched", b"v", revision)]
    with ThreadPoolExecutor(1) as pool:
        change = pool.submit(next, states)
        wait_until_blocked(host, "watched")
        client.delete("watched")
        assert change.result() == []


@pytest.mark.parametrize(("key", "size"), [("", 1), ("k" * 2000, 1), ("k", 500_000)], ids=range(3))
def test_a_refused_write_changed_nothing_and_is_not_worth_repeating(client, key, size):
    before = client.items("k")
    with pytest.raises(raftctl.NothingChanged) as refused:
        client.put(key, b"x" * size)
    assert type(refused.value) is raftctl.NothingChanged and ErrorCode(refused.value.code)
    client.put("barrier", "")  # a read alone could overtake a write that is still in progress
    assert client.items("k") == before
    assert client.is_leader()


@pytest.mark.parametrize(
    ("method", "arguments"), [("get", ()), ("items", ()), ("put", ("v",)), ("delete", ()), ("watch", ())]
)
def test_a_bytes_key_is_a_type_error(client, method, arguments):
    with pytest.raises(TypeError):
        next(getattr(client, method)(b"k", *arguments))


def test_threads_that_share_a_client_get_their_own_replies_even_during_a_watch(host, client):
    keys = [f"thread/{number}" for number in range(4)]
    items = [(key, b"v", client.put(key, "v")) for key in keys]
    states = client.watch("thread/done")
    assert next(states) == []
    with ThreadPoolExecutor(1 + len(keys)) as pool:
        change = pool.submit(next, states)
        try:
            wait_until_blocked(host, "thread/done")
            assert list(pool.map(client.get, keys * 25)) == items * 25
        finally:
            revision = client.put("thread/done", "v")
        assert change.result() == [("thread/done", b"v", revision)]


def test_a_forked_process_leaves_no_reply_on_the_connection_of_its_parent(host, client, tmp_path):
    script = f"""
import os, raftctl
from raftctl.net.protocol import LineReader
cluster = raftctl.connect({host.config!r}, timeout={MAX_WAIT_S})
cluster.put("parent", "v")
state = cluster.poll("child")
if not os.fork():
    assert cluster.get("parent").value == b"v"
    LineReader.next_line = lambda _: os._exit(0)        # after sending the request
    cluster.poll("child", since=state, wait_s=1)
print(os.wait()[1], cluster.get("parent").key)
"""
    done = packing.run(sys.executable, "-S", "-c", script, cwd=tmp_path, path=TOP)
    assert done.stdout == b"0 parent\n", done.stderr


def test_a_missing_configuration_is_reported(tmp_path):
    with pytest.raises(raftctl.RaftctlError):
        raftctl.connect(tmp_path / "missing.json")


def test_an_interrupted_request_does_not_leave_its_reply_to_the_next(client, monkeypatch):
    state = client.poll("interrupted")
    with monkeypatch.context() as patch:
        patch.setattr(LineReader, "next_line", lambda _: sys.exit())  # as a signal handler might
        with pytest.raises(SystemExit):
            client.poll("interrupted", since=state, wait_s=1)
    assert client.is_leader()


def test_without_a_reply_only_a_write_has_an_unknown_outcome(host, client):
    pid = host.node_pid
    client.timeout = 0.01
    freeze(pid)
    try:
        with pytest.raises(raftctl.OutcomeUnknown) as unknown:
            client.put("frozen", "v")
        assert not isinstance(unknown.value, raftctl.NothingChanged)
        with pytest.raises(raftctl.Unavailable):
            client.get("frozen")
    finally:
        os.kill(pid, signal.SIGCONT)


def test_the_client_and_its_watch_reconnect_after_a_restart(host, client):
    states = client.watch("restarted")
    assert next(states) == []
    assert host.stop() == 0
    with pytest.raises(raftctl.Unavailable):  # not OutcomeUnknown, although the connection was open
        client.put("restarted", "v")
    host.start()
    wait_for(lambda: host.state() == "LEADER", "the node leads")
    revision = client.put("restarted", "v")
    assert next(states) == [("restarted", b"v", revision)]


@pytest.mark.parametrize("source", ["checkout", "zipapp"])
def test_the_client_is_imported_from(source, host, client, tmp_path):
    path = TOP if source == "checkout" else str(tmp_path / "packed")
    if source == "zipapp":
        assert host.raftctl("pack", "-o", path).returncode == 0
    script = f"""
import sys, raftctl
assert raftctl.__file__.startswith({path!r})
from raftctl import *
with connect({host.config!r}, timeout={MAX_WAIT_S}) as cluster:
    print(cluster.status().state.state)
"""
    done = packing.run(sys.executable, "-S", "-c", script, cwd=tmp_path, path=path)
    assert done.stdout == b"LEADER\n", done.stderr
