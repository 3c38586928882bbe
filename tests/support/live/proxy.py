"""A TCP proxy in front of a host's peer port, which plays a slow network or an attacker on the path."""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import Callable

from support.live.cluster import WAIT_TIMEOUT_S, Host

_RECEIVE_SIZE = 1 << 16
# The node listens here, which leaves its advertised address to the proxy.
_HIDDEN_IP = "127.0.0.2"


class Connection:
    """One relayed connection, with all that the dialer `sent` and `received`."""

    def __init__(self, dialer: socket.socket, listener: socket.socket) -> None:
        self.dialer = dialer
        self.listener = listener
        self.sent = bytearray()
        self.received = bytearray()
        self.is_closed = False

    def cut(self) -> None:
        for sock in (self.dialer, self.listener):
            with contextlib.suppress(OSError):  # closed already
                sock.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Relays and records the connections to `host`, which must not be running yet. A context manager.

    `tamper(connection, data)` returns what to deliver in place of the dialer's `data`. If `intercept` is set,
    it is called with each new connection instead of relaying it. New connections wait while `gate` is clear.
    """

    def __init__(self, host: Host) -> None:
        host.settings["listen"] = _HIDDEN_IP
        host.write_config()
        self.target = _HIDDEN_IP, host.port
        self.connections: list[Connection] = []
        self.tamper: Callable[[Connection, bytes], bytes] | None = None
        self.intercept: Callable[[Connection], None] | None = None
        self.gate = threading.Event()
        self.gate.set()
        self._server = socket.create_server(("127.0.0.1", host.port))
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def __enter__(self):
        return self

    def __exit__(self, *exception: object) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._acceptor.join(WAIT_TIMEOUT_S)
        self._server.close()
        self.gate.set()
        self.cut()

    def cut(self) -> None:
        """Close all current connections."""
        for connection in list(self.connections):
            connection.cut()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # `__exit__` has shut the socket down
            while True:
                threading.Thread(target=self._serve, args=self._server.accept()[:1], daemon=True).start()

    def _serve(self, dialer: socket.socket) -> None:
        self.gate.wait()
        with dialer, socket.socket() as listener:
            if listener.connect_ex(self.target):
                return
            for sock in (dialer, listener):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = Connection(dialer, listener)
            intercept = self.intercept
            if intercept:
                intercept(connection)
                return
            self.connections.append(connection)
            replies = threading.Thread(target=self._relay, args=(connection, listener, dialer), daemon=True)
            replies.start()
            self._relay(connection, dialer, listener)
            replies.join(WAIT_TIMEOUT_S)
            connection.is_closed = True

    def _relay(self, connection: Connection, source: socket.socket, sink: socket.socket) -> None:
        is_from_dialer = source is connection.dialer
        with contextlib.suppress(OSError):  # a node may reset its connection at any time
            while data := source.recv(_RECEIVE_SIZE):
                (connection.sent if is_from_dialer else connection.received).extend(data)
                tamper = self.tamper
                sink.sendall(tamper(connection, data) if tamper and is_from_dialer else data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
