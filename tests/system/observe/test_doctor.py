"""`raftctl doctor` on a healthy cluster, with a hung member, and without a daemon."""

from __future__ import annotations

import json
import os
import signal
import time

import pytest
from support.live.cluster import DOCTOR, WITH_SITE, Cluster, node_of, wait_for
from support.live.proxy import Proxy

from raftctl.server.doctor import HOST_CHECK_S


@pytest.fixture
def cluster(tmp_path):
    script = tmp_path / "hook.sh"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)
    with Cluster(tmp_path, 3, events={"join": str(script)}) as created:
        created.start().leader()
        yield created


def run_doctor(host):
    """Return the exit status, the checks that ran, and the findings that are not ok."""
    result = host.raftctl(*DOCTOR, "--json")
    findings = json.loads(result.stdout)["findings"]
    return (
        result.returncode,
        {finding["check"] for finding in findings},
        [finding for finding in findings if finding["result"] != "ok"],
    )


def texts(findings, field, *values):
    return [finding["text"] for finding in findings if finding[field] in values]


def test_doctor_passes_a_healthy_cluster_and_then_finds_each_fault(cluster, tmp_path):
    first, second, third = cluster.hosts
    wait_for(
        lambda: all(row["connected"] for host in cluster.hosts for row in host.request("status")["members"]),
        "all members are connected",
    )
    status, checks, findings = run_doctor(first)
    assert (status, findings) == (0, [])
    assert checks == {
        "cluster",
        "connections",
        "election min",
        "disk",
        "clocks",
        "versions",
        "files",
        "configuration",
        "hooks",
        "service",
        "space",
    }
    second.settings["priority"] = 7
    second.write_config()
    wait_for(lambda: "edit_pending" in first.problem_codes(), "the edit is noticed")
    (tmp_path / "hook.sh").chmod(0o644)
    (tmp_path / "hook.sh").write_text("no script")
    hanging = node_of(third.supervisor.pid)
    third.supervisor.send_signal(signal.SIGSTOP)
    os.kill(hanging, signal.SIGSTOP)
    try:
        status, _, findings = run_doctor(first)
    finally:
        os.kill(hanging, signal.SIGCONT)
        third.supervisor.send_signal(signal.SIGCONT)
    assert status == 1
    assert any(str(third.port) in text for text in texts(findings, "check", "cluster", "reports"))
    changed = texts(findings, "code", "edit_pending")[0]
    assert str(second.port) in changed and '"priority"' in changed
    assert len(texts(findings, "code", "script_unusable")) == 2


def test_a_longer_timeout_gives_slow_hosts_time_for_their_checks(tmp_path, monkeypatch):
    delay = f"if 'host-check' in sys.argv: time.sleep({HOST_CHECK_S})"
    (tmp_path / "sitecustomize.py").write_text(f"import sys, time\n{delay}\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr("support.live.cluster.PROGRAM", WITH_SITE)
    with Cluster(tmp_path, 2) as cluster:
        leader = cluster.start().leader()
        started = time.monotonic()
        _, checks, findings = run_doctor(leader)
        assert time.monotonic() - started > HOST_CHECK_S
        assert "space" in checks and not texts(findings, "result", "unknown")


def test_doctor_finds_a_host_that_accepts_no_new_connections(tmp_path):
    cluster = Cluster(tmp_path, 3)
    first, second, _ = cluster.hosts

    def is_connected(host):
        return all(row["connected"] for row in host.request("status")["members"])

    with Proxy(first) as firewall, cluster:
        cluster.start().leader()
        wait_for(lambda: all(map(is_connected, cluster.hosts)), "all members are connected")
        logs = [host.log_text() for host in cluster.hosts]
        status, _, findings = run_doctor(first)
        assert status == 0, findings
        for host, before in zip(cluster.hosts, logs):
            assert "connection" not in host.log_text().removeprefix(before)
        firewall.intercept = lambda connection: None
        for host in (first, second):
            status, _, findings = run_doctor(host)
            assert (status, {finding["code"] for finding in findings}) == (1, {"cannot_reconnect"})
            assert all(str(first.port) in finding["hint"] for finding in findings)


def test_doctor_without_a_daemon_suggests_starting_it(cluster):
    host = cluster.hosts[0]
    host.stop()
    status, checks, findings = run_doctor(host)
    assert status == 1 and f"raftctl -c {host.config} start" in texts(findings, "code", "no_daemon")[0]
    assert "connections" in checks and not texts(findings, "check", "connections")
