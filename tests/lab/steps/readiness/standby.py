"""The steps of `readiness` in which a standby lacks a program, or has failed to start a unit."""

import time

from harness import mixed_versions, repository
from harness.hosts import HOSTS, expect, wait_for
from harness.redis_site import LIMIT_S, REDIS, SERVERS, WITNESS

NGINX = "nginx.service"
POSTGRES = "postgresql@15-main.service"
REPORTED_S = 60
# A standby reports a gap after three polls, 10 s apart.
QUIET_S = 35
_REMOVE = "DEBIAN_FRONTEND=noninteractive apt-get remove -y"
_SLEEP = "#!/bin/sh\\nexec sleep infinity\\n"
_CREATE = "install -D /etc/sleeper"
# The programs of these units are absent on a standby, yet each of them starts.
_SOUND_UNITS = {
    "srv-app.mount": "[Mount]\nWhat=/var/lib/app\nWhere=/srv/app\nOptions=bind\n",
    "mounted.service": "[Service]\nExecStart=/usr/bin/linked\n",
    "optional.service": "[Service]\nExecStartPre=-/usr/bin/absent a\\n\\nb\nExecStart=sleep infinity\n",
    "bound.service": "[Service]\nBindReadOnlyPaths=/var/lib/app:/usr/lib/app\nExecStart=/usr/lib/app/run\n",
    "home.service": "[Service]\nExecStart=/home/app/run\n",
    "built.service": f"[Service]\nExecStartPre={_CREATE} /opt/built/run\nExecStart=/opt/built/run\n",
    "fetch.service": f"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart={_CREATE} /opt/fetched/run\n",
    "fetched.service": "[Service]\nExecStart=/opt/fetched/run\n",
}


def _find(site, code, host=WITNESS):
    return [each for each in site.status(host).get("problems", ()) if each["code"] == code]


def _await_gap(site, *words):
    def is_reported():
        texts = [each["problem"] for each in _find(site, "standby_unready")]
        return any(all(word in text for word in (f"{site.standby}:", *words)) for text in texts)

    wait_for(f"status names {words}", is_reported, REPORTED_S)


def _expect_quiet(site, seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        expect(not (found := _find(site, "standby_unready")), f"a false alarm: {found}")
        time.sleep(1)


def missing_program(site):
    """nginx, PostgreSQL and a required unit are removed from the standby, which may still lead."""
    if "postgres" not in site.run(SERVERS[0], "ls /usr/lib/postgresql/15/bin", None, quiet=True).split():
        archive = repository.download(site.lab, SERVERS[0], ["postgresql"])
        for host in SERVERS:
            repository.add(site.lab, host, archive)
            repository.install(site.lab, host, "postgresql")
    site.on(SERVERS, f"systemctl disable --now postgresql && systemctl stop {POSTGRES}")
    site.on(SERVERS, "echo manual > /etc/postgresql/15/main/start.conf")
    helper = "[Service]\nExecStart=sleep infinity\n"
    site.write_units({f"{NGINX}.d/a.conf": "[Unit]\nRequires=helper.service\n", "helper.service": helper})
    site.install(services=[POSTGRES, NGINX])
    site.run(site.standby, f"{_REMOVE} nginx")
    _await_gap(site, NGINX, "/usr/sbin/nginx")
    site.run(site.standby, f"{_REMOVE} postgresql-15 && rm /etc/systemd/system/helper.service")
    site.run(site.standby, "systemctl daemon-reload")
    _await_gap(site, POSTGRES, "/usr/lib/postgresql/15/bin/postgres")
    _await_gap(site, NGINX, "helper.service")
    expect(site.problems() == {"standby_unready"}, f"the standby may not lead: {site.problems()}")
    site.run(site.leader, f"raftctl transfer {site.standby}", status=1)
    wait_for("the standby has tried", lambda: _find(site, "start_failed"), LIMIT_S)


def no_false_alarm(site):
    """A hardened standby stays quiet about programs that a takeover provides, also after a reboot."""
    prepare = (
        f"printf '{_SLEEP}' > /etc/sleeper && {_CREATE} /var/lib/app/run && {_CREATE} /home/app/run && "
        "mkdir -p /srv/app /usr/lib/app && touch /srv/app/unmounted && ln -s /srv/app/run /usr/bin/linked"
    )
    site.on(SERVERS, prepare)
    site.write_units(_SOUND_UNITS)
    site.install(options="--hardened", services=[*_SOUND_UNITS, NGINX])
    site.run(site.standby, "mv /usr/sbin/nginx /root && sleep 12 && mv /root/nginx /usr/sbin && sync")
    _expect_quiet(site, QUIET_S)
    site.lab("kill", site.standby)
    site.lab("boot", site.standby, limit_s=LIMIT_S)
    _expect_quiet(site, QUIET_S)
    site.run(site.leader, f"raftctl transfer {site.standby}")
    site.settle()
    site.run(site.standby, "rm /usr/sbin/nginx")
    _await_gap(site, NGINX, "/usr/sbin/nginx")


def _fail_start(site, leader, standby):
    site.run(leader, f"raftctl transfer {standby}", status=1)
    wait_for("the start is reported", lambda: _find(site, "start_failed", leader), LIMIT_S)
    site.run(standby, "systemctl reload raftctl")
    site.settle(allowed=["start_failed"])
    (problem,) = _find(site, "start_failed", leader)
    return problem


def failed_start(site):
    """A failed start outlasts a reboot and a rollback, and ends with a start, `clear` or an edit."""
    app = "sh -c 'sleep 1; test -e /etc/app.conf || { seq 5; exit 1; }; exec sleep infinity'"
    site.write_units({"app.service": f"[Service]\nExecStart={app}\n"})
    site.on(SERVERS, "touch /etc/app.conf && sync")
    site.install(options="--hardened", services=[REDIS, NGINX, "app"])
    leader, standby = site.leader, site.standby
    site.run(standby, "echo 'no_such_directive;' > /etc/nginx/conf.d/site.conf && sync")
    problem = _fail_start(site, leader, standby)
    expect(problem["host"] == standby and "no_such_directive" in str(problem["log"]), problem)
    expect("no_such_directive" in site.run(WITNESS, "raftctl status", None), "the witness omits the log")
    public = site.run(
        WITNESS, "setpriv --reuid=65534 --regid=65534 --clear-groups raftctl status --json", None
    )
    expect("start_failed" in public and "no_such_directive" not in public, public)
    site.lab("kill", standby)
    site.lab("boot", standby, limit_s=LIMIT_S)
    wait_for("it outlasts a reboot", lambda: site.problems() == {"start_failed"}, LIMIT_S)
    for host in (WITNESS, standby):
        site.use_release(host, mixed_versions.OLD)
        site.run(host, "raftctl svcrestart")
        text = site.run(WITNESS, "raftctl status --json", None)
        expect("last start failed" in text and "no_such_directive" not in text, text)
    for host in (WITNESS, standby):
        site.use_release(host, mixed_versions.NEW)
        site.run(host, "raftctl svcrestart")
    site.run(standby, "rm /etc/nginx/conf.d/site.conf /etc/app.conf")
    site.run(leader, f"raftctl transfer {standby}", None)

    def logs():
        return [each["log"] for each in _find(site, "start_failed")]

    wait_for("only the unit that has exited is reported", lambda: logs() == [["3", "4", "5"]], LIMIT_S)
    site.run(WITNESS, problem["hint"].rpartition("run: ")[2])
    expect(not logs(), "clear has no effect")
    site.run(standby, "systemctl reload raftctl")
    site.settle()
    site.run(leader, f"raftctl transfer {standby}", None)
    wait_for("the start is reported again", logs, LIMIT_S)
    site.configure(services=[REDIS, NGINX])
    for host in HOSTS:
        site.run(host, "raftctl apply")
    site.settle()


STEPS = (missing_program, no_false_alarm, failed_start)
