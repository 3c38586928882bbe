"""A fake systemd host for tests of the install commands."""

import argparse

from raftctl.cli.install import svcinstall, svcuninstall, systemd_host
from support.samples.config_files import SINGLE, write_config

SYSTEMCTL = """#!/bin/sh
echo "$*" >> {log}
case $1 in
  is-active) exit {active} ;;
  {failing}) echo 'Failed to do it: no reason' >&2; exit 1 ;;
esac
"""


class World:
    """A fake host: unit directories, a systemctl that records its calls, and a configuration.

    `directory` must be in PATH.
    """

    def __init__(self, directory):
        self.directory = directory
        self.log = directory / "calls"
        self.units = directory / "etc"
        self.others = directory / "lib"
        self.units.mkdir()
        self.others.mkdir()
        (directory / "run").mkdir()
        self.systemctl()
        self.host = systemd_host.SystemdHost(
            True,
            str(self.units),
            (str(self.others),),
            str(directory / "run"),
            restart_scripts=str(directory / "restart.d"),
        )
        self.config = write_config(directory, SINGLE)
        self.unit = self.units / "raft-daemon-1.service"

    def systemctl(self, active=3, failing="nothing"):
        path = self.directory / "systemctl"
        path.write_text(SYSTEMCTL.format(log=self.log, active=active, failing=failing))
        path.chmod(0o755)

    def calls(self):
        """Return and clear the recorded systemctl calls."""
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        self.log.write_text("")
        return lines

    def install(self, host=None, **options):
        return svcinstall.install(self.options(**options), host or self.host)

    def uninstall(self, host=None, **options):
        return svcuninstall.uninstall(self.options(**options), host or self.host)

    def options(self, **given):
        return argparse.Namespace(
            **{
                "config": self.config,
                "node": None,
                "dry_run": False,
                "no_restart": False,
                "now": False,
                "force": False,
                "diff": False,
                "hardened": False,
                "run_as": None,
                "user": False,
                "all": False,
                **given,
            }
        )
