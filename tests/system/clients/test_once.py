"""`once` on a real cluster."""

from __future__ import annotations

import time

import pytest
from support.live.cluster import SHORT_ELECTIONS, WAIT_TIMEOUT_S, Cluster, wait_for
from support.live.web import fetch, web_cluster

from raftctl.kv.jobs import JOB_PREFIX
from raftctl.util.exit_status import INTERRUPTED_BY_CLUSTER

METRIC = "raftctl_once_last_success_timestamp_seconds"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with web_cluster(tmp_path_factory.mktemp("once"), 3) as hosts:
        hosts.start().leader()
        yield hosts


@pytest.fixture(autouse=True)
def far_from_midnight(monkeypatch):
    """Make it about noon, so that all invocations of a test fall into one day."""
    monkeypatch.setenv("TZ", f"TEST{time.gmtime().tm_hour - 12:+d}")


def spawn(hosts, log):
    """Start the job named after `log` on each host. It appends its host's port to that file."""
    return [
        host.spawn("once", log.name, "--per", "day", "--", "sh", "-c", f"echo {host.port} >> {log}")
        for host in hosts
    ]


def statuses(processes):
    return {process.wait(WAIT_TIMEOUT_S) for process in processes}


def row(host, name):
    rows = host.read_json("once", "--list")["jobs"]
    return next((each for each in rows if each["name"] == name), {})


def last_success(host, name):
    prefix = f'{METRIC}{{name="{name}"}} '
    lines = fetch(host, "/metrics")[1].decode().splitlines()
    return next((float(line.removeprefix(prefix)) for line in lines if line.startswith(prefix)), None)


@pytest.mark.smoke
def test_job_runs_once_on_the_leader_and_every_node_exports_its_success(cluster, tmp_path):
    leader = cluster.leader()
    before = int(time.time())
    assert statuses(spawn(cluster.hosts * 2, tmp_path / "plain")) == {0}
    assert (tmp_path / "plain").read_text().split() == [str(leader.port)]
    for host in cluster.hosts:
        success = wait_for(lambda host=host: last_success(host, "plain"), "the metric")
        assert before <= success <= time.time() + 1


def test_metrics_show_a_job_that_never_succeeded_and_survive_invalid_records(cluster):
    leader = cluster.leader()
    values = ["[", "[" * 5000, '{"run":3}', '{"lastSuccess":1e999}', f'{{"lastSuccess":{10**400}}}', "{}"]
    keys = [f'{JOB_PREFIX}"bad\\{number}' for number in range(len(values))]
    for key, value in zip(keys, values):
        assert leader.request("put", key=key, value=value)["revision"]
    assert leader.raftctl("once", "failing", "--per", "day", "--", "false").returncode == 1
    found = last_success(leader, "failing")
    for key in keys:
        leader.request("del", key=key)
    assert found == 0


def test_job_runs_during_a_pause(cluster, tmp_path):
    leader = cluster.leader()
    assert leader.raftctl("pause").returncode == 0
    found = statuses(spawn(cluster.hosts, tmp_path / "paused"))
    assert leader.raftctl("resume").returncode == 0
    assert (found, (tmp_path / "paused").read_text().split()) == ({0}, [str(leader.port)])


def test_live_run_makes_the_next_slot_skip(cluster, tmp_path):
    leader = cluster.leader()
    may_exit = tmp_path / "may_exit"
    job = ("once", "slow", "--per", "1s", "--")
    first = leader.spawn(*job, "sh", "-c", f"while [ ! -e {may_exit} ]; do sleep 0.1; done")
    try:
        wait_for(lambda: row(leader, "slow").get("status") == "running", "the first run")
        second = int(time.time())
        wait_for(lambda: int(time.time()) > second, "the next slot")
        assert leader.raftctl(*job, "true").returncode == INTERRUPTED_BY_CLUSTER
    finally:
        may_exit.touch()
    assert statuses([first]) == {0}
    assert row(leader, "slow")["status"] == "succeeded"


def test_run_that_falls_into_a_failover_happens_on_the_new_leader(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        former = cluster.start().leader()
        waiters = spawn([host for host in cluster.hosts if host is not former], tmp_path / "late")
        former.kill()
        assert statuses(waiters) == {0}
        leader = cluster.leader()
        former.start()
        assert statuses(spawn([former], tmp_path / "late")) == {0}
        assert (tmp_path / "late").read_text().split() == [str(leader.port)]
