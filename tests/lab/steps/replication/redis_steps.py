"""The steps of `replication` that are only for Redis."""

import shlex

from harness.hosts import HOSTS, expect

from steps.replication.common_steps import OBSERVE_S, no_interruption, recover, roles
from steps.replication.site import PASSWORD, VIP, holders, installs

H1, H2, WITNESS = HOSTS
CLI = f"REDISCLI_AUTH={PASSWORD} redis-cli -e"
PID = "systemctl show -P MainPID redis-server"
SETUP = "/root/redis/setup"
_BUSY = "local t = redis.call('time')[1] while redis.call('time')[1] - t < 3 do end"
_SPY = '#!/bin/sh\necho "$*" >> /run/arguments\nexec /usr/bin/{} "$@"\n'


def agent(site, host, words, promotion=""):
    line = f"RAFTCTL_PROMOTION={promotion} /etc/raftctl/redis-agent {words}"
    return site.run(host, line).rpartition("\n")[2]


def busy(site):
    """A switchover waits for a slow command, instead of killing Redis."""
    primary, replica = roles(site)
    pid = site.run(primary, PID)
    # Only now, or the check before the switchover would do the waiting.
    slow = f'[ "$1" != demote ] || {{ {CLI} eval "{_BUSY}" 0 > /dev/null 2>&1 & sleep 0.3; }}'
    path = "/etc/raftctl/redis-agent"
    site.run(primary, f"sed -i.real {shlex.quote('1a ' + slow)} {path}")
    site.run(WITNESS, f"raftctl transfer {replica}")
    site.run(primary, f"mv {path}.real {path} && sync -f /etc")
    expect(site.run(primary, PID) == pid, "Redis was killed")
    recover(site)


def torn_log(site):
    """Redis starts with a log that ends in zeros, as after a power loss."""
    _, replica = roles(site)
    tear = 'for log in /var/lib/redis/appendonlydir/*.incr.aof; do truncate -s +5000 "$log"; done'
    site.run(replica, f"systemctl stop redis-server && {tear} && systemctl start redis-server")
    recover(site)


def password(site):
    """The password can be changed while the site runs, and the replica can then reconnect."""
    for secret in 'a "new" $password\\', PASSWORD:
        primary, replica = roles(site)
        site.on(site.servers, f"printf '%s\\n' {shlex.quote(secret)} | {SETUP} password")
        cli = f"REDISCLI_AUTH={shlex.quote(secret)} redis-cli -e"
        site.run(replica, "systemctl restart redis-server")
        linked = f"{cli} -h {replica} role | grep -x connected"
        site.wait("the replica", lambda line=linked, host=primary: site.succeeds(host, line))
    recover(site)
    expect(site.primary == primary, "the change has caused a failover")


@installs
def refusals(site):
    """`setup` changes nothing without the password, or if it would expose or lose the data."""
    site.prepare()
    site.run(H1, "raftctl recipe redis /root/redis")
    state = f"{PID}; cat /etc/redis/redis.conf; ls /etc/raftctl /etc/systemd/system/redis*/replica.conf"

    def expect_refusal(cause, reason, repair):
        site.run(H1, cause)
        before = site.run(H1, state, None)
        output = site.run(H1, f"{SETUP} 2>&1", 1)
        expect(reason in output, f"setup does not say why: {output}")
        expect(site.run(H1, state, None) == before, "setup has changed the host")
        site.run(H1, repair)

    expect_refusal("true", "put the password", f"echo {PASSWORD} > /etc/raftctl/redis.password")
    other = "REDISCLI_AUTH=other redis-cli config set requirepass"
    expect_refusal(f"{other} other", "cannot log in", f"{other} ''")
    expect_refusal("redis-cli acl setuser app on nopass", "a password", "redis-cli acl deluser app")
    own = "/etc/systemd/system/redis-server.service.d/own.conf"
    expect_refusal(
        f"mkdir -p $(dirname {own}) && systemctl cat redis-server | grep ^ExecStart= | "
        f"sed 's/.*/[Service]\\nExecStart=\\n& --hz 5/' > {own} && systemctl daemon-reload",
        "its own ExecStart",
        f"rm {own} && systemctl daemon-reload",
    )
    filler = "fallocate -l $(($(stat -f -c '%f * %S' /var) - 28000000)) /var/filler"
    expect_refusal(f"{site.database.fill(20)} && {filler}", "has room", "rm /var/filler")
    site.run(H1, SETUP)
    expect(site.values(H1) == {0} and site.is_primary(H1), "the data is gone, or read-only")


@installs
def secrets(site):
    """Data that is only in memory is kept. No settings leave Redis open, and nobody can see the password."""
    site.prepare(with_data=())
    acl = "touch /etc/redis/users.acl && echo 'aclfile /etc/redis/users.acl' >> /etc/redis/redis.conf"
    site.run(H2, f"{acl} && systemctl restart redis-server")
    site.on(site.servers, "redis-cli config set save '' protected-mode no && redis-cli config rewrite")
    for host in site.servers:
        site.lab.write(host, {name: (_SPY.format(name), 0o755) for name in ("redis-cli", "awk")})
    site.on(site.servers, "install -m 666 /dev/null /run/arguments && redis-cli sadd writes 0")
    site.on(site.servers, "mv /etc/raftctl/redis-cli /etc/raftctl/awk /usr/local/bin")
    site.follow_recipe()
    site.run(H1, "runuser -u redis -- ln -s /root/planted /var/lib/redis/appendonlydir/replicated")
    site.run(H1, "RAFTCTL_PROMOTION=first /etc/raftctl/redis-agent promote", None)
    site.run(H1, "! test -e /root/planted && rm /var/lib/redis/appendonlydir/replicated")
    agent(site, H1, "promote", "first")
    agent(site, H2, "save")
    agent(site, H2, f"follow {H1}", "first")
    for host in site.servers:
        site.run(host, "systemctl restart redis-server")
        expect(site.values(host) == {0}, "the data is gone")
        site.run(host, "redis-cli ping | grep NOAUTH")
        site.run(
            host, f"grep -q setuser /run/arguments && ! grep -E '{PASSWORD}|[0-9a-f]{{64}}' /run/arguments"
        )
        readable = site.run(
            host, f"runuser -u nobody -- grep -rls {PASSWORD} /etc /var/log /var/backups", None
        )
        expect(not readable, f"anyone can read the password in {readable}")


@installs
def chain(site):
    """A replica does not copy a new primary through the former one. Without keys, a copy is not `empty`."""
    site.prepare(HOSTS)
    site.follow_recipe()
    agent(site, H1, "promote", "first")
    agent(site, WITNESS, f"follow {H1}", "first")
    agent(site, H1, "demote")
    expect("empty" in agent(site, H2, "position"), "a new Redis has data")
    agent(site, H2, "promote", "second")
    agent(site, H1, f"follow {H2}", "second")
    refusals = f"{CLI} acl log | grep -x auth"
    site.wait(
        "the replica's next attempt", lambda: site.values(WITNESS) == set() or site.succeeds(H1, refusals)
    )
    expect(site.values(WITNESS) == {0}, "the replica has discarded its data")
    for host in H1, H2:
        site.run(host, "systemctl restart redis-server")
        expect(
            "unknown" in agent(site, host, "position"), "a Redis without keys passes for one without files"
        )


@installs
def resynchronized(site):
    """A replica that has copied the primary again by itself has no position until that is on its disk."""
    site.prepare()
    site.follow_recipe()
    agent(site, H1, "promote", "first")
    agent(site, H2, f"follow {H1}", "first")
    site.run(H2, f"{CLI} config set rdb-key-save-delay 600000000 && {CLI} bgrewriteaof")
    expect("unknown" not in agent(site, H2, "position"), "an ordinary rewrite hides the position")
    site.run(H2, f"{CLI} replicaof no one && {CLI} replicaof {H1} 6379")
    site.wait("the copy", lambda: site.succeeds(H2, f"{CLI} role | grep -x connected"))
    expect("unknown" in agent(site, H2, "position"), "the position names data that is not on the disk")
    site.run(H2, f"{CLI} config set rdb-key-save-delay 0 && kill -KILL $(pgrep -P $({PID}))")
    site.wait("the position", lambda: "unknown" not in agent(site, H2, "position"))


def no_final_position(site):
    """If the agent reports no position after the demotion, only the same host can take over."""
    primary, replica = roles(site)
    agent = f"/etc/raftctl/{site.database.agent}"
    mute = (
        f'#!/bin/sh\n[ "$1" != demote ] || {{ touch /run/mute; exec {agent}.real demote > /dev/null; }}\n'
        f'[ ! -e /run/mute ] && exec {agent}.real "$@"\n'
    )
    site.lab.write(primary, {"mute": (mute, 0o755)})
    site.run(primary, f"ln {agent} {agent}.real && mv /etc/raftctl/mute {agent}")
    site.run(WITNESS, f"raftctl transfer {replica} --timeout 15", (1, 4))
    site.expect_no_service(OBSERVE_S / 2)
    site.run(primary, f"mv {agent}.real {agent} && rm /run/mute && sync -f /etc")
    site.served_by(primary, replica)
    recover(site)


def repeated_setup(site):
    """The recipe can be run again on a running site."""
    with no_interruption(site):
        site.on(site.servers, site.database.set_up)
    site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
    recover(site)


@installs
def added_and_undone(site):
    """`apply` adds the key and removes it. Undoing the recipe keeps the data, and no stale copy serves."""
    database = site.database
    site.prepare()
    site.start(replication=None, vip=None)
    site.follow_recipe()
    site.configure(replication=database.agent, vip=VIP)
    site.on(HOSTS, "raftctl apply")
    recover(site, may_copy=True)
    site.run(H1, f"{SETUP} undo", 1)
    site.run(H2, "raftctl drain")
    site.configure(replication=None)
    for host in H2, H1, WITNESS:
        site.run(host, "raftctl apply")
    site.wait("the record is gone", lambda: not site.succeeds(H1, "raftctl get raftctl/replication"))
    # The last primary is stopped too, unless it is named. A repeated command changes nothing.
    site.on(site.servers, f"{SETUP} undo && {SETUP} undo")
    expect(site.values(H2) is None, "the standby's copy still serves")
    site.run(H1, f"{SETUP} undo primary && {SETUP} undo")
    site.served_by(H1)
    site.run(H2, "raftctl undrain")
    site.shut_down(H2)
    site.boot(H2)
    site.run(H2, f"systemctl start {database.unit} && raftctl wait quorum")
    site.shut_down(H1)
    site.wait("the failover", lambda: holders() == [H2])
    expect(site.values(H2) is None, "the VIP leads to a stale copy")
    site.boot(H1)
    site.wait("a writable database", lambda: site.is_primary(H1))
    site.verify()
    # The recipe can be repeated, and the stale copy stays read-only meanwhile.
    site.on(site.servers, database.set_up)
    expect(site.values(H2) and site.primaries() == [H1], "setup has not started the copy read-only")
    site.configure(replication=database.agent)
    for host in H1, H2, WITNESS:
        site.run(host, "raftctl apply")
    site.run(WITNESS, f"raftctl promote {H1} --yes", None)  # unless raftctl can tell that h1 has all the data
    recover(site, may_copy=True)
    # Without a drain, the removal of the key moves the VIP to the replica.
    site.configure(replication=None)
    for host in H2, H1, WITNESS:
        site.run(host, "raftctl apply")
    expect("is a replica of" in site.run(H2, f"{SETUP} undo primary 2>&1", 1), "the replica was kept")
    site.run(H1, f"{SETUP} undo primary")
    site.run(H2, f"{SETUP} undo && raftctl drain")
    site.served_by(H1)
    site.verify()


STEPS = (
    no_final_position,
    repeated_setup,
    added_and_undone,
    busy,
    torn_log,
    password,
    refusals,
    secrets,
    chain,
    resynchronized,
)
