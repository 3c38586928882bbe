"""The steps of `year` that use and rebuild the replica."""

import shlex

from harness.hosts import HOSTS, expect
from support.man_pages import display_block

from steps.deploy.site import SERVERS, WITNESS
from steps.replication.common_steps import no_interruption
from steps.replication.postgres_steps import AS_POSTGRES, identify_data
from steps.year import settings

_READS_PORT = 5433
_FRONTEND = f"""\
defaults
    timeout connect 2s
    timeout client 1m
    timeout server 1m
frontend reads
    bind :{_READS_PORT}
    default_backend reads
"""


def rebuild(year):
    leader, standby = year.roles()
    before = identify_data(year.data, standby)
    with no_interruption(year.data):
        refusal = year.site.run(WITNESS, f"raftctl rebuild {leader} 2>&1", 1)
        expect("is the primary" in refusal, "rebuild does not refuse the primary")
        year.site.run(WITNESS, f"raftctl rebuild {standby} 2>&1")
        year.check()
    expect(identify_data(year.data, standby) != before, "the replica has its old files")
    settings.expect_in_effect(year)


def read_from_replica(year):
    """HAProxy's reads and a dump go to the replica, and to the primary while the replica is down."""
    site = year.site
    settings.edit(year, hot_standby_feedback="on")
    year.deploy(http="0.0.0.0:9080")
    year.check()
    leader, standby = year.roles()
    year.install_package("haproxy", [WITNESS])
    text = _FRONTEND + settings.to_lab_network(display_block("raftctl.json.5", "backend reads"))
    site.run(WITNESS, f"printf %s {shlex.quote(text)} > /etc/haproxy/haproxy.cfg", quiet=True)
    site.run(WITNESS, "systemctl restart haproxy")

    def expect_served_by(host, job):
        read = settings.as_shop("select pg_is_in_recovery()", WITNESS, _READS_PORT)
        answers = ["f" if host == leader else "t"] * 4
        reads = "; ".join([read] * len(answers))
        year.data.wait(f"reads on {host}", lambda: site.run(leader, reads, None, True).split() == answers)
        dump = f"/tmp/{job}.sql"
        site.on(
            HOSTS, f"cd / && raftctl once {job} --per week --on replica -- {AS_POSTGRES} pg_dump -f {dump}"
        )
        found = [each for each in SERVERS if year.data.succeeds(each, f"grep 'COPY public.writes' {dump}")]
        expect(found == [host], f"the dump is on {found}, not on {host}")

    with no_interruption(year.data):
        expect_served_by(standby, "first")
        site.run(standby, f"systemctl stop {year.data.database.unit}")
        expect_served_by(leader, "second")
        site.run(standby, f"systemctl start {year.data.database.unit}")
        year.check()
        expect_served_by(standby, "third")
    site.run(WITNESS, "systemctl disable -q --now haproxy")


STEPS = rebuild, read_from_replica
