"""The steps of `replication` about PostgreSQL's synchronous replication.

They print how long writes stall, but assert on causes. `databases --synchronous` measures the times.
"""

import contextlib
import shlex
import time

from harness.hosts import HOSTS, expect, load_lab

from steps.replication.common_steps import OBSERVE_S, no_interruption, recover, roles
from steps.replication.postgres_steps import AS_POSTGRES, BIN, DATA, await_problem, sql
from steps.replication.site import holders, installs

WITNESS = HOSTS[2]
_NAMES = sql("show synchronous_standby_names")
_CLONE = "/var/lib/postgresql/clone"


def mode_of(site):
    return (site.status().get("replication") or {}).get("mode")


def expect_no_waits(site, hosts):
    names = site.on(hosts, _NAMES)
    expect(not any(names), f"synchronous_standby_names is {names} on {hosts}")


@contextlib.contextmanager
def _stall(site, what):
    """Expect the primary to keep its clients during the block, and print their longest wait."""
    start = time.monotonic()
    with no_interruption(site):
        yield
    print(f"    {what}: {site.clients.longest_gap_s(start):.2f} s without a write", flush=True)


def _last_logged(site, host, text):
    """Return the time of the database's last message with `text`, in a form that sorts."""
    return site.run(host, f"grep -ah {shlex.quote(text)} /var/log/postgresql/*main.log | tail -n 1")[:23]


def _fail_over(site):
    """Cut the primary's power, expect the replica to take over, and check the commits."""
    primary, replica = roles(site)
    site.power_off(primary)
    site.served_by(replica)
    recover(site)


def replica_power_loss(site):
    """Writes go on without the replica, and a failover then waits for the only copy."""
    primary, replica = roles(site)
    with _stall(site, "the replica loses power"):
        site.power_off(replica)
    await_problem(site, "database_single_copy", primary)
    site.power_off(primary)
    site.boot(replica)
    site.wait("status names the way out", lambda: "raftctl promote" in str(site.problems()))
    site.expect_no_service(OBSERVE_S / 2)
    recover(site)


def replica_reboot(site):
    """The primary stops waiting for a replica before a reboot stops that database."""
    primary, replica = roles(site)
    with _stall(site, "the replica shuts down"):
        site.shut_down(replica)
    with _stall(site, "the replica returns"):
        recover(site)
    released = _last_logged(site, primary, '"synchronous_standby_names" removed')
    stopped = _last_logged(site, replica, "shutdown request")
    expect(released and released < stopped, f"the replica stopped at {stopped}, the waits at {released}")


def unconfirmed_copy(site):
    """An isolated primary confirms nothing. Its copy raises no problem, and replaces the previous one."""
    first = site.primary
    for _ in range(3):
        primary, replica = roles(site)
        site.isolate(primary)
        site.served_by(replica)
        recover(site)
    copies = site.run(first, f"ls -d {DATA}.*").split()
    expect([path.rpartition(".")[2] for path in copies] == ["unconfirmed"], f"{first} has {copies}")
    kept = site.run(first, site.database.read_copy(copies[0])).split()
    expect(set(map(int, kept)) - site.values(site.primary), "the copy has no commit of its own")


def bulk_load(site):
    """A load of 200 MB interrupts nothing, and survives a failover."""
    with _stall(site, "a bulk load"):
        site.run(site.primary, site.database.fill(200))
    recover(site)
    _fail_over(site)
    rows = site.run(site.primary, sql("select count(*) from filler_200", "drop table filler_200"))
    expect(rows == str(200 * 1024), f"the new primary has {rows} rows")


@installs
def full_replica(site):
    """A replica with a full disk does not hold up the primary, and returns once it has room."""
    site.install()  # after other steps, recycled WAL files and pending deletions would leave it room
    primary, replica = roles(site)
    site.run(replica, "fallocate -l $(df -B1 --output=avail /var | sed 1d) /var/filler")
    with _stall(site, "the replica's disk is full"):
        site.run(primary, site.database.fill(30))
        await_problem(site, "database_single_copy", primary)
        site.write_for(OBSERVE_S / 2)
    expect(_last_logged(site, replica, "No space left on device"), "the replica's disk was not full")
    site.run(replica, "rm /var/filler")
    recover(site)
    _fail_over(site)


def cloned_replica(site):
    """A clone acknowledges in the replica's name. That must not make the replica fit for a failover."""
    primary, replica = roles(site)
    source = site.run(replica, sql("show primary_conninfo")).replace("'", "''")
    settings = f"port = 5499\nprimary_conninfo = '{source}'"
    site.run(
        primary,
        f"cd / && {AS_POSTGRES} sh -c 'pg_basebackup -c fast -D {_CLONE} && cd {_CLONE} && "
        "touch standby.signal postgresql.conf && echo local all postgres peer > pg_hba.conf'",
    )
    site.run(primary, f"echo {shlex.quote(settings)} > {_CLONE}/postgresql.auto.conf")
    with _stall(site, "a clone connects"):
        site.run(primary, f"systemd-run -q --uid postgres {BIN}/postgres -D {_CLONE}")
        await_problem(site, "database_single_copy", primary)
    # Now only the clone is left. The replica stays within maxLag for a while.
    site.block(replica)
    senders = f"pg_stat_replication where client_addr = '{load_lab().ipv4(replica)}'"
    site.run(primary, sql(f"select pg_terminate_backend(pid) from {senders}"))
    site.write_for(OBSERVE_S / 2)
    expect(
        site.run(primary, sql("select count(*) from pg_stat_replication")) == "1", "the clone is not alone"
    )
    expect(not site.synchronous_replicas(), "the clone has made the replica synchronous")
    site.power_off(primary)
    site.unblock()
    site.expect_no_service(OBSERVE_S)
    recover(site)
    site.run(primary, f"rm -r {_CLONE}")


def pause_releases(site):
    """Once `pause` has returned, no commit waits, so raftctl and the replica can be stopped."""
    primary, replica = roles(site)
    with _stall(site, "the replica stops in a pause"):
        site.run(WITNESS, "raftctl pause")
        expect_no_waits(site, [primary])
        site.on(HOSTS, "systemctl stop raftctl")
        site.run(replica, f"systemctl stop {site.database.unit}")
        site.write()
        site.run(replica, f"systemctl start {site.database.unit}")
        site.on(HOSTS, "systemctl start raftctl")
        site.run(WITNESS, "raftctl wait quorum && raftctl resume")
        recover(site)
    _fail_over(site)


@installs
def recovered(site):
    """After `recover` on either server, commits wait for nobody, and no confirmed one is missing."""
    for keeps_primary in True, False:
        site.install()
        survivor, lost = roles(site) if keeps_primary else reversed(roles(site))
        site.power_off(lost, WITNESS)
        site.run(survivor, f"systemctl stop raftctl && raftctl recover --lost {lost},{WITNESS} --yes")
        site.run(survivor, "systemctl start raftctl")

        def is_decided():
            return holders() or "raftctl promote" in str(site.problems())

        site.wait("the service, or the way out", is_decided)
        if not holders():
            expect(not keeps_primary, "the last primary needs an operator")
            site.run(survivor, f"raftctl promote {survivor} --yes")
        site.primary = site.served_by(survivor)
        expect_no_waits(site, [survivor])
        site.verify()


@installs
def key_removed(site):
    """Without the key, commits wait for nobody, also after a reboot."""
    site.install()
    primary, replica = roles(site)
    expect(site.run(primary, _NAMES), "commits did not wait")
    site.configure(replication=None)
    for host in replica, primary, WITNESS:
        site.run(host, "raftctl apply")
        site.write()
    expect_no_waits(site, [primary])
    site.shut_down(primary)
    site.boot(primary)
    site.served_by(primary)
    expect_no_waits(site, [primary])
    site.verify()


STEPS = (
    replica_power_loss,
    replica_reboot,
    unconfirmed_copy,
    bulk_load,
    full_replica,
    cloned_replica,
    pause_releases,
    recovered,
    key_removed,
)
