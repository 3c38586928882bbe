"""The connection to a daemon: endpoints, access, timeouts and bad replies."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.fakes.peer_sockets import DEADLINE_S
from support.samples.config_files import write_config

from raftctl import actions, client
from raftctl.client import CommandClient, Selection, at
from raftctl.net import protocol, unix_socket
from raftctl.net.rpc import CommandServer
from raftctl.util.errors import OutcomeUnknown, Unreachable


def handle(request, caller, may_wait):
    actions.authorize(request["action"], caller)
    return {"received": request["action"], "can_write": caller.can_write, "timeout": request.get("timeoutMs")}


@contextlib.contextmanager
def daemon(has_secret=False, tcp=("127.0.0.1", 0), unix=None):
    listener = CommandServer(tcp, unix, handle, has_secret=has_secret)
    listener.start()
    try:
        yield listener
    finally:
        listener.close(DEADLINE_S)


@contextlib.contextmanager
def stub(*steps):
    """Run a listener that handles each connection with the next of `steps`, a function of the socket."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen()

        def serve():
            for step in steps:
                sock, _ = listening.accept()
                with sock:
                    step(sock)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield listening.getsockname()[1]
        thread.join(DEADLINE_S)


def free_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return sock.getsockname()[1]


def tcp(port):
    return ("tcp", "127.0.0.1", port)


def test_one_connection_serves_many_requests():
    with daemon() as listener, CommandClient([tcp(listener.port)]) as client:
        reply = client.request({"action": "put", "timeoutMs": 7})
        assert reply == {"ok": True, "received": "put", "can_write": True, "timeout": 7}
        first = client._sock
        assert client.request({"id": 4, "action": "get"})["id"] == 4
        assert client._sock is first
        assert client.where == f"127.0.0.1:{listener.port}"


def test_endpoints_are_tried_in_order(tmp_path):
    path = str(tmp_path / ("x" * 120) / "command.sock")
    (tmp_path / ("x" * 120)).mkdir()
    with daemon(unix=path) as listener:
        endpoints = [("unix", str(tmp_path / "absent")), ("unix", path), tcp(listener.port)]
        with CommandClient(endpoints) as client:
            assert client.request({"action": "state"})["ok"]
            assert client.where == path


def test_socket_of_an_untrusted_user_is_rejected(tmp_path):
    """If "dataDir" is in a world-writable directory, an attacker could otherwise receive root's requests."""

    class Connected:
        def connect(self, path):
            pass

        def getsockopt(self, *_):
            return struct.pack("iII", 1, 54321, 54321)

    with pytest.raises(PermissionError, match="uid 54321"):
        unix_socket.connect_unix(Connected(), str(tmp_path / "command.sock"))


def test_connect_retries_while_the_backlog_is_full(tmp_path):
    path = str(tmp_path / "command.sock")
    waiting = []
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(0)
        with pytest.raises(BlockingIOError):
            while True:
                waiting.append(socket.socket(socket.AF_UNIX))
                waiting[-1].setblocking(False)
                waiting[-1].connect(path)
        tried = threading.Event()

        class ObservedSocket(socket.socket):
            def connect(self, address):
                try:
                    super().connect(address)
                finally:
                    tried.set()

        with ObservedSocket(socket.AF_UNIX) as late, ThreadPoolExecutor() as pool:
            late.settimeout(60)
            connecting = pool.submit(unix_socket.connect_unix, late, path)
            assert tried.wait(60)
            waiting.append(listener.accept()[0])
            connecting.result()
        with socket.socket(socket.AF_UNIX) as too_late:
            too_late.settimeout(0.05)
            with pytest.raises(BlockingIOError):
                unix_socket.connect_unix(too_late, path)
    for sock in waiting:
        sock.close()


@pytest.mark.parametrize(
    "above, here, is_owned_by", [(0o755, 0o711, True), (0o1777, 0o711, False), (0o755, 0o1777, False)]
)
def test_ownership_requires_directories_that_are_not_world_writable(tmp_path, above, here, is_owned_by):
    directory = tmp_path / "data"
    directory.mkdir()
    directory.chmod(here)
    tmp_path.chmod(above)
    descriptor = os.open(directory, os.O_PATH)
    assert unix_socket.is_owned_by(descriptor, os.geteuid()) == is_owned_by
    assert not unix_socket.is_owned_by(descriptor, os.geteuid() + 1)
    os.close(descriptor)


def test_unreachable_error_lists_each_endpoint_and_its_reason(tmp_path):
    port = free_port()
    endpoints = [("unix", str(tmp_path / "s")), tcp(port), ("tcp", "a..b", 1)]
    with CommandClient(endpoints) as client, pytest.raises(Unreachable) as caught:
        client.request({"action": "put"})
    assert str(caught.value) == (
        f"no daemon at {tmp_path}/s (no such file or directory) or 127.0.0.1:{port} (connection refused) "
        "or a..b:1 (unknown name)"
    )


def test_with_a_secret_only_the_unix_socket_has_write_access(tmp_path):
    with daemon(has_secret=True, unix=str(tmp_path / "command.sock")) as server:
        config = write_config(
            tmp_path, {"address": "tcp://localhost:8089", "dataDir": ".", "command_port": server.port}
        )
        with client.find(Selection(config)).open(DEADLINE_S) as local:
            assert local.request({"action": "join"})["can_write"]
        with (
            client.Client(at("127.0.0.1", server.port, config)) as remote,
            pytest.raises(client.NothingChanged) as caught,
        ):
            remote.put("k", "v")
    assert (caught.value.code, caught.value.exit_status) == ("not_allowed", 6)
    assert "ssh" in caught.value.hint


def closes(sock):
    sock.recv(65536)


def resets(sock):
    sock.recv(1)


def sends_http(sock):
    sock.recv(65536)
    sock.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


def sends_a_list(sock):
    sock.recv(65536)
    sock.sendall(b"[]\n")


def sends_deep_nesting(sock):
    sock.recv(65536)
    sock.sendall(b"[" * 100_000 + b"\n")


@pytest.mark.parametrize("step", [closes, resets, sends_http, sends_a_list, sends_deep_nesting])
def test_missing_reply_means_unknown_outcome_only_for_writes(step):
    with stub(step, step) as port:
        with CommandClient([tcp(port)]) as client, pytest.raises(OutcomeUnknown):
            client.request({"action": "put"})
        with CommandClient([tcp(port)]) as client, pytest.raises(Unreachable, match="no reply"):
            client.request({"action": "get"})


def test_write_timeout_means_unknown_outcome():
    done = threading.Event()
    with stub(lambda sock: done.wait(DEADLINE_S)) as port:
        timed_out = pytest.raises(OutcomeUnknown, match="timed out")
        with CommandClient([tcp(port)], timeout_s=0.5) as client, timed_out:
            client.request({"action": "put"})
        done.set()


def test_timeout_is_not_extended_by_a_slow_reply():
    stop = threading.Event()

    def drip(sock):
        with contextlib.suppress(OSError):
            while not stop.wait(0.01):
                sock.sendall(b" ")

    with stub(drip) as port:
        timed_out = pytest.raises(Unreachable, match="timed out")
        with CommandClient([tcp(port)], timeout_s=0.1) as client, timed_out:
            client.request({"action": "state"})
        stop.set()


def test_error_reply_is_read_even_if_sending_failed(monkeypatch):
    # Over TCP, the first send to a closed connection would still succeed.
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(b'{"ok":false,"error":{"code":"busy","message":"full","hint":""}}\n')
    monkeypatch.setattr("raftctl.client.transport._connect", lambda *_: ours)
    with CommandClient([("unix", "command.sock")]) as client:
        assert client.request({"action": "put"})["error"]["code"] == "busy"


def test_next_request_reconnects_after_a_failure():
    def once(sock):
        sock.recv(65536)
        sock.sendall(b'{"ok":true}\n')

    with stub(closes, once) as port, CommandClient([tcp(port)]) as client:
        with pytest.raises(OutcomeUnknown):
            client.request({"action": "put"})
        assert client.request({"action": "put"}) == {"ok": True}


def test_large_reply_arrives_intact():
    reply = json.dumps({"ok": True, "value": "x" * 500_000}).encode() + b"\n"

    def large(sock):
        sock.recv(65536)
        sock.sendall(reply)

    with stub(large) as port, CommandClient([tcp(port)]) as client:
        assert len(client.request({"action": "get"})["value"]) == 500_000


def test_endless_reply_is_rejected(monkeypatch):
    monkeypatch.setattr(protocol, "REPLY_LIMIT", 100_000)
    with socket.create_server(("127.0.0.1", 0)) as server:

        def flood():
            sock, _ = server.accept()
            with sock, contextlib.suppress(OSError):
                while True:
                    sock.sendall(b"x" * 65536)

        flooding = threading.Thread(target=flood)
        flooding.start()
        client = CommandClient([("tcp", *server.getsockname())], timeout_s=DEADLINE_S)
        with client, pytest.raises(Unreachable, match="line exceeds 100000 bytes"):
            client.request({"action": "state"})
        flooding.join(DEADLINE_S)
        assert not flooding.is_alive()


def test_reset_before_the_owner_check_means_unreachable(monkeypatch):
    monkeypatch.setattr("raftctl.client.transport._connect", lambda *_: socket.socket())  # as after a reset
    client = CommandClient([("tcp", "127.0.0.1", 1)], is_trusted_uid=lambda uid: True)
    with client, pytest.raises(Unreachable, match="transport endpoint is not connected"):
        client.request({"action": "state"})


def test_packed_page_that_ends_early_is_an_error_and_the_next_request_reconnects():
    head = b'{"ok":true,"stream":"entries"}\n{"keys":["k"],"revisions":[1],"sizes":[4],"more":false}\n'

    def send(data):
        return lambda sock: sock.recv(4096) and sock.sendall(head + data)

    request = actions.ReadRequest(stream=True, packed=True)
    with stub(send(b"ab"), send(b"ab\nd")) as port, CommandClient([("tcp", "127.0.0.1", port)]) as connection:
        with pytest.raises(Unreachable):
            connection.call(actions.READ, request)
        assert connection.call(actions.READ, request).entries[0].data == b"ab\nd"
