"""Rendering of systemd units, with and without `--hardened`."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.samples.config_files import CLUSTER, SINGLE, TWO, write_config

from raftctl.cli.install import unit_file
from raftctl.config import installed_unit
from raftctl.config.loader import load, pick
from raftctl.util.errors import UsageError

PROGRAM = ["/usr/bin/python3", "/opt/raftctl.pyz"]


def render(directory, content, node=None, name="config.json", argv=PROGRAM):
    loaded = load(write_config(directory, content, name), environ={}, as_root=True)
    return unit_file.render(loaded, pick(loaded, node) if node else None, argv)


def settings(unit):
    """Return the unit's directives as a dict. Keys must be unique."""
    pairs = [
        line.split("=", 1) for line in unit.text.splitlines() if "=" in line and not line.startswith("#")
    ]
    assert len(dict(pairs)) == len(pairs)
    return dict(pairs)


# Unit contents


def test_the_unit_has_exactly_the_service_name(tmp_path):
    assert render(tmp_path, SINGLE).file_name == "raft-daemon-1.service"
    assert render(tmp_path, CLUSTER).file_name == "raft-cluster-local.service"


def test_the_unit_of_a_node(tmp_path):
    config = f"{tmp_path}/config.json"
    assert settings(render(tmp_path, SINGLE)) == {
        "Description": "raftctl node tcp://localhost:8089",
        "Wants": "network-online.target",
        "After": "network-online.target",
        "RequiresMountsFor": f"{config} /opt/raftctl.pyz /var/lib/raftctl/8089",
        "StartLimitIntervalSec": "0",
        "Type": "notify",
        "NotifyAccess": "main",
        "ExecStart": f"/usr/bin/python3 /opt/raftctl.pyz -c {config} start",
        "ExecReload": f"/usr/bin/python3 /opt/raftctl.pyz -c {config} svcreload",
        "ExecStopPost": f"-/usr/bin/python3 /opt/raftctl.pyz -c {config} after-stop "
        "--data-dir /var/lib/raftctl/8089",
        "Delegate": "",
        "WatchdogSec": "30",
        "WatchdogSignal": "SIGKILL",
        "RuntimeDirectory": "raftctl raftctl/raft-daemon-1.d",
        "RuntimeDirectoryPreserve": "yes",
        "Restart": "always",
        "RestartSec": "1",
        "RestartPreventExitStatus": "2 74",
        "KillMode": "mixed",
        "TimeoutStopSec": str(stop_timeout_s(tmp_path, SINGLE)),
        "TimeoutStartSec": "15min",
        "OOMPolicy": "continue",
        "SyslogIdentifier": "raft-daemon-1",
        "WantedBy": "multi-user.target",
    }


def test_the_unit_of_a_cluster_file_waits_for_the_mounts_of_all_its_nodes(tmp_path):
    found = settings(render(tmp_path, CLUSTER))
    assert found["RequiresMountsFor"].split()[2:] == ["/var/lib/raftctl/8089", "/var/lib/raftctl/8090"]
    assert found["Description"] == "My Local 3-Node Raft Cluster"
    assert found["ExecStart"].endswith("config.json start")


def test_one_node_of_a_cluster_file_is_named_by_its_address(tmp_path):
    unit = render(tmp_path, CLUSTER, node="8090")
    assert settings(unit)["ExecStart"].endswith("config.json start --node tcp://localhost:8090")
    assert settings(unit)["RequiresMountsFor"].split()[2:] == ["/var/lib/raftctl/8090"]


def test_an_installed_raftctl_is_started_as_a_module(tmp_path):
    unit = render(tmp_path, SINGLE, argv=["/usr/bin/python3", "-m", "raftctl"])
    assert settings(unit)["ExecStart"].startswith("/usr/bin/python3 -m raftctl -c /")
    assert settings(unit)["RequiresMountsFor"].split()[1:] == ["/var/lib/raftctl/8089"]


def stop_timeout_s(tmp_path, config):
    return int(settings(render(tmp_path, config))["TimeoutStopSec"])


@pytest.mark.parametrize(
    "keys, needed_s",
    [
        ({"events": {"stop": {"run": "/x", "timeout": "700 s"}}}, 700),
        ({"events": {"stop": {"run": "/x", "timeout": "300 s", "retry": 2}}}, 900),
        (
            {
                "events": {
                    "stop": {"run": "/x", "timeout": "600 s"},
                    "follower": {"run": "/x", "timeout": "200 s"},
                }
            },
            800,
        ),
        ({"events": {"start": {"run": "/x", "timeout": "600 s"}}}, 600),
        ({"takeover delay": "500 s"}, 400),  # for `lead` commands
    ],
)
def test_the_stop_timeout_covers_everything_that_has_to_stop(keys, needed_s, tmp_path):
    assert needed_s < stop_timeout_s(tmp_path, {**SINGLE, **keys}) < 2 * needed_s


def test_a_change_of_services_does_not_change_the_stop_timeout(tmp_path):
    assert stop_timeout_s(tmp_path, {**SINGLE, "services": ["a", "b"]}) == stop_timeout_s(tmp_path, SINGLE)


def test_the_stop_timeout_does_not_depend_on_the_leader_hook(tmp_path):
    short, long = (
        {**SINGLE, "events": {"leader": {"run": "/x", "timeout": timeout}}}
        for timeout in ("1 s", "5 minutes")
    )
    assert stop_timeout_s(tmp_path, short) == stop_timeout_s(tmp_path, long)


def test_slowest_node_determines_the_stop_timeout(tmp_path):
    nodes = [
        {"address": address, "events": {"stop": {"run": "/x", "timeout": timeout}}}
        for address, timeout in zip(TWO, ("10 s", "700 s"))
    ]
    assert stop_timeout_s(tmp_path, {"nodes": nodes}) == stop_timeout_s(tmp_path, {"nodes": nodes[1:]})


@pytest.mark.parametrize(
    "config, expected",
    [
        (SINGLE, True),
        ({**SINGLE, "hardened": True}, True),
        ({**SINGLE, "user": "raft"}, False),
        (CLUSTER, False),
    ],
)
def test_only_a_single_node_that_runs_as_root_supports_dropins(config, expected, tmp_path):
    unit = render(tmp_path, config)
    assert unit_file.supports_dropins(unit.text, unit.file_name.removesuffix(".service")) is expected


def test_a_user_gets_the_directories_that_root_would_have(tmp_path):
    found = settings(render(tmp_path, {**SINGLE, "user": "raft"}))
    args = (found["User"], found["StateDirectory"], found["StateDirectoryMode"])
    assert args == ("raft", "raftctl/8089", "0711")
    assert "RuntimeDirectory" not in found
    # The daemon itself must choose the same directory.
    name, _, value = found["Environment"].partition("=")
    node = load(f"{tmp_path}/config.json", environ={name: value}, as_root=False).nodes[0]
    assert node.data_dir == "/var/lib/raftctl/8089"


def test_custom_data_directory_needs_no_state_directory(tmp_path):
    found = settings(render(tmp_path, {**SINGLE, "user": "raft", "dataDir": "/srv/raft"}))
    assert "StateDirectory" not in found
    assert found["RequiresMountsFor"].split()[2:] == ["/srv/raft"]


@pytest.mark.parametrize(
    "argv, expected",
    [
        (["/usr/bin/python3", "/opt/raftctl.pyz"], "/usr/bin/python3 /opt/raftctl.pyz"),
        (["/usr/bin/python3", "/opt/my file"], '/usr/bin/python3 "/opt/my file"'),
        (["/usr/bin/python3", "/opt/100%n"], "/usr/bin/python3 /opt/100%%n"),
        (["/usr/bin/python3", "/opt/$HOME"], "/usr/bin/python3 /opt/$$HOME"),
        (["/usr/bin/python3", '/opt/a"b\\c'], '/usr/bin/python3 "/opt/a\\"b\\\\c"'),
        (["/usr/bin/python3", "/opt/it's"], '/usr/bin/python3 "/opt/it\'s"'),
        (["/usr/bin/python3", ";"], '/usr/bin/python3 ";"'),
        (["/usr/bin/python3", ""], '/usr/bin/python3 ""'),
        (["/usr/bin/python3", "/opt/größe"], '/usr/bin/python3 "/opt/größe"'),
        (["/my venv/bin/python3", "x"], '"/my venv/bin/python3" x'),
    ],
)
def test_arguments_survive_quoting(argv, expected):
    assert unit_file.command_line(argv) == expected


@pytest.mark.parametrize("argv", [["/opt/$x/python3"], ["/usr/bin/python3", "/opt/new\nline"]])
def test_p9_unrepresentable_path_is_rejected(argv):
    with pytest.raises(UsageError, match="which a systemd unit does not allow"):
        unit_file.command_line(argv)


@pytest.mark.parametrize("name", ["", "a/b", "../x", "a b", "-x", "x.service", "x@", "ä", 201 * "x"])
def test_p9_a_name_that_systemd_refuses_is_refused_in_the_file(name, tmp_path):
    with pytest.raises(UsageError, match='"serviceName": .* (valid service name|be empty)'):
        load(write_config(tmp_path, {**SINGLE, "serviceName": name}), environ={}, as_root=True)


def test_a_description_cannot_add_lines_or_specifiers(tmp_path):
    loaded = load(write_config(tmp_path, SINGLE), environ={}, as_root=True)
    unit = unit_file.render(loaded._replace(description="50% of ${name} $$"), None, PROGRAM)
    assert settings(unit)["Description"] == "50%% of ${name} $$"
    with pytest.raises(UsageError, match="control character"):
        unit_file.render(loaded._replace(description="x\nUser=root"), None, PROGRAM)
    with pytest.raises(UsageError, match="ends with a backslash, which a systemd unit does not allow"):
        unit_file.render(loaded._replace(description="x \\"), None, PROGRAM)
    assert settings(unit_file.render(loaded._replace(description="a \\ b"), None, PROGRAM)) == {
        **settings(unit),
        "Description": "a \\ b",
    }


def test_p9_a_path_that_is_not_utf_8_is_refused_in_one_line(tmp_path):
    directory = tmp_path / os.fsdecode(b"d\xe4")
    directory.mkdir()
    with pytest.raises(UsageError, match=r"configuration '.*/d\\udce4/config.json' is not UTF-8.*; rename"):
        render(directory, SINGLE)


def test_unit_records_its_origin(tmp_path):
    unit = render(tmp_path, CLUSTER, node="8089")
    assert installed_unit.origin_of(unit.text) == f"{tmp_path}/config.json --node tcp://localhost:8089"
    assert installed_unit.origin_of("[Unit]\n") == ""
    assert installed_unit.origin_of(installed_unit.MARKER) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "content, directory",
    [
        (SINGLE, "plain"),
        (CLUSTER, "plain"),
        ({**SINGLE, "user": "daemon"}, "plain"),
        (SINGLE, "odd \"$%n\\ it's"),
    ],
)
def test_systemd_analyze_accepts_the_unit(content, directory, tmp_path):
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not on this machine")
    (tmp_path / directory).mkdir()
    interpreter = tmp_path / directory / "python3" if "$" not in directory else Path("/bin/true")
    if not interpreter.exists():
        interpreter.symlink_to("/bin/true")
    argv = [str(interpreter), str(tmp_path / directory / "raftctl.pyz")]
    unit = render(tmp_path / directory, content, argv=argv)
    path = tmp_path / unit.file_name
    path.write_text(unit.text)
    done = subprocess.run(
        ["systemd-analyze", "verify", str(path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )
    # Ignore warnings about the host's own units.
    ours = [line for line in done.stdout.splitlines() if unit.file_name in line]
    assert ours == []


# Hardening

SCRIPT = {"events": {"leader": "/etc/raftctl/role.sh"}}


def hardened(directory, program=PROGRAM, path="/etc/raftctl/config.json", **keys):
    """Return the hardened unit of a file with `keys`, as if it were at `path`."""
    file = directory / "config.json"
    file.write_text(json.dumps({**SINGLE, **keys}))
    loaded = load(str(file), environ={}, as_root=True)._replace(path=path, hardened=True)
    return unit_file.render(loaded, None, program)


def test_service_without_scripts_gets_the_strictest_sandbox(tmp_path):
    found = settings(hardened(tmp_path))
    assert (found["ProtectSystem"], found["ProtectHome"], found["PrivateTmp"]) == ("strict", "yes", "yes")
    assert found["CapabilityBoundingSet"] == "" and "AF_PACKET" not in found["RestrictAddressFamilies"]
    assert (found["NoNewPrivileges"], found["MemoryDenyWriteExecute"]) == ("yes", "yes")
    # systemd creates the data and socket directories and makes them writable.
    assert (found["StateDirectory"], found["RuntimeDirectory"].split()[0]) == ("raftctl/8089", "raftctl")
    assert "ReadWritePaths" not in found
    assert hardened(tmp_path).warnings == ()


def test_root_scripts_keep_network_capabilities_and_run_access(tmp_path):
    unit = hardened(tmp_path, **SCRIPT)
    found = settings(unit)
    assert found["ProtectSystem"] == "full"
    assert found["CapabilityBoundingSet"] == "CAP_NET_ADMIN CAP_NET_RAW"
    assert "AF_PACKET" in found["RestrictAddressFamilies"]
    assert any("scripts run in the same sandbox" in warning for warning in unit.warnings)
    assert any("scripts get a private /tmp" in warning for warning in unit.warnings)


@pytest.mark.parametrize("alert", ["/usr/bin/mail -s raftctl root", "sh -c 'cat|mail root'"])
@pytest.mark.parametrize("user", ["root", "raft"])
def test_sandbox_allows_the_privileged_helpers_of_a_mail_alert(tmp_path, alert, user):
    found = settings(hardened(tmp_path, user=user, alert=alert))
    assert "NoNewPrivileges" not in found and "AmbientCapabilities" not in found
    assert "CAP_SETUID" in found["CapabilityBoundingSet"] and found["ProtectSystem"] == "full"
    assert ("SystemCallFilter" in found) == (user == "root")
    assert found["ProtectHome"] == "read-only"


@pytest.mark.parametrize(("user", "lost"), [("root", "file permissions"), ("raft", "system call filter")])
def test_warning_says_what_a_mail_alert_costs(tmp_path, user, lost):
    assert any(lost in warning for warning in hardened(tmp_path, user=user, alert="mail root").warnings)


@pytest.mark.parametrize("alert", ["curl -T - example.com/mail", "logger -t mail"])
def test_other_alerts_keep_the_sandbox(tmp_path, alert):
    found = settings(hardened(tmp_path, alert=alert))
    assert found["NoNewPrivileges"] == "yes" and "CAP_SETUID" not in found["CapabilityBoundingSet"]


def test_non_root_user_keeps_only_the_low_port_capability(tmp_path):
    assert settings(hardened(tmp_path, user="raft", **SCRIPT))["CapabilityBoundingSet"] == ""
    found = settings(hardened(tmp_path, user="raft", http="127.0.0.1:80"))
    assert found["CapabilityBoundingSet"] == found["AmbientCapabilities"] == "CAP_NET_BIND_SERVICE"


@pytest.mark.parametrize("user", [None, "raft"])
def test_a_service_with_virtual_addresses_may_set_and_announce_them(user, tmp_path):
    keys = {"vip": "10.0.0.50", **({"user": user} if user else {})}
    limited = settings(hardened(tmp_path, **keys))
    assert limited["CapabilityBoundingSet"] == "CAP_NET_ADMIN CAP_NET_RAW"
    assert "AF_PACKET" in limited["RestrictAddressFamilies"]
    assert limited.get("AmbientCapabilities") == (user and "CAP_NET_ADMIN CAP_NET_RAW")
    plain = settings(render(tmp_path, {**SINGLE, **keys}))
    assert plain.get("AmbientCapabilities") == (user and "CAP_NET_ADMIN CAP_NET_RAW")


def test_user_service_cannot_have_vips(tmp_path):
    loaded = load(write_config(tmp_path, {**SINGLE, "vip": "10.0.0.50"}), environ={}, as_root=True)
    with pytest.raises(UsageError, match="a user service cannot add IP addresses"):
        unit_file.render(loaded, None, PROGRAM, for_user=True)


def test_directories_that_systemd_does_not_make_are_writable_and_made_by_svcinstall(tmp_path):
    unit = hardened(tmp_path, dataDir="/srv/my raft", logFile="/var/log/raft/n1.log")
    assert settings(unit)["ReadWritePaths"] == '"/srv/my raft" /var/log/raft'
    assert unit.directories == ("/srv/my raft",)
    assert "StateDirectory" not in settings(unit)


def test_paths_in_home_or_tmp_stay_visible(tmp_path):
    unit = hardened(tmp_path, program=["/root/bin/python3", "/root/raftctl.pyz"], path="/tmp/c.json")
    found = settings(unit)
    assert found["ProtectHome"] == "read-only" and "PrivateTmp" not in found
    assert any(warning.startswith("/root/raftctl.pyz is in a home directory") for warning in unit.warnings)
    assert any(warning.startswith("/tmp/c.json is in a temporary") for warning in unit.warnings)
    assert settings(hardened(tmp_path, events={"leader": "/home/a/x"}))["ProtectHome"] == "read-only"


def test_node_scripts_may_use_jit(tmp_path):
    unit = hardened(tmp_path, events={"leader": "/etc/raftctl/role.js"})
    assert "MemoryDenyWriteExecute" not in settings(unit)
    assert any("MemoryDenyWriteExecute" in warning for warning in unit.warnings)


def test_hardened_key_enables_the_sandbox(tmp_path):
    file = tmp_path / "c.json"
    file.write_text(json.dumps({**SINGLE, "hardened": True}))
    assert load(str(file), environ={}, as_root=True).hardened
    file.write_text(json.dumps({"hardened": True, "nodes": [{"address": "tcp://localhost:8089"}]}))
    assert load(str(file), environ={}, as_root=True).hardened


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys, figure",
    [
        (SCRIPT, "2.6"),
        ({}, "2.1"),
        ({"user": "daemon"}, "1.7"),
    ],
)
def test_security_score_matches_the_manual(keys, figure, tmp_path):
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("systemd-analyze is not on this machine")
    version = subprocess.run([analyze, "--version"], capture_output=True, text=True, timeout=60, check=True)
    if not version.stdout.startswith("systemd 252 "):
        pytest.skip("the page says the figures of systemd 252")
    unit = hardened(tmp_path, program=["/usr/bin/true", "/usr/bin/true"], **keys)
    path = tmp_path / unit.file_name
    path.write_text(unit.text)
    verify = subprocess.run(
        [analyze, "verify", str(path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )
    assert [line for line in verify.stdout.splitlines() if unit.file_name in line] == []
    message = subprocess.run(
        [analyze, "security", "--offline=yes", "--no-pager", str(path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    ).stdout
    assert re.search(r"exposure level for \S+: (\S+)", message).group(1) == figure


def test_the_health_check_is_a_script_like_any_other(tmp_path):
    """Otherwise the sandbox would break it, and the host would never lead."""
    unit = hardened(tmp_path, check="/home/a/check.js")
    found = settings(unit)
    assert found["ProtectHome"] == "read-only" and "MemoryDenyWriteExecute" not in found
    assert found["ProtectSystem"] == "full" and found["CapabilityBoundingSet"] == "CAP_NET_ADMIN CAP_NET_RAW"
    assert any("scripts run in the same sandbox" in warning for warning in unit.warnings)


@pytest.mark.parametrize("argv", [["/usr/bin/node", "/srv/role"], ["/usr/bin/env", "/srv/role.js"]])
def test_node_is_detected_by_program_or_extension(tmp_path, argv):
    assert "MemoryDenyWriteExecute" not in settings(hardened(tmp_path, events={"leader": argv}))


def test_arguments_in_a_home_or_in_tmp_stay_visible(tmp_path):
    events = {"leader": ["/bin/sh", "/home/a/x"], "stop": ["/bin/cat", "/tmp/x"]}
    found = settings(hardened(tmp_path, events=events))
    assert found["ProtectHome"] == "read-only" and "PrivateTmp" not in found


def test_command_with_an_unmatched_quote_counts_as_missing():
    text = 'ExecStart=/missing "start\nExecStopPost=/missing after-stop --data-dir "/data\n'
    assert (installed_unit.missing_program(text), installed_unit.data_dirs_of(text)) == ("", ())


def test_a_hardened_service_may_use_its_watchdog_and_no_other_device(tmp_path):
    found = settings(render(tmp_path, {**SINGLE, "hardened": True, "watchdog": True}))
    assert (found["DevicePolicy"], found["DeviceAllow"]) == ("closed", "/dev/watchdog rw")
    assert "PrivateDevices" not in found
