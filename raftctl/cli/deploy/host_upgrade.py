"""Replaces this host's program. On the active host, it restores the previous one if the new one fails."""

from __future__ import annotations

import contextlib
import importlib.util
import os
from collections.abc import Iterator
from typing import Callable

from raftctl.agent.files import read_bytes
from raftctl.cli.deploy import bootstrap, host_state
from raftctl.cli.deploy.host_state import HostProgram, read_record, write_record
from raftctl.cli.install import pyz, upgrade_pause
from raftctl.cli.install.rolling_restart import IN_PLACE_VARIABLE
from raftctl.cli.install.systemd_host import SystemdHost, remove_file, run_systemctl, write_file
from raftctl.cli.install.unit_file import Overrides
from raftctl.config import installed_unit
from raftctl.config.locate import DEFAULT_CONFIG
from raftctl.config.schema import NodeConfig
from raftctl.observe.report import StatusReply
from raftctl.observe.restart_recovery import can_restart_in_place
from raftctl.util.errors import RaftctlError

# A copy of the program that the daemon runs. It outlasts an interrupted upgrade.
PREVIOUS = "/usr/local/lib/raftctl-previous.pyz"


def find_previous(program: HostProgram, node: NodeConfig, status: StatusReply) -> str:
    """Return the file with the daemon's program, if it can be upgraded in a pause; otherwise ""."""
    is_paused = host_state.is_active(status) and upgrade_pause.is_on(host_state.find_daemon(), status)
    if not (status.own_row and program.path and (is_paused or can_restart_in_place(node, status))):
        return ""
    version = status.own_row.version
    return next((path for path in (PREVIOUS, program.path) if pyz.read_version(path) == version), "")


def install_program(program: HostProgram) -> None:
    record = read_record()
    if not record.is_open:  # only the program changes, and a rollback must not undo an earlier edit
        record = record.without_previous()
    write_record(record._replace(is_program_new=True))
    write_file(program.path, pyz.archive_for(importlib.util.MAGIC_NUMBER), 0o755)
    if program.path == bootstrap.WRAPPED_FILE and not os.path.lexists(bootstrap.SINGLE_FILE):
        write_file(bootstrap.SINGLE_FILE, f'#!/bin/sh\nexec {" ".join(program.argv)} "$@"\n'.encode(), 0o755)


def install_service(raftctl: Callable[..., None]) -> None:
    overrides = Overrides.of_unit(installed_unit.find_unit(DEFAULT_CONFIG)[1])
    options = ["--hardened"] if overrides.hardened else []
    if overrides.run_as:
        options.append(f"--run-as={overrides.run_as}")
    raftctl("svcinstall", "--now", *options)


def finish() -> None:
    """Record that the daemon runs the installed program."""
    if (record := read_record()).is_program_new:
        write_record(record._replace(is_program_new=False))
        remove_file(PREVIOUS)


@contextlib.contextmanager
def in_place(
    program: HostProgram, previous: str, service: str, raftctl: Callable[..., None]
) -> Iterator[None]:
    """Let the block's `svcrestart` pause. If it fails in the pause, go back to the program in `previous`."""
    content = read_bytes(previous)
    write_file(PREVIOUS, content)
    os.environ[IN_PLACE_VARIABLE] = "1"
    try:
        yield
    except RaftctlError as error:
        if not _has_failover():
            write_file(program.path, content, 0o755)
            run_systemctl(SystemdHost(is_root=True), ["stop", f"{service}.service"])
            install_service(raftctl)
            upgrade_pause.wait_for_end(host_state.find_daemon)
            finish()
            error.outcome = f"this host runs {pyz.read_version(program.path)} again"
        raise
    finally:
        del os.environ[IN_PLACE_VARIABLE]


def _has_failover() -> bool:
    """Return True if the daemon works, and the upgrade's pause has ended or has never begun."""
    with contextlib.suppress(RaftctlError):  # it hangs
        status = host_state.ask_status()
        return bool(
            status and status.state.leader and not upgrade_pause.is_on(host_state.find_daemon(), status)
        )
    return False
