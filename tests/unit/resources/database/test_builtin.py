"""The shell scripts of the built-in agent, and the keeper's demotion, which must work without Python."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from support.fakes.hook_processes import node
from support.paths import TOP

from raftctl.config.schema import Replication
from raftctl.failover.model import Script
from raftctl.postgres import layout
from raftctl.resources.database import builtin
from raftctl.resources.systemd import keeper

CLUSTER = layout.PgCluster("15", "main", "5432", "/srv/pg")
RESTART = f"--no-block restart {CLUSTER.unit}"


class KeeperHost:
    """A prepared host. Its `setpriv` only records its arguments, and then runs `step`."""

    def __init__(self, directory):
        self.directory = directory
        (directory / "start").touch()
        (directory / "site").write_text(CLUSTER.site_line)
        (directory / "timeout").symlink_to(shutil.which("timeout"))
        self._install("systemctl", 'echo "$*" >> "$0.log"')

    def _install(self, name, text):
        (self.directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.directory / name).chmod(0o700)
        (self.directory / f"{name}.log").touch()

    def demote(self, step, *, has_key=True):
        """Return whether the keeper's script succeeds, and its calls of systemctl."""
        self._install("setpriv", f'printf \'%s\\0\' "$@" > "$0.log"; {step}')
        agent = Script((str(self.directory / layout.AGENT),), 1)
        config = node([], 0, "/none")._replace(
            path=str(self.directory / "config.json"),
            replication=Replication(agent, is_builtin=True) if has_key else None,
        )
        done = subprocess.run(
            ["/bin/sh", "-c", keeper.demote_script(config, agent)],
            env={"PATH": str(self.directory), "HERE": str(self.directory)},
            capture_output=True,
            check=False,
        )
        return done.returncode == 0, (self.directory / "systemctl.log").read_text().splitlines()

    @property
    def arguments(self):
        return (self.directory / "setpriv.log").read_text().split("\0")[:-1]


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "START_SCRIPT", '"$HERE/start"')
    monkeypatch.setattr(layout, "SITE", '"$HERE/site"')
    monkeypatch.setattr(builtin, "render_demotions", builtin.render_demotions.__wrapped__)
    return KeeperHost(tmp_path)


@pytest.mark.parametrize("has_key", [True, False], ids=["configured", "only in the journal"])
def test_p10_the_keeper_demotes_as_postgres_with_no_other_file_of_raftctl(host, has_key):
    assert host.demote("echo restart; echo stopped", has_key=has_key) == (True, [RESTART])
    assert host.arguments[:4] == ["--reuid", "postgres", "--regid", "postgres"]
    step = (TOP / "raftctl/postgres/demote.sh").read_text()
    assert host.arguments[-6:] == [step, "raftctl", CLUSTER.data, CLUSTER.bin, *layout.UNPLANNED_MS]


def test_p10_the_keeper_asks_no_directory_server_for_the_groups_of_postgres(host):
    groups = [line.split(":") for line in Path("/etc/group").read_text().splitlines()]
    ids = ",".join(group[2] for group in groups if "postgres" in group[-1].split(","))
    host.demote("")
    assert host.arguments[4:6] == [f"--groups={ids}" if ids else "--clear-groups", "env"]


def test_the_keeper_does_not_restart_a_replica_or_a_server_that_is_being_stopped(host):
    assert host.demote("") == host.demote("echo stopped") == (True, [])


def test_p10_the_keeper_notices_a_demotion_that_fails(host):
    assert host.demote("echo restart; exit 1") == (False, [RESTART])


def test_the_keeper_leaves_a_released_database_alone_but_fails_without_its_cluster(host):
    (host.directory / "site").unlink()
    assert host.demote("echo restart") == (False, [])
    (host.directory / "start").unlink()
    assert host.demote("echo restart") == (True, [])
    assert host.arguments == []


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("shellcheck"), reason="shellcheck is not installed")
def test_shellcheck_finds_nothing_wrong_with_the_scripts():
    scripts = sorted([*TOP.glob("raftctl/postgres/*.sh"), *TOP.glob("raftctl/redis/*.sh")])
    done = subprocess.run(["shellcheck", "--norc", *scripts], capture_output=True, text=True, check=False)
    assert scripts and (done.returncode, done.stdout + done.stderr) == (0, "")
