"""An unsafe setup is refused where it is added, and only reported where it already runs."""

from __future__ import annotations

import os
from pathlib import Path

from support.fakes.systemctl import FakeSystemctl
from support.live.cluster import Cluster, Host, free_ports, wait_for

from raftctl.config.loader import load
from raftctl.preflight.hazards import has_cluster_run

SHORT_DELAY = {"takeover delay": "100 ms"}


def start(host):
    host.systemd = FakeSystemctl(Path(host.directory) / "bin")
    host.environment["PATH"] = f"{host.systemd.directory}:{os.environ['PATH']}"
    host.start()


def edit(host, command, **keys):
    host.settings.update(keys)
    host.write_config()
    return host.raftctl(command)


def test_an_edit_that_adds_a_hazard_is_refused(tmp_path):
    with Cluster(tmp_path, 1, **SHORT_DELAY) as cluster:
        start(cluster.hosts[0])
        host = cluster.leader()
        refused = edit(host, "apply", services=["web"])
        assert refused.returncode == 2 and b"takeover delay" in refused.stderr
        assert "takeover delay" in host.request("reload")["error"]["message"]
        # A reload would start the unit, but keep the delay.
        host.settings["takeover delay"] = "3 s"
        host.write_config()
        assert "raftctl apply" in host.request("reload")["error"]["message"]
        assert host.request("changes", withHazards=True)["restartFirst"]
        assert host.request("changes").get("hazards") is None, "only a client that asks for them waits"
        assert host.systemd.state("web.service") == "inactive"


def test_a_site_with_a_hazard_runs_reports_it_and_accepts_other_edits(tmp_path):
    with Cluster(tmp_path, 2, services=["web"], **SHORT_DELAY) as cluster:
        for host in cluster.hosts:
            start(host)
        leader = cluster.leader()
        wait_for(lambda: leader.problem_codes().count("unsafe_setup") == 2, leader.log_text)
        assert leader.raftctl("check-config").returncode == 2
        applied = edit(leader, "apply", services=["web", "db"])
        assert applied.returncode == 0 and b"takeover delay" in applied.stderr
        assert [leader.systemd.state(unit) for unit in ("web.service", "db.service")] == ["active"] * 2
        del leader.settings["services"]
        assert edit(leader, "apply").returncode == 0
        wait_for(lambda: leader.problem_codes().count("unsafe_setup") == 1, leader.log_text)


def test_a_new_host_learns_from_the_members_whether_the_cluster_has_run_resources(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        members = cluster.hosts
        newcomer = Host(str(tmp_path), free_ports(1)[0], {"join": members[0].address})
        (node,) = load(newcomer.config, environ={}).nodes
        assert not has_cluster_run(node), "no member answers"
        for host in members:
            start(host)
        cluster.leader()
        wait_for(lambda: not has_cluster_run(node), "the members have applied their logs")
        for host in members:
            assert edit(host, "apply", services=["web"]).returncode == 0
        wait_for(lambda: has_cluster_run(node), "the record is committed")
        for host in members:
            host.stop()
        assert has_cluster_run(load(members[0].config, environ={}).nodes[0]), "it has run before"
        members[0].start()
        wait_for(lambda: has_cluster_run(node), "a member without a quorum is not sure")


def test_a_site_with_a_misread_file_runs_until_its_notation_is_settled(tmp_path):
    scripts = [tmp_path / "a.sh", tmp_path / "b.sh"]
    for script in scripts:
        script.write_text("#!/bin/sh\n")
        script.chmod(0o755)
    listed = list(map(str, scripts))
    with Cluster(tmp_path, 1, check=listed, heartbeat=9) as cluster:
        start(cluster.hosts[0])
        host = cluster.leader()
        wait_for(lambda: host.problem_codes().count("unsafe_setup") == 2, host.log_text)
        assert edit(host, "apply", alert="/bin/true").returncode == 0
        assert edit(host, "apply", check={"run": listed}, heartbeat="9 ms").returncode == 0
        wait_for(lambda: host.request("status")["problems"] == [], host.log_text)
        for key, value, cause in ("check", listed, b"runs only"), ("heartbeat", 8, b"has no unit"):
            before = host.settings[key]
            refused = edit(host, "apply", **{key: value})
            assert refused.returncode == 2 and cause in refused.stderr
            host.settings[key] = before
        scripts[0].write_text("#!/bin/sh\n", "utf-16")
        wait_for(lambda: "unsafe_setup" in host.problem_codes(), host.log_text)
