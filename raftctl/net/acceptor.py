"""Accepts peer and client connections, with limits on their number, duration and memory.

`Server` accepts on one socket and runs a thread per connection. `OpenConnections` caps a listener's
connections and evicts unauthenticated ones. `PartialMessages` caps the memory spent on partially received
messages.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import logging
import os
import resource
import select
import socket
import socketserver
import struct
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from typing import Any, Callable

from raftctl.net.log_limit import LogLimiter
from raftctl.net.permissions import peer_credentials
from raftctl.util.errors import ProtocolError

# TCP keep-alive: idle time before the first probe, interval between probes, number of probes.
_IDLE_S = 60
_PROBE_S = 15
_PROBES = 4
# `struct timeval`, by its size in bytes.
_TIMEVAL_FORMATS = {8: "=ii", 16: "=qq"}
# Limits on the time and bytes spent on draining a client's unread input after the last reply.
_DRAIN_S = 1.0
_DRAIN_BYTES = 1024 * 1024
# A listener is stalled if it leaves a connection waiting for this long. Must exceed `_EVICTION_WAIT_S`.
STALLED_S = 2.0


# Open connections per listener.
CAP = 256
# A command listener's further places, for clients that arrive when those are taken.
SPARE = 64
# Closing many connections at once wakes all their threads, which then compete for the GIL. With 256, one
# iteration of the node loop took 110 ms.
MAX_UNAUTHENTICATED = 64
# Evicted connections take a moment to close, so either limit may be exceeded by this many. Beyond that, a new
# connection waits up to `_EVICTION_WAIT_S`.
_HEADROOM = 32
_EVICTION_WAIT_S = 1.0
PARTIAL_LIMIT = 32 * 1024 * 1024
# Partial messages up to this size are not tracked, so that an ordinary read takes no lock.
_UNTRACKED_SIZE = 4096

# `accept` errors caused by a lack of descriptors or memory, and the pause if shedding fails too.
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_EXHAUSTED_PAUSE_S = 0.05
# Descriptors reserved for the WAL and snapshots, without which the node would exit.
_RESERVED_FDS = 64
# Errors caused by the client or the network. An expired SO_SNDTIMEO raises `BlockingIOError`.
_DISCONNECTS = (ConnectionError, TimeoutError, socket.timeout, BlockingIOError)
_UNREACHABLE = (errno.ENOTCONN, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH)

_log = logging.getLogger(__name__)

Serve = Callable[[socket.socket, Any], None]
IsKnown = Callable[[socket.socket], bool]


def _never_known(sock: socket.socket) -> bool:
    return False


class OpenConnections:
    """The open connections of one listener. Thread-safe.

    A connection is unauthenticated until `trust` is called. At the limit, a new connection evicts an
    unauthenticated one, never a trusted one. `is_known(sock)` trusts a client by its kernel credentials; it
    runs on the accepting thread and must not block.

    A listener may have `spare` places beyond `cap`, so that idle clients cannot lock out a new one. A trusted
    connection in a spare place is evicted too, but only between requests. `dismiss(sock)` tells it so.
    """

    def __init__(
        self,
        cap: int = CAP,
        is_known: IsKnown = _never_known,
        spare: int = 0,
        dismiss: Callable[[socket.socket], None] = lambda sock: None,
    ) -> None:
        self._keep_limit = cap
        self._cap = cap + spare
        self._dismiss = dismiss
        self._log_limiter = LogLimiter(_log)
        self._is_known = is_known
        self._changed = threading.Condition()
        self._open: dict[socket.socket, None] = {}
        # Maps each connection to its source (host or uid), oldest first.
        self._unauthenticated: dict[socket.socket, int | str] = {}
        # Maps each trusted connection to whether its client has authenticated.
        self._trusted: dict[socket.socket, bool] = {}
        # Maps each connection with a permanent place to the name of its client.
        self._kept: dict[socket.socket, str] = {}
        # Maps each connection in a spare place to whether it is idle, least recently used first.
        self._spare: dict[socket.socket, bool] = {}

    def __len__(self) -> int:
        return len(self._open)

    def admit(self, sock: socket.socket) -> bool:
        """Register a new connection, evicting another if needed, or return False. Accepting thread only.

        During a flood, waits up to `_EVICTION_WAIT_S` for evicted connections to close.
        """
        is_known = self._is_known(sock)
        source = _source(sock)
        with self._changed:
            is_full = (len(self._open) >= self._cap and not self._evict_spare()) or (
                len(self._unauthenticated) >= MAX_UNAUTHENTICATED and not is_known
            )
            if is_full and not self.evict():
                return False
            if not self._changed.wait_for(lambda: self._has_capacity(is_known), _EVICTION_WAIT_S):
                return False
            self._open[sock] = None
            if is_known:
                self._trusted[sock] = True
            else:
                self._unauthenticated[sock] = source
            return True

    def _has_capacity(self, is_known: bool) -> bool:
        untrusted = len(self._open) - len(self._trusted)
        return len(self._open) < self._cap + _HEADROOM and (
            is_known or untrusted < MAX_UNAUTHENTICATED + _HEADROOM
        )

    def trust(self, sock: socket.socket, *, is_authenticated: bool) -> None:
        """Exempt a connection from eviction. Without a secret, a TCP client is trusted unauthenticated."""
        with self._changed:
            if sock in self._unauthenticated:
                del self._unauthenticated[sock]
                self._trusted[sock] = is_authenticated

    def keep(self, sock: socket.socket, client: str) -> bool:
        """Give a trusted, busy connection a permanent place, or else a spare one and return False."""
        with self._changed:
            self._spare.pop(sock, None)
            if len(self._kept) < self._keep_limit:
                self._kept[sock] = client
                return True
            self._spare[sock] = False
            ((top, count),) = collections.Counter(self._kept.values()).most_common(1)
        line = f"too many command connections, so new ones may be closed when idle; {top} has {count}"
        self._log_limiter.problem("", "cap", line)
        return False

    def rest(self, sock: socket.socket) -> None:
        """Mark a connection as idle until the next `keep`."""
        with self._changed:
            if self._spare.pop(sock, None) is not None:
                self._spare[sock] = True

    def spare_in_use(self) -> int:
        """Return the number of requests in progress in spare places."""
        with self._changed:
            return list(self._spare.values()).count(False)

    def _evict_spare(self) -> bool:
        sock = next((sock for sock, is_idle in self._spare.items() if is_idle), None)
        if sock:
            del self._spare[sock]
            self._dismiss(sock)
            shutdown(sock, socket.SHUT_RDWR)
        return sock is not None

    def is_authenticated(self, sock: socket.socket) -> bool:
        """Return True if the client authenticated with TLS or with unix credentials."""
        with self._changed:
            return self._trusted.get(sock, False)

    def remove(self, sock: socket.socket) -> None:
        with self._changed:
            for table in (self._trusted, self._unauthenticated, self._kept, self._spare, self._open):
                table.pop(sock, None)
            self._changed.notify_all()

    def evict(self) -> bool:
        """Close an unauthenticated connection, or return False if there is none.

        Picks the oldest connection of the busiest source, so that one source cannot crowd out the rest.
        """
        with self._changed:
            if not self._unauthenticated:
                return False
            counts = collections.Counter(self._unauthenticated.values())
            most = max(counts.values())
            sock = next(sock for sock, source in self._unauthenticated.items() if counts[source] == most)
            del self._unauthenticated[sock]
            shutdown(sock, socket.SHUT_RDWR)
            return True

    def close_all(self) -> None:
        """Shut down all open connections."""
        with self._changed:
            for sock in self._open:
                shutdown(sock, socket.SHUT_RDWR)

    def drain_all(self, deadline_s: float) -> None:
        """Let requests in progress finish for up to `deadline_s` seconds, then close all connections."""
        with self._changed:
            for sock in self._open:
                shutdown(sock, socket.SHUT_RD)
            self._changed.wait_for(lambda: not self._open, deadline_s)
            self.close_all()


def _source(sock: socket.socket) -> int | str:
    """Return the source of a connection: the client's IP address, or its user id on a unix socket."""
    if sock.family == socket.AF_UNIX:
        return peer_credentials(sock)[1]
    try:
        return str(sock.getpeername()[0])
    except OSError:
        return ""  # already disconnected


def set_kernel_timeout(sock: socket.socket, option: int, timeout_ns: int) -> None:
    """Set `option`, which is SO_RCVTIMEO or SO_SNDTIMEO (socket(7)). Raises `OSError`."""
    # A 32-bit system may have a 64-bit time_t, so ask the kernel for the size of this option's timeval.
    size = len(sock.getsockopt(socket.SOL_SOCKET, option, max(_TIMEVAL_FORMATS)))
    seconds, microseconds = divmod(timeout_ns // 1000, 1_000_000)
    sock.setsockopt(socket.SOL_SOCKET, option, struct.pack(_TIMEVAL_FORMATS[size], seconds, microseconds))


def keep_alive(sock: socket.socket) -> None:
    """Enable TCP keep-alive to detect a vanished client host; the kernel's default waits two hours."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)


def shutdown(sock: socket.socket, how: int) -> None:
    """Shut a connection down so that its reader sees end of stream. Thread-safe."""
    try:
        sock.shutdown(how)
    except OSError:
        # Already closed.
        return


class PartialMessages:
    """Caps the total size of partially received messages in this process. Thread-safe.

    Peer messages can reach 8 MiB and client lines 1 MiB, so all connections together could hold 2 GiB. Over
    the limit, the connection with the oldest partial message is closed, since legitimate messages complete
    quickly. Authenticated clients are closed last.
    """

    def __init__(self, limit: int = PARTIAL_LIMIT) -> None:
        self._limit = limit
        self._lock = threading.Lock()
        self._size = 0
        self._sizes: dict[PartialMessage, int] = {}  # sizes, oldest message first

    def update(self, message: PartialMessage, size: int) -> None:
        """Record that `message` now has `size` bytes; close connections while the total is over the limit."""
        with self._lock:
            if message.is_evicted:
                return
            before = self._sizes.get(message, 0)
            if size < before:
                del self._sizes[message]  # a message completed, so move to the back
            if size:
                self._sizes[message] = size
            self._size += size - before
            while self._size > self._limit:
                self._evict(min(self._sizes, key=lambda other: other.is_authenticated))

    def _evict(self, message: PartialMessage) -> None:
        self._size -= self._sizes.pop(message)
        message.is_evicted = True
        shutdown(message.sock, socket.SHUT_RDWR)


class PartialMessage:
    """Tracks one connection's partial message. Connection thread only."""

    def __init__(
        self, partial_messages: PartialMessages, sock: socket.socket, *, is_authenticated: bool
    ) -> None:
        self.sock = sock
        self.is_authenticated = is_authenticated
        self.is_evicted = False
        self._partial_messages = partial_messages
        self._is_tracked = False

    def count(self, size: int) -> None:
        """Record that `size` bytes are buffered. Raises like `check`."""
        if size > _UNTRACKED_SIZE or self._is_tracked:
            self.check()
            self._is_tracked = size > _UNTRACKED_SIZE
            self._partial_messages.update(self, size if self._is_tracked else 0)

    def check(self) -> None:
        """Raise `ProtocolError` if the connection was closed to free memory. Also call at end of stream."""
        if self.is_evicted:
            raise ProtocolError(f"evicted because partial messages exceed {PARTIAL_LIMIT >> 20} MiB in total")

    def close(self) -> None:
        """Stop tracking the connection."""
        self._partial_messages.update(self, 0)


def lingering_close(sock: socket.socket) -> None:
    """Shut a connection down after its last reply, and drain its unread input.

    Closing with unread input would send a reset, and the client would lose the reply.
    """
    sock.shutdown(socket.SHUT_WR)
    end_s = time.monotonic() + _DRAIN_S
    remaining = _DRAIN_BYTES
    while remaining > 0 and is_readable(sock, end_s):
        data = sock.recv(65536)
        if not data:
            return
        remaining -= len(data)


def is_readable(sock: socket.socket, until_s: float) -> bool:
    """Wait for `sock` to become readable. Return False at the monotonic time `until_s`."""
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return bool(poller.poll(max(0.0, until_s - time.monotonic()) * 1000))


def is_closed(sock: socket.socket) -> bool:
    """Return True if the connection was shut down in both directions, locally or by a unix client."""
    descriptor = sock.fileno()  # read once: another thread may close the socket
    if descriptor < 0:
        return True
    poller = select.poll()
    poller.register(descriptor, 0)
    return bool(poller.poll(0))


class _Stopped(Exception):
    """Breaks out of `serve_forever`."""


class Server(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """Accepts on a bound socket of any family and runs `serve(sock, peer)` in a thread per connection.

    `serve` may raise `OSError`, which is logged. `refuse(sock)` may send an error to a connection over the
    limit, but must not block. Connections stay open across an exec if the listening socket does.
    """

    daemon_threads = True
    block_on_close = False

    def __init__(
        self,
        sock: socket.socket,
        connections: OpenConnections,
        serve: Serve,
        refuse: Callable[[socket.socket], None],
    ) -> None:
        socketserver.BaseServer.__init__(self, sock.getsockname(), socketserver.BaseRequestHandler)
        self.socket = sock
        self._is_inheritable = sock.get_inheritable()
        self._serve = serve
        self._connections = connections
        self._refuse = refuse
        self._log_limiter = LogLimiter(_log)
        self._spare: int | None = _spare_descriptor()
        self._is_stopping = False
        # When `is_stalled` first saw a backlog (monotonic). Every accept resets it.
        self._backlog_since_s: float | None = None
        self._thread = threading.Thread(target=self._run, name=f"accept-{self.server_address}", daemon=True)

    def start(self) -> None:
        if self._thread.ident is None:  # `Servers.add` may have started it already
            self._thread.start()

    def _run(self) -> None:
        with contextlib.suppress(_Stopped):
            # No polling, so that an idle listener never wakes up. The stub allows only a float.
            self.serve_forever(poll_interval=None)  # type: ignore[arg-type]

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            self._serve(request, client_address)
        except OSError as error:
            self._log_failure(f"cannot serve the connection from {format_client(client_address)}", error)

    def _log_failure(self, what: str, error: OSError) -> None:
        """Warn about `error`, unless it only means that the client is gone or slow."""
        if isinstance(error, _DISCONNECTS) or error.errno in _UNREACHABLE:
            _log.debug("%s: %s", what, error)
        else:
            # The fault is on this host, so all clients share one rate limit.
            self._log_limiter.problem("", str(error), f"{what} because of an error on this host: {error}")

    def stop(self, deadline_s: float) -> None:
        """Stop accepting, and wait up to `deadline_s` for the accepting thread to exit."""
        if self._thread.ident is not None:
            # socketserver's `shutdown` would block until the next connection. Shutting the socket down wakes
            # the loop instead, and `get_request` then ends it.
            self._is_stopping = True
            shutdown(self.socket, socket.SHUT_RDWR)
            self._thread.join(deadline_s)
        self.server_close()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None

    def is_stalled(self) -> bool:
        """Return True if the accepting thread has died or has kept a connection waiting for `STALLED_S`.

        Call periodically from one thread; never blocks. Comparing successive calls spares an idle listener
        from waking up to prove that it is alive.
        """
        if self._is_stopping or self._thread.ident is None:
            return False
        try:
            has_backlog = not self._thread.is_alive() or is_readable(self.socket, 0.0)
        except ValueError:
            return False  # another thread has just stopped this server and closed its socket
        since_s = self._backlog_since_s
        now_s = time.monotonic()
        if not has_backlog or since_s is None:
            self._backlog_since_s = now_s if has_backlog else None
            return False
        return now_s - since_s >= STALLED_S

    def get_request(self) -> Any:
        if self._is_stopping:
            raise _Stopped
        try:
            return self._accept()
        except OSError as error:
            # socketserver ignores the error. `stop` causes one on purpose.
            if not self._is_stopping:
                self._log_failure("cannot accept a connection", error)
            raise

    def _accept(self) -> tuple[socket.socket, Any]:
        try:
            accepted = self.socket.accept()
        except OSError as error:
            if error.errno in _EXHAUSTED:
                self._backlog_since_s = None  # shedding load is progress, too
                self._shed()
            raise
        self._backlog_since_s = None
        if self._is_inheritable:
            accepted[0].set_inheritable(True)
        if self._spare is None:
            self._spare = _spare_descriptor()
        if accepted[0].fileno() >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] - _RESERVED_FDS:
            accepted[0].close()
            self._connections.evict()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return accepted

    def _shed(self) -> None:
        """Accept and close the pending connection using the spare descriptor, so the loop does not spin."""
        self._connections.evict()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
        try:
            self.socket.accept()[0].close()
        except OSError as error:
            _log.debug("cannot shed a connection: %s", error)
            # The whole system is out of descriptors.
            time.sleep(_EXHAUSTED_PAUSE_S)
        self._spare = _spare_descriptor()

    def process_request(self, request: Any, client_address: Any) -> None:
        if not self._connections.admit(request):
            self._refuse(request)
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except (RuntimeError, MemoryError) as error:
            # Out of threads. Anyone can open connections, so this must not end the process (P8).
            self._log_limiter.problem("", str(error), f"connection closed: {error}")
            self._connections.remove(request)
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connections.remove(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Handle a bug in a connection's thread. socketserver then closes `request`.

        The process exits only if the client is authenticated; otherwise anyone who found the bug could keep
        the cluster down (P8.3). Node state is safe either way: it changes only in the node loop, which exits
        on its own failures.
        """
        kind, error, trace = sys.exc_info()
        if self._connections.is_authenticated(request):
            threading.excepthook(threading.ExceptHookArgs((kind, error, trace, threading.current_thread())))
            return
        frame, line = list(traceback.walk_tb(trace))[-1]
        location = f"{type(error).__name__} at {frame.f_code.co_filename}:{line}"
        # Omit the exception's text, which the client may control.
        self._log_limiter.problem(
            client_address[0] if isinstance(client_address, tuple) else "unix",
            location,
            f"closed the connection from {format_client(client_address)} after an internal error; "
            f"please report it: {location}",
            logging.ERROR,
        )


def _spare_descriptor() -> int | None:
    try:
        return os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None


class Servers:
    """The sockets of one listener, sharing one connection limit."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        serve: Serve,
        refuse: Callable[[socket.socket], None],
        cap: int = CAP,
        is_known: IsKnown = _never_known,
        spare: int = 0,
    ) -> None:
        self.connections = OpenConnections(cap, is_known, spare, refuse)
        self._make_server: Callable[[socket.socket], Server] = lambda sock: Server(
            sock, self.connections, serve, refuse
        )
        self._servers: list[Server] = [self._make_server(sock) for sock in sockets]
        self._is_closed = False

    def start(self) -> None:
        for server in self._servers:
            server.start()

    def stalled(self) -> list[str]:
        """Return the `host:port` or path of each stalled socket; see `Server.is_stalled`."""
        addresses = [server.server_address for server in list(self._servers) if server.is_stalled()]
        return [format_client(address) if isinstance(address, tuple) else address for address in addresses]

    def add(self, sock: socket.socket) -> None:
        """Start accepting on one more socket."""
        if self._is_closed:
            sock.close()
            return
        server = self._make_server(sock)
        self._servers.append(server)
        server.start()

    def remove(self, sock: socket.socket) -> None:
        """Stop accepting on a socket that was added. Its connections stay open."""
        stopped = [server for server in self._servers if server.socket is sock]
        for server in stopped:
            self._servers.remove(server)
            server.stop(STALLED_S)

    def close(self, deadline_s: float) -> None:
        """Stop accepting, let connections finish, then close the rest; all within `deadline_s` seconds."""
        end_s = time.monotonic() + deadline_s
        self._is_closed = True
        for server in list(self._servers):
            server.stop(max(0.0, end_s - time.monotonic()))
        self.connections.drain_all(max(0.0, end_s - time.monotonic()))


def format_client(address: Any) -> str:
    """Format a client's socket address for log lines."""
    return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else "a unix client"
