"""What commands share that work on the data directory of a node that does not run.

They are `recover` and `restore`, which change it, and `after-stop`; `start` and `svcrestart` ask for its last
address.
"""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Iterator

from raftctl.base.addresses import parse
from raftctl.base.errors import DiskFault, NotAllowed, RaftctlError, UsageError
from raftctl.base.files import make_directory, make_parents
from raftctl.cli import installed_unit, output
from raftctl.config.find_own_address import NoOwnEntry, assume
from raftctl.config.keys import Loaded, NodeConfig
from raftctl.config.validate import load, pick
from raftctl.disk.data_dir_rename import read_origin

# Its last process may still be ending.
LOCK_S = 2.0


def load_as_started(options: argparse.Namespace) -> Loaded:
    """Load the file for the address that --node names, or that the data directory had at its last start.

    The resolver is asked only if both are missing. Without a name server it takes longer than a new leader
    elsewhere waits, so the application would run twice; and this host may have lost the address.
    """
    own = None
    with contextlib.suppress(UsageError):               # it may be a name or a port
        own = parse(options.node) if options.node else None
    if own is not None:
        return _load_as(options.config, own.host)
    return find_as_started(options.config) or load(options.config, environ=os.environ)


def find_as_started(config: str | None, **how: bool) -> Loaded | None:
    """Return the file for the address that the data directory had at its last start, None if that is unknown.

    Asks no resolver. `how`: `as_root` and `for_client`, as of `load`.
    """
    hosts: list[str] = []
    with contextlib.suppress(NoOwnEntry):
        load(config, environ=os.environ, bind_problem=lambda host: hosts.append(host) or "not asked", **how)
    found, problems = [], []
    for host in hosts:
        try:
            # A host with two entries has a file that says which one each node is.
            found += [_load_as(config, host, **how)] if hosts.count(host) == 1 else []
        except UsageError as error:         # no wonder where the file is that of another host
            problems.append(error)
    if problems and not found:
        raise problems[0]
    started = [loaded for loaded in found if _was_started_as(loaded.nodes[0])]
    return started[0] if len(started) == 1 else None


def _load_as(config: str | None, own: str, **how: bool) -> Loaded:
    return load(config, environ=os.environ, bind_problem=assume(own), **how)


def _was_started_as(node: NodeConfig) -> bool:
    """Did the last start in the node's directory have its address? Every start writes that there."""
    with contextlib.suppress(RaftctlError):
        origin = read_origin(node.data_dir)
        return origin is not None and origin.address == str(node.address)
    return False


def find_node(options: argparse.Namespace) -> NodeConfig:
    """Return the node of --config and --node, with its address, also while no name can be looked up."""
    return pick(load_as_started(options), options.node)


@contextlib.contextmanager
def explained(node: NodeConfig) -> Iterator[None]:
    """Have the errors of the block, which locks or writes the data directory, say what to do.

    Those of a disk get the exit statuses of a command: others tell a guardian whether to start a node again.
    """
    try:
        yield
    except NotAllowed as error:
        why, stop = error.args[0].partition(";")[0], installed_unit.stop_command(node)
        raise NotAllowed(f"{why}; stop it first: {stop}") from error
    except FileNotFoundError as error:
        raise UsageError(f"{node.data_dir}: holds no data of a node; to begin with a backup: raftctl restore "
                         "FILE") from error
    except OSError as error:
        raise _not_written(node, error) from error
    except DiskFault as fault:
        cause = fault.__cause__
        while isinstance(cause, DiskFault):
            cause = cause.__cause__
        if isinstance(cause, OSError):
            raise _not_written(node, cause) from fault
        raise RaftctlError(str(fault)) from fault


def _not_written(node: NodeConfig, error: OSError) -> RaftctlError:
    return output.not_written(error.filename or node.data_dir, error, 'see "dataDir" in the configuration')


def become_owner(node: NodeConfig) -> None:
    """Go on as the user of the node, where this is root: the node has to read what is written there.

    Makes the data directory where it is missing and root's user can't.
    """
    if os.geteuid() != 0:
        return
    import pwd

    with explained(node):
        name = installed_unit.service_user(node)
        if os.path.isdir(node.data_dir):
            found = os.stat(node.data_dir)
            owner, group = found.st_uid, found.st_gid
        elif name is None:
            return
        else:
            owner, group = pwd.getpwnam(name)[2:4]
            make_parents(node.data_dir)
            make_directory(node.data_dir, 0o711, owner)
        if owner != 0:
            os.setgroups([])
            os.setgid(group)
            os.setuid(owner)
