"""Routes client requests: the leader executes them, and a follower forwards them. Pure.

Invariant: *each request gets exactly one response*, which the caller collects with `take_responses`.

A write that this node appended as leader completes when an entry is committed at its index. That may be a
different entry, from a later leader or from this node in a later term. If a leader received a modifying
request and did not respond, the outcome is unknown.

The leader keeps conditional writes that would fail out of the log, or the N waiters for a lock would write
N * N / 2 entries. It has one such write per key in flight, and the others wait for its result. One whose
condition is false is answered as a linearizable read. The store still checks each entry that it applies.

A `RemoteAction` goes to the member that it names rather than to the leader (see server/peer_calls.py).
"""

from __future__ import annotations

import enum
import struct
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Callable, NamedTuple, TypeVar

from raftctl.cluster.records import decode_record, encode_record, sanitize
from raftctl.cluster.store.group_commit import Batch
from raftctl.kv import command_format
from raftctl.kv.quota import Quota
from raftctl.kv.rules import RESTART_LOCK_KEY
from raftctl.kv.state_machine import ApplyResult, Store
from raftctl.raft.configuration import decode
from raftctl.raft.inputs import (
    LEADER,
    Accepted,
    Input,
    Proposed,
    ReadRequested,
    Rejected,
    Transferred,
    View,
)
from raftctl.raft.messages import COMMAND, CONFIGURATION, LEVEL, ORIGIN, TAKEOVER, Entry, Position
from raftctl.util.addresses import abbreviate
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import Malformed, ProtocolError, require
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

T = TypeVar("T")


class RequestKind(enum.IntEnum):
    """The values are sent in FORWARD frames. Each comment gives the body -> the value of the response."""

    PROPOSE = 1  # a store command
    READ = 2  # a key, or empty for only the applied index -> its value
    TRANSFER = 3  # see `encode_transfer` -> the successor's instance
    REMOVE = 4  # see `encode_removal` -> the remaining addresses, one per line
    TAKEN_OVER = 5  # empty -> the leader's instance, once its resources have started
    REMOTE_ACTION = 6  # see `encode_action` -> the report, or a warning about the drain
    FINISH_UPGRADE = 7  # empty -> the format level in decimal
    RERUN = 8  # like TAKEN_OVER, but restarts the resources first; never forwarded
    FENCED = 9  # the name of a host that an operator confirms to be off
    PAUSE = 10  # see `encode_pause_request` -> the host that has the resources
    CONFIRM = 11  # empty -> nothing, once a quorum has confirmed the leader (P2.7); waits for no disk
    PROMOTE = 12  # see `encode_choice` -> nothing, once the choice is in the log


READS_AND_WRITES = (RequestKind.PROPOSE, RequestKind.READ, RequestKind.CONFIRM)
_IDEMPOTENT = (
    RequestKind.READ,
    RequestKind.CONFIRM,
    RequestKind.TAKEN_OVER,
)  # these can safely be sent again
FIRST_OWN_TOKEN = 1 << 63  # from here on, a request is the node's own, and no client awaits its response
_MAX_OPEN = 4096  # further requests get "busy" before anything is proposed

_FORWARDED_KINDS = {kind.value: kind for kind in RequestKind if kind is not RequestKind.RERUN}
_FORWARD = struct.Struct("!QB")
_REPLY = struct.Struct("!QQ?B")


class NodeRequest(NamedTuple):
    """One request. `origin`: None for a local client, or the forwarding node's address and token."""

    token: int
    kind: RequestKind
    body: bytes
    origin: tuple[str, int] | None = None


class NodeResponse(NamedTuple):
    """The result of a request. `code` is None on success; `refusal`, if present, explains a failure.

    `value` depends on the `RequestKind`. `revision`: for a READ without a key, the index that the leader had
    applied; for a PAUSE, the index of the entry written, or 0 if nothing changed.
    """

    code: ErrorCode | None
    revision: int = 0
    value: bytes | None = None
    refusal: Refusal | None = None


def refuse(refusal: Refusal) -> NodeResponse:
    return NodeResponse(refusal.code, refusal=refusal)


_NO_LEADER = NodeResponse(ErrorCode.NO_LEADER)
_UNKNOWN = NodeResponse(ErrorCode.UNKNOWN_OUTCOME)


def apply_entry(store: Store, entry: Entry) -> ApplyResult | None:
    """Apply an entry of any kind to `store`; return the result of a command. Raises `Malformed`."""
    term, index, kind, body = entry
    if kind == COMMAND:
        return store.apply(index, body)
    if kind == TAKEOVER:
        store.apply_takeover(index, term, body)
    elif kind == LEVEL:
        store.apply_level(index, body)
    return None


class NodeRequestHandler:
    """Base class for the handlers of the request kinds other than reads and writes."""

    def target(self, request: NodeRequest) -> str | None:
        """Return the address that `request` is for, or None for the leader; may raise `ProtocolError`."""
        return None

    def submit(self, request: NodeRequest) -> None:
        """Accept a request; raise `ProtocolError` if its body is malformed."""
        raise NotImplementedError

    def withdraw(self, token: int) -> bool:
        """Drop a request that has timed out. Return True if it is certain to have had no effect."""
        raise NotImplementedError


class ClientRequests:
    """Tracks the open requests of one node. Call only within a tick."""

    def __init__(
        self,
        store: Store,
        step: Callable[[Instant, Input], None],
        forward: Callable[[str, bytes], bool],
        handlers: Mapping[RequestKind, NodeRequestHandler],
        store_limit: int,
        name: Callable[[str], str] = abbreviate,
    ) -> None:
        """`step` feeds the core. `forward` sends a FORWARD body to an address and returns True on success.

        `handlers` process their kinds of request on the leader, and report back through `accepted`, `reject`,
        `transferred` or `complete`. `store_limit` is in bytes. `name` is `Core.name_at`.
        """
        self._store = store
        self._step = step
        self._forward = forward
        self._handlers = handlers
        self._name = name
        self._quota = Quota(store_limit)
        self._callers: dict[int, str] = {}  # token of a REMOVE → its sender
        self._switched_over: set[int] = set()  # tokens of removals that caused a switchover
        self._open: dict[int, NodeRequest] = {}
        self._waiting: dict[int, NodeRequest] = {}  # for a connection to the leader, or behind `_conditional`
        self._conditional: dict[int, bytes] = {}  # token → key, of the conditional writes in flight
        # (term, index, token) of the entries that this node appended as leader. Terms only increase, so the
        # deque is sorted.
        self._appended: deque[tuple[int, int, int]] = deque()
        self._forwarded: dict[int, tuple[str, int]] = {}  # token → (recipient's address, term)
        self.responses: list[tuple[NodeRequest, NodeResponse]] = []
        self._leader_address: str | None = None
        self.leads = False
        self._term = 0
        self._must_retry = False  # route `_waiting` again on the next tick
        self.is_busy = False  # `submit_batches` and `due` have work to do
        self.conflict = ""  # `OtherClusters.conflict`, set by `Node`
        self._next_remote_token = -1
        self._batches = {kind: Batch() for kind in _INPUTS}

    def take_responses(self) -> list[tuple[NodeRequest, NodeResponse]]:
        taken = self.responses
        self.responses = []
        return taken

    # --- requests

    def submit(self, now: Instant, request: NodeRequest) -> None:
        """Route a client request. The tokens of local clients are positive and unique in this process."""
        if len(self._open) >= _MAX_OPEN:
            self.responses.append((request, NodeResponse(ErrorCode.BUSY)))
            return
        self._open[request.token] = request
        try:
            self._route(now, request)
        except ProtocolError:
            del self._open[request.token]  # a malformed request leaves no state behind (P8)
            self._callers.pop(request.token, None)
            raise

    def forwarded(self, now: Instant, address: str, body: bytes) -> RequestKind:
        """Handle a FORWARD frame from `address` and return its kind; may raise `ProtocolError`.

        A request is never forwarded twice. If it is meant for the leader and this node is not the leader, the
        sender gets "no_leader".
        """
        if len(body) < _FORWARD.size:
            raise ProtocolError(f"invalid forwarded request length: {len(body)} bytes")
        token, number = _FORWARD.unpack_from(body)
        kind = _FORWARDED_KINDS.get(number)
        if kind is None:
            raise ProtocolError(f"unknown forwarded request kind {number}")
        request = NodeRequest(self._next_remote_token, kind, body[_FORWARD.size :], (address, token))
        if kind == RequestKind.PROPOSE:
            _check_write(request.body)
        self._next_remote_token -= 1
        if self.leads or self._target(request):
            self.submit(now, request)
        else:
            self.responses.append((request, _NO_LEADER))
        return kind

    def _target(self, request: NodeRequest) -> str | None:
        handler = self._handlers.get(request.kind)
        return handler.target(request) if handler else None

    def _route(self, now: Instant, request: NodeRequest) -> None:
        target = self._target(request)
        if target:
            self._route_to_member(request, target)
        elif self.leads:
            self._handle_as_leader(request)
        elif (
            request.kind != RequestKind.RERUN
            and self._leader_address
            and self._try_forward(request, self._leader_address)
        ):
            return
        elif _may_wait(request):
            self._waiting[request.token] = request
        else:
            self.complete(request.token, _NO_LEADER)

    def _try_forward(self, request: NodeRequest, address: str) -> bool:
        is_sent = request.origin is None and self._forward(
            address, _FORWARD.pack(request.token, request.kind) + request.body
        )
        if is_sent:
            self._forwarded[request.token] = address, self._term
        return is_sent

    def _route_to_member(self, request: NodeRequest, target: str) -> None:
        """Send `request` to the node at `target`, or handle it here if another node forwarded it."""
        if request.origin:
            self._handlers[request.kind].submit(request)
        elif not self._try_forward(request, target):
            self.complete(request.token, refuse(Refusal(RefusalReason.NOT_CONNECTED, self._name(target))))

    def _handle_as_leader(self, request: NodeRequest) -> None:
        if request.kind in self._batches:
            self._batches[request.kind].held[request.token] = None
            self.is_busy = True
            return
        if request.kind == RequestKind.REMOVE and request.origin:
            self._callers[request.token] = request.origin[0]
        self._handlers[request.kind].submit(request)

    def submit_batches(self, now: Instant) -> None:
        """Pass the batches that are due to the core. Called on each tick, before `Core.ready`."""
        if self._must_retry:
            self.retry(now)
        for kind, batch in self._batches.items():
            for token in batch.take(now) if batch.held else ():
                request = self._open[token]
                refusal = None
                if self.conflict and not _is_for_restart_lock(request):
                    refusal = Refusal(RefusalReason.CLUSTER_CONFLICT, detail=self.conflict)
                elif kind == RequestKind.PROPOSE:
                    if command_format.is_conditional(request.body) and not self._may_succeed(now, request):
                        continue
                    refusal = self._quota.admit(self._store, token, request.body)
                if refusal:
                    self.complete(token, refuse(refusal))
                else:
                    self._step(now, _INPUTS[kind](request))

    def _may_succeed(self, now: Instant, request: NodeRequest) -> bool:
        """Return True if a conditional write is to be proposed. Otherwise defer it, or start its read."""
        _, key, _, if_revision = command_format.decode(request.body)
        if key in self._conditional.values():
            self._defer(request)
        elif self.look_up(key).revision != if_revision:
            self._step(now, ReadRequested(request.token))
        else:
            self._conditional[request.token] = key
        return request.token in self._conditional

    def _defer(self, request: NodeRequest) -> None:
        self._leave_batch(request)
        self._waiting[request.token] = request

    def due(self, now: Instant) -> Instant | None:
        """Return when the next tick is needed, or None. Called at the end of each tick."""
        if self._must_retry:
            return now
        deadlines = []
        self.is_busy = False
        for batch in self._batches.values():
            if batch.size or batch.held:
                self.is_busy = True
                deadlines.append(batch.end_tick(now))
        return min(filter(None, deadlines), default=None)

    @property
    def callers(self) -> tuple[str, ...]:
        """The addresses awaiting the response to a REMOVE. They are dialed even if they are not members."""
        return tuple(self._callers.values())

    def expire(self, token: int) -> None:
        """Respond to a request that has timed out. "no_leader" means that nothing was changed."""
        request = self._open.get(token)
        if request is None:
            return
        if request.kind == RequestKind.READ and token in self._forwarded:
            leader = self._name(self._forwarded[token][0])
            self.complete(token, refuse(Refusal(RefusalReason.LEADER_TIMEOUT, leader)))
            return
        handler = self._handlers.get(request.kind)
        batch = self._batches.get(request.kind)
        untouched = (
            token in self._waiting
            or (handler is not None and handler.withdraw(token))
            or (batch is not None and token in batch.held)
        ) and token not in self._switched_over
        unknown = request.kind != RequestKind.READ and not untouched
        self.complete(token, _UNKNOWN if unknown else _NO_LEADER)

    # --- results from the core and the leader

    def accepted(self, accepted: Iterable[Accepted]) -> None:
        self._appended += [(term, index, token) for token, term, index in accepted if token]

    def reject(self, rejected: Rejected) -> None:
        """Fail a rejected request, or queue it for the next leader, which may already be known."""
        self._quota.ended(rejected.request)
        request = self._open.get(rejected.request)
        if request is None:
            return
        if rejected.refusal.code is ErrorCode.NO_LEADER and _may_wait(request):
            self._defer(request)
            self._must_retry = self.is_busy = True
        else:
            self.complete(request.token, refuse(rejected.refusal))

    def transferred(self, done: Transferred) -> None:
        """Complete a successful TRANSFER. A request to remove this node is passed on to its successor."""
        request = self._open.get(done.request)
        if request is not None and request.kind == RequestKind.REMOVE:
            self._switched_over.add(request.token)
            self.reject(Rejected(done.request))
        else:
            self.complete(done.request, NodeResponse(None, 0, done.successor.encode()))

    def apply(self, entry: Entry) -> ApplyResult | None:
        """Apply a committed entry, and resolve its request and those of any entries that it replaced."""
        term, index, kind, body = entry
        result = apply_entry(self._store, entry)
        # Terms never decrease along a log. So an entry of an earlier term at this index or a later one will
        # never be committed, even if nothing has replaced it yet (Raft §5.4).
        while self._appended and self._appended[0] < (term, index + 1):
            own_term, own_index, token = self._appended.popleft()
            self._quota.ended(token)
            if (own_term, own_index) != (term, index):
                self._reject_replaced(token)
            elif kind == CONFIGURATION:
                members = "\n".join(member.address for member in decode(body).members)
                self.complete(token, NodeResponse(None, index, members.encode("ascii")))
            elif kind == LEVEL:
                self.complete(token, NodeResponse(None, index, b"%d" % self._store.level))
            elif result is not None:
                self.complete(token, NodeResponse(result.code, result.revision, None))
            else:
                require(False, "request for an unexpected kind of entry", entry)
        return result

    def _reject_replaced(self, token: int) -> None:
        """Reject a proposal that a committed entry has replaced. It is safe to propose it again."""
        self.reject(Rejected(token))

    def restore(self, store: Store, upto: Position) -> None:
        """Switch to `store`, a snapshot up to `upto`; proposals that it covers have an unknown outcome."""
        self._store = store
        while self._appended and self._appended[0] < (upto.term, upto.index + 1):
            _, index, token = self._appended.popleft()
            if index > upto.index:
                self._reject_replaced(token)
            else:
                self.complete(token, _UNKNOWN)

    def complete(self, token: int, response: NodeResponse) -> None:
        """Respond to a request. Does nothing if it already has a response."""
        request = self._open.pop(token, None)
        if request is None:
            return
        self._waiting.pop(token, None)
        self._forwarded.pop(token, None)
        self._callers.pop(token, None)
        self._switched_over.discard(token)
        self._leave_batch(request)
        self.responses.append((request, response))

    def read_confirmed(self, token: int) -> None:
        """Answer a confirmed read. The store has applied all that the read must see (dissertation §6.4)."""
        request = self._open.get(token)
        if request and request.kind == RequestKind.PROPOSE:
            _, key, _, if_revision = command_format.decode(request.body)
            revision = self.look_up(key).revision
            if revision != if_revision:
                self.complete(token, NodeResponse(ErrorCode.COMPARE_FAILED, revision))
            else:
                self._defer(request)
                self._must_retry = self.is_busy = True
        elif request:
            self.complete(token, self.look_up(request.body))

    def find(self, key: bytes) -> tuple[bytes, int] | None:
        """Return the value and revision of `key` in the local store. Thread-safe, like `Store.get`."""
        return self._store.get(key)

    def look_up(self, key: bytes) -> NodeResponse:
        """Read `key` from the local store. An empty key returns only the applied index."""
        if not key:
            return NodeResponse(None, self._store.applied, None)
        value, revision = self._store.get(key) or (None, 0)
        return NodeResponse(ErrorCode.NOT_FOUND if value is None else None, revision, value)

    def look_up_stale(self, key: bytes, undecided: Callable[[], Sequence[bytes]]) -> NodeResponse:
        """Like `look_up`, but return "no_leader" for a missing key whose last write is `undecided`."""
        found = self.look_up(key)
        if found.code is ErrorCode.NOT_FOUND and key in undecided():
            return refuse(Refusal(RefusalReason.WRITE_UNDECIDED))
        return found

    def read(self, min_index: int, pick: Callable[[Store], T]) -> T | None:
        """Return `pick(store)` for the local store, or None if it has not applied `min_index` yet."""
        return pick(self._store) if self._store.applied >= min_index else None

    def forward_reply(self, now: Instant, address: str, body: bytes) -> None:
        """Handle a FORWARD_REPLY frame from `address`. A reply to a completed request is dropped.

        Raises `ProtocolError` if the frame is malformed, or if a value other than a key's is not ASCII.
        """
        token, response = decode_reply(body)
        request = self._open.get(token)
        if request is None or token not in self._forwarded:
            return
        if request.kind != RequestKind.READ and response.value and not response.value.isascii():
            raise ProtocolError("forwarded response is not ASCII")
        if response.code is ErrorCode.NO_LEADER and address != self._forwarded[token][0]:
            return  # from a previous leader: the request has since gone to another one
        recipient = self._forwarded.pop(token)
        if response.code is ErrorCode.NO_LEADER and _may_wait(request):
            self._waiting[token] = request
            # The recipient will not lead again in that term, so retry only if there is a newer leader.
            self._must_retry |= recipient != (self._leader_address, self._term)
            self.is_busy = True
        else:
            self.complete(token, response)

    # --- leader and connection changes

    def observe_leader(self, now: Instant, view: View, address: str | None) -> None:
        """Record the leader's address (None if unknown), and reroute open requests if it changed.

        Unanswered writes that were forwarded to a previous leader fail with "unknown_outcome". The same
        leader in a new term counts as a change.
        """
        if self._appended and view.removed != ORIGIN:
            self._abandon_appended()
        leads = view.role == LEADER
        if (leads, address, view.term) == (self.leads, self._leader_address, self._term):
            return
        self.leads = leads
        self._leader_address = address
        self._term = view.term
        if not leads:
            self._quota.lost()
        held = [self._open[token] for batch in self._batches.values() for token in batch.held]
        self._batches = {kind: Batch() for kind in _INPUTS}
        # A leader answers these after it has stepped down, so the reply may follow the leader change.
        responds_late = RequestKind.TRANSFER, RequestKind.REMOVE, RequestKind.REMOTE_ACTION, RequestKind.PAUSE
        self._abandon(lambda leader, request: leader != address and request.kind not in responds_late)
        self.retry(now)
        for request in held:
            self._route(now, request)

    def _abandon_appended(self) -> None:
        """Fail all proposals as unknown, because a removed node never learns whether they were committed."""
        while self._appended:
            _, _, token = self._appended.popleft()
            self._quota.ended(token)
            self.complete(token, _UNKNOWN)

    def retry(self, now: Instant) -> None:
        """Route the waiting requests again, after a leader has become known or reachable."""
        waiting = self._waiting
        self._waiting = {}
        self._must_retry = False
        for request in waiting.values():
            self._route(now, request)

    def disconnected(self, address: str) -> None:
        """Abandon what was forwarded to `address`: reads are resent, and writes have an unknown outcome."""
        self._abandon(lambda leader, request: leader == address)

    def may_have_lost_replies(self, now: Instant, address: str) -> None:
        """Resend the idempotent requests to the leader at `address`, which has reconnected to this node.

        Replies on its previous connection may have been lost. A write may still be answered, so its client
        keeps waiting.
        """
        self._abandon(lambda leader, request: leader == address and request.kind in _IDEMPOTENT)
        self.retry(now)

    def _abandon(self, is_lost: Callable[[str, NodeRequest], bool]) -> None:
        for token, (leader, _) in list(self._forwarded.items()):
            request = self._open[token]
            if not is_lost(leader, request):
                continue
            del self._forwarded[token]
            if request.kind in _IDEMPOTENT:
                self._waiting[token] = request
            else:
                self.complete(token, _UNKNOWN)

    def _leave_batch(self, request: NodeRequest) -> None:
        batch = self._batches.get(request.kind)
        if batch:
            batch.held.pop(request.token, None)
            batch.in_flight.pop(request.token, None)
        if request.token in self._conditional:
            del self._conditional[request.token]
            if self._waiting:
                self._must_retry = self.is_busy = True


def _check_write(body: bytes) -> None:
    """Reject a malformed command, which would crash every node that applied it (P8)."""
    try:
        command_format.decode(body)
    except Malformed as error:
        raise ProtocolError(f"malformed write: {error}") from error


def _is_for_restart_lock(request: NodeRequest) -> bool:
    # `svcrestart` is one way to resolve a conflict between clusters, and it needs its lock.
    key = command_format.decode(request.body).key if request.kind == RequestKind.PROPOSE else request.body
    return key == RESTART_LOCK_KEY


def _may_wait(request: NodeRequest) -> bool:
    # TRANSFER and RERUN are meant for the current leader; the next one must not repeat them.
    return request.origin is None and request.kind not in (RequestKind.TRANSFER, RequestKind.RERUN)


_INPUTS: dict[RequestKind, Callable[[NodeRequest], Input]] = {
    RequestKind.PROPOSE: lambda request: Proposed(request.token, COMMAND, request.body),
    RequestKind.READ: lambda request: ReadRequested(request.token),
    RequestKind.CONFIRM: lambda request: ReadRequested(request.token, needs_store=False),
}
# A FORWARD_REPLY identifies a code by its position, so new codes go last.
_CODES = (
    None,
    ErrorCode.NO_LEADER,
    ErrorCode.UNKNOWN_OUTCOME,
    ErrorCode.BUSY,
    ErrorCode.STOPPING,
    ErrorCode.COMPARE_FAILED,
    ErrorCode.NOT_FOUND,
    ErrorCode.REFUSED,
    ErrorCode.TIMEOUT,
    ErrorCode.STORE_FULL,
    ErrorCode.CLUSTER_CONFLICT,
)


def encode_reply(token: int, response: NodeResponse) -> bytes:
    """Return the body of a FORWARD_REPLY: token, revision, whether a payload follows, code, payload.

    The payload is the value on success, and the refusal otherwise.
    """
    code, revision, payload, refusal = response
    if code:
        payload = encode_record(refusal) if refusal else None
    return _REPLY.pack(token, revision, payload is not None, _CODES.index(code)) + (payload or b"")


def decode_reply(body: bytes) -> tuple[int, NodeResponse]:
    """Return the token and the response in a FORWARD_REPLY; raise `ProtocolError` if it is malformed."""
    if len(body) < _REPLY.size or body[_REPLY.size - 1] >= len(_CODES):
        raise ProtocolError(f"invalid forward reply length: {len(body)} bytes")
    token, revision, has_payload, number = _REPLY.unpack_from(body)
    code = _CODES[number]
    payload = body[_REPLY.size :] if has_payload else None
    if code and payload is not None:
        refusal = sanitize(decode_record(Refusal, payload, lenient=True))
        return token, NodeResponse(code, revision, refusal=refusal)
    return token, NodeResponse(code, revision, payload)


_MAX_TIMEOUT_MS = 99_999_999


class RemoteActionKind(enum.Enum):
    DRAIN = "drain"
    FORCE_DRAIN = "force_drain"
    UNDRAIN = "undrain"
    REPORT = "report"


class RemoteAction(NamedTuple):
    """An action for the member at the address `target`. Only a REPORT has a `topic`."""

    action: RemoteActionKind
    timeout_ms: int
    target: str
    topic: str = ""


def encode_action(action: RemoteAction) -> bytes:
    """Return the body of a REMOTE_ACTION request."""
    return encode_record(action)


def decode_action(body: bytes) -> RemoteAction:
    """Return the action in a REMOTE_ACTION request; raise `ProtocolError` if it is malformed."""
    action = decode_record(RemoteAction, body)
    is_report = action.action is RemoteActionKind.REPORT
    if not action.target or not 0 < action.timeout_ms <= _MAX_TIMEOUT_MS or is_report != bool(action.topic):
        raise ProtocolError("remote action has an invalid target, timeout or topic")
    return action


class RemoteActionHandler(NodeRequestHandler):
    """Runs the actions that other nodes forward to this node. Call only within a tick."""

    def __init__(self, execute: Callable[[NodeRequest, RemoteAction], None]) -> None:
        """`execute` must not block, and must pass its result to `ClientRequests.complete`."""
        self._execute = execute

    def target(self, request: NodeRequest) -> str:
        return decode_action(request.body).target

    def submit(self, request: NodeRequest) -> None:
        self._execute(request, decode_action(request.body))

    def withdraw(self, token: int) -> bool:
        """Return False, because an action cannot be recalled once it is sent."""
        return False
