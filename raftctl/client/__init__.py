"""The client of the command protocol. `connect` and `Client` are the public Python API; see raftctl(3).

They are built on two modules, whose entry points are exported here for the CLI:

- `discovery` finds the daemon.
- `transport` sends it requests.

The public classes are defined here because their module's name appears in pickles and tracebacks. Keep
imports light, because they slow down every command that a cron job or a hook runs.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftctl import actions
from raftctl.actions import ApiAction, Empty, ReplyT, RequestT, Trait
from raftctl.client.discovery import RETRY_S, Daemon, Selection, at, find, find_all, find_any, locate_daemon
from raftctl.client.transport import GRACE_S, CommandClient, ConnectFailure, DaemonUnreachable
from raftctl.net.protocol import CommandError
from raftctl.util import node_states
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import (
    OutcomeUnknown,
    RaftctlError,
    Unreachable,
    full_text,
    join_clauses,
)

if TYPE_CHECKING:
    from typing_extensions import Self

    from raftctl.observe.report import StatusReply

__all__ = [
    "DEFAULT_TIMEOUT_S",
    "MAX_WAIT_S",
    "Client",
    "CommandClient",
    "CompareFailed",
    "ConnectFailure",
    "Daemon",
    "DaemonUnreachable",
    "Item",
    "KeySnapshot",
    "NothingChanged",
    "Selection",
    "Unavailable",
    "at",
    "connect",
    "find",
    "find_all",
    "find_any",
    "locate_daemon",
    "preload",
]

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
# The modules that are imported on demand, to keep short commands fast; see `preload`.
_FOR_REQUESTS = ("raftctl.ipc", "raftctl.net.permissions", "raftctl.net.sockets", "raftctl.observe.report")
_FOR_LOCATING = ("raftctl.config.loader", "raftctl.storage.datadir_origin")


class NothingChanged(RaftctlError):
    """The request failed and had no effect. `code` and `reason` are the daemon's, if it replied."""

    def __init__(self, error: RaftctlError) -> None:
        super().__init__(str(error))
        reply = error if isinstance(error, CommandError) else None
        self.exit_status = error.exit_status
        self.code: str | None = reply.code.value if reply else None
        self.reason: str | None = reply.reason if reply else None
        self.hint = reply.hint if reply else ""

    def __str__(self) -> str:
        return join_clauses(self.cause, self.outcome)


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
    return Client(find_any(Selection(path, node, timeout)), timeout)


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
        return self.state() == node_states.LEADER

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
        request = actions.ReadRequest(prefix=_checked(prefix), stream=True, packed=True)
        return list(map(_item, self._call(actions.READ, request).entries))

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
                    time.sleep(RETRY_S)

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
        connection.timeout_s = self.timeout + wait_s + GRACE_S
        try:
            return connection.call(action, request, daemon_timeout_s=self.timeout)
        except DaemonUnreachable as error:
            explained = Unreachable(self._daemon.explain(str(error), error.failure))
            raise (NothingChanged if error.is_access_problem else Unavailable)(explained) from None
        except CommandError as error:
            if error.code is ErrorCode.UNKNOWN_OUTCOME and Trait.READ_ONLY not in action.traits:
                raise OutcomeUnknown(full_text(error)) from None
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


def preload() -> None:
    """Import now what this package would import on demand, as a process that may outlive an upgrade must.

    A zipapp is reopened for each import, which fails once the file has been replaced (pitfall 10.1).
    """
    _import_all((*_FOR_REQUESTS, *_FOR_LOCATING))
    with contextlib.suppress(ImportError):  # the loader reports that, if there is a secret
        importlib.import_module("raftctl.util.tls")


def _import_all(modules: Sequence[str]) -> None:
    for name in modules:
        importlib.import_module(name)
