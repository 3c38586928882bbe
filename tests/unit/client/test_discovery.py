"""Finding and verifying the daemon, and the hints for one that cannot be reached."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from support.fakes.daemon import FakeDaemon
from support.fakes.peer_sockets import DEADLINE_S
from support.fakes.systemd_host import World
from support.keys import write_secret
from support.paths import TOP
from support.samples.config_files import CLUSTER, write_config

from raftctl import actions, client, ipc
from raftctl.cli.main import main
from raftctl.client import ConnectFailure, Daemon, at, discovery, transport
from raftctl.config import installed_unit, locate
from raftctl.config.loader import load
from raftctl.net import unix_socket
from raftctl.util import selinux
from raftctl.util.errors import Unreachable, UsageError

NODE = {"address": "tcp://localhost:8089", "dataDir": "d"}


def find(config):
    return client.find(client.Selection(config))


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


@pytest.mark.slow
def test_hints_name_the_service_that_a_file_points_into(tmp_path, monkeypatch, capfd, permanent_files):
    world = World(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(world.units))
    nodes = [{**node, "dataDir": f"d{number}"} for number, node in enumerate(CLUSTER["nodes"])]
    write_config(tmp_path, {"serviceName": "pair", "nodes": nodes})
    assert world.install() == 0

    def hints(keys):
        path = write_config(tmp_path, keys, "one.json")
        capfd.readouterr()
        assert main(["-c", path, "state"]) == 3
        (node,) = load(path, environ={}).nodes
        return capfd.readouterr().err, installed_unit.start_command(node), installed_unit.stop_command(node)

    error, start, stop = hints(nodes[1])
    assert "systemctl start pair," in error and error.endswith("systemctl status pair\n")
    assert start == "systemctl start pair"
    # The service may be stopped, and this node started by hand.
    assert stop.startswith("systemctl stop pair;") and "SIGTERM" in stop
    assert not any("systemctl" in hint for hint in hints({**nodes[1], "dataDir": "unrelated"}))


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR])
def test_a_client_works_if_it_cannot_list_the_units(code, tmp_path, monkeypatch, capfd):
    """Under Landlock, or after seteuid(2), access(2) still reports the directory as readable."""
    units = tmp_path / "units"
    units.mkdir()
    listdir = os.listdir

    def list_confined(path):
        if path == str(units):
            raise OSError(code, os.strerror(code), path)
        return listdir(path)

    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(units))
    monkeypatch.setattr(os, "listdir", list_confined)
    with FakeDaemon(get={"key": "k", "value": "v", "revision": 8}) as daemon:
        config = daemon.config(tmp_path, with_socket=True)
        assert main(["-c", config, "get", "k"]) == 0
    assert capfd.readouterr() == ("v", "")
    assert main(["-c", config, "state"]) == 3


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
    monkeypatch.setattr(discovery, "GRACE_S", 0.0)
    # Connect beforehand: on a busy machine, the request could time out before it had a connection.
    with socket.create_connection(listener.getsockname(), DEADLINE_S) as connection:
        monkeypatch.setattr(transport, "_dial", lambda *_: connection)
        message = unreachable_message(daemon_at(("tcp", *listener.getsockname())), 0.1)
    assert "no reply from" in message and "--timeout" in message and "start" not in message


@pytest.mark.skipif(os.geteuid() == 0, reason="root bypasses file permissions")
def test_inaccessible_socket_suggests_sudo(tmp_path):
    (tmp_path / "closed").mkdir(mode=0)
    assert "use sudo" in unreachable_message(daemon_at(("unix", str(tmp_path / "closed" / "s"))))


def test_denied_hint_does_not_suggest_starting_the_daemon():
    hint = daemon_at().explain("", ConnectFailure.DENIED)
    assert "use sudo" in hint and "start" not in hint


@pytest.fixture
def deny(tmp_path, monkeypatch):
    """Deny every unix socket to this process, give it a security context, and return a node's file."""

    def refuse(sock, path):
        raise PermissionError(errno.EACCES, "Permission denied")

    def deny(context):
        if context is not None:
            (tmp_path / "context").write_text(context)
        return str(config)

    config = write_config(tmp_path, NODE)
    monkeypatch.setattr(unix_socket, "connect_unix", refuse)
    monkeypatch.setattr(selinux, "CONTEXT_FILE", str(tmp_path / "context"))
    return deny


@pytest.mark.parametrize("command", ["state", "status --check", "once job --per day -- true"])
def test_command_that_selinux_confines_is_not_told_to_chmod(deny, capfd, command):
    assert main(["-c", deny("system_u:system_r:nrpe_t:s0\0"), *command.split()]) != 0
    message = "".join(capfd.readouterr())
    assert "SELinux" in message and "nrpe_t" in message and "chmod" not in message


@pytest.mark.slow
@pytest.mark.parametrize("is_visible", [True, False])
def test_lead_that_selinux_confines_is_told_so(deny, is_visible):
    config = deny("system_u:system_r:initrc_t:s0\0")
    if is_visible:
        path = Path(locate.lead_socket(client.locate_daemon(client.Selection(config)).sockets[0]))
        path.parent.mkdir(exist_ok=True)
        path.touch()
    # `lead` forks and installs signal handlers, so it gets a process of its own.
    code = f"""
import errno, sys
from raftctl.cli.main import main
from raftctl.net import unix_socket
from raftctl.util import selinux
def refuse(sock, path):
    raise PermissionError(errno.EACCES, "Permission denied")
unix_socket.connect_unix = refuse
selinux.CONTEXT_FILE = {selinux.CONTEXT_FILE!r}
sys.exit(main())
"""
    argv = [sys.executable, "-c", code, "-c", config, "lead", "--", "true"]
    done = subprocess.run(argv, cwd=TOP, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 125
    assert done.stderr.endswith("see: raftctl help selinux\n")


def test_python_client_that_selinux_confines_is_not_told_to_chmod(deny):
    config = deny("system_u:system_r:httpd_t\0")
    with pytest.raises(client.NothingChanged, match=r"SELinux .*\(httpd_t\)"):
        client.Client(find(config)).get("key")


@pytest.mark.parametrize(
    "context",
    [None, "kernel\0", "unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023\0", ":ns:app (enforce)\n"],
)
def test_selinux_is_not_blamed_unless_it_confines_the_process(deny, context):
    message = unreachable_message(find(deny(context)))
    assert "use sudo" in message and "SELinux" not in message


def test_bad_reply_hint_mentions_the_command_port(listener):
    daemon = at("127.0.0.1", listener.getsockname()[1])
    assert "command_port" in daemon.explain("invalid reply", ConnectFailure.BAD_REPLY)


def test_unreachable_host_hint_mentions_the_firewall():
    assert "firewall" in unreachable_message(at("a..b", 10000))


def test_hung_resolver_does_not_outlast_the_timeout(monkeypatch):
    release = threading.Event()
    monkeypatch.setattr(discovery, "GRACE_S", 0.0)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: release.wait(DEADLINE_S))
    message = unreachable_message(at("h9", 10000), 0.1)
    assert not release.is_set() and "name lookup timed out" in message
    release.set()


def test_refused_remote_port_hint_mentions_command_host():
    assert "command_host" in at("h2", 10000).explain("", ConnectFailure.REFUSED)


def assert_no_request_is_sent(daemon, listener, cause):
    with pytest.raises(client.DaemonUnreachable) as caught:
        daemon.call(actions.STATE, actions.Empty(), 1.0)
    assert caught.value.failure is cause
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


@pytest.mark.slow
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
    monkeypatch.setattr(discovery, "CommandClient", Restarting)
    monkeypatch.setattr(Restarting, "tries", 0)
    unreachable_message(daemon_at(("unix", "s")), timeout_s=60)
    assert Restarting.tries == 1, "outside a hook, the command fails immediately"
    monkeypatch.setenv("RAFTCTL_EVENT", "follower")
    assert daemon_at(("unix", "s")).call(actions.STATE, actions.Empty(), 60) == {"state": "FOLLOWER"}
