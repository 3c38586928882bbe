"""The steps of `readiness` in which the servers differ."""

import json
import time
from pathlib import Path

from harness import repository
from harness.hosts import HOSTS, MAILBOX, expect, load_lab, wait_for
from harness.redis_site import LIMIT_S, SERVERS, WITNESS

NGINX = "nginx.service"
HBA = "/etc/postgresql/15/main/pg_hba.conf"
_ALERT = f"sh -c 'cat >> {MAILBOX}'"
_PID = "systemctl show -P MainPID raftctl"
_CPU_MINUTES = 4
# A FUSE mount without a server never answers.
_HANG = """mkdir -p /etc/nginx/hung && { test -e /dev/fuse || mknod /dev/fuse c 10 229; } &&
systemd-run --unit hung sh -c 'exec 3<>/dev/fuse &&
mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 hung /etc/nginx/hung && exec sleep infinity'"""


def _await_problems(site, *codes):
    wait_for(f"status reports {codes or 'nothing'}", lambda: site.problems() == set(codes), LIMIT_S)
    return site.run(WITNESS, "raftctl status", None)


def _doctor(site):
    """Return the codes and texts of the findings about files."""
    findings = json.loads(site.run(WITNESS, "raftctl doctor --json --timeout 60", None, True))["findings"]
    found = [(each["code"], each["text"]) for each in findings if each["check"] == "files"]
    print(*found, sep="\n", flush=True)
    return found


def _expect_findings(site, *expected):
    found = _doctor(site)
    is_right = len(found) == len(expected) and all(
        code == wanted and part in text for (code, text), (wanted, part) in zip(found, expected)
    )
    expect(is_right, f"doctor has {found} instead of {expected}")


def _apply(site, hosts=HOSTS, **keys):
    site.configure(hosts, **keys)
    before = site.on(hosts, _PID)
    site.on(hosts, "raftctl apply")
    expect(site.on(hosts, _PID) == before, "apply has restarted raftctl")


def _install(site, package, program):
    if not site.run(SERVERS[0], f"command -v {program}", None, True):
        archive = repository.download(site.lab, SERVERS[0], [package])
        for host in SERVERS:
            repository.add(site.lab, host, archive)
            repository.install(site.lab, host, package)


def same_files(site):
    """nginx's files and unit are edited on one server, beside a bare witness, a mount and a reboot."""
    mount = "[Mount]\nWhat=tmpfs\nWhere=/etc/nginx/shared\nType=tmpfs\n"
    site.write_units({"etc-nginx-shared.mount": mount})
    site.run(WITNESS, "rm -rf /etc/nginx")
    keys = {"services": ["etc-nginx-shared.mount", NGINX], "alert": _ALERT}
    site.install(**keys)
    leader, standby = site.leader, site.standby
    site.run(leader, "hostname > /etc/nginx/shared/only-here")
    site.on(SERVERS, "cd /etc/nginx && hostname > x.bak && mkfifo $(hostname) && ln -s loop loop && sync")
    keys["same"] = ["/etc/nginx", "/etc/nginx/shared/only-here", "!*.bak"]
    _apply(site, **keys)
    _expect_findings(site, ("files_ok", ""))
    expect(not site.problems(), "equal servers have a problem")
    site.run(leader, "echo '# edited' >> /etc/nginx/nginx.conf && touch /etc/nginx/conf.d/new.conf")
    drop_in = f"/etc/systemd/system/{NGINX}.d/local.conf"
    site.run(leader, f"printf '[Service]\\nNice=1\\n' > {drop_in} && systemctl daemon-reload")
    _await_problems(site, "files_differ")
    _expect_findings(
        site,
        ("file_differs", f"/etc/nginx/conf.d/new.conf: missing on {standby}"),
        ("file_differs", "/etc/nginx/nginx.conf: differs"),
        ("unit_file_differs", f"{NGINX}.d/local.conf: missing on {standby}"),
    )
    site.lab("kill", standby)
    site.lab("boot", standby, limit_s=LIMIT_S)
    _await_problems(site, "files_differ")
    site.run(WITNESS, f"raftctl transfer {standby}")
    site.run(standby, "echo '# edited' >> /etc/nginx/nginx.conf && touch /etc/nginx/conf.d/new.conf")
    site.settle()
    _apply(site, [leader], **{**keys, "alert": None})
    expect('"alert" differs' in _await_problems(site, "safeguards_differ"), "status does not name the key")


def same_limits(site):
    """A tree is too large, and then a file system hangs. Both are reported, and a switchover still works."""
    keys = {"services": [NGINX], "same": ["/etc/nginx"]}
    site.install(**keys)
    standby = site.standby
    site.run(standby, "mkdir /etc/nginx/many && cd /etc/nginx/many && seq 10000 | xargs touch")
    expect("10,000" in _await_problems(site, "files_not_compared"), "status does not name the limit")
    site.run(standby, "rm -r /etc/nginx/many && systemctl reload raftctl")
    _await_problems(site)
    site.run(standby, _HANG)
    expect("30 s" in _await_problems(site, "files_not_compared"), "status does not name the hang")
    site.run(WITNESS, f"raftctl transfer {standby}")
    site.settle(allowed=["files_not_compared"])
    expect(site.leader == standby, "the host with the hung file system does not lead")
    _expect_findings(site, ("files_unknown", standby))
    site.run(standby, "timeout 30 systemctl restart raftctl")
    _apply(site, **{**keys, "same": ["/etc/nginx", "!/etc/nginx/hung"]})
    site.settle()


def same_hardened(site):
    """A hardened service may not read pg_hba.conf. It notices an added line, and can be given access."""
    _install(site, "postgresql", "pg_ctlcluster")
    site.install(options="--hardened", services=[NGINX])
    _apply(site, services=[NGINX], same=["/etc/postgresql"])
    _expect_findings(site, ("files_unreadable", HBA), ("files_unreadable", HBA))
    expect(not site.problems(), "an unreadable file is a problem")
    site.run("h1", f"echo '# one' >> {HBA}")
    _await_problems(site, "files_differ")
    site.run("h2", f"echo '# two' >> {HBA}")
    _await_problems(site)
    site.write_units({"raftctl.service.d/override.conf": "[Service]\nSupplementaryGroups=postgres\n"})
    site.on(SERVERS, "raftctl svcrestart")
    _await_problems(site, "files_differ")
    _expect_findings(site, ("file_differs", HBA))


def _write_password(site, name):
    site.on(SERVERS, f"(umask 077; echo password-of-the-lab > /etc/raftctl/{name}.password)")


def _expect_quiet_switchovers(site, **keys):
    site.install(services=None, **keys)
    for _ in range(2):
        site.run(WITNESS, f"raftctl transfer {site.standby}")
        site.settle()
        _expect_findings(site, ("files_ok", ""))


def same_redis(site):
    """The password of a replicated Redis stays quiet through switchovers."""
    site.on(SERVERS, "sed -i /^rdb-key-save-delay/d /etc/redis/redis.conf")
    _write_password(site, "redis")
    site.on(SERVERS, "systemctl start redis-server")
    _expect_quiet_switchovers(site, replication="redis-agent", same=["/etc/raftctl/redis.password"])


def same_postgres(site):
    """So do the files of a replicated PostgreSQL, until a client is admitted on the leader only."""
    _install(site, "postgresql", "pg_ctlcluster")
    site.on(SERVERS, "systemctl enable postgresql && systemctl restart postgresql")
    site.run("h1", "cd / && runuser -u postgres -- psql -c 'create table a ()'")
    _write_password(site, "postgres")
    _expect_quiet_switchovers(site, replication="postgres-agent", same=["/etc/postgresql"])
    rule = "host all all 10.77.0.0/24 scram-sha-256"
    site.run(site.leader, f"echo '{rule}' >> {HBA} && systemctl reload postgresql")
    _await_problems(site, "files_differ", "database_differs")
    _expect_findings(site, ("file_differs", HBA))


def _cpu_s(site, host):
    """Return the CPU time of raftctl's service, including the processes that have exited."""
    (path,) = (
        path
        for group in load_lab().cgroups(host)
        for path in Path(group).glob("host/*/system.slice/raftctl.service/cpu.stat")
    )
    return int(path.read_text().split()[1]) / 1e6


def same_cost(site):
    """Of two idle standbys, the one that compares /etc uses at most 0.1 s more CPU time per minute."""
    keys = {"clusterNodes": HOSTS, "witness": None, "services": None, "priorities": {"h1": 200}}
    site.install(**keys)
    site.run("h1", "raftctl transfer h1")
    extra_s = []
    # Each standby has the key for half of the time, which cancels any other difference between them.
    for host, other in ("h2", "h3"), ("h3", "h2"):
        _apply(site, [other], **keys)
        _apply(site, [host], **keys, same=["/etc"])
        before = [_cpu_s(site, each) for each in (host, other)]
        time.sleep(60 * _CPU_MINUTES)
        used = [(_cpu_s(site, each) - start) / _CPU_MINUTES for each, start in zip((host, other), before)]
        expect("files_not_compared" not in site.problems(), "/etc was not read")
        print(f"CPU time per minute: {used[0]:.3f} s on {host} with the key, {used[1]:.3f} s on {other}")
        extra_s.append(used[0] - used[1])
    expect(sum(extra_s) / 2 <= 0.1, f"the key costs {sum(extra_s) / 2:.3f} s per minute")


STEPS = (same_files, same_limits, same_hardened, same_redis, same_postgres, same_cost)
