"""`check-config` names the changed defaults that a site will meet, while its daemon runs release 1."""

import json
from types import SimpleNamespace

import pytest
from support.samples.config_files import SINGLE, write_config

from raftctl import client
from raftctl.cli.install import check_config
from raftctl.cli.main import main
from raftctl.failover.units.status import Activity, CleanupState, UnitStatus
from raftctl.preflight import unit_view
from raftctl.resources.systemd import dropins
from raftctl.resources.systemd.systemctl import parse_statuses

UNIT = "db@1.service"
LISTED = {"services": [UNIT]}
(TIMER,) = parse_statuses(["a.timer"], ["Persistent=yes", "LoadState=loaded", "ActiveState=active"]).values()


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    for name in "role.sh", "redis.sh":
        (tmp_path / name).write_text("#!/bin/sh\n")
        (tmp_path / name).chmod(0o755)

    def query(units, status):
        others = {"up.service": UnitStatus(active=Activity.ACTIVE), UNIT: status}
        return {unit: others.get(unit, UnitStatus()) for unit in units}

    def run(version, keys, status):
        daemon = SimpleNamespace(call=lambda *_: SimpleNamespace(version=version))
        monkeypatch.setattr(client, "find", lambda selection: daemon)
        monkeypatch.setattr(check_config, "has_host_run", lambda node: True)
        for module in (dropins, unit_view):
            monkeypatch.setattr(module, "query", lambda units: query(units, status or UnitStatus()))
        assert main(["check-config", "--json", str(write_config(tmp_path, {**SINGLE, **keys}))]) == 0
        (node,) = json.loads(capsys.readouterr().out)["nodes"]
        return [warning for warning in node["warnings"] if "after the upgrade" in warning]

    return run


def hooks(script, **follower):
    return {"events": {"leader": script, "follower": {"run": script, **follower}}}


@pytest.mark.parametrize(
    ("keys", "status", "expected"),
    [
        ({}, None, []),
        (LISTED, None, []),
        (hooks("role.sh"), None, ["when nothing runs"]),
        (hooks("role.sh", required=False), None, []),
        ({"events": {"follower": "role.sh"}}, None, []),
        (hooks("role.sh", required=True, timeout="20 s"), None, ["raftctl transfer"]),
        (hooks("redis.sh"), None, ['"required" to false', '"replication"']),
        (hooks("redis.sh", required=False), None, ['"replication"']),
        ({"fence": "role.sh"}, None, ["optional"]),
        ({"fence": {"run": "role.sh", "required": True}}, None, ["every server"]),
        ({"fence": "manual"}, None, ["./manual"]),
        ({**LISTED, "http": "127.0.0.1:8090"}, None, ["/leader"]),
        (LISTED, UnitStatus(kill_mode="process"), [f"{UNIT}, despite KillMode="]),
        (LISTED, TIMER, ["Persistent="]),
        (LISTED, UnitStatus(bound=("side.service",)), [f"BindsTo={UNIT}"]),
        (LISTED, UnitStatus(cleanup=CleanupState.OK), ["ExecStopPost="]),
        (LISTED, UnitStatus(type="oneshot", remains_after_exit=True, has_stop_command=True), ["90 s"]),
        (LISTED, UnitStatus(part_of=("db.service", "up.service")), ["db.service need not"]),
    ],
)
def test_each_changed_default_that_applies_is_named_until_the_upgrade(check, keys, status, expected):
    found = check("1.6.19", keys, status)
    assert len(found) == len(expected) and all(part in text for part, text in zip(expected, found))
    assert check("2.0.0", keys, status) == []
