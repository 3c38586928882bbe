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

from raftctl.cluster.hello import (
    NOTICE,
    PEER,
    PING,
    RAFT,
    REFUSED,
    SECOND_ADDRESS,
    SUPERVISOR,
    Announcement,
    Hello,
)
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode, check_hello
from raftctl.cluster.records import decode_record
from raftctl.net.acceptor import (
    CAP,
    PartialMessage,
    PartialMessages,
    Servers,
    format_client,
    set_kernel_timeout,
    shutdown,
)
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
from raftctl.net.sockets import AddressMissing, bind_new, bind_tcp, local_address, peer_listen_host
from raftctl.net.streams import Cursor, PeerStream
from raftctl.util import clock
from raftctl.util.addresses import abbreviate, is_wildcard
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.secret import Secret

_RECEIVE_SIZE = 256 * 1024
_SUPERVISOR_KINDS = (RAFT, PING, NOTICE)
# `wrong_keys` considers this many handshakes, up to this age. A refused node redials every second.
_RECENT_HANDSHAKES = 16
_RECENT_S = 3.0
# How many instances `last_heard` remembers. Larger than any cluster.
_HEARD_LIMIT = 64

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

    `announced(address, second_address)` passes on that field of a peer's hello, and each change of it. With
    `has_second_address`, the constructor binds nothing instead of failing if `host` is not available yet.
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
        announced: Callable[[str, str | None], None] = lambda address, second_address: None,
        has_second_address: bool = False,
    ) -> None:
        # Load OpenSSL now: by the time a peer connects, an upgrade may have replaced this program.
        new_session(secrets, is_server=True)
        self._host = host
        self._allow_remote = bool(secrets) or insecure
        bind_host, warning = peer_listen_host(host, is_member=is_member)
        try:
            sockets = bind_tcp(bind_host, port, key="address", allow_remote=self._allow_remote)
        except AddressMissing as problem:
            if not has_second_address:
                raise
            sockets = []
            warning = f"{problem}; using only the second network until it appears"
        if warning:
            _log.warning("%s", warning)
        self.addresses: tuple[tuple[str, int], ...] = tuple(map(local_address, sockets))
        self.port = self.addresses[0][1] if sockets else port
        self._second: socket.socket | None = None
        self._own_hello = own_hello
        self._secrets = secrets
        self._check_peer = check_peer
        self._post = post
        self._accepted = accepted
        self._name = name
        self._pinged = pinged
        self._announced = announced
        self._silence_ns = silence_ns
        self._log_limiter = LogLimiter(_log)
        # The established connections, keyed by `id()` of the peer's hello.
        self._established: dict[int, tuple[socket.socket, Established]] = {}
        # The streams that have a connection, keyed by `id()` of their hello. The lock covers their `sockets`.
        self._streams: dict[int, PeerStream] = {}
        self._streams_lock = threading.Lock()
        # Only for the instances that have "secondNetwork", since others do not ping often enough.
        self._heard: dict[str, dict[Network, Instant]] = {}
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

    def listen_on_second(self, ip: str) -> None:
        """Listen at `ip` on the second network, or nowhere for "". Raises `UsageError`; one thread only."""
        if self._second and local_address(self._second)[0] != ip:
            self._servers.remove(self._second)
            self._second = None
        is_bound = any(
            host == ip or (is_wildcard(host) and (":" in host) == (":" in ip)) for host, _ in self.addresses
        )
        if ip and not (self._second or is_bound):
            (self._second,) = bind_tcp(ip, self.port, key="secondNetwork", allow_remote=self._allow_remote)
            self._servers.add(self._second)

    def last_heard(self, instance: str, network: Network) -> Instant | None:
        """See `Ports.last_heard`. Thread-safe."""
        return self._heard.get(instance, {}).get(network)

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
        stream = self._streams.get(id(frame.hello))
        if stream:
            stream.close()

    def _refuse(self, sock: socket.socket) -> None:
        count = len(self._servers.connections)
        self._log_limiter.problem("", "cap", f"rejected a connection: {count} are already open")

    def _serve(self, sock: socket.socket, address: Any) -> None:
        peer = format_client(address)
        try:
            with contextlib.ExitStack() as cleanup:
                established, cursor = self._handshake(sock, cleanup)
                self._handshakes.append((time.monotonic(), address[0], ""))
                hello = established.theirs
                threading.current_thread().name = f"in-{hello.address.partition('//')[2]}"
                peer = self._name(hello.address)
                self._established[id(hello)] = sock, established
                cleanup.callback(self._established.pop, id(hello))
                # After the lines above, so that either this check or `set_secrets` sees the removal.
                if established.is_revoked(self._secrets):
                    raise ProtocolError("its key was removed from the secret file during the handshake")
                if cursor is None:
                    return  # the stream has ended, as the peer will notice
                if hello.role == PEER and not hello.joins:
                    self._note_second_address(hello, hello.second_address)
                    self._accepted(hello)
                partial = PartialMessage(self._partial_messages, sock, is_authenticated=bool(self._secrets))
                cleanup.callback(partial.close)
                self._read(sock, address[0], established, cursor, partial)
        except Refused as refusal:
            if refusal.code is PeerRefusalCode.SECRET:
                self._handshakes.append((time.monotonic(), address[0], refusal.message))
            self._log_limiter.problem(address[0], refusal.code.value, f"refused {peer}: {refusal}")
        except ProtocolError as error:
            self._log_limiter.problem(address[0], str(error), f"closed the connection from {peer}: {error}")

    def _handshake(
        self, sock: socket.socket, cleanup: contextlib.ExitStack
    ) -> tuple[Established, Cursor | None]:
        cursor = None

        def check_peer(own: Hello, theirs: Hello) -> PeerRefusal | None:
            nonlocal cursor
            # A hello that joins may be older than the frames on its stream, which would look like a rollback.
            refusal = (check_hello if theirs.joins else self._check_peer)(own, theirs)
            if refusal is None:
                # Before the reply is sent: a peer that has seen it must not be evicted, and may join.
                self._servers.connections.trust(sock, is_authenticated=bool(self._secrets))
                if stream := self._enter_stream(sock, theirs):
                    cleanup.callback(self._leave_stream, sock, stream)
                    cursor = Cursor(stream, joins=bool(theirs.joins))
            return refusal

        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        handshake = Handshake(False, self._own_hello("", 0), self._secrets, check_peer)
        try:
            established = complete(sock, handshake, time.monotonic() + HANDSHAKE_S)
        except socket.timeout:
            raise ProtocolError(f"handshake timed out after {HANDSHAKE_S:.0f} s") from None
        return established, cursor

    def _enter_stream(self, sock: socket.socket, hello: Hello) -> PeerStream | None:
        """Return the stream that a connection opens or joins, or None if there is no such stream."""
        wanted = PEER, hello.instance, hello.start_id, hello.joins
        with self._streams_lock:
            if not hello.joins:
                self._streams[id(hello)] = PeerStream(hello)
            for stream in self._streams.values():
                first = stream.hello
                if first is hello or (first.role, first.instance, first.start_id, first.generation) == wanted:
                    stream.sockets.append(sock)
                    return stream
        return None

    def _leave_stream(self, sock: socket.socket, stream: PeerStream) -> None:
        with self._streams_lock:
            stream.sockets.remove(sock)
            if not stream.sockets:
                del self._streams[id(stream.hello)]

    def _note_second_address(self, hello: Hello, second_address: str | None) -> None:
        with self._streams_lock:
            heard = self._heard.pop(hello.instance, {})
            if second_address is not None:
                self._heard[hello.instance] = heard
            if len(self._heard) > _HEARD_LIMIT:
                del self._heard[next(iter(self._heard))]
        self._announced(hello.address, second_address)

    def _read(
        self,
        sock: socket.socket,
        host: str,
        established: Established,
        cursor: Cursor,
        partial: PartialMessage,
    ) -> None:
        """Deliver frames until the connection closes."""
        # SO_RCVTIMEO makes a read one system call; Python's timeout would add a poll before each.
        sock.settimeout(None)
        set_kernel_timeout(sock, socket.SO_RCVTIMEO, self._silence_ns)
        stream = cursor.stream
        hello = stream.hello
        network = Network.SECOND if established.theirs.on_second else Network.FIRST
        decrypt = established.session.decrypt
        buffer = memoryview(bytearray(_RECEIVE_SIZE))
        is_first = True

        def deliver(kind: int, body: bytes) -> None:
            nonlocal is_first
            self._deliver(hello, kind, body, host)
            if is_first:  # not before, because the first frame may be the peer's refusal
                is_first = False
                self._log_limiter.recovered(host, f"accepted {self._name(hello.address)} again")

        while True:
            try:
                count = sock.recv_into(buffer)
            except BlockingIOError:
                where = f" on the {network.value} network" if len(stream.sockets) > 1 else ""
                _log.info("%s timed out%s; closing its connection", self._name(hello.address), where)
                return
            if stream.is_closed:
                return  # the kernel still had data
            if established.is_revoked(self._secrets):
                _log.info(
                    "closing the connection from %s: its key was removed from the secret file",
                    self._name(hello.address),
                )
                return
            if not count:
                partial.check()
                if len(stream.sockets) == 1:
                    stream.frames.end()
                return
            if self._heard and hello.role == PEER:
                self._heard.get(hello.instance, {})[network] = clock.now()
            if not cursor.receive(decrypt(buffer[:count]), deliver):
                return
            partial.count(stream.frames.buffered)

    def _deliver(self, hello: Hello, kind: int, body: bytes, host: str) -> None:
        if hello.role == SUPERVISOR and kind not in _SUPERVISOR_KINDS:
            raise ProtocolError(f"unexpected frame kind {kind} from a supervisor")
        if kind == SECOND_ADDRESS:
            self._note_second_address(hello, decode_record(Announcement, body).second_address)
        elif kind >= RAFT:
            self._post(FrameIn(hello, kind, body, host))
        elif kind == PING:
            self._pinged(hello)
        elif kind == REFUSED:
            code, message = read_refusal(body)
            self._post(FrameIn(hello, kind, code.value.encode("ascii"), host))
            raise Refused(code, f"the peer refused this node: {printable(message)}")
        else:
            raise ProtocolError(f"unexpected frame kind {kind} after the handshake")
