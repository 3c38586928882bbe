"""Concurrent `svcrestart` on all hosts, as after a package upgrade, takes down one host at a time."""

from __future__ import annotations

import argparse
import concurrent.futures
import shutil
import threading

import pytest
from support.live.cluster import NEVER_S, WAIT_TIMEOUT_S, Cluster, wait_for

from raftctl.cli.install import rolling_restart, systemd_host
from raftctl.cli.install.systemd_host import run_systemctl
from raftctl.util.errors import TimedOut


class Services:
    """Stands in for systemd on all hosts of a cluster."""

    def __init__(self, cluster, directory, monkeypatch):
        self.cluster = cluster
        self.restarted = []
        self.down = 0
        self.lock = threading.Lock()
        self.host = systemd_host.SystemdHost(True, booted=str(directory), systemctl=("true",))
        self.comes_back = True
        monkeypatch.setattr(systemd_host, "run_systemctl", self.systemctl)

    def systemctl(self, _, argv):
        (host,) = (host for host in self.cluster.hosts if argv == ["restart", f"raft{host.port}.service"])
        with self.lock:
            self.down += 1
            assert self.down == 1, f"{host.port} stops while another host is down"
        self.restarted.append(host)
        assert host.stop() == 0
        with self.lock:
            # The node is not back yet. From here on, only the restart lock holds back the next host.
            self.down -= 1
        if self.comes_back:
            host.start()

    def restart(self, host, timeout=NEVER_S):
        options = argparse.Namespace(config=host.config, node=None, all=False, user=False, timeout=timeout)
        return rolling_restart.restart(options, self.host)


@pytest.fixture
def services(tmp_path, monkeypatch):
    with Cluster(tmp_path, 3) as cluster:
        for host in cluster.hosts:
            host.settings["serviceName"] = f"raft{host.port}"
            host.write_config()
        cluster.start().leader()  # a daemon must not read its file while a test rewrites it
        yield Services(cluster, tmp_path, monkeypatch)


def test_hosts_restart_one_at_a_time_and_leader_last(services, monkeypatch):
    holders = []

    def systemctl(*arguments):
        # The check for a quorum also holds the others back, but only once this host is down.
        holders.append(leader.request("get", key=rolling_restart.LOCK_KEY).get("value"))
        services.systemctl(*arguments)

    def assert_waits(host):
        with pytest.raises(TimedOut):
            services.restart(host, timeout=0.0)  # one attempt
        assert not services.restarted

    monkeypatch.setattr(systemd_host, "run_systemctl", systemctl)
    cluster = services.cluster
    leader = cluster.leader()
    first, second = (host for host in cluster.hosts if host is not leader)
    wait_for(lambda: not (leader.problem_codes() or second.problem_codes()), "all hosts are connected")

    # The race below can end in the right order by luck, so first try each wrong order.
    with monkeypatch.context() as patch:
        patch.setattr(rolling_restart, "_LEADER_DELAY_S", NEVER_S)
        assert_waits(leader)
    assert leader.request("put", key=rolling_restart.LOCK_KEY, value=first.address)["ok"]
    assert_waits(second)
    assert leader.request("del", key=rolling_restart.LOCK_KEY)["ok"]

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        # On one host, both the package manager and an operator request a restart.
        statuses = pool.map(lambda host: services.restart(host, WAIT_TIMEOUT_S), [*cluster.hosts, leader])
        assert list(statuses) == [0] * 4
    assert holders == [host.address for host in services.restarted]
    assert len(services.restarted) == 4 and services.restarted[-2:] == [leader, leader]
    assert cluster.leader().request("get", key=rolling_restart.LOCK_KEY)["error"]["code"] == "not_found"


def test_host_that_does_not_recover_keeps_restart_lock(services, monkeypatch):
    monkeypatch.setattr(rolling_restart, "_LEADER_DELAY_S", 0.0)
    first, second, third = services.cluster.hosts
    services.cluster.leader()
    services.comes_back = False
    for host in (first, second):
        with pytest.raises(TimedOut):
            services.restart(host, timeout=1.0)
    services.cluster.leader()
    assert third.request("get", key=rolling_restart.LOCK_KEY)["value"] == first.address
    assert services.restarted == [first]


def test_host_keeps_restart_lock_if_systemctl_fails(services, monkeypatch):
    """The old daemon is still running and healthy, so only the exit status shows the failure."""
    monkeypatch.setattr(systemd_host, "run_systemctl", run_systemctl)
    script = 'if [ "$1" = restart ]; then echo "Access denied" >&2; exit 1; fi'
    services.host = services.host._replace(systemctl=("sh", "-c", script, "systemctl"))
    leader = services.cluster.leader()
    host = next(each for each in services.cluster.hosts if each is not leader)
    with pytest.raises(TimedOut, match="Access denied"):
        services.restart(host)
    assert leader.request("get", key=rolling_restart.LOCK_KEY).get("value") == host.address
    wait_for(lambda: "restart_lock_kept" in leader.problem_codes(), "the node keeps the lock too")


def test_node_releases_the_lock_of_an_interrupted_command_once_healthy(services, monkeypatch):
    def interrupted(*arguments):
        services.systemctl(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(systemd_host, "run_systemctl", interrupted)
    leader = services.cluster.leader()
    host = next(each for each in services.cluster.hosts if each is not leader)
    host.settings["check"] = shutil.which("false")
    host.write_config()
    with pytest.raises(KeyboardInterrupt):
        services.restart(host)
    wait_for(lambda: {"restart_lock_kept", "check_failed"} <= {*leader.problem_codes()}, "status says why")
    assert host.stop() == 0
    del host.settings["check"]
    host.write_config()
    host.start()
    wait_for(
        lambda: (
            leader.request("get", key=rolling_restart.LOCK_KEY).get("error", {}).get("code") == "not_found"
        ),
        "the lock is released",
    )


def test_restart_waits_while_another_host_is_down(services, monkeypatch):
    monkeypatch.setattr(rolling_restart, "_LEADER_DELAY_S", 0.0)
    first, _, third = services.cluster.hosts
    services.cluster.leader()
    third.stop()
    wait_for(
        lambda: (
            not all(
                row["connected"]
                for row in first.request("status")["members"]
                if row["address"] == third.address
            )
        ),
        "the disconnect is detected",
    )
    with pytest.raises(TimedOut):
        services.restart(first, timeout=1.0)
    assert not services.restarted
    assert first.request("get", key=rolling_restart.LOCK_KEY)["error"]["code"] == "not_found"
    third.start()
    assert services.restart(first) == 0


def test_broken_configuration_never_reaches_active_host(services, monkeypatch):
    monkeypatch.setattr(rolling_restart, "_LEADER_DELAY_S", 0.0)
    cluster = services.cluster

    def restart_with(program, host):
        host.settings["events"] = {"leader": shutil.which(program)}
        host.write_config()
        return services.restart(host)

    for host in cluster.hosts:
        assert restart_with("true", host) == 0
    active = cluster.leader()
    wait_for(lambda: active.request("status")["resources"]["state"] == "running", "the resources run")
    for host in cluster.hosts:
        assert host is active or restart_with("false", host) == 0
    services.restarted.clear()
    with pytest.raises(TimedOut):
        restart_with("false", active)
    assert not services.restarted
    wait_for(lambda: active.request("status")["resources"]["state"] == "running", "the resources are back")
    assert active.request("get", key=rolling_restart.LOCK_KEY)["value"] == active.address
