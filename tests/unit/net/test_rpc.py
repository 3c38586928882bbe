"""The command server: protocol, limits and permissions."""

from __future__ import annotations

import contextlib
import errno
import gc
import json
import logging
import os
import socket
import subprocess
import sys
import tempfile
import threading

import pytest
from support.fakes.peer_sockets import (
    DEADLINE_S,
    LONG_S,
    EventLog,
    assert_returns,
    connect,
    read_all,
    read_line,
    wait_until,
)
from support.fakes.rpc_server import BlockingNode, Node, exchange, limit_send_buffer, serving, unix

from raftctl.actions import ACTIONS
from raftctl.net import acceptor, permissions, rpc, sockets, unix_socket
from raftctl.net.acceptor import PartialMessages
from raftctl.net.protocol import (
    LINE_LIMIT,
    PUBLIC_LINE_LIMIT,
    CommandError,
    LineReader,
    from_error,
    from_reply,
)
from raftctl.net.rpc import CommandServer
from raftctl.util.error_codes import ERROR_CODES
from raftctl.util.errors import DiskFull, ProtocolError, TimedOut, UsageError


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Keep a timeout from closing a connection that a test expects to be closed for another reason."""
    monkeypatch.setattr(rpc, "LINE_S", LONG_S)
    monkeypatch.setattr(rpc, "SEND_S", LONG_S)


@pytest.fixture
def port():
    with serving() as listener:
        yield listener.port


def test_connection_serves_several_requests_and_echoes_ids(port):
    with connect(port) as sock:
        assert exchange(
            sock,
            {"id": 1, "action": "put", "key": "k", "value": "abc"},
            {"action": "put", "value": ""},
            {"id": "x", "action": "put", "value": "a"},
        ) == [
            {"id": 1, "ok": True, "revision": 3},
            {"ok": True, "revision": 0},
            {"id": "x", "ok": True, "revision": 1},
        ]


def test_pipelined_requests_get_replies_in_order(port):
    with connect(port) as sock:
        sock.sendall(
            b"".join(b'{"id":%d,"action":"put","value":"%s"}\r\n' % (n, b"x" * n) for n in range(20))
        )
        sock.shutdown(socket.SHUT_WR)
        replies = [json.loads(line) for line in read_all(sock).splitlines()]
        assert [(reply["id"], reply["revision"]) for reply in replies] == [(n, n) for n in range(20)]


def test_streamed_reply_is_followed_by_the_next_reply(port):
    with connect(port) as sock, sock.makefile("rwb") as both:
        for number in range(2):
            both.write(b'{"id": %d, "action": "backup"}\n{"action": "put", "value": "xyz"}\n' % number)
            both.flush()
            assert json.loads(both.readline()) == {"id": number, "ok": True, "size": 200_000}
            assert both.read(200_000) == b"\n" * 200_000
            assert json.loads(both.readline()) == {"ok": True, "revision": 3}


def test_state_reply_starts_with_the_state(port):
    with connect(port) as sock:
        sock.sendall(b'{"id": 5, "action": "state"}\n')
        assert read_line(sock) == b'{"state":"LEADER","term":7,"id":5,"ok":true}\n'


@pytest.mark.parametrize(
    "request_, code",
    [
        ({"action": "del"}, "compare_failed"),
        ({"action": "get"}, "no_leader"),
        ({"action": "fly"}, "unknown_action"),
        ({}, "bad_request"),
        ({"action": 7}, "bad_request"),
        ({"action": ["state"]}, "bad_request"),
        ({"action": "state", "id": {}}, "bad_request"),
        ({"action": "state", "id": None}, "bad_request"),
    ],
)
def test_error_reply_keeps_the_connection_open(port, request_, code):
    with connect(port) as sock:
        error, after = exchange(sock, {"id": 3, **request_}, {"action": "state"})
        assert (error["ok"], error["error"]["code"]) == (False, code)
        assert set(error["error"]) >= {"code", "message", "hint"}
        assert after["state"] == "LEADER"


def test_error_reply_includes_extra_fields(port):
    with connect(port) as sock:
        assert exchange(sock, {"action": "del"})[0] == {
            "ok": False,
            "error": {
                "code": "compare_failed",
                "message": "revision is 9",
                "hint": ERROR_CODES["compare_failed"][1],
                "revision": 9,
            },
        }


# --- requests without a newline (pitfall 8.5)


def test_object_without_newline_gets_a_reply_and_a_close(port):
    with connect(port) as sock:
        sock.sendall(b'{"action":"state"}')
        assert json.loads(read_all(sock))["state"] == "LEADER"


def test_newline_after_the_reply_causes_no_reset(port):
    with connect(port) as sock:
        sock.sendall(b'{"action":"state"}')
        first = read_line(sock)
        sock.sendall(b"\n")
        assert first.startswith(b'{"state"') and sock.recv(100) == b""
        # Without draining, the node would have sent a reset by now.
        sock.sendall(b"\n")
        sock.sendall(b"\n")


def test_object_and_newline_in_two_segments_are_one_request(port, monkeypatch):
    monkeypatch.setattr(rpc, "UNTERMINATED_S", LONG_S)
    reads = EventLog()
    receive = LineReader.receive
    monkeypatch.setattr(LineReader, "receive", lambda self, data: (receive(self, data), reads(data)))
    with connect(port) as sock:
        sock.sendall(b'{"action":"state"}')
        reads.wait(lambda data: data.endswith(b"}"))
        sock.sendall(b"\n")
        assert json.loads(read_line(sock))["state"] == "LEADER"
        assert len(exchange(sock, {"action": "state"})) == 1


def test_object_at_end_of_stream_is_handled_immediately(port, monkeypatch):
    monkeypatch.setattr(rpc, "UNTERMINATED_S", 3600)
    with connect(port) as sock:
        sock.sendall(b'{"action":"state"}')
        sock.shutdown(socket.SHUT_WR)
        assert json.loads(read_all(sock))["state"] == "LEADER"


def test_incomplete_object_waits_for_more_input(port, monkeypatch):
    has_paused = threading.Event()

    def is_readable(sock, until_s):
        if acceptor.is_readable(sock, until_s):
            return True
        has_paused.set()
        return False

    monkeypatch.setattr(rpc, "is_readable", is_readable)
    monkeypatch.setattr(rpc, "UNTERMINATED_S", 0)
    with connect(port) as sock:
        sock.sendall(b'{"action":"put","value":"}')
        assert has_paused.wait(DEADLINE_S)
        sock.sendall(b'"}\n')
        assert json.loads(read_line(sock)) == {"ok": True, "revision": 1}


def test_truncated_object_is_not_executed():
    with serving() as listener, connect(listener.port) as sock:
        sock.sendall(b'{"action":"put","value":"x"')
        sock.shutdown(socket.SHUT_WR)
        assert json.loads(read_all(sock))["error"]["code"] == "bad_request"
        assert listener.node.received == []


# --- unauthenticated clients (P8, pitfall 11.1)


@pytest.mark.parametrize(
    "data",
    [
        b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 40\r\n\r\n"
        + b'{"action":"put","value":"x"}\n' * 3,
        b"GET /state HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\n",
        b"[]\n",
        b'"state"\n',
        b"\n",
        b"null\n",
        b"[" * 100_000 + b"\n",
    ],
)
def test_non_object_first_line_closes_without_a_reply(data):
    with serving() as listener, connect(listener.port) as sock:
        sock.sendall(data)
        assert read_all(sock) == b""
        assert listener.node.received == []


@pytest.mark.parametrize(
    "data",
    [
        b'{"action":"put","value":"a","value":"b"}\n',
        b'{"action":"put","value":NaN}\n',
        b'{"action":"put"\n',
        b'{"a":' + b"[" * 100_000 + b"\n",
        b'{"action":"put","value":"\xff"}\n',
    ],
)
def test_p8_malformed_object_gets_one_error_and_a_close(data):
    with serving() as listener, connect(listener.port) as sock:
        sock.sendall(data + b'{"action":"put","value":"x"}\n')
        assert [json.loads(line)["error"]["code"] for line in read_all(sock).splitlines()] == ["bad_request"]
        assert listener.node.received == []


def test_largest_value_fits_in_a_line(port):
    with connect(port) as sock:
        assert exchange(sock, {"action": "put", "value": "x" * 400_000})[0]["revision"] == 400_000


def test_p8_oversized_line_is_refused():
    with serving() as listener, connect(listener.port) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(b'{"action":"put","value":"' + b"x" * LINE_LIMIT)
        assert json.loads(read_line(sock))["error"]["code"] == "too_large"
        assert listener.node.received == []


def test_p8_unauthenticated_line_is_limited_to_4_kib():
    with serving(has_secret=True) as listener, connect(listener.port) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(b"{" + b" " * PUBLIC_LINE_LIMIT)
        assert json.loads(read_line(sock))["error"]["code"] == "too_large"


@pytest.mark.parametrize("has_secret", [False, True])
def test_p8_first_line_timeout_is_not_extended_by_slow_input(has_secret, monkeypatch):
    monkeypatch.setattr(rpc, "LINE_S", 0.1)
    with serving(has_secret) as listener, connect(listener.port) as sock:
        if has_secret:
            with contextlib.suppress(ConnectionError):
                for _ in range(PUBLIC_LINE_LIMIT // 2):  # an oversized line would also close it
                    sock.sendall(b" ")
                    sock.settimeout(0.005)
                    with contextlib.suppress(socket.timeout):
                        if sock.recv(1) == b"":
                            break
                else:
                    pytest.fail("the server waited for a line sent byte by byte")
        sock.settimeout(DEADLINE_S)
        assert read_all(sock) == b""


def test_p8_oldest_partial_line_is_evicted_at_the_limit():
    partial_messages = PartialMessages(10 * 100_000)
    with serving(partial_messages=partial_messages) as listener, contextlib.ExitStack() as stack:
        socks = []
        for number in range(12):
            socks.append(stack.enter_context(connect(listener.port)))
            socks[-1].sendall(b'{"action":"put","value":"' + b"x" * 99_000)
            if number >= 10:
                assert read_all(socks[number - 10]) == b""
            wait_until(lambda: partial_messages._size == min(len(socks), 10) * 99_025)
        for sock in socks[2:]:
            sock.sendall(b'"}\n')
            assert json.loads(read_line(sock))["revision"] == 99_000
        assert len(listener.node.received) == 10


def test_timeout_applies_within_a_request_but_not_between_requests(monkeypatch):
    with serving() as listener, connect(listener.port) as sock:
        exchange(sock, {"action": "state"})
        # Shorten it only now, since the first line may be slow on a busy machine.
        monkeypatch.setattr(rpc, "LINE_S", 0.05)
        listener.node.release.set()
        exchange(sock, {"action": "wait"})  # wakes the connection's thread, which then sees the new value
        threading.Event().wait(0.15)
        exchange(sock, {"action": "state"})
        sock.sendall(b'{"action"')
        assert read_all(sock) == b""


def test_line_timeout_restarts_for_each_unauthenticated_request(monkeypatch):
    with serving(has_secret=True) as listener, connect(listener.port) as sock:
        exchange(sock, {"action": "state"})
        monkeypatch.setattr(rpc, "LINE_S", 0.0)  # the second line's deadline passes before the third starts
        exchange(sock, {"action": "state"})
        threading.Event().wait(0.05)
        monkeypatch.setattr(rpc, "LINE_S", DEADLINE_S)
        sock.sendall(b'{"action":')
        threading.Event().wait(0.05)  # force two reads
        sock.sendall(b'"state"}\n')
        assert json.loads(read_line(sock))["ok"]


def test_p8_port_of_a_node_with_a_secret_answers_only_state_status_and_wait():
    names = [*ACTIONS, "authenticate"]
    with serving(has_secret=True) as listener, connect(listener.port) as sock:
        listener.node.release.set()
        replies = dict(zip(names, exchange(sock, *({"action": name} for name in names))))
    assert {(name, caller.can_write) for name, caller in listener.node.received} == {
        ("state", False),
        ("status", False),
        ("wait", False),
    }
    assert all(replies.pop(name)["ok"] for name in ("state", "status", "wait"))
    assert {reply["error"]["code"] for reply in replies.values()} == {"not_allowed"}
    assert all("ssh" in reply["error"]["hint"] for reply in replies.values())


@pytest.mark.slow
def test_connection_flood_affects_neither_existing_nor_new_clients():
    with serving() as listener, contextlib.ExitStack() as stack:
        old = stack.enter_context(connect(listener.port))
        exchange(old, {"action": "put", "value": ""})
        for count in range(320):
            stack.enter_context(connect(listener.port))
            if count % 40 == 39:
                with connect(listener.port) as other:
                    exchange(other, {"action": "state"})
        assert exchange(old, {"action": "put", "value": ""})[0]["ok"]
        new = stack.enter_context(connect(listener.port))
        assert exchange(new, {"action": "put", "value": ""})[0]["ok"]


@contextlib.contextmanager
def waiting(listener, sock):
    """Keep a long request in flight on `sock`, and check that it completes afterwards."""
    sock.sendall(b'{"action":"wait"}\n')
    assert listener.node.waiting.wait(DEADLINE_S)
    yield
    listener.node.release.set()
    assert json.loads(read_line(sock)) == {"ok": True, "waited": True}


def test_idle_connections_do_not_evict_a_client_with_write_access():
    with (
        serving() as listener,
        connect(listener.port) as sock,
        contextlib.ExitStack() as stack,
        waiting(listener, sock),
    ):
        idle = [stack.enter_context(connect(listener.port)) for _ in range(110)]
        assert read_all(idle[0]) == b""  # they evict each other


IDLE = f"""
import os, socket, sys
os.setgroups([]); os.setgid(65534); os.setuid(65534)
socks = [socket.socket(socket.AF_UNIX) for _ in range(110)]
for sock in socks:
    sock.connect("s")
socks[0].settimeout({DEADLINE_S})
socks[0].recv(1)
print("evicted", flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_idle_connections_of_another_user_do_not_evict_root(tmp_path):
    tmp_path.chmod(0o755)
    path = str(tmp_path / "s")
    with (
        serving(tcp=None, unix=path, access=sockets.PUBLIC) as listener,
        unix(path) as sock,
        waiting(listener, sock),
        subprocess.Popen(
            [sys.executable, "-c", IDLE], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as intruder,
    ):
        assert intruder.stdout.readline() == b"evicted\n"
        with unix(path) as late:
            assert exchange(late, {"action": "put", "value": "x"})[0]["ok"]
        intruder.communicate()


def test_evicted_clients_in_long_requests_release_their_threads():
    """Each such thread exits only when it notices the disconnect itself."""
    with serving(has_secret=True, cap=1, node=BlockingNode()) as listener, contextlib.ExitStack() as stack:
        for _ in range(1 + acceptor._HEADROOM):
            sock = stack.enter_context(connect(listener.port))
            sock.sendall(b'{"action": "wait"}\n')
            assert listener.node.waiting.wait(DEADLINE_S)
            listener.node.waiting.clear()
        wait_until(lambda: len(listener._listeners[0].connections) == 1)
        with connect(listener.port) as late:
            assert exchange(late, {"action": "state"})[0]["ok"]


def test_tcp_clients_do_not_count_against_the_unix_socket_limit(tmp_path):
    path = str(tmp_path / "s")
    with serving(unix=path, cap=1) as listener, connect(listener.port) as tcp:
        exchange(tcp, {"action": "put", "value": ""})  # from now on it cannot be evicted to make room
        with unix(path) as sock:
            assert exchange(sock, {"action": "put", "value": ""})[0]["ok"]


def test_client_over_the_limit_gets_busy():
    with serving(cap=1) as listener, connect(listener.port) as old:
        exchange(old, {"action": "put", "value": ""})
        with connect(listener.port) as new:
            assert json.loads(read_all(new))["error"]["code"] == "busy"
        assert exchange(old, {"action": "state"})[0]["ok"]


def test_client_that_never_reads_blocks_only_its_own_thread():
    node = Node()
    node.do_state = lambda request: {"state": "x" * 2_000_000}
    with serving(node=node) as listener:
        limit_send_buffer(listener)
        with connect(listener.port) as greedy, connect(listener.port) as other:
            for sock in (greedy, other):  # only later requests share the dispatcher
                exchange(sock, {"action": "put", "value": ""})
            greedy.sendall(b'{"action":"state"}\n')
            assert greedy.recv(1, socket.MSG_PEEK)
            assert exchange(other, {"action": "put", "value": ""})[0]["ok"]


def test_pipelined_requests_are_dropped_after_a_disconnect():
    with serving() as listener:
        with connect(listener.port) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            sock.sendall(b'{"action":"wait"}\n' + b'{"action":"put","value":""}\n' * 1000)
            assert listener.node.waiting.wait(DEADLINE_S)
        listener.node.release.set()
        wait_until(lambda: not len(listener._listeners[0].connections))
        assert len(listener.node.received) <= 2


def test_blocking_request_does_not_delay_other_clients():
    with serving() as listener, connect(listener.port) as slow, connect(listener.port) as quick:
        for sock in (slow, quick):  # only later requests share the dispatcher
            exchange(sock, {"action": "state"})
        slow.sendall(b'{"action":"wait"}\n')
        assert listener.node.waiting.wait(DEADLINE_S)
        assert exchange(quick, {"action": "state"})[0]["ok"]
        listener.node.release.set()
        assert json.loads(read_line(slow))["waited"]


def test_close_lets_a_request_in_flight_finish():
    with serving() as listener, connect(listener.port) as sock, connect(listener.port) as idle:
        exchange(idle, {"action": "state"})
        sock.sendall(b'{"action":"wait"}\n')
        assert listener.node.waiting.wait(DEADLINE_S)
        closer = threading.Thread(target=listener.close, args=(LONG_S,), daemon=True)
        closer.start()
        assert read_all(idle) == b""
        listener.node.release.set()
        assert json.loads(read_all(sock))["waited"]
        closer.join()


def test_close_respects_its_deadline():
    with serving() as listener, connect(listener.port) as sock:
        sock.sendall(b'{"action":"wait"}\n')
        assert listener.node.waiting.wait(DEADLINE_S)
        assert_returns(listener.close, 0.05)
        assert read_all(sock) == b""


@pytest.mark.parametrize("has_secret", [False, True])
@pytest.mark.parametrize("earlier_requests", [0, 1])  # the dispatcher may read all but the first
def test_p8_exception_for_an_unauthenticated_client_closes_only_its_connection(
    monkeypatch, has_secret, earlier_requests
):
    errors = []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    node = Node()
    node.do_status = lambda request: 1 // 0
    with serving(has_secret, node=node) as listener:
        with connect(listener.port) as sock:
            exchange(sock, *[{"action": "state"}] * earlier_requests)
            sock.sendall(b'{"action":"status"}\n')
            assert read_all(sock) == b""
        with connect(listener.port) as sock:
            assert all(reply["ok"] for reply in exchange(sock, {"action": "state"}, {"action": "state"}))
    assert errors == []


def test_exception_for_an_authenticated_client_reaches_the_excepthook(monkeypatch, tmp_path):
    errors = []
    seen = threading.Event()
    monkeypatch.setattr(threading, "excepthook", lambda args: (errors.append(args.exc_type), seen.set()))
    node = Node()
    node.do_state = lambda request: 1 // 0
    path = str(tmp_path / "s")
    with serving(unix=path, node=node), socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(DEADLINE_S)
        sock.connect(path)
        sock.sendall(b'{"action":"state"}\n')
        assert read_all(sock) == b""
        assert seen.wait(DEADLINE_S) and errors == [ZeroDivisionError]


def test_open_command_port_logs_a_warning(caplog):
    with caplog.at_level(logging.WARNING), serving() as listener:
        assert f"port {listener.port}" in caplog.text
    caplog.clear()
    with caplog.at_level(logging.WARNING), serving(has_secret=True):
        assert caplog.text == ""


def test_p8_insecure_remote_port_allows_only_public_actions():
    with serving(tcp=("0.0.0.0", 0), insecure=True) as listener, connect(listener.port) as sock:
        put, state = exchange(sock, {"action": "put", "value": ""}, {"action": "state"})
        assert (put["error"]["code"], state["ok"]) == ("not_allowed", True)


def test_p8_remote_command_port_requires_a_secret():
    with pytest.raises(UsageError, match='"command_port".*there is no secret'):
        CommandServer(("0.0.0.0", 0), None, Node())


# --- the unix socket


def test_daemon_user_has_write_access_on_the_unix_socket(tmp_path):
    path = str(tmp_path / "run" / "command.sock")
    with serving(has_secret=True, tcp=None, unix=path) as listener:
        assert listener.port is None
        with unix(path) as sock:
            assert exchange(sock, {"action": "put", "value": "x"})[0]["ok"]
            caller = listener.node.received[0][1]
            assert (caller.can_write, caller.transport, caller.is_local) == (True, "unix", True)
            assert caller.who.endswith(f"@{socket.gethostname()}")
        assert os.stat(path).st_mode & 0o777 == 0o600
    assert not os.path.exists(path)


@contextlib.contextmanager
def as_user(uid, gid):
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(gid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("daemon", [0, 4000], ids=["root", "not in the group"])
@pytest.mark.parametrize("gid, reached", [(4242, "command.sock"), (4000, "command.public.sock")])
def test_p8_only_the_group_reaches_the_command_socket(daemon, gid, reached):
    with tempfile.TemporaryDirectory(dir="/tmp") as top, contextlib.ExitStack() as stack:
        directory = os.path.join(top, "data")
        os.mkdir(directory)
        os.chown(directory, daemon, daemon)
        for each in (top, directory):
            os.chmod(each, 0o755)
        path = os.path.join(directory, "command.sock")
        with as_user(daemon, daemon):
            stack.enter_context(sockets.bind_unix(path, sockets.Access(group=4242)))
            stack.enter_context(sockets.bind_unix(unix_socket.public_socket(path), sockets.PUBLIC))
        with as_user(4001, gid), socket.socket(socket.AF_UNIX) as client:
            unix_socket.connect_command(client, path)
            assert client.getpeername().endswith(reached)


def test_p8_public_socket_refuses_descriptors_or_survives_an_exec(tmp_path):
    """Which of the two depends on the kernel. The connection is not accepted yet."""
    path = str(tmp_path / "s")
    with sockets.bind_unix(path, sockets.PUBLIC) as listener, unix(path) as client:
        try:
            socket.send_fds(client, [b"x"], [client.fileno()])
        except PermissionError:
            is_refused = True
        else:
            is_refused = False
        assert is_refused != listener.get_inheritable()


def test_socket_path_can_exceed_107_bytes(tmp_path):
    path = str(tmp_path / ("d" * 100) / ("e" * 60) / "command.sock")
    os.makedirs(os.path.dirname(path))
    with serving(tcp=None, unix=path), unix(path) as sock:
        assert exchange(sock, {"action": "state"})[0]["ok"]


def test_stale_socket_is_replaced_but_other_files_are_not(tmp_path):
    path = tmp_path / "command.sock"
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    with serving(tcp=None, unix=str(path)), unix(str(path)) as sock:
        assert exchange(sock, {"action": "state"})[0]["ok"]
    path.write_text("precious")
    with pytest.raises(UsageError, match="the path exists and is not a socket; move it away"):
        CommandServer(("127.0.0.1", 0), str(path), Node())
    assert path.read_text() == "precious"


def test_failed_bind_leaks_no_descriptor(tmp_path):
    (tmp_path / "taken").write_text("")
    gc.disable()
    try:
        before = os.listdir("/proc/self/fd")
        for tcp, path in ((("192.0.2.1", 0), None), (("127.0.0.1", 0), str(tmp_path / "taken"))):
            with pytest.raises(UsageError):
                CommandServer(tcp, path, Node(), has_secret=True)
        assert os.listdir("/proc/self/fd") == before
    finally:
        gc.enable()


def test_enospc_on_bind_raises_disk_full(tmp_path, monkeypatch):
    def bind(sock, path, access):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(sockets, "_listen_at", bind)
    with pytest.raises(DiskFull, match="no space left on device"):
        CommandServer(None, str(tmp_path / "s"), Node())


@pytest.mark.parametrize(
    "local_ip, source, is_local",
    [
        ("127.0.0.2", "127.0.0.1", True),
        ("::1", "::1", True),
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
    ],
)
def test_local_client_is_recognized_by_socket_addresses(local_ip, source, is_local):
    class Accepted:
        @staticmethod
        def getsockname():
            return (local_ip, 10000)

    assert permissions.tcp_caller(Accepted(), (source, 40000), is_open=True).is_local is is_local


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    "identity, can_write",
    [
        ((65534, 65534, []), False),
        ((65534, 4242, []), True),
        ((65534, 65534, [7, 4242]), True),
    ],
)
def test_other_users_need_the_group_for_write_access(monkeypatch, identity, can_write):
    """Credentials are captured at connect time, so a child process drops root first."""
    monkeypatch.setattr(permissions, "group_id", lambda name: 4242)
    name = f"\0raftctl-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(name)
        listener.listen()
        child = os.fork()
        if child == 0:
            try:
                os.setgroups(identity[2])
                os.setresgid(identity[1], identity[1], identity[1])
                os.setresuid(identity[0], identity[0], identity[0])
                with socket.socket(socket.AF_UNIX) as sock:
                    sock.connect(name)
                    sock.recv(1)
            finally:
                os._exit(0)
        accepted, _ = listener.accept()
        with accepted:
            caller = permissions.unix_caller(accepted)
        os.waitpid(child, 0)
    assert (caller.can_write, caller.transport) == (can_write, "unix")


def test_daemon_user_skips_the_group_lookup(monkeypatch):
    monkeypatch.setattr(permissions, "group_id", lambda name: pytest.fail("looked the group up"))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert permissions.unix_caller(ours).can_write


def test_missing_group_has_no_members():
    with socket.socket() as unused:
        assert permissions.is_in_group(unused, 0, None) is False
    assert permissions.group_id("no-such-group-anywhere") is None


# --- line framing and errors


@pytest.mark.parametrize("cut", range(1, 12))
def test_lines_are_reassembled_across_reads(cut):
    data = b"first\r\nsecond\n"
    reader = LineReader(100)

    def lines(part):
        reader.receive(part)
        found = []
        while (line := reader.next_line()) is not None:
            found.append(line)
        return found

    assert lines(data[:cut]) + lines(data[cut:]) == [b"first\r", b"second"]
    reader.receive(b"rest")
    reader.receive(b"")
    assert reader.next_line() == b"rest"
    assert reader.next_line() is None and reader.at_eof


@pytest.mark.parametrize("data", [b"x" * 11, b"x" * 11 + b"\n"])
def test_oversized_line_is_rejected_with_or_without_newline(data):
    reader = LineReader(10)
    reader.receive(data)
    with pytest.raises(ProtocolError):
        reader.next_line()


def test_error_codes_have_the_documented_exit_statuses():
    assert {code: status for code, (status, _) in ERROR_CODES.items()} == {
        "not_found": 1,
        "compare_failed": 1,
        "refused": 1,
        "bad_request": 2,
        "unknown_action": 2,
        "too_large": 2,
        "no_leader": 4,
        "not_initialized": 4,
        "timeout": 4,
        "busy": 4,
        "stopping": 4,
        "store_full": 4,
        "cluster_conflict": 4,
        "unknown_outcome": 5,
        "not_allowed": 6,
        "internal": 70,
    }


def test_error_round_trips():
    error = CommandError("compare_failed", "no", "retry", revision=4, reason="paused")
    decoded = from_reply({"ok": False, "error": error.as_object()})
    assert (decoded.code, decoded.message, decoded.hint) == ("compare_failed", "no", "retry")
    assert (decoded.revision, decoded.reason) == (4, "paused")
    assert decoded.exit_status == 1


@pytest.mark.parametrize(
    "reply",
    [
        {},
        {"error": None},
        {"error": {"code": "future_code"}},
        {"error": {"code": ["x"]}},
    ],
)
def test_unknown_error_is_treated_as_refused(reply):
    assert from_reply(reply).code == "refused"


def test_other_errors_map_to_codes_by_exit_status():
    assert from_error(TimedOut("none")).code == "no_leader"
    assert from_error(UsageError("bad")).code == "bad_request"
    assert from_error(ProtocolError("x")).code == "refused"


def test_keep_alive_detects_a_vanished_client_within_minutes(monkeypatch):
    seen = EventLog()
    prepare = rpc.keep_alive
    monkeypatch.setattr(rpc, "keep_alive", lambda sock: (prepare(sock), seen(sock))[0])
    with serving() as listener, connect(listener.port) as client:
        exchange(client, {"action": "state"})
        sock = seen.wait(lambda sock: True)
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        idle, interval, count = [sock.getsockopt(socket.IPPROTO_TCP, option) for option in options]
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert idle + interval * count <= 180


def test_long_line_is_not_copied_on_every_read(monkeypatch):
    contents = LineReader.contents.fget
    copied = []
    monkeypatch.setattr(
        LineReader, "contents", property(lambda self: (copied.append(self.buffered), contents(self))[1])
    )
    with serving() as listener, connect(listener.port) as client:
        line = json.dumps({"action": "put", "key": "k", "value": "x" * 300_000}).encode() + b"\n"
        for start in range(0, len(line), 10_000):
            client.sendall(line[start : start + 10_000])
        assert json.loads(read_line(client))["ok"] is True
    assert max(copied, default=0) <= PUBLIC_LINE_LIMIT
