"""The command client: finding and verifying the daemon, and error handling."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pickle
import socket
import struct
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.config_files import write_config
from support.fake_daemon import FakeDaemon
from support.fake_network import DEADLINE_S
from support.keys import write_secret
from support.paths import TOP

from raftctl import actions, client, ipc
from raftctl.client import CommandClient, ConnectFailure, Daemon, at
from raftctl.config import installed_unit, locate
from raftctl.config.loader import load
from raftctl.net import protocol, unix_socket
from raftctl.net.rpc import CommandServer
from raftctl.util.errors import OutcomeUnknown, RaftctlError, Unreachable, UsageError

NODE = {"address": "tcp://localhost:8089", "dataDir": "d"}


def find(config):
    return client.find(argparse.Namespace(config=config, node=None))


def unreachable_message(daemon, timeout_s=1.0):
    with pytest.raises(Unreachable) as caught:
        daemon.call(actions.STATE, actions.Empty(), timeout_s)
    return str(caught.value)


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


def daemon_at(*endpoints):
    return Daemon(endpoints, "raftctl -c c.json start")


def test_absent_daemon_hint_names_the_start_command(tmp_path):
    message = unreachable_message(daemon_at(("unix", str(tmp_path / "s"))))
    assert message.endswith("; start one: raftctl -c c.json start")


@pytest.mark.slow
def test_running_supervisor_replaces_the_start_hint(tmp_path):
    path = str(tmp_path / "command.sock")
    daemon = daemon_at(("unix", path))._replace(data_dirs=("/nowhere", str(tmp_path)))
    with ipc.announce_supervisor(str(tmp_path)):
        starting = unreachable_message(daemon)
        with socket.socket(socket.AF_UNIX) as hung:
            hung.bind(path)
            hung.listen()
            timed_out = unreachable_message(daemon, 0.01)
    assert "supervisor is running: the node is starting" in starting
    assert "supervisor is running: the node is hung" in timed_out
    os.unlink(path)
    assert unreachable_message(daemon).endswith("; start one: raftctl -c c.json start")


SERVICE = "systemctl start raftctl, or see why it is down: systemctl status raftctl"


@pytest.mark.parametrize(
    ("second_line", "expected"),
    [
        ("# for {path}", SERVICE),
        ("# for {path} --node tcp://h1:8089", SERVICE),
        ("# for {path}.other", "raftctl -c {path} start"),
        ("[Unit]", "raftctl -c {path} start"),
    ],
)
def test_start_hint_prefers_the_installed_service(second_line, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    path = tmp_path / "c.json"
    path.write_text('{"address": "tcp://localhost:8089", "dataDir": "d"}')
    unit = installed_unit.MARKER + "\n" + second_line.format(path=path) + "\n"
    (tmp_path / "raftctl.service").write_text(unit)
    location = locate.locate(str(path), {})
    assert installed_unit.start_hint(location) == expected.format(path=path)
    (tmp_path / "raftctl.service").unlink()
    assert installed_unit.start_hint(location) == f"raftctl -c {path} start"


@pytest.mark.parametrize(
    ("unit", "expected"),
    [
        ("[Service]\nUser=web\n", "web"),
        ("[Service]\n", None),
        (None, "written"),
    ],
)
def test_service_user_comes_from_the_unit(unit, expected, tmp_path, monkeypatch):
    """`--run-as` is recorded only in the unit, not in the configuration file."""
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    path = tmp_path / "c.json"
    path.write_text('{"address": "tcp://localhost:8089", "dataDir": "d", "user": "written"}')
    if unit is not None:
        (tmp_path / "raftctl.service").write_text(f"{installed_unit.MARKER}\n# for {path}\n{unit}")
    assert installed_unit.service_user(load(str(path), environ={}).nodes[0]) == expected


def test_hung_daemon_hint_does_not_suggest_starting_it(listener, monkeypatch):
    monkeypatch.setattr(client, "_GRACE_S", 0.0)
    message = unreachable_message(daemon_at(("tcp", *listener.getsockname())), 0.1)
    assert "no reply from" in message and "--timeout" in message and "start" not in message


@pytest.mark.skipif(os.geteuid() == 0, reason="root bypasses file permissions")
def test_inaccessible_socket_suggests_sudo(tmp_path):
    (tmp_path / "closed").mkdir(mode=0)
    assert "use sudo" in unreachable_message(daemon_at(("unix", str(tmp_path / "closed" / "s"))))


def test_denied_hint_does_not_suggest_starting_the_daemon():
    hint = daemon_at().explain("", ConnectFailure.DENIED)
    assert "use sudo" in hint and "start" not in hint


def test_bad_reply_hint_mentions_the_command_port(listener):
    daemon = at("127.0.0.1", listener.getsockname()[1])
    assert "command_port" in daemon.explain("invalid reply", ConnectFailure.BAD_REPLY)


def test_unreachable_host_hint_mentions_the_firewall():
    assert "firewall" in unreachable_message(at("a..b", 10000))


def test_hung_resolver_does_not_outlast_the_timeout(monkeypatch):
    release = threading.Event()
    monkeypatch.setattr(client, "_GRACE_S", 0.0)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: release.wait(DEADLINE_S))
    message = unreachable_message(at("h9", 10000), 0.1)
    assert not release.is_set() and "name lookup timed out" in message
    release.set()


def test_refused_remote_port_hint_mentions_command_host():
    assert "command_host" in at("h2", 10000).explain("", ConnectFailure.REFUSED)


def assert_no_request_is_sent(daemon, listener, cause):
    with pytest.raises(client.DaemonUnreachable) as caught:
        daemon.call(actions.STATE, actions.Empty(), 1.0)
    assert caught.value.cause is cause
    with listener.accept()[0] as accepted:
        assert accepted.recv(100) == b""


@pytest.mark.skipif(os.geteuid() != 0, reason="takes a port as another user")
@pytest.mark.parametrize("has_secret", [False, True])
@pytest.mark.parametrize("by_host_and_port", [False, True])
def test_p8_port_held_by_another_user_gets_no_request(tmp_path, has_secret, by_host_and_port):
    os.seteuid(1234)
    try:
        taken = socket.create_server(("127.0.0.1", 0))
        impostor = FakeDaemon(state={"state": "LEADER"})
    finally:
        os.seteuid(0)
    if has_secret:
        write_secret(tmp_path / "secret")
    (tmp_path / "d").mkdir()

    def daemon_with(port):
        config = write_config(tmp_path, {**NODE, "command_port": port})
        return at("localhost", port, config) if by_host_and_port else find(config)

    with taken, impostor:
        assert_no_request_is_sent(daemon_with(taken.getsockname()[1]), taken, ConnectFailure.WRONG_USER)
        # The owner of the data directory is trusted to run the node.
        os.chown(tmp_path / "d", 1234, 1234)
        assert daemon_with(impostor.port).call(actions.STATE, actions.Empty(), DEADLINE_S).state == "LEADER"


def test_p8_host_and_port_are_verified_only_if_a_local_node_has_that_port(tmp_path, listener, monkeypatch):
    monkeypatch.setattr("raftctl.net.sockets.listeners", lambda host, port: {54321})
    port = listener.getsockname()[1]
    config = write_config(
        tmp_path,
        {
            "nodes": [
                {"address": "tcp://localhost:8090", "dataDir": "e", "command_port": 1},
                {**NODE, "command_port": port},
            ]
        },
    )
    monkeypatch.setenv("RAFTCTL_CONFIG", config)
    assert_no_request_is_sent(at("127.0.0.1", port), listener, ConnectFailure.WRONG_USER)
    with FakeDaemon(state={"state": "LEADER"}) as other:
        assert at("127.0.0.1", other.port).call(actions.STATE, actions.Empty(), DEADLINE_S).state == "LEADER"


def test_broken_configuration_stops_a_request_by_host_and_port_only_if_it_was_named(tmp_path, monkeypatch):
    config = tmp_path / "c.json"
    config.write_text("{")
    monkeypatch.setenv("RAFTCTL_CONFIG", str(config))
    assert at("h2", 10000).endpoints == (("tcp", "h2", 10000),)
    with pytest.raises(UsageError):
        at("h2", 10000, str(config))


@pytest.fixture
def remote_peers(monkeypatch):
    """Make each connection of the client appear to lead to another host."""
    monkeypatch.setattr(socket.socket, "getpeername", lambda sock: ("192.0.2.1", 10000))


@pytest.mark.usefixtures("remote_peers")
def test_p2_configured_command_port_on_another_host_gets_no_request(tmp_path, listener):
    """If "command_host" is a virtual IP, a standby must not report the leader's state as its own."""
    config = write_config(tmp_path, {**NODE, "command_port": listener.getsockname()[1]})
    assert_no_request_is_sent(find(config), listener, ConnectFailure.NOT_LOCAL)


@pytest.mark.usefixtures("remote_peers")
def test_host_and_port_may_name_another_host_with_the_same_command_port(tmp_path):
    with FakeDaemon(state={"state": "LEADER"}) as other:
        daemon = at("127.0.0.1", other.port, other.config(tmp_path))
        assert daemon.call(actions.STATE, actions.Empty(), DEADLINE_S).state == "LEADER"


class Restarting:
    """A fake `CommandClient` that connects on the third attempt."""

    tries = 0

    def __init__(self, endpoints, **options):
        Restarting.tries += 1

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def call(self, action, request):
        if Restarting.tries < 3:
            raise client.DaemonUnreachable("no daemon at s", ConnectFailure.REFUSED)
        return {"state": "FOLLOWER"}


def test_p6_command_in_a_hook_waits_for_the_node_to_restart(monkeypatch):
    monkeypatch.setattr(client, "CommandClient", Restarting)
    monkeypatch.setattr(Restarting, "tries", 0)
    unreachable_message(daemon_at(("unix", "s")), timeout_s=60)
    assert Restarting.tries == 1, "outside a hook, the command fails immediately"
    monkeypatch.setenv("RAFTCTL_EVENT", "follower")
    assert daemon_at(("unix", "s")).call(actions.STATE, actions.Empty(), 60) == {"state": "FOLLOWER"}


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
        config = write_config(tmp_path, {**NODE, "dataDir": ".", "command_port": server.port})
        with find(config).open(DEADLINE_S) as local:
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


def test_error_reply_is_read_even_if_sending_failed():
    def busy(sock):
        sock.sendall(b'{"ok":false,"error":{"code":"busy","message":"full","hint":""}}\n')

    with stub(busy) as port, CommandClient([tcp(port)]) as client:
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


def test_client_avoids_slow_imports():
    code = "import sys, raftctl.client; print(*sorted(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", f"import sys; sys.path.insert(0, {str(TOP)!r}); {code}"],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    loaded = set(done.stdout.split())
    heavy = {"hmac", "hashlib", "logging", "threading", "subprocess", "ssl", "socketserver", "random"}
    assert loaded & heavy == set()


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
    monkeypatch.setattr("raftctl.client._connect", lambda *_: socket.socket())  # as after a reset
    client = CommandClient([("tcp", "127.0.0.1", 1)], is_trusted_uid=lambda uid: True)
    with client, pytest.raises(Unreachable, match="transport endpoint is not connected"):
        client.request({"action": "state"})


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("no_leader", client.Unavailable),
        ("stopping", client.Unavailable),
        ("bad_request", client.NothingChanged),
        ("unknown_outcome", OutcomeUnknown),
    ],
)
def test_public_client_tells_what_became_of_a_failed_write(tmp_path, code, expected):
    with FakeDaemon(put={"code": code}) as daemon, client.connect(daemon.config(tmp_path)) as cluster:
        with pytest.raises(expected) as caught:
            cluster.put("k", "v")
        assert type(caught.value) is expected and len(daemon.requests) == 1


@pytest.mark.parametrize("code", ["no_leader", "bad_request", "compare_failed", "unknown_outcome"])
def test_errors_of_the_public_client_survive_pickling(tmp_path, code):
    """A process pool hangs if it cannot unpickle a worker's exception."""
    with (
        FakeDaemon(put={"code": code, "reason": "why", "revision": 7}) as daemon,
        client.connect(daemon.config(tmp_path)) as cluster,
        pytest.raises(RaftctlError) as caught,
    ):
        cluster.put("k", "v")
    error = caught.value
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_watch_discards_a_reply_that_ends_between_two_pages():
    def reply(version, *, more):
        page = {"entries": [{"key": "k", "value": "v", "revision": version}], "more": more}
        head = {"ok": True, "stream": "entries", "version": str(version), "agesMs": {}, "unchangedMs": 0}
        return f"{json.dumps(head)}\n{json.dumps(page)}\n".encode()

    def serve():
        for replies in ([reply(1, more=False), reply(2, more=True)], [reply(3, more=False)]):
            with server.accept()[0] as sock:
                for data in replies:
                    sock.recv(65536)
                    sock.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(DEADLINE_S)
        pool.submit(serve)
        with client.Client(daemon_at(("tcp", *server.getsockname())), DEADLINE_S) as cluster:
            states = cluster.watch("k")
            assert [next(states), next(states)] == [[("k", b"v", 1)], [("k", b"v", 3)]]
