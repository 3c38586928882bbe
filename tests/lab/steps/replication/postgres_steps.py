"""The steps of `replication` that are only for PostgreSQL."""

import contextlib
import shlex
import time

from harness.hosts import HOSTS, expect

from steps.replication.common_steps import OBSERVE_S, no_interruption, recover, roles
from steps.replication.site import PASSWORD, VIP, holders, installs, session

H1, H2, WITNESS = HOSTS
AS_POSTGRES = "setpriv --reuid postgres --regid postgres --init-groups --reset-env"
VERSION = "$(ls /usr/lib/postgresql)"
BIN = f"/usr/lib/postgresql/{VERSION}/bin"
CONF = f"/etc/postgresql/{VERSION}/main"
DATA = f"/var/lib/postgresql/{VERSION}/main"
# An earlier failover may have left a copy of unconfirmed commits, which is meant to stay.
NO_LEFTOVERS = f"! ls -d {DATA}.* | grep -v '[.]unconfirmed$'"
SETUP = "/root/postgres-replica/setup"
POSTMASTER = "cat /run/postgresql/*.pid"
PASSWORD_FILE = "/etc/raftctl/postgres.password"
# From the manual of 2.0.0.
OWN_NAMES = "synchronous_standby_names = 'ANY 1 (raftctl)'"


def sql(*statements):
    """Return a command that runs statements on the local server."""
    options = " ".join(f"-c {shlex.quote(each)}" for each in statements)
    return f"(cd / && {AS_POSTGRES} psql -XAtq -v ON_ERROR_STOP=1 {options})"


def agent(site, host, words, variables=""):
    """Run a verb, and return its last line."""
    return site.run(host, f"{variables} raftctl postgres-agent {words}").rpartition("\n")[2]


def identify_data(site, host):
    """Return a value that a copy of the primary changes, and that a rewind does not."""
    return site.run(host, f"stat -c %i {DATA}")


def await_problem(site, code, text):
    def is_reported():
        return any(each["code"] == code and text in str(each) for each in site.problems())

    site.wait(f"status reports {code} for {text}", is_reported)


def write_password(site, hosts, password):
    site.on(hosts, f"(umask 077; printf '%s\\n' {shlex.quote(password)} > {PASSWORD_FILE})")


def discard_wal(site):
    site.run(site.primary, sql(*["create temp table t (); drop table t", "select pg_switch_wal()"] * 8))
    site.run(site.primary, sql("checkpoint", "checkpoint"))


def debian_tools(site):
    """Debian's tools and files work. None starts a primary, and a package upgrade loses nothing."""
    primary, replica = roles(site)
    control = f"pg_ctlcluster {VERSION} main"
    for host, state in (primary, "online"), (replica, "online,recovery"):
        expect(site.run(host, "pg_lsclusters -h").split()[3] == state, f"pg_lsclusters is wrong on {host}")
    with no_interruption(site):
        site.run(primary, f"{control} reload && logrotate -f /etc/logrotate.d/postgresql-common")
        site.run(replica, f"""echo "SITE = 'lab'" >> {CONF}/environment""")
        site.run(replica, f"""sed -i "s/ = '/ = '-o -cwork_mem=5MB /" {CONF}/pg_ctl.conf && raftctl apply""")
        site.run(
            replica, f"{control} restart && grep -z ^SITE=lab /proc/$(cat /run/postgresql/*.pid)/environ"
        )
        expect(site.run(replica, sql("show work_mem")) == "5MB", "pg_ctl.conf has no effect")
        site.settle()
    # In a pause, raftctl would not demote a primary.
    for restart in (
        f"{AS_POSTGRES} {control} stop && sleep 2 && ! pgrep -x postgres && {AS_POSTGRES} {control} start",
        f"sed -i 's/-p [^ ]*postgres//' {CONF}/pg_ctl.conf && {control} stop && {control} start && "
        f"raftctl apply && grep raftctl-postgres {CONF}/pg_ctl.conf",
    ):
        site.run(WITNESS, "raftctl pause")
        site.run(site.primary, f"cd / && {restart}")
        expect(site.values(site.primary) and not site.primaries(), "a database has started as a primary")
        site.run(WITNESS, "raftctl resume")
        recover(site)
    site.run(site.primary, f"dpkg-reconfigure -f noninteractive postgresql-{VERSION}")
    recover(site)


def slow_reader(site):
    """A query on the replica that holds up the replay does not hold up a switchover for long."""
    primary, replica = roles(site)
    site.run(primary, sql("create table report ()"))
    site.wait("the table", lambda: site.succeeds(replica, sql("table report")))
    site.run(replica, f"{sql('begin', 'table report', 'select pg_sleep(100)')} > /dev/null 2>&1 &")
    locks = sql("select count(*) from pg_locks where relation = 'report'::regclass")
    site.wait("the query", lambda: site.ask(replica, locks) == "1")
    site.run(primary, sql("drop table report"))
    start = time.monotonic()
    site.run(WITNESS, f"raftctl transfer {replica}")
    site.served_by(replica)
    # PostgreSQL itself would cancel the query after 30 s.
    expect(site.clients.longest_gap_s(start) < 15, "the promotion has waited for the query")
    recover(site)


def limits(site):
    """Both servers keep running if max_connections is raised on one, and then lowered again."""
    _, replica = roles(site)
    # A server keeps its former primary's higher limit, until `apply` lowers it on both.
    allowed = "database_differs", "database_restart_pending"
    for value in 200, 50:
        line = f"echo max_connections = {value} > {CONF}/conf.d/limit.conf"
        site.run(replica, f"{line} && systemctl restart {site.database.unit}")
        site.settle(allowed)
        site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
        site.settle(allowed)
        site.verify()
    site.run(replica, f"rm {CONF}/conf.d/limit.conf")
    await_problem(site, "database_restart_pending", "raftctl apply")
    for host in *site.replicas, site.primary:
        site.run(host, "raftctl apply")
    recover(site)
    expect(set(site.on(site.servers, sql("show max_connections"))) == {"100"}, "the limit is not the files'")


def crowded(site):
    """A primary whose clients have taken every connection has not failed."""
    primary, _ = roles(site)
    before = site.run(primary, POSTMASTER)
    with contextlib.ExitStack() as stack:
        end = time.monotonic() + 6
        while time.monotonic() < end:
            with contextlib.suppress(OSError):
                stack.enter_context(session(site.database, VIP))
                end = time.monotonic() + 6
            time.sleep(0.01)
        expect(site.run(primary, POSTMASTER) == before, "the primary was restarted")
    recover(site)


def wal_gone(site):
    """A replica copies the database again if it has missed too much WAL, or starts without files."""
    _, replica = roles(site)
    before = identify_data(site, replica)
    with no_interruption(site):
        site.run(replica, f"systemctl stop {site.database.unit}")
        discard_wal(site)
        site.run(replica, f"systemctl start {site.database.unit}")
        recover(site)
        expect(identify_data(site, replica) != before, "the primary still had the WAL")
        site.run(replica, f"systemctl stop {site.database.unit} && rm -r {DATA}/*")
        site.write_for(5)
        site.run(replica, f"{NO_LEFTOVERS} && systemctl start {site.database.unit}")
        recover(site)
    site.run(replica, NO_LEFTOVERS)


def unlogged(site):
    """An unlogged table is reported, and prevents a switchover until the site accepts its loss."""
    primary, replica = roles(site)
    with no_interruption(site):
        site.run(primary, sql("create unlogged table cache ()"))
        await_problem(site, "database_not_replicated", "cache")
        for command in f"transfer {replica}", f"drain {primary}":
            said = site.run(WITNESS, f"raftctl {command} 2>&1", 1)
            expect("acceptLoss" in said, f"{command} does not name the way out: {said}")
        site.configure(acceptLoss="unlogged tables")
        site.on(HOSTS, "raftctl apply")
        site.settle()
    site.run(WITNESS, f"raftctl transfer {replica}")
    site.run(replica, sql("drop table cache"))
    site.configure(acceptLoss=None)
    site.on(HOSTS, "raftctl apply")
    recover(site)


def differences(site):
    """A setting that only the primary has is reported, without `same`."""
    site.run(site.primary, sql("alter system set lock_timeout = '1h'", "select pg_reload_conf()"))
    await_problem(site, "database_differs", "lock_timeout")
    site.run(site.primary, sql("alter system reset lock_timeout", "select pg_reload_conf()"))
    recover(site)


def new_password(site):
    """`apply` changes the password without an interruption, and can be repeated."""
    for password in f"new-{PASSWORD}", PASSWORD:
        with no_interruption(site):
            write_password(site, site.servers, password)
            site.on(site.servers, "raftctl apply && raftctl apply && raftctl svcinstall")
            site.run(site.replicas[0], f"systemctl restart {site.database.unit}")
            recover(site)


@installs
def rewound(site):
    """A former primary that is larger than the WAL is saved and rewound, instead of copied."""
    site.prepare()
    sizes = "alter system set min_wal_size = '32MB'", "alter system set max_wal_size = '64MB'"
    site.on(site.servers, sql(*sizes, "select pg_reload_conf()"))
    site.run(H1, f"{site.database.fill(300)} && {sql('checkpoint')}")
    site.follow_recipe()
    site.start(replication={"run": site.database.agent, "synchronous": 0})
    recover(site)
    primary, replica = roles(site)
    site.isolate(primary)
    site.served_by(replica)
    expect(recover(site, may_lose=True), "the isolated primary took no writes")
    site.run(primary, "journalctl -u raftctl -o cat | grep 'pg_rewind: Done'")
    site.run(primary, NO_LEFTOVERS)


def set_own_names(site):
    site.on(site.servers, f"echo {shlex.quote(OWN_NAMES)} >> {CONF}/postgresql.conf && sync -f /etc")
    site.on(site.servers, "systemctl reload postgresql")


def expect_own_names(site):
    """Expect that commits wait for any replica, by the site's setting."""
    states = sql("select distinct sync_state from pg_stat_replication where state = 'streaming'")
    site.wait("the site's setting is in effect", lambda: site.ask(site.primary, states) == "quorum")
    site.write()


@installs
def own_names(site):
    """A site keeps its own synchronous_standby_names, and loses no write. Of three servers, two suffice."""
    site.install(HOSTS)
    set_own_names(site)
    expect_own_names(site)
    site.wait("status names the mode", lambda: site.status().get("replication", {}).get("mode") == "own")
    recover(site)
    for fail in site.power_off, site.isolate, lambda host: site.signal_database(host, "KILL"):
        primary, (behind, current) = site.primary, site.replicas
        site.block(behind)
        site.write_for(1)
        fail(primary)
        site.unblock()
        site.served_by(behind, current)
        recover(site, may_copy=True)
    site.install()
    set_own_names(site)
    expect_own_names(site)
    site.run(WITNESS, f"raftctl transfer {H2}")
    recover(site)
    site.block(H1)
    site.power_off(H2)
    site.unblock()
    site.wait("the promotion", lambda: site.is_primary(H1))
    recover(site, may_copy=True)


@installs
def verbs(site):
    """Without a daemon, the verbs make a replica and switch over to it."""
    site.prepare()
    site.follow_recipe()
    site.configure()
    site.on(site.servers, "raftctl svcinstall")
    expect(agent(site, H2, "position").startswith("replica empty"), "a new database is not empty")
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    site.run(H1, site.database.add(1))
    site.wait("the primary's data", lambda: site.values(H2) == {0, 1})
    agent(site, H1, "demote", "RAFTCTL_PLANNED=1")
    agent(site, H2, "promote", "RAFTCTL_PROMOTION=second")
    site.run(H2, site.database.add(2))
    agent(site, H1, f"follow {H2}")
    site.wait("the new primary's data", lambda: site.values(H1) == {0, 1, 2})
    expect(site.primaries() == [H2], "h2 is not the only primary")


@installs
def added_and_removed(site):
    """`apply` adds the key and removes it. No stale copy serves, and max_connections can then be lowered."""
    database = site.database
    site.prepare()
    site.start(replication=None, vip=None)
    site.follow_recipe()
    site.configure(replication=database.agent, vip=VIP)
    site.on(HOSTS, "raftctl apply")
    recover(site, may_copy=True)
    primary, replica = roles(site)
    postmaster = site.run(primary, POSTMASTER)
    site.configure(replication=None)
    said = site.run(primary, "raftctl apply 2>&1", (1, 2))
    expect(f"first apply the file on {replica}" in said, said)
    for host in replica, primary, WITNESS:
        site.run(host, "raftctl apply")
    site.served_by(primary)
    expect(site.run(primary, POSTMASTER) == postmaster, "the last primary was restarted")
    expect(site.values(replica) is None, "the standby's copy still serves")
    site.wait("the record is gone", lambda: not site.succeeds(primary, "raftctl get raftctl/replication"))

    site.on(site.servers, f"echo max_connections = 50 > {CONF}/conf.d/limit.conf")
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
    # The replica has started with the limit of its old data.
    site.settle(allowed=["database_differs"])
    site.run(replica, f"systemctl restart {database.unit}")
    recover(site, may_copy=True)
    expect(set(site.on(site.servers, sql("show max_connections"))) == {"50"}, "the limit is not lower")


@installs
def new_major_version(site):
    """The manual's steps keep the data and the site's synchronous replication. The version stays the same."""
    site.install()
    set_own_names(site)
    expect_own_names(site)
    primary, replica = roles(site)
    site.configure(replication=None)
    for host in replica, primary, WITNESS:
        site.run(host, "raftctl apply")
    site.run(replica, "raftctl undrain", 1)
    site.served_by(primary)
    site.close()
    drop = f"pg_dropcluster {VERSION} main"
    conf = f"/etc/postgresql/{VERSION}/new"
    site.run(primary, f"cd / && pg_upgradecluster -v {VERSION} --rename new {VERSION} main && {drop}")
    site.run(replica, f"cp {CONF}/pg_hba.conf /root && {drop} && pg_createcluster --port 5432 {VERSION} new")
    site.run(replica, f"cat /root/pg_hba.conf > {conf}/pg_hba.conf")
    settings = shlex.quote(f"wal_keep_size = 64MB\n{OWN_NAMES}")
    site.run(replica, f"echo {settings} >> {conf}/postgresql.conf && pg_ctlcluster {VERSION} new start")
    site.configure(replication=site.database.agent)
    for host in replica, primary, WITNESS:
        site.run(host, "raftctl apply")
    site.run(replica, "raftctl undrain")
    site.start()
    recover(site)
    expect_own_names(site)


@installs
def undone_by_hand(site):
    """After `svcuninstall`, `undo` stops a copy, and `undo primary` makes even a stopped one writable."""
    site.install()
    primary, replica = roles(site)
    site.run(primary, "raftctl postgres-agent undo primary", 1)
    site.run(replica, "raftctl drain")
    for host in primary, replica:
        site.run(host, "raftctl svcuninstall && raftctl postgres-agent undo")
    expect(site.values(primary) is None and site.values(replica) is None, "a copy still serves")
    site.run(primary, "raftctl postgres-agent undo primary")
    expect(site.primaries() == [primary], "the last primary is not writable on the network")
    expect(site.values(primary) >= set(site.clients.acknowledged), "writes are lost")


@installs
def refused_databases(site):
    """`svcinstall` and `apply` change nothing if they would expose the data, or could not copy it."""
    site.prepare()
    site.start(replication=None, vip=None)
    site.configure(replication=site.database.agent, vip=VIP)
    state = f"{POSTMASTER}; grep -r . {CONF}; ls /etc/raftctl /usr/local/lib /etc/systemd/system"

    def expect_refusal(cause, reason, repair):
        site.run(H1, cause)
        before = site.run(H1, state)
        for command in "svcinstall", "apply":
            output = site.run(H1, f"raftctl {command} 2>&1", 2)
            expect(reason in output, f"{command} does not say why: {output}")
            expect(site.run(H1, state) == before, f"{command} has changed the host")
        site.run(H1, repair)

    def expect_setting_refused(name, value, reason):
        changes = f"set {name} = '{value}'", f"reset {name}"
        cause, repair = (sql(f"alter system {each}", "select pg_reload_conf()") for each in changes)
        expect_refusal(cause, reason, repair)

    expect_refusal("true", "needs a password", "true")
    write_password(site, site.servers, PASSWORD)
    rules = f"{CONF}/pg_hba.conf"
    expect_refusal(f"echo host all all all trust >> {rules}", "without a password", f"sed -i '$d' {rules}")
    space = "install -d -o postgres /srv/space && " + sql("create tablespace space location '/srv/space'")
    expect_refusal(space, "tablespaces", sql("drop tablespace space"))
    table = sql("create unlogged table cache ()")
    expect_refusal(table, "unlogged", sql("alter table cache set logged", "checkpoint"))
    expect_setting_refused("primary_slot_name", "old", "slot")
    expect_setting_refused("listen_addresses", "localhost", VIP)
    expect_refusal(sql("create role raftctl"), "in use", sql("drop role raftctl"))
    expect_refusal(f"pg_createcluster {VERSION} other", "several", f"pg_dropcluster {VERSION} other")
    expect_refusal(f"chown root {DATA}/..", "ordinary directory", f"chown postgres {DATA}/..")
    site.on(HOSTS, "raftctl apply")
    recover(site, may_copy=True)


@installs
def hidden_password(site):
    """Nobody can see the password, and root follows no link that postgres has made."""
    site.prepare()
    site.configure()
    write_password(site, site.servers, "a \\very: 'odd' $password")
    site.on(site.servers, sql("alter system set log_statement = 'all'", "select pg_reload_conf()"))
    site.run(H1, "install -m 600 /dev/null /root/planted")
    for name in "conf.d/raftctl.conf", "raftctl.pgpass":
        site.run(H1, f"{AS_POSTGRES} ln -s /root/planted {CONF}/{name}")
        site.run(H1, "raftctl svcinstall", (1, 2))
        site.run(H1, f"test ! -s /root/planted && rm {CONF}/{name}")
    site.start()
    recover(site, may_copy=True)
    site.run(H2, f"cd / && psql -w -h {H1} -U raftctl postgres -c '' 2>&1 | grep 'no password supplied'")
    for host in site.servers:
        site.run(host, "! { cat /var/log/postgresql/*; journalctl; } | grep -aE 'very.?: .{1,2}odd'")
        readable = site.run(host, "runuser -u nobody -- grep -rlsE 'very.?: .odd' /etc /var/lib", None)
        expect(not readable, f"anyone can read the password in {readable}")


STEPS = (
    debian_tools,
    slow_reader,
    limits,
    crowded,
    wal_gone,
    unlogged,
    differences,
    new_password,
    rewound,
    own_names,
    verbs,
    added_and_removed,
    new_major_version,
    undone_by_hand,
    refused_databases,
    hidden_password,
)
