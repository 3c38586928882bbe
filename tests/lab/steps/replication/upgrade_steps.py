"""The steps of `replication` in which `deploy` upgrades a site that runs the previous release's recipe."""

import json
import re
import shlex
from pathlib import Path

from harness import workstation
from harness.hosts import HOSTS, SECRET, expect, in_parallel
from harness.mixed_versions import OLD, PREVIOUS, pack_previous

from raftctl.util.exit_status import UNKNOWN
from raftctl.version import __version__
from steps.replication.common_steps import no_interruption, recover, roles
from steps.replication.site import installs

WITNESS = HOSTS[2]
# That file has the hosts' bytecode, which each of them would otherwise compile in each run.
_DEPLOY = "python3 ../raftctl.pyz deploy site/ > log 2>&1"
_ALERTS = "/root/alerts"
_DROP_IN = "/etc/systemd/system/raftctl.service.d"
# Stands in for systemctl until a command of deploy's agent calls it with the verb. $agent is that agent.
_TRAP = """#!/bin/sh
[ "$1" = {verb} ] || exec /usr/bin/systemctl "$@"
rm /usr/local/bin/systemctl
agent=$(awk '/^PPid/ {{ print $2 }}' /proc/$PPID/status)
{action}"""
_KILL = "kill -9 $agent $PPID"


def _install_previous(site):
    """Return the primary and the replica. The check's first result after a restart takes a while."""
    site.prepare()
    program = f"{site.lab.directory}/raftctl"
    site.lab("push", pack_previous(site.lab.directory), f"{WITNESS}:/opt/")
    site.run(WITNESS, f"python3 /opt/{OLD} pack --compile -o /usr/local/bin/raftctl")
    site.lab("pull", f"{WITNESS}:/usr/local/bin/raftctl", program)
    in_parallel(lambda host: site.lab("push", program, f"{host}:/usr/local/bin/"), site.servers)
    site.follow_recipe()
    site.start(alert=f"sh -c 'cat >> {_ALERTS}'", check={"run": "sleep 3", "timeout": "20 s"})
    site.settle()
    site.verify(may_copy=True)
    workstation.save(site.lab, "site/config.json", json.dumps(site.config) + "\n")
    workstation.save(site.lab, "site/secret", SECRET[0])
    workstation.run_as_operator(site.lab, "chmod 600 site/secret")
    site.on(HOSTS, "sync")
    return roles(site)


def _deploy(site, status=0):
    workstation.run_as_operator(site.lab, f"{_DEPLOY}; status=$?; cat log; exit $status", status)
    return Path(site.lab.directory, "checkout/log").read_text()


def _kill_deploy_at(site, text):
    waiting = f"until grep -q {shlex.quote(text)} log; do kill -0 $! || exit; sleep 0.05; done"
    workstation.run_as_operator(site.lab, f": > log; {_DEPLOY} & {waiting}; kill -9 $!; cat log")


def _set_trap(site, host, verb, action):
    script = shlex.quote(_TRAP.format(verb=verb, action=action))
    site.run(host, f"echo {script} > /usr/local/bin/systemctl && chmod +x /usr/local/bin/systemctl")


def _kill_agent_at(site, host, verb, action=_KILL):
    _set_trap(site, host, verb, action)
    return _deploy(site, UNKNOWN)


def _version(site, host):
    return next(row["version"] for row in site.status(host)["members"] if row["name"] == host)


def _expect_upgraded(site):
    """Look at once, because `deploy` must have waited."""
    status = site.status(site.primary)
    expect(not status["pause"], "the cluster is still paused")
    expect({row["version"] for row in status["members"]} == {__version__}, "a host is not upgraded")
    if site.is_synchronous:
        expect(
            site.synchronous_replicas(site.primary) == set(site.replicas), "the replica is not synchronous"
        )
    expect(not site.problems(site.primary), "a problem is left")
    expect(
        not site.run(site.primary, "raftctl keys raftctl/upgrade; ls /usr/local/lib/*.pyz", None), "leftovers"
    )


@installs
def upgrade(site):
    """A client keeps its connection through an upgrade, and nobody gets an alert."""
    primary, _ = _install_previous(site)
    site.wait("the installation's alert", lambda: site.succeeds(primary, f"test -s {_ALERTS}"))
    site.on(HOSTS, f": > {_ALERTS}")
    with no_interruption(site):
        _deploy(site)
        _expect_upgraded(site)
        site.write_for(10)
    reports = re.split("sent by raftctl .*", "".join(site.on(HOSTS, f"cat {_ALERTS}")))
    alerts = [each for each in map(str.strip, reports) if each and not each.startswith("cleared:")]
    expect(not alerts, f"needless alerts: {alerts}")
    site.power_off(primary)
    site.served_by(*site.replicas)
    recover(site, may_lose=True, may_copy=True, has_crashed=True)


@installs
def interrupted_upgrade(site):
    """`deploy` is killed at each step, and then its agent on the primary. The client notices nothing."""
    primary, replica = _install_previous(site)
    with no_interruption(site):
        for text in "checked", "saving", f"{replica}: upgrading", f"{WITNESS}: upgrading":
            _kill_deploy_at(site, text)
        _kill_agent_at(site, primary, "daemon-reload")
        expect(not site.status()["pause"], "the pause has begun before it was needed")

        expect("may still be paused" in _kill_agent_at(site, primary, "restart"), "deploy does not warn")
        expect(
            site.status()["pause"] and _version(site, primary) == PREVIOUS, "the trap has missed the pause"
        )
        expect("only for an upgrade" in site.run(WITNESS, "raftctl pause --timeout 3 2>&1", 4), "no reason")

        # The new node ends the pause by itself, and the operator who has waited for that keeps the next.
        _kill_agent_at(site, primary, "restart", f'/usr/bin/systemctl --no-block "$@"; {_KILL}')
        site.wait("the operator's pause", lambda: site.succeeds(WITNESS, "raftctl pause"))
        site.wait("the lock's release", lambda: not site.succeeds(WITNESS, "raftctl get raftctl/restart"))
        expect(WITNESS in (site.status()["pause"] or {}).get("by", ""), "the operator's pause has ended")
        site.run(WITNESS, "raftctl resume")

        _kill_deploy_at(site, f"{primary}: upgrading")
        _kill_deploy_at(site, "finishing")
        _deploy(site)
        recover(site)
        _expect_upgraded(site)


@installs
def failed_upgrade(site):
    """A new daemon that exits, or hangs, gives way to the previous one. Then the host dies in the pause."""
    primary, replica = _install_previous(site)
    with no_interruption(site):
        _kill_agent_at(site, primary, "daemon-reload")
        for failure in "exit 1", "exec sleep infinity":
            line = f"ExecStartPre=sh -c '/usr/local/bin/raftctl version | grep -qF {PREVIOUS} || {failure}'"
            site.run(primary, f'mkdir -p {_DROP_IN} && printf "[Service]\\n{line}\\n" > {_DROP_IN}/lab.conf')
            expect(f"runs {PREVIOUS} again" in _deploy(site, 1), "deploy does not say what it has done")
            expect(not site.status(primary)["pause"], "the cluster is still paused")
            expect(_version(site, primary) == PREVIOUS, "the previous release does not run")
            site.write()
    site.run(primary, f"rm {_DROP_IN}/lab.conf")
    _follow_alert(site, primary, replica)


def _follow_alert(site, primary, replica):
    """Cut the power in the upgrade's pause. The steps in the alert and in `status` restore the service."""
    _kill_agent_at(site, primary, "restart", f"sync; {_KILL}")
    with site.all_on_disk():
        site.power_off(primary)
    confirm = f"raftctl fence confirm {primary}"
    site.wait("the alert", lambda: confirm in "".join(site.on([replica, WITNESS], f"cat {_ALERTS}", None)))
    expect(confirm in site.run(replica, "raftctl status", None), "status does not name the way out")
    site.run(replica, f"{confirm} --yes && raftctl resume")
    found = site.wait("the next step", lambda: re.search(r"raftctl promote h\d", str(site.problems())))
    site.run(replica, f"{found[0]} --yes")
    site.served_by(replica)
    recover(site, may_copy=True)
    _deploy(site)
    _expect_upgraded(site)


STEPS = upgrade, interrupted_upgrade, failed_upgrade
