"""`check-config` prints the effective settings and rejects scripts that cannot run."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys

import pytest
from support.keys import KEY_A, KEY_B, write_secret
from support.preflight import find_value_warnings, run_rules

from raftctl.actions import authorize
from raftctl.cli.install import check_config
from raftctl.client import CommandClient
from raftctl.config.loader import load
from raftctl.failover.notify.event_names import EVENTS
from raftctl.net import sockets
from raftctl.net.permissions import user_name
from raftctl.net.rpc import CommandServer
from raftctl.preflight import script_check, settings_check
from raftctl.resources import process
from raftctl.util.errors import UsageError

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root refuses scripts that others can write")


def options(path, **more):
    defaults = {"config": str(path), "file": None, "as_path": None, "node": None, "json": False}
    return argparse.Namespace(**{**defaults, **more})


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "leader.sh"
    path.write_text("#!/bin/sh\n")
    path.chmod(0o755)
    return path


def config(tmp_path, **fields):
    path = tmp_path / "n1.json"
    path.write_text(json.dumps({"address": "tcp://localhost:8089", "dataDir": "/d", **fields}))
    return path


def refused(path, capfd):
    with pytest.raises(UsageError) as found:
        check_config.run(options(path))
    assert "WOULD NOT RUN" in capfd.readouterr().out
    return str(found.value)


def test_copy_is_checked_as_if_it_were_at_its_final_path(tmp_path, script, capfd, monkeypatch):
    final = str(tmp_path / "config.json")
    monkeypatch.setattr("raftctl.config.locate.DEFAULT_CONFIG", final)
    write_secret(tmp_path / "secret")
    (tmp_path / "upload").mkdir()
    copy = config(tmp_path / "upload", listen="0.0.0.0", events={"leader": f"./{script.name}"})
    assert check_config.run(options(copy, as_path=final, json=True)) == 0
    assert json.loads(capfd.readouterr().out)["path"] == final
    with pytest.raises(UsageError, match=f"check-config --as {final}$"):
        check_config.run(options(copy))
    with pytest.raises(UsageError, match="is a directory"):
        check_config.run(options(copy, as_path=str(tmp_path)))


def test_keys_that_differ_from_their_defaults_are_shown(tmp_path, capfd):
    path = config(tmp_path, priority=0, preempt=True, http="127.0.0.1:9080")
    assert check_config.run(options(path)) == 0
    rows = dict(re.findall(r"^  (.+?)  +(.+?)(?: \(.*)?$", capfd.readouterr().out, re.MULTILINE))
    assert not {"command_port", "election max", "storeLimit"} & set(rows)
    expected = {
        "address": "tcp://localhost:8089",
        "priority": "0",
        "preempt": "true",
        "http": "127.0.0.1:9080",
    }
    assert {name: rows[name] for name in expected} == expected


def test_the_witness_has_its_own_row_and_the_verdict_comes_last(tmp_path, capfd):
    path = config(tmp_path, clusterNodes=["localhost:8089", "localhost:8090"], witness="localhost:8091")
    assert check_config.run(options(path)) == 0
    lines = capfd.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines if ":8091" in line] == ["witness"]
    assert "is valid" in lines[-1]


def test_the_json_member_names_are_stable(tmp_path, capfd):
    assert check_config.run(options(config(tmp_path), json=True)) == 0
    assert set(json.loads(capfd.readouterr().out)["nodes"][0]) >= {
        "name",
        "address",
        "listen",
        "commandHost",
        "commandPort",
        "commandSocket",
        "http",
        "httpHosts",
        "clusterNodes",
        "join",
        "heartbeatMs",
        "electionMinMs",
        "electionMaxMs",
        "takeoverDelayMs",
        "dataDir",
        "logFile",
        "logLevel",
        "secretFile",
        "fingerprints",
        "insecure",
        "priority",
        "preempt",
        "preemptDelayMs",
        "storeLimit",
        "vip",
        "events",
        "check",
        "monitor",
        "fence",
        "services",
        "warnings",
    }


def test_fingerprints_are_shown_in_the_order_of_the_secret_file(tmp_path, capfd):
    write_secret(tmp_path / "secret", KEY_B, KEY_A)
    assert check_config.run(options(config(tmp_path), json=True)) == 0
    assert json.loads(capfd.readouterr().out)["nodes"][0]["fingerprints"] == [
        KEY_B.fingerprint,
        KEY_A.fingerprint,
    ]


def test_json_output_is_one_complete_object(tmp_path, script, capfd):
    path = config(tmp_path, events={"leader": str(script)}, heartbeat="1.5 ms")
    assert check_config.run(options(path, json=True)) == 0
    found = json.loads(capfd.readouterr().out)
    assert (found["path"], found["isCluster"], found["nodes"][0]["heartbeatMs"]) == (str(path), False, 1.5)
    assert found["nodes"][0]["events"]["leader"] == {
        "run": [str(script)],
        "timeoutMs": 30000,
        "retry": 0,
        "mode": "0755",
        "owner": user_name(os.geteuid()),
        "interpreter": "/bin/sh",
        "problem": None,
    }


def test_the_store_limit_is_shown(tmp_path, capfd):
    path = config(tmp_path, storeLimit="3 MiB")
    assert check_config.run(options(path, json=True)) == 0
    assert json.loads(capfd.readouterr().out)["nodes"][0]["storeLimit"] == 3 << 20


def test_one_node_of_a_cluster_file_can_be_chosen(tmp_path, capfd):
    path = tmp_path / "c.json"
    path.write_text(
        json.dumps({"nodes": [{"address": "tcp://localhost:1"}, {"address": "tcp://localhost:2"}]})
    )
    assert check_config.run(options(path, node="2")) == 0
    printed = capfd.readouterr().out
    assert ("node localhost:2" in printed, "node localhost:1" in printed) == (True, False)


def test_the_file_may_be_an_argument_but_not_both(tmp_path, capfd):
    path = config(tmp_path)
    assert check_config.run(options(path, config=None, file=str(path))) == 0
    with pytest.raises(UsageError, match="not both"):
        check_config.run(options(path, file=str(path)))


def test_p9_unusable_log_file_is_rejected(tmp_path, capfd):
    path = config(tmp_path, logFile="log/n1.log")
    with pytest.raises(UsageError, match=f'"logFile": {tmp_path}/log/n1.log: its directory does not exist'):
        check_config.run(options(path))


@pytest.mark.parametrize(
    "name, content, mode, interpreter",
    [
        ("a.py", "", 0o644, sys.executable),
        ("a.sh", "#!/bin/sh -e\n", 0o644, "/bin/sh"),
        ("a", "#! /usr/bin/env -S LANG=C sh -e\n", 0o755, "/usr/bin/env"),
        ("a", "\x7fELF\0", 0o755, "itself"),
    ],
)
def test_interpreter_matches_the_daemons(tmp_path, capfd, name, content, mode, interpreter):
    path = tmp_path / name
    path.write_text(content)
    path.chmod(mode)
    loaded = load(str(config(tmp_path, events={"leader": name})), environ={})
    assert script_check.examine(*loaded.nodes[0].events[0], as_root=False).interpreter == interpreter


def test_a_missing_agent_points_to_the_steps_for_a_new_host(tmp_path, capfd):
    assert refused(config(tmp_path, replication="mysql-agent"), capfd).endswith("raftctl help replace")


def test_p9_a_missing_script_is_refused(tmp_path, capfd):
    path = config(tmp_path, events={"leader": "none.sh"})
    assert refused(path, capfd) == (
        f'{path}: "events": "leader": {tmp_path}/none.sh: no such file; '
        "a bare name is looked up in the configuration file's directory, then in PATH"
    )


def test_p9_program_is_found_in_path(tmp_path, capfd):
    path = config(tmp_path, events={"stop": "./sh"})
    assert refused(path, capfd).startswith(
        f'{path}: "events": "stop": {tmp_path}/sh: no such file; did you mean /'
    )


def test_p9_a_command_line_as_the_first_item_of_a_list_gets_a_hint(tmp_path, capfd):
    path = config(tmp_path, events={"stop": ["sh -c true"]})
    assert refused(path, capfd).endswith('/sh", "ARGUMENT"]')


@pytest.mark.slow
@pytest.mark.parametrize("mode", [0o644, 0o755])
@pytest.mark.parametrize(
    "content, message",
    [
        (b"echo\n", "it has no #! line; add one, such as #!/bin/sh"),
        (b"", "it is empty"),
        (b"\n", "it is empty"),
        (b"\n#!/bin/sh\n", "its #! line must come first"),
        (b"#!\n", "its #! line names no interpreter"),
        (b"\xef\xbb\xbf#!/bin/sh\n", "a byte order mark"),
        (b"#!/bin/sh\r\necho\r\n", "it has Windows line endings"),
        (b"#!/no/such/shell -e\n", "its interpreter /no/such/shell does not exist; install it"),
        (b"#!sh\n", "its interpreter sh does not exist"),
        (b"#!/usr/bin/env no-such-program\n", "its interpreter no-such-program is not in PATH"),
        (b"#!/usr/bin/env sh -e\n", "its interpreter sh -e is not in PATH"),
        (b"#!/usr/bin/env -S A=1 no-such-program -u\n", "its interpreter no-such-program is not in PATH"),
    ],
)
def test_p9_unrunnable_script_is_rejected(tmp_path, script, capfd, content, message, mode):
    script.write_bytes(content)
    script.chmod(mode)
    path = config(tmp_path, events={"leader": "leader.sh"})
    assert refused(path, capfd).startswith(f'{path}: "events": "leader": {script}: {message}')
    hook = process.resolve([str(script)])
    assert hook.status == (127 if "interpreter " in message and "names" not in message else 126)
    assert hook.error.startswith(f"{script}: {message}")
    if mode == 0o755:  # only the kernel rejects it, without a reason
        with pytest.raises(OSError) if b"env" not in content else contextlib.nullcontext():
            done = subprocess.run([str(script)], capture_output=True, check=False, timeout=60)
            assert done.returncode == 127


def test_p9_directory_is_rejected_as_a_script(tmp_path, capfd):
    path = config(tmp_path, events={"leader": "."})
    assert refused(path, capfd) == f'{path}: "events": "leader": {tmp_path}: not a regular file'


@as_root
def test_pitfall_11_3_root_refuses_a_script_that_others_can_write(tmp_path, script, capfd):
    script.chmod(0o777)
    path = config(tmp_path, events={"leader": "leader.sh"})
    assert refused(path, capfd).startswith(
        f'{path}: "events": "leader": {script}: refusing to run it as root: {script} is writable by others '
        "(mode 0777); "
    )


@as_root
def test_writable_file_gets_a_warning(tmp_path, capfd):
    path = config(tmp_path)
    os.chmod(path, 0o666)
    assert check_config.run(options(path)) == 0
    problem = f"{path} is writable by others (mode 0666); fix it with chown root and chmod go-w"
    assert f"warning: localhost: unsafe permissions: {problem}" in capfd.readouterr().err


@as_root
def test_non_root_service_may_own_its_scripts(tmp_path, script, capfd):
    os.chown(script, 65534, 65534)
    assert check_config.run(options(config(tmp_path, events={"leader": "leader.sh"}, user="nobody"))) == 0
    assert "belongs to user 65534" in refused(config(tmp_path, events={"leader": "leader.sh"}), capfd)


@pytest.mark.slow
@as_root
@pytest.mark.parametrize("command", ["sh -c '{} || exit 1'", "timeout 5 {}", "nice /bin/sh {}"])
def test_untrusted_script_behind_a_wrapper_gets_a_warning(tmp_path, script, capfd, command):
    path = config(tmp_path, check=command.format(script))
    for owner, count in ((65534, 1), (0, 0)):
        os.chown(script, owner, owner)
        assert check_config.run(options(path, json=True)) == 0
        warnings = json.loads(capfd.readouterr().out)["nodes"][0]["warnings"]
        assert sum(str(script) in warning for warning in warnings) == count


def test_suspicious_settings_get_warnings(tmp_path, capfd, monkeypatch):
    add = {
        "clusterNodes": ["tcp://h2:8089"],
        "insecure": True,
        "address": "tcp://h1:8089",
    }
    monkeypatch.setattr(sockets.socket, "getaddrinfo", lambda *_, **__: [(2, 1, 6, "", ("127.0.1.1", 0))])
    path = config(tmp_path, **add)
    assert check_config.run(options(path)) == 0
    assert capfd.readouterr().err.splitlines() == [
        f'raftctl: {path}: warning: h1: "insecure" without a secret: any host that can reach port 8089 '
        "can change its data",
        (
            f"raftctl: {path}: warning: h1: a two-node cluster has no leader while either node is down; "
            'add a third machine as "witness": "HOST"'
        ),
        (
            f"raftctl: {path}: warning: h1: h1 resolves to 127.0.1.1 (see /etc/hosts), which peers "
            "cannot reach, so the node listens on all addresses"
        ),
    ]


LOCAL = "any user on this host can change its data"
OPEN = "any host that can reach port 8089 can"
REFUSES = "serves only state, status and wait"


@pytest.mark.parametrize(
    ("fields", "has_secret", "printed", "warned"),
    [
        ({}, False, LOCAL, []),
        ({"command_port": 10000}, False, LOCAL, []),
        ({"insecure": True}, False, LOCAL, []),
        ({"insecure": True, "listen": "0.0.0.0"}, False, OPEN, ["any host that can reach port 8089"]),
        ({"insecure": True, "command_port": 10000, "command_host": "0.0.0.0"}, False, LOCAL, [REFUSES]),
        (
            {"insecure": True, "command_port": 10000, "command_host": "::", "listen": "::"},
            False,
            OPEN,
            ["any host that can reach port 8089", REFUSES],
        ),
        ({"listen": "0.0.0.0"}, True, KEY_A.fingerprint, []),
        ({"command_port": 10000, "command_host": "0.0.0.0"}, True, "TLS", []),
        ({"insecure": True, "listen": "0.0.0.0"}, True, "TLS", []),
        ({"insecure": True}, True, "TLS", []),
    ],
)
def test_p8_output_says_who_can_change_the_data(tmp_path, fields, has_secret, printed, warned):
    if has_secret:
        write_secret(tmp_path / "secret")
    node = load(str(config(tmp_path, **fields)), environ={}).nodes[0]
    assert printed in settings_check.describe_secrets(node)
    found = run_rules({"exposure"}, node)
    assert len(found) == len(warned) and all(part in text for part, text in zip(warned, found))


@pytest.mark.parametrize(("host", "expected"), [("127.0.0.1", "changed"), ("0.0.0.0", "not_allowed")])
def test_p8_command_port_behaves_as_described(host, expected):
    def answer(request, caller, may_wait):
        authorize(request["action"], caller)
        return {}

    listener = CommandServer((host, 0), None, answer, insecure=True)
    listener.start()
    try:
        with CommandClient([("tcp", "127.0.0.1", listener.port)]) as client:
            reply = client.request({"action": "put", "key": "k", "value": "v"})
    finally:
        listener.close(1.0)
    assert ("changed" if reply["ok"] else reply["error"]["code"]) == expected


@pytest.mark.parametrize(
    "fields, key, hint",
    [
        ({"address": "tcp://192.0.2.1:8089"}, "address", "listen"),
        ({"listen": "192.0.2.1"}, "address", "listen"),
        ({"http": "192.0.2.1:9080"}, "http", "http"),
        ({"command_port": 8090, "command_host": "192.0.2.1"}, "command_port", "command_host"),
    ],
)
def test_nonlocal_address_gets_a_warning(tmp_path, capfd, fields, key, hint):
    """The daemon would just wait for it, so only this check reveals a typo."""
    path = config(tmp_path, insecure=True, **fields)
    assert check_config.run(options(path)) == 0
    name = "192.0.2.1" if "address" in fields else "localhost"
    assert capfd.readouterr().err.splitlines()[-1] == (
        f'raftctl: {path}: warning: {name}: "{key}": cannot listen on 192.0.2.1: this host has no such '
        f'address; set "{hint}" to a local address; the daemon will keep retrying'
    )


@pytest.mark.parametrize(
    "events, is_required",
    [
        ({"leader": "/bin/true", "follower": {"run": "/bin/true", "timeout": "5 s"}}, True),
        ({"leader": "/bin/true", "follower": {"run": "/bin/true", "required": False}}, False),
        ({"follower": "/bin/true"}, False),
    ],
)
def test_p6_a_follower_hook_is_shown_as_required_if_there_is_a_leader_hook(
    tmp_path, capfd, events, is_required
):
    assert check_config.run(options(config(tmp_path, events=events))) == 0
    shown = capfd.readouterr()
    assert (", required" in shown.out) == is_required and '"follower"' not in shown.err


def test_check_script_is_examined_and_shown(tmp_path, script, capfd):
    path = config(tmp_path, check={"run": str(script), "fall": 5})
    assert check_config.run(options(path)) == 0
    owner = user_name(os.geteuid())
    assert (
        f"{script}: mode 0755, owner {owner}, run by /bin/sh; every 2 s, timeout 1 s, fall 5, rise 2\n"
        in capfd.readouterr().out
    )
    assert check_config.run(options(path, json=True)) == 0
    found = json.loads(capfd.readouterr().out)["nodes"][0]
    assert found["events"] == {} and found["check"] == [
        {
            "run": [str(script)],
            "timeoutMs": 1000,
            "intervalMs": 2000,
            "fall": 5,
            "rise": 2,
            "mode": "0755",
            "owner": owner,
            "interpreter": "/bin/sh",
            "problem": None,
            "required": True,
        }
    ]


def test_a_check_that_would_not_run_is_refused(tmp_path, capfd):
    path = config(tmp_path, check="gone.sh")
    assert refused(path, capfd).startswith(f'{path}: "check": {tmp_path}/gone.sh: no such file')


@as_root
def test_root_does_not_run_a_check_that_others_can_write(tmp_path, script, capfd):
    script.chmod(0o777)
    assert '"check": ' in refused(config(tmp_path, check=str(script)), capfd)


def test_every_hook_is_examined_with_its_own_interpreter(tmp_path, script, capfd):
    (tmp_path / "x.py").write_text("")
    runs = {event: str(script) for event in EVENTS}
    runs.update({"quorum lost": "x.py", "join": ["x.py", "a"]})
    path = config(tmp_path, events=runs)
    assert check_config.run(options(path, json=True)) == 0
    found = json.loads(capfd.readouterr().out)["nodes"][0]["events"]
    assert tuple(found) == EVENTS
    assert {event for event, hook in found.items() if hook["interpreter"] == sys.executable} == {
        "join",
        "quorum lost",
    }
    assert found["join"]["run"] == [str(tmp_path / "x.py"), "a"]
    assert all(hook["owner"] and hook["mode"] and hook["problem"] is None for hook in found.values())


def test_p9_a_hook_of_any_event_that_would_not_run_is_refused(tmp_path, capfd):
    path = config(tmp_path, events={"leader change": "gone.sh"})
    assert refused(path, capfd).startswith(
        f'{path}: "events": "leader change": {tmp_path}/gone.sh: no such file'
    )


def test_a_fence_is_shown_with_its_timeout_and_whether_it_is_required(tmp_path, script, capfd):
    path = config(tmp_path, fence=str(script))
    assert check_config.run(options(path)) == 0
    printed = capfd.readouterr()
    assert re.search(f"\n  fence +{re.escape(str(script))}: mode 0755", printed.out)
    assert "timeout 30 s, not required\n" in printed.out
    assert "fence" not in printed.err
    path = config(tmp_path, fence={"run": str(script), "required": True})
    assert check_config.run(options(path, json=True)) == 0
    printed = capfd.readouterr()
    assert json.loads(printed.out)["nodes"][0]["fence"]["required"] is True and "fence" not in printed.err


def test_a_manual_fence_is_a_required_one_without_a_script(tmp_path, capfd):
    path = config(tmp_path, fence="manual")
    (node,) = load(path, environ={}).nodes
    assert node.fence_is_required and not node.scripts
    assert check_config.run(options(path)) == 0
    assert re.search("\n  fence +manual", capfd.readouterr().out)
    assert check_config.run(options(path, json=True)) == 0
    assert json.loads(capfd.readouterr().out)["nodes"][0]["manualFence"] is True


def test_a_fence_that_would_not_run_is_refused(tmp_path, capfd):
    path = config(tmp_path, fence="gone.sh")
    assert refused(path, capfd).startswith(f'{path}: "fence": {tmp_path}/gone.sh: no such file')
    node = load(str(path), environ={}).nodes[0]
    assert [script.event for script in script_check.find_unusable(node)] == ["fence"]


@pytest.mark.parametrize("delay, warns", [("3s", True), ("30s", False)])
def test_with_a_watchdog_even_the_default_follower_timeout_gets_a_warning(tmp_path, script, delay, warns):
    events = {"leader": str(script), "follower": {"run": str(script), "required": True}}
    path = config(tmp_path, watchdog=True, events=events, **{"takeover delay": delay})
    warnings = find_value_warnings(load(str(path), environ={}).nodes[0])
    assert any('"follower"' in warning for warning in warnings) == warns


def test_setting_required_to_false_does_not_replace_the_hooks(tmp_path, script):
    before, after = (
        load(str(config(tmp_path, events={"follower": {"run": str(script), **hook}})), environ={}).nodes[0]
        for hook in ({}, {"required": False})
    )
    assert before.events == after.events
