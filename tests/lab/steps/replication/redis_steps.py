"""The steps of `replication` that are only for Redis and Valkey."""

import json
import shlex
from pathlib import Path

from harness import workstation
from harness.hosts import HOSTS, SECRET, expect

from steps.replication.common_steps import OBSERVE_S, RAFTCTL_PIDS, no_interruption, recover, roles
from steps.replication.site import PASSWORD, VIP, Clients, holders, installs

H1, H2, WITNESS = HOSTS
_BUSY = "local t = redis.call('time')[1] while redis.call('time')[1] - t < 3 do end"
_MUTE_AGENT = """\
#!/bin/sh
[ "$1" != demote ] || [ ! -e /run/armed ] || { touch /run/mute; exec raftctl redis-agent demote > /dev/null; }
[ ! -e /run/mute ] && exec raftctl redis-agent "$@"
"""


def agent(site, host, words, promotion=""):
    """Run a verb, and return its last line."""
    return site.run(host, f"RAFTCTL_PROMOTION={promotion} raftctl redis-agent {words}").rpartition("\n")[2]


def find_pid(site, host):
    return site.run(host, f"systemctl show -P MainPID {site.database.unit}")


def restart(site, host):
    site.run(host, f"systemctl restart {site.database.unit}")


def write_unit(site, hosts, name, *lines):
    """Write the section [Service] of a unit or a drop-in."""
    text = shlex.quote("\n".join(("[Service]", *lines)))
    write = f"printf '%s\\n' {text} | install -D -m 644 /dev/stdin /etc/systemd/system/{name}"
    site.on(hosts, f"{write} && systemctl daemon-reload")


def prepare_without_daemon(site):
    site.follow_recipe()
    site.configure()
    site.on(site.servers, "raftctl svcinstall")


def deploy(site, options="", status=0, **keys):
    """Deploy the operator's directory with these keys, and return the output. None removes a key."""
    config = {"clusterNodes": site.servers, "witness": WITNESS, "vip": VIP, "replication": "redis-agent"}
    config = {key: value for key, value in {**config, **keys}.items() if value is not None}
    workstation.save(site.lab, "site/config.json", json.dumps(config))
    workstation.save(site.lab, "site/secret", SECRET[0])
    command = f"python3 raftctl.py deploy site/ {options} > log 2>&1; status=$?; cat log; exit $status"
    workstation.run_as_operator(site.lab, f"chmod 600 site/secret; {command}", status)
    return Path(site.lab.directory, "checkout/log").read_text()


def forget_password(site):
    """Remove the password from the operator's directory, and return its path."""
    path = Path(site.lab.directory, "checkout/site/redis.password")
    path.unlink(missing_ok=True)
    return path


def torn_log(site):
    """Redis starts with a log that ends in zeros, as after a power loss."""
    _, replica = roles(site)
    database = site.database
    tear = f'for log in {database.data}/appendonlydir/*.incr.aof; do truncate -s +5000 "$log"; done'
    site.run(replica, f"systemctl stop {database.unit} && {tear} && systemctl start {database.unit}")
    recover(site)


def frozen_together(site):
    """The keeper demotes Redis without a restart, but kills one that hangs while raftctl does."""
    for hangs in False, True:
        primary, replica = roles(site)
        pid = find_pid(site, primary)
        site.run(primary, f"kill -STOP {RAFTCTL_PIDS} {pid * hangs}", None)
        site.wait("the promotion", lambda host=replica: site.is_primary(host))
        expect(not site.is_primary(primary), "both databases are primaries")
        expect((find_pid(site, primary) != pid) == hangs, f"Redis was {'not ' * hangs}killed")
        site.run(primary, f"kill -CONT {RAFTCTL_PIDS}", None)
        recover(site, may_lose=True, has_crashed=hangs)


def repeated_apply(site):
    """`apply` and `svcinstall` can be repeated on a running site. A swap of the agents is refused."""
    pids = [find_pid(site, host) for host in site.servers]
    with no_interruption(site):
        site.on(site.servers, "raftctl apply && raftctl svcinstall")
        site.configure(replication="postgres-agent")
        for said in site.on(site.servers, "raftctl apply 2>&1", 2):
            expect("one database" in said, said)
        site.on(site.servers, "systemctl reload raftctl", None)
        site.run(site.primary, "raftctl svcrestart", (1, 2))
        site.configure(replication=site.database.agent)
        site.on(HOSTS, "raftctl apply")
    expect([find_pid(site, host) for host in site.servers] == pids, "Redis was restarted")
    site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
    recover(site)


@installs
def deployed(site):
    """`deploy` keeps the password of a Redis in use, and invents none. It changes it, and removes the key."""
    database = site.database
    site.prepare()
    file = forget_password(site)
    pid = find_pid(site, H1)
    expect("lock its clients out" in deploy(site, status=2), "deploy does not say why")
    site.run(H1, f"{database.cli} config set requirepass {PASSWORD} && {database.cli} config rewrite")
    expect("restart it" in deploy(site, "--dry-run"), "the dry run does not mention the restart")
    expect(not file.exists() and find_pid(site, H1) == pid, "deploy has changed something")
    deploy(site)
    expect(file.read_text() == f"{PASSWORD}\n", "the password was not kept")
    site.clients = Clients(site)
    recover(site)
    for password in 'a "new" $password\\', PASSWORD:
        with no_interruption(site):
            file.write_text(f"{password}\n")
            expect("no problems" in deploy(site), "the change has caused a problem")
            expect(site.values(H1) is None and site.values(H2) is None, "the old password still works")
            database.password = password
            restart(site, site.replicas[0])
            recover(site)
        site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
        recover(site)
    with no_interruption(site):
        expect("one database" in deploy(site, "--overwrite", 2, replication="postgres-agent"), "no reason")
        deploy(site, status=1, replication=None)
    pid = find_pid(site, site.primary)
    deploy(site, "--overwrite", replication=None)
    site.served_by(site.primary)
    expect(find_pid(site, site.primary) == pid, "the last primary was restarted")
    expect(site.values(site.replicas[0]) is None, "the standby's copy still serves")
    site.verify()


@installs
def deployed_empty(site):
    """`deploy` creates the password of servers without data."""
    site.prepare(with_data=())
    file = forget_password(site)
    deploy(site)
    site.database.password = file.read_text().strip()
    try:
        site.clients = Clients(site)
        site.run(site.served_by(H1, H2), site.database.add(0))
        recover(site)
        for reply in site.on(site.servers, f"{site.database.name}-cli ping"):
            expect("NOAUTH" in reply, "Redis needs no password")
    finally:
        site.database.password = PASSWORD


@installs
def refused_databases(site):
    """`svcinstall` and `apply` change nothing if they would expose or lose the data, or lack a command."""
    database = site.database
    cli, conf, unit = f"{database.name}-cli", database.conf, database.unit
    site.prepare()
    site.start(replication=None, vip=None)
    site.configure(replication=database.agent, vip=VIP)
    state = f"systemctl show -P MainPID {unit}; cat {conf}; ls -R /etc/raftctl /etc/systemd /usr/local/lib"

    def expect_refusal(cause, reason, repair):
        site.run(H1, cause)
        before = site.run(H1, state)
        for command in "svcinstall", "apply":
            output = site.run(H1, f"raftctl {command} 2>&1", (1, 2))
            expect(reason in output, f"{command} does not say why: {output}")
            expect(site.run(H1, state) == before, f"{command} has changed the host")
        site.run(H1, f"{repair} && {cli} -e sadd writes 0")

    expect_refusal("true", "needs a password", "true")
    site.follow_recipe()
    other = f"REDISCLI_AUTH=other {cli} config set requirepass"
    expect_refusal(f"{other} other", "cannot log in", f"{other} ''")
    expect_refusal(f"{cli} acl setuser app on nopass", "no password", f"{cli} acl deluser app")
    reread = f"systemctl reset-failed {unit} && systemctl restart {unit}"
    for command in "REPLICAOF", "CONFIG", "ACL":
        rename = f"""echo 'rename-command {command} ""' >> {conf} && {reread}"""
        expect_refusal(rename, command, f"sed -i '$d' {conf} && {reread}")
    start = f"ExecStart={database.program} {conf} --supervised systemd --daemonize no --hz 5"
    write_unit(site, [H1], f"{unit}.d/own.conf", "ExecStart=", start)
    expect_refusal(
        "true", "its own ExecStart", f"rm -r /etc/systemd/system/{unit}.d && systemctl daemon-reload"
    )
    filler = "fallocate -l $(($(stat -f -c '%f * %S' /var) - 28000000)) /var/filler"
    site.run(H1, f"{database.fill(20)} && {filler}")
    before = site.run(H1, state)
    # Only the attempt shows how large the append-only file is.
    expect("has room" in site.run(H1, "raftctl apply 2>&1", (1, 4)), "apply does not say why")
    expect(site.run(H1, state) == before, "apply has changed the database")
    site.run(H1, f"{cli} -e sadd writes 0 && rm /var/filler")
    site.on(HOSTS, "raftctl apply")
    recover(site)


@installs
def interrupted(site):
    """An `apply` whose restart fails leaves Redis as it was. One that is killed can be repeated."""
    database = site.database
    drop_ins = f"/etc/systemd/system/{database.unit}.d"
    site.prepare()
    site.start(replication=None, vip=None)
    site.follow_recipe()
    site.configure(replication=database.agent, vip=VIP)
    write_unit(site, [H1], f"{database.unit}.d/test.conf", f"ExecStartPre=+test ! -e {drop_ins}/replica.conf")
    expect("has not started" in site.run(H1, "raftctl apply 2>&1", 4), "apply does not say why")
    site.run(H1, f"{database.name}-cli -e sadd writes -1 && test ! -e {drop_ins}/replica.conf")
    write_unit(site, [H1], f"{database.unit}.d/test.conf", "ExecStartPre=-+systemctl kill -s KILL apply")
    site.run(H1, "! systemd-run --wait --unit apply raftctl apply")
    site.wait("the restart", lambda: site.values(H1))
    site.run(H1, "raftctl apply")
    expect(site.is_primary(H1), "the database is no longer writable")
    site.on(HOSTS, "raftctl apply")
    recover(site)
    expect(-1 in site.values(H2), "a write is lost")


@installs
def added_and_removed(site):
    """`apply` adds the key and removes it. No stale copy serves, and the key can be added again."""
    database = site.database
    site.prepare()
    site.start(replication=None, vip=None)
    site.follow_recipe()
    site.configure(replication=database.agent, vip=VIP)
    site.on(HOSTS, "raftctl apply")
    recover(site)
    primary, replica = roles(site)
    pid = find_pid(site, primary)
    site.configure(replication=None)
    said = site.run(primary, "raftctl apply 2>&1", (1, 2))
    expect(f"first apply the file on {replica}" in said, said)
    for host in replica, primary, WITNESS:
        site.run(host, "raftctl apply")
    site.served_by(primary)
    expect(find_pid(site, primary) == pid, "the last primary was restarted")
    expect(site.values(replica) is None, "the standby's copy still serves")
    site.wait("the record is gone", lambda: not site.succeeds(primary, "raftctl get raftctl/replication"))

    site.shut_down(replica)
    site.boot(replica)
    site.run(replica, f"systemctl start {database.unit} && raftctl wait quorum")
    site.shut_down(primary)
    site.expect_no_service(OBSERVE_S)
    expect(site.values(replica) is None, "the stale copy has started")
    site.boot(primary)
    site.served_by(primary)
    site.verify()

    site.configure(replication=database.agent)
    site.run(replica, "raftctl apply")
    expect(site.values(replica) and site.primaries() == [primary], "the stale copy is not read-only")
    for host in primary, WITNESS:
        site.run(host, "raftctl apply")
    # The command is not needed if raftctl can tell which server has all the data.
    choice = f"raftctl promote {primary} --yes"
    site.wait("a primary", lambda: holders() or site.succeeds(WITNESS, choice))
    site.run(replica, "raftctl undrain")
    recover(site, may_copy=True)


@installs
def undone_by_hand(site):
    """After `svcuninstall`, `undo` stops a copy, and `undo primary` makes even a stopped one writable."""
    site.install()
    primary, replica = roles(site)
    site.run(primary, "raftctl redis-agent undo primary", 1)
    site.run(replica, "raftctl drain")
    for host in primary, replica:
        site.run(host, "raftctl svcuninstall && raftctl redis-agent undo && raftctl redis-agent undo")
    expect(site.values(primary) is None and site.values(replica) is None, "a copy still serves")
    site.run(primary, "raftctl redis-agent undo primary")
    restart(site, primary)
    expect(site.primaries() == [primary], "the last primary is not writable on the network")
    expect(site.values(primary) >= set(site.clients.acknowledged), "writes are lost")


@installs
def busy(site):
    """A switchover waits for a slow command, instead of killing Redis."""
    site.prepare()
    site.follow_recipe()
    # A listed unit stops after the check that precedes the switchover, and just before the demotion.
    slow = f'#!/bin/sh\nsystemd-run env {site.database.cli} eval "{_BUSY}" 0 && sleep 0.3\n'
    for host in site.servers:
        site.lab.write(host, {"slow": (slow, 0o755)})
    write_unit(site, site.servers, "app.service", "ExecStart=sleep infinity", "ExecStop=/etc/raftctl/slow")
    site.start(services=["app"])
    recover(site)
    primary, replica = roles(site)
    pid = find_pid(site, primary)
    site.run(WITNESS, f"raftctl transfer {replica}")
    site.run(primary, f"{site.database.cli} slowlog get | grep -x eval")
    expect(find_pid(site, primary) == pid, "Redis was killed")
    recover(site)


@installs
def no_final_position(site):
    """If an agent reports no position after the demotion, only the same host can take over."""
    site.prepare()
    prepare_without_daemon(site)
    for host in HOSTS:
        site.lab.write(host, {"mute-agent": (_MUTE_AGENT, 0o755)})
    site.start(replication="mute-agent")
    recover(site)
    primary, replica = roles(site)
    site.run(primary, "touch /run/armed")
    site.run(WITNESS, f"raftctl transfer {replica} --timeout 15", (1, 4))
    site.expect_no_service(OBSERVE_S / 2)
    site.run(primary, "rm /run/armed /run/mute")
    site.served_by(primary, replica)
    recover(site)


@installs
def secrets(site):
    """Data that is only in memory is kept. No settings leave Redis open, and nobody can see the password."""
    database = site.database
    name, cli = database.name, f"{database.name}-cli"
    site.prepare(with_data=())
    site.run(H2, f"touch /etc/{name}/users.acl && echo 'aclfile /etc/{name}/users.acl' >> {database.conf}")
    restart(site, H2)
    site.on(site.servers, f"{cli} config set save '' protected-mode no && {cli} config rewrite")
    site.on(site.servers, f"{cli} sadd writes 0")
    prepare_without_daemon(site)
    mark = f"{database.data}/appendonlydir/replicated"
    site.run(H1, f"runuser -u {name} -- ln -s /root/planted {mark}")
    site.run(H1, "RAFTCTL_PROMOTION=first raftctl redis-agent promote", None)
    site.run(H1, f"! test -e /root/planted && rm {mark}")
    agent(site, H1, "promote", "first")
    agent(site, H2, "save")
    agent(site, H2, f"follow {H1}", "first")
    for host in site.servers:
        restart(site, host)
        expect(site.values(host) == {0}, "the data is gone")
        site.run(host, f"{cli} ping | grep NOAUTH")
        site.run(host, f"! journalctl | grep -a {PASSWORD}")
        readable = site.run(
            host, f"runuser -u nobody -- grep -rls {PASSWORD} /etc /var/log /var/backups", None
        )
        expect(not readable, f"anyone can read the password in {readable}")


@installs
def chain(site):
    """A replica does not copy a new primary through the former one. Without keys, a copy is not `empty`."""
    site.prepare(HOSTS)
    prepare_without_daemon(site)
    agent(site, H1, "promote", "first")
    agent(site, WITNESS, f"follow {H1}", "first")
    agent(site, H1, "demote")
    expect("empty" in agent(site, H2, "position"), "a new Redis has data")
    agent(site, H2, "promote", "second")
    agent(site, H1, f"follow {H2}", "second")
    refusals = f"{site.database.cli} acl log | grep -x auth"
    site.wait(
        "the replica's next attempt", lambda: site.values(WITNESS) == set() or site.succeeds(H1, refusals)
    )
    expect(site.values(WITNESS) == {0}, "the replica has discarded its data")
    for host in H1, H2:
        restart(site, host)
        expect(
            "unknown" in agent(site, host, "position"), "a Redis without keys passes for one without files"
        )


@installs
def resynchronized(site):
    """A replica that has copied the primary again by itself has no position until that is on its disk."""
    cli = site.database.cli
    site.prepare()
    prepare_without_daemon(site)
    agent(site, H1, "promote", "first")
    agent(site, H2, f"follow {H1}", "first")
    site.run(H2, f"{cli} config set rdb-key-save-delay 600000000 && {cli} bgrewriteaof")
    expect("unknown" not in agent(site, H2, "position"), "an ordinary rewrite hides the position")
    site.run(H2, f"{cli} replicaof no one && {cli} replicaof {H1} 6379")
    site.wait("the copy", lambda: site.succeeds(H2, f"{cli} role | grep -x connected"))
    expect("unknown" in agent(site, H2, "position"), "the position names data that is not on the disk")
    site.run(H2, f"{cli} config set rdb-key-save-delay 0 && kill -KILL $(pgrep -P {find_pid(site, H2)})")
    site.wait("the position", lambda: "unknown" not in agent(site, H2, "position"))


STEPS = (
    torn_log,
    frozen_together,
    repeated_apply,
    deployed,
    deployed_empty,
    refused_databases,
    interrupted,
    added_and_removed,
    undone_by_hand,
    busy,
    no_final_position,
    secrets,
    chain,
    resynchronized,
)
