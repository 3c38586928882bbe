"""The `leader` and `follower` hooks on real nodes: store access, reloads and failures."""

from __future__ import annotations

import json
import os
import shlex
import urllib.error
import urllib.request

import pytest
from support.live.cluster import (
    DOCTOR,
    LEADER_HOOK_FINISHED,
    PROGRAM,
    Cluster,
    free_ports,
    wait_for,
)
from support.live.reloading import reload


def write_hook(directory, name, *lines):
    """Write a hook in which `raftctl` runs the CLI with the node's configuration; return its path."""
    path = directory / name
    program = f'raftctl() {{ {shlex.join(PROGRAM)} -c "$RAFTCTL_CONFIG" "$@"; }}'
    path.write_text("\n".join(["#!/bin/sh", program, *lines, ""]))
    path.chmod(0o755)
    return str(path)


def test_p6_follower_hook_can_use_the_store_during_shutdown_and_after_a_crash(tmp_path):
    """Otherwise a hook that saves its state first would fail and leave the application running."""
    saves = write_hook(
        tmp_path,
        "follower",
        '[ "$RAFTCTL_PREVIOUS_STATE" = LEADER ] || exit 0',
        "raftctl put $RAFTCTL_ADDRESS $RAFTCTL_TERM && raftctl get $RAFTCTL_ADDRESS",
    )
    with Cluster(tmp_path, 3, events={"leader": "/bin/true", "follower": saves}).start() as cluster:
        for method in ("stop", "kill_node"):
            leader = cluster.leader()
            leader.wait_for_log(LEADER_HOOK_FINISHED)
            term = str(leader.request("state")["term"])
            getattr(leader, method)()
            # After a kill, the hook has to wait for the node to restart.
            wait_for(
                lambda leader=leader, term=term: (
                    cluster.leader().request("get", key=leader.address).get("value") == term
                ),
                leader.log_text,
            )
            leader.wait_for_log("[Event: follower] finished: status 0")
            assert "[Event: follower] failed" not in leader.log_text()


def test_p6_resources_are_stopped_with_the_scripts_that_started_them(tmp_path):
    """This holds across a reload, a node crash, and a crash of both processes."""
    ran = tmp_path / "ran"
    ran.touch()

    def events(name):
        script = write_hook(tmp_path, name, f"echo {name} $RAFTCTL_EVENT >> {ran}")
        return {"leader": script, "follower": script}

    def has_run(*lines):
        wait_for(lambda: ran.read_text().splitlines() == list(lines), ran.read_text)
        ran.write_text("")

    with Cluster(tmp_path, 1, events=events("first")).start() as cluster:
        host = cluster.hosts[0]
        has_run("first leader")
        assert "hook rerun" in reload(host, events=events("second"))
        host.kill_node()
        has_run("first follower", "second leader")
        assert "hook rerun" in reload(host, events=events("third"))
        host.kill()
        host.start()
        has_run("second follower", "third leader")
        reload(host, events=events("fourth"))
        assert host.raftctl("hook", "rerun").returncode == 0
        has_run("third follower", "fourth leader")
        assert host.stop() == 0
        has_run("fourth follower")


def test_p6_failed_follower_hook_is_reported_and_runs_again_after_a_restart(tmp_path):
    fixed = tmp_path / "fixed"
    ran = tmp_path / "ran"
    script = write_hook(tmp_path, "follower", f"test -e {fixed} && echo stopped >> {ran}")
    follower = {"run": script, "required": False}
    with Cluster(tmp_path, 3, events={"leader": "/bin/true", "follower": follower}).start() as cluster:
        host = cluster.leader()
        host.wait_for_log(LEADER_HOOK_FINISHED)
        host.kill_node()

        def problems():
            """Return only this host's problems. The hook also failed on the others when they started."""
            found = host.request("status").get("problems")
            return found and [one["code"] for one in found if one["problem"].startswith(host.address[6:])]

        # On a busy machine, the restarted node is also reported as lagging until it has caught up.
        wait_for(lambda: problems() == ["follower_hook_failed"], host.log_text)
        fixed.touch()
        assert host.stop() == 0
        host.start()
        wait_for(ran.exists, host.log_text)
        wait_for(lambda: problems() == [], "the problem has cleared")


def test_p6_a_follower_hook_that_fails_on_a_standby_still_blocks_when_it_times_out(tmp_path):
    hangs = tmp_path / "hangs"
    script = write_hook(tmp_path, "follower", f"test -e {hangs} && sleep 600")
    events = {"leader": "/bin/true", "follower": {"run": script, "timeout": "3 s"}}
    with Cluster(tmp_path, 3, events=events).start() as cluster:
        host = cluster.leader()
        host.wait_for_log(LEADER_HOOK_FINISHED)

        def codes():
            return [one["code"] for one in host.request("status")["problems"]]

        wait_for(lambda: codes().count("follower_undecided") == 3, host.log_text)
        assert host.raftctl("hook", "rerun").returncode == 0
        hangs.touch()
        assert host.raftctl("transfer").returncode == 1
        wait_for(lambda: "stop_failed" in codes(), host.log_text)
        hangs.unlink()


def failures(host):
    return host.request("status").get("resources", {}).get("failures")


def leader_status(port):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/leader", timeout=20) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


@pytest.mark.smoke
def test_p5_failed_leader_hook_causes_failover_and_status_shows_why(tmp_path):
    works = tmp_path / "works on"
    script = write_hook(
        tmp_path,
        "hook",
        '[ $RAFTCTL_EVENT = follower ] || grep -q "$RAFTCTL_ADDRESS" '
        f'"{works}" || {{ echo no such device; echo; exit 7; }}',
    )
    works.write_text("")
    with Cluster(tmp_path, 3, events={"leader": script, "follower": script}) as cluster:
        pages = dict(zip(cluster.hosts, free_ports(3)))
        for host, port in pages.items():
            host.settings["http"] = f"127.0.0.1:{port}"
            host.write_config()
        cluster.start()
        for host in cluster.hosts:
            wait_for(lambda host=host: failures(host), "each host has tried and failed")
        assert [leader_status(port) for port in pages.values()] == [503] * 3
        fixed = cluster.hosts[1]
        works.write_text(fixed.address)
        reload(fixed)
        wait_for(lambda: leader_status(pages[fixed]) == 200, "the fixed host is the leader")
        assert cluster.leader() is fixed
        wait_for(lambda: failures(fixed) == [], "its failure is cleared")
        (failed,) = failures(cluster.hosts[0])
        assert (failed["code"], failed["subject"]) == ("script_failed", "leader")
        assert "status 7: no such device" in cluster.hosts[0].raftctl("status").stdout.decode()
        entries = [
            entry["cause"]
            for entry in cluster.hosts[0].request("history")["entries"]
            if entry["event"] == "hook-failed"
        ]
        assert entries[0] == "leader: status 7: no such device"


def test_leader_hook_gets_the_cause_of_the_leader_change(tmp_path):
    reasons = tmp_path / "reasons"
    reasons.touch()
    hook = write_hook(tmp_path, "leader", f'echo "$RAFTCTL_REASON" >> {reasons}')
    with Cluster(tmp_path, 1, events={"leader": hook, "follower": "/bin/true"}).start() as cluster:
        wait_for(reasons.read_text, "the leader hook")
        change = cluster.leader().request("status")["leaderChange"]
        assert reasons.read_text().splitlines()[0] == change["text"]


def test_every_host_reports_a_hook_that_can_no_longer_run_but_apply_continues(tmp_path):
    script = tmp_path / "role.sh"
    script.symlink_to("/bin/true")
    with Cluster(tmp_path, 2, events={"follower": str(script)}) as hosts:
        hosts.start().leader()
        script.unlink()
        for host in hosts.hosts:
            wait_for(lambda host=host: host.problem_codes().count("script_unusable") == 2, host.log_text)
        findings = json.loads(host.raftctl(*DOCTOR, "--json").stdout)["findings"]
        assert [each["code"] for each in findings].count("script_unusable") == 2
        host.settings["logLevel"] = "debug"
        host.write_config()
        assert host.raftctl("apply").returncode == 0


def unusable_scripts(host):
    """Return the text of each such problem in `status`."""
    problems = host.request("status").get("problems", ())
    return [each["problem"] for each in problems if each["code"] == "script_unusable"]


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: path.write_text("#!/usr/bin/absent\n"), id="interpreter"),
        pytest.param(
            lambda path: os.chown(path, 1234, 0),
            id="owner",
            marks=pytest.mark.skipif(os.geteuid() != 0, reason="only root refuses scripts"),
        ),
    ],
)
def test_status_reports_each_kind_of_script_that_cannot_run_until_a_reload_replaces_it(tmp_path, damage):
    def keys(script):
        return {
            "events": {"leader": "/bin/true", "follower": script},
            "monitor": {"run": script, "startPeriod": "1 h"},
            "fence": script,
            "alert": script,
        }

    with Cluster(tmp_path, 1, **keys(write_hook(tmp_path, "private-name"))) as hosts:
        host = hosts.start().leader()
        host.wait_for_log(LEADER_HOOK_FINISHED)
        assert not unusable_scripts(host)
        damage(tmp_path / "private-name")
        wait_for(lambda: len(unusable_scripts(host)) == 4, host.log_text)
        text = " ".join(unusable_scripts(host))
        assert all(name in text for name in ("follower", "monitor", "fence", "alert"))
        assert "private-name" not in text
        reload(host, **keys("/bin/true"))
        wait_for(lambda: not unusable_scripts(host), host.log_text)


def test_status_reports_a_missing_script_on_a_managed_mount_only_where_the_resources_run(tmp_path):
    monitor = {"run": str(tmp_path / "mount/monitor"), "startPeriod": "1 h"}
    with Cluster(tmp_path, 2, events={"leader": "/bin/true"}, monitor=monitor) as hosts:
        leader = hosts.start().leader()
        for host in hosts.hosts:
            host.wait_for_log("mount/monitor")
        (problem,) = wait_for(lambda: unusable_scripts(leader), leader.log_text)
        assert problem.startswith(leader.name)
