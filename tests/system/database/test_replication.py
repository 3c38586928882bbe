"""`replication` with real daemons: two servers and a witness, and a database in a file (P10)."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from support.fakes.database_agent import FakeDatabase
from support.live.cluster import NEVER_S, SHORT_ELECTIONS, UNPRIVILEGED, Cluster, require_wrapper, wait_for


class Site:
    """h1 has the data, and h2 is empty."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.h1, self.h2, self.witness = cluster.hosts
        self.directory = directory
        self.db1 = FakeDatabase(directory, "h1", ["old"])
        self.db2 = FakeDatabase(directory, "h2")
        for host, database in ((self.h1, self.db1), (self.h2, self.db2), (self.witness, self.db2)):
            host.settings["replication"] = {"run": database.agent, "maxLag": "3 s", "timeout": f"{NEVER_S} s"}
            host.settings["priority"] = 0 if host is self.witness else 100
            host.write_config()

    def logs(self):
        return "\n".join(host.log_text() for host in (self.h1, self.h2))

    def until(self, condition):
        return wait_for(condition, self.logs)

    def start(self):
        self.cluster.start()
        self.wait_for_primary(self.h1, self.db1)
        self.until(lambda: self.db2["writes"] == ["old"])
        return self

    def wait_for_primary(self, host, database):
        self.until(lambda: host.request("status")["resources"]["state"] == "running")
        assert database["role"] == "primary"

    def transfer(self, source, target):
        self.until(lambda: source.raftctl("transfer", target.name).returncode == 0)

    def copies(self):
        return [path.read_text().split(" | ") for path in self.directory.glob("copy-*")]


@pytest.fixture
def site(tmp_path):
    directory = tmp_path / "databases"
    directory.mkdir(0o700)
    with Cluster(tmp_path, 3, **{"takeover delay": "1 s"}, **SHORT_ELECTIONS) as cluster:
        yield Site(cluster, directory)


@pytest.mark.smoke
def test_p10_switchovers_and_a_restart_lose_no_write_and_leave_no_copy(site):
    site.start()
    assert site.db2["verbs"][0] == "follow discard" and site.db1.write("a")
    site.transfer(site.h1, site.h2)
    site.wait_for_primary(site.h2, site.db2)
    assert not site.db1.write("lost") and site.db2.write("b")
    site.until(lambda: site.db1["writes"] == ["old", "a", "b"])

    assert site.db2.write("c") and site.h2.stop() == 0
    site.wait_for_primary(site.h1, site.db1)
    assert site.db2["role"] == "replica" and site.db1.write("d")
    site.db2.restart()
    site.h2.start()
    site.until(lambda: site.db2["writes"] == ["old", "a", "b", "c", "d"])
    assert site.copies() == []


def test_p10_the_writes_that_a_failover_has_lost_are_saved_before_their_host_follows(site):
    site.start()
    site.until(lambda: all(each["ineligible"] is None for each in site.h1.request("status")["members"][:2]))
    site.h1.kill()
    site.db2.set(is_linked=False)
    assert site.db1.write("only on h1")
    site.db1.restart()
    site.wait_for_primary(site.h2, site.db2)

    site.db1.set(fails=["save"])
    site.h1.start()
    site.h1.wait_for_log("[Event: save] failed", 2)
    assert site.db1["writes"] == ["old", "only on h1"]
    site.db1.set(fails=[])
    site.until(lambda: site.db1["writes"] == ["old"])
    assert site.copies() == [["old", "only on h1"]]


def test_p10_the_exit_of_the_primary_moves_the_role_although_polls_still_succeed(site):
    with subprocess.Popen(["sleep", str(NEVER_S)]) as process:
        try:
            site.db1.set(pid=process.pid)
            site.start()
        finally:
            process.kill()
    site.wait_for_primary(site.h2, site.db2)
    assert site.db1["role"] == "replica" and "the database has exited" in site.h1.log_text()


def test_p10_a_replica_that_is_promoted_by_hand_is_demoted_and_saved(site):
    site.start()
    site.db2.set(role="primary", history="stray", follows="", writes=["old", "stray"])
    site.until(lambda: site.db2["writes"] == ["old"])
    assert site.db2["verbs"][-3:] == ["demote", "save", "follow discard"]
    assert site.copies() == [["old", "stray"]] and site.db1["verbs"] == ["promote"]


def test_p10_after_stop_demotes_the_database_of_a_killed_supervisor(site):
    site.start()
    os.kill(site.h1.supervisor.pid, signal.SIGKILL)
    site.h1.wait_for_log("[Event: demote] finished")
    assert site.db1["role"] == "replica"


def test_a_shutdown_interrupts_a_long_copy_and_the_next_start_repeats_it(site):
    site.db2.set(hangs=["follow"])
    site.cluster.start()
    site.until(lambda: site.db2["verbs"])
    site.h2.wait_for_log("[Event: follow] working")
    assert site.h2.stop() == 0
    assert "[Event: follow] failed: signal 15" in site.h2.log_text()
    site.db2.set(hangs=[])
    site.h2.start()
    site.until(lambda: site.db2["writes"] == ["old"])


def test_p10_a_running_primary_is_taken_over_without_a_demotion(site):
    site.db1.set(role="primary", history="first")
    site.start()
    assert site.db1["verbs"] == ["promote"]


def test_an_unprivileged_daemon_in_the_foreground_promotes_and_demotes(site):
    require_wrapper(*UNPRIVILEGED)
    for host in site.cluster.hosts:
        host._inside += UNPRIVILEGED
    site.start()
    assert site.h1.stop() == 0 and site.db1["role"] == "replica"


def test_a_poll_that_hangs_fails_at_its_timeout_and_does_not_delay_the_stop(site):
    site.start()
    site.db1.set(hangs=["position"])
    site.h1.wait_for_log("position: timed out")
    site.h1.kill_node()
    site.wait_for_primary(site.h2, site.db2)
    assert site.db1["role"] == "replica"


def test_p10_a_failed_demote_blocks_the_promotion_until_the_fence_has_run(site):
    fenced = site.directory / "fenced"
    for host in site.h1, site.h2:
        host.settings["fence"] = ["/bin/sh", "-c", f'until [ -e "{fenced}" ]; do sleep 0.1; done']
        host.write_config()
    site.start()
    site.db1.set(fails=["demote"])

    def is_demoting():
        site.h1.request("transfer", timeoutMs=1000)  # refused until h2 is eligible
        return "demote" in site.db1["verbs"]

    site.until(is_demoting)
    site.h2.wait_for_log("[Event: fence] starting")
    assert site.db2["role"] == "replica"
    site.h1.kill()
    fenced.touch()
    site.wait_for_primary(site.h2, site.db2)


def test_p10_a_pause_keeps_the_primary_through_a_restart_of_raftctl(site):
    site.start()
    assert site.h1.raftctl("pause").returncode == 0
    assert site.h1.stop() == 0 and site.db1.write("paused")
    site.h1.start()
    site.until(lambda: site.h1.raftctl("resume").returncode == 0)
    site.wait_for_primary(site.h1, site.db1)
    assert site.db1["verbs"] == ["promote"]
    site.transfer(site.h1, site.h2)
    site.wait_for_primary(site.h2, site.db2)
    assert site.db2["writes"] == ["old", "paused"] and site.copies() == []


@pytest.fixture
def survivor(site, tmp_path):
    """h2 is alone after a power loss of the others. It has a private /run, and may act as root."""
    runtime = tmp_path / "run"
    runtime.mkdir(0o755)
    private_run = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /run && exec "$@"', str(runtime)]
    require_wrapper(*private_run)
    site.h2._inside += private_run
    site.start()
    site.db2.set(is_linked=False)
    assert site.db1.write("only on h1")
    site.witness.kill()
    site.h1.kill()
    site.db1.restart()
    site.until(lambda: site.h2.request("state")["leader"] is None)
    return site


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_p10_the_writes_of_an_emergency_start_win_and_the_old_primary_saves(survivor, is_rebooted):
    site = survivor
    started = site.h2.raftctl("emergency", "start", "--yes")
    assert started.returncode == 0, started.stderr
    assert site.db2.write("emergency")
    if is_rebooted:
        assert site.h2.raftctl("emergency", "stop").returncode == 0 and not site.db2.write("late")
        site.h2.kill()
        site.db2.restart()
        site.h2.start()
        site.until(lambda: site.h2.request("state")["term"])  # or the others could elect h1 without it
    site.h1.start()
    site.witness.start()
    site.wait_for_primary(site.h2, site.db2)
    site.until(lambda: site.db1["writes"] == ["old", "emergency"])
    assert site.copies() == [["old", "only on h1"]]
    assert is_rebooted or "demote" not in site.db2["verbs"]


def test_p10_an_emergency_start_that_has_failed_leaves_the_last_primary_its_place(survivor):
    site = survivor
    site.db2.set(fails=["promote"])
    assert site.h2.raftctl("emergency", "start", "--yes").returncode == 1
    assert not json.loads(Path(site.h2.settings["dataDir"], "replication.json").read_text())["isMarked"]
    site.db2.set(fails=[], history="empty")
    refused = site.h2.raftctl("emergency", "start", "--yes")
    assert refused.returncode == 1 and site.db2["verbs"].count("promote") == 1
    site.h1.start()
    site.wait_for_primary(site.h1, site.db1)
