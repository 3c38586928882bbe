"""Health checks and monitors on real nodes (P6)."""

from __future__ import annotations

import os
import signal
import time

from support.live.application_cluster import HookCluster
from support.live.cluster import TOP, WITH_SITE, raftctl, wait_for

SCRIPT = """#!/bin/sh
cd '{directory}'
[ -e {port}.hangs ] && sleep 600
[ -e {port}.fails ] && {{ echo no route; exit 7; }}
exit 0
"""
# A new leader normally stays for 10 s even if it prefers another host, which would hide a failback.
NO_TENURE = """
import os
from raftctl.raft import priority
assert priority.MIN_TENURE
priority.MIN_TENURE = 0
open(f"{__file__}.{os.getpid()}", "w").close()
"""


class CheckedCluster(HookCluster):
    """Each host's check fails or hangs while a marker file exists."""

    def __init__(self, directory):
        super().__init__(directory, (0.5, 0.5, 0.5))
        for host in self.cluster.hosts:
            script = os.path.join(self.directory, f"web{host.port}.sh")
            with open(script, "w", encoding="ascii") as file:
                file.write(SCRIPT.format(directory=self.directory, port=host.port))
            os.chmod(script, 0o755)
            # Each run starts two processes, so a shorter interval would dominate the CPU time.
            host.settings["check"] = {
                "run": script,
                "interval": "1 s",
                "timeout": "5 s",
                "fall": 2,
                "rise": 2,
            }
            host.write_config()

    def inject(self, host, fault):
        open(os.path.join(self.directory, f"{host.port}.{fault}"), "w").close()

    def heal(self, host):
        os.unlink(os.path.join(self.directory, f"{host.port}.fails"))
        self.wait_for_verdict(host, "passing")

    def wait_for_verdict(self, host, state):
        wait_for(
            lambda: (host.request("state").get("check") or {}).get("state") == state,
            f"the check of {host.address} is {state}",
        )


def test_p6_host_whose_check_fails_or_hangs_does_not_lead(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(NO_TENURE)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), TOP]))
    world = CheckedCluster(tmp_path)
    for host in world.cluster.hosts:
        host.program = WITH_SITE
    with world:
        for host in world.cluster.hosts:
            assert (tmp_path / f"sitecustomize.py.{host.node_pid}").exists(), "the node is not patched"
        switch_over_without_failback(world)
        keep_resources_until_a_healthy_host_exists(world)
        treat_a_hung_check_as_failed(world)


def switch_over_without_failback(world):
    first = world.wait_healthy()
    world.inject(first, "fails")
    second = world.assert_fails_over(first)
    state = wait_for(lambda: first.state() == "FOLLOWER" and first.request("state"), "it follows")
    assert f"web{first.port}.sh exited with status 7" in state["reason"]
    assert state["check"]["state"] == "failing" and state["check"]["lastLine"] == "no route"
    assert state["check"]["cause"].endswith("status 7: no route")
    assert b"\ncheck: failing" in raftctl("-c", first.config, "status", "--verbose").stdout
    assert any(
        entry["event"] == "check" and entry["cause"].endswith("status 7: no route")
        for entry in first.request("history", limit=100)["entries"]
    )
    world.heal(first)
    time.sleep(1.5)  # long enough for an unwanted failback to start
    assert world.running() == second.port and second.state() == "LEADER"
    world.assert_exclusive(2)


def keep_resources_until_a_healthy_host_exists(world):
    leader = world.wait_healthy()
    healed, other = (host for host in world.cluster.hosts if host is not leader)
    for host in (healed, other, leader):
        world.inject(host, "fails")
        world.wait_for_verdict(host, "failing")
    wait_for(lambda: b'"monitor"' in raftctl("-c", other.config, "status").stdout, "the hint in status")
    assert world.running() == leader.port and leader.state() == "LEADER"
    world.heal(healed)
    assert world.assert_fails_over(leader) is healed
    world.wait_for_leader(healed)
    for host in (leader, other):
        world.heal(host)


def treat_a_hung_check_as_failed(world):
    first = world.wait_healthy()
    world.inject(first, "hangs")
    world.assert_fails_over(first)
    world.wait_for_verdict(first, "failing")
    assert "timed out after 5 s" in first.request("state")["check"]["cause"]


def test_every_host_reports_failovers_that_the_check_keeps_causing(tmp_path):
    world = CheckedCluster(tmp_path)
    for host in world.cluster.hosts:
        host.settings["check"].update(interval="300 ms", fall=1, rise=1)
        host.write_config()

    def codes():
        return [host.problem_codes() for host in world.cluster.hosts]

    with world:
        for _ in range(5):
            leader = world.wait_healthy()
            wait_for(lambda: codes() == [[]] * 3, "no host reports a problem")
            world.inject(leader, "fails")
            world.assert_fails_over(leader)
            world.heal(leader)
        wait_for(lambda: codes() == [["check_flapping"]] * 3, "every host reports the flapping")
        result = raftctl("-c", leader.config, "status", "--check")
        assert result.returncode == 1 and b"5 times" in result.stdout


def test_failing_monitor_moves_the_resources_and_reload_clears_the_failure(tmp_path):
    world = CheckedCluster(tmp_path)
    events = tmp_path / "events"
    notify = ["/bin/sh", "-c", f'echo "$RAFTCTL_ADDRESS $RAFTCTL_EVENT $RAFTCTL_REASON" >> {events}']
    events.touch()
    for host in world.cluster.hosts:
        host.settings["monitor"] = [{"run": host.settings.pop("check")["run"], "interval": "300 ms"}]
        host.settings["events"].update(unhealthy=notify, healthy=notify)
        host.write_config()
    with world:
        first = world.wait_healthy()
        world.inject(first, "fails")
        world.assert_fails_over(first)
        wait_for(lambda: f"{first.address} unhealthy monitor failed" in events.read_text(), "the event")
        first.supervisor.send_signal(signal.SIGHUP)
        wait_for(lambda: f"{first.address} healthy" in events.read_text(), "the healthy event")
        assert len(events.read_text().splitlines()) == 2
        world.assert_exclusive(2)


def test_optional_check_prefers_a_healthy_host_but_excludes_none(tmp_path):
    world = CheckedCluster(tmp_path)
    for host in world.cluster.hosts:
        host.settings["check"]["required"] = False
        host.write_config()
        world.inject(host, "fails")
    with world:
        for host in world.cluster.hosts:
            world.wait_for_verdict(host, "failing")
        first = world.wait_running()
        world.wait_for_leader(first)
        healed = next(host for host in world.cluster.hosts if host is not first)
        world.heal(healed)
        assert world.assert_fails_over(first) is healed
