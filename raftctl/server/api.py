"""Routes client requests (`raftctl/actions.py`) to their handlers, and handles status and store requests.

Operator requests are handled in `admin.py`, and `wait` in `wait_conditions.py`. Handlers run in the command
server's threads. They reply from local state or post a request to the node, which sends the replies to
single-key reads and writes itself (`inbox.py`).
"""

from __future__ import annotations

import base64
import time
from collections.abc import Iterable, Iterator
from typing import Any, Callable, NamedTuple, Optional, TypeVar, Union

from raftctl import actions, ipc
from raftctl.actions import (
    MAX_WATCH_MS,
    TOO_MANY_WATCHERS,
    ApiAction,
    BackupReply,
    BackupRequest,
    DeleteRequest,
    Empty,
    GetRequest,
    HistoryReply,
    HistoryRequest,
    KeysRequest,
    PutRequest,
    ReadRequest,
    ReplyT,
    RequestT,
    StatusRequest,
    Trait,
    WaitReply,
    WaitRequest,
    WatchRequest,
    authorize,
    decode_value,
)
from raftctl.cluster.store.key_changes import KeyRange
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.kv import command_format, rules
from raftctl.kv.state_machine import Store
from raftctl.net import rpc
from raftctl.net.acceptor import SPARE
from raftctl.net.permissions import Caller
from raftctl.net.protocol import (
    DEFAULT_TIMEOUT_MS,
    MAX_HISTORY_ENTRIES,
    CommandError,
)
from raftctl.net.rpc import Pending, Stream, to_json
from raftctl.observe.doctor import DoctorReply, DoctorReport
from raftctl.observe.history import History
from raftctl.observe.report import StateReply, StatusReply
from raftctl.server.admin import AdminHandlers, ClusterJoiner, DrainHandlers, PauseHandlers
from raftctl.server.config_requests import ConfigHandlers
from raftctl.server.doctor import examine_cluster
from raftctl.server.fence_requests import FenceTestHandlers
from raftctl.server.inbox import Inbox, PendingRequests
from raftctl.server.node_handle import NodeHandle
from raftctl.server.peer_calls import REPORT_TIMEOUT_S, STATUS, fetch_reports
from raftctl.server.status import ReplyBuilder
from raftctl.server.wait_conditions import ConditionWaiter
from raftctl.server.watches import Watches
from raftctl.storage.snapshots import encode, file_size
from raftctl.util import codec, node_states
from raftctl.util.error_codes import ErrorCode

_Object = dict[str, Any]
# As `RequestHandler` in net/rpc.py.
_Reply = Union[_Object, str, Pending, Stream, None]
_Found = TypeVar("_Found")

# Keys per page. At the maximum key length a page takes 6 MiB, below the protocol's REPLY_LIMIT of 8 MiB.
MAX_PAGE_KEYS = 1000
# A `read` page ends with the entry that reaches this size. JSON encoding can expand it sixfold.
_PAGE_BYTES = 512 * 1024
# How long `history` waits for the newest entries to be flushed, since the disk may hang.
_FLUSH_S = 1.0
# The interval between checks of whether this node has caught up with the leader.
_CATCH_UP_POLL_S = 0.01
# The request fields that name the target member, for the audit entry.
_MEMBER_FIELDS = ("address", "to", "member")


# `handler(request, timeout_s, caller)` returns the reply record. To save CPU time, store handlers return the
# reply's members as JSON text instead.
_Handler = Callable[[RequestT, float, Caller], Union[ReplyT, str, Pending, Stream, None]]


class _Route(NamedTuple):
    action: ApiAction[Any, Any]
    run: _Handler[Any, Any]
    run_nonblocking: Optional[_Handler[Any, Any]]


def _route(
    action: ApiAction[RequestT, ReplyT],
    run: _Handler[RequestT, ReplyT],
    run_nonblocking: _Handler[RequestT, ReplyT] | None = None,
) -> _Route:
    """Bind an action to its handlers, so that mypy checks their types.

    `run` may block for minutes. A thread that must not block calls `run_nonblocking`, if there is one; it
    returns None if the request needs `run`.
    """
    return _Route(action, run, run_nonblocking)


class CommandHandlers:
    """Handles client requests. The command server calls `handle` from many threads at once.

    Stale reads bypass the event loop: `find(key)` reads the store's dictionary while a tick may be writing to
    it. Two invariants hold:

    *A stale read never returns older data than an earlier one, or than a write that this leader has
    acknowledged.* Entries are applied in order, and before they are acknowledged. An entry replaces a key's
    value and revision together; a snapshot replaces the whole store.

    *"Unknown" is never reported as "not found".* A missing key is looked up again within a tick, because
    another tick may be replacing it, and because uncommitted entries can be read only within a tick.
    """

    def __init__(
        self,
        inbox: Inbox,
        handle: NodeHandle,
        replies: ReplyBuilder,
        joining: ClusterJoiner,
        history: History,
        report: Callable[[float], DoctorReport],
        notify: Callable[[ipc.FromNode], None],
    ) -> None:
        """`report` is `DoctorReporter.make`. `notify` sends a message to the supervisor."""
        self._handle = handle
        self._replies = replies
        self._history = history
        self._report = report
        self._pending = PendingRequests(inbox, handle.lease_left_s)
        self.deliver = self._pending.deliver
        self.watches = Watches(inbox, handle)
        self.stopping = False
        # Why this node cannot listen on its address yet, or "" once it is listening.
        self.cannot_listen = ""
        admin = AdminHandlers(handle, replies, self._pending, joining, notify)
        pausing = self.pausing = PauseHandlers(handle, self._pending)
        draining = DrainHandlers(handle, replies, self._pending, inbox, admin.switch_over)
        configuring = ConfigHandlers(handle, notify)
        self.fence_tests = FenceTestHandlers(handle, self._pending, notify)
        self._routes = {
            route.action.name: route
            for route in (
                _route(actions.STATE, self._state, self._state_nonblocking),
                _route(actions.STATUS, self._cluster_status),
                _route(actions.DOCTOR, self._doctor),
                _route(actions.WAIT, self._wait),
                _route(actions.HISTORY, self._read_history),
                _route(actions.GET, self._get, self._get),
                _route(actions.PUT, self._put, self._put),
                _route(actions.DELETE, self._delete, self._delete),
                _route(actions.KEYS, self._keys),
                _route(actions.READ, self._read),
                _route(actions.WATCH, self._watch),
                _route(actions.BACKUP, self._backup),
                _route(actions.BOOTSTRAP, admin.bootstrap),
                _route(actions.JOIN, admin.join),
                _route(actions.REMOVE, admin.remove),
                _route(actions.UPGRADE, admin.upgrade),
                _route(actions.TRANSFER, admin.transfer),
                _route(actions.PROMOTE, admin.promote),
                _route(actions.RERUN, admin.rerun),
                _route(actions.CHANGES, configuring.changes),
                _route(actions.RELOAD, configuring.reload),
                _route(actions.FENCED, admin.fenced),
                _route(actions.FENCE_TEST, self.fence_tests.test_all),
                _route(actions.DRAIN, draining.drain),
                _route(actions.UNDRAIN, draining.undrain),
                _route(actions.CLEAR, draining.clear),
                _route(actions.REBUILD, draining.rebuild),
                _route(actions.PAUSE, pausing.pause),
                _route(actions.RESUME, pausing.resume),
            )
        }

    def handle(self, message: _Object, caller: Caller, may_wait: bool = True) -> _Reply:
        """Decode the request in `message`, run its handler and encode the reply; raise `RaftctlError`.

        This is the command server's `RequestHandler`.
        """
        name = message["action"]
        if not caller.can_write:
            authorize(name, caller)
        route = self._routes.get(name)
        if route is None:
            raise CommandError(
                ErrorCode.UNKNOWN_ACTION, f"unknown action {name!r}; known: {', '.join(sorted(self._routes))}"
            )
        action = route.action
        run = route.run if may_wait else route.run_nonblocking
        if run is None:
            return None
        if (self.stopping or self.cannot_listen) and Trait.ALWAYS_SERVED not in action.traits:
            self._check_served(caller, is_store=Trait.STORE in action.traits)
        timeout_ms = message.get("timeoutMs", DEFAULT_TIMEOUT_MS)
        if type(timeout_ms) is not int or not 0 < timeout_ms <= action.max_timeout_ms:
            raise CommandError(
                ErrorCode.BAD_REQUEST, f'"timeoutMs" must be an integer from 1 to {action.max_timeout_ms}'
            )
        try:
            request = codec.decode(action.request_type, message)
        except codec.DecodeError as error:
            raise CommandError(ErrorCode.BAD_REQUEST, str(error)) from None
        if may_wait and caller.can_write:  # a connection in a spare place is served by its own thread
            _check_room(action, request, caller.crowd())
        if action.is_audited:
            member = next((message[field] for field in _MEMBER_FIELDS if message.get(field)), "")
            text = f"{name} {self._handle.name(member)}".rstrip()
            self._history.record(HistoryEvent.REQUESTED, text, by=caller.who)
        reply: _Reply = run(request, timeout_ms / 1000, caller)
        return codec.encode(reply) if type(reply) is action.reply_type else reply

    def _check_served(self, caller: Caller, *, is_store: bool) -> None:
        """Raise `CommandError` unless a node that is stopping or not yet listening serves this request.

        A stopping node serves local store requests until it exits, because the `follower` hook and `lead`
        commands that it waits for may write data that the next leader needs.
        """
        if self.stopping and not (caller.is_local and is_store):
            raise CommandError(ErrorCode.STOPPING, "this node is stopping; nothing was changed")
        if self.cannot_listen:
            raise CommandError(
                ErrorCode.NO_LEADER,
                f"this node is not listening yet: {self.cannot_listen}; nothing was changed",
            )

    # --- the node

    def _state_nonblocking(self, request: Empty, timeout_s: float, caller: Caller) -> StateReply | None:
        """Return the state, or None if it is LEADER, which a quorum has to confirm first."""
        state = self._replies.state(with_output=caller.can_write)
        return None if state.state == node_states.LEADER else state

    def _state(self, request: Empty, timeout_s: float, caller: Caller) -> StateReply:
        return self._confirmed_state(timeout_s, with_output=caller.can_write)

    def _confirmed_state(self, timeout_s: float, *, with_output: bool = False) -> StateReply:
        """Return the state, reporting LEADER only if a quorum confirms it after the request arrived (P2)."""
        state = self._replies.state(with_output=with_output)
        if state.state != node_states.LEADER:
            return state
        if self._pending.is_confirmed(timeout_s):
            again = self._replies.state(with_output=with_output)
            if again.term == state.term:
                return again
        return self._replies.state(unconfirmed=True, with_output=with_output)

    def _cluster_status(self, request: StatusRequest, timeout_s: float, caller: Caller) -> StatusReply:
        with_output = caller.can_write and not request.no_output
        return self.cluster_status(timeout_s, with_output=with_output)

    def cluster_status(self, timeout_s: float, *, with_output: bool = False) -> StatusReply:
        """Return the reply to `status`, with the reports of the other members."""
        end_s = time.monotonic() + timeout_s
        state = self._confirmed_state(timeout_s, with_output=with_output)

        def left_s() -> float:
            return max(end_s - time.monotonic(), 0.001)

        return self._replies.cluster(
            state,
            left_s(),
            with_output=with_output,
            fetch=lambda addresses: fetch_reports(
                self._pending, STATUS, addresses, min(left_s(), REPORT_TIMEOUT_S)
            ),
        )

    def _doctor(self, request: Empty, timeout_s: float, caller: Caller) -> DoctorReply:
        end_s = time.monotonic() + timeout_s
        status = self.cluster_status(timeout_s / 2)
        left_s = max(end_s - time.monotonic(), 0.001)
        return examine_cluster(
            self._handle.config, status, self._report, self._pending, self._history, left_s
        )

    def _read_history(self, request: HistoryRequest, timeout_s: float, caller: Caller) -> HistoryReply:
        if request.limit < 1:
            raise CommandError(ErrorCode.BAD_REQUEST, '"limit" must be at least 1')
        self._history.flush(min(timeout_s, _FLUSH_S))
        return HistoryReply(tuple(self._history.read(min(request.limit, MAX_HISTORY_ENTRIES))))

    def _wait(self, request: WaitRequest, timeout_s: float, caller: Caller) -> WaitReply:
        waiter = ConditionWaiter(
            self._handle, self._replies, self._confirmed_state, lambda: self.stopping, caller.is_disconnected
        )
        return waiter.wait(request, timeout_s)

    # --- the store

    def _get(self, request: GetRequest, timeout_s: float, caller: Caller) -> str | Pending:
        text = request.key
        key = _key(request.key)
        is_stale = request.stale
        found = self._handle.find(key) if is_stale else None
        if found:
            return _format_value(text, *found)
        rules.check_key(key)
        self._handle.check_initialized(allow_removed=is_stale)
        if is_stale:
            return self._pending.stale_read(key, text, _format_value, timeout_s)
        return self._pending.key_request(RequestKind.READ, key, text, _format_value, timeout_s)

    def _keys(self, request: KeysRequest, timeout_s: float, caller: Caller) -> str | Stream:
        is_stale = request.stale
        is_streamed = request.stream
        self._handle.check_initialized(allow_removed=is_stale)
        prefix = _utf8(request.prefix, "prefix")
        after = _utf8(request.after, "after")
        limit = None if is_streamed else MAX_PAGE_KEYS + 1
        found = self._look_up(lambda store: store.keys(prefix, after, limit), timeout_s, is_stale=is_stale)
        items = ((to_json(key.decode("utf-8")), 0) for key in found)
        return _paged_reply("keys", items, self._undecided(prefix, after) if is_stale else {}, is_streamed)

    def _read(self, request: ReadRequest, timeout_s: float, caller: Caller) -> str | Stream:
        """Return several entries in key order, from a single point in time."""
        is_stale = request.stale
        is_streamed = request.stream
        self._handle.check_initialized(allow_removed=is_stale)
        prefix = _utf8(request.prefix, "prefix")
        after = _utf8(request.after, "after")
        wanted = None if request.keys is None else _key_set(request.keys)
        named = None if wanted is None else _in_order(wanted, prefix, after)
        limit = None if is_streamed else MAX_PAGE_KEYS + 1

        def pick(store: Store) -> tuple[list[bytes], dict[bytes, tuple[bytes, int]]]:
            keys = store.keys(prefix, after, limit) if named is None else named
            return keys, store.select(keys)

        keys, copy = self._look_up(pick, timeout_s, is_stale=is_stale)
        found = keys if named is None else [key for key in named if key in copy]
        undecided = self._undecided(prefix, after, wanted) if is_stale else {}
        if is_streamed and request.packed:
            return Stream({"stream": "entries", **undecided}, _packed_pages(found, copy))
        return _paged_reply("entries", _entries(found, copy), undecided, is_streamed)

    def _watch(self, request: WatchRequest, timeout_s: float, caller: Caller) -> str | Stream:
        keys = KeyRange(_utf8(request.key, "key"), request.prefix)
        if not keys.is_prefix:
            rules.check_key(keys.key)
        if not 0 <= request.wait_ms <= MAX_WATCH_MS:
            raise CommandError(ErrorCode.BAD_REQUEST, f'"waitMs" must be from 0 to {MAX_WATCH_MS}')
        self._handle.check_initialized()
        # Catch up with the leader first. The local store then never goes back.
        self._look_up(lambda store: True, timeout_s, is_stale=False)
        version, items, ages = self.watches.wait(keys, request, caller, timeout_s)
        found = items if version != request.version else ()
        head = {"version": version, "agesMs": ages.written_ms, "unchangedMs": ages.unchanged_ms}
        return _paged_reply("entries", _entries(found, items), head, is_streamed=True)

    def _undecided(self, prefix: bytes, after: bytes, wanted: set[bytes] | None = None) -> _Object:
        """Return the "undecided" member: absent keys whose last write is not known to be committed."""
        found = _in_order(self._handle.undecided_keys(), prefix, after)
        keys = [key.decode("utf-8") for key in found if wanted is None or key in wanted][:MAX_PAGE_KEYS]
        return {"undecided": keys} if keys else {}

    def _backup(self, request: BackupRequest, timeout_s: float, caller: Caller) -> Stream:
        is_stale = request.stale
        self._handle.check_initialized(allow_removed=is_stale)
        mark, image, undecided = self._read_copy(self._handle.copy_store, timeout_s, is_stale=is_stale)
        head = BackupReply(
            file_size(mark),
            mark.position.index,
            mark.position.term,
            image.count,
            undecided if is_stale else 0,
        )
        return Stream(codec.encode(head), encode(mark, image.slices()))

    def _look_up(self, pick: Callable[[Store], _Found], timeout_s: float, *, is_stale: bool) -> _Found:
        """Return `pick(store)`, with the guarantee of `_read_copy`."""

        def read(min_index: int) -> _Found | None:
            found: _Found | None = self._handle.read(min_index, pick)
            return found

        return self._read_copy(read, timeout_s, is_stale=is_stale)

    def _read_copy(
        self, read: Callable[[int], Optional[_Found]], timeout_s: float, *, is_stale: bool
    ) -> _Found:
        """Return the result of `read` once the local store has all writes that preceded this request.

        This is ReadIndex (dissertation §6.4): get an index from the leader and wait until it is applied.
        `read` takes that index, and returns None while the store is older. With `is_stale`, any state is
        accepted.
        """
        end_s = time.monotonic() + timeout_s
        min_index = 0 if is_stale else self._pending.request(RequestKind.READ, b"", timeout_s).revision
        copy = read(min_index)
        while copy is None:
            if time.monotonic() >= end_s:
                raise CommandError(
                    ErrorCode.TIMEOUT, f"this node did not catch up with the leader within {timeout_s:g} s"
                )
            time.sleep(_CATCH_UP_POLL_S)
            copy = read(min_index)
        return copy

    def _put(self, request: PutRequest, timeout_s: float, caller: Caller) -> Pending:
        key = _writable_key(request.key)
        value = decode_value(request.value, request.encoding)
        if_revision = _checked_revision(request.if_rev)
        if request.if_absent:
            if if_revision:
                raise CommandError(ErrorCode.BAD_REQUEST, '"ifAbsent" and "ifRev" are mutually exclusive')
            if_revision = 0
        body = command_format.encode_put(key, value, if_revision)
        self._handle.check_initialized()
        return self._pending.key_request(RequestKind.PROPOSE, body, request.key, _format_revision, timeout_s)

    def delete_key(self, key: bytes, revision: int, timeout_s: float) -> None:
        """Delete `key` at `revision`, for the node itself. Blocks; raises `CommandError`. Any thread."""
        self._pending.request(RequestKind.PROPOSE, command_format.encode_delete(key, revision), timeout_s)

    def _delete(self, request: DeleteRequest, timeout_s: float, caller: Caller) -> Pending:
        body = command_format.encode_delete(_writable_key(request.key), _checked_revision(request.if_rev))
        self._handle.check_initialized()
        return self._pending.key_request(RequestKind.PROPOSE, body, request.key, _format_revision, timeout_s)


def _check_room(action: ApiAction[Any, Any], request: object, crowd: int) -> None:
    """Divide the spare places: waits leave room for a lock's renewal, and the store for an operator."""
    if isinstance(request, WatchRequest) and request.wait_ms and crowd > SPARE // 4:
        raise CommandError(ErrorCode.BUSY, "too many connections", reason=TOO_MANY_WATCHERS)
    if (action is actions.WAIT and crowd > SPARE // 2) or (
        Trait.STORE in action.traits and crowd > SPARE * 3 // 4
    ):
        raise CommandError(ErrorCode.BUSY, "too many connections")


def _in_order(keys: Iterable[bytes], prefix: bytes, after: bytes) -> list[bytes]:
    """Return the `keys` that start with `prefix` and sort after `after`, in order."""
    return sorted(key for key in keys if key > after and key.startswith(prefix))


def _entries(keys: Iterable[bytes], items: dict[bytes, tuple[bytes, int]]) -> Iterator[tuple[str, int]]:
    """Yield the JSON text and the size of the entry for each key."""
    for key in keys:
        yield f"{{{_format_value(key.decode('utf-8'), *items[key])}}}", len(key) + len(items[key][0])


def _pages(name: str, items: Iterable[tuple[str, int]]) -> Iterator[str]:
    """Yield at least one page: the JSON members `name` and "more". `items`: (JSON text, size in bytes)."""
    page: list[str] = []
    size = 0
    for text, item_size in items:
        if len(page) == MAX_PAGE_KEYS or size >= _PAGE_BYTES:
            yield f'"{name}":[{",".join(page)}],"more":true'
            page = []
            size = 0
        page.append(text)
        size += item_size
    yield f'"{name}":[{",".join(page)}],"more":false'


def _packed_pages(keys: list[bytes], items: dict[bytes, tuple[bytes, int]]) -> Iterator[bytes]:
    """Yield at least one page: a line with "keys", "revisions", "sizes" and "more", and then the values."""
    for start in range(0, len(keys) or 1, MAX_PAGE_KEYS):
        page = keys[start : start + MAX_PAGE_KEYS]
        values, revisions = zip(*map(items.__getitem__, page)) if page else ((), ())
        sizes = list(map(len, values))
        more = start + len(page) < len(keys)
        yield rpc.encode(
            {"keys": list(map(bytes.decode, page)), "revisions": revisions, "sizes": sizes, "more": more}
        )
        step = _PAGE_BYTES // max([1, *sizes])
        yield from (b"".join(values[first : first + step]) for first in range(0, len(page), step))


def _paged_reply(
    name: str, items: Iterable[tuple[str, int]], fields: _Object, is_streamed: bool
) -> str | Stream:
    """Return a reply with `fields` and the first page, or if `is_streamed`, a stream of all pages."""
    pages = _pages(name, items)
    if is_streamed:
        return Stream({"stream": name, **fields}, map(rpc.encode, pages))
    return f"{next(pages)},{to_json(fields)[1:-1]}" if fields else next(pages)


def _key_set(keys: Iterable[str]) -> set[bytes]:
    found = set(map(_key, keys))
    for key in found:
        rules.check_key(key)
    return found


def _utf8(text: str, field: str) -> bytes:
    try:
        return text.encode("utf-8")
    except UnicodeError:
        raise CommandError(ErrorCode.BAD_REQUEST, f'"{field}" is not a valid string') from None


def _checked_revision(revision: int | None) -> int | None:
    if revision is not None and not 0 <= revision < 1 << 63:
        raise CommandError(
            ErrorCode.BAD_REQUEST,
            '"ifRev" must be the revision from an earlier reply, or 0 for an absent key',
        )
    return revision


def _key(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")  # `rules.check_key` rejects surrogates


def _writable_key(text: str) -> bytes:
    key = _key(text)
    if key == rules.REPLICATION_KEY:
        raise CommandError(
            ErrorCode.REFUSED,
            f"only raftctl may change {text}, which decides which database is promoted",
            hint="to choose a primary, use: raftctl promote",
        )
    return key


def _format_revision(key: str, value: bytes, revision: int) -> str:
    return f'"revision":{revision}'


def _format_value(key: str, value: bytes, revision: int) -> str:
    """Return the value as text if the bytes are UTF-8, otherwise as base64 with "encoding"."""
    encoding = ""
    try:
        text = value.decode("utf-8")
    except UnicodeDecodeError:
        text = base64.b64encode(value).decode("ascii")
        encoding = '"encoding":"base64",'
    return f'"key":{to_json(key)},"value":{to_json(text)},{encoding}"revision":{revision}'
