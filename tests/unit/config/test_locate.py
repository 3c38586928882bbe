"""A command finds the daemon's socket from the configuration file, without DNS."""

from __future__ import annotations

import argparse
import json
import os
import random
import socket

import pytest
from support.keys import write_secret

from raftctl import client
from raftctl.cli.data.backup import read_backup
from raftctl.cli.install import check_config, rolling_restart
from raftctl.cli.install.systemd_host import SystemdHost
from raftctl.cli.install.unit_file import render
from raftctl.config import locate as default_paths
from raftctl.config import own_address
from raftctl.config.loader import load, locate_node, pick
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.util.errors import NotAllowed, UsageError

LOCAL = {"address": "tcp://localhost:8089"}
THREE = ["tcp://h1:8089", "tcp://h2:8089", "tcp://h3:8089"]
FILES = {
    "the shortest": LOCAL,
    "one of three": {"address": "tcp://h2:8089", "clusterNodes": THREE, "insecure": True},
    "a list alone": {"clusterNodes": ["tcp://127.0.0.1:8089"]},
    "all else": {
        "ADDRESS": "tcp://127.0.0.1:8089",
        "dataDir": "data",
        "command_port": 8090,
        "name": "n1",
        "command_host": "127.0.0.1",
        "secretFile": "s",
        "takeover delay": 0,
        "description": "Käse",
    },
    "a cluster": {"dataDir": "d", "nodes": [LOCAL, {"address": "tcp://localhost:8091", "name": "b"}]},
    "a cluster at home": {"nodes": [{**LOCAL, "dataDir": "/d"}, {"address": "tcp://localhost:8091"}]},
}
VALUES = [
    0,
    1,
    8090,
    65536,
    1.5,
    True,
    None,
    "",
    "x",
    "h1",
    "~/x",
    "../up",
    "tcp://h1:8089",
    "tcp://h1:0",
    "tcp://[::1]:8089/",
    "TCP://H1:8089",
    "tcp://127.0.0.1:08089",
    "8089",
    "h1:8090",
    "[::1]",
    "1 s",
    [],
    {},
    ["x"],
    ["h1", "h2"],
    THREE,
    ["tcp://h1:1", "tcp://h1:2"],
    [LOCAL],
    [LOCAL, {"Address": "tcp://localhost:8091"}],
]
NAMES = [
    "address",
    "command_port",
    "command_host",
    "name",
    "clusterNodes",
    "dataDir",
    "secretFile",
    "Nodes",
    "serviceName",
    "takeover delay",
    "join",
    "events",
]


def find_location(*arguments):
    return default_paths.locate(*arguments) or locate_node(*arguments)


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Write a configuration; return its path."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    write_secret(tmp_path / "s")
    path = tmp_path / "c.json"

    def write(content):
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return str(path)

    return write


@pytest.fixture
def no_resolver(monkeypatch):
    def look_up(*_, **__):
        raise AssertionError("a look-up")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def check_as_daemon(path, choice):
    """Compare with the loader's result; return False if the loader rejects the file."""
    try:
        is_own = own_address.assume("127.0.0.1", "h1")
        node = pick(load(path, environ=os.environ, bind_problem=is_own), choice)
    except UsageError:
        return False
    found = find_location(path, os.environ, choice)
    assert default_paths.command_socket(node) in found.sockets, path
    assert node.data_dir in found.data_dirs
    assert (found.command_port, found.command_host) == (node.command_port, node.command_host)
    assert found.service_name == node.service_name
    return True


@pytest.mark.usefixtures("no_resolver")
@pytest.mark.parametrize("name", FILES)
def test_client_looks_where_the_daemon_binds(file, name):
    path = file(FILES[name])
    for choice in ("8089", "8091") if "nodes" in FILES[name] else (None,):
        assert check_as_daemon(path, choice)


@pytest.mark.slow
def test_locate_agrees_with_the_loader_on_valid_files(file, monkeypatch):
    monkeypatch.setattr(own_address, "find_bind_problem", own_address.assume("127.0.0.1", "h1"))
    defaults = {**load.__kwdefaults__, "bind_problem": own_address.find_bind_problem}
    monkeypatch.setattr(load, "__kwdefaults__", defaults)
    draw = random.Random(20261220)
    taken = 0
    for _ in range(2400):
        content = {**draw.choice(list(FILES.values())), "insecure": True}
        for _ in range(draw.choice((1, 1, 2))):
            content[draw.choice(NAMES)] = draw.choice(VALUES)
        choice = draw.choice(("8089", "tcp://localhost:8091", "b")) if "nodes" in content else None
        taken += check_as_daemon(file(content), choice)
    # Guard against comparing nothing.
    assert taken > 100


def test_locate_rejects_the_node_choices_that_the_loader_rejects(file):
    path = file(
        {"nodes": [{"address": "tcp://localhost:8089", "name": "db"}, {"address": "tcp://127.0.0.1:8090"}]}
    )
    for locate in (
        lambda: find_location(path, os.environ, "localhost"),
        lambda: pick(load(path, environ=os.environ), "localhost"),
    ):
        with pytest.raises(UsageError, match='no node matches "localhost"'):
            locate()


@pytest.mark.usefixtures("no_resolver")
def test_locate_needs_no_resolver(file, tmp_path):
    """`state` must find a running daemon while DNS is down."""
    found = find_location(file({"clusterNodes": THREE}), os.environ)
    assert os.path.join(default_paths.SYSTEM_DATA, "8089", "command.sock") in found.sockets
    several = file({"clusterNodes": ["tcp://h1:8089", "tcp://h2:8090"], "dataDir": "d"})
    assert find_location(several, os.environ).sockets == (str(tmp_path / "d" / "command.sock"),)


@pytest.mark.usefixtures("no_resolver")
def test_port_with_a_socket_wins(file, tmp_path, monkeypatch):
    monkeypatch.setattr(default_paths, "SYSTEM_DATA", str(tmp_path / "system"))
    directory = tmp_path / "system" / "8090"
    directory.mkdir(parents=True)
    (directory / "command.sock").touch()
    for keys in (
        {"clusterNodes": ["tcp://h1:8089", "tcp://h2:8090"]},
        {"clusterNodes": ["tcp://h1:8089", "tcp://h2:8089"], "witness": "tcp://h3:8090"},
    ):
        assert find_location(file(keys), os.environ).data_dir == str(directory)


def test_invalid_unrelated_keys_do_not_hide_the_daemon(file):
    content = {**LOCAL, "dataDir": "/d", "events": {"leeder": 7}, "electon min": None}
    assert find_location(file(content), os.environ).sockets == ("/d/command.sock",)
    with pytest.raises(UsageError):
        load(file(content), environ=os.environ)


@pytest.mark.parametrize(
    "content, choice, why",
    [
        ({"address": "udp://h1:8089"}, None, '"address": "udp://h1:8089" is not a valid address'),
        ({}, None, '"address" is missing'),
        ({"clusterNodes": []}, None, '"clusterNodes": '),
        (FILES["a cluster"], None, "has 2 nodes; choose one with --node"),
        ("[]", None, "not a JSON object"),
        (FILES["a cluster"], "h9", 'no node matches "h9"'),
        ("{", None, "line 1, column 2"),
        ({**LOCAL, "command_port": "x"}, None, '"command_port": expected an unquoted integer'),
        ({**LOCAL, "command_port": 8090, "command_host": 5}, None, '"command_host": expected a string'),
    ],
)
def test_p9_loader_reports_what_locate_cannot_read(file, content, choice, why):
    with pytest.raises(UsageError) as caught:
        find_location(file(content), os.environ, choice)
    assert why in str(caught.value)


def test_root_finds_the_daemon_of_the_files_owner(file, monkeypatch, tmp_path):
    path = file(LOCAL)
    monkeypatch.setattr(default_paths.os, "geteuid", lambda: 0)
    monkeypatch.setattr(default_paths.os, "stat", lambda path: argparse.Namespace(st_uid=65534))
    import pwd

    home = pwd.getpwuid(65534).pw_dir
    assert default_paths.default_data_dirs(path, 8089, {}) == (
        "/var/lib/raftctl/8089",
        f"{home}/.local/state/raftctl/8089",
    )


def test_a_user_finds_the_daemon_of_root(file, monkeypatch):
    monkeypatch.setattr(default_paths.os, "geteuid", lambda: 1000)
    found = default_paths.default_data_dirs(file(LOCAL), 8089, {"XDG_STATE_HOME": "/s"})
    assert [path for directory in found for path in default_paths.sockets_of(directory)] == [
        "/s/raftctl/8089/command.sock",
        "/run/raftctl/8089.sock",
        "/var/lib/raftctl/8089/command.sock",
    ]


@pytest.mark.parametrize(
    "environ, directory",
    [
        ({"HOME": "/h"}, "/h/.config/systemd/user"),
        ({"HOME": "/h", "XDG_CONFIG_HOME": "/c"}, "/c/systemd/user"),
        ({"HOME": "/h", "XDG_CONFIG_HOME": "relative"}, "/h/.config/systemd/user"),
        ({"HOME": "none"}, None),
    ],
)
def test_user_unit_directory_follows_xdg(environ, directory):
    assert default_paths.user_units(environ) == directory


def test_daemon_is_found_after_a_port_change(file, tmp_path):
    """`svcrestart` needs it to acquire the restart lock."""
    previous = tmp_path / "d" / "8089"
    previous.mkdir(parents=True)
    (previous / "instance").write_text("")
    config = file({"dataDir": "d", "nodes": [{"address": "tcp://localhost:8090"}]})
    write_origin(str(previous), Origin(config, "tcp://localhost:8089"))
    options = argparse.Namespace(node=None, config=config)
    assert client.locate_daemon(options).data_dir == str(previous)
    assert client.find(options).endpoints == (("unix", str(previous / "command.sock")),)
    options.timeout = 1.0
    assert client.find_any(options).endpoints == (("unix", str(previous / "command.sock")),)
    (tmp_path / "d" / "8090").mkdir()
    (tmp_path / "d" / "8090" / "instance").write_text("")
    assert client.locate_daemon(options).data_dir == str(tmp_path / "d" / "8090")


def test_daemon_is_found_until_its_data_is_moved(file, tmp_path, monkeypatch):
    """Monitoring and backups must keep working between a change of "dataDir" and the restart."""
    monkeypatch.setattr(default_paths, "SYSTEM_UNITS", str(tmp_path))
    previous = tmp_path / "previous"
    new = tmp_path / "new"
    for directory in (previous, new):  # `new` is a disk that was mounted for this
        directory.mkdir(0o711)
    config = file({**LOCAL, "dataDir": "previous"})
    unit = render(load(config, environ={}), None, ["/bin/sh"])
    (tmp_path / unit.file_name).write_text(unit.text)
    (previous / "instance").write_text("")
    file({**LOCAL, "dataDir": "new"})
    options = argparse.Namespace(node=None, config=config)
    assert client.find(options).endpoints == (("unix", str(previous / "command.sock")),)
    # Neither command may suggest a restart, because the start would fail.
    options = argparse.Namespace(
        node=None, config=config, file=None, as_path=None, json=True, all=False, user=False, timeout=1.0
    )
    host = SystemdHost(True, booted=str(tmp_path), systemctl=("true",))
    for run in (check_config.run, lambda options: rolling_restart.restart(options, host)):
        with pytest.raises(UsageError, match=f"now {new}, but the data is still in {previous};"):
            run(options)
    (new / "instance").write_text("")
    assert client.find(options).endpoints == (("unix", str(new / "command.sock")),)


def test_port_change_is_refused_before_a_restart(file, tmp_path):
    config = file({"dataDir": ".", "nodes": [{"address": "tcp://localhost:8090"}]})
    (tmp_path / "8089").mkdir()
    (tmp_path / "8089" / "instance").write_text("")
    write_origin(str(tmp_path / "8089"), Origin(config, "tcp://localhost:8089"))
    options = argparse.Namespace(
        node=None, config=config, file=None, as_path=None, json=True, all=False, user=False, timeout=1.0
    )
    host = SystemdHost(True, booted=str(tmp_path), systemctl=("true",))
    for run in (check_config.run, lambda options: rolling_restart.restart(options, host)):
        with pytest.raises(UsageError, match=f"still in {tmp_path}/8089; move it to {tmp_path}/8090 "):
            run(options)


def test_other_users_can_check_a_root_service(file, tmp_path, monkeypatch):
    """The default data directory depends on the caller."""
    monkeypatch.setattr(default_paths, "SYSTEM_UNITS", str(tmp_path))
    monkeypatch.setattr(default_paths, "SYSTEM_DATA", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config = file(LOCAL)
    unit = render(load(config, environ={}, as_root=True), None, ["/bin/sh"])
    (tmp_path / unit.file_name).write_text(unit.text)
    (tmp_path / "8089").mkdir()
    (tmp_path / "8089" / "instance").write_text("")
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    options = argparse.Namespace(node=None, config=config, file=None, as_path=None, json=True)
    assert check_config.run(options) == 0


def test_client_does_not_read_the_secret(file, tmp_path):
    """Only the daemon needs it, so an exposed or damaged secret must not break commands."""
    (tmp_path / "secret").write_text("x" * 32)
    (tmp_path / "secret").chmod(0o644)
    options = argparse.Namespace(node=None, config=file({**LOCAL, "dataDir": "d", "command_port": 8090}))
    found = client.find(options)
    assert found.endpoints == (("unix", str(tmp_path / "d" / "command.sock")), ("tcp", "127.0.0.1", 8090))


def test_inaccessible_file_is_not_reported_as_missing(tmp_path):
    directory = tmp_path / "closed"
    directory.mkdir()
    (directory / "c.json").write_text(json.dumps(LOCAL))
    directory.chmod(0)
    user = os.geteuid()
    if user == 0:
        os.seteuid(65534)  # root can enter any directory
    try:
        with pytest.raises(UsageError, match="c.json: permission denied; use sudo"):
            load(str(directory / "c.json"), environ={})
        with pytest.raises(NotAllowed, match="/b: permission denied"):
            read_backup(str(directory / "b"))
    finally:
        os.seteuid(user)
        directory.chmod(0o700)
