"""What a site's users, settings and clients do to replication, and what the agent reports about them."""

import contextlib
import subprocess
import sys

import pytest
from support.live.cluster import TOP, wait_for
from support.live.redis import PASSWORD, switch_over

from raftctl.redis import checks, rules
from raftctl.redis.connection import ReplyError
from raftctl.util.errors import RaftctlError, UsageError

ACL_FILE = ("aclfile {root}/users.acl",)
APP = "ACL", "SETUSER", "app", "on", ">the secret of app", "~app:*", "+@all"
SERVE = """
import sys
from raftctl.agent import verbs
from raftctl.redis import inspection, layout, main, server
inspection.TICK_S = 0.02
site = layout.RedisSite(*sys.argv[1:])
main.RedisAgent(server.RedisServer(site, site.socket, "")).serve(verbs.read_calls())
"""

# --- differences


def test_equal_servers_do_not_differ_in_either_role(a, b):
    for host in a, b:
        host.ask(*APP)
    b.set("maxmemory", 0)
    a.set("maxmemory", "1gb")
    b.set("repl-backlog-size", "2mb")
    assert a.findings() == b.findings() == {}
    a.set("maxmemory", 0)
    switch_over(a, b)
    assert a.findings() == b.findings() == {}


def test_a_user_that_only_the_primary_has_is_reported_until_the_replica_has_it(a, b):
    a.ask(*APP)
    assert b.findings() == {"users": ("app",)}
    b.ask(*APP)
    assert b.findings() == {}
    for change in ("resetpass", ">another secret"), ("off",), ("-get",), ("resetkeys",):
        b.ask("ACL", "SETUSER", "app", *change)
        assert b.findings() == {"users": ("app",)}, change
        b.ask(*APP[:3], "reset", *APP[3:])
    a.ask("ACL", "DELUSER", "app")
    assert b.findings() == {"settings": ("the user app",)}


def test_settings_that_differ_are_named_without_their_values(a, b):
    a.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "notify-keyspace-events", "KEA")
    assert b.findings() == {"settings": ("maxmemory-policy", "notify-keyspace-events")}
    switch_over(a, b)
    assert not b.call("position").findings


@pytest.mark.parametrize("was_connected", [True, False])
def test_a_password_that_only_the_primary_has_is_reported(a, b, capsys, was_connected):
    if was_connected:
        assert b.findings() == {}
    a.change_password("a new secret")
    assert b.findings() == {"users": ("default",)}
    assert "secret" not in "".join(capsys.readouterr())
    b.change_password("a new secret")
    assert b.findings() == {}


def test_the_serving_agent_inspects_its_server_by_itself(a, b):
    a.ask(*APP)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", SERVE, *b.site], cwd=TOP, **pipes) as agent:

        def poll():
            print('{"number": 1, "verb": "position"}', file=agent.stdin, flush=True)
            return agent.stdout.readline()

        wait_for(lambda: '"names": ["app"]' in poll(), poll)


# --- ACL LOAD and CONFIG REWRITE


@pytest.mark.parametrize("settings", [ACL_FILE], ids=[""])
@pytest.mark.parametrize("file", ["empty", "of an earlier promotion"])
def test_acl_load_neither_ends_replication_nor_opens_the_server(a, b, file):
    if file != "empty":
        a.position()
        a.ask("ACL", "SAVE")
        a.demote()
        a.promote("p2")
        b.follow(a, "p2")
    for host in a, b:
        host.ask("ACL", "LOAD")
        host.position()
        with pytest.raises(ReplyError, match="WRONGPASS"):
            host.connect(password="a guess")
    a.connect(rules.USER, b.setting("masterauth"))
    b.reconnect(a)
    assert b.findings() == {}


@pytest.mark.parametrize("settings", [(), ACL_FILE], ids=["", "aclfile"])
def test_p10_config_rewrite_ends_no_replication_and_a_restart_still_follows_nobody(a, b):
    for host in a, b:
        host.ask("CONFIG", "REWRITE")
    b.reconnect(a)
    switch_over(a, b)
    a.ask("CONFIG", "REWRITE")
    for host in a, b:
        host.restart()
        assert host.position() == "replica unknown" and host.info()["master_port"] == "0"
    b.promote("p3")
    a.follow(b, "p3")
    assert a.ask("EXISTS", "first") == "1" and a.findings() == {}


# --- commands


@pytest.mark.parametrize("command", ["REPLICAOF", "CONFIG", "ACL", "SAVE", "PSYNC"])
def test_a_renamed_command_is_refused_by_name(add_host, command):
    host = add_host(f"rename-command {command} secret-name")
    with pytest.raises(UsageError, match=f"commands {command},"):
        checks.check_server(host.server)


def test_a_server_may_rename_the_commands_that_the_agent_does_not_need(add_host):
    host = add_host('rename-command FLUSHALL ""', 'rename-command DEBUG ""')
    assert host.server.find_missing_commands() == []


@pytest.mark.parametrize("command", ["replicaof", "config", "config|set", "acl|list", "save"])
def test_a_command_that_is_forbidden_later_is_reported_and_fails_no_poll(a, b, command):
    for host in b, a:
        host.ask("ACL", "SETUSER", "default", f"-{command}")
        assert host.findings()["commands"] == (command.partition("|")[0].upper(),)
    for host in a, b:
        host.ask("ACL", "SETUSER", "default", "+@all")
        assert host.findings() == {}


@pytest.mark.parametrize("command", ["CONFIG", "ACL"])
def test_a_command_that_is_renamed_later_is_reported_and_fails_no_poll(b, command):
    b.configure(f'rename-command {command} ""')
    b.restart()
    assert b.findings()["commands"] == (command,)


def test_an_error_does_not_repeat_the_arguments_of_a_command(add_host):
    host = add_host('rename-command ACL ""')
    with pytest.raises(RaftctlError, match="ACL") as caught:
        host.server.admit("the-token")
    assert "the-token" not in str(caught.value)


# --- before the first deployment


def test_a_user_without_a_password_is_refused(add_host):
    with pytest.raises(UsageError, match="users guest have no password"):
        checks.check_server(add_host("user guest on nopass +get").server)


def test_a_server_keeps_its_password_and_gets_a_new_one_only_while_it_has_no_data(a, monkeypatch):
    monkeypatch.setattr(checks, "acting_as", contextlib.nullcontext)
    monkeypatch.setattr(checks, "is_running", lambda site: True)
    assert checks.find_password(a.site) == PASSWORD
    client = a.connect()
    a.change_password("")
    with pytest.raises(UsageError, match="lock its clients out"):
        checks.find_password(a.site)
    client.ask("FLUSHALL")
    assert checks.find_password(a.site) == ""


# --- connections


def test_the_agent_uses_a_changed_password_at_once(a, b):
    for host in a, b:
        host.position()
        host.change_password("a new secret")
    switch_over(a, b)
    assert b.setting("masterauth") == rules.make_token("p2", "a new secret")
    a.start_agent(PASSWORD)
    assert a.position().startswith("replica")


def test_a_password_that_the_agent_cannot_find_is_an_error_without_secrets(a):
    a.set("requirepass", "an unknown secret")
    a.start_agent()
    with pytest.raises(RaftctlError, match="cannot log in") as caught:
        a.position()
    assert "secret" not in f"{caught.value} {caught.value.hint}"


def test_the_agent_keeps_its_connection_while_clients_take_all_others(a):
    client = a.connect()
    client.ask("CONFIG", "SET", "maxclients", "1")
    with pytest.raises((ReplyError, ConnectionError)):
        a.connect()
    with contextlib.suppress(ReplyError):
        a.server.ask("a command that fails")
    assert a.findings() == {}
    assert a.demote().startswith("replica")


def test_the_agent_reconnects_after_the_timeout_of_an_idle_connection(a, b):
    assert b.findings() == {}
    for host in a, b:
        host.set("timeout", 1)
    for host in a, b:
        wait_for(lambda host=host: host.ask("CLIENT", "LIST", "TYPE", "normal").count("\n") == 1, "a timeout")
    assert a.position().startswith("primary")
    a.ask(*APP)
    wait_for(lambda: b.findings() == {"users": ("app",)}, b.read_log)
