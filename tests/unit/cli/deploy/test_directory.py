"""Which files of the operator's directory each host gets."""

import json
import os
import socket

import pytest

from raftctl.cli.deploy.directory import read_directory
from raftctl.cli.deploy.messages import SiteFile
from raftctl.config import own_address
from raftctl.config.loader import load_elsewhere
from raftctl.util.errors import UsageError

CONFIG = {"clusterNodes": ["h1", "h2:8090"], "witness": "h3"}


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: pytest.fail(f"resolved {host}"))

    def read(files=(), **keys):
        for name, text in {"config.json": json.dumps({**CONFIG, **keys}), **dict(files)}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return read_directory(str(tmp_path))

    return read


def test_version_control_backups_and_the_secret_are_not_among_the_files(read):
    names = (".git/config", "config.json~", "#a#", "a.sh.bak", "lib/.a.swp", "secret", "lib/a b.sh")
    site = read(dict.fromkeys(names, ""))
    assert site.addresses == {"h1": "tcp://h1:8089", "h2": "tcp://h2:8090", "h3": "tcp://h3:8089"}
    assert sorted(site.files["h1"]) == ["config.json", "lib/a b.sh"]


def test_a_link_is_followed_and_a_file_keeps_its_run_bit(read, tmp_path):
    (tmp_path / ".target").write_text("text")
    (tmp_path / ".target").chmod(0o755)
    (tmp_path / "link").symlink_to(".target")
    assert read().files["h1"]["link"] == SiteFile(b"text", is_executable=True)


def test_a_hosts_directory_overrides_files_for_that_host(read):
    site = read({"a": "shared", "hosts/h2/a": "own", "hosts/h3/b": "own"})
    found = {
        host: {n: f.content for n, f in files.items() if len(n) == 1} for host, files in site.files.items()
    }
    assert found == {"h1": {"a": b"shared"}, "h2": {"a": b"own"}, "h3": {"b": b"own"}}


def test_a_hosts_directory_may_be_spelled_as_in_the_configuration(read):
    assert "a" in read({"hosts/DB1/a": ""}, clusterNodes=["DB1", "DB2"]).files["db1"]


@pytest.mark.parametrize(
    "role", [{}, {"witness": "h4", "clusterNodes": ["h1", "h3"], "priorities": {"h3": 0}}]
)
def test_a_witness_gets_only_what_its_alert_needs(read, role):
    files = {
        "alert.sh": "# see h1.fence\ncurl -H @/etc/raftctl/hook.token -d @/etc/raftctl/config.json",
        **dict.fromkeys(("hook.token", "token", "off.sh", "h1.fence", "redis.password", "up.sh"), ""),
    }
    site = read(files, alert="sh /etc/raftctl/alert.sh", fence="off.sh", events={"leader": "up.sh"}, **role)
    assert sorted(site.files["h3"]) == ["alert.sh", "config.json", "hook.token"]
    assert len(site.files["h1"]) == len(files) + 1


@pytest.mark.parametrize("fence", ["off PASSWORD", {"run": "off PASSWORD", "required": True}, "manual"])
def test_a_witness_gets_the_same_settings_without_the_servers_commands(read, tmp_path, fence):
    keys = {
        **dict.fromkeys(("check", "Monitor", "replication"), "run PASSWORD"),
        "events": {"Leader": "up PASSWORD", "follower": "down PASSWORD", "state change": "note"},
        "fence": fence,
        "alert": "mail",
        "takeover delay": "4 s",
    }
    text = json.dumps({**CONFIG, **keys}) + '\n// "fence": "old PASSWORD"'
    site = read({"config.json": text})
    assert site.files["h1"]["config.json"].content == site.witnesses["h3"] == text.encode()
    reduced = site.files["h3"]["config.json"].content
    assert b"PASSWORD" not in reduced

    path = tmp_path / "config.json"
    before = load_elsewhere(str(path), own_address.assume("h3"))
    path.write_bytes(reduced)
    assert load_elsewhere(str(path), own_address.assume("h3")) == before


def test_the_digest_follows_every_file_but_the_secret(read):
    digests = [
        read(files).digest for files in ({}, {"secret": "x"}, {"hosts/h1/a": "1"}, {"hosts/h1/a": "2"})
    ]
    assert digests[0] == digests[1] and len(set(digests)) == 3


@pytest.mark.parametrize(
    ("keys", "name", "is_needed"),
    [
        ({}, "secret", True),
        ({"same": ["/etc/nginx"]}, "secret", True),
        ({"insecure": True}, "secret", False),
        ({"secret file": "/etc/raftctl/key.pem"}, "key.pem", True),
        ({"secretFile": "/etc/ssl/raftctl.pem"}, "", False),
    ],
)
def test_the_configuration_says_where_the_secret_is(read, keys, name, is_needed):
    site = read(**keys)
    assert (site.secret_name, site.needs_secret) == (name, is_needed)


@pytest.mark.parametrize(
    ("files", "keys", "message"),
    [
        ({}, {"moniter": "true"}, 'unknown key "moniter"'),
        ({}, {"address": "h1"}, 'no "address"'),
        ({"config.json": '{"clusterNode": ["h1"]}'}, {}, 'unknown key "clusterNode"'),
        ({"hosts/h9/a": ""}, {}, "hosts/h9/a"),
        ({"hosts/h1": ""}, {}, "hosts/h1"),
        ({"hosts/h1/secret": ""}, {}, "the same secret"),
        ({"hosts/h1/config.json": "{"}, {}, "hosts/h1/config.json: line 1"),
        ({str(number): "" for number in range(300)}, {}, "more than 200 files"),
    ],
)
def test_a_mistake_in_the_directory_is_named(read, files, keys, message):
    with pytest.raises(UsageError, match=message):
        read(files, **keys)


@pytest.mark.parametrize(
    "make", [os.mkfifo, lambda path: path.symlink_to("gone"), lambda path: path.symlink_to(".")]
)
def test_what_is_not_a_file_is_refused(read, tmp_path, make):
    make(tmp_path / "odd")
    with pytest.raises(UsageError, match="odd"):
        read()


@pytest.mark.parametrize(
    ("agent", "files", "lacks"),
    [
        ("postgres-agent", (), True),
        ("postgres-agent", ("postgres.password",), False),
        ("postgres-agent", ("hosts/h1/postgres.password",), True),
        ("postgres-agent", ("hosts/h1/postgres.password", "hosts/h2/postgres.password"), False),
        ("postgres-agent", ("postgres-agent",), False),
        ("redis-agent", (), True),
        ("redis-agent", ("postgres.password",), True),
        ("redis-agent", ("redis.password",), False),
        ("redis-agent", ("redis-agent",), False),
        ("mysql-agent", ("mysql-agent",), False),
    ],
)
def test_only_a_builtin_agent_needs_a_password_and_on_every_server(read, agent, files, lacks):
    assert read(dict.fromkeys(files, "text"), replication=agent).lacks_password == agent * lacks


def test_a_password_that_is_not_saved_yet_counts_like_its_file_and_reaches_no_witness(read, tmp_path):
    read(replication="postgres-agent")
    site = read_directory(str(tmp_path), {"postgres.password": SiteFile(b"word\n")})
    assert [host for host, files in site.files.items() if "postgres.password" in files] == site.servers
    assert site.servers == ["h1", "h2"]
    assert site == read({"postgres.password": "word\n"}, replication="postgres-agent")


def test_a_hosts_settings_for_postgresql_add_to_the_shared_ones_and_no_witness_gets_any(read):
    files = {"postgresql.conf": "all", "pg_hba.conf": "all", "hosts/DB2/postgresql.conf": "own"}
    site = read(files, clusterNodes=["db1", "DB2"], replication="postgres-agent")
    found = {
        host: {name: file.content for name, file in files.items() if name.endswith(".conf")}
        for host, files in site.files.items()
    }
    shared = {"postgresql.conf": b"all", "pg_hba.conf": b"all"}
    assert found == {"db1": shared, "db2": {**shared, "hosts/db2/postgresql.conf": b"own"}, "h3": {}}


def test_without_the_built_in_agent_a_hosts_postgresql_conf_overrides_like_any_file(read):
    site = read({"postgresql.conf": "all", "hosts/h2/postgresql.conf": "own"})
    assert site.files["h2"]["postgresql.conf"].content == b"own"
