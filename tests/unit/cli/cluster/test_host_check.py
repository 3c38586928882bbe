"""`host-check` finds local problems without revealing secrets to other hosts."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from support.keys import KEY_A, KEY_B, write_secret

from raftctl.cli.cluster import host_check
from raftctl.cli.install import svcinstall, systemd_host
from raftctl.cli.main import main
from raftctl.config.loader import load
from raftctl.observe.problems import ProblemCode
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.util import codec


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A configured host whose systemd units are in a temporary directory."""
    units = tmp_path / "units"
    units.mkdir()
    monkeypatch.setattr(systemd_host, "BOOTED", str(tmp_path))
    monkeypatch.setattr(host_check, "SYSTEM_UNITS", str(units))
    monkeypatch.setattr(
        svcinstall, "this_host", lambda for_user: systemd_host.SystemdHost(True, str(units), ())
    )
    config = tmp_path / "node.json"

    def examine(**keys):
        config.write_text(
            json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path / "data"), **keys})
        )
        found = codec.encode(host_check.examine(str(config), "tcp://127.0.0.1:8089"))
        return {finding["check"]: finding for finding in found["findings"]}, found

    return SimpleNamespace(examine=examine, units=units, config=str(config), directory=tmp_path)


def install(host, capfd, *args):
    assert main(["-c", host.config, "svcinstall", "--dry-run", *args]) == 0
    (host.units / "raftctl.service").write_text(capfd.readouterr().out)


def test_missing_unit_is_reported(host, capfd):
    found = host.examine()[0]["service"]
    assert found["result"] == "warning" and found["hint"] == f"raftctl -c {host.config} svcinstall"
    (host.units / "multi-user.target.wants").mkdir()
    (host.units / "multi-user.target.wants/raftctl.service").symlink_to("../raftctl.service")
    for args in ((), ("--hardened",)):
        install(host, capfd, *args)
        assert host.examine()[0]["service"]["result"] == "ok"


def test_disabled_unit_is_reported(host, capfd):
    host.examine()
    install(host, capfd)
    assert host.examine()[0]["service"]["hint"] == "systemctl enable raftctl.service"


def test_invalid_configuration_is_reported_without_its_contents(host):
    found = host.examine(priority="hunter2")[1]
    assert found["findings"][0]["result"] == "problem" and "hunter2" not in json.dumps(found)
    assert found["findings"][0]["hint"] == f"raftctl -c {host.config} check-config"


def test_data_left_behind_by_a_port_change_is_a_problem(host):
    previous = host.directory / "8088"
    previous.mkdir(0o700)
    (previous / "instance").touch()
    write_origin(str(previous), Origin(host.config, "tcp://127.0.0.1:8088"))
    found = host.examine(dataDir=str(host.directory / "8089"))[0]["configuration"]
    assert (found["result"], found["code"]) == ("problem", ProblemCode.DATA_NOT_MOVED.value)


def test_missing_local_address_is_not_a_configuration_error(host):
    (host.directory / "node.json").write_text(json.dumps({"clusterNodes": ["tcp://192.0.2.1:8089"]}))
    (found,) = host_check.examine(host.config, None).findings
    assert found.code is ProblemCode.NO_LOCAL_ADDRESS


def test_unreadable_secret_is_not_reported_as_absent(host):
    write_secret(host.directory / "secret")
    host.examine()
    node = load(host.config, environ={}).nodes[0]
    assert [finding.code for finding in host_check._configuration(node, [])] == [ProblemCode.CONFIG_OK]
    (found,) = host_check._configuration(node._replace(secrets=()), [])
    assert found.code is ProblemCode.SECRET_UNREADABLE


def test_insufficient_space_for_a_snapshot_is_reported(host, monkeypatch):
    for free, result in ((96 << 20, "ok"), ((96 << 20) - 1, "problem")):
        monkeypatch.setattr(
            host_check.os, "statvfs", lambda path, free=free: SimpleNamespace(f_bavail=free, f_frsize=1)
        )
        assert host.examine()[0]["space"]["result"] == result


def test_script_digest_covers_the_script_and_its_arguments_but_not_the_secret(host):
    script = host.directory / "hook.sh"
    script.write_text("#!/bin/sh\nPASSWORD=hunter2\n")
    script.chmod(0o755)

    def contents(secret=KEY_A, argument="a"):
        write_secret(host.directory / "secret", secret)
        found = host.examine(events={"leader": [str(script), argument]})[1]
        assert "hunter2" not in json.dumps(found)
        return found["contents"]

    first = contents()
    assert contents(secret=KEY_B) == first != contents(argument="b")
    script.write_text("#!/bin/sh\n")
    assert contents() != first


def test_alert_command_is_neither_shown_to_nor_compared_with_other_hosts(host):
    found = host.examine(alert="sh -c 'echo hunter2'")[1]
    assert found["contents"] == {} and "hunter2" not in json.dumps(found)


def test_missing_script_is_a_problem(host):
    found = host.examine(events={"leader": str(host.directory / "missing.sh")})[0]["hooks"]
    assert found["result"] == "problem" and "missing.sh: no such file" in found["text"]
    assert found["hint"] == f"raftctl -c {host.config} check-config"


def test_command_line_mistaken_for_a_path_does_not_leak_its_arguments(host):
    script = host.directory / "hook.sh"
    script.write_text("#!/bin/sh\n")
    found = host.examine(events={"leader": [f"{script} password=hunter2"]})[0]["hooks"]
    assert str(script) in found["text"] and "hunter2" not in found["text"]
