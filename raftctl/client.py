"""The client of the command protocol: finds the daemon and sends it requests.

A `Daemon` lists the endpoints to try: the unix sockets of the configured node, then its command port. Keep
imports light, because they slow down every command that a cron job or a hook runs.

`connect` and `Client` are the public Python API.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import errno
import importlib
import json
import math
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftctl import actions
from raftctl.actions import ApiAction, Empty, ReplyT, RequestT, Trait, has_trait
from raftctl.config import locate, running
from raftctl.config.installed_unit import data_dirs_of, read_units, start_hint
from raftctl.config.locate import Location
from raftctl.net import protocol, unix_socket
from raftctl.net.deadlines import resolve_host, time_left_s
from raftctl.net.protocol import CommandError, LineReader, from_reply
from raftctl.util import codec
from raftctl.util.addresses import is_loopback, parse
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import (
    OutcomeUnknown,
    ProtocolError,
    RaftctlError,
    Unreachable,
    UsageError,
    not_none,
)

if TYPE_CHECKING:
    from typing_extensions import Self

    from raftctl.observe.report import StatusReply

# Extra time for the daemon's own "timeout" reply to arrive.
_GRACE_S = 1.0
# The delay before a command run from a hook retries the connection.
_RETRY_S = 0.1
# Timeout for querying the cluster ID of each node in a cluster file.
_PROBE_S = 0.5
# Values of SO_LINGER: whether closing a connection sends a reset or a FIN, see socket(7).
_RESET = struct.pack("ii", 1, 0)
_FIN = struct.pack("ii", 0, 0)
# The modules that are imported on demand, to keep short commands fast; see `preload`.
_FOR_REQUESTS = ("raftctl.ipc", "raftctl.net.permissions", "raftctl.net.sockets", "raftctl.observe.report")
_FOR_LOCATING = ("raftctl.config.loader", "raftctl.storage.datadir_origin")
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1", "*": "127.0.0.1"}


class _Rank(enum.IntEnum):
    """The order in which the nodes of one file are tried."""

    IN_CLUSTER = enum.auto()
    RESPONDING = enum.auto()
    BUSY = enum.auto()
    DOWN = enum.auto()


class ConnectFailure(enum.Enum):
    """Why no daemon was reached."""

    DENIED = enum.auto()  # this user may not connect
    WRONG_USER = enum.auto()  # another user's program listens on the port
    NOT_LOCAL = enum.auto()  # the configured command port is on another host
    ABSENT = enum.auto()
    REFUSED = enum.auto()
    TIMEOUT = enum.auto()
    BAD_REPLY = enum.auto()


class DaemonUnreachable(Unreachable):
    """No usable reply arrived, and nothing was changed."""

    def __init__(self, message: str, cause: ConnectFailure) -> None:
        super().__init__(message)
        self.cause = cause

    @property
    def is_access_problem(self) -> bool:
        """True if this user may not connect, so the daemon may well be running."""
        return self.cause is ConnectFailure.DENIED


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
# Errno of a failed connect → cause. If endpoints fail differently, the earlier entry wins.
_CAUSES = {errno.EACCES: ConnectFailure.DENIED, errno.ECONNREFUSED: ConnectFailure.REFUSED}
# ("tcp", host, port) or ("unix", path)
Endpoint = tuple[Any, ...]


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
            time.sleep(_RETRY_S)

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
            with self.client(timeout_s + _GRACE_S) as client:
                yield client
        except DaemonUnreachable as error:
            raise DaemonUnreachable(self.explain(str(error), error.cause), error.cause) from None

    def explain(self, problem: str, cause: ConnectFailure) -> str:
        """Add a hint to `problem`, or replace it if the node's supervisor is running."""
        from raftctl import ipc

        if cause in _SUPERVISED_HINTS and any(map(ipc.has_supervisor, self.data_dirs)):
            return (
                f"no reply from the node at {self.endpoints[0][1]}, but its supervisor is running: "
                f"{_SUPERVISED_HINTS[cause]}"
            )
        hint = (_LOCAL_HINTS if self.start else _REMOTE_HINTS).get(cause)
        return f"{problem}; {hint.format(start=self.start)}" if hint else problem


def preload() -> None:
    """Import now what this module would import on demand, as a process that may outlive an upgrade must.

    A zipapp is reopened for each import, which fails once the file has been replaced (pitfall 10.1).
    """
    _import_all((*_FOR_REQUESTS, *_FOR_LOCATING))
    with contextlib.suppress(ImportError):  # the loader reports that, if there is a secret
        importlib.import_module("raftctl.util.tls")


def _import_all(modules: Sequence[str]) -> None:
    for name in modules:
        importlib.import_module(name)


def find(options: argparse.Namespace) -> Daemon:
    """Return the daemon selected by --config and --node. Raises `UsageError` unless there is exactly one."""
    return _daemon_at(locate_daemon(options))


def find_all(options: argparse.Namespace, retry_timeout_s: float = 0.0) -> list[Daemon]:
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


def find_any(options: argparse.Namespace) -> Daemon:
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
        timed_out = isinstance(error, DaemonUnreachable) and error.cause is ConnectFailure.TIMEOUT
        return (_Rank.BUSY if timed_out else _Rank.DOWN), ""
    cluster = "" if state.state == "UNINITIALIZED" else state.cluster_id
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
    if uid in (0, os.geteuid(), os.stat(location.path).st_uid):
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


def locate_daemon(options: argparse.Namespace) -> Location:
    """Return the location of the node selected by --config and --node.

    After its port or "dataDir" is edited in the file, a node keeps its old location until it restarts.
    """
    return _locate(options.config, options.node)


def _locate(config: str | None, choice: str | None) -> Location:
    found = running.find(config, os.environ, choice)
    if found is None:
        from raftctl.config.loader import locate_node  # slow to import, and rarely needed

        found = locate_node(config, os.environ, choice)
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


class CommandClient:
    """A connection to the first reachable one of `endpoints`, opened by the first request. Not thread-safe.

    `timeout_s` applies to each request, including the connect. The request's "timeoutMs" should be slightly
    shorter, so that a definite reply arrives in time.

    Any local user can bind the port of a stopped node, so a TCP server on this host gets a request only if
    `is_trusted_uid` accepts its owner. With `must_be_local`, a server on another host gets none: if
    "command_host" were a virtual IP, a standby would otherwise report the leader's state as its own.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        timeout_s: float = 5.0,
        is_trusted_uid: Callable[[int], bool] | None = None,
        must_be_local: bool = False,
    ) -> None:
        self._is_trusted_uid = is_trusted_uid
        self._must_be_local = must_be_local
        self._endpoints = endpoints
        self.timeout_s = timeout_s
        self._sock: socket.socket | None = None
        self._pid = 0  # the process that opened `_sock`
        self.where = ""  # the connected endpoint, for messages
        self._lines = LineReader(protocol.REPLY_LIMIT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def close_if_broken(self) -> None:
        """Drop an idle connection that must not carry another request.

        If the daemon has closed it, a write's outcome would be unknown. If it was inherited through `fork`,
        two processes would read each other's replies.
        """
        if self._sock is not None:
            poller = select.poll()
            poller.register(self._sock, select.POLLIN)
            if self._pid != os.getpid() or poller.poll(0):
                self.close()

    def call(
        self, action: ApiAction[RequestT, ReplyT], request: RequestT, *, daemon_timeout_s: float | None = None
    ) -> ReplyT:
        """Send a request and return its reply; raise `CommandError` for an error reply. See also `request`.

        The pages of a streamed list are joined into one reply; the timeout applies to each page. By default
        the daemon gets slightly less time than the client waits, so that a definite reply arrives.
        """
        timeout_ms = max(1, round((daemon_timeout_s or self.timeout_s - _GRACE_S) * 1000))
        reply = self.request(action.message(request, timeout_ms))
        if not reply.get("ok"):
            raise from_reply(reply)
        if "stream" in reply:
            field = reply.pop("stream")
            reply.update({field: [], "more": True})
            while reply["more"]:
                page = self._read_reply(time.monotonic() + self.timeout_s, is_read_only=True)
                reply[field] += page[field]
                reply["more"] = page["more"]
        del reply["ok"]
        try:
            return codec.decode(action.reply_type, reply, lenient=Trait.REPORT in action.traits)
        except codec.DecodeError as error:
            raise self._no_reply(
                f"invalid reply: {error}",
                ConnectFailure.BAD_REPLY,
                is_read_only=Trait.READ_ONLY in action.traits,
            ) from None

    def receive(self, size: int) -> Iterator[bytes]:
        """Yield the `size` bytes that follow the last reply, in chunks. The timeout applies to each chunk.

        Raises `Unreachable` if the stream ends early or stalls.
        """
        remaining = size
        chunk = self._lines.contents[:size]
        while True:
            yield chunk
            remaining -= len(chunk)
            if not remaining:
                return
            try:
                self._connected.settimeout(self.timeout_s)
                chunk = self._connected.recv(min(remaining, 1 << 18))
            except OSError as error:
                raise DaemonUnreachable(
                    f"{self.where}: {_reason(error)} with {remaining} bytes remaining",
                    ConnectFailure.BAD_REPLY,
                ) from None
            if not chunk:
                raise DaemonUnreachable(
                    f"{self.where}: connection closed with {remaining} bytes remaining",
                    ConnectFailure.BAD_REPLY,
                )

    def request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send one JSON object and return the reply object, whether its "ok" is true or false.

        Raises `Unreachable` if nothing was changed, or `OutcomeUnknown` if a write was sent but no reply
        arrived.
        """
        deadline_s = time.monotonic() + self.timeout_s
        if self._sock is None:
            self._connect(deadline_s)
            self._pid = os.getpid()
        is_read_only = has_trait(request.get("action", ""), Trait.READ_ONLY)
        return self._exchange(request, deadline_s, is_read_only=is_read_only)

    @property
    def _connected(self) -> socket.socket:
        return not_none(self._sock)

    def _connect(self, deadline_s: float) -> None:
        problems = []
        errnos = set()
        for endpoint in self._endpoints:
            where = endpoint[1] if endpoint[0] == "unix" else f"{endpoint[1]}:{endpoint[2]}"
            try:
                self._sock = _connect(endpoint, deadline_s)
                self.where = where
                self._lines = LineReader(protocol.REPLY_LIMIT)
                if endpoint[0] == "tcp":
                    self._verify_server()
                return
            except (OSError, UnicodeError) as error:
                self.close()
                problems.append(f"{where} ({_reason(error)})")
                errnos.add(getattr(error, "errno", None))
        cause = next((cause for number, cause in _CAUSES.items() if number in errnos), ConnectFailure.ABSENT)
        raise DaemonUnreachable(f"no daemon at {' or '.join(problems)}", cause)

    def _verify_server(self) -> None:
        """Raise `Unreachable` or `OSError` unless the TCP server may be the node."""
        ours = self._connected.getsockname()[0]
        theirs = self._connected.getpeername()[0]
        if ours == theirs or is_loopback(theirs):
            if self._is_trusted_uid:
                self._verify_owner(self._is_trusted_uid)
        elif self._must_be_local:
            self.close()
            raise DaemonUnreachable(
                f"the port {self.where} is on another host, so no request was sent", ConnectFailure.NOT_LOCAL
            )

    def _verify_owner(self, is_trusted_uid: Callable[[int], bool]) -> None:
        """Raise `Unreachable` unless the listening socket belongs to a user who can run the node."""
        from raftctl.net.sockets import listeners

        uids = listeners(*self._connected.getpeername()[:2])
        untrusted = [uid for uid in uids if not is_trusted_uid(uid)]
        if untrusted or not uids:
            self.close()
            owner = f"untrusted uid {untrusted[0]}" if untrusted else "an unknown process"
            raise DaemonUnreachable(
                f"the port {self.where} is held by {owner}, so no request was sent", ConnectFailure.WRONG_USER
            )

    def _exchange(self, request: dict[str, Any], deadline_s: float, *, is_read_only: bool) -> dict[str, Any]:
        data = json.dumps(request).encode("ascii") + b"\n"
        # If the client exits before the reply, a reset tells the node to abandon the request. A FIN would
        # not, because a client that has sent one can still read.
        self._connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        send_error = None
        try:
            self._connected.settimeout(time_left_s(deadline_s))
            self._connected.sendall(data)
        except OSError as error:
            send_error = error
        # Read even if sending failed: the node may have sent the reason before it closed.
        return self._read_reply(deadline_s, is_read_only=is_read_only, send_error=send_error)

    def _read_reply(
        self, deadline_s: float, *, is_read_only: bool, send_error: OSError | None = None
    ) -> dict[str, Any]:
        cause = ConnectFailure.BAD_REPLY
        try:
            line = self._read_line(deadline_s)
            reply = json.loads(line)
            if isinstance(reply, dict):
                self._connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _FIN)
                return reply
            reason = "not a JSON object"
        except (OSError, ProtocolError, ValueError, RecursionError) as error:
            failure = send_error or error
            reason = _reason(failure) if isinstance(failure, (OSError, ProtocolError)) else "invalid JSON"
            if isinstance(failure, socket.timeout):
                cause = ConnectFailure.TIMEOUT
        raise self._no_reply(reason, cause, is_read_only=is_read_only)

    def _no_reply(self, reason: str, cause: ConnectFailure, *, is_read_only: bool) -> RaftctlError:
        """Close the connection, and return the error for a request that got no usable reply."""
        self.close()
        if is_read_only:
            return DaemonUnreachable(f"no reply from {self.where} ({reason})", cause)
        return OutcomeUnknown(
            f"no reply from {self.where} ({reason}): the request may or may not have taken "
            "effect; check raftctl status before retrying"
        )

    def _read_line(self, deadline_s: float) -> bytes:
        while True:
            line = self._lines.next_line()
            if line is not None:
                return line
            self._connected.settimeout(time_left_s(deadline_s))
            data = self._connected.recv(65536)
            if not data:
                raise ConnectionAbortedError(None, "connection closed")
            self._lines.receive(data)


def _dial(host: str, port: int, deadline_s: float) -> socket.socket:
    """Connect to the first reachable address of `host`. All attempts share the deadline."""
    last_error = OSError(errno.EHOSTUNREACH, "no address")
    for *_, sockaddr in resolve_host(host, port, deadline_s):
        # A link-local address needs its interface.
        address = f"{sockaddr[0]}%{sockaddr[3]}" if len(sockaddr) == 4 and sockaddr[3] else sockaddr[0]
        try:
            return socket.create_connection((address, port), timeout=time_left_s(deadline_s))
        except OSError as error:
            last_error = error
    raise last_error


def _connect(endpoint: Endpoint, deadline_s: float) -> socket.socket:
    if endpoint[0] == "tcp":
        sock = _dial(endpoint[1], endpoint[2], deadline_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(time_left_s(deadline_s))
        unix_socket.connect_command(sock, endpoint[1])
    except OSError:
        sock.close()
        raise
    return sock


def _reason(error: Exception) -> str:
    if isinstance(error, socket.timeout):
        return "timed out"
    if isinstance(error, (socket.gaierror, UnicodeError)):
        return "unknown name"
    return str(getattr(error, "strerror", None) or error).lower()


# --- the public API, documented in raftctl(3)

DEFAULT_TIMEOUT_S = 5.0
# A blocking read is repeated after this long, which detects a node that has been cut off from the leader.
MAX_WAIT_S = 20.0
_TRANSIENT = (
    ErrorCode.NO_LEADER,
    ErrorCode.NOT_INITIALIZED,
    ErrorCode.CLUSTER_CONFLICT,
    ErrorCode.TIMEOUT,
    ErrorCode.BUSY,
    ErrorCode.STOPPING,
    ErrorCode.UNKNOWN_OUTCOME,
)


class NothingChanged(RaftctlError):
    """The request failed and had no effect. `code` and `reason` are the daemon's, if it replied."""

    def __init__(self, error: RaftctlError) -> None:
        super().__init__(str(error))
        reply = error if isinstance(error, CommandError) else None
        self.exit_status = error.exit_status
        self.code: str | None = reply.code.value if reply else None
        self.reason: str | None = reply.reason if reply else None
        self.hint = reply.hint if reply else ""


class Unavailable(NothingChanged):
    """The daemon is down, or the cluster has no leader. A later attempt may succeed."""


class CompareFailed(NothingChanged):
    """The key does not have the expected revision. `revision` is its current one, 0 if it is absent."""

    def __init__(self, error: CommandError) -> None:
        super().__init__(error)
        self.revision = error.revision or 0


class Item(NamedTuple):
    """A key, its value, and the revision of the write that set it."""

    key: str
    value: bytes
    revision: int


class KeySnapshot(NamedTuple):
    """The result of `Client.poll`. `version` changes whenever `items` does."""

    version: str
    items: tuple[Item, ...]
    ages_ms: dict[str, int]
    unchanged_ms: int

    @property
    def item(self) -> Item | None:
        """The item, if a single key was read and it exists."""
        return self.items[0] if self.items else None

    @property
    def revision(self) -> int:
        return self.items[0].revision if self.items else 0

    def age_ms(self, key: str) -> int:
        """Return a lower bound on the time since `key`, one of raftctl's own, was last written."""
        return self.ages_ms.get(key, self.unchanged_ms)


def connect(
    config: str | os.PathLike[str] | None = None,
    *,
    node: str | None = None,
    timeout: float = DEFAULT_TIMEOUT_S,
) -> Client:
    """Return a client for this host's daemon. `config` and `node` are as --config and --node.

    Raises `RaftctlError` if the configuration cannot be read. The first request opens the connection.
    """
    path = None if config is None else os.fspath(config)
    return Client(find_any(argparse.Namespace(config=path, node=node, timeout=timeout)), timeout)


class Client:
    """A client of one daemon, which connects as needed. Thread-safe, and usable after `fork`.

    `timeout` limits each request, in seconds. A failed request raises `NothingChanged` or, if it is a write
    that may still take effect, `OutcomeUnknown`. A key that is not a `str` raises `TypeError`.
    """

    def __init__(self, daemon: Daemon, timeout: float = DEFAULT_TIMEOUT_S) -> None:
        _import_all(_FOR_REQUESTS)
        self._daemon = daemon
        self.timeout = timeout
        # A request takes a connection out of this list, so none is shared. `pop` and `append` are atomic,
        # whereas a lock would make requests wait for a watch, and could be inherited while it is held.
        self._idle: list[CommandClient] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections that no request is using. Another request opens a new one."""
        while connection := self._take_idle():
            connection.close()

    def state(self) -> str:
        """Return the node's state, as `raftctl state` prints it. At most one node is "LEADER"."""
        return self._call(actions.STATE, Empty()).state

    def is_leader(self) -> bool:
        return self.state() == "LEADER"

    def status(self) -> StatusReply:
        """Return the report of `raftctl status --json` as a record."""
        return self._call(actions.STATUS, actions.StatusRequest())

    def get(self, key: str, *, stale: bool = False) -> Item | None:
        """Return the item, or None if the key does not exist. Linearizable unless `stale`."""
        try:
            return _item(self._call(actions.GET, actions.GetRequest(_checked(key), stale)))
        except NothingChanged as error:
            if error.code != ErrorCode.NOT_FOUND.value:
                raise
            return None

    def items(self, prefix: str = "") -> list[Item]:
        """Return the items whose keys start with `prefix`, in key order, from a single point in time."""
        reply = self._call(actions.READ, actions.ReadRequest(prefix=_checked(prefix), stream=True))
        return list(map(_item, reply.entries))

    def put(self, key: str, value: bytes | str, *, if_revision: int | None = None) -> int:
        """Set `key` and return its new revision. A `str` is stored as UTF-8.

        With `if_revision`, raise `CompareFailed` unless the key has that revision; 0 means absent.
        """
        data = value.encode() if isinstance(value, str) else value
        request = actions.PutRequest(_checked(key), *actions.encode_value(data), if_revision)
        return self._call(actions.PUT, request).revision

    def delete(self, key: str, *, if_revision: int | None = None) -> bool:
        """Delete `key`, and return False if it did not exist. `if_revision` is as for `put`."""
        try:
            self._call(actions.DELETE, actions.DeleteRequest(_checked(key), if_revision))
        except NothingChanged as error:
            if error.code != ErrorCode.NOT_FOUND.value:
                raise
            return False
        return True

    def watch(self, key: str, *, prefix: bool = False) -> Iterator[list[Item]]:
        """Yield the items under `key` now, and again after each change; [] if there are none.

        Intermediate states may be skipped, but never the latest. After the first state, outages are waited
        out instead of raising `Unavailable`.
        """
        state = self.poll(key, prefix=prefix, wait_s=MAX_WAIT_S)
        while True:
            yield list(state.items)
            version = state.version
            while state.version == version:
                try:
                    state = self.poll(key, prefix=prefix, since=state, wait_s=MAX_WAIT_S)
                except Unavailable:
                    time.sleep(_RETRY_S)

    def poll(
        self,
        key: str,
        *,
        prefix: bool = False,
        since: KeySnapshot | None = None,
        wait_s: float = 0.0,
        until_leader: bool = False,
    ) -> KeySnapshot:
        """Do one linearizable read that blocks while the state is still `since`. Not a stable interface.

        It returns after at most `wait_s` or `MAX_WAIT_S` and, with `until_leader`, once this node is LEADER.
        """
        wait_s = min(max(wait_s, 0.0), MAX_WAIT_S)
        request = actions.WatchRequest(
            _checked(key), prefix, since.version if since else "", math.ceil(wait_s * 1000), until_leader
        )
        reply = self._call(actions.WATCH, request, wait_s)
        items = since.items if since and since.version == reply.version else tuple(map(_item, reply.entries))
        return KeySnapshot(reply.version, items, reply.ages_ms, reply.unchanged_ms)

    def _take_idle(self) -> CommandClient | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _call(self, action: ApiAction[RequestT, ReplyT], request: RequestT, wait_s: float = 0.0) -> ReplyT:
        connection = self._take_idle() or self._daemon.client(self.timeout)
        connection.close_if_broken()
        connection.timeout_s = self.timeout + wait_s + _GRACE_S
        try:
            return connection.call(action, request, daemon_timeout_s=self.timeout)
        except DaemonUnreachable as error:
            explained = Unreachable(self._daemon.explain(str(error), error.cause))
            raise (NothingChanged if error.is_access_problem else Unavailable)(explained) from None
        except CommandError as error:
            if error.code is ErrorCode.UNKNOWN_OUTCOME and Trait.READ_ONLY not in action.traits:
                raise OutcomeUnknown(f"{error}; {error.hint}") from None
            if error.code is ErrorCode.COMPARE_FAILED:
                raise CompareFailed(error) from None
            raise (Unavailable if error.code in _TRANSIENT else NothingChanged)(error) from None
        except BaseException:
            # A signal handler may raise anything. The next request must not read the reply to this one.
            connection.close()
            raise
        finally:
            self._idle.append(connection)


def _checked(key: str) -> str:
    if not isinstance(key, str):
        raise TypeError(f"a key or prefix must be str, not {type(key).__name__}")
    return key


def _item(entry: actions.KeyValue) -> Item:
    return Item(entry.key, entry.data, entry.revision)
