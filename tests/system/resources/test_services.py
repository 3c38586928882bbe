"""The `services` key on real nodes, with a fake systemctl for each host."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.live.cluster import DOCTOR, WAIT_TIMEOUT_S, Cluster, wait_for
from support.live.reloading import reload

UNITS = ("mount.mount", "web.service")


def start(cluster):
    for host in cluster.hosts:
        host.systemd = FakeSystemctl(Path(host.directory) / "bin")
        host.environment["PATH"] = f"{host.systemd.directory}:{os.environ['PATH']}"
    cluster.start()


def test_p6_a_switchover_or_shutdown_waits_for_a_slow_unit(tmp_path):
    """The unit needs longer to stop than the 0.8 s that it would get after losing the lease."""
    with Cluster(tmp_path, 3, services="db.service", **{"takeover delay": "1 s"}) as cluster:
        start(cluster)
        for demote in (lambda host: host.raftctl("transfer").returncode, lambda host: host.stop()):
            leader = cluster.leader()
            wait_for(lambda host=leader: host.systemd.state("db.service") == "active", leader.log_text)
            leader.systemd.write("slow-db.service", "2")
            # On a busy machine, the stop with which this host became a standby may have ended in a kill.
            earlier = len(leader.systemd.calls())
            assert demote(leader) == 0
            assert leader.systemd.state("db.service") == "inactive"
            assert not [call for call in leader.systemd.calls()[earlier:] if call.startswith("kill")]


def test_a_kill_is_reported_on_every_host_across_a_restart_until_it_is_cleared(tmp_path):
    def reports(host):
        return [each for each in host.request("status")["problems"] if each["code"] == "unit_killed"]

    with Cluster(tmp_path, 3, services="db.service") as cluster:
        start(cluster)
        leader = cluster.leader()
        other = next(host for host in cluster.hosts if host is not leader)
        wait_for(lambda: leader.systemd.state("db.service") == "active", leader.log_text)
        leader.systemd.write("hangs-db.service")
        leader.supervisor.send_signal(signal.SIGTERM)
        wait_for(lambda: leader.systemd.state("db.service") == "deactivating", leader.log_text)
        (leader.systemd.directory / "units/hangs-db.service").unlink()
        leader.stop()
        leader.start()
        (problem,) = wait_for(lambda: reports(other), leader.log_text)
        assert "db.service" in problem["problem"] and "second stop signal" in problem["problem"]
        assert reports(leader)
        assert other.raftctl("clear", problem["hint"].rpartition(" clear ")[2]).returncode == 0
        assert not any(map(reports, cluster.hosts))


def test_p5_a_failed_start_is_reported_across_a_restart_until_it_succeeds_or_is_cleared(tmp_path):
    def reports():
        return [each for each in leader.request("status")["problems"] if each["code"] == "start_failed"]

    def fail_start():
        other.systemd.write("fails-db.service")
        assert leader.raftctl("transfer", other.address).returncode == 1
        (problem,) = wait_for(reports, other.log_text)
        (other.systemd.directory / "units/fails-db.service").unlink()
        return problem

    with Cluster(tmp_path, 2, services="db.service") as cluster:
        start(cluster)
        leader = cluster.leader()
        (other,) = (host for host in cluster.hosts if host is not leader)
        wait_for(lambda: leader.systemd.state("db.service") == "active", leader.log_text)
        other.systemd.write("log-db.service", "bad directive\n")
        problem = fail_start()
        assert b"log: bad directive" in other.raftctl("status").stdout
        other.stop()
        other.start()
        wait_for(
            lambda: [each["code"] for each in leader.request("status")["problems"]] == ["start_failed"],
            other.log_text,
        )
        assert leader.raftctl("clear", problem["hint"].rpartition(" clear ")[2]).returncode == 0
        assert not reports()
        wait_for(cluster.leader, other.log_text)
        fail_start()
        assert leader.raftctl("clear", other.address).returncode == 0
        assert not {"start_failed", "resource_failed"} & {*leader.problem_codes()}
        assert other.request("status")["resources"]["failures"], "clear has changed who may lead"
        wait_for(lambda: other.request("status")["resources"]["eligibility"] == "last_resort", other.log_text)
        wait_for(lambda: leader.systemd.state("db.service") == "active", leader.log_text)
        fail_start()
        assert "resource_failed" in leader.problem_codes()
        reload(other)
        wait_for(lambda: leader.raftctl("transfer", other.address).returncode == 0, other.log_text)
        wait_for(lambda: not reports(), other.log_text)


@pytest.mark.smoke
def test_p6_units_are_active_only_on_the_leader(tmp_path):
    """Across a switchover, a crash that systemd does not restart, and the death of every process."""
    with Cluster(tmp_path, 3, services=list(UNITS)) as cluster:
        start(cluster)

        def active():
            """Return the active units as (host, unit) pairs."""
            return [
                (host, unit)
                for host in cluster.hosts
                for unit in UNITS
                if host.systemd.state(unit) == "active"
            ]

        def leads_with_units():
            leader = cluster.leader()
            wait_for(lambda: active() == [(leader, unit) for unit in UNITS], leader.log_text)
            return leader

        first = leads_with_units()
        assert first.raftctl("transfer").returncode == 0
        second = leads_with_units()
        assert second is not first

        second.systemd.write("web.service", "failed")
        wait_for(lambda: cluster.leader() is not second, second.log_text)
        third = leads_with_units()
        wait_for(
            lambda: any(
                entry["event"] == "resource-failed" and "web.service" in entry["cause"]
                for entry in second.request("history")["entries"]
            ),
            second.log_text,
        )

        third.kill()
        assert [host for host, _ in active()] == [third] * 2
        assert third.raftctl("after-stop").returncode == 0
        assert third not in [host for host, _ in active()]
        leads_with_units()


def test_every_host_says_what_is_down_until_a_broken_replacement_is_undone(tmp_path):
    with Cluster(tmp_path, 2, services="web.service") as cluster:
        start(cluster)
        leader = cluster.leader()
        wait_for(lambda: leader.request("status")["resources"]["state"] == "running", leader.log_text)

        def apply(unit):
            leader.settings["services"] = unit
            leader.write_config()
            return leader.raftctl("apply").returncode

        leader.systemd.write("fails-bad.service", "")
        assert apply("bad.service") == 1
        for host in cluster.hosts:
            wait_for(
                lambda host=host: host.problem_codes() == ["resources_down", "addition_failed"],
                lambda host=host: host.raftctl("status").stdout.decode(),
            )
            assert sorted(host.request("status")["resourcesDown"]) == ["bad.service", "web.service"]
            assert host.raftctl("status").stdout.splitlines()[0].endswith(b".service are down")

        assert apply("web.service") == 0
        assert leader.systemd.state("web.service") == "active"
        wait_for(lambda: not leader.problem_codes(), leader.log_text)
        assert leader.request("status")["resourcesDown"] == []


def test_an_init_script_is_never_run_and_is_reported_until_there_is_a_monitor(tmp_path):
    script = tmp_path / "init.d/dhcp"
    script.parent.mkdir()
    script.write_text('#!/bin/sh\ntouch "$0.ran"\n')
    script.chmod(0o755)
    with Cluster(tmp_path, 1, services="dhcp.service") as cluster:
        start(cluster)
        leader = cluster.leader()
        leader.systemd.write(
            "more-dhcp.service", f"SourcePath={script}\nRemainAfterExit=yes\nSubState=exited"
        )
        wait_for(lambda: leader.problem_codes() == ["unit_unwatched"], leader.log_text)
        queries = leader.systemd.query_count()
        wait_for(lambda: leader.systemd.query_count() > queries + 2, "the unit has been watched for a while")
        leader.settings["monitor"] = {"run": "true", "startPeriod": "200 ms"}
        leader.write_config()
        applied = leader.raftctl("apply")
        assert applied.returncode == 0 and b"200 ms" in applied.stdout
        wait_for(lambda: not leader.problem_codes(), leader.log_text)
        # The monitor may test something else.
        for command in ("check-config",), DOCTOR:
            result = leader.raftctl(*command)
            assert result.returncode == 0 and b"note: dhcp.service" in result.stdout + result.stderr
    assert os.listdir(script.parent) == [script.name]


def test_doctor_names_every_init_script(tmp_path):
    units = ["dhcp.service", "slapd.service"]
    with Cluster(tmp_path, 1, services=units, monitor="true") as cluster:
        start(cluster)
        leader = cluster.leader()
        for unit in units:
            leader.systemd.write(f"more-{unit}", f"SourcePath=/etc/init.d/{unit}\nRemainAfterExit=yes")
        (line,) = (line for line in leader.raftctl(*DOCTOR).stdout.decode().splitlines() if "note:" in line)
        assert all(unit in line for unit in units)


def test_p6_removing_a_unit_and_adding_it_again_does_not_forgive_its_failed_stop(tmp_path):
    with Cluster(tmp_path, 2, services=["db.service", "web.service"]) as cluster:
        start(cluster)
        leader = cluster.leader()
        (standby,) = [host for host in cluster.hosts if host is not leader]
        wait_for(lambda: leader.request("status")["resources"]["state"] == "running", leader.log_text)
        # As systemd reports a oneshot unit whose ExecStop= has failed. This precedes the stop, because a
        # query of the fake could otherwise combine the old properties with the new state.
        leader.systemd.write(
            "more-web.service",
            "Result=exit-code\nRemainAfterExit=yes\nExecStop={ path=/bin/rm ; code=exited ; status=1 }\n"
            f"ActiveExitTimestampMonotonic={time.monotonic_ns() // 1000}",
        )
        leader.systemd.write("hangs-web.service")
        reload(leader, services=["db.service"])
        wait_for(lambda: leader.systemd.state("web.service") == "deactivating", leader.log_text)
        leader.systemd.write("stays-web.service")
        leader.systemd.write("fails-web.service")
        (leader.systemd.directory / "units/hangs-web.service").unlink()
        leader.systemd.write("web.service", "failed")
        wait_for(lambda: "removal_unverifiable" in leader.problem_codes(), leader.log_text)

        reload(leader, services=["db.service", "web.service"])
        assert leader.raftctl("transfer").returncode != 0
        wait_for(lambda: "stop_unverifiable" in leader.problem_codes(), lambda: str(leader.problem_codes()))
        assert standby.systemd.state("web.service") == "inactive"


def test_a_job_that_waited_for_a_failover_starts_after_the_units(tmp_path):
    with Cluster(tmp_path, 2, services="db.service") as cluster:
        start(cluster)
        leader = cluster.leader()
        (standby,) = [host for host in cluster.hosts if host is not leader]
        wait_for(lambda: leader.systemd.state("db.service") == "active", leader.log_text)
        wait_for(lambda: "resources: stopped" in standby.log_text(), standby.log_text)
        # The job stays until the test removes it, and would also hold up that first stop.
        standby.systemd.write("reexec")
        standby.systemd.write("more-db.service", "Job=7")
        state = standby.systemd.directory / "units/db.service"
        job = standby.spawn("once", "dump", "--per", "day", "--", "grep", "-x", "active", str(state))
        wait_for(lambda: has_socket(job.pid), "the job is waiting")
        transfer = leader.spawn("transfer")
        wait_for(lambda: "starting" in standby.problem_codes(), standby.log_text)
        queries = standby.systemd.query_count()
        wait_for(lambda: standby.systemd.query_count() > queries + 4, "the start has lasted for a while")
        standby.systemd.write("db.service", "active")
        standby.systemd.write("more-db.service")
        assert [each.wait(WAIT_TIMEOUT_S) for each in (job, transfer)] == [0, 0]


def has_socket(pid):
    with contextlib.suppress(FileNotFoundError):  # it has closed a descriptor meanwhile
        return any(os.readlink(path).startswith("socket:") for path in Path(f"/proc/{pid}/fd").iterdir())
    return False
