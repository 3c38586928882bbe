"""The steps of `saves` in which the last save outlasts one TimeoutStopSec=, or raftctl's own."""

import time

import mixed_versions
from hosts import HOSTS, expect, wait_for
from redis_site import LIMIT_S, REDIS, SAVE_S, never_two_copies, running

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
    """A daemon-reload does not cut raftctl's own stop short, under the hardened unit that 1.6.19 wrote."""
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


STEPS = (stop_phases, queued_stop, daemon_reload, refused_stop)
