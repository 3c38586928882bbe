"""The client-facing sockets of a node: the Unix sockets, the command port and the HTTP port.

Only root, the daemon's user and the raftctl group can open the command socket and the socket for `lead`
commands, which is bound here but served by the supervisor. Other users get the public socket. A port that is
in use is retried until it can be bound. If a socket file is deleted, the node exits and is restarted.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from typing import TYPE_CHECKING, Callable

from raftctl.config.locate import command_socket, lead_socket
from raftctl.config.schema import NodeConfig
from raftctl.net.acceptor import PartialMessages
from raftctl.net.log_limit import LogLimiter
from raftctl.net.permissions import GROUP, group_id
from raftctl.net.rpc import CommandServer, PublicServer
from raftctl.net.sockets import RETRY_S, Access, AddressUnavailable, bind_unix, file_id, remove_stale
from raftctl.net.unix_socket import public_socket
from raftctl.observe.history import History
from raftctl.server import node_record
from raftctl.server.api import CommandHandlers
from raftctl.server.node_handle import NodeHandle
from raftctl.util.errors import RaftctlError, UsageError

if TYPE_CHECKING:
    from raftctl.server.http_server import HttpServer

# How long clients of the public socket can delay `after-stop`.
_BEFORE_EXEC_S = 0.1

_log = logging.getLogger(__name__)


class ClientListeners:
    """Binds, serves and closes the client sockets. Main thread, unless noted."""

    def __init__(
        self,
        node: NodeConfig,
        handlers: CommandHandlers,
        handle: NodeHandle,
        history: History,
        log_lines_dropped: Callable[[], int],
        partial_messages: PartialMessages,
    ) -> None:
        """Bind the Unix sockets; raise `UsageError` on failure."""
        self._node = node
        self._handlers = handlers
        self._handle = handle
        self._history = history
        self._log_lines_dropped = log_lines_dropped
        self._partial_messages = partial_messages
        path = command_socket(node)
        public_path = public_socket(path)
        self._access = Access(group_id(GROUP))
        # Bound first, because a client that is denied the command socket expects to find it.
        self._public = PublicServer(public_path, handlers.handle, partial_messages)
        self._open: list[CommandServer | HttpServer] = [
            CommandServer(
                None, path, handlers.handle, partial_messages=partial_messages, access=self._access
            ),
            self._public,
        ]
        # Configuration key → the function that binds its port, for each port that is not bound yet.
        self._unbound: dict[str, Callable[[], CommandServer | HttpServer]] = {}
        if node.command_port:
            self._unbound["command_port"] = functools.partial(self._command_listener, node.command_port)
        if node.http:
            self._unbound["http"] = functools.partial(self._http_listener, *node.http)
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._log_limiter = LogLimiter(_log)
        self._lead_path = lead_socket(path)
        # Path of each unix socket → device and inode of its file.
        self._socket_files = {each: file_id(each) for each in (path, public_path)}
        self._deleted_socket: str | None = None
        self._record = node_record.publish(node)

    def start(self, send_descriptor: Callable[[int], None]) -> None:
        """Serve the Unix sockets, and pass the descriptor of the `lead` socket to `send_descriptor`.

        The supervisor serves the `lead` socket but cannot create it: it must not block on a disk, and does
        not hold the lock under which a stale socket may be replaced.
        """
        with bind_unix(self._lead_path, self._access) as sock:
            send_descriptor(sock.fileno())
        self._socket_files[self._lead_path] = file_id(self._lead_path)
        for listener in self._open:
            listener.start()

    def bind(self) -> None:
        """Bind and serve the command port and the HTTP port. Call this once.

        A port that is in use is retried in the background, because the node can join its cluster without it.
        Raises `UsageError` for a port that can never be bound.
        """
        for key in list(self._unbound):
            self._try_serve(key, AddressUnavailable)
        if self._unbound:
            threading.Thread(target=self._retry_binds, name="bind", daemon=True).start()

    def _retry_binds(self) -> None:
        while self._unbound and not self._closed.wait(RETRY_S):
            for key in list(self._unbound):
                self._try_serve(key, UsageError)

    def check_socket_files(self) -> None:
        """Raise `RaftctlError` if the previous call found a socket file deleted or replaced. Disk thread.

        The delay lets the check of the data directory go first. If the whole directory is being deleted, the
        node must stay down instead of restarting empty.
        """
        if self._deleted_socket and not self._closed.is_set():
            raise RaftctlError(f"{self._deleted_socket} was deleted or replaced; restarting the node")
        for path, file in list(self._socket_files.items()):
            if file_id(path) != file:
                self._deleted_socket = path

    def _try_serve(self, key: str, retry_on: type[UsageError]) -> None:
        """Bind and serve the port for `key`. Errors of type `retry_on` go to the log and the status."""
        try:
            listener = self._unbound[key]()
        except retry_on as problem:
            self._handle.not_listening[key] = str(problem)
            self._log_limiter.problem(key, str(problem), f"{problem}; retrying")
            return
        with self._lock:
            if self._closed.is_set():
                listener.close(0.0)
                return
            del self._unbound[key]
            self._open.append(listener)
            listener.start()
        if self._handle.not_listening.pop(key, None):
            _log.info('"%s": now listening', key)

    def _command_listener(self, port: int) -> CommandServer:
        node = self._node
        return CommandServer(
            (node.command_host, port),
            None,
            self._handlers.handle,
            has_secret=bool(node.secrets),
            insecure=node.insecure,
            partial_messages=self._partial_messages,
        )

    def _http_listener(self, host: str, port: int) -> HttpServer:
        # Imported late, because these modules cost memory and most nodes do not serve HTTP.
        from raftctl.server.http_server import HttpServer, Pages

        pages = Pages(self._node, self._handle, self._handlers, self._history, self._log_lines_dropped)
        return HttpServer(host, port, pages.route)

    def stalled(self) -> list[str]:
        """Return the sockets that no longer accept connections, as `Servers.stalled` does."""
        return [address for listener in list(self._open) for address in listener.stalled()]

    def prepare_exec(self) -> None:
        """Disconnect the clients of the public socket, whose descriptors an exec may leave open."""
        self._public.stop(_BEFORE_EXEC_S)

    def close(self, timeout_s: float) -> None:
        """Close all listeners within `timeout_s` seconds, finishing requests in progress if time allows."""
        deadline_s = time.monotonic() + timeout_s
        with self._lock:
            self._closed.set()
        for listener in self._open:
            listener.close(max(0.0, deadline_s - time.monotonic()))
        with contextlib.suppress(OSError):
            remove_stale(self._lead_path)
        self._record.close()
