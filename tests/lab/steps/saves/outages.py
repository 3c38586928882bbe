"""The steps of `saves` in which the leader loses its lease, so that Redis is frozen in its save (P6.4)."""

import contextlib
import os
import signal
import time
from pathlib import Path

from harness.hosts import BOOT_LIMIT_S, HOSTS, expect, load_lab, wait_for
from harness.redis_site import LIMIT_S, REDIS, SERVERS, WITNESS, never_two_copies, running

# A kill that a step expects is reported as this problem.
KILLED = ("unit_killed",)
CUT_PORT = "ip rule {0} dport 8089 blackhole && ip rule {0} sport 8089 blackhole"
STUBBORN = "[Service]\nExecStart=/bin/sh -c \"trap '' TERM; exec sleep infinity\"\n"


def install(site, **keys):
    """Return the leader, with unsaved writes, and the standby."""
    site.install(**keys)
    site.write(site.leader)
    return site.leader, site.standby


def await_frozen(site, host):
    wait_for(
        "status shows frozen units", lambda: site.status(host).get("resources", {}).get("frozen"), LIMIT_S
    )


def await_log(site, host, text):
    line = f"journalctl -u raftctl -o cat | grep -F '{text}'"
    wait_for(f"{host} logs: {text}", lambda: site.run(host, line, None, quiet=True), LIMIT_S)


def await_killed(site, host):
    line = f"systemctl is-active {REDIS}"
    wait_for("Redis is killed", lambda: site.run(host, line, None, quiet=True) == "failed", LIMIT_S)


def expect_report(site, host, why):
    def find():
        problems = site.status(host).get("problems", ())
        return [each for each in problems if each["code"] in KILLED and why in each["problem"]]

    wait_for(f"status reports that {why}", find, LIMIT_S)


def cut_all(site, leader):
    for host in (leader, *(set(SERVERS) - {leader})):
        site.lab("cut", host)
    await_frozen(site, leader)


def expect_recovery(site, former):
    site.settle()
    site.expect_saved(former)


def outage(site, fault="outage", seconds=10):
    """The whole network is out for 10 s."""
    former, _ = install(site)
    with never_two_copies():
        site.lab(fault, str(seconds * 1000), *HOSTS, limit_s=seconds + LIMIT_S)
        await_log(site, former, "it is frozen")
        expect_recovery(site, former)


def switch_reboot(site):
    """No host has a carrier for 2 minutes."""
    outage(site, "replug", 120)


def reboot_without_witness(site):
    """The standby reboots while the witness is off."""
    former, standby = install(site)
    site.lab("kill", WITNESS)
    site.run(standby, "systemctl poweroff", None)
    await_frozen(site, former)
    wait_for("it is off", lambda: site.lab("run", standby, "--", "true", check=False).returncode, LIMIT_S)
    site.lab("boot", standby, limit_s=BOOT_LIMIT_S)
    site.expect_saved(former)
    site.lab("boot", WITNESS, limit_s=BOOT_LIMIT_S)


def elect_standby(site, former, standby):
    """End an outage so that `standby` is elected, and is still waiting when `former` returns."""
    site.lab("outage", "9000", standby)
    site.lab("cut", former)
    await_frozen(site, former)
    await_log(site, standby, "to stop its resources")
    site.lab("heal")


def handback(site):
    """The standby is elected after the outage, and passes the leadership back."""
    former, standby = install(site, **{"takeover delay": "6 s"})
    with never_two_copies():
        elect_standby(site, former, standby)
        expect_recovery(site, former)
    await_log(site, standby, "has yet to finish its stop")


def takeover(site):
    """The standby takes over, and Redis never runs again on the old leader."""
    former, standby = install(site, vip=None)  # ARP passes the cut, and would end the freeze
    with never_two_copies():
        site.lab("cut", former)
        wait_for("the standby takes over", lambda: running() == [standby], LIMIT_S)
        expect(f"{REDIS} frozen on {former}" in site.run(former, "raftctl status", None), "status is silent")
        site.run(former, f"systemctl daemon-reload && systemctl restart --no-block {REDIS} && sleep 2")
        site.lab("heal")
        site.settle(KILLED)
    expect_report(site, former, "another host had taken over")
    site.run(WITNESS, f"raftctl transfer {former}")
    expect(running() == [former], "Redis does not start again where it was frozen")


def port_cut(site):
    """Only the cluster's port is cut. The frozen Redis is killed, which frees its locks."""
    former, standby = install(site)
    with never_two_copies():
        site.run(former, CUT_PORT.format("add"))
        wait_for("the standby takes over", lambda: running() == [standby], LIMIT_S)
        await_log(site, former, "so another host has taken over")
        await_killed(site, former)


def second_partition(site):
    """The old leader is cut off again while Redis finishes its save."""
    former, standby = install(site)
    site.run(former, "redis-cli mset " + " ".join(f"more{number} 1" for number in range(20)))
    with never_two_copies():
        cut_all(site, former)
        site.lab("heal")
        await_log(site, former, "thawing")
        site.lab("cut", former)
        wait_for("the standby takes over", lambda: running() == [standby], LIMIT_S)
        site.lab("heal")
        site.settle(KILLED)


def supervisor_lost(site):
    """A frozen Redis is killed if its supervisor hangs, and if that dies while there is no keeper."""
    install(site)
    for fault in (
        "systemctl freeze raftctl",
        "systemctl stop raftctl-lease && systemctl kill --signal=KILL raftctl",
    ):
        former = site.leader
        with never_two_copies():
            cut_all(site, former)
            site.run(former, fault)
            await_killed(site, former)
            site.run(former, "systemctl thaw raftctl", None)
            site.lab("heal")
            site.settle(KILLED)
        site.write(site.leader)


def ignored_sigterm(site):
    """A unit that ignores SIGTERM does not delay the recovery by its whole timeout."""
    site.write_units({"stubborn.service": f"{STUBBORN}TimeoutStopSec=infinity\n"})
    former, _ = install(site, services=[REDIS, "stubborn.service"])
    cut_all(site, former)
    site.lab("heal")
    site.settle(KILLED)
    site.expect_saved(former)
    expect_report(site, former, "had done no work")


def frozen_timeout(site):
    """Redis stays frozen when ExecStop= times out, and its end by systemd is reported."""
    site.write_units({f"{REDIS}.d/stop.conf": "[Service]\nExecStop=+sleep 60\nTimeoutStopSec=10\n"})
    former, standby = install(site, vip=None)
    with never_two_copies():
        site.lab("cut", former)
        wait_for("the standby takes over", lambda: running() == [standby], LIMIT_S)
        await_killed(site, former)
    expect_report(site, former, "TimeoutStopSec= had run out")


def hardened_partition(site):
    """The sandbox keeps raftctl from freezing Redis, which is killed in time instead."""
    former, standby = install(site, options="--hardened")
    with never_two_copies():
        site.lab("cut", former)
        wait_for("the standby takes over", lambda: running() == [standby], LIMIT_S)
    expect_report(site, former, "could not be frozen")


def emergency_start(site):
    """The other hosts are gone, and an emergency start lets Redis save first."""
    former, standby = install(site)
    site.lab("kill", standby, WITNESS)
    await_frozen(site, former)
    expect("is frozen" in site.run(former, "raftctl svcuninstall 2>&1", 6), "svcuninstall would kill Redis")
    site.run(former, "raftctl emergency start --yes")
    expect(running() == [former], "Redis is not running")
    site.expect_saved(former)
    site.lab("boot", WITNESS, limit_s=BOOT_LIMIT_S)
    site.run(former, f"raftctl wait state=LEADER --timeout {LIMIT_S}")
    site.lab("boot", standby, limit_s=BOOT_LIMIT_S)
    expect_recovery(site, former)


def emergency_return(site):
    """The host of an emergency start lacks a log entry. It gets the leadership, and keeps its Redis."""
    former, standby = install(site)
    site.lab("cut", standby)
    site.run(former, "raftctl put key value")
    site.lab("kill", former, WITNESS)
    site.lab("heal")
    wait_for("the standby has no leader", lambda: "no_quorum" in site.problems(standby), LIMIT_S)
    site.run(standby, "raftctl emergency start --yes")
    site.write(standby)
    with never_two_copies():
        site.lab("boot", former, WITNESS, limit_s=BOOT_LIMIT_S)
        expect_recovery(site, standby)
    expect(site.leader == standby, "the resources have moved")


def stall(site):
    """All hosts stall for 8 s, and raftctl is the last to wake on the leader."""
    former, _ = install(site)
    site.lab("pause", *HOSTS)
    lab = load_lab()
    members = [pid for host in HOSTS for pid in lab.members(host, "host")]
    early = [pid for pid in members if "/raftctl.service" not in Path(f"/proc/{pid}/cgroup").read_text()]
    time.sleep(8)
    for pid in early:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGCONT)
    time.sleep(0.3)
    site.lab("resume", *HOSTS)
    await_log(site, former, "thawing")
    expect_recovery(site, former)


def tidy_cleanup(site):
    """An ExecStopPost= that removes a file does not turn the freeze into a kill."""
    site.write_units({f"{REDIS}.d/tidy.conf": "[Service]\nExecStopPost=-/bin/rm -f /run/redis/old.pid\n"})
    outage(site)


def required_fence(site):
    """Every successor needs proof, so Redis saves in a partition, and after a crash of raftctl."""
    former, _ = install(site, fence={"run": "/bin/false", "required": True})
    with never_two_copies():
        site.lab("cut", former)
        wait_for("Redis ends", lambda: not running(), LIMIT_S)
        site.expect_saved(former)
        site.lab("heal")
        site.settle()
        former = site.leader
        site.write(former)
        site.run(former, "systemctl kill --signal=KILL raftctl")
        wait_for("Redis ends", lambda: former not in running(), LIMIT_S)
        expect_recovery(site, former)


STEPS = (
    *(outage, switch_reboot, reboot_without_witness, handback, takeover, port_cut, second_partition),
    *(supervisor_lost, ignored_sigterm, frozen_timeout, hardened_partition),
    *(emergency_start, emergency_return, stall, tidy_cleanup, required_fence),
)
