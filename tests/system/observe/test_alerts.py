"""The alerting rules in raftctl-operations(7), evaluated by promtool on the metrics of real clusters."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest
from support.live.cluster import wait_for
from support.live.hanging_disks import PatchedDisks
from support.live.small_disks import small_disks
from support.live.web import fetch, web_cluster
from support.man_pages import example

RULES = example("raftctl-operations.7", "alert: RaftctlNoLeader")
ALERTS = set(re.findall(r"alert: (\w+)", RULES))
BEFORE_MIN = 70
AFTER_MIN = 10


def snapshot(hosts):
    """Scrape all hosts; return the value of each series."""
    found = {}
    for host in hosts:
        own = f'job="raftctl",instance="{host.port}"'
        found[f"up{{{own}}}"] = "1" if host.supervisor else "0"
        for line in fetch(host, "/metrics")[1].decode().splitlines() if host.supervisor else ():
            if not line.startswith("#"):
                name, labels, value = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line).groups()
                found[f"{name}{{{own}{',' + labels if labels else ''}}}"] = value
    return found


def snapshot_when_healthy(hosts):
    """Return a snapshot without problems, since `firing` would make a brief one last for minutes."""

    def attempt():
        found = snapshot(hosts)
        counts = {value for name, value in found.items() if name.startswith("raftctl_problems")}
        return found if counts == {"0"} else None

    return wait_for(attempt, "no host reports a problem")


def firing(directory, before, after):
    """Return the alerts that fire ten minutes after the metrics change from `before` to `after`."""
    series = [
        {
            "series": name,
            "values": f"{before.get(name, '_')}{'+0' * (name in before)}x{BEFORE_MIN} "
            f"{after.get(name, '_')}{'+0' * (name in after)}x{AFTER_MIN}",
        }
        for name in sorted({*before, *after})
    ]
    end = f"{BEFORE_MIN + AFTER_MIN}m"
    queries = [
        {
            "expr": f'count(ALERTS{{alertname="{name}",alertstate="firing"}}) or vector(0)',
            "eval_time": end,
            "exp_samples": [{"labels": "{}", "value": 0}],
        }
        for name in sorted(ALERTS)
    ]
    (directory / "rules.yml").write_text(RULES)
    # JSON is YAML.
    (directory / "test.yml").write_text(
        json.dumps(
            {
                "rule_files": ["rules.yml"],
                "evaluation_interval": "1m",
                "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": queries}],
            }
        )
    )
    result = subprocess.run(
        ["promtool", "test", "rules", "test.yml"],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    output = result.stdout + result.stderr
    found = set(re.findall(r'alertname=\\?"(\w+)', output))
    assert found or "SUCCESS" in output, output
    return found


def metric(host, name):
    text = fetch(host, "/metrics")[1].decode()
    found = re.search(rf"^raftctl_{name}(?:\{{.*\}})? (\S+)$", text, re.MULTILINE)
    return float(found.group(1)) if found else None


def failing_if_exists(path):
    return ["/bin/sh", "-c", '! [ -e "$1" ]', "sh", str(path)]


@pytest.fixture(autouse=True)
def promtool():
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed; on Debian: apt-get install prometheus")


def test_each_alert_fires_on_its_fault_and_none_on_a_healthy_cluster(tmp_path, monkeypatch):
    check_fails = tmp_path / "check-fails"
    hook_fails = tmp_path / "hook-fails"
    with (
        web_cluster(
            tmp_path,
            3,
            check={"run": failing_if_exists(check_fails), "interval": "100 ms"},
            events={"state": failing_if_exists(hook_fails)},
        ) as cluster,
        PatchedDisks(cluster.hosts, monkeypatch) as disks,
    ):
        leader = cluster.start().leader()
        wait_for(lambda: all(metric(host, "check_ok") for host in cluster.hosts), "each check passes")
        healthy = snapshot_when_healthy(cluster.hosts)
        assert firing(tmp_path, healthy, healthy) == set()

        # The hook fails first, because a transfer needs a host whose check passes.
        hook_fails.touch()
        assert leader.raftctl("transfer").returncode == 0
        wait_for(lambda: metric(leader, "hook_failures_total"), "a hook has failed")
        hook_fails.unlink()
        check_fails.touch()
        wait_for(lambda: not any(metric(host, "check_ok") for host in cluster.hosts), "the checks fail")
        found = firing(tmp_path, healthy, snapshot(cluster.hosts))
        assert {"RaftctlWarning", "RaftctlHookFailed"} <= found
        check_fails.unlink()
        wait_for(lambda: all(metric(host, "check_ok") for host in cluster.hosts), "each check passes")

        leader = cluster.leader()
        first, second = (host for host in cluster.hosts if host is not leader)
        disks.hang(first)
        assert leader.raftctl("put", "key", "value").returncode == 0
        wait_for(lambda: metric(first, "sync_in_flight_seconds") > 1, "a write hangs")
        assert "RaftctlWarning" in firing(tmp_path, healthy, snapshot(cluster.hosts))
        disks.release_all()

        first.kill()
        wait_for(lambda: metric(leader, "voters_reachable") == 2, "the loss is seen")
        found = firing(tmp_path, healthy, snapshot(cluster.hosts))
        assert {"RaftctlDown", "RaftctlWarning"} <= found
        second.kill()
        wait_for(
            lambda: metric(leader, 'problems{severity="critical"}') and not metric(leader, "is_leader"),
            "the leader has lost its quorum",
        )
        found = firing(tmp_path, healthy, snapshot(cluster.hosts))
        assert {"RaftctlCritical", "RaftctlNoLeader", "RaftctlNoQuorum"} <= found


def test_lost_leaders_fire_an_alert_but_transfers_do_not(tmp_path):
    with web_cluster(tmp_path, 3) as cluster:
        leader = cluster.start().leader()
        healthy = snapshot_when_healthy(cluster.hosts)
        for _ in range(6):
            assert leader.raftctl("transfer").returncode == 0
        found = snapshot_when_healthy(cluster.hosts)
        assert firing(tmp_path, healthy, found) == set(), "planned transfers must not alert"
        witness = cluster.hosts[0]
        while metric(witness, "leaders_lost_total") < 6:
            leader = cluster.leader()
            if leader is witness:
                assert leader.raftctl("transfer").returncode == 0
            else:
                leader.kill_node()
        cluster.leader()
        wait_for(
            lambda: all(metric(host, "voters_reachable") == 3 for host in cluster.hosts),
            "all are back",
        )
        found = firing(tmp_path, healthy, snapshot(cluster.hosts))
        assert found == {"RaftctlLeaderFlapping", "RaftctlWarning"}


def test_nearly_full_disk_fires_an_alert(tmp_path):
    with web_cluster(tmp_path, 1) as cluster, small_disks(cluster.hosts):
        cluster.start().leader()
        wait_for(lambda: "disk_nearly_full" in cluster.hosts[0].problem_codes(), "free space is measured")
        found = snapshot(cluster.hosts)
        assert firing(tmp_path, found, found) == {"RaftctlDiskFull", "RaftctlWarning"}
        cluster.hosts[0].stop()


def test_nearly_full_store_fires_an_alert(tmp_path):
    with web_cluster(tmp_path, 1, storeLimit="1 MiB") as cluster:
        host = cluster.start().leader()
        for key in "abcd":
            assert host.request("put", key=key, value="x" * 220_000)["ok"]
        found = snapshot([host])
        assert firing(tmp_path, found, found) == {"RaftctlWarning"}
        assert host.raftctl("pause").returncode == 0
        assert firing(tmp_path, found, snapshot([host])) == {"RaftctlWarning"}, "a pause must not hide it"


def test_drained_standby_fires_an_alert(tmp_path):
    with web_cluster(tmp_path, 2) as cluster:
        leader = cluster.start().leader()
        (standby,) = (host for host in cluster.hosts if host is not leader)
        assert standby.raftctl("drain").returncode == 0
        wait_for(lambda: leader.problem_codes() == ["no_standby"], "no host could take over")
        found = snapshot(cluster.hosts)
        assert firing(tmp_path, found, found) == {"RaftctlWarning"}


def test_difference_between_hosts_fires_an_alert(tmp_path):
    with web_cluster(tmp_path, 2) as cluster:
        cluster.hosts[0].settings["storeLimit"] = "1 MiB"
        cluster.hosts[0].write_config()
        leader = cluster.start().leader()
        wait_for(lambda: leader.problem_codes() == ["store_limits_differ"], "the hosts are compared")
        found = snapshot(cluster.hosts)
        assert firing(tmp_path, found, found) == {"RaftctlWarning"}


def test_forgotten_pause_fires_an_alert(tmp_path):
    with web_cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        healthy = snapshot([host])
        assert host.raftctl("pause").returncode == 0
        paused = snapshot([host])
        assert firing(tmp_path, healthy, paused) == set(), "ten minutes of maintenance must not alert"
        assert firing(tmp_path, paused, paused) == {"RaftctlPaused"}
