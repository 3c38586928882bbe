"""The steps of `saves` in which the last save outlasts a timeout, or is cut short by a reported kill."""

import json
import time

from harness import mixed_versions
from harness.hosts import HOSTS, expect, wait_for
from harness.redis_site import LIMIT_S, REDIS, SAVE_S, WITNESS, never_two_copies, running

_DROP_IN = f"{REDIS}.d/test.conf"
_STOPPING = "/run/systemd/system/raftctl.service.d/zz-raftctl-stopping.conf"
_EXTENDED_STOP = """\
import os, socket, subprocess
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
    sender.sendto(b"EXTEND_TIMEOUT_USEC=60000000", os.environ["NOTIFY_SOCKET"])
subprocess.run(["redis-cli", "shutdown", "save"])
"""


def _switch_over(site):
    former, successor = site.leader, site.standby
    site.write(former)
    with never_two_copies():
        site.run(former, f"raftctl transfer {successor}")
        site.settle()
    expect(running() == [successor], "Redis has not moved")
    site.expect_saved(former)


def stop_phases(site):
    """Each step of a stop gets its own TimeoutStopSec=, and the extension that it asks for."""
    site.write_units({_DROP_IN: "[Service]\nExecStop=+sleep 11\nTimeoutStopSec=12\n"})
    site.install()
    started = time.monotonic()
    _switch_over(site)
    expect(time.monotonic() - started > 11 + SAVE_S, "ExecStop= has not run")
    command = "ExecStop=+python3 /etc/systemd/system/stop.py"
    text = f"[Service]\nNotifyAccess=all\nTimeoutStopSec=2\n{command}\n"
    site.write_units({_DROP_IN: text, "stop.py": _EXTENDED_STOP})
    _switch_over(site)


def queued_stop(site):
    """A stop that waits behind an unlisted client that hangs still gets its whole time."""
    client = f"[Unit]\nRequires={REDIS}\nAfter={REDIS}\n[Service]\nExecStart=sleep infinity\n"
    site.write_units(
        {
            _DROP_IN: "[Service]\nTimeoutStopSec=12\n",
            "client.service": client + "KillSignal=SIGCONT\nTimeoutStopSec=10min\n",
        }
    )
    site.install()
    former = site.leader
    site.run(former, "systemctl start client")
    _switch_over(site)
    site.run(former, "systemctl kill -s KILL client")


def daemon_reload(site):
    """A daemon-reload does not cut raftctl's own stop short, under the previous release's hardened unit."""
    site.install(old=HOSTS, options="--hardened")
    for host in HOSTS:
        site.use_release(host, mixed_versions.NEW)
        site.run(host, "raftctl svcrestart")
    site.settle(allowed={"edit_pending"})
    host = site.leader
    site.write_units({_DROP_IN: "[Service]\nExecStop=+sleep 105\nTimeoutStopSec=10min\n"})
    site.write(host)
    with never_two_copies():
        # The second reload comes after raftctl's own TimeoutStopSec= of 100 s.
        reloads = "sleep 2 && systemctl daemon-reload && sleep 100 && systemctl daemon-reload"
        site.run(host, f"systemctl stop --no-block raftctl && {reloads} && test -e {_STOPPING}")
        site.expect_saved(host)
    wait_for("the drop-in is gone", lambda: not site.run(host, f"ls {_STOPPING} 2>&-", None), LIMIT_S)


def refused_stop(site):
    """RefuseManualStop=yes is reported on a running site, whose unit still gets SIGTERM and its time."""
    site.install()
    site.write_units({_DROP_IN: "[Unit]\nRefuseManualStop=yes\n"})
    wait_for("status reports it", lambda: "unsafe_setup" in site.problems(), LIMIT_S)
    for command in "raftctl transfer", "systemctl restart raftctl":
        former = site.leader
        site.write(former)
        with never_two_copies():
            site.run(former, command)
            wait_for("Redis moves", lambda: running() == [site.standby], LIMIT_S)
            site.settle(allowed={"unsafe_setup"})
        site.expect_saved(former)
    site.write_units({f"{REDIS}.d/zz.conf": "[Unit]\nRefuseManualStop=no\n"})
    site.settle()


def _expect_report(site, host, why):
    """Wait until all hosts report the kill on `host`, and return the command that the hint names."""

    def find(viewer):
        problems = site.status(viewer).get("problems", ())
        return [each for each in problems if f"killed {REDIS}" in each["problem"] and why in each["problem"]]

    wait_for(f"all hosts report that {why}", lambda: all(map(find, HOSTS)), LIMIT_S)
    (report,) = find(host)
    print(report["problem"], report["hint"], sep="\n  ")
    return report["hint"].rpartition("run: ")[2]


def reported_kill(site):
    """A kill after a crash or a freeze is reported and alerted, also after a power loss, until cleared."""
    site.install(old=[WITNESS], alert="tee -a /var/tmp/alerts")
    daemon = "/sys/fs/cgroup$(systemctl show -P ControlGroup raftctl)"
    signal_all = f"cat $(find {daemon} -name cgroup.procs) | xargs kill"
    for fault, why in ("-KILL", "had crashed"), ("-STOP", "was frozen"):
        former, successor = site.leader, site.standby
        site.write(former)
        with never_two_copies():
            site.run(former, f"{signal_all} {fault}")
            wait_for("Redis moves", lambda: running() == [site.standby], LIMIT_S)
        if fault == "-STOP":
            site.lab("kill", former)
            site.lab("boot", former)
        command = _expect_report(site, former, why)
        alerted = f"grep -s 'killed {REDIS}.*{why}' /var/tmp/alerts"
        wait_for("an alert is sent", lambda line=alerted: site.run(site.standby, line, None), LIMIT_S)
        site.run(successor, command)
        expect("unit_killed" not in site.problems(successor), "the hint has not cleared the problem")
        site.settle()


def unreported_kill(site):
    """Nothing is reported for a unit that ignores SIGTERM until its timeout, or that has no process."""
    deaf = "[Service]\nExecStart=sleep infinity\nKillSignal=SIGCONT\nTimeoutStopSec=2\n"
    empty = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=true\n"
    site.write_units({"deaf.service": deaf, "empty.service": empty})
    site.install(services=["empty.service", REDIS, "deaf.service"])
    _switch_over(site)
    host = site.leader
    site.write(host)
    site.run(host, "kill -KILL $(systemctl show -P MainPID raftctl)")
    _expect_report(site, host, "could take over")
    expect("empty.service" not in json.dumps(site.status()["problems"]), "a kill of nothing is reported")


STEPS = (stop_phases, queued_stop, daemon_reload, refused_stop, reported_kill, unreported_kill)
