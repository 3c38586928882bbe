"""Opens a peer connection: mutual TLS if there is a secret (P8), and then an exchange of hellos.

    dialer            TLS handshake            listener
            HELLO ->                           checks the dialer's hello
            <- HELLO, then ACCEPTED or REFUSED
            REFUSED ->                         only if the dialer rejects the listener's hello

Neither side sends its hello until the other has authenticated. `Handshake` is sans-I/O, and `advance` runs it
on a socket for all users: the dialer, the listener, the supervisor and `probe`.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
import threading
import time
from typing import TYPE_CHECKING, Callable, NamedTuple, Optional, Union

from raftctl.cluster import hello
from raftctl.cluster.hello import Hello
from raftctl.cluster.peers import admission
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode, SeenPeers
from raftctl.cluster.records import decode_record, encode_record
from raftctl.net import frames
from raftctl.net.acceptor import is_readable
from raftctl.net.frames import FrameReader
from raftctl.raft.messages import sanitize_text
from raftctl.util.errors import KeyMismatch, ProtocolError
from raftctl.util.secret import Secret

if TYPE_CHECKING:
    from raftctl.util.tls import TlsSession

AdmissionCheck = Callable[[Hello, Hello], Optional[PeerRefusal]]

# Timeout for the whole handshake, on either side.
HANDSHAKE_S = 5.0
_MAX_MESSAGE = 1000
_RECEIVE_SIZE = 16384
# How a stream starts without TLS (the high byte of a frame length), and with it (RFC 8446 §5.1).
_PLAIN_START = b"\x00"
_TLS_START = b"\x16"

_log = logging.getLogger(__name__)


class PlainSession:
    """Takes the place of a `TlsSession` if there is no secret."""

    secrets: tuple[Secret, ...] = ()
    is_open = True

    def encrypt(self, data: bytes) -> bytes:
        return data

    def decrypt(self, data: bytes | memoryview) -> bytes | memoryview:
        return data


Session = Union[PlainSession, "TlsSession"]


def new_session(secrets: tuple[Secret, ...], *, is_server: bool) -> Session:
    """Return the session for a new connection. The first call with a secret loads OpenSSL from disk."""
    if not secrets:
        return PlainSession()
    from raftctl.util.tls import TlsSession

    return TlsSession(secrets, is_server=is_server)


class RefusalFrame(NamedTuple):
    """The body of a REFUSED frame."""

    code: PeerRefusalCode
    message: str


class Refused(ProtocolError):
    """One side refused the connection."""

    def __init__(self, code: PeerRefusalCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class Excluded(Refused):
    """The peer rejected this node's data directory as stale or duplicated (P7)."""


class Established(NamedTuple):
    """The result of a successful handshake. All further traffic passes through `session`."""

    theirs: Hello
    session: Session

    def is_revoked(self, secrets: tuple[Secret, ...]) -> bool:
        """Return True if either side authenticated with a secret that is not among `secrets`."""
        return not all(map(secrets.__contains__, self.session.secrets))


class LockedSeenPeers(SeenPeers):
    """A thread-safe `SeenPeers`: the latest incarnation and term seen from each instance (P7).

    The dialer and the listener check hellos against it, and the node loop updates it. They must share one
    object, or a copied data directory could connect once to each. Non-members are kept in a bounded LRU
    cache.
    """

    def __init__(self, kept: bytes = b"") -> None:
        super().__init__(kept)
        self._lock = threading.Lock()

    def __call__(self, own: Hello, theirs: Hello) -> PeerRefusal | None:
        with self._lock:
            return self.check(own, theirs)

    def _raise_term(self, instance: str, term: int) -> None:
        with self._lock:
            super()._raise_term(instance, term)

    def take(self, members: tuple[str, ...], *, committed: bool) -> bytes | None:
        with self._lock:
            return super().take(members, committed=committed)


class Handshake:
    """One side of a handshake. Send `outgoing()` and pass replies to `receive` until `result` is set.

    `check_peer(own, theirs)` is called at most once, and may return a refusal. `theirs` is the peer's
    authenticated hello, or None until it arrives.
    """

    def __init__(
        self, dialer: bool, own: Hello, secrets: tuple[Secret, ...], check_peer: AdmissionCheck
    ) -> None:
        self.own = own
        self.theirs: Hello | None = None
        self.result: Established | None = None
        self._is_dialer = dialer
        self._uses_tls = bool(secrets)
        self._check_peer = check_peer
        self._session = new_session(secrets, is_server=not dialer)
        self._has_received = False
        self._hello_frame = frames.encode(hello.HELLO, hello.encode_hello(own))
        # Limit multi-part messages too, or any client of a node without a secret could tie up 8 MiB.
        self._reader = FrameReader(hello.HELLO_LIMIT, message_limit=hello.HELLO_LIMIT)
        self._unsent = self._hello_frame if dialer else b""

    def outgoing(self) -> bytes:
        """Return and clear the bytes to send. After an error, they tell the peer why, if possible."""
        if self._session.is_open:
            unsent = self._unsent
            self._unsent = b""
            return self._session.encrypt(unsent)
        return self._session.encrypt(b"")

    def receive(self, data: bytes) -> None:
        """Process the peer's bytes; b"" means end of stream. Raises `Refused` or `ProtocolError`."""
        if not data:
            raise ProtocolError("closed during the handshake")
        if not self._has_received:
            self._check_transport(data[:1])
            self._has_received = True  # only now, so that plaintext stays refused
        try:
            plaintext = self._session.decrypt(data)
        except KeyMismatch as error:
            raise Refused(PeerRefusalCode.SECRET, str(error)) from None
        for frame in self._reader.receive(plaintext):
            self._step(frame)
        if self.result is not None:
            self._reader.end()

    def _check_transport(self, first_byte: bytes) -> None:
        """Refuse a peer that uses TLS if this node does not, and vice versa. Neither side falls back."""
        if first_byte != (_PLAIN_START if self._uses_tls else _TLS_START):
            return
        # The peer can read only an unencrypted refusal. It says no more than a TLS alert would.
        self._session = PlainSession()
        self._unsent = b""
        texts = ("it has no secret, but this host has one", "it has a secret, but this host has none")
        here, there = texts if self._uses_tls else reversed(texts)
        if not self._is_dialer:
            self._send_refusal(PeerRefusalCode.SECRET, there)
        raise Refused(PeerRefusalCode.SECRET, here)

    def _step(self, frame: frames.Frame) -> None:
        if self.result is not None:
            raise ProtocolError("received a frame before the handshake completed")
        if frame.kind == hello.REFUSED:
            code, message = read_refusal(frame.body)
            is_exclusion = self.theirs is not None and code in admission.EXCLUSION_CODES
            raise (Excluded if is_exclusion else Refused)(code, printable(message))
        expected = hello.HELLO if self.theirs is None else hello.ACCEPTED
        if frame.kind != expected:
            raise ProtocolError(f"unexpected frame kind {frame.kind} in the handshake, expected {expected}")
        if self.theirs is not None:
            self._admit(self.theirs)
            return
        self.theirs = self._read_hello(frame.body)
        if not self._is_dialer:
            # Even a dialer that is refused needs the hello, to detect another cluster or a newer copy.
            self._unsent += self._hello_frame
            self._admit(self.theirs)
            self._unsent += frames.encode(hello.ACCEPTED, b"")

    def _read_hello(self, body: bytes) -> Hello:
        version = hello.decode_greeting(body).version
        if not admission.is_compatible(version):
            self._refuse(
                PeerRefusal(PeerRefusalCode.VERSION, detail=str(version), other_detail=str(self.own.version))
            )
        return hello.decode_hello(body)

    def _admit(self, theirs: Hello) -> None:
        refusal = self._check_peer(self.own, theirs)
        if refusal:
            self._refuse(refusal)
        self.result = Established(theirs, self._session)

    def _refuse(self, refusal: PeerRefusal) -> None:
        self._send_refusal(refusal.code, refusal.message)
        raise Refused(refusal.code, refusal.message)

    def _send_refusal(self, code: PeerRefusalCode, message: str) -> None:
        # In ASCII each character takes one byte, which keeps the frame below the handshake's limit.
        text = message[:_MAX_MESSAGE].encode("ascii", "replace").decode("ascii")
        self._unsent += frames.encode(hello.REFUSED, encode_record(RefusalFrame(code, text)))


def advance(sock: socket.socket, handshake: Handshake) -> Established | None:
    """Process what has arrived on the non-blocking `sock`, and send any reply. Never blocks.

    Returns None if it must be called again once `sock` is readable. Raises `OSError` or `ProtocolError`.
    """
    try:
        with contextlib.suppress(BlockingIOError):
            handshake.receive(sock.recv(_RECEIVE_SIZE))
    except ProtocolError:
        try:
            send_short(sock, handshake.outgoing())
        except OSError as error:
            _log.debug("cannot send the refusal: %s", error)  # the original error matters more
        raise
    send_short(sock, handshake.outgoing())
    return handshake.result


def complete(
    sock: socket.socket,
    handshake: Handshake,
    deadline_s: float,
    wait: Callable[[socket.socket, float], bool] = is_readable,
) -> Established:
    """Run the whole handshake on `sock`, which is left non-blocking. Raises like `advance`.

    Raises `socket.timeout` at the monotonic time `deadline_s`. `wait` is a replacement for `is_readable`.
    """
    sock.setblocking(False)
    while (established := advance(sock, handshake)) is None:
        # Input that is ready after the deadline is a flood, or went stale while this process was paused.
        if not wait(sock, deadline_s) or time.monotonic() >= deadline_s:
            raise socket.timeout("timed out")
    return established


def send_short(sock: socket.socket, data: bytes) -> None:
    """Send `data` without waiting. Only for the first few KiB of a connection, which the kernel buffers."""
    if data and sock.send(data, socket.MSG_NOSIGNAL) != len(data):
        raise OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))


def read_refusal(body: bytes) -> RefusalFrame:
    """Decode a REFUSED frame. Raises `ProtocolError` if it is malformed."""
    return decode_record(RefusalFrame, body, max_bytes=hello.HELLO_LIMIT)


def printable(text: str) -> str:
    """Sanitize and truncate a peer's text for a log line."""
    return sanitize_text(text[:_MAX_MESSAGE])
