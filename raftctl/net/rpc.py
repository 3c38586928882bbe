"""The command server: JSON lines over TCP and a unix socket (raftctl-protocol(7)).

Each connection has a thread, which reads the first request and then parks. A single `Dispatcher` thread reads
the later requests of all connections. With 64 clients, waking a thread per request cost as much CPU time as
the rest of the leader's work for a write (tests/bench/write).

Either thread replies inline if the result is available locally. Reads and writes go to the node loop, which
sends the reply itself (`server/loop.py`). The dispatcher wakes the connection's thread for anything that may
block: an action that waits, a long reply, a slow reader, an error or a disconnect. Clients therefore never
wait for each other. The actions are in `server/api.py`.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
import queue
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Callable, NamedTuple, Union

from raftctl.net import permissions, sockets
from raftctl.net.acceptor import (
    CAP,
    SPARE,
    OpenConnections,
    PartialMessage,
    PartialMessages,
    Servers,
    format_client,
    is_closed,
    is_readable,
    keep_alive,
    lingering_close,
    set_kernel_timeout,
)
from raftctl.net.log_limit import LogLimiter
from raftctl.net.permissions import Caller
from raftctl.net.protocol import (
    LINE_LIMIT,
    PUBLIC_LINE_LIMIT,
    CommandError,
    LineReader,
    from_error,
)
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import ProtocolError, RaftctlError, not_none
from raftctl.util.strict_json import parse_object

# Timeout for a complete line, measured from the connect for the first line and from the first byte for later
# ones. For a client with write access it restarts whenever more bytes arrive.
LINE_S = 5.0
# A client that reads nothing of its reply for this long is disconnected.
SEND_S = 10
# A first line that is a JSON object without a newline is treated as a request after this much silence.
UNTERMINATED_S = 0.2
# The node replies to an expired request immediately. If that takes longer than this, the node is hung.
EXPIRY_S = 2.0
# Longer replies are encoded and sent by the connection's thread, to keep the node loop responsive.
_INLINE_BYTES = 4096
# How long the dispatcher waits for `_in_flight`: a client may send its next request before the thread that
# sent the reply has released that lock.
_HANDOFF_S = 0.002
# The dispatcher never blocks, so if it takes longer than this to exit, the whole process is hung.
_JOIN_S = 5.0
_RECEIVE_SIZE = 65536

_log = logging.getLogger(__name__)
to_json = json.JSONEncoder(separators=(",", ":")).encode

# A reply without "id" and "ok": an object, its members as JSON text, or an error.
Reply = Union[dict[str, Any], str, RaftctlError]


class Stream(NamedTuple):
    """A streamed reply: the line `head` announces what follows it, and `parts` yields those bytes."""

    head: dict[str, Any]
    parts: Iterable[bytes]


# send(make_reply, approximate size in bytes) sends the result of `make_reply()`. Thread-safe.
SendReply = Callable[[Callable[[], Reply], int], None]


class Pending:
    """A validated request whose reply is sent by another thread."""

    __slots__ = ()
    timeout_s: float

    def start(self, send: SendReply) -> None:
        """Start the request. Another thread calls `send` once: within `timeout_s`, or soon after `expire`."""
        raise NotImplementedError

    def expire(self) -> None:
        """Make the node reply now, with the outcome as far as it is known."""
        raise NotImplementedError

    def cancel(self) -> bool:
        """Cancel the reply. Return True if `send` will never be called, False if it is being called."""
        raise NotImplementedError


# handler(request, caller, may_wait) returns the reply or a `Pending`. If it would block and `may_wait` is
# False, it does nothing and returns None. It authorizes `caller`, may raise `RaftctlError` and must be
# thread-safe.
RequestHandler = Callable[[dict[str, Any], Caller, bool], Union[dict[str, Any], str, Pending, Stream, None]]


class CommandServer:
    """Serves clients. The constructor binds, or raises `UsageError`; `start` begins accepting.

    `tcp` is (host, port) or None. `unix` is a path or None; the caller must hold the lock of its directory.
    `access` says who may connect to it. If the node `has_secret`, TCP clients are limited to the public
    actions. `partial_messages` is shared by all listeners in the process.
    """

    def __init__(
        self,
        tcp: tuple[str, int] | None,
        unix: str | None,
        handler: RequestHandler,
        *,
        has_secret: bool = False,
        insecure: bool = False,
        cap: int = CAP,
        partial_messages: PartialMessages | None = None,
        access: sockets.Access = sockets.PRIVATE,
    ) -> None:
        self.handler = handler
        self._unix = unix
        self._log_limiter = LogLimiter(_log)
        spare = cap * SPARE // CAP
        self._partial_messages = partial_messages or PartialMessages()
        self.port: int | None = None
        bound = []
        if tcp:
            bound = sockets.bind_tcp(*tcp, key="command_port", allow_remote=has_secret or insecure)
            self.port = sockets.local_address(bound[0])[1]
        # "insecure" does not grant write access on a port that other hosts can reach.
        self._is_open = not has_secret and all(map(sockets.is_loopback, bound))
        try:
            self._listeners = [Servers(bound, self._serve_tcp, self._refuse, cap, spare=spare)]
            if unix:
                # The unix socket has its own connection limit, so TCP clients can't lock root out.
                self._listeners.append(
                    Servers(
                        [sockets.bind_unix(unix, access)],
                        self._serve_unix,
                        self._refuse,
                        cap,
                        permissions.is_known,
                        spare,
                    )
                )
        except RaftctlError:
            self._listeners[0].close(0.0)
            raise
        # Created after every step that may fail: the caller retries this constructor until the bind works.
        self.dispatcher = Dispatcher()

    def start(self) -> None:
        if self.port is not None and self._is_open:
            _log.warning(
                "any local user can modify the store through port %d because no secret is set; "
                "create one with: raftctl keygen",
                self.port,
            )
        self.dispatcher.start()
        for listener in self._listeners:
            listener.start()

    def stalled(self) -> list[str]:
        """Return the sockets that have stopped accepting; see `Servers.stalled`."""
        return [address for listener in self._listeners for address in listener.stalled()]

    def stop(self, deadline_s: float) -> None:
        """Stop accepting, let running requests finish, then close the rest; all within `deadline_s`."""
        end_s = time.monotonic() + deadline_s
        for listener in self._listeners:
            listener.close(max(0.0, end_s - time.monotonic()))
        self.dispatcher.close()

    def close(self, deadline_s: float) -> None:
        """Like `stop`, and then remove the unix socket's file."""
        self.stop(deadline_s)
        if self._unix:
            try:
                sockets.remove_stale(self._unix)
            except OSError as error:
                _log.debug("cannot remove %s: %s", self._unix, error)

    def _serve_unix(self, sock: socket.socket, address: Any) -> None:
        self._serve(sock, permissions.unix_caller(sock), self._listeners[-1].connections, address)

    def _serve_tcp(self, sock: socket.socket, address: Any) -> None:
        caller = permissions.tcp_caller(sock, address, is_open=self._is_open)
        self._serve(sock, caller, self._listeners[0].connections, address)

    def _serve(self, sock: socket.socket, caller: Caller, connections: OpenConnections, address: Any) -> None:
        client = format_client(address)
        partial = PartialMessage(self._partial_messages, sock, is_authenticated=False)
        try:
            set_kernel_timeout(sock, socket.SO_SNDTIMEO, SEND_S * 1_000_000_000)
            if caller.transport == "tcp":
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                keep_alive(sock)
            Connection(self, sock, caller, connections, partial).run()
            lingering_close(sock)
        except ProtocolError as error:
            source = address[0] if isinstance(address, tuple) else caller.who
            line = f"closed the command connection from {client}: {error}"
            self._log_limiter.problem(source, str(error), line)
        finally:
            partial.close()

    def _refuse(self, sock: socket.socket) -> None:
        _send_nowait(sock, encode(CommandError(ErrorCode.BUSY, "too many connections")))


class PublicServer(CommandServer):
    """Serves the unix socket that every user may open (P8.7).

    Before Linux 6.16, a client can attach a descriptor whose last close blocks for as long as it likes, such
    as a socket with SO_LINGER. The kernel closes it in the thread that reads the message or closes its
    socket. So only this server's own threads touch its sockets, and nothing depends on their progress.
    """

    def __init__(self, path: str, handler: RequestHandler, partial_messages: PartialMessages) -> None:
        super().__init__(None, path, handler, partial_messages=partial_messages, access=sockets.PUBLIC)

    def stalled(self) -> list[str]:
        """Return nothing, or any user could have the node restarted."""
        return []

    def stop(self, deadline_s: float) -> None:
        """Stop in another thread, which is abandoned after `deadline_s`."""
        thread = threading.Thread(target=super().stop, args=(deadline_s / 2,), name="stop", daemon=True)
        thread.start()
        thread.join(deadline_s)


class Connection:
    """One client's connection. Its thread calls `run`; the dispatcher calls `dispatch` while it is parked.

    Invariant: *replies are sent in request order.* `_in_flight` is held from the moment a request is accepted
    until its reply has been sent, or stored in `_deferred` for the connection's thread to send. Only then is
    the next request accepted.
    """

    def __init__(
        self,
        server: CommandServer,
        sock: socket.socket,
        caller: Caller,
        connections: OpenConnections,
        partial: PartialMessage,
    ) -> None:
        self.sock = sock
        self._handler = server.handler
        self._dispatcher = server.dispatcher
        self._caller = caller._replace(
            is_disconnected=lambda: is_closed(sock),
            crowd=lambda: connections.spare_in_use() if self._is_evictable else 0,
        )
        self._connections = connections
        self._partial = partial
        self._is_evictable = True
        self._is_trusted = False
        self._lines = LineReader(LINE_LIMIT if caller.can_write else PUBLIC_LINE_LIMIT)
        self._has_request = self._is_closing = False
        # Carries the result of `Dispatcher.park` to the connection's thread.
        self.wakeups: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        # Not an Event, which costs six times as much.
        self._in_flight = threading.Lock()
        self._id_member = ""  # the current request's "id" member as JSON, if it has one
        self._members_first = self._is_sending = False
        self._pending: Pending | None = None
        self._deadline_s = 0.0
        self._deferred: Callable[[], Iterable[bytes]] | None = None

    # --- the connection's thread

    def run(self) -> None:
        """Serve requests until the client disconnects or violates the protocol."""
        if self._caller.transport == "unix":
            self._trust()
        deadline_s = time.monotonic() + LINE_S
        while not self._is_closing:
            try:
                line = self._lines.next_line()
            except ProtocolError as error:
                if not self._lines.contents.startswith(b"{"):
                    raise
                self._refuse(ErrorCode.TOO_LARGE, str(error))
                return
            if line is not None:
                self._handle_line(line)
                deadline_s = time.monotonic() + LINE_S
            elif self._lines.at_eof:
                return
            else:
                if self._is_evictable:
                    self._connections.rest(self.sock)
                self._partial.count(self._lines.buffered)
                deadline_s = self._receive(deadline_s)

    def _receive(self, deadline_s: float) -> float:
        """Read once and return the deadline for the line. There is no timeout between requests."""
        buffered = self._lines.buffered
        if self._has_request and not buffered:
            data = self._dispatcher.park(self)
            self._finish_reply()
            if data is not None:
                self._lines.receive(data)
            return time.monotonic() + LINE_S
        if self._caller.can_write and buffered:
            deadline_s = time.monotonic() + LINE_S
        # Skip long lines, which would otherwise be copied on every read.
        line = self._lines.contents if not self._has_request and buffered <= PUBLIC_LINE_LIMIT else b""
        pause_s = min(deadline_s, time.monotonic() + UNTERMINATED_S)
        if line.rstrip().endswith(b"}") and not is_readable(self.sock, pause_s) and _is_object(line):
            self._lines.receive(b"")  # treat it as end of stream: no further request is read
            return deadline_s
        if not is_readable(self.sock, deadline_s):
            raise ProtocolError(f"no complete line within {LINE_S:.0f} s")
        data = self.sock.recv(_RECEIVE_SIZE)
        if not data:
            self._partial.check()
        self._lines.receive(data)
        return deadline_s

    def _handle_line(self, line: bytes) -> None:
        """Handle the request in `line`, and wait until its reply has been sent."""
        self._has_request = True
        if self._is_evictable and self._is_trusted:
            self._trust()
        if self._caller.is_disconnected():
            # This happens after the daemon was frozen, or if the connection has just been evicted.
            raise ConnectionError("the client disconnected before its request was read")
        try:
            request = parse_object(line)
        except ValueError as error:
            if not line.lstrip().startswith(b"{"):
                # Do not reply to a browser or a port scanner.
                raise ProtocolError("the line is not a JSON object") from None
            self._refuse(ErrorCode.BAD_REQUEST, f"the line is not a JSON object: {error}")
            return
        self._in_flight.acquire()
        try:
            reply = self._route(request, may_wait=True)
        except RaftctlError as error:
            reply = error
        self._reply(request, not_none(reply))
        self._finish_reply()

    def _refuse(self, code: ErrorCode, message: str) -> None:
        """Send an error for a line that is not a request, and close the connection."""
        self._is_closing = True
        self.sock.sendall(encode(CommandError(code, message)))

    def _finish_reply(self) -> None:
        """Wait for the reply to the last request, and send whatever was deferred to this thread."""
        if not self._in_flight.acquire(timeout=max(self._deadline_s - time.monotonic(), 0)):
            self._expire()
        deferred = self._deferred
        self._deferred = None
        for part in deferred() if deferred else ():
            self.sock.sendall(part)
        self._in_flight.release()

    def _expire(self) -> None:
        """Expire a request that has timed out. On return this thread holds `_in_flight`."""
        pending = not_none(self._pending)
        pending.expire()
        if self._in_flight.acquire(timeout=EXPIRY_S):
            return
        if pending.cancel():
            error = CommandError(ErrorCode.UNKNOWN_OUTCOME, "this node is not responding; check its log")
            self._deferred = lambda: (self._encode(error),)
        elif not self._in_flight.acquire(timeout=SEND_S):
            raise TimeoutError("timed out sending the reply")

    # --- any thread

    def dispatch(self, data: bytes) -> bool:
        """Reply to the request in `data`, or post it to the node, without blocking. Dispatcher thread only.

        Does nothing and returns False if the connection's thread must handle `data`: the request would
        block, is refused, or is not exactly one line.
        """
        if self._is_evictable or data.find(b"\n") != len(data) - 1 or not self._try_acquire():
            return False
        try:
            request = parse_object(data)
            reply = None if self._deferred else self._route(request, may_wait=False)
        except Exception:  # noqa: BLE001 - the connection's thread repeats the request and handles the error
            reply = None
        if reply is None:
            self._in_flight.release()
            return False
        self._reply(request, reply)
        return True

    def _try_acquire(self) -> bool:
        """Try to acquire `_in_flight`, waiting briefly if a reply is being sent."""
        return self._in_flight.acquire(blocking=False) or (
            self._is_sending and self._in_flight.acquire(timeout=_HANDOFF_S)
        )

    @property
    def due_s(self) -> float:
        """The monotonic deadline of the current request, or infinity if there is none."""
        return self._deadline_s if self._in_flight.locked() else math.inf

    def _route(self, request: dict[str, Any], *, may_wait: bool) -> Reply | Pending | Stream | None:
        """Pass a well-formed request to the handler. Raises `RaftctlError`."""
        if not isinstance(request.get("action"), str):
            raise CommandError(ErrorCode.BAD_REQUEST, '"action" is missing or not a string')
        if not isinstance(request.get("id", ""), (str, int)):
            raise CommandError(ErrorCode.BAD_REQUEST, '"id" must be a string or an integer')
        if not self._is_trusted:
            # The request may take minutes, and its client must not be evicted meanwhile.
            self._trust()
        return self._handler(request, self._caller, may_wait)

    def _reply(self, request: dict[str, Any], reply: Reply | Pending | Stream) -> None:
        """Send the reply to `request`, now or when it is ready."""
        # The request itself is not kept, as it may hold a large value.
        self._id_member = f'"id":{to_json(request["id"])}' if "id" in request else ""
        self._members_first = request.get("action") == "state"
        self._is_sending = False
        if isinstance(reply, Pending):
            self._pending = reply
            self._deadline_s = time.monotonic() + reply.timeout_s
            reply.start(self._send)
        elif isinstance(reply, Stream):
            self._deferred = lambda: itertools.chain((self._encode(reply.head),), reply.parts)
            self._in_flight.release()
        else:
            self._send(lambda: reply, 0)

    def _send(self, make: Callable[[], Reply], size: int) -> None:
        """Send the reply, deferring to the connection's thread whatever would block. Thread-safe."""
        if size > _INLINE_BYTES:
            self._deferred = lambda: (self._encode(make()),)
        else:
            data = self._encode(make())
            self._is_sending = True
            sent = _send_nowait(self.sock, data)
            if sent < len(data):
                self._deferred = lambda: (data[sent:],)
        if self._deferred:
            self._dispatcher.wake(self)
        self._in_flight.release()

    def _encode(self, reply: Reply) -> bytes:
        return encode(reply, self._id_member, members_first=self._members_first)

    def _trust(self) -> None:
        """Exempt a client with write access from eviction: for good, or in a spare place until it is idle."""
        if self._is_evictable and self._caller.can_write:
            # Clients of an open port have write access without being authenticated.
            self._partial.is_authenticated = self._caller.transport == "unix"
            self._connections.trust(self.sock, is_authenticated=self._partial.is_authenticated)
            self._is_trusted = True
            client = self._caller.who
            if self._caller.transport == "unix":
                client = f"process {permissions.peer_credentials(self.sock)[0]} of {client}"
            self._is_evictable = not self._connections.keep(self.sock, client)


class Dispatcher:
    """Reads the next request of every idle connection while that connection's thread is parked."""

    def __init__(self) -> None:
        self._poller = select.epoll()
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._poller.register(self._wake_reader, select.EPOLLIN)
        self._parked: dict[int, Connection] = {}
        self._to_wake: deque[Connection] = deque()
        self._due_s = math.inf  # the earliest deadline of a request in flight
        # Held in `park`, and while waking a connection for which the poller has no event.
        self._lock = threading.Lock()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="dispatcher", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def park(self, connection: Connection) -> bytes | None:
        """Block the thread of `connection` until there is work for it.

        Returns the bytes received, b"" at end of stream, or None if a reply is overdue or deferred. Raises
        `OSError` if the per-user limit on epoll watches is reached.
        """
        with self._lock:
            if self._is_closed:
                return b""
            self._parked[connection.sock.fileno()] = connection
            try:
                self._poller.register(connection.sock, select.EPOLLIN)
            except OSError:
                del self._parked[connection.sock.fileno()]
                raise
        # No timeout is needed: the dispatcher exits only with the process or in `close`, which wakes all.
        return connection.wakeups.get()

    def wake(self, connection: Connection) -> None:
        """Wake the thread of `connection` if it is parked. Thread-safe."""
        self._to_wake.append(connection)
        self._interrupt_poll()

    def close(self) -> None:
        """Stop the dispatcher's thread, and close all idle connections."""
        self._is_closed = True
        self._interrupt_poll()
        if self._thread.ident is not None:
            self._thread.join(_JOIN_S)
        with self._lock:
            for connection in list(self._parked.values()):
                self._unpark(connection, b"")
            self._poller.close()
            self._wake_writer.close()
            self._wake_reader.close()

    def _interrupt_poll(self) -> None:
        try:
            self._wake_writer.send(b"\0")
        except OSError:
            return  # the buffer is full of earlier wakeups, or the socket is closed

    def _run(self) -> None:
        while not self._is_closed:
            timeout_s = self._due_s - time.monotonic()
            ready = self._poller.poll(None if timeout_s == math.inf else max(timeout_s, 0.0))
            # Read all requests before handling any, so that the node loop gets them as one batch. After
            # EPOLLHUP the client cannot receive a reply, so its unread data is ignored.
            received = [
                (connection, b"" if events & select.EPOLLHUP else _receive(connection.sock))
                for connection, events in [(self._parked.get(fd), events) for fd, events in ready]
                if connection
            ]
            for connection, data in received:
                if data and connection.dispatch(data):
                    self._due_s = min(self._due_s, connection.due_s)
                else:
                    self._unpark(connection, data)
            if len(received) < len(ready):
                self._wake_reader.recv(_RECEIVE_SIZE)
                self._wake_requested()
            if time.monotonic() >= self._due_s:
                self._wake_overdue()

    def _wake_requested(self) -> None:
        with self._lock:
            while self._to_wake:
                connection = self._to_wake.popleft()
                if self._parked.get(connection.sock.fileno()) is connection:
                    self._unpark(connection, None)

    def _wake_overdue(self) -> None:
        """Wake the connections whose request is past its deadline, and find the next deadline."""
        with self._lock:
            connections = list(self._parked.values())
        now_s = time.monotonic()
        self._due_s = math.inf
        for connection in connections:
            due_s = connection.due_s
            if due_s <= now_s:
                self._unpark(connection, None)
            else:
                self._due_s = min(self._due_s, due_s)

    def _unpark(self, connection: Connection, data: bytes | None) -> None:
        del self._parked[connection.sock.fileno()]
        self._poller.unregister(connection.sock)
        connection.wakeups.put(data)


def _receive(sock: socket.socket) -> bytes:
    try:
        return sock.recv(_RECEIVE_SIZE, socket.MSG_DONTWAIT)
    except OSError:
        return b""  # treat a reset as end of stream


def encode(reply: Reply, id_member: str = "", *, members_first: bool = False) -> bytes:
    """Encode a reply as one line. `id_member` is its "id" member as JSON, or "".

    `members_first` puts the reply's own members first, for scripts that cut the state out of the text.
    """
    if isinstance(reply, RaftctlError):
        parts = id_member, '"ok":false', f'"error":{to_json(from_error(reply).as_object())}'
    else:
        members = reply if isinstance(reply, str) else to_json(reply)[1:-1]
        parts = (members, id_member, '"ok":true') if members_first else (id_member, '"ok":true', members)
    return f"{{{','.join(filter(None, parts))}}}\n".encode("ascii")


def _send_nowait(sock: socket.socket, data: bytes) -> int:
    """Send without blocking and return the number of bytes sent; 0 if the client is gone."""
    try:
        return sock.send(data, socket.MSG_DONTWAIT)
    except OSError:
        return 0  # sending the rest fails with the same error


def _is_object(data: bytes) -> bool:
    try:
        parse_object(data)
    except ValueError:
        return False
    return True
