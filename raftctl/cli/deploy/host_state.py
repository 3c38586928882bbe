"""What is on this host: its files, the record of the last deployment, its program and its daemon."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import subprocess
import sys
import time
import zipfile
from collections.abc import Sequence
from typing import NamedTuple

from raftctl import actions, client, ipc
from raftctl.cli.deploy import bootstrap
from raftctl.cli.deploy.directory import ETC
from raftctl.cli.deploy.messages import CONFIG, HostSurvey, SiteFile, read_message
from raftctl.cli.deploy.reverts import DeployedParts
from raftctl.cli.install import pyz, rolling_restart
from raftctl.cli.install.svcinstall import PACKAGED_PROGRAM
from raftctl.config import installed_unit
from raftctl.config.builtin_agents import AGENTS
from raftctl.config.locate import DEFAULT_CONFIG, DEPLOY_RECORD, SYSTEM_DATA
from raftctl.config.schema import Config
from raftctl.kv.rules import OUTDATED_PREFIX
from raftctl.net.protocol import CommandError
from raftctl.observe.report import StatusReply
from raftctl.observe.restart_recovery import find_sole_host
from raftctl.resources.database import builtin
from raftctl.storage.datadir import read_identity
from raftctl.storage.disk_io import SYSTEM
from raftctl.storage.side_files import read_peers
from raftctl.util import codec, node_states
from raftctl.util.addresses import parse
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.fs import make_parents, write_atomic

REQUEST_TIMEOUT_S = 15.0
POLL_S = 0.1


class DeployRecord(NamedTuple):
    """The contents of /etc/raftctl/.deployed. Later releases read it, so each field has a default."""

    deployment: str = ""
    is_open: bool = False
    written: tuple[
        tuple[str, ...], ...
    ] = ()  # (name, digest); a name occurs twice while it is being replaced
    is_program_new: bool = False  # the daemon has yet to restart with it
    history: tuple[DeployedParts, ...] = ()  # ends with `deployment`
    user: str = ""  # the service's user for whom the files were written
    # The rest describes the host before `deployment`.
    base: str = ""
    was_installed: bool = False
    previous: dict[str, SiteFile] = {}  # noqa: RUF012 (never modified)
    overwritten: tuple[str, ...] = ()
    added_units: tuple[str, ...] = ()
    running_units: tuple[str, ...] = ()
    enabled_units: tuple[str, ...] = ()

    def without_previous(self) -> DeployRecord:
        """Return the record of a finished deployment that cannot be rolled back."""
        return DeployRecord(
            self.deployment, False, self.written, self.is_program_new, self.history, self.user
        )


def read_record() -> DeployRecord:
    file = read_file(DEPLOY_RECORD)
    try:
        return codec.decode(DeployRecord, json.loads(file.content)) if file else DeployRecord()
    except ValueError:
        raise UsageError(f"{DEPLOY_RECORD} is damaged; remove it, and deploy adopts the host again") from None


def write_record(record: DeployRecord) -> None:
    make_parents(DEPLOY_RECORD)
    write_atomic(DEPLOY_RECORD, json.dumps(codec.encode(record)).encode())


def read_file(name: str) -> SiteFile | None:
    """Return the file `name` in /etc/raftctl, or None if there is none. Raises `OSError`."""
    try:
        with open(os.path.join(ETC, name), "rb") as file:
            return SiteFile(file.read(), bool(os.fstat(file.fileno()).st_mode & 0o100))
    except FileNotFoundError:
        return None


def read_password(agent: str) -> bytes:
    """Return the file with the password of a built-in `agent`. Its database may have the only copy."""
    if file := read_file(AGENTS[agent].PASSWORD_FILE):
        return file.content
    password = builtin.read_password(AGENTS[agent])
    return password and password + b"\n"


def entry_of(name: str, file: SiteFile) -> tuple[str, str]:
    """Return the item of `DeployRecord.written` for a file."""
    return name, hashlib.sha256(file.content).hexdigest()


class HostProgram(NamedTuple):
    """How to run the host's raftctl. `path` is its single file, or "" if deploy must leave it alone."""

    argv: tuple[str, ...]
    path: str
    version: str  # "" if it is not installed


def find_program() -> HostProgram:
    _, unit = installed_unit.find_unit(DEFAULT_CONFIG)
    argv = installed_unit.program_of(unit)
    if not argv or installed_unit.missing_program(unit):
        is_default_python = os.path.basename(sys.executable) == "python3"
        default = bootstrap.SINGLE_FILE if is_default_python else bootstrap.WRAPPED_FILE
        argv = [sys.executable, next(filter(os.path.exists, bootstrap.PROGRAMS), default)]
    path = argv[-1]
    if zipfile.is_zipfile(path) or (
        path.startswith("/") and not (os.path.exists(path) and os.stat(path).st_size)
    ):
        own = "" if os.path.realpath(path) == PACKAGED_PROGRAM else os.path.realpath(path)
        return HostProgram((argv[0], "-I", "-S", path), own, pyz.read_version(path))
    argv = argv if unit else [path]
    return HostProgram(tuple(argv), "", run_briefly([*argv, "version"]))


def run_briefly(argv: Sequence[str]) -> str:
    """Return the output of a command that changes nothing. Raises `UsageError` with its last error."""
    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=60, check=False
        )
    except subprocess.TimeoutExpired:
        raise UsageError(f"{' '.join(argv)} timed out") from None
    if done.returncode:
        raise UsageError(read_message(done.stderr.strip().rpartition("\n")[2]).message)
    return done.stdout.strip()


def load_installed() -> Config | None:
    """Return the configuration in /etc/raftctl, or None if it is missing or invalid."""
    with contextlib.suppress(UsageError):
        return rolling_restart.load_own(DEFAULT_CONFIG, as_root=True)
    return None


def _find_data_dirs() -> tuple[str, ...]:
    _, unit = installed_unit.find_unit(DEFAULT_CONFIG)
    installed = None if unit else load_installed()
    return (
        tuple(node.data_dir for node in installed.nodes) if installed else installed_unit.data_dirs_of(unit)
    )


def find_daemon() -> client.Daemon:
    return client.find(client.Selection(DEFAULT_CONFIG))


def ask_status() -> StatusReply | None:
    """Return the daemon's status, or None if none is running. Raises `RaftctlError` if it does not answer."""
    end_s = time.monotonic() + REQUEST_TIMEOUT_S
    data_dirs = _find_data_dirs()
    while any(map(ipc.has_supervisor, data_dirs)):
        try:
            return find_daemon().call(actions.STATUS, actions.StatusRequest(), REQUEST_TIMEOUT_S)
        except RaftctlError as error:
            if time.monotonic() >= end_s:
                raise RaftctlError(f"raftctl is running, but does not answer: {error}") from None
        time.sleep(POLL_S)
    return None


def is_active(status: StatusReply) -> bool:
    if status.pause:
        return status.pause.runs_at == status.state.address
    return status.state.state == node_states.LEADER


def read_outdated() -> dict[str, str]:
    """Return the marks of `MarkOutdated` in this host's copy of the store, if it has one."""
    request = actions.ReadRequest(prefix=OUTDATED_PREFIX, stale=True)
    with contextlib.suppress(CommandError):  # it is not a member
        entries = find_daemon().call(actions.READ, request, REQUEST_TIMEOUT_S).entries
        return {each.key.removeprefix(OUTDATED_PREFIX): each.value for each in entries}
    return {}


def survey(address: str, secret_name: str) -> HostSurvey:
    record = read_record()
    secret = read_file(secret_name) if secret_name else None
    config = read_file(CONFIG)
    # A host may have data of an earlier installation, and nothing else.
    data_dir = next(iter(_find_data_dirs()), os.path.join(SYSTEM_DATA, str(parse(address).port)))
    identity = read_identity(SYSTEM, data_dir)
    facts = HostSurvey(
        secret=secret.content if secret else b"",
        cluster_id=identity[0].cluster_id if identity else "",
        members=(address, *(peer["address"] for peer in read_peers(data_dir))),
        deployment=record.deployment,
        base=record.base if record.was_installed else None,
        is_open=record.is_open,
        config=config.content if config else b"",
    )
    status = ask_status()
    if status is None:
        return facts
    return facts._replace(
        members=() if status.state.removed else tuple(row.address for row in status.members),
        voters=tuple(row.address for row in status.members if row.is_voter),
        connected=tuple(row.address for row in status.members if not row.problem),
        is_running=True,
        is_active=is_active(status),
        is_paused=bool(status.pause),
        is_sole=find_sole_host({status.state.address}, status) is not None,
        outdated=read_outdated(),
    )
