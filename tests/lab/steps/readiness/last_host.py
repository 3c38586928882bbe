"""The steps of `readiness` in which nginx fails, and no other host can take over."""

from harness.hosts import expect, wait_for
from harness.redis_site import LIMIT_S, REDIS, VIP, WITNESS, never_two_copies, running

NGINX = "nginx.service"
_BREAK = "echo 'no_such_directive;' > /etc/nginx/conf.d/site.conf && sync"
_REPAIR = "rm /etc/nginx/conf.d/site.conf"
_RUN_ID = f"systemctl show -P InvocationID {REDIS}"


def _await_failures(site, host, count):
    def has_failed():
        resources = site.status(host).get("resources", {})
        return resources.get("down") and sum(each["count"] for each in resources["failures"]) >= count

    wait_for(f"nginx has failed {count} times on {host}", has_failed, LIMIT_S)


def _expect_kept(site, host, run_id):
    expect(site.run(host, _RUN_ID) == run_id and running() == [host], "Redis was interrupted")
    expect(VIP in site.run(host, "ip -o address"), "the VIP is gone")


def last_host(site):
    """nginx cannot start on the standby, and the leader loses power. Redis stays up until that returns."""
    site.install(services=[REDIS, NGINX])
    former, last = site.leader, site.standby
    site.run(last, _BREAK)
    site.lab("kill", former)
    _await_failures(site, last, 1)
    run_id = site.run(last, _RUN_ID)
    _await_failures(site, last, 4)
    _expect_kept(site, last, run_id)
    expect(site.status()["resourcesDown"] == [NGINX], "status does not name nginx alone")
    text = site.run(WITNESS, "raftctl status", None)
    expect(f"keeps running on {last}" in text and f"{REDIS} running on {last}" in text, text)
    expect("LEADER" in site.run(last, "raftctl state"), "the last host does not lead")
    site.run(last, "raftctl pause && raftctl resume")
    _await_failures(site, last, 5)
    _expect_kept(site, last, run_id)
    with never_two_copies():
        site.lab("boot", former, limit_s=LIMIT_S)
        active = f"systemctl is-active {NGINX}"
        wait_for("everything moves", lambda: site.run(former, active, None, True) == "active", LIMIT_S)
    expect(running() == [former], "Redis has not moved")


def last_host_repaired(site):
    """nginx crashes beside a drained standby of the previous release. Each remedy leaves Redis running."""
    site.write_units({"other.service": "[Service]\nExecStart=sleep infinity\n"})
    site.install(old=("h2", WITNESS), services=[REDIS, NGINX])
    last = "h1"
    site.run(last, f"raftctl transfer {last} && raftctl drain h2")
    run_id = site.run(last, _RUN_ID)
    crash = f"{_BREAK} && systemctl kill --signal=KILL {NGINX}"
    site.run(last, crash)
    _await_failures(site, last, 2)
    expect(site.status()["resourcesDown"] == [NGINX], "the witness does not name nginx alone")
    _expect_kept(site, last, run_id)
    site.run(last, f"{_REPAIR} && systemctl reload raftctl")
    wait_for("nginx runs", lambda: site.status(last)["resources"]["state"] == "running", LIMIT_S)
    _expect_kept(site, last, run_id)
    site.run(last, crash)
    _await_failures(site, last, 1)
    site.configure([last], services=[REDIS, NGINX, "other"])
    expect(
        f"until {NGINX} has started" in site.run(last, "raftctl apply 2>&1"),
        "apply does not say why it waits",
    )
    site.configure([last], services=[REDIS])
    site.run(last, "raftctl apply")
    expect(site.status(last)["resources"]["state"] == "running", "nginx is still retried")
    _expect_kept(site, last, run_id)


def last_host_socket(site):
    """A service crashes while a client waits at its socket, which starts it again after each stop."""
    app = "sh -c 'trap \"sleep 2; exit\" TERM; sleep infinity & wait'"
    service = f"[Service]\nExecStart={app}\nKillMode=mixed\nRestart=on-failure\n"
    site.write_units({"app.socket": "[Socket]\nListenStream=81\n", "app.service": service})
    site.install(services=[REDIS, "app.socket", "app.service"])
    last = site.leader
    site.run(last, f"raftctl drain {site.standby} && nc -z localhost 81")
    run_id = site.run(last, _RUN_ID)

    def has_recovered(count):
        resources = site.status(last)["resources"]
        is_running = resources["state"] == "running" and not resources["waitingFor"]
        return is_running and sum(each["count"] for each in resources["failures"]) >= count

    for count in (1, 2, 3):
        site.run(last, "systemctl kill --signal=KILL app.service")
        wait_for(f"it runs after crash {count}", lambda count=count: has_recovered(count), LIMIT_S)
    _expect_kept(site, last, run_id)


STEPS = (last_host, last_host_repaired, last_host_socket)
