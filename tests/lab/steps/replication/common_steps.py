"""The steps of `replication` that suit any database.

A step gets a settled site of two servers and a witness, and leaves one, unless it is marked with `installs`.
"""

import concurrent.futures
import contextlib
import functools
import math

from harness import power_switch
from harness.hosts import HOSTS, SECOND_NETWORK, expect

from steps.replication.site import MAX_LAG_S, holders, installs, is_on

H1, H2, WITNESS = HOSTS
STEPS = []
# Longer than a failover takes.
OBSERVE_S = 10
RAFTCTL_PIDS = "$(cat /sys/fs/cgroup/system.slice/raftctl.service/cgroup.procs)"


def step(function):
    STEPS.append(function)
    return function


def roles(site):
    return site.primary, site.replicas[0]


def fall_behind(site, host, seconds=0.3):
    """Let `host` miss the writes of the next `seconds`, and all further ones until `site.unblock`."""
    site.block(host)
    site.write_for(seconds)


def become_stale(site, host):
    fall_behind(site, host, MAX_LAG_S + 4)


@contextlib.contextmanager
def no_interruption(site):
    """Expect that the primary is not demoted during the block."""
    host = site.primary
    site.write(1)
    broken = site.clients.broken
    yield
    site.write(1)
    expect(holders() == [host] and site.clients.broken == broken, "the service was interrupted")


def recover(site, **allowances):
    """Repair the network, boot what is off, and check the writes. Return how many are lost."""
    site.heal()
    off = [host for host in HOSTS if not is_on(host)]
    if off:
        site.boot(*off)
    site.settle()
    return site.verify(**allowances)


def asynchronously(function):
    """Run a step with "synchronous": 0, because it is about writes that a failover loses."""

    def apply(site, value):
        site.configure(replication=value)
        site.on(HOSTS, "raftctl apply")
        recover(site)

    @functools.wraps(function)
    def run(site):
        if not site.is_synchronous:
            return function(site)
        apply(site, {"run": site.database.agent, "synchronous": 0})
        function(site)
        return apply(site, site.database.agent)

    return run


# --- switchovers


@step
def switchovers(site):
    """Transfers in quick succession lose nothing, and need no copy."""
    for _ in range(6):
        site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
        site.primary, site.replicas = site.served_by(*site.replicas), [site.primary]
    recover(site)


@step
def maintenance(site):
    """Neither do a restart, a drain, or a reboot of each host."""
    for line in "systemctl restart raftctl", "raftctl svcrestart":
        site.run(site.primary, line)
        recover(site)
    primary, replica = roles(site)
    site.run(primary, "raftctl drain")
    site.served_by(replica)
    site.run(primary, "raftctl undrain")
    recover(site)
    site.shut_down(replica)
    site.served_by(primary)
    recover(site)
    for host in replica, WITNESS:
        site.shut_down(host)
        recover(site)


@step
def disconnected(site):
    """A transfer to a replica that receives nothing is refused, without an interruption."""
    primary, replica = roles(site)
    with no_interruption(site):
        fall_behind(site, replica)
        reason = site.run(WITNESS, f"raftctl transfer {replica} 2>&1", 1)
        expect("database" in reason or "replica" in reason, f"transfer does not say why: {reason}")
        site.wait("status reports the stale replica", lambda: "could take over" in str(site.problems()))
        site.run(WITNESS, f"raftctl transfer {replica}", 1)
        site.run(WITNESS, f"raftctl drain {primary}", 1)
    recover(site)
    site.run(WITNESS, f"raftctl transfer {replica}")
    recover(site)


@step
def brief_lag(site):
    """A transfer waits for a replica that is a moment behind."""
    _, replica = roles(site)
    fall_behind(site, replica)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        transfer = pool.submit(site.run, WITNESS, f"raftctl transfer {replica}")
        site.write_for(0.8)
        site.unblock()
        transfer.result()
    site.served_by(replica)
    recover(site)


@step
def stop_with_lag(site):
    """If the primary restarts or shuts down, a replica that lacks its last writes waits for it."""
    primary, replica = roles(site)
    fall_behind(site, replica)
    site.run(primary, "systemctl restart raftctl")
    site.served_by(primary)
    recover(site)
    fall_behind(site, replica)
    site.shut_down(primary)
    site.expect_no_service(OBSERVE_S)
    recover(site)


# --- failovers


@step
@asynchronously
def power_loss(site):
    """A replica within maxLag takes over, and the former primary saves the difference."""
    primary, replica = roles(site)
    fall_behind(site, replica, 1)  # after about 2 s, a replica of Redis is ruled out
    site.power_off(primary)
    site.unblock()
    site.served_by(replica)
    expect(recover(site, may_lose=True, has_crashed=True), "the replica was not behind")


@step
def stale(site):
    """A replica beyond maxLag is not promoted, whether its link was broken or its host frozen."""
    for is_frozen in False, True:
        primary, replica = roles(site)
        if is_frozen:
            site.lab.switch("pause", replica)
        become_stale(site, replica)
        with site.all_on_disk():
            site.power_off(primary)
        site.unblock()
        if is_frozen:
            site.lab.switch("resume", replica)
        site.expect_no_service(OBSERVE_S)
        expect("raftctl promote" in str(site.problems()), "status does not name the way out")
        recover(site, may_copy=True)
        expect(site.primary == primary or site.database.cascades, "the stale replica has taken over")


@step
def operator(site):
    """`raftctl promote` accepts the loss, which the former primary saves."""
    primary, replica = roles(site)
    site.run(WITNESS, f"raftctl promote {replica} --yes", 1)
    become_stale(site, replica)
    site.power_off(primary)
    site.unblock()
    site.expect_no_service(OBSERVE_S)
    site.run(WITNESS, f"raftctl promote {replica}", (1, 2))
    site.run(WITNESS, f"raftctl promote {WITNESS} --yes", (1, 2))
    site.expect_no_service(1)
    site.run(WITNESS, f"raftctl promote {replica} --yes")
    site.served_by(replica)
    expect(recover(site, may_lose=True, has_crashed=True, bound_s=math.inf), "the replica was not behind")
    expect(site.primary == replica, "the operator's choice was reversed")


@step
@asynchronously
def partition(site):
    """A primary that only its clients can reach is demoted, and saves what it took meanwhile."""
    primary, replica = roles(site)
    site.isolate(primary)
    site.served_by(replica)
    expect(site.primaries() == [replica], "the isolated database is still a primary")
    expect(recover(site, may_lose=True), "the isolated primary took no writes")


@step
def crashes(site):
    """The database is killed or hangs, or raftctl is killed. Each returns by itself."""
    for name in "KILL", "STOP":
        primary, replica = roles(site)
        site.signal_database(primary, name)
        site.served_by(replica)
        recover(site, may_lose=True, has_crashed=True)
    site.signal_database(site.replicas[0], "KILL")
    recover(site)
    site.run(site.primary, f"kill -KILL {RAFTCTL_PIDS}", None)  # a short-lived process may be gone
    recover(site, may_lose=True)


@step
def frozen(site):
    """The database of a frozen raftctl is demoted before another is promoted."""
    primary, replica = roles(site)
    site.run(primary, f"kill -STOP {RAFTCTL_PIDS}", None)
    site.wait("the promotion", lambda: site.is_primary(replica))
    expect(not site.is_primary(primary), "both databases are primaries")
    site.served_by(replica)
    site.run(primary, f"kill -CONT {RAFTCTL_PIDS}", None)
    recover(site, may_lose=True)


@step
def stray(site):
    """A replica that someone promotes by hand is demoted, and what it took is saved."""
    _, replica = roles(site)
    with no_interruption(site):
        database = site.database
        site.run(replica, f"kill -STOP {RAFTCTL_PIDS}", None)
        site.run(replica, f"{database.promote_by_hand} && {database.add(-1)}; kill -CONT {RAFTCTL_PIDS}")
        site.settle()
    expect(-1 in site.saved and -1 not in site.values(replica), "the stray write was not set aside")
    site.verify(may_copy=True)


@step
def lost_files(site):
    """A primary that starts without its data copies the replica, instead of wiping it."""
    primary, replica = roles(site)
    with site.all_on_disk():
        site.erase(primary)
    site.served_by(replica)
    recover(site, may_copy=True)


@step
@asynchronously
def no_room(site):
    """A former primary without room for a copy keeps its data, and follows once it has room."""
    primary, replica = roles(site)
    site.run(primary, site.database.deny_room)
    site.isolate(primary)
    site.served_by(replica)
    held = site.wait("the former primary's data", lambda: site.values(primary))
    site.heal()
    site.wait("status reports the lack of room", lambda: "room" in str(site.problems()))
    site.write_for(OBSERVE_S)
    expect(site.wait("its data", lambda: site.values(primary)) == held, "the former primary has followed")
    site.run(primary, site.database.restore_room)
    expect(recover(site, may_lose=True), "the isolated primary took no writes")


@step
def cold_start(site):
    """An outdated host that returns alone gets no VIP. After a shutdown of all hosts, the service returns."""
    primary, replica = roles(site)
    site.power_off(replica)
    site.write_for(MAX_LAG_S + 4)
    with site.all_on_disk():
        site.power_off(primary, WITNESS)
    site.boot(replica, WITNESS)
    site.expect_no_service(OBSERVE_S)
    recover(site, may_copy=True)
    expect(site.primary == primary or site.database.cascades, "the outdated host has taken over")
    site.shut_down(*HOSTS)
    # Without a quorum, the primary cannot store its final position.
    recover(site, may_copy=True)


# --- other features


@step
def pause(site):
    """A pause changes no role, across restarts of raftctl and of the database."""
    with no_interruption(site):
        site.run(WITNESS, "raftctl pause")
        site.on(HOSTS, "systemctl restart raftctl")
        site.write_for(OBSERVE_S)
        site.run(WITNESS, "raftctl resume")
        site.settle()
    site.run(WITNESS, "raftctl pause")
    site.run(site.primary, f"systemctl restart {site.database.unit}")
    site.expect_no_service(OBSERVE_S / 2, keeps_vip=True)
    site.run(WITNESS, "raftctl resume")
    recover(site, may_copy=True)


@step
def lost_in_pause(site):
    """Nobody knows how far a replica is behind a primary that is lost in a pause, so it is not promoted."""
    primary, replica = roles(site)
    site.run(WITNESS, "raftctl pause")
    site.run(primary, "systemctl stop raftctl")
    become_stale(site, replica)
    with site.all_on_disk():
        site.power_off(primary)
    site.unblock()
    site.run(WITNESS, f"raftctl fence confirm {primary} --yes && raftctl resume")
    site.expect_no_service(OBSERVE_S)
    recover(site, may_copy=True)


def start_emergency(site):
    primary, replica = roles(site)
    with site.all_on_disk():
        site.power_off(primary, WITNESS)
    site.wait("the emergency start", lambda: site.succeeds(replica, "raftctl emergency start --yes"))
    site.served_by(replica)
    return site.write()


@step
def emergency(site):
    """An emergency start promotes the replica, which stays the primary when the others return."""
    _, replica = roles(site)
    start_emergency(site)
    recover(site, may_copy=True)
    expect(site.primary == replica, "the host of the emergency has lost its role")


@step
def emergency_overtaken(site):
    """The others return while the host of the emergency is off. Its writes are saved."""
    primary, replica = roles(site)
    written = start_emergency(site)
    with site.all_on_disk():
        site.power_off(replica)
    site.boot(primary, WITNESS)
    site.served_by(primary)
    expect(recover(site, may_lose=True, bound_s=math.inf) >= len(written), "the emergency's writes were kept")


@step
def restore(site):
    """Neither a client nor a backup changes the primary. In a rebuilt cluster, the operator chooses it."""
    former, primary = roles(site)
    site.run(former, "raftctl backup /root/backup")
    site.run(former, f"raftctl transfer {primary}")
    site.settle()
    record = 'raftctl get raftctl/replication | grep -o \'"promotion": *"[^"]*"\''
    before = site.run(former, record)
    with no_interruption(site):
        site.run(former, "raftctl put raftctl/replication {}", (1, 2))
        site.run(former, "raftctl del raftctl/replication", (1, 2))
        site.run(former, "raftctl restore --into-running --replace /root/backup")
    expect(site.run(former, record) == before, "the record of the primary has changed")
    fall_behind(site, former)
    for host in former, WITNESS, primary:
        site.run(host, "systemctl stop raftctl && find /var/lib/raftctl/8089 -mindepth 1 -delete")
    site.run(former, "raftctl restore /root/backup")
    site.on(HOSTS, "systemctl start raftctl")
    site.wait("status names the way out", lambda: "raftctl promote" in str(site.problems()))
    site.expect_no_service(1)
    site.run(WITNESS, f"raftctl promote {primary} --yes")
    site.served_by(primary)
    recover(site, may_copy=True)


# --- steps with a site of their own


@step
@installs
def application(site):
    """A listed unit and the hooks can write at their start and at their stop."""
    site.prepare()
    site.follow_recipe()
    unit = (
        "[Service]\nExecStartPre=/etc/raftctl/add 1\nExecStart=sleep infinity\nExecStop=/etc/raftctl/add 2\n"
    )
    for host in site.servers:
        cases = "".join(f"{each}) {site.database.add(f'-{host[1:]}{each}')} ;;\n" for each in range(1, 5))
        script = f"#!/bin/sh\ncase $1 in\n{cases}esac\n"
        site.lab.write(host, {"add": (script, 0o755), "app.service": (unit, 0o644)})
    site.on(site.servers, "mv /etc/raftctl/app.service /etc/systemd/system/ && systemctl daemon-reload")
    # On a standby, the database is read-only.
    events = {"leader": "add 3", "follower": ["sh", "-c", "/etc/raftctl/add 4 || true"]}
    site.start(services=["app"], events=events)
    site.settle()
    site.run(WITNESS, f"raftctl transfer {H2}")
    recover(site, may_copy=True)
    expect({-11, -12, -13, -14, -21, -23} <= site.values(H2), "a write of the application is missing")
    site.run(H2, "raftctl hook rerun")
    recover(site)
    expect({-22, -24} <= site.values(H2), "a write of the rerun is missing")
    site.isolate(H2)
    site.served_by(H1)
    expect(site.primaries() == [H1], "the isolated database is still a primary")
    recover(site, may_lose=True, may_copy=True)


@step
@installs
def first_primary(site):
    """If both servers hold data, the operator names the primary, and the other's data is saved."""
    site.prepare(with_data=(H1, H2))
    site.run(H1, site.database.add(-1))
    site.follow_recipe()
    site.configure()
    refusal = site.run(H1, "raftctl svcinstall --now --hardened 2>&1", (1, 2))
    expect("replication" in refusal, f"the refusal of a hardened service does not name its cause: {refusal}")
    site.start()
    site.wait("status names the way out", lambda: "raftctl promote" in str(site.problems()))
    expect(not holders(), "a host has the VIP")
    site.run(WITNESS, f"raftctl promote {H2} --yes")
    site.settle()
    expect(site.primary == H2 and -1 in site.saved, "the data of h1 was not saved")
    site.verify(may_copy=True)


@step
@installs
def newest(site):
    """Of two replicas within maxLag, the newer one takes over, also against a higher priority."""
    site.install(HOSTS, priorities={H2: 200})
    primary = site.primary
    behind = H1 if primary == H2 else H2
    fall_behind(site, behind, 1)
    with site.all_on_disk():
        site.power_off(primary)
    site.unblock()
    site.served_by(HOSTS[2])
    recover(site, may_copy=True)
    for host in site.replicas:
        site.run(host, f"raftctl transfer {host}")
        recover(site)


@step
@installs
def fence(site):
    """A replica is promoted only after the fence has switched the primary off."""
    site.prepare()
    site.follow_recipe()
    for host in HOSTS:
        site.lab.write(host, {"off.sh": (power_switch.FENCE, 0o755)})
    was_early = []

    def kill(host):
        was_early.append(site.is_primary(H2))
        site.power_off(host)

    with power_switch.PowerSwitch(site.lab, kill):
        site.start(fence={"run": "off.sh", "required": True})
        recover(site, may_copy=True)
        site.isolate(H1)
        site.served_by(H2)
        expect(was_early == [False], f"the fence did not precede the promotion: {was_early}")
        recover(site, may_lose=True, has_crashed=True)


@step
@installs
def second_network(site):
    """A primary that has only the second network left hands over. Its replica follows it there."""
    site.prepare()
    site.lab.switch("plug", *HOSTS)
    site.follow_recipe()
    site.start(secondNetwork=SECOND_NETWORK)
    recover(site, may_copy=True)
    primary, replica = roles(site)
    site.isolate(primary)
    site.served_by(replica)
    site.wait("the former primary follows", lambda: site.write(1) & (site.values(primary) or set()))
    recover(site)


@step
@installs
def emptied(site):
    """An emptied primary is promoted only by the operator. A replica without raftctl keeps its data."""
    site.install()
    site.run(H2, "systemctl stop raftctl")
    with site.all_on_disk():
        held = site.values(H2)
        site.erase(H1)
    site.wait("the end of the service", lambda: not holders())
    site.expect_no_service(OBSERVE_S / 2)
    site.run(WITNESS, f"raftctl promote {H1} --yes")
    site.wait("the promotion", lambda: site.is_primary(H1))
    site.run(H1, site.database.seed)
    site.write_for(OBSERVE_S)
    expect(site.values(H2) == held, "the replica has discarded its data")
    site.run(H2, "systemctl start raftctl")
    expect(recover(site, may_lose=True, bound_s=math.inf), "the primary was not empty")


@step
@installs
def rebuild(site):
    """`rebuild` repairs a replica, and a former primary, that do not start. Reads and jobs avoid them."""
    site.install(http="127.0.0.1:9080")
    primary, replica = roles(site)
    unit = site.database.unit

    def is_readable(host):
        get = "import urllib.request as r; r.urlopen('http://127.0.0.1:9080/replica')"
        return site.succeeds(host, f'python3 -c "{get}" 2> /dev/null')

    def expect_job_on(host, name):
        site.on(HOSTS, f"raftctl once {name} --per week --on replica -- touch /run/{name}")
        found = [each for each in HOSTS if site.succeeds(each, f"test -e /run/{name}")]
        expect(found == [host], f"the job ran on {found}, not on {host}")

    def damage(host, first=""):
        site.run(
            host,
            f"{first}systemctl stop {unit} && {site.database.damage} && systemctl --no-block start {unit}",
        )
        site.wait("status names rebuild", lambda: f"raftctl rebuild {host}" in str(site.problems()))
        expect(not is_readable(host), "/replica accepts a damaged database")

    def repair(host):
        site.run(WITNESS, f"raftctl rebuild {host} --timeout {site.limit_s}")
        site.wait("/replica accepts the copy", lambda: is_readable(host))

    expect(list(filter(is_readable, HOSTS)) == [replica], "/replica is not 200 on the replica alone")
    expect_job_on(replica, "first")
    for name, why in (primary, "is the primary"), (WITNESS, "no database"), ("h9", "unknown member"):
        expect(why in site.run(replica, f"raftctl rebuild {name} 2>&1", 1), f"rebuild does not refuse {name}")
    with no_interruption(site):
        repair(replica)
        damage(replica)
        expect_job_on(primary, "second")
        repair(replica)
    recover(site)
    with site.all_on_disk():
        damage(primary, f"systemctl kill -s KILL {unit}; ")
    site.served_by(replica)
    repair(primary)
    (copy,) = site.wait("status names the copy", lambda: _find_saved(site, primary))
    site.run(primary, f"rm -r {copy}")
    recover(site)


def _find_saved(site, host):
    rows = site.status().get("members", ())
    return [
        path for row in rows if row["name"] == host for path in (row.get("database") or {}).get("saved", ())
    ]
