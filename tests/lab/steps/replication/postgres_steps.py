"""The steps of `replication` that are only for PostgreSQL."""

import contextlib
import shlex
import time

from harness.hosts import HOSTS, expect
from support.man_pages import display

from steps.replication.common_steps import RAFTCTL_PIDS, no_interruption, recover, roles
from steps.replication.site import PASSWORD, VIP, installs, session

H1, H2, WITNESS = HOSTS
AS_POSTGRES = "setpriv --reuid postgres --regid postgres --init-groups --reset-env"
VERSION = "$(ls /usr/lib/postgresql)"
BIN = f"/usr/lib/postgresql/{VERSION}/bin"
CONF = f"/etc/postgresql/{VERSION}/main"
DATA = f"/var/lib/postgresql/{VERSION}/main"
SETUP = "/root/postgres-replica/setup"
_SPY = '#!/bin/sh\necho "$*" >> /run/arguments\nexec "$0.real" "$@"\n'
# Runs a program until it has written something, freezes it, and says so.
_STALL = """\
#!/bin/sh
case "$*" in *postgresql*main*) ;; *) exec "$0.real" "$@" ;; esac
"$0.real" "$@" & sleep 0.1; kill -STOP $!; touch /run/postgresql/stalled; wait $!
"""


def sql(*statements):
    """Return a command that runs statements on the local server."""
    options = " ".join(f"-c {shlex.quote(each)}" for each in statements)
    return f"(cd / && {AS_POSTGRES} psql -XAtq -v ON_ERROR_STOP=1 {options})"


def agent(site, host, words, variables="", status=0):
    return site.run(host, f"{variables} /etc/raftctl/postgres-agent {words} 2>&1", status).rpartition("\n")[2]


def wrap(site, host, program, script):
    """Replace a program with a script, which finds the original in "$0.real"."""
    site.lab.write(host, {"wrapper": (script, 0o755)})
    site.run(host, f"mv {program} {program}.real && mv /etc/raftctl/wrapper {program} && sync -f /etc")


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
        site.run(replica, f"""sed -i "s/ = '/ = '-o -cwork_mem=5MB /" {CONF}/pg_ctl.conf && {SETUP}""")
        site.run(
            replica, f"{control} restart && grep -z ^SITE=lab /proc/$(cat /run/postgresql/*.pid)/environ"
        )
        expect(site.run(replica, sql("show work_mem")) == "5MB", "pg_ctl.conf has no effect")
        site.settle()
    # In a pause, raftctl would not demote a primary.
    for restart in (
        f"{AS_POSTGRES} {control} stop && sleep 2 && ! pgrep -x postgres && {AS_POSTGRES} {control} start",
        f"sed -i 's/-p [^ ]*postgres//' {CONF}/pg_ctl.conf && {control} stop && {control} start && {SETUP}",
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
    for value in 200, 50:
        line = f"echo max_connections = {value} > {CONF}/conf.d/limit.conf"
        site.run(replica, f"{line} && systemctl restart {site.database.unit}")
        site.settle()
        site.run(WITNESS, f"raftctl transfer {site.replicas[0]}")
        recover(site)
    site.run(replica, f"rm {CONF}/conf.d/limit.conf")


def crowded(site):
    """A primary whose clients have taken every connection has not failed."""
    primary, _ = roles(site)
    before = site.run(primary, "cat /run/postgresql/*.pid")
    with contextlib.ExitStack() as stack:
        end = time.monotonic() + 6
        while time.monotonic() < end:
            with contextlib.suppress(OSError):
                stack.enter_context(session(site.database, VIP))
                end = time.monotonic() + 6
            time.sleep(0.01)
        expect(site.run(primary, "cat /run/postgresql/*.pid") == before, "the primary was restarted")
    recover(site)


def wal_gone(site):
    """A replica copies the database again if it has missed too much WAL, or starts without files."""
    _, replica = roles(site)
    identity = f"stat -c %i {DATA}"
    before = site.run(replica, identity)
    with no_interruption(site):
        site.run(replica, f"systemctl stop {site.database.unit}")
        discard_wal(site)
        site.run(replica, f"systemctl start {site.database.unit}")
        recover(site)
        expect(site.run(replica, identity) != before, "the primary still had the WAL")
        site.run(replica, f"systemctl stop {site.database.unit} && rm -r {DATA}/*")
        site.write_for(5)
        site.run(replica, f"! ls -d {DATA}.* && systemctl start {site.database.unit}")
        recover(site)
    site.run(replica, f"! ls -d {DATA}.*")


def interrupted(site):
    """A save, a rewind and a copy are completed after raftctl is killed, or the host loses its power."""
    for program, has_power in (
        ("/usr/bin/cp", True),
        (f"{BIN}/pg_rewind", False),
        (f"{BIN}/pg_basebackup", True),
    ):
        primary, replica = roles(site)
        wrap(site, primary, program, _STALL)
        site.isolate(primary)
        site.served_by(replica)
        if "basebackup" in program:
            site.primary = replica
            discard_wal(site)
        site.heal()
        site.wait(program, lambda host=primary: site.succeeds(host, "test -e /run/postgresql/stalled"))
        site.run(primary, f"mv {program}.real {program} && rm /run/postgresql/stalled && sync -f /etc")
        if has_power:
            site.run(primary, f"kill -KILL {RAFTCTL_PIDS}")
        else:
            site.power_off(primary)
        expect(recover(site, may_lose=True), "the isolated primary took no writes")
        site.run(primary, f"! ls -d {DATA}.*")


def _make_synchronous(site):
    setting = shlex.quote(display("raftctl-postgresql.7", "synchronous_standby_names"))
    site.on(site.servers, f"echo {setting} >> {CONF}/postgresql.conf && sync -f /etc")
    site.on(site.servers, "systemctl reload postgresql")


@installs
def synchronous(site):
    """With the manual's setting, no failover loses a write. Three servers keep serving without one."""
    site.install(HOSTS)
    _make_synchronous(site)
    for fail in site.power_off, site.isolate, lambda host: site.signal_database(host, "KILL"):
        primary, (behind, current) = site.primary, site.replicas
        site.block(behind)
        site.write_for(1)
        fail(primary)
        site.unblock()
        site.served_by(behind, current)
        recover(site, may_copy=True)
    site.install()
    _make_synchronous(site)
    site.run(WITNESS, f"raftctl transfer {H2}")
    recover(site)
    site.block(H1)
    site.power_off(H2)
    site.unblock()
    site.wait("the promotion", lambda: site.is_primary(H1))
    recover(site, may_copy=True)


@installs
def twins(site):
    """Two promotions at the same offset are different histories, though their timelines have one number."""
    site.prepare()
    site.follow_recipe()
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    site.wait("the replica", lambda: site.values(H2))
    agent(site, H1, "demote", "RAFTCTL_PLANNED=1")
    site.run(H1, f"systemctl start {site.database.unit}")
    histories = set()
    for host in H2, H1:
        histories.add(agent(site, host, "promote", f"RAFTCTL_PROMOTION={host}").split()[1])
        site.run(host, site.database.add(host[1:]))
    expect(len(histories) == 2 and len({each.split("-")[0] for each in histories}) == 1, str(histories))
    agent(site, H2, "demote")
    site.run(H2, f"systemctl start {site.database.unit}")
    agent(site, H2, f"follow {H1}", status=1)
    expect(site.values(H2) == {0, 2}, "the data was discarded without permission")
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    site.wait("the primary's data", lambda: site.values(H2) == {0, 1})


@installs
def torn_history(site):
    """A power loss soon after `promote` on a running primary leaves a history that replicas can copy."""

    def position(host):
        site.wait("a position", lambda: site.succeeds(host, "/etc/raftctl/postgres-agent position"))
        return agent(site, host, "position").split()

    def promote(promotion):
        site.run(H1, f"systemctl start {site.database.unit}")
        position(H1)
        agent(site, H1, "promote", f"RAFTCTL_PROMOTION={promotion}")

    site.prepare()
    site.follow_recipe()
    agent(site, H1, "demote", "RAFTCTL_PLANNED=1")
    promote("first")
    site.run(H1, f"chmod g+r {DATA}/pg_wal/*.history && sync -f /var")
    promote("repeated")
    expect(not site.run(H1, f"find {DATA}/pg_wal/*.history ! -perm -g+r"), "the file's mode has changed")
    # This commits the file system's journal, and with it the new size of a file whose data is not on disk.
    site.run(H1, "touch /var/marker && sync /var/marker")
    site.power_off(H1)
    site.boot(H1)
    promote("after-boot")
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    histories = position(H1)[1], position(H2)[1]
    expect(histories[0] == histories[1], f"the replica has another history: {histories}")
    agent(site, H2, f"follow {H1}")


@installs
def undone_limits(site):
    """`setup` can start a copy that `setup undo` has stopped, also with a lower max_connections."""
    site.prepare()
    site.follow_recipe()
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    site.wait("the replica", lambda: site.values(H2))
    site.run(H1, f"{SETUP} undo primary")
    site.run(H2, f"{SETUP} undo")
    site.on(site.servers, f"echo max_connections = 50 > {CONF}/conf.d/limit.conf")
    site.run(H1, f"systemctl restart {site.database.unit}")
    site.on(site.servers, SETUP)
    expect(site.values(H2) and site.primaries() == [H1], "setup has not started the copy read-only")
    agent(site, H2, f"follow {H1}")
    site.run(H1, site.database.add(1))
    site.wait("the primary's data", lambda: site.values(H2) == {0, 1})
    # The last primary, stopped by mistake
    site.run(H1, f"systemctl restart {site.database.unit} && {SETUP} undo")
    site.run(H1, f"echo max_connections = 40 > {CONF}/conf.d/limit.conf && {SETUP} undo primary")
    site.run(H1, f"! grep -r raftctl-postgres {CONF} && systemctl restart {site.database.unit}")
    state = site.run(H1, sql("select current_setting('max_connections'), pg_is_in_recovery()"))
    expect(state == "40|f", f"the last primary is not writable with its own limit: {state}")


@installs
def setup_refusals(site):
    """`setup` changes nothing if it would expose the data, or could not copy it."""
    site.prepare()
    site.run(H1, "raftctl recipe postgres-replica /root/postgres-replica")
    state = f"cat /run/postgresql/*.pid; grep -r . {CONF}; ls /etc/raftctl /usr/local/lib /etc/systemd/system"

    def expect_refusal(cause, reason, repair):
        site.run(H1, cause)
        before = site.run(H1, state)
        output = site.run(H1, f"{SETUP} 2>&1", 1)
        expect(reason in output, f"setup does not say why: {output}")
        expect(site.run(H1, state) == before, "setup has changed the host")
        site.run(H1, repair)

    expect_refusal("true", "put a password", f"echo {PASSWORD} > /etc/raftctl/postgres.password")
    rules = f"{CONF}/pg_hba.conf"
    expect_refusal(f"echo host all all all trust >> {rules}", "without a password", f"sed -i '$d' {rules}")
    space = "install -d -o postgres /srv/space && " + sql("create tablespace space location '/srv/space'")
    expect_refusal(space, "tablespaces", sql("drop tablespace space"))
    unlogged = sql("create unlogged table cache ()")
    expect_refusal(unlogged, "unlogged", sql("alter table cache set logged", "checkpoint"))
    slot = "alter system set primary_slot_name = '{}'", "select pg_reload_conf()"
    expect_refusal(sql(slot[0].format("old"), slot[1]), "slot", sql(slot[0].format(""), slot[1]))
    expect_refusal(sql("create role raftctl"), "in use", sql("drop role raftctl"))
    expect_refusal(f"pg_createcluster {VERSION} other", "name one", f"pg_dropcluster {VERSION} other")
    expect_refusal(f"chown root {DATA}/..", "ordinary directory", f"chown postgres {DATA}/..")
    site.run(H1, SETUP)
    expect(site.values(H1) == {0} and site.is_primary(H1), "the data is gone, or read-only")


@installs
def setup_secrets(site):
    """Nobody can see the password, and root follows no link that postgres has made."""
    site.prepare()
    secret = "a \\very: 'odd' $password"
    for host in site.servers:
        for program in "/usr/bin/setpriv", "/usr/bin/sed", "/usr/bin/setsid":
            site.run(host, "install -m 666 /dev/null /run/arguments")
            wrap(site, host, program, _SPY)
    site.on(site.servers, sql("alter system set log_statement = 'all'", "select pg_reload_conf()"))
    site.run(H1, "install -m 600 /dev/null /root/planted")
    for name in "conf.d/raftctl.conf", "raftctl.pgpass":
        site.run(H1, f"{AS_POSTGRES} ln -s /root/planted {CONF}/{name}")
    site.on(site.servers, f"printf '%s\\n' {shlex.quote(secret)} > /etc/raftctl/postgres.password")
    site.on(site.servers, f"raftctl recipe postgres-replica /root/postgres-replica && {SETUP}")
    site.run(H1, "test ! -s /root/planted")
    agent(site, H2, f"follow {H1}", "RAFTCTL_DISCARD=1")
    site.wait("the replica", lambda: site.values(H2))
    site.run(H2, f"cd / && psql -w -h {H1} -U raftctl postgres -c '' 2>&1 | grep 'no password supplied'")
    for host in site.servers:
        site.run(host, "grep -q psql /run/arguments && ! grep -r very: /run/arguments /var/log")
        readable = site.run(host, "runuser -u nobody -- grep -rlsE 'very.?: .odd' /etc /var/lib", None)
        expect(not readable, f"anyone can read the password in {readable}")


STEPS = (
    debian_tools,
    slow_reader,
    limits,
    crowded,
    wal_gone,
    interrupted,
    synchronous,
    twins,
    torn_history,
    undone_limits,
    setup_refusals,
    setup_secrets,
)
