"""The steps of `saves` in which hooks start and stop Redis, or switch its role (P6.15, P6.19)."""

import json

from harness import mixed_versions
from harness.hosts import HOSTS, expect, wait_for
from harness.redis_site import LIMIT_S, REDIS, SERVERS, VIP, WITNESS, never_two_copies, running

from steps.saves.outages import await_log

HOOKS = {"leader": "systemctl start redis-server", "follower": "systemctl stop redis-server"}
ROLE = f"""\
#!/bin/sh
[ $RAFTCTL_EVENT = leader ] && set -- no one || set -- {VIP} 6379
redis-cli replicaof "$@" | grep OK
"""
FREEZE = "kill -STOP $(cat /sys/fs/cgroup/system.slice/raftctl.service/cgroup.procs)"


def install(site, **keys):
    site.on(SERVERS, f"systemctl enable {REDIS}")
    site.install(services=None, events=HOOKS, **keys)
    wait_for("status names the unit", lambda: REDIS in site.run(WITNESS, "raftctl status", None, quiet=True))


def expect_only_on(host):
    wait_for(f"Redis runs on {host} alone", lambda: running() == [host], LIMIT_S)


def hook_standby(site):
    """An enabled unit stays off the standby in an upgrade and a reboot, but restarts on the leader."""
    install(site)
    leader, standby = site.leader, site.standby
    with never_two_copies():
        site.run(standby, f"systemctl restart {REDIS}")
        site.lab.switch("kill", standby)
        site.lab.switch("boot", standby)
        site.settle()
        site.run(standby, f"systemctl stop raftctl && systemctl start {REDIS} && systemctl start raftctl")
        site.run(leader, f"raftctl pause && systemctl stop raftctl && systemctl restart {REDIS}")
        expect(running() == [leader], "the guard has stopped the leader's unit")
        site.run(leader, "systemctl start raftctl && raftctl resume")
        site.settle()
        site.run(leader, f"raftctl transfer {standby} && systemctl start {REDIS}")
        expect_only_on(standby)


def hook_from_services(site):
    """A unit moves from "services" to the hooks, and gets their drop-in."""
    site.install()
    site.configure(services=None, events=HOOKS)
    site.on(HOSTS, "raftctl apply")
    site.run(site.leader, "raftctl hook rerun")
    site.settle()
    site.run(site.standby, f"systemctl start {REDIS}")
    expect(running() == [site.leader], "Redis does not run on the leader alone")


def hook_rollback(site):
    """The previous release can start the unit despite its drop-in, and an upgrade guards it again."""
    install(site)
    leader, standby = site.leader, site.standby
    site.use_release(standby, mixed_versions.OLD)
    site.run(standby, "systemctl restart raftctl")
    site.settle(allowed=("drop_in_leftover", "edit_pending"))
    site.run(leader, f"raftctl transfer {standby}")
    expect_only_on(standby)
    site.run(standby, "raftctl apply")
    site.settle()
    site.use_release(standby, mixed_versions.NEW)
    site.run(standby, f"raftctl svcrestart && systemctl start {REDIS}")
    site.settle()
    expect_only_on(leader)


def hook_partition(site):
    """A first, slow stop is saved after an outage of all hosts, and ends in time when one is cut off."""
    install(site)
    former = site.leader
    site.write(former)
    with never_two_copies():
        site.lab.switch("outage", "9000", *HOSTS)
        await_log(site, former, "thawing")
        site.expect_saved(former)
        site.settle()
        site.run(site.leader, "redis-cli config set rdb-key-save-delay 10000000")
        site.write(site.leader)
        site.lab.switch("cut", site.leader)
        expect_only_on(site.standby)


def hook_frozen(site):
    """The keeper ends a frozen raftctl, so that its hook and its `lead` command stop."""
    install(site)
    site.on(SERVERS, "systemd-run --quiet --unit=job /usr/local/bin/raftctl lead -- sleep infinity")

    def runs_job(host):
        names = "for pid in $(cat /sys/fs/cgroup/*/job.service/cgroup.procs); do cat /proc/$pid/comm; done"
        return "sleep" in site.run(host, names, None, quiet=True).split()

    wait_for("the command runs", lambda: runs_job(site.leader))
    with never_two_copies():
        site.run(site.leader, FREEZE)
        wait_for("the command runs on the standby", lambda: runs_job(site.standby), LIMIT_S)
        expect(not runs_job(site.leader), "the command ran twice")
        expect_only_on(site.standby)


def dead_service(site):
    """A Redis at `maxclients` blocks its failover. A dead one does not, and is demoted when it returns."""
    site.on(SERVERS, "printf 'bind 0.0.0.0\\nprotected-mode no\\n' >> /etc/redis/redis.conf")
    site.on(SERVERS, f"systemctl start {REDIS}")
    for host in HOSTS:
        site.lab.write(host, {"role.sh": (ROLE, 0o755)})
    check = {"run": ["sh", "-c", "redis-cli ping | grep PONG"], "interval": "1 s"}
    site.install(services=None, events={"leader": "role.sh", "follower": "role.sh"}, check=check)
    first, second = site.leader, site.standby

    def is_primary(host):
        return site.run(host, "redis-cli role", None, quiet=True).startswith("master")

    hog = "import socket, time; s = socket.create_connection(('127.0.0.1', 6379)); "
    hog += "s.send(b'config set maxclients 1\\r\\n'); time.sleep(600)"
    site.run(first, f"systemd-run --quiet --unit=hog python3 -c {json.dumps(hog)}")
    wait_for("the failed stop blocks", lambda: "stop_failed" in site.problems(), LIMIT_S)
    expect(not is_primary(second), "there are two primaries")
    site.run(first, "systemctl stop hog; systemctl kill -s KILL redis-server")
    wait_for("the standby is promoted", lambda: is_primary(second), LIMIT_S)
    site.settle(allowed=("follower_hook_failed",))
    site.run(second, f"systemctl mask --runtime {REDIS} && systemctl kill -s KILL {REDIS}")
    wait_for("the dead service fails over", lambda: is_primary(first), LIMIT_S)
    site.run(second, f"systemctl unmask --runtime {REDIS} && systemctl restart {REDIS}")
    wait_for("the revived one is demoted", lambda: not is_primary(second), LIMIT_S)
    site.settle()


STEPS = (hook_standby, hook_from_services, hook_rollback, hook_partition, hook_frozen, dead_service)
