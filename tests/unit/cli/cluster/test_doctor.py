"""`doctor` with a daemon, without one, and without permission."""

from __future__ import annotations

import json

import pytest
from support.fakes.daemon import FakeDaemon
from support.samples.status_replies import HEALTHY, STATUS

from raftctl.cli.cluster import doctor
from raftctl.cli.main import main
from raftctl.observe.doctor import HostReport, to_finding
from raftctl.observe.problems import Problem, ProblemCode

GOOD = {
    "status": {**HEALTHY, "tolerates": 1},
    "measured": {},
    "findings": [{"check": "hooks", "result": "ok", "text": "fine"}],
}
HOST = HostReport((to_finding(Problem(ProblemCode.SPACE_OK)),))


@pytest.fixture(autouse=True)
def no_child(monkeypatch):
    monkeypatch.setattr(doctor, "check_host", lambda options, timeout_s: HOST)


def test_healthy_cluster_prints_one_line_per_check(cli):
    status, out, errors = cli(FakeDaemon(doctor=GOOD), "doctor")
    assert (status, errors) == (0, "")
    assert [line.split()[:2] for line in out.splitlines()] == [["ok", "cluster"], ["ok", "hooks"]]


@pytest.mark.slow
@pytest.mark.parametrize("result", ["problem", "unknown"])
def test_problem_or_unknown_result_exits_with_1_and_prints_a_hint(cli, result):
    found = [{"check": "disk", "result": result, "text": "h2: slow", "hint": "on h2: dmesg"}]
    status, out, _ = cli(FakeDaemon(doctor={**GOOD, "findings": found}), "doctor")
    assert status == 1
    assert out.splitlines()[1:] == [f"{result:<7}  disk     h2: slow", "    try: on h2: dmesg"]


def test_status_problems_come_first(cli):
    status, out, _ = cli(FakeDaemon(doctor={**GOOD, "status": STATUS}), "doctor", "--json")
    found = json.loads(out)["findings"]
    assert status == 1 and found[0]["text"] == "h3: timed out" and found[0]["hint"]


def test_unprivileged_user_gets_the_status_and_the_local_checks(cli):
    daemon = FakeDaemon(doctor={"code": "not_allowed"}, status=GOOD["status"])
    status, out, _ = cli(daemon, "doctor")
    assert status == 1
    assert [line.split()[:2] for line in out.splitlines()] == [
        ["ok", "cluster"],
        ["unknown", "members"],
        ["try:", "use"],
        ["ok", "space"],
    ]


def test_local_checks_run_even_if_the_node_hangs(cli):
    busy = {"code": "no_leader", "message": "the node was too busy to respond"}
    status, out, _ = cli(FakeDaemon(doctor=busy, status=busy), "doctor")
    assert status == 1
    assert [line.split()[:2] for line in out.splitlines() if "try:" not in line] == [
        ["unknown", "members"],
        ["unknown", "cluster"],
        ["ok", "space"],
    ]


def write_config(directory, **keys):
    path = directory / "node.json"
    path.write_text(
        json.dumps(
            {
                "address": "tcp://127.0.0.1:8089",
                "dataDir": str(directory / "data"),
                "logFile": str(directory / "log"),
                **keys,
            }
        )
    )
    return str(path)


def test_without_a_daemon_the_log_peers_and_host_are_checked(tmp_path, capfd):
    # A healthy node logs nothing for days, so the error may be the first line after a rotation.
    (tmp_path / "log").write_text(
        "[3] [n] ERROR disk failed\n"
        "[4] [n] INFO x\n[5] [n] ERROR node exited, status 74\n"
        "[6] [n] ERROR not restarting the node after status 74: see above what "
        "is wrong\n"
    )
    with FakeDaemon() as other:
        listed = ["tcp://127.0.0.1:8089", f"tcp://localhost:{other.port}"]
        assert main(["-c", write_config(tmp_path, clusterNodes=listed), "doctor"]) == 1
    lines = capfd.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines] == [
        ["problem", "daemon"],
        *[["warning", "log"]] * 3,
        ["ok", "connections"],
        ["ok", "space"],
    ]
    assert "start one: raftctl -c" in lines[0] and "[3] [n] ERROR disk failed" in lines[1]


def test_failed_start_hides_older_log_errors(tmp_path, capfd):
    """Following an outdated hint, such as moving the data away, could lose data."""
    (tmp_path / "log").write_text(
        "[1] [n] ERROR log is missing; move the data directory away\n"
        "raftctl: /d: unsafe permissions: /d belongs to user 65534; fix it with chown root and chmod go-w\n"
        "raftctl: warning: a key is old\nraftctl.service: Failed with result 'exit-code'.\n"
    )
    assert main(["-c", write_config(tmp_path), "doctor"]) == 1
    out = capfd.readouterr().out
    assert "raftctl: /d: unsafe permissions" in out and "log is missing" not in out
