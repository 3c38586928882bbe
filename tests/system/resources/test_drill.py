"""`raftctl drill` on real daemons, whose resource is a pair of hooks."""

import contextlib
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest
from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, Cluster, free_ports, wait_for
from support.live.web import fetch

# Logs its event, and fails if the host's directory has a file named after that.
SCRIPT = """#!/bin/sh
here=$(dirname "$RAFTCTL_CONFIG")
echo "$RAFTCTL_EVENT $RAFTCTL_ADDRESS" >> "$here/../events"
while [ -e "$here/$RAFTCTL_EVENT.hangs" ]; do sleep 0.05; done
[ ! -e "$here/$RAFTCTL_EVENT.fails" ]
"""


class Site:
    """`home` leads, `standbys` are the other servers, and the last host is a witness if there is one."""

    def __init__(self, cluster, has_witness):
        self.cluster = cluster
        self.witness = cluster.hosts[-1] if has_witness else None
        self.home = cluster.leader()
        self.standbys = [host for host in cluster.hosts if host not in (self.home, self.witness)]
        self._events = Path(self.home.directory).parent / "events"
        self.settle()

    def settle(self):
        def is_settled(host):
            status = host.request("status")
            return not status["problems"] and all(row["report"] for row in status["members"])

        wait_for(lambda: all(map(is_settled, self.cluster.hosts)) and self.ran("leader"), "no problems")

    def ran(self, event):
        """Return the hosts on which the script has run for `event`, in order."""
        lines = self._events.read_text().splitlines() if self._events.exists() else []
        hosts = {f"{event} {host.address}": host for host in self.cluster.hosts}
        return [hosts[line] for line in lines if line in hosts]

    def drill(self, *args):
        done = self.home.raftctl("drill", *args)
        return done.returncode, (done.stdout + done.stderr).decode()

    @contextlib.contextmanager
    def drilling(self, *args):
        argv = [*PROGRAM, "-c", self.home.config, "drill", *args]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                yield process
            finally:
                process.kill()


def mark(host, name):
    path = Path(host.directory, name)
    path.touch()
    return path


def report(host, of):
    return next(
        row["report"] or {} for row in host.request("status")["members"] if row["address"] == of.address
    )


def last_run(host, of):
    return report(host, of).get("lastRunAt")


@pytest.fixture
def start(tmp_path):
    script = tmp_path / "script.sh"
    script.write_text(SCRIPT)
    script.chmod(0o755)
    (tmp_path / "off.sh").write_text(f"#!/bin/sh\ntouch {tmp_path}/fired\n")
    (tmp_path / "off.sh").chmod(0o755)

    def start(has_witness=True, start_period="0 s", first=(), **settings):
        events = {"leader": str(script), "follower": {"run": str(script), "required": True}}
        monitor = {"run": str(script), "interval": "200 ms", "fall": 1, "startPeriod": start_period}
        cluster = cleanup.enter_context(Cluster(tmp_path, 3, events=events, monitor=monitor, **settings))
        cluster.hosts[0].settings.update(first)
        cluster.hosts[-1].settings.update({"priority": 0} if has_witness else {})
        for host in cluster.hosts:
            host.write_config()
        return Site(cluster.start(), has_witness)

    with contextlib.ExitStack() as cleanup:
        yield start
    assert not (tmp_path / "fired").exists()


def test_a_drill_visits_each_standby_and_is_remembered_after_a_restart(start):
    (port,) = free_ports(1)
    site = start(has_witness=False, first={"http": f"127.0.0.1:{port}"})
    viewer = site.cluster.hosts[0]
    viewer.web = port
    standby = site.standbys[-1]
    assert last_run(site.home, standby) == 0
    assert f"{standby.name} is not known to have run" in site.home.raftctl("status").stdout.decode()
    began = int(time.time())

    status, text = site.drill()
    assert status == 0, text
    assert site.ran("leader") == [site.home, *site.standbys, site.home]
    assert len(re.findall(r"^interruption \d: [\d.]+ m?s", text, re.MULTILINE)) == 3
    assert "drill passed; 3 interruptions, " in text and "at least" not in text
    assert site.home.request("keys", prefix="raftctl/lock/")["keys"] == []

    standby.kill()
    standby.start()
    at = wait_for(lambda: last_run(site.home, standby), "the standby remembers its run")
    assert began < at < time.time()
    shown = site.home.raftctl("status").stdout.decode()
    assert f"standby: {standby.name} last ran the resources " in shown
    assert f"standby: {site.home.name}" not in shown
    metric = f'raftctl_resources_last_run_timestamp_seconds{{server="{standby.address}"}} {at}\n'
    wait_for(lambda: metric in fetch(viewer, "/metrics")[1].decode(), metric)
    wait_for(lambda: fetch(viewer, "/")[1].count(b"last ran the resources") == 2, "the page shows both runs")


def test_a_drill_waits_for_the_monitors_and_keeps_a_second_one_out(start):
    site = start()
    (standby,) = site.standbys
    hangs = mark(standby, "monitor.hangs")
    with site.drilling("--stay") as drill:
        wait_for(lambda: standby in site.ran("monitor"), "the monitor runs on the standby")
        second = site.witness.raftctl("drill")
        assert (second.returncode, b"another drill is running" in second.stderr) == (1, True)
        # Without the monitor, the drill would be over by the time the standby has led this long.
        wait_for(lambda: report(standby, standby).get("stateMs", 0) > 8000, "8 s")
        assert (drill.poll(), last_run(site.home, standby)) == (None, 0)
        hangs.unlink()
        assert drill.wait(WAIT_TIMEOUT_S) == 0
    assert site.ran("leader") == [site.home, standby]
    assert site.witness.name not in site.home.raftctl("status").stdout.decode().partition("standby:")[2]


@pytest.mark.parametrize("event", ["leader", "monitor"])
def test_a_failed_drill_returns_to_the_former_host_and_can_be_repeated(start, event):
    site = start(has_witness=False)
    broken, other = site.standbys
    # A failover prefers the other standby, so only the drill brings the resources back.
    other.settings["priority"] = 200
    other.write_config()
    other.stop()
    other.start()
    site.settle()
    fails = mark(broken, f"{event}.fails")

    status, text = site.drill(broken.name, "--stay")
    assert status == 1, text
    assert f"the resources run on {site.home.name}" in text and "at least" in text
    assert site.ran("leader") == [site.home, broken, other, site.home]
    assert last_run(site.home, broken) == 0
    assert site.drill(other.name)[0] == 1, "a drill elsewhere cannot clear that problem"

    fails.unlink()
    (hint,) = (each["hint"] for each in site.home.request("status")["problems"] if " drill " in each["hint"])
    status, text = site.drill(re.search(r" drill ([^ ;]+);", hint)[1].strip("'"), "--stay")
    assert status == 0, text
    assert "start_failed" not in site.home.problem_codes()


def test_preemption_waits_for_the_drill(start):
    fast = {"election min": "800 ms", "election max": "1 s", "heartbeat": "100 ms"}
    preferred = {"priority": 200, "preempt": True, "preempt delay": "0 s"}
    site = start(start_period="7 s", first=preferred, **fast)
    first, second, _ = site.cluster.hosts
    wait_for(lambda: site.ran("leader")[-1] is first, "the preferred host leads")
    site.home = first
    site.settle()
    status, text = site.drill("--stay")
    assert status == 0, text
    assert second in site.ran("monitor")
    wait_for(lambda: site.ran("leader")[-1] is first, "the preferred host leads again")


def test_a_drill_goes_on_without_its_terminal(start):
    site = start()
    with site.drilling() as drill:
        assert b"moving" in drill.stdout.readline()
        drill.stdout.close()
        drill.stderr.close()
        drill.send_signal(signal.SIGHUP)
        assert drill.wait(WAIT_TIMEOUT_S) == 0
    assert site.ran("leader") == [site.home, *site.standbys, site.home]


def test_ctrl_c_during_a_slow_stop_leaves_the_service_running(start):
    site = start()
    stops = site.ran("follower").count(site.home)
    hangs = mark(site.home, "follower.hangs")
    with site.drilling() as drill:
        wait_for(lambda: site.ran("follower").count(site.home) > stops, "the stop begins")
        drill.send_signal(signal.SIGINT)
        assert drill.wait(WAIT_TIMEOUT_S) == -signal.SIGINT
        assert f"raftctl transfer {site.home.name}" in drill.stderr.read().decode()
    hangs.unlink()
    wait_for(lambda: site.ran("leader") == [site.home, *site.standbys], "the switchover finishes")
    site.settle()
    assert site.home.request("keys", prefix="raftctl/lock/")["keys"] == []


def test_a_drill_tests_every_fence_afresh(start, tmp_path):
    site = start(fence={"run": str(tmp_path / "off.sh"), "test": str(tmp_path / "script.sh")})
    (standby,) = site.standbys
    for host in (site.home, standby):
        fails = mark(host, "fence-test.fails")
        status, text = site.drill()
        assert (status, f"problem: {host.name}: the fence test for " in text) == (1, True), text
        assert text.count("problem: ") == 1, "the drill has cleared the earlier failure"
        fails.unlink()
    assert site.ran("leader") == [site.home]
    status, text = site.drill("--stay")
    assert (status, text.count("its fence test passed")) == (0, 2), text
    assert site.witness not in site.ran("fence-test")


def test_a_refused_drill_moves_nothing(start):
    site = start()
    (standby,) = site.standbys

    def expect_refusal(expected, *args):
        status, text = site.drill(*args)
        assert (status, expected in text) == (1, True), text

    expect_refusal("unknown member", "nobody")
    expect_refusal("is the leader", site.home.name)
    expect_refusal("is not a standby", site.witness.name)
    site.home.request("pause")
    expect_refusal("the cluster is paused")
    site.home.request("resume")
    standby.request("drain")
    expect_refusal("is drained", standby.name)
    expect_refusal("no other host could take over")
    standby.request("undrain")
    with open(os.path.join(site.home.directory, "data", "killed"), "w", encoding="ascii") as file:
        file.write("1767225600 db.service it had not stopped after an hour\n")
    wait_for(lambda: "unit_killed" in site.home.problem_codes(), "the kill is reported")
    expect_refusal("raftctl killed db.service")
    assert site.ran("leader") == [site.home]


@pytest.mark.parametrize(
    ("count", "settings", "expected"),
    [(1, {"events": {"leader": "true"}}, b"no standby"), (3, {}, b"no resources")],
)
def test_a_drill_needs_resources_and_a_standby(tmp_path, count, settings, expected):
    with Cluster(tmp_path, count, **settings) as cluster:
        leader = cluster.start().leader()
        wait_for(lambda: not leader.problem_codes(), "no problems")
        done = leader.raftctl("drill")
        assert (done.returncode, expected in done.stderr) == (1, True), done
        assert b"standby:" not in leader.raftctl("status").stdout
