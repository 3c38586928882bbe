"""Privileged clients that fill a command listener do not lock out a new one."""

from __future__ import annotations

import contextlib
import json
import os

import pytest
from support.fakes.peer_sockets import DEADLINE_S, connect, read_all, wait_until
from support.fakes.rpc_server import exchange, serving, unix

CAP = 8
SPARE = 2
PUT = {"action": "put", "value": ""}


@pytest.fixture(params=["unix", "tcp"])
def full(request, tmp_path):
    """A server whose permanent places are taken by `kept`. `open()` adds a client that has used it once."""
    path = str(tmp_path / "s")
    with serving(unix=path, cap=CAP) as server, contextlib.ExitStack() as stack:
        connections = server._listeners[request.param == "unix"].connections

        def open_client():
            running = connections.spare_in_use()
            sock = stack.enter_context(unix(path) if request.param == "unix" else connect(server.port))
            assert exchange(sock, PUT)[0]["ok"]
            wait_until(lambda: connections.spare_in_use() == running and len(connections) <= CAP + SPARE)
            return sock

        server.open = open_client
        server.connections = connections
        server.kept = [open_client() for _ in range(CAP)]
        yield server


def test_new_client_replaces_the_spare_one_that_has_been_idle_the_longest(full):
    first, second = full.open(), full.open()
    exchange(first, PUT)
    wait_until(lambda: not full.connections.spare_in_use())
    third = full.open()
    assert json.loads(read_all(second))["error"]["code"] == "busy"
    assert all(exchange(sock, PUT)[0]["ok"] for sock in (*full.kept, first, third))


def test_spare_client_is_not_evicted_during_a_request(full):
    waiter = full.open()
    waiter.sendall(b'{"action": "wait"}\n')
    assert full.node.waiting.wait(DEADLINE_S)
    for _ in range(2 * SPARE):
        full.open()
    full.node.release.set()
    with waiter.makefile() as reader:
        assert json.loads(reader.readline())["ok"]


def test_spare_client_takes_a_permanent_place_that_becomes_free(full):
    late = full.open()
    full.kept[0].close()
    wait_until(lambda: len(full.connections) == CAP)
    exchange(late, PUT)
    for _ in range(2 * SPARE):
        full.open()
    assert exchange(late, PUT)[0]["ok"]


def test_one_log_line_names_the_client_with_the_most_connections(full, caplog):
    for _ in range(3 * SPARE):
        full.open()
    (line,) = [line for line in caplog.messages if "too many" in line]
    assert line.endswith(f" has {CAP}") and (f"process {os.getpid()} " in line or "tcp 127.0.0.1" in line)
