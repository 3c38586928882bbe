"""`wait`: its requests and exit statuses."""

from __future__ import annotations

import json
import time
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon

from raftctl.cli.cluster import wait
from raftctl.cli.main import main

MET = {"waitedMs": 12, "leader": "tcp://h1:8089", "term": 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    "condition, fields",
    [
        ("leader", {"for": "leader"}),
        ("quorum", {"for": "quorum"}),
        ("member=h2", {"for": "member", "member": "h2"}),
        ("member=tcp://h2:8089", {"for": "member", "member": "tcp://h2:8089"}),
        ("state=leader,FOLLOWER", {"for": "state", "states": ["LEADER", "FOLLOWER"]}),
    ],
)
def test_met_condition_exits_silently_with_0(cli, monkeypatch, condition, fields):
    # The request has the time that is left, which a busy machine would shorten.
    monkeypatch.setattr(wait, "time", SimpleNamespace(monotonic=lambda: 0.0))
    daemon = FakeDaemon(wait=MET)
    assert cli(daemon, "wait", condition, "--timeout", "2") == (0, "", "")
    assert daemon.requests == [{"action": "wait", **fields, "timeoutMs": 2000}]


def test_json_includes_the_time_waited(cli):
    assert json.loads(cli(FakeDaemon(wait=MET), "wait", "leader", "--json")[1]) == MET


def test_timeout_exits_with_4_and_reports_the_total_time(cli):
    status, out, errors = cli(FakeDaemon(wait={"code": "timeout", "message": "no leader"}), "wait", "leader")
    assert (status, out) == (4, "") and "60 s: no leader" in errors


def test_daemon_that_stays_down_exits_with_3(tmp_path, capfd):
    path = tmp_path / "n.json"
    path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path / "d")}))
    started = time.monotonic()
    assert main(["-c", str(path), "wait", "leader", "--timeout", "0.3"]) == 3
    assert time.monotonic() - started >= 0.3
    assert "no daemon at" in capfd.readouterr().err


def test_wait_survives_a_daemon_restart(cli):
    """Supports `systemctl restart raftctl && raftctl wait leader`."""
    daemon = FakeDaemon(wait=[{"code": "stopping"}, None, MET])
    assert cli(daemon, "wait", "leader") == (0, "", "")


def test_long_wait_is_split_into_several_requests(cli, monkeypatch):
    monkeypatch.setattr(wait, "_MAX_REQUEST_S", 0.5)
    daemon = FakeDaemon(wait=[{"code": "timeout"}, {"code": "timeout"}, MET])
    assert cli(daemon, "wait", "leader", "--timeout", "60")[0] == 0
    assert [request["timeoutMs"] for request in daemon.requests] == [500, 500, 500]


@pytest.mark.parametrize("condition", ["leaders", "leader=h1", "member", "member=", "state", "state=", ""])
def test_p9_unknown_condition_is_a_usage_error(cli, condition):
    daemon = FakeDaemon(wait=MET)
    status, _, errors = cli(daemon, "wait", condition)
    assert (status, daemon.requests) == (2, [])
    assert f'"{condition}"' in errors


def test_p9_unknown_state_is_a_usage_error(cli):
    assert 'state: "boss" is not a state' in cli(FakeDaemon(wait=MET), "wait", "state=boss")[2]
