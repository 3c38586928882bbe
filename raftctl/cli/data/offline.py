"""Helpers for commands that work on a stopped node's data directory: `recover`, `restore`, `after-stop`.

`start` and `svcrestart` also use them to look up the node's previous address.
"""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Iterator
from typing import Any

from raftctl.cli import output
from raftctl.cli.install import unit_file
from raftctl.config import installed_unit
from raftctl.config.loader import load, pick
from raftctl.config.own_address import HostNotListed, assume
from raftctl.config.permissions import why_untrusted
from raftctl.config.schema import Config, NodeConfig
from raftctl.net.permissions import find_user
from raftctl.storage.datadir import DirectoryInUse
from raftctl.storage.datadir_origin import read_origin
from raftctl.storage.disk_io import UnusablePath
from raftctl.util.addresses import parse
from raftctl.util.errors import DiskError, RaftctlError, UsageError
from raftctl.util.fs import make_directory, make_parents

# How long to wait for the directory lock, since the node's previous process may still be exiting.
LOCK_S = 2.0


def load_as_started(options: argparse.Namespace) -> Config:
    """Load the configuration for the address given by --node, or else the one used at the last start.

    DNS is the last resort. When it is down, a lookup can outlast a new leader's takeover delay, so the
    resources would run twice. This host may also have lost its address.
    """
    own = None
    with contextlib.suppress(UsageError):  # --node may also be a name or a port
        own = parse(options.node) if options.node else None
    if own is not None:
        return _load_as(options.config, own.host)
    return find_as_started(options.config) or load(options.config, environ=os.environ)


def find_as_started(config: str | None, **flags: Any) -> Config | None:
    """Load the configuration for the address used at the last start; return None if that is unknown.

    Performs no DNS lookups. `flags` (such as `as_root`) are passed to `load`.
    """
    hosts: list[str] = []

    def collect(host: str) -> str:
        hosts.append(host)
        return "not checked"

    with contextlib.suppress(HostNotListed):
        load(config, environ=os.environ, bind_problem=collect, **flags)
    found = []
    problems = []
    for host in hosts:
        try:
            # Skip a host with several entries: its file must specify each node's address explicitly.
            found += [_load_as(config, host, **flags)] if hosts.count(host) == 1 else []
        except UsageError as error:  # expected for another host's entry
            problems.append(error)
    if problems and not found:
        raise problems[0]
    started = [loaded for loaded in found if _was_started_as(loaded.nodes[0])]
    return started[0] if len(started) == 1 else None


def _load_as(config: str | None, own: str, **flags: Any) -> Config:
    return load(config, environ=os.environ, bind_problem=assume(own), **flags)


def _was_started_as(node: NodeConfig) -> bool:
    """Return True if the node's data directory was last started with its current address."""
    with contextlib.suppress(RaftctlError):
        origin = read_origin(node.data_dir)
        return origin is not None and origin.address == str(node.address)
    return False


def find_node(options: argparse.Namespace) -> NodeConfig:
    """Return the node selected by --config and --node, even if DNS is down.

    Raises `UsageError` if the data is still in the directory of a previous port.
    """
    loaded = load_as_started(options)
    hint = unit_file.changed_port_hint(loaded)
    if hint:
        raise UsageError(f"{loaded.path}: {hint}")
    return pick(loaded, options.node)


@contextlib.contextmanager
def with_hints(node: NodeConfig) -> Iterator[None]:
    """Add hints to errors raised while locking or writing the data directory.

    A `DiskError` becomes an ordinary command error, because its exit statuses are meant for the supervisor's
    restart logic.
    """
    try:
        yield
    except DirectoryInUse as error:
        raise DirectoryInUse(error.problem, f"stop it first: {installed_unit.stop_command(node)}") from error
    except FileNotFoundError as error:
        raise UsageError(
            f"{node.data_dir}: no node data found; to start from a backup, run: raftctl restore FILE"
        ) from error
    except OSError as error:
        raise _not_written(node, error) from error
    except (DiskError, UnusablePath) as fault:
        cause = fault.__cause__
        while isinstance(cause, DiskError):
            cause = cause.__cause__
        if isinstance(cause, OSError):
            raise _not_written(node, cause) from fault
        raise RaftctlError(str(fault)) from fault


def _not_written(node: NodeConfig, error: OSError) -> RaftctlError:
    return output.not_written(error.filename or node.data_dir, error, 'see "dataDir" in the configuration')


def become_owner(node: NodeConfig) -> None:
    """If running as root, switch to the node's user, so that the node can read the files written.

    If the data directory is missing and the service has a user, first create the directory for that user.
    Raises `UsageError` if a system service's user could have chosen the directory.
    """
    if os.geteuid() != 0:
        return
    with with_hints(node):
        name = installed_unit.service_user(node)
        found = os.stat(node.data_dir) if os.path.isdir(node.data_dir) else None
        # Whoever can edit the file can also drop "user" and change "serviceName", so look for its unit too.
        # That finds only a system service, and not if the file is named through a link.
        if name is not None or installed_unit.find_unit(node.path)[0]:
            why = why_untrusted(node.path, found.st_uid if found else 0)
            if why:
                raise UsageError(
                    f"{node.path}: unsafe permissions: {why}, so another user may have chosen the data "
                    f"directory {node.data_dir}; nothing was changed; review the file, then fix it with "
                    "chown root and chmod go-w"
                )
        if found:
            owner = found.st_uid
            group = found.st_gid
        elif name is None:
            return
        else:
            owner, group = find_user(name)[2:4]
            make_parents(node.data_dir)
            make_directory(node.data_dir, 0o711, owner)
        if owner != 0:
            os.setgroups([])
            os.setgid(group)
            os.setuid(owner)
