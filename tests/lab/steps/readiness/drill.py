"""The steps of `readiness` that run `raftctl drill`, and the test of a fence."""

import contextlib
import re
import time

from harness import redfish, repository
from harness.hosts import HOSTS, expect, wait_for, wipe
from harness.redis_site import LIMIT_S, REDIS, SAVE_S, SERVERS, VIP, WITNESS, never_two_copies, running

from steps.replication import site as replicated
from steps.replication.redis import Redis

NGINX = "nginx.service"
_MONITOR = {"run": "nc -z localhost 80", "interval": "1 s", "startPeriod": "3 s"}
_SITE = "/etc/nginx/sites-available/default"
_PASSWORD = "lab-Passw0rd"


def _drill(site, host, arguments="", status=0):
    text = site.run(host, f"raftctl drill {arguments} 2>&1", status)
    print(text, flush=True)
    return text


def _interruptions_s(text):
    found = re.findall(r"^interruption \d+: ([\d.]+) (m?s)", text, re.MULTILINE)
    return [float(number) / (1000 if unit == "ms" else 1) for number, unit in found]


def _last_run(site, host):
    rows = site.status().get("members", ())
    return next((row["report"]["lastRunAt"] for row in rows if row["name"] == host and row["report"]), None)


def _add_packages(site, hosts, program, packages):
    if not site.run(hosts[0], f"command -v {program}", None):
        archive = repository.download(site.lab, hosts[0], packages)
        for host in hosts:
            repository.add(site.lab, host, archive)
            repository.install(site.lab, host, " ".join(packages))


def drill(site):
    """A drill outlasts a slow stop and a host that preempts, and is remembered after a reboot."""
    monitor = {**_MONITOR, "startPeriod": "20 s"}
    keys = {"priorities": {"h1": 150}, "preempt": True, "preempt delay": "1 s"}
    site.install(options="--hardened", services=[REDIS, NGINX], monitor=monitor, **keys)
    site.run(WITNESS, "raftctl transfer h1")
    site.run(WITNESS, "runuser -u nobody -- raftctl drill", 6)
    site.write("h1")
    with never_two_copies():
        text = _drill(site, WITNESS)
    lengths_s = _interruptions_s(text)
    expect(len(lengths_s) == 2 and lengths_s[0] >= SAVE_S - 1, f"wrong interruptions: {lengths_s}")
    expect(running() == ["h1"], "Redis has not returned")
    site.expect_saved("h1")
    site.run("h2", "systemctl poweroff", None)
    wait_for("h2 is off", lambda: not replicated.is_on("h2"), LIMIT_S)
    site.lab("boot", "h2", limit_s=LIMIT_S)
    at = wait_for("h2 remembers its run", lambda: _last_run(site, "h2"), LIMIT_S)
    expect(time.time() - 3 * LIMIT_S < at < time.time(), f"h2 last ran the resources at {at}")


def drill_fails(site):
    """nginx does not start on the standby, then serves the wrong port, then crashes. A last drill passes."""
    site.install(services=[REDIS, NGINX], monitor=_MONITOR)
    home, standby = site.leader, site.standby
    crash = "/etc/systemd/system/nginx.service.d/crash.conf"
    kill = f'systemd-run sh -c "sleep 2; systemctl kill -s KILL {NGINX}"'
    settings = f"[Service]\\nRestart=always\\nExecStartPost={kill}"
    faults = (
        (f"echo 'no_such_directive;' >> {_SITE}", "no_such_directive"),
        (f"sed -i '/no_such_directive/d; s/80 default/81 default/' {_SITE}", "monitor"),
        (
            f"sed -i 's/81 default/80 default/' {_SITE} && mkdir -p $(dirname {crash}) && "
            f"printf '{settings}\\n' > {crash} && systemctl daemon-reload",
            "restart",
        ),
    )
    for fault, cause in faults:
        site.run(standby, fault)
        with never_two_copies():
            text = _drill(site, standby, "--stay", 1)
        expect(cause in text and f"the resources run on {home}" in text, text)
        expect(running() == [home] and _last_run(site, standby) == 0, "the failed run counts")
        site.settle(allowed=("resource_failed", "start_failed"))
    site.run(standby, f"rm {crash} && systemctl daemon-reload")
    _drill(site, WITNESS)
    expect(site.problems() <= {"resource_failed"}, "the failed start is still a problem")


def drill_loses_host(site):
    """The standby loses power while it has the resources. They return, and the drill fails."""
    site.install(services=[REDIS, NGINX], monitor={**_MONITOR, "startPeriod": "60 s"})
    site.run(WITNESS, "systemd-run -u drill sh -c 'raftctl drill > /run/drill 2>&1; echo $? >> /run/drill'")
    wait_for("the switchover", lambda: running() == [site.standby], LIMIT_S)
    site.lab("kill", site.standby)
    is_over = "systemctl is-active drill"
    wait_for("the drill ends", lambda: site.run(WITNESS, is_over, None, True) != "active", 2 * LIMIT_S)
    text = site.run(WITNESS, "cat /run/drill")
    print(text, flush=True)
    expect(text.endswith(f"the resources run on {site.leader}\n1") and running() == [site.leader], text)
    site.lab("boot", site.standby, limit_s=LIMIT_S)


def drill_over_ssh(site):
    """The first switchover resets the drill's ssh session, which uses the VIP. The resources still return."""
    _add_packages(site, HOSTS, "sshd", ["openssh-server"])
    site.install(services=[REDIS, NGINX], monitor=_MONITOR)
    key = site.run(WITNESS, "ssh-keygen -q -t ed25519 -N '' -f /root/key && cat /root/key.pub")
    site.on(SERVERS, f"mkdir -p /root/.ssh && echo {key} > /root/.ssh/authorized_keys && systemctl start ssh")
    for terminal in ("-tt", "-T"):
        before = _last_run(site, site.standby)
        site.run(
            WITNESS, f"ssh {terminal} -i /root/key -o StrictHostKeyChecking=no root@{VIP} raftctl drill", 255
        )
        wait_for("the standby passes", lambda at=before: _last_run(site, site.standby) != at, LIMIT_S)
        wait_for("the drill ends", lambda: "_drill" not in site.run(WITNESS, "raftctl lock --list"), LIMIT_S)
        expect(running() == [site.leader] and not site.problems(), "the resources have not returned")


def drill_with_fence(site):
    """A drill finds a changed password with the STONITH recipe's test, beside the previous release."""
    _add_packages(site, SERVERS, "fence_redfish", ["fence-agents"])
    redfish.start(site.lab, WITNESS, _PASSWORD)

    def set_password(host, password):
        files = {f"{each}.fence": (redfish.options(WITNESS, each, password), 0o600) for each in SERVERS}
        site.lab.write(host, files)

    for host in SERVERS:
        set_password(host, _PASSWORD)
    site.on(SERVERS, "raftctl recipe stonith /root/stonith && /root/stonith/setup")
    fence = {"run": "off.sh", "required": True}
    site.install(old=("h2",), services=[NGINX], monitor=_MONITOR, fence=fence)
    site.configure(["h1"], services=[NGINX], monitor=_MONITOR, fence={**fence, "test": "off.sh status"})
    site.run("h1", "raftctl apply", 2)
    site.configure(["h1"], services=[NGINX], monitor=_MONITOR, fence={**fence, "test": "power-status.sh"})
    site.run("h1", "raftctl apply && raftctl transfer h1")
    site.settle()
    set_password("h1", "changed")
    text = _drill(site, WITNESS, status=1)
    expect("h1: the fence test for h2 fails" in text and "moving" not in text, text)
    site.run("h1", "raftctl hook test fence-test --member h2", 1)
    set_password("h1", _PASSWORD)
    text = _drill(site, WITNESS)
    expect("h1: its fence test passed" in text and "h2: its fence was not tested" in text, text)
    expect(len(_interruptions_s(text)) == 2 and not site.problems(), text)
    expect(
        "off.sh" not in site.run("h1", "journalctl -u raftctl | grep 'Event: fence]'", None), "it has fired"
    )


def drill_with_replica(site):
    """A drill under writes loses none, and waits for the former primary. A stale replica is refused."""
    wipe(site.lab)
    with contextlib.closing(replicated.Site(site.lab, Redis())) as pair, pair.logs_on_failure():
        pair.install()
        home, (replica,) = pair.primary, pair.replicas
        began_s = time.monotonic()
        lengths_s = _interruptions_s(_drill(pair, WITNESS))
        gap_s = pair.clients.longest_gap_s(began_s)
        print(f"the clients' longest gap: {gap_s:.2f} s", flush=True)
        expect(len(lengths_s) == 2 and abs(max(lengths_s) - gap_s) < 1.5, f"{lengths_s}, but {gap_s}")
        expect(not pair.problems(), "the drill has ended before the replica followed")
        pair.settle()
        pair.verify()
        expect(pair.primary == home, "the primary has not returned")

        # The former primary cannot follow, so the resources must not return to it.
        pair.block(home)
        text = _drill(pair, WITNESS, "--timeout 30", 1)
        expect(f"the resources run on {replica}" in text, text)
        pair.wait("the replica is stale", pair.problems)
        expect("moving" not in _drill(pair, WITNESS, status=1), "a drill began beside a stale replica")
        pair.unblock()
        pair.settle()
        pair.verify(may_copy=True)


STEPS = (drill, drill_fails, drill_loses_host, drill_over_ssh, drill_with_fence, drill_with_replica)
