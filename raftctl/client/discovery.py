"""Finds the daemon that --config and --node select, and suggests what to do if it cannot be reached.

A `Daemon` lists the endpoints to try: the unix sockets of the configured node, then its command port.
"""

from __future__ import annotations

import contextlib
import enum
import os
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from raftctl import actions
from raftctl.actions import ApiAction, Empty, ReplyT, RequestT
from raftctl.client.transport import GRACE_S, CommandClient, ConnectFailure, DaemonUnreachable, Endpoint
from raftctl.config import locate, running
from raftctl.config.installed_unit import data_dirs_of, find_unit, read_units, start_hint
from raftctl.config.json_file import Unreadable
from raftctl.config.locate import Location
from raftctl.net import unix_socket
from raftctl.net.protocol import CommandError
from raftctl.util import node_states, selinux
from raftctl.util.addresses import parse
from raftctl.util.errors import (
    RaftctlError,
    Unreachable,
    UsageError,
)

if TYPE_CHECKING:
    import argparse

# The delay before a command run from a hook, or a watch, retries the connection.
RETRY_S = 0.1
# Timeout for querying the cluster ID of each node in a cluster file.
_PROBE_S = 0.5
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1", "*": "127.0.0.1"}


class _Rank(enum.IntEnum):
    """The order in which the nodes of one file are tried."""

    IN_CLUSTER = enum.auto()
    RESPONDING = enum.auto()
    BUSY = enum.auto()
    DOWN = enum.auto()


_STARTING = (
    "the node is starting or shutting down; retry in a few seconds, and check its log if this persists"
)
# These replace `_LOCAL_HINTS` while the node's supervisor is running.
_SUPERVISED_HINTS = {
    ConnectFailure.ABSENT: _STARTING,
    ConnectFailure.REFUSED: _STARTING,
    ConnectFailure.TIMEOUT: "the node is hung or overloaded; a hung node is restarted automatically, so "
    "retry in a few seconds",
}
# Hints for a local node. {start} is the command that starts it.
_LOCAL_HINTS = {
    ConnectFailure.DENIED: "this user has no access: use sudo, chmod o+x the parent directories, or give "
    "the node a command_port",
    ConnectFailure.WRONG_USER: "start the node: {start}",
    ConnectFailure.ABSENT: "start one: {start}",
    ConnectFailure.REFUSED: "start one: {start}",
    ConnectFailure.NOT_LOCAL: "run the command on that host, for example with ssh",
    ConnectFailure.TIMEOUT: "check the node's log, or increase --timeout",
}
# For `state HOST PORT`.
_REMOTE_HINTS = {
    ConnectFailure.ABSENT: "check that HOST is correct and up, and that its firewall allows the port",
    ConnectFailure.REFUSED: "start the node there and use its command_port, which listens only on "
    '127.0.0.1 unless "command_host" is set',
    ConnectFailure.TIMEOUT: _LOCAL_HINTS[ConnectFailure.TIMEOUT],
    ConnectFailure.BAD_REPLY: "use the node's command_port, not its peer port",
}


class Selection(NamedTuple):
    """The values of --config, --node and --timeout, for a caller that has no parsed command line.

    Only `find_any` uses `timeout`: the seconds for which it probes busy nodes again.
    """

    config: str | None = None
    node: str | None = None
    timeout: float = 0.0


class Daemon(NamedTuple):
    """A daemon's `endpoints`, in the order to try, and the command that starts it ("" if unknown).

    For `is_trusted_uid`, see `CommandClient`. If the file has several nodes, `node` is this node's address
    and `cluster` its cluster ID ("" if it has none or does not respond). `data_dirs` lists the node's
    candidate data directories, and is empty for a node that was given by host and port.
    """

    endpoints: tuple[Endpoint, ...]
    start: str
    is_trusted_uid: Callable[[int], bool] | None = None
    node: str = ""
    data_dirs: tuple[str, ...] = ()
    cluster: str = ""

    def call(self, action: ApiAction[RequestT, ReplyT], request: RequestT, timeout_s: float) -> ReplyT:
        """Send one request over a new connection and return the reply.

        Raises `CommandError` for an error reply, `Unreachable`, or `OutcomeUnknown` if a write was sent but
        no reply arrived.
        """
        end_s = time.monotonic() + timeout_s
        while True:
            try:
                with self.open(max(end_s - time.monotonic(), 0.001)) as client:
                    return client.call(action, request)
            except Unreachable:
                # A hook runs under a supervisor, which will soon restart a node that has just died.
                if "RAFTCTL_EVENT" not in os.environ or time.monotonic() >= end_s:
                    raise
            time.sleep(RETRY_S)

    def client(self, timeout_s: float) -> CommandClient:
        return CommandClient(
            self.endpoints,
            timeout_s=timeout_s,
            is_trusted_uid=self.is_trusted_uid,
            must_be_local=bool(self.data_dirs),
        )

    @contextlib.contextmanager
    def open(self, timeout_s: float) -> Iterator[CommandClient]:
        """Yield a client for several requests. Its errors include hints, like those of `call`."""
        try:
            with self.client(timeout_s + GRACE_S) as client:
                yield client
        except DaemonUnreachable as error:
            raise DaemonUnreachable(self.explain(str(error), error.failure), error.failure) from None

    def explain(self, problem: str, cause: ConnectFailure) -> str:
        """Add a hint to `problem`, or replace it if the node's supervisor is running."""
        from raftctl import ipc

        if cause in _SUPERVISED_HINTS and any(map(ipc.has_supervisor, self.data_dirs)):
            return (
                f"no reply from the node at {self.endpoints[0][1]}, but its supervisor is running: "
                f"{_SUPERVISED_HINTS[cause]}"
            )
        if cause is ConnectFailure.DENIED and (denial := selinux.denial_hint()):
            return f"{problem}; {denial}"
        hint = (_LOCAL_HINTS if self.start else _REMOTE_HINTS).get(cause)
        return f"{problem}; {hint.format(start=self.start)}" if hint else problem


def find(options: Selection | argparse.Namespace) -> Daemon:
    """Return the daemon selected by --config and --node. Raises `UsageError` unless there is exactly one."""
    return _daemon_at(locate_daemon(options))


def find_all(options: Selection | argparse.Namespace, retry_timeout_s: float = 0.0) -> list[Daemon]:
    """Return the daemon selected by --node or, without that option, the daemons of all nodes in the file.

    Nodes that are in a cluster come first, then others that respond, then busy ones. They are probed
    concurrently, so a hung node causes little delay. If several are busy and none has reported a cluster, all
    are probed again with `retry_timeout_s`.
    """
    # An unset shell variable, "", means no node.
    chosen = running.choices(options.config, os.environ) if options.node is None else [options.node]
    found = [_daemon_at(_locate(options.config, choice))._replace(node=choice or "") for choice in chosen]
    if len(found) == 1:
        return found
    from concurrent.futures import ThreadPoolExecutor  # imported lazily: few commands involve several nodes

    with ThreadPoolExecutor(len(found)) as pool:
        probes = list(pool.map(lambda daemon: _probe(daemon, _PROBE_S), found))
        ranks = [rank for rank, _ in probes]
        if retry_timeout_s and _Rank.IN_CLUSTER not in ranks and ranks.count(_Rank.BUSY) > 1:
            probes = list(pool.map(lambda daemon: _probe(daemon, retry_timeout_s), found))
    return [
        daemon._replace(cluster=cluster)
        for (_, cluster), daemon in sorted(zip(probes, found), key=lambda pair: pair[0][0])
    ]


def find_any(options: Selection | argparse.Namespace) -> Daemon:
    """Return a daemon for a request that any cluster member can serve: the first of `find_all`.

    Raises `UsageError` if the nodes in the file belong to different clusters.
    """
    found = find_all(options, options.timeout)
    if len({daemon.cluster for daemon in found if daemon.cluster}) > 1:
        names = ", ".join(daemon.node for daemon in found)
        raise UsageError(f"the configured nodes are in several clusters; choose one with --node: {names}")
    return found[0]


def _probe(daemon: Daemon, timeout_s: float) -> tuple[_Rank, str]:
    """Return the node's rank and its cluster ID ("" if it has none or it is unknown)."""
    try:
        with daemon.client(timeout_s) as client:
            state = client.call(actions.STATE, Empty(), daemon_timeout_s=_PROBE_S / 2)
    except CommandError:
        return _Rank.RESPONDING, ""
    except RaftctlError as error:
        # A node that times out may just be busy, and could serve a request with a longer timeout.
        timed_out = isinstance(error, DaemonUnreachable) and error.failure is ConnectFailure.TIMEOUT
        return (_Rank.BUSY if timed_out else _Rank.DOWN), ""
    cluster = "" if state.state == node_states.UNINITIALIZED else state.cluster_id
    return (_Rank.IN_CLUSTER if cluster else _Rank.RESPONDING), cluster


def _daemon_at(location: Location) -> Daemon:
    endpoints: list[Endpoint] = [("unix", path) for path in location.sockets]
    if location.command_port is not None:
        host = _WILDCARDS.get(location.command_host, location.command_host)
        endpoints.append(("tcp", host, location.command_port))
    return Daemon(
        tuple(endpoints),
        start_hint(location),
        lambda uid: _can_run_node(location, uid),
        data_dirs=location.data_dirs,
    )


def _can_run_node(location: Location, uid: int) -> bool:
    """Return True if `uid` is root, the caller, or the owner of the configuration file or data directory.

    If the directory cannot be opened, the configured "user" stands in for its owner.
    """
    if uid in (0, os.geteuid()):
        return True
    with contextlib.suppress(OSError):  # the file may have been removed since the node started
        if uid == os.stat(location.path).st_uid:
            return True
    try:
        directory = os.open(location.data_dir, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        from raftctl.net.permissions import user_name

        return location.user is not None and location.user == user_name(uid)
    try:
        return unix_socket.is_owned_by(directory, uid)
    finally:
        os.close(directory)


def locate_daemon(options: Selection | argparse.Namespace) -> Location:
    """Return the location of the node selected by --config and --node.

    After its port or "dataDir" is edited in the file, a node keeps its old location until it restarts.
    """
    return _locate(options.config, options.node)


def _locate(config: str | None, choice: str | None) -> Location:
    found = running.find(config, os.environ, choice)
    if found is None:
        from raftctl.config.loader import locate_node  # slow to import, and rarely needed

        try:
            found = locate_node(config, os.environ, choice)
        except Unreadable:
            # The file is private and its node is down, but the unit says where that will listen.
            path = os.path.abspath(locate.config_name(config, os.environ))
            if len(data_dirs := data_dirs_of(find_unit(path)[1])) != 1:
                raise
            return Location(path, {"takeoverdelay": 0}, data_dirs)  # unknown, and 0 is the safe side
    return found if any(map(os.path.lexists, found.sockets)) else _previous_location(found)


def _previous_location(location: Location) -> Location:
    from raftctl.storage.datadir_origin import find_orphaned, has_data  # rarely needed

    if any(map(has_data, location.data_dirs)):
        return location
    try:
        listed = [str(parse(address)) for address in locate.choices(location.path, os.environ) if address]
        previous = [
            path
            for directory in location.data_dirs
            for path in find_orphaned(directory, location.path, listed)
        ]
        # The systemd unit still has the previous "dataDir".
        previous = previous or [
            path
            for unit in read_units(locate.SYSTEM_UNITS, location.path).values()
            for path in data_dirs_of(unit)
            if has_data(path)
        ]
    except (OSError, RaftctlError):
        return location  # an unreadable directory belongs to another user
    return location.moved_to(previous[0]) if len(previous) == 1 else location


def at(host: str, port: int, config: str | None = None) -> Daemon:
    """Return the daemon whose command port is `host`:`port`. Raises `UsageError` if `config` is missing.

    If the local configuration has a node with that port, no other user's local process may answer for it.
    """
    daemon = Daemon((("tcp", host.strip("[]"), port),), "")
    try:
        nodes = [_locate(config, choice) for choice in running.choices(config, os.environ)]
    except UsageError:
        if config is not None:
            raise
        return daemon  # a missing or broken file must not prevent a request to another node
    node = next((node for node in nodes if node.command_port == port), None)
    return daemon._replace(is_trusted_uid=_daemon_at(node).is_trusted_uid) if node else daemon
