"""The agent of the Redis recipe, with replies as Redis 7.0 gives them. `tests/lab/replication` uses Redis."""

import signal
import subprocess
from pathlib import Path

import pytest

from raftctl.failover.database.rules import DatabaseRole, parse_position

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
    "systemctl": "cat unit",
    "sync": "",
    "redis-cli": """\
[ ! -e hangs ] || exec sleep 600
case $* in
*role) sed -n 's/^role://p' info ;;
*"config get"*) printf '%s\\n' dir . appenddirname . ;;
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
    "fields, file, line",
    [
        ({"role": "master"}, "other", f"primary {KNOWN}"),
        ({}, "other", f"replica {KNOWN}"),
        ({"repl_backlog_active": 0, "db3": "keys=1,expires=0,avg_ttl=0"}, "other", "replica unknown"),
        ({"repl_backlog_active": 0}, "other", "replica empty"),
        ({"repl_backlog_active": 0}, "replicated", "replica unknown"),
        ({"aof_rewrite_in_progress": 1}, "appendonly.aof.2.incr.aof", f"replica {KNOWN}"),
        ({"aof_rewrite_in_progress": 1}, "temp-appendonly.aof.incr", "replica unknown"),
        ({"aof_rewrite_scheduled": 1}, "other", "replica unknown"),
    ],
)
def test_an_offset_counts_only_with_a_backlog_and_its_data_on_disk(tmp_path, fields, file, line):
    (tmp_path / file).touch()
    output = run(tmp_path, "position", **fields).stdout
    assert output == f"{line} pid=88\n"
    assert parse_position(output)[0].role is not DatabaseRole.DOWN


@pytest.mark.parametrize("verb", ["position", "promote"])
@pytest.mark.parametrize("trouble", [{"loading": 1}, {"error": "(error) NOPERM no permissions"}])
def test_a_redis_that_loads_or_refuses_a_command_has_no_position(tmp_path, verb, trouble):
    done = run(tmp_path, verb, **trouble)
    assert done.returncode and done.stderr and not done.stdout


@pytest.mark.parametrize("role", ["master", "slave"])
def test_demote_changes_only_a_primary_and_makes_its_log_durable(tmp_path, role):
    (tmp_path / "last.aof").touch()
    assert run(tmp_path, "demote", role=role).returncode == 0
    assert ("sync -d ././last.aof" in (tmp_path / "arguments").read_text()) == (role == "master")
    assert ("replicaof" in (tmp_path / "commands").read_text()) == (role == "master")
    assert "systemctl" not in (tmp_path / "arguments").read_text()


@pytest.mark.parametrize("state", ["active", "deactivating", "activating"])
def test_demote_kills_a_redis_that_does_not_answer_unless_it_is_starting(tmp_path, state):
    (tmp_path / "hangs").touch()
    with subprocess.Popen(["sleep", "600"]) as redis:
        (tmp_path / "unit").write_text(f"MainPID={redis.pid}\nActiveState={state}\n")
        status = run(tmp_path, "demote", planned="").returncode
        redis.terminate()
    assert status == 0
    assert -redis.returncode == (signal.SIGTERM if state == "activating" else signal.SIGKILL)


@pytest.mark.parametrize(
    "log, rest",
    [(b"", b""), (b"$1\r\n\0\r\n", b"$1\r\n\0\r\n"), (b"$9\r\nab" + bytes(9000), b"$9\r\n"), (bytes(9), b"")],
    ids=["empty", "whole", "torn", "only zeros"],
)
def test_trim_removes_only_a_last_line_that_ends_in_zeros(tmp_path, log, rest):
    (tmp_path / "a.1.incr.aof").write_bytes(log)
    assert run(tmp_path, "trim .").returncode == 0
    assert (tmp_path / "a.1.incr.aof").read_bytes() == rest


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
