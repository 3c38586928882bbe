"""The agent of the Redis recipe, with replies as Redis 7.0 gives them. `tests/lab/replication` uses Redis."""

import subprocess
from pathlib import Path

import pytest

from raftctl.failover.replication import DatabaseRole, parse_position

AGENT = Path(__file__).parents[3] / "units/recipes/redis/redis-agent"
SECRET = "canary"
INFO = {
    "process_id": 88,
    "loading": 0,
    "role": "slave",
    "master_link_status": "up",
    "master_replid": "7f3a",
    "master_repl_offset": 2**53 + 1,
    "repl_backlog_active": 1,
}
KNOWN = f"7f3a {2**53 + 1}"
PROGRAMS = {
    "setpriv": 'shift 5; exec "$@"',
    "systemctl": "",
    "redis-cli": """\
[ ! -e hangs ] || exec sleep 600
case $* in
*role) sed -n 's/^role://p' info ;;
*"config get"*) printf 'name\\n.\\n' ;;
*--no-raw) cat >> commands; cat info ;;
esac""",
}


def run(root, verb, *, error="", promotion="first", planned="1", **fields):
    (root / "redis.password").write_text(f"{SECRET}\n")
    lines = [error, *(f"{name}:{value}" for name, value in {**INFO, **fields}.items())]
    (root / "info").write_bytes("".join(f"{line}\r\n" for line in lines).encode())
    for name, script in PROGRAMS.items():
        (root / name).write_text(f'#!/bin/sh\necho {name} "$*" >> arguments\n{script}\n')
        (root / name).chmod(0o755)
    return subprocess.run(
        ["sh", "-c", AGENT.read_text().replace("/etc/raftctl/", ""), "agent", *verb.split()],
        cwd=root,
        env={"PATH": f"{root}:/usr/bin:/bin", "RAFTCTL_PROMOTION": promotion, "RAFTCTL_PLANNED": planned},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    "fields, is_marked, line",
    [
        ({"role": "master"}, False, f"primary {KNOWN}"),
        ({}, False, f"replica {KNOWN}"),
        ({"repl_backlog_active": 0, "db3": "keys=1,expires=0,avg_ttl=0"}, False, "replica unknown"),
        ({"repl_backlog_active": 0}, False, "replica empty"),
        ({"repl_backlog_active": 0}, True, "replica unknown"),
    ],
)
def test_an_offset_counts_only_with_a_backlog(tmp_path, fields, is_marked, line):
    if is_marked:
        (tmp_path / "replicated").touch()
    output = run(tmp_path, "position", **fields).stdout
    assert output == f"{line} pid=88\n"
    assert parse_position(output)[0].role is not DatabaseRole.DOWN


@pytest.mark.parametrize("verb", ["position", "promote"])
@pytest.mark.parametrize("trouble", [{"loading": 1}, {"error": "(error) NOPERM no permissions"}])
def test_a_redis_that_loads_or_refuses_a_command_has_no_position(tmp_path, verb, trouble):
    done = run(tmp_path, verb, **trouble)
    assert done.returncode and done.stderr and not done.stdout


@pytest.mark.parametrize("role", ["master", "slave"])
def test_demote_changes_only_a_primary(tmp_path, role):
    assert run(tmp_path, "demote", role=role).returncode == 0
    assert ("replicaof" in (tmp_path / "commands").read_text()) == (role == "master")
    assert "systemctl" not in (tmp_path / "arguments").read_text()


def test_demote_kills_a_redis_that_hangs(tmp_path):
    (tmp_path / "hangs").touch()
    assert run(tmp_path, "demote", planned="").returncode == 0
    assert "systemctl kill -s KILL redis-server" in (tmp_path / "arguments").read_text()


def test_a_replica_can_log_in_only_to_the_promotion_that_it_follows(tmp_path):
    def commands(verb, promotion):
        assert run(tmp_path, verb, promotion=promotion).returncode == 0
        text = (tmp_path / "commands").read_text()
        (tmp_path / "commands").unlink()
        return text

    followed = commands("follow h1", "first")
    token = followed.split("masterauth ")[1].split()[0]
    assert followed.index("acl deluser raftctl") < followed.index("replicaof h1")
    promoted = commands("promote", "first")
    assert promoted.index(f"acl setuser raftctl reset on >{token} ") < promoted.index("replicaof no one")
    assert token not in commands("promote", "second")
    arguments = (tmp_path / "arguments").read_text()
    assert SECRET not in arguments and token not in arguments
