"""The steps of `year` that follow raftctl-postgresql(7) to back up and restore with pgBackRest."""

import json
import math
import re
import shlex
import time

from harness.hosts import HOSTS, expect
from support.man_pages import display_block

from steps.deploy.site import SERVERS, WITNESS, on_terminal
from steps.replication.common_steps import OBSERVE_S, no_interruption
from steps.replication.postgres_steps import DATA, VERSION
from steps.year import settings

REPOSITORY = "/srv/backups"
_PGBACKREST = "runuser -u postgres -- pgbackrest --stanza=main"
_TARGET = re.compile("--type=time --target='[^']*'")


def _example(year, marker):
    """Return a block of the manual, for the version that the servers have."""
    version = year.site.run(SERVERS[0], f"echo {VERSION}", quiet=True)
    return re.sub(r"(?<=postgresql[/@])15", version, display_block("raftctl-postgresql.7", marker))


def _write(year, path, text):
    year.site.on(SERVERS, f"printf %s {shlex.quote(text)} > {path} && sync -f /etc", quiet=True)


def _install(year):
    year.install_package("pgbackrest", SERVERS)
    year.site.run(SERVERS[0], f"chown postgres: {REPOSITORY}")
    _write(year, "/etc/pgbackrest.conf", _example(year, "repo1-path"))


def _count_backups(year):
    (stanza,) = json.loads(year.site.run(year.roles()[0], f"{_PGBACKREST} --output=json info", quiet=True))
    return len(stanza["backup"])


def _await_archive(year):
    year.site.run(year.roles()[0], f"{_PGBACKREST} check")


def _fail_over(year):
    leader, standby = year.roles()
    _await_archive(year)
    year.data.power_off(leader)
    year.data.served_by(standby)
    year.data.boot(leader)
    year.check()


def _restore_commands(year, moment):
    """Return the manual's commands for that `moment`, or for the latest state if it is ""."""
    return _TARGET.sub(moment and f"--type=time --target='{moment}'", _example(year, "--delta")).strip()


def _restore(year, host, moment):
    year.site.run(host, f"set -e\n{_restore_commands(year, moment)}")
    year.data.wait("status names the restore", lambda: "database_restored" in str(year.data.problems()))
    year.site.run(WITNESS, "raftctl status", None)


def _promote(year, host):
    command = _example(year, "raftctl promote h2").replace("h2", host).split()
    terminal = on_terminal(("to continue", host), program=command)
    year.site.run(host, shlex.join(["python3", *terminal[1:]]), quiet=True)
    year.data.served_by(host)


def back_up(year):
    """cron makes one backup, and archiving goes on after a switchover and a failover."""
    _install(year)
    year.site.run(year.roles()[0], _example(year, "stanza-create"))
    lines = _example(year, "archive_mode = on").replace("timeout = 60", "timeout = 1min").splitlines()
    settings.edit(year, **dict(line.split(" = ") for line in lines))
    year.deploy()
    year.check()
    every_minute = re.sub(r"(?m)^0 \*", "* *", _example(year, "raftctl once backup"))
    _write(year, "/etc/cron.d/pgbackrest", every_minute)
    year.data.wait("a backup", lambda: _count_backups(year))
    year.site.on(SERVERS, "rm /etc/cron.d/pgbackrest")
    year.site.run(WITNESS, "raftctl transfer")
    year.check()
    _fail_over(year)
    _await_archive(year)


def restore(year):
    """A backup from before the failover leads to a later time. The newer writes end up in a saved copy."""
    data = year.data
    leader, standby = year.roles()
    kept = set(data.clients.acknowledged)
    moment = year.ask(leader, "select now()")
    since = time.monotonic()
    undone = data.write()
    with no_interruption(data):
        _restore(year, standby, moment)
        found = data.values(standby)
        expect(kept <= found, f"the restore lacks {len(kept - found)} earlier writes")
        expect(not undone & found, "the restore has later writes")
        data.write_for(OBSERVE_S)
        expect(data.values(standby) == found, "the restored database has changed")
    _promote(year, standby)
    data.settle()
    expect(kept <= data.values(standby), "earlier writes are lost")
    expect(data.copies == [leader], f"the saved copies are on {data.copies}")
    lost = data.verify(may_lose=True, bound_s=math.inf)
    year.lab.log(f"    the restore has undone {lost} writes of {time.monotonic() - since:.0f} s")
    expect(not undone & data.values(leader), "the former primary has kept its later writes")
    year.check()
    _fail_over(year)
    year.reboot(year.roles()[0])
    year.check()
    count = _count_backups(year)
    year.site.run(year.roles()[0], f"{_PGBACKREST} --type=full backup")
    expect(_count_backups(year) == count + 1, "there is no new backup")


def interrupted_restore(year):
    """A half-restored directory is left alone, also by a reboot, until the operator runs `rebuild`."""
    site = year.site
    standby = year.roles()[1]
    stop, *restoring, start = _restore_commands(year, "").splitlines()
    site.run(standby, stop)
    command = shlex.quote("\n".join(restoring))
    site.run(
        standby,
        f"data={DATA}; setsid sh -c {command} & while [ -e $data/global/pg_control ]; do :; done; "
        "pkill -KILL -s $!; wait; test ! -e $data/global/pg_control",
    )
    listing = (
        f"cd {DATA} && find . -type f ! -name '*.signal' ! -name 'raftctl.*' -printf '%p %i %s\\n' | sort"
    )
    before = site.run(standby, listing, quiet=True)
    with no_interruption(year.data):
        site.run(standby, f"{start} 2>&1", None)
        year.reboot(standby)
        year.data.wait("status names rebuild", lambda: f"rebuild {standby}" in str(year.data.problems()))
        year.data.write_for(OBSERVE_S)
        site.run(WITNESS, "raftctl status", None)
        expect(site.run(standby, listing, quiet=True) == before, "the half-restored directory has changed")
        site.run(WITNESS, f"raftctl rebuild {standby} 2>&1")
        year.check()


def start_from_backup(year):
    """All hosts are lost, and new ones get every archived write."""
    with year.data.all_on_disk():
        _await_archive(year)
        year.data.power_off(*HOSTS)
    year.replace(*HOSTS)
    _install(year)
    year.deploy()
    leader, standby = year.roles()
    _restore(year, standby, "")
    _promote(year, standby)
    year.data.wait("the replica follows", lambda: year.data.synchronous_replicas() == {leader})
    year.site.run(WITNESS, "raftctl status", None)
    for path in year.data.list_copies(leader):  # of an empty database
        year.site.run(leader, f"rm -r {path}")
    year.check()
    settings.expect_in_effect(year)
    _await_archive(year)


STEPS = back_up, restore, interrupted_restore, start_from_backup
