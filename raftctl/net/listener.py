"""Inbound peer connections. Each has a thread that reads frames and passes them to the node.

A peer has 5 s for the handshake. Bytes that were altered, or an oversized or malformed frame, close the
connection and have no other effect (P8). The node's inbox bounds the data awaiting processing.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections import deque
from typing import Any, Callable, NamedTuple

from raftctl.cluster.admission import PeerRefusal, PeerRefusalCode
from raftctl.cluster.hello import NOTICE, PEER, PING, RAFT, REFUSED, SUPERVISOR, Hello
from raftctl.net.acceptor import (
    CAP,
    PartialMessage,
    PartialMessages,
    Servers,
    format_client,
    set_kernel_timeout,
    shutdown,
)
from raftctl.net.frames import FrameReader
from raftctl.net.handshake import (
    HANDSHAKE_S,
    AdmissionCheck,
    Established,
    Handshake,
    Refused,
    complete,
    new_session,
    printable,
    read_refusal,
)
from raftctl.net.log_limit import LogLimiter
from raftctl.net.sockets import bind_new, bind_tcp, local_address, peer_listen_host
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import ProtocolError
from raftctl.util.secret import Secret

_RECEIVE_SIZE = 256 * 1024
_SUPERVISOR_KINDS = (RAFT, PING, NOTICE)
# `wrong_keys` considers this many handshakes, up to this age. A refused node redials every second.
_RECENT_HANDSHAKES = 16
_RECENT_S = 3.0

_log = logging.getLogger(__name__)


class FrameIn(NamedTuple):
    """A message from a peer, with the `hello` and source IP address (`host`) of its connection.

    For a REFUSED frame, `body` is just the code.
    """

    hello: Hello
    kind: int
    body: bytes
    host: str


class PeerServer:
    """Accepts peer connections. The constructor binds, or raises `UsageError`; `start` begins accepting.

    `own_hello("", 0)` supplies this node's hello for each connection. `check_peer` is the `LockedSeenPeers`
    of the dialer. Connection threads call `accepted(hello)` after a handshake, `pinged(hello)` for each
    PING and `post(frame)` for other frames; none of these may block for long. A connection idle for
    `silence_ns` is closed. `partial_messages` is shared by all listeners in the process. For `is_member`, see
    `peer_listen_host`. `name(address)` returns a peer's name for the log.
    """

    def __init__(
        self,
        host: str,
        port: int,
        own_hello: Callable[[str, int], Hello],
        secrets: tuple[Secret, ...],
        check_peer: AdmissionCheck,
        post: Callable[[FrameIn], None],
        *,
        silence_ns: int,
        insecure: bool = False,
        accepted: Callable[[Hello], None] = lambda hello: None,
        pinged: Callable[[Hello], None] = lambda hello: None,
        name: Callable[[str], str] = abbreviate,
        cap: int = CAP,
        partial_messages: PartialMessages | None = None,
        is_member: bool = False,
    ) -> None:
        # Load OpenSSL now: by the time a peer connects, an upgrade may have replaced this program.
        new_session(secrets, is_server=True)
        self._host = host
        self._allow_remote = bool(secrets) or insecure
        bind_host, warning = peer_listen_host(host, is_member=is_member)
        sockets = bind_tcp(bind_host, port, key="address", allow_remote=self._allow_remote)
        if warning:
            _log.warning("%s", warning)
        self.addresses: tuple[tuple[str, int], ...] = tuple(map(local_address, sockets))
        self.port = self.addresses[0][1]
        self._own_hello = own_hello
        self._secrets = secrets
        self._check_peer = check_peer
        self._post = post
        self._accepted = accepted
        self._name = name
        self._pinged = pinged
        self._silence_ns = silence_ns
        self._log_limiter = LogLimiter(_log)
        # The established connections, keyed by `id()` of the peer's hello.
        self._established: dict[int, tuple[socket.socket, Established]] = {}
        # Monotonic time, IP address, and why its secret was refused or "" if it was accepted.
        self._handshakes: deque[tuple[float, str, str]] = deque(maxlen=_RECENT_HANDSHAKES)
        self._partial_messages = partial_messages or PartialMessages()
        self._servers = Servers(sockets, self._serve, self._refuse, cap)

    def start(self) -> None:
        self._servers.start()

    def listen_at_new_addresses(self) -> None:
        """Resolve this node's name again and listen on any new addresses. May block; one thread only."""
        bound = [host for host, _ in self.addresses]
        for sock in bind_new(self._host, self.port, bound, allow_remote=self._allow_remote):
            address = local_address(sock)
            self._servers.add(sock)
            _log.info("%s now resolves to %s; listening on that address too", self._host, address[0])
            self.addresses += (address,)

    def set_secrets(self, secrets: tuple[Secret, ...]) -> None:
        """Accept only `secrets` and close connections that used any other. Thread-safe.

        Cannot turn authentication on or off: neither the old nor the new set may be empty.
        """
        self._secrets = secrets
        for sock, established in list(self._established.values()):
            if established.is_revoked(secrets):
                shutdown(sock, socket.SHUT_RDWR)

    def wrong_keys(self) -> dict[str, str]:
        """Return IP address → reason, for the hosts whose secret has just been refused. Thread-safe."""
        oldest_s = time.monotonic() - _RECENT_S
        latest = {host: reason for at_s, host, reason in self._handshakes.copy() if at_s >= oldest_s}
        return {host: reason for host, reason in latest.items() if reason}

    def stalled(self) -> list[str]:
        """Return the sockets that have stopped accepting; see `Servers.stalled`."""
        return self._servers.stalled()

    def disconnect(self) -> None:
        """Close all connections, so that peers reconnect and receive the current hello."""
        self._servers.connections.close_all()

    def close(self, deadline_s: float) -> None:
        """Stop accepting and close all connections within `deadline_s` seconds."""
        self._servers.close(deadline_s)

    def close_connection(self, frame: FrameIn, error: ProtocolError) -> None:
        """Close the connection that delivered the invalid `frame`. Thread-safe."""
        peer = frame.hello.address
        self._log_limiter.problem(
            peer, str(error), f"closed the connection from {self._name(peer)} at {frame.host}: {error}"
        )
        sock, _ = self._established.pop(id(frame.hello), (None, None))
        if sock:
            shutdown(sock, socket.SHUT_RDWR)

    def _refuse(self, sock: socket.socket) -> None:
        count = len(self._servers.connections)
        self._log_limiter.problem("", "cap", f"rejected a connection: {count} are already open")

    def _serve(self, sock: socket.socket, address: Any) -> None:
        peer = format_client(address)
        try:
            established = self._handshake(sock)
            self._handshakes.append((time.monotonic(), address[0], ""))
            hello = established.theirs
            threading.current_thread().name = f"in-{hello.address.partition('//')[2]}"
            peer = self._name(hello.address)
            self._established[id(hello)] = sock, established
            try:
                # After the line above, so that either this check or `set_secrets` sees the removal.
                if established.is_revoked(self._secrets):
                    raise ProtocolError("its key was removed from the secret file during the handshake")
                if hello.role == PEER:
                    self._accepted(hello)
                partial = PartialMessage(self._partial_messages, sock, is_authenticated=bool(self._secrets))
                with contextlib.closing(partial):
                    self._read(
                        sock,
                        address[0],
                        established,
                        partial,
                        lambda: self._log_limiter.recovered(address[0], f"accepted {peer} again"),
                    )
            finally:
                self._established.pop(id(hello), None)
        except Refused as refusal:
            if refusal.code is PeerRefusalCode.SECRET:
                self._handshakes.append((time.monotonic(), address[0], refusal.message))
            self._log_limiter.problem(address[0], refusal.code.value, f"refused {peer}: {refusal}")
        except ProtocolError as error:
            self._log_limiter.problem(address[0], str(error), f"closed the connection from {peer}: {error}")

    def _handshake(self, sock: socket.socket) -> Established:
        def check_peer(own: Hello, theirs: Hello) -> PeerRefusal | None:
            refusal = self._check_peer(own, theirs)
            if refusal is None:
                # Before the reply is sent: a peer that has seen it must not be evicted.
                self._servers.connections.trust(sock, is_authenticated=bool(self._secrets))
            return refusal

        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        handshake = Handshake(False, self._own_hello("", 0), self._secrets, check_peer)
        try:
            return complete(sock, handshake, time.monotonic() + HANDSHAKE_S)
        except socket.timeout:
            raise ProtocolError(f"handshake timed out after {HANDSHAKE_S:.0f} s") from None

    def _read(
        self,
        sock: socket.socket,
        host: str,
        established: Established,
        partial: PartialMessage,
        log_recovery: Callable[[], None],
    ) -> None:
        """Deliver frames until the connection closes.

        `log_recovery` waits for the first frame, which may turn out to be the peer's refusal.
        """
        # SO_RCVTIMEO makes a read one system call; Python's timeout would add a poll before each.
        sock.settimeout(None)
        set_kernel_timeout(sock, socket.SO_RCVTIMEO, self._silence_ns)
        hello = established.theirs
        decrypt = established.session.decrypt
        frames = FrameReader()
        buffer = memoryview(bytearray(_RECEIVE_SIZE))
        is_first = True
        while True:
            try:
                count = sock.recv_into(buffer)
            except BlockingIOError:
                _log.info("%s timed out; closing its connection", self._name(hello.address))
                return
            if id(hello) not in self._established:
                return  # `close_connection` was called, and the kernel still had data
            if established.is_revoked(self._secrets):
                _log.info(
                    "closing the connection from %s: its key was removed from the secret file",
                    self._name(hello.address),
                )
                return
            if not count:
                partial.check()
                frames.end()
                return
            for kind, body in frames.receive(decrypt(buffer[:count])):
                self._deliver(hello, kind, body, host)
                if is_first:
                    is_first = False
                    log_recovery()
            partial.count(frames.buffered)

    def _deliver(self, hello: Hello, kind: int, body: bytes, host: str) -> None:
        if hello.role == SUPERVISOR and kind not in _SUPERVISOR_KINDS:
            raise ProtocolError(f"unexpected frame kind {kind} from a supervisor")
        if kind >= RAFT:
            self._post(FrameIn(hello, kind, body, host))
        elif kind == PING:
            self._pinged(hello)
        elif kind == REFUSED:
            code, message = read_refusal(body)
            self._post(FrameIn(hello, kind, code.value.encode("ascii"), host))
            raise Refused(code, f"the peer refused this node: {printable(message)}")
        else:
            raise ProtocolError(f"unexpected frame kind {kind} after the handshake")
