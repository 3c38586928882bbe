"""The steps of `year` that follow "Change PostgreSQL's settings" in raftctl-postgresql(7)."""

import contextlib
import shutil
import time

from harness.hosts import expect, in_parallel
from support.man_pages import display_block

from steps.deploy import interruptions
from steps.deploy.site import SERVERS, VIP
from steps.replication.common_steps import no_interruption
from steps.replication.site import PASSWORD

_FILES = "find /etc/postgresql -type f -exec md5sum {} + | sort"
_TIMELINE = "select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"


def to_lab_network(text):
    return text.replace("10.0.0.", "10.77.0.")


def as_shop(query, address=VIP, port=5432):
    """Return a command that runs `query` as the client whom the manual's rule admits."""
    return f"PGPASSWORD={PASSWORD} psql -XAt -h {address} -p {port} shop shop -c '{query}'"


def write_first_files(year):
    rule = to_lab_network(display_block("raftctl-postgresql.7", "host shop shop"))
    year.site.save("pg_hba.conf", f"host all postgres 10.77.0.100/32 password\n{rule}")
    edit(year, max_connections=60, wal_keep_size="64MB")


def edit(year, **values):
    """Change settings in the directory. None removes one."""
    year.settings = {name: value for name, value in {**year.settings, **values}.items() if value is not None}
    year.site.save("postgresql.conf", "".join(f"{name} = {each}\n" for name, each in year.settings.items()))


def _show(year, *names, hosts=SERVERS):
    return in_parallel(lambda host: year.ask(host, *(f"show {name}" for name in names)).split("\n"), hosts)


def expect_in_effect(year):
    """Expect both servers to run with the directory's settings, and to admit its clients."""
    wanted = [str(value).strip("'") for value in year.settings.values()]
    found = _show(year, *year.settings)
    expect(found == [wanted] * len(SERVERS), f"the servers have {found}, not {year.settings}")
    for client, server in SERVERS, SERVERS[::-1]:
        year.site.run(client, as_shop("select 1", server), quiet=True)


@contextlib.contextmanager
def _keeps_running(year, hosts=SERVERS):
    """Expect that the databases on `hosts`, which include the primary, do not restart during the block."""

    def read_starts():
        return in_parallel(lambda host: year.ask(host, "select pg_postmaster_start_time()"), hosts)

    before = read_starts()
    with no_interruption(year.data):
        yield
        year.check()
    expect(read_starts() == before, f"a database has restarted on {' or '.join(hosts)}")


@contextlib.contextmanager
def _one_switchover(year):
    """Expect the block to put the directory's settings into effect with a single promotion."""
    leader, standby = year.roles()
    before = int(year.ask(leader, _TIMELINE))
    yield
    year.check()
    count = int(year.ask(year.data.primary, _TIMELINE)) - before
    expect((year.data.primary, count) == (standby, 1), f"there were {count} promotions instead of one")
    expect_in_effect(year)


def _deploy_with_switchover(year, *options):
    """Also print the longest gap in the writes during each restart."""
    gaps = []
    with _one_switchover(year):
        deployment = year.site.start(*options, program=year.program)
        step, since = "", 0.0
        for line in iter(deployment.read_line, ""):
            if step and ("restarting the database" in line or "finishing" in line):
                gaps.append(f"    longest gap {year.data.clients.longest_gap_s(since):.2f} s in: {step}")
                step = ""
            if "restarting the database" in line:
                step, since = line.strip(), time.monotonic()
        expect(deployment.finish().status == 0, "deploy has failed")
        expect("the change" not in deployment.output, "deploy has run apply for nothing")
    year.lab.log("\n".join(gaps))


@contextlib.contextmanager
def _changes_nothing(year):
    before = year.site.on(SERVERS, _FILES, quiet=True)
    with year.site.unchanged():
        yield
    expect(year.site.on(SERVERS, _FILES, quiet=True) == before, "a file in /etc/postgresql has changed")


def reload_settings(year):
    with _keeps_running(year):
        edit(year, work_mem="8MB")
        with _changes_nothing(year):
            year.deploy("--dry-run", says=[f"{host}: would reload the database" for host in SERVERS])
        year.deploy()
    expect_in_effect(year)


def mistaken_settings(year):
    """A mistake changes nothing, and names its line, even if only one server has it."""
    mistakes = {
        "postgresql.conf": "wrok_mem = 16MB",
        "pg_hba.conf": "host shop shop 10.77.0.0/24 scram",
        f"hosts/{year.roles()[0]}/postgresql.conf": "shared_preload_libraries = 'absent'",
    }
    with _keeps_running(year), _changes_nothing(year):
        for name, line in mistakes.items():
            path = year.site.directory / name
            good = path.read_text() if path.exists() else ""
            year.site.save(name, f"{good}{line}\n")
            year.deploy(status=2, says=[f"{name}, line {len(good.splitlines()) + 1}", "nothing was changed"])
            year.site.save(name, good) if good else shutil.rmtree(path.parent)


def restart_for_settings(year):
    leader, standby = year.roles()
    edit(year, shared_buffers="32MB")
    forecast = "would restart the database for shared_buffers"
    with _changes_nothing(year):
        year.deploy("--dry-run", says=[f"{standby}: {forecast}\n{leader}: {forecast}, with a switchover"])
    _deploy_with_switchover(year)


def unstartable_settings(year):
    """Only a real start finds that the machine has no huge pages. The primary is left alone."""
    with _keeps_running(year, year.roles()[:1]), year.site.client():
        before = year.site.on(SERVERS, _FILES, quiet=True)
        edit(year, huge_pages="on")
        year.deploy(status=1, says=["does not start with the new huge_pages", "the old settings again"])
    edit(year, huge_pages=None)
    expect(year.site.on(SERVERS, _FILES, quiet=True) == before, "a server has kept the new value")
    year.site.expect_file("postgresql.conf", SERVERS)


def change_limits(year):
    """max_connections rises, falls, and rises again by --rollback."""
    for value in 120, 50:
        edit(year, max_connections=value)
        _deploy_with_switchover(year)
    edit(year, max_connections=120)
    _deploy_with_switchover(year, "--rollback")


def host_settings(year):
    """A host's own files take precedence there, raise no problem, and can be removed."""
    host, other = year.roles()
    login = as_shop("select 1", host)
    with _keeps_running(year):
        edit(year, random_page_cost=2)
        year.site.save(f"hosts/{host}/postgresql.conf", "random_page_cost = 1.5\n")
        year.site.save(f"hosts/{host}/pg_hba.conf", "host shop shop all reject\n")
        year.deploy()
        found = _show(year, "random_page_cost", hosts=(host, other))
        expect(found == [["1.5"], ["2"]], f"{host} and {other} have {found}")
        expect("rejects" in year.site.run(other, f"{login} 2>&1", 2), "the host's own rule has no effect")
    with _keeps_running(year):
        shutil.rmtree(year.site.directory / "hosts")
        year.deploy()
    expect_in_effect(year)


def alter_system(year):
    """`status` reports a restart that is due after ALTER SYSTEM, and its hint carries that out."""
    host = year.roles()[0]

    def follow_hint(statement):
        year.ask(host, statement)
        year.expect_status("database_restart_pending")
        expect("raftctl deploy" in str(year.data.problems()), "the hint does not name deploy")
        year.deploy()

    with _one_switchover(year):
        follow_hint("alter system set wal_buffers = '2MB'")
    expect(_show(year, "wal_buffers", hosts=[host]) == [["2MB"]], "the value is not in effect")
    with _keeps_running(year, year.roles()[:1]):
        follow_hint("alter system reset wal_buffers")
    expect(_show(year, "wal_buffers", hosts=[host]) != [["2MB"]], "the value is still in effect")


def interrupted_settings(year):
    """With all its repetitions, each change costs one switchover. The second one lowers a limit."""
    edits = {"shared_buffers": "40MB"}, {"max_connections": 40}
    for values, way in zip(edits, interruptions.WAYS):
        edit(year, **values)
        with _one_switchover(year):
            interruptions.finish_despite(year.site, way, program=year.program)


STEPS = (
    *(reload_settings, mistaken_settings, restart_for_settings, unstartable_settings, change_limits),
    *(host_settings, alter_system, interrupted_settings),
)
