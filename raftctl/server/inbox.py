"""The node thread's inbox: requests from other threads, and the delivery of their responses.

`Inbox` is the queue. Each peer's frames are limited in bytes; above the limit the oldest frame is dropped,
since Raft retransmits. Nothing else is ever dropped: write completions, connection changes, and client
requests, which are bounded by the number of connections.

A `NodeCall` runs a function on the node thread. `PendingRequests` tracks client requests. The thread that
runs the tick (`server/loop.py`) sends the replies to single-key reads and writes; for all other requests, a
command server thread waits for the response.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Callable, Generic, NamedTuple, TypeVar, Union

from raftctl.cluster.hello import Hello
from raftctl.cluster.node import Node
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.net.protocol import CommandError
from raftctl.net.rpc import EXPIRY_S, Pending, SendReply
from raftctl.util.clock import random_fraction
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import TimedOut
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

T = TypeVar("T")

FRAME_BYTES_LIMIT = 16 << 20
# A frame's memory overhead, so that the limit also bounds the number of empty frames.
FRAME_COST = 256
# The maximum number of items that one tick takes from each queue.
TICK_LIMIT = 1024


class DiskSpaceChanged(NamedTuple):
    """Reports that the disk has become full, or is no longer full.

    While it is full, `room` is the number of bytes of entries that still fit and `why` is a hint for the
    operator. Otherwise they are None and "".
    """

    room: int | None
    why: str


class Wake(NamedTuple):
    """Forces a tick, which calls `callback`, for example to reply to the supervisor's ping."""

    callback: Callable[[], None] | None = None


class PeerDialed(NamedTuple):
    """A peer connected to this node and completed the handshake."""

    hello: Hello


class Expiry(NamedTuple):
    """The request `token` has timed out."""

    token: int


class Inbox:
    """A queue that any thread may post to and only the node thread takes from."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Released once per wait, by the first thread that finds the node thread waiting. A Condition would do
        # the same at several times the cost.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()
        self.is_awaited = False  # the inbox is empty and the node thread is waiting
        self._items: deque[object] = deque()
        self._frames: dict[str, deque[tuple[int, object]]] = {}
        self._bytes: dict[str, int] = {}
        self.dropped = 0
        self.tick_or_post: Callable[[object], None] = self.post  # `TickLoop` replaces it with its own

    def post(self, item: object) -> None:
        with self._lock:
            self._items.append(item)
            self._notify()

    def post_frame(self, peer: str, size: int, item: object) -> None:
        """Queue a frame from `peer` whose body has `size` bytes."""
        with self._lock:
            queue = self._frames.setdefault(peer, deque())
            queue.append((size + FRAME_COST, item))
            held = self._bytes.get(peer, 0) + size + FRAME_COST
            while held > FRAME_BYTES_LIMIT and len(queue) > 1:
                held -= queue.popleft()[0]
                self.dropped += 1
            self._bytes[peer] = held
            self._notify()

    def _notify(self) -> None:
        if self.is_awaited:
            self.is_awaited = False
            self._wakeup.release()

    def take(self, timeout_s: float) -> list[object]:
        """Return at most `TICK_LIMIT` items from each queue, waiting up to `timeout_s` if all are empty."""
        with self._lock:
            self.is_awaited = timeout_s > 0 and not (self._items or self._frames)
            if not self.is_awaited:
                return self._pop_batch()
        notified = self._wakeup.acquire(timeout=timeout_s)
        with self._lock:
            if not notified and not self.is_awaited:
                self._wakeup.acquire()  # it was released between the timeout and taking the lock
            self.is_awaited = False
            return self._pop_batch()

    def _pop_batch(self) -> list[object]:
        taken = [self._items.popleft() for _ in range(min(len(self._items), TICK_LIMIT))]
        for peer in list(self._frames):
            queue = self._frames[peer]
            for _ in range(min(len(queue), TICK_LIMIT)):
                size, item = queue.popleft()
                self._bytes[peer] -= size
                taken.append(item)
            if not queue:
                del self._frames[peer], self._bytes[peer]
        return taken


class NodeCall(Generic[T]):
    """Runs a function on the node thread and passes its result to the calling thread."""

    _result: T

    def __init__(self, function: Callable[[Node, Instant], T]) -> None:
        self._function: Callable[[Node, Instant], T] | None = function
        self._done = threading.Event()

    def run(self, node: Node, now: Instant) -> None:
        function = self._function
        if function:
            self._result = node.call(now, function)
            self._done.set()

    def drop(self) -> None:
        """Cancel the call unless it has started, because the caller has stopped waiting."""
        self._function = None

    def wait(self, timeout_s: float) -> T:
        """Return the result; raise `TimedOut` if the node thread has not run it within `timeout_s`."""
        if not self._done.wait(timeout_s):
            raise TimedOut(f"the node was too busy to respond within {timeout_s:g} s; try again")
        return self._result


# --- client requests

# (key, value, revision) → the reply's members as JSON text
FormatReply = Callable[[str, bytes, int], str]


class _Waiter:
    """A slot in which a thread waits for a response. An Event would cost six times as much."""

    __slots__ = ("_done", "response")

    def __init__(self) -> None:
        self._done = threading.Lock()
        self._done.acquire()
        self.response: NodeResponse | None = None

    def set(self, response: NodeResponse) -> None:
        """Deliver the response. Must be called only once."""
        self.response = response
        self._done.release()

    def wait(self, timeout_s: float) -> bool:
        """Return True if the response arrived within `timeout_s`. Must not be called again after that."""
        return self._done.acquire(timeout=timeout_s)


class KeyRequest(Pending):
    """A client's read or write of one key. The reply is sent from within a tick."""

    __slots__ = ("_format_reply", "_item", "_key", "_pending", "_send", "_token", "timeout_s")

    def __init__(
        self,
        pending: PendingRequests,
        token: int,
        item: NodeRequest | NodeCall[None],
        key: str,
        format_reply: FormatReply,
        timeout_s: float,
    ) -> None:
        self._pending = pending
        self._token = token
        self._item = item
        self._key = key
        self._format_reply = format_reply
        self.timeout_s = timeout_s

    def start(self, send: SendReply) -> None:
        """Post the request to the node. The command server calls this once it can send the reply."""
        self._send = send
        self._pending.post(self._token, self, self._item)
        # The item may hold a large value, and this object lives until the client's next request.
        del self._item

    def expire(self) -> None:
        self._pending.expire(self._token)

    def cancel(self) -> bool:
        return self._pending.cancel(self._token)

    def set(self, response: NodeResponse) -> None:
        """Send the reply. Must be called within a tick."""
        self._send(lambda: self._reply(response), len(response.value or b""))

    def _reply(self, response: NodeResponse) -> str | CommandError:
        if response.code is None:
            return self._format_reply(self._key, response.value or b"", response.revision)
        if response.code is ErrorCode.NOT_FOUND:
            return CommandError(ErrorCode.NOT_FOUND, f'no such key "{self._key}"')
        return to_command_error(response, self.timeout_s)


class RequestRefused(CommandError):
    """The error reply for a `Refusal`. `code` overrides its usual code; `context` prefixes the message."""

    def __init__(self, refusal: Refusal, code: ErrorCode | None = None, context: str = "") -> None:
        code = code or refusal.code
        message = f"{context}: {refusal.describe()}" if context else refusal.describe()
        if refusal.changed_nothing and code is not ErrorCode.UNKNOWN_OUTCOME:
            message += "; nothing was changed"
        super().__init__(
            code,
            message,
            refusal.hint,
            reason=refusal.reason.value,
            is_member=refusal.reason is RefusalReason.ALREADY_MEMBER or None,
        )
        self.refusal = refusal


# For the failures that need no `Refusal`.
_MESSAGES = {
    ErrorCode.NO_LEADER: "this node could not reach a leader within {seconds:g} s; nothing was changed",
    ErrorCode.UNKNOWN_OUTCOME: "the leader was lost, or did not respond within {seconds:g} s",
    ErrorCode.BUSY: "too many requests are in progress",
    ErrorCode.NOT_FOUND: "no such key",
}


def to_command_error(response: NodeResponse, timeout_s: float) -> CommandError:
    """Return the error that the client gets for a failed request."""
    code = response.code or ErrorCode.REFUSED
    if response.refusal:
        return RequestRefused(response.refusal, code)
    if code is ErrorCode.COMPARE_FAILED:
        absent = "" if response.revision else " (it is absent)"
        return CommandError(
            code,
            f"the key has revision {response.revision}{absent}, not the expected one; nothing was changed",
            revision=response.revision,
        )
    return CommandError(code, _MESSAGES.get(code, "refused by the leader").format(seconds=timeout_s))


class PendingRequests:
    """Tracks requests that await the node's response. Thread-safe, but `deliver` must run within a tick."""

    def __init__(self, inbox: Inbox, lease_left_s: Callable[[], float]) -> None:
        self._inbox = inbox
        self._was_alone = False  # no other request was open when the last one arrived
        self._lease_left_s = lease_left_s
        # Tokens go to the leader and come back with its response. The first one is random, so that responses
        # meant for the previous process match nothing, and attackers cannot guess a token.
        self._tokens = itertools.count(1 + int(random_fraction() * 2**53))
        # Only the thread that removes a waiter from this table may respond to it, so none gets two responses.
        self._waiters: dict[int, Union[_Waiter, KeyRequest]] = {}

    def key_request(
        self, kind: RequestKind, body: bytes, key: str, format_reply: FormatReply, timeout_s: float
    ) -> KeyRequest:
        """Return an unstarted request for `key`. See `NodeRequest` for `kind` and `body`."""
        token = next(self._tokens)
        return KeyRequest(self, token, NodeRequest(token, kind, body), key, format_reply, timeout_s)

    def stale_read(self, encoded: bytes, key: str, format_reply: FormatReply, timeout_s: float) -> KeyRequest:
        """Like `key_request`, but read this node's local copy. `encoded` is `key` in UTF-8."""
        request = NodeRequest(next(self._tokens), RequestKind.READ, encoded)
        item = NodeCall(lambda node, now: self.deliver(request, node.look_up(encoded)))
        return KeyRequest(self, request.token, item, key, format_reply, timeout_s)

    def post(self, token: int, waiter: _Waiter | KeyRequest, item: NodeRequest | NodeCall[None]) -> None:
        """Pass `item` to the node. A lone client's thread runs the tick; concurrent requests share one."""
        is_lone_client = self._was_alone and not self._waiters
        self._was_alone = not self._waiters
        self._waiters[token] = waiter
        if is_lone_client and isinstance(waiter, KeyRequest):
            self._inbox.tick_or_post(item)
        else:
            self._inbox.post(item)

    def expire(self, token: int) -> None:
        """Make the node respond now, with whatever it knows about the outcome."""
        self._inbox.post(Expiry(token))

    def cancel(self, token: int) -> bool:
        """Abandon the request. Return False if its response is already being delivered."""
        return self._waiters.pop(token, None) is not None

    def deliver(self, request: NodeRequest, response: NodeResponse) -> None:
        """Deliver the response to `request`, unless it was canceled."""
        waiter = self._waiters.pop(request.token, None)
        if waiter is not None:
            waiter.set(response)

    def request(self, kind: RequestKind, body: bytes, timeout_s: float) -> NodeResponse:
        """Submit a request and wait for its response; raise `CommandError` if it fails."""
        waiter, token = self._submit(kind, body)
        if not waiter.wait(timeout_s):
            self.expire(token)
            if not waiter.wait(EXPIRY_S):
                self.cancel(token)
                raise CommandError(ErrorCode.UNKNOWN_OUTCOME, "this node is not responding; check its log")
        response = waiter.response
        if response is None or response.code is not None:
            raise to_command_error(response or NodeResponse(ErrorCode.UNKNOWN_OUTCOME), timeout_s)
        return response

    def request_all(
        self, kind: RequestKind, bodies: Sequence[bytes], timeout_s: float
    ) -> list[NodeResponse | None]:
        """Submit several requests at once; return their responses, with None for each that timed out."""
        deadline_s = time.monotonic() + timeout_s
        found: list[NodeResponse | None] = []
        for waiter, token in [self._submit(kind, body) for body in bodies]:
            if not waiter.wait(max(deadline_s - time.monotonic(), 0)):
                self.cancel(token)
                self.expire(token)
            found.append(waiter.response)
        return found

    def is_confirmed(self, timeout_s: float) -> bool:
        """Return True if a quorum confirms this node's leadership, or False as soon as its lease expires."""
        deadline_s = time.monotonic() + timeout_s
        waiter, token = self._submit(RequestKind.CONFIRM, b"")
        while True:
            left_s = min(self._lease_left_s(), deadline_s - time.monotonic())
            if waiter.wait(max(left_s, 0)):
                return waiter.response is not None and waiter.response.code is None
            if left_s <= 0:
                self.cancel(token)
                self.expire(token)
                return False

    def _submit(self, kind: RequestKind, body: bytes) -> tuple[_Waiter, int]:
        waiter = _Waiter()
        token = next(self._tokens)
        self.post(token, waiter, NodeRequest(token, kind, body))
        return waiter, token
