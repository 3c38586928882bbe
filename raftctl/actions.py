"""The requests of the client protocol (raftctl-protocol(7)): their records, and the table of actions.

Client and server share the table. To add a request, define its records, add a row, and give it a handler in
`server/api.py`.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import functools
import importlib
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Optional, TypeVar

from raftctl.failover.notify.history_entry import HistoryEntry
from raftctl.kv.rules import VALUE_LIMIT
from raftctl.net.protocol import DEFAULT_ENTRIES, MAX_SWITCHOVER_MS, MAX_TIMEOUT_MS, CommandError
from raftctl.util import codec
from raftctl.util.error_codes import ErrorCode

if TYPE_CHECKING:
    from raftctl.config.pending import PendingChanges
    from raftctl.net.permissions import Caller
    from raftctl.observe.doctor import DoctorReply
    from raftctl.observe.report import StateReply, StatusReply

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")

# JSON needs up to 6 bytes per character, so a longer value might not fit on a line as text.
_TEXT_LIMIT = VALUE_LIMIT // 2


class Empty(NamedTuple):
    """A request or reply without fields."""


# --- observing


class ChangesRequest(NamedTuple):
    with_hazards: bool = False  # this takes as long as the preflight


class StatusRequest(NamedTuple):
    no_output: bool = False  # omit the output of scripts


class HistoryRequest(NamedTuple):
    limit: int = DEFAULT_ENTRIES


class HistoryReply(NamedTuple):
    entries: tuple[HistoryEntry, ...]  # oldest first


class WaitCondition(enum.Enum):
    LEADER = "leader"
    QUORUM = "quorum"
    MEMBER = "member"
    STATE = "state"


class WaitRequest(NamedTuple):
    for_: WaitCondition
    member: Optional[str] = None
    states: Optional[tuple[str, ...]] = None


class WaitReply(NamedTuple):
    waited_ms: int
    leader: Optional[str]
    term: int


# --- the store


class Encoding(enum.Enum):
    BASE64 = "base64"


def encode_value(value: bytes) -> tuple[str, Encoding | None]:
    """Return the members "value" and "encoding" that represent `value` in a request."""
    if len(value) <= _TEXT_LIMIT:
        with contextlib.suppress(UnicodeDecodeError):
            return value.decode(), None
    return base64.b64encode(value).decode(), Encoding.BASE64


def decode_value(text: str, encoding: Encoding | None) -> bytes:
    """Return the bytes that the members "value" and "encoding" represent; raise `CommandError`."""
    try:
        return base64.b64decode(text, validate=True) if encoding else text.encode()
    except ValueError as error:
        raise CommandError(
            ErrorCode.BAD_REQUEST, f'"value" is not valid {"base64" if encoding else "UTF-8 text"}'
        ) from error


class GetRequest(NamedTuple):
    key: str
    stale: bool = False  # read the node's local copy


class KeyValue(NamedTuple):
    key: str
    value: str
    revision: int
    encoding: Optional[Encoding] = None

    @property
    def data(self) -> bytes:
        """The value as it was stored."""
        return decode_value(self.value, self.encoding)


class PutRequest(NamedTuple):
    key: str
    value: str
    encoding: Optional[Encoding] = None
    if_rev: Optional[int] = None  # 0: the key must be absent
    if_absent: bool = False


class DeleteRequest(NamedTuple):
    key: str
    if_rev: Optional[int] = None


class WriteReply(NamedTuple):
    revision: int


class KeysRequest(NamedTuple):
    prefix: str = ""
    after: str = ""
    stale: bool = False
    stream: bool = False  # send all pages; the client joins them into one reply


class KeysReply(NamedTuple):
    keys: tuple[str, ...]
    more: bool
    undecided: tuple[str, ...] = ()  # absent keys whose last write may or may not be committed


class ReadRequest(NamedTuple):
    """Like `KeysRequest`; `keys` limits the reply to those keys."""

    keys: Optional[tuple[str, ...]] = None
    prefix: str = ""
    after: str = ""
    stale: bool = False
    stream: bool = False
    packed: bool = False  # with `stream`: send the values as raw bytes, which JSON would be slow to escape


class PackedEntry(NamedTuple):
    """What the client returns in place of a `KeyValue` if the daemon has sent packed pages."""

    key: str
    revision: int
    data: bytes


class ReadReply(NamedTuple):
    entries: tuple[KeyValue, ...]
    more: bool
    undecided: tuple[str, ...] = ()


# The `reason` of the error that refuses a watcher.
TOO_MANY_WATCHERS = "too_many_watchers"
MAX_WATCH_MS = 60_000


class WatchRequest(NamedTuple):
    key: str
    prefix: bool = False  # `key` is a prefix
    version: str = ""  # from the previous reply
    wait_ms: int = 0  # how long to wait for another version
    until_leader: bool = False  # also stop waiting if this node is LEADER


class WatchReply(NamedTuple):
    """Always streamed. `entries` is empty if `version` is that of the request."""

    version: str
    ages_ms: dict[str, int]  # since the node applied each key under raftctl/
    unchanged_ms: int  # the age of such keys that `ages_ms` does not list
    entries: tuple[KeyValue, ...]


class BackupRequest(NamedTuple):
    stale: bool = False


class BackupReply(NamedTuple):
    size: int  # bytes that follow the reply
    revision: int
    term: int
    keys: int
    undecided: int  # later log entries, which may or may not be committed


# --- membership


class BootstrapReply(NamedTuple):
    cluster_id: str
    members: tuple[str, ...]


class JoinClusterRequest(NamedTuple):
    address: str
    discard_data: bool = False


class JoinClusterReply(NamedTuple):
    accepted: bool


class RemoveRequest(NamedTuple):
    address: str  # or a member's name
    force: bool = False


class RemoveReply(NamedTuple):
    address: str
    members: tuple[str, ...]  # those that remain


class UpgradeReply(NamedTuple):
    format_level: int


# --- switchover and maintenance


class TransferRequest(NamedTuple):
    to: Optional[str] = None  # None: the best candidate
    for_restart: bool = False  # the leader restarts anyway, so a loss of its database does not refuse this


class LeaderReply(NamedTuple):
    leader: str


class PromoteRequest(NamedTuple):
    member: str
    offer: Optional[str] = None  # as in the status that the operator has seen; None: as it is now


class FencedRequest(NamedTuple):
    member: str


class FencedReply(NamedTuple):
    member: str


class ServerFence(NamedTuple):
    address: str
    has_fence: bool = False
    has_test: bool = False


class FenceTestReply(NamedTuple):
    servers: tuple[ServerFence, ...]


class DrainRequest(NamedTuple):
    member: Optional[str] = None  # None: the node that receives the request
    force: bool = False


class DrainReply(NamedTuple):
    drained: bool
    problem: Optional[str] = None  # why the node is still the leader


class UndrainRequest(NamedTuple):
    member: Optional[str] = None


class UndrainReply(NamedTuple):
    drained: bool


class ClearRequest(NamedTuple):
    member: Optional[str] = None


class RebuildRequest(NamedTuple):
    member: Optional[str] = None


class PauseReply(NamedTuple):
    paused: bool
    changed: bool
    runs_at: Optional[str]


# --- the table


class Trait(enum.Enum):
    """A property of an action."""

    PUBLIC = enum.auto()  # needs no permission
    READ_ONLY = enum.auto()  # changes nothing, so a lost reply is harmless
    ALWAYS_SERVED = enum.auto()  # served even while the node is stopping or cannot listen yet
    STORE = enum.auto()  # a stopping node still serves it to clients on its own host
    AUDITED = enum.auto()  # recorded in the history, with the client's name
    REPORT = enum.auto()  # the client skips parts of the reply that only a later release knows


class ApiAction(Generic[RequestT, ReplyT]):
    """A row of the table. `name` is the "action" on the wire; `max_timeout_ms` limits "timeoutMs".

    `reply_type` may be a dotted name, which is imported on first use. Importing the status records would
    double the startup time of `raftctl get`.
    """

    def __init__(
        self,
        name: str,
        request_type: type[RequestT],
        reply_type: type[ReplyT] | str,
        *traits: Trait,
        max_timeout_ms: int = MAX_TIMEOUT_MS,
    ) -> None:
        self.name = name
        self.request_type = request_type
        self._reply_type = reply_type
        self.traits = traits
        self.max_timeout_ms = max_timeout_ms
        self.is_audited = Trait.AUDITED in traits  # enum lookups are slow before Python 3.12
        ACTIONS[name] = self

    @functools.cached_property
    def reply_type(self) -> type[ReplyT]:
        if not isinstance(self._reply_type, str):
            return self._reply_type
        module, _, name = self._reply_type.rpartition(".")
        record_type: type[ReplyT] = getattr(importlib.import_module(module), name)
        return record_type

    def message(self, request: RequestT, timeout_ms: int) -> dict[str, Any]:
        """Return the JSON object that sends `request`."""
        return {"action": self.name, **without_nulls(request), "timeoutMs": timeout_ms}


ACTIONS: dict[str, ApiAction[Any, Any]] = {}

_OBSERVE = Trait.READ_ONLY, Trait.ALWAYS_SERVED, Trait.REPORT

STATE: ApiAction[Empty, StateReply] = ApiAction(
    "state", Empty, "raftctl.observe.report.StateReply", Trait.PUBLIC, *_OBSERVE
)
STATUS: ApiAction[StatusRequest, StatusReply] = ApiAction(
    "status", StatusRequest, "raftctl.observe.report.StatusReply", Trait.PUBLIC, *_OBSERVE
)
DOCTOR: ApiAction[Empty, DoctorReply] = ApiAction(
    "doctor", Empty, "raftctl.observe.doctor.DoctorReply", *_OBSERVE
)
WAIT = ApiAction("wait", WaitRequest, WaitReply, Trait.PUBLIC, *_OBSERVE)
HISTORY = ApiAction("history", HistoryRequest, HistoryReply, *_OBSERVE)
CHANGES: ApiAction[ChangesRequest, PendingChanges] = ApiAction(
    "changes", ChangesRequest, "raftctl.config.pending.PendingChanges", *_OBSERVE
)

GET = ApiAction("get", GetRequest, KeyValue, Trait.STORE, Trait.READ_ONLY)
KEYS = ApiAction("keys", KeysRequest, KeysReply, Trait.STORE, Trait.READ_ONLY)
READ = ApiAction("read", ReadRequest, ReadReply, Trait.STORE, Trait.READ_ONLY)
WATCH = ApiAction("watch", WatchRequest, WatchReply, Trait.STORE, Trait.READ_ONLY)
BACKUP = ApiAction("backup", BackupRequest, BackupReply, Trait.STORE, Trait.READ_ONLY)
PUT = ApiAction("put", PutRequest, WriteReply, Trait.STORE)
DELETE = ApiAction("del", DeleteRequest, WriteReply, Trait.STORE)

BOOTSTRAP = ApiAction("bootstrap", Empty, BootstrapReply, Trait.AUDITED)
JOIN = ApiAction("join", JoinClusterRequest, JoinClusterReply, Trait.AUDITED)
REMOVE = ApiAction("remove", RemoveRequest, RemoveReply, Trait.AUDITED)
UPGRADE = ApiAction("upgrade", Empty, UpgradeReply, Trait.AUDITED)
TRANSFER = ApiAction(
    "transfer", TransferRequest, LeaderReply, Trait.AUDITED, max_timeout_ms=MAX_SWITCHOVER_MS
)
PROMOTE = ApiAction("promote", PromoteRequest, LeaderReply, Trait.AUDITED, max_timeout_ms=MAX_SWITCHOVER_MS)
RERUN = ApiAction("rerun", Empty, LeaderReply, Trait.AUDITED)
RELOAD = ApiAction("reload", Empty, Empty, Trait.AUDITED, Trait.ALWAYS_SERVED)
FENCED = ApiAction("fenced", FencedRequest, FencedReply, Trait.AUDITED)
FENCE_TEST = ApiAction("fencetest", Empty, FenceTestReply, Trait.AUDITED)
DRAIN = ApiAction("drain", DrainRequest, DrainReply, Trait.AUDITED, max_timeout_ms=MAX_SWITCHOVER_MS)
UNDRAIN = ApiAction("undrain", UndrainRequest, UndrainReply, Trait.AUDITED)
CLEAR = ApiAction("clear", ClearRequest, Empty, Trait.AUDITED)
REBUILD = ApiAction("rebuild", RebuildRequest, Empty, Trait.AUDITED)
PAUSE = ApiAction("pause", Empty, PauseReply, Trait.AUDITED)
RESUME = ApiAction("resume", Empty, PauseReply, Trait.AUDITED)


def has_trait(name: str, trait: Trait) -> bool:
    """Return True if `name` is a known action that has `trait`."""
    return name in ACTIONS and trait in ACTIONS[name].traits


def authorize(name: str, caller: Caller) -> None:
    """Raise `CommandError` unless `caller` may use the action `name`."""
    if caller.can_write or has_trait(name, Trait.PUBLIC):
        return
    if caller.transport == "tcp":
        raise CommandError(
            ErrorCode.NOT_ALLOWED,
            "the command port answers only state, status and wait",
            hint="run raftctl on the node's host, as root or in the group raftctl, so that it uses the unix "
            "socket; from another host, use ssh",
        )
    raise CommandError(ErrorCode.NOT_ALLOWED, f"permission denied for {caller.who}")


def without_nulls(record: object) -> dict[str, Any]:
    """Return the JSON object of `record` without the members that are null."""
    return {name: value for name, value in codec.encode(record).items() if value is not None}
