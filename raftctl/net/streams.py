"""Merges the connections on which a peer sends the same frames, one on each network.

A *stream* is the plaintext that a dialer sends on a connection that it has opened. While that connection
works, one on the other network may *join* the stream: its hello names the stream's generation, its first
frame is the OFFSET at which it begins, and from there on both carry the same bytes. The listener takes each
byte from whichever connection brings it first. So the node receives each frame once and in order, a network
can fail without a pause, and nothing has to detect the failure.

A stream ends with its last connection, and cannot be joined after that. The dialer then opens a new one, and
tells its node that frames may have been lost, as it does with a single network.
"""

from __future__ import annotations

import socket
import struct
import threading
from typing import Callable

from raftctl.cluster.hello import OFFSET, Hello
from raftctl.net.acceptor import shutdown
from raftctl.net.frames import FrameReader, encode
from raftctl.util.errors import ProtocolError

# How long a connection that has joined waits for the other to bring any of the bytes before its offset.
GAP_S = 1.0
_OFFSET = struct.Struct(">Q")


def encode_offset(offset: int) -> bytes:
    """Return the first frame of a connection that joins a stream."""
    return encode(OFFSET, _OFFSET.pack(offset))


class PeerStream:
    """The receiving end of a stream. `hello` is that of the connection that opened it. Thread-safe."""

    def __init__(self, hello: Hello) -> None:
        self.hello = hello
        self.frames = FrameReader()
        self.sockets: list[socket.socket] = []
        self.position = 0  # how many bytes `frames` has taken; it never takes one twice
        self.is_closed = False
        self._lock = threading.Lock()
        self._advanced = threading.Condition(self._lock)
        self._waiters = 0

    def receive(self, offset: int, data: bytes | memoryview, deliver: Callable[[int, bytes], None]) -> None:
        """Deliver the frames that `data`, which begins at `offset`, is the first to complete.

        Closes the stream if `deliver` raises or a frame is malformed.
        """
        with self._lock:
            new = data[self.position - offset :]
            if self.is_closed or not new:
                return
            self.position += len(new)
            try:
                for kind, body in self.frames.receive(new):
                    deliver(kind, body)
            except BaseException:
                self.close()
                raise
            if self._waiters:
                self._advanced.notify_all()

    def wait_for(self, offset: int) -> bool:
        """Wait until the bytes before `offset` have arrived. Return False if they have stopped coming."""
        with self._lock:
            self._waiters += 1
            while self.position < offset and self._advanced.wait(GAP_S):
                pass
            self._waiters -= 1
            return self.position >= offset

    def close(self) -> None:
        """Deliver nothing more, and close all connections. Takes no lock, so `deliver` may call it."""
        self.is_closed = True
        for sock in list(self.sockets):
            shutdown(sock, socket.SHUT_RDWR)


class Cursor:
    """Where one connection is in its stream. Create it before the handshake ends; one thread only."""

    def __init__(self, stream: PeerStream, *, joins: bool) -> None:
        self.stream = stream
        self._earliest = stream.position
        self._offset = 0
        self._header: bytes | None = b"" if joins else None  # the OFFSET frame, until it is complete

    def receive(self, data: bytes | memoryview, deliver: Callable[[int, bytes], None]) -> bool:
        """Pass on the connection's next bytes. Return False if earlier ones are lost."""
        if self._header is not None:
            self._header = data = self._header + data
            size = len(encode_offset(0))
            if len(data) < size:
                return True
            (self._offset,) = _OFFSET.unpack_from(data, size - _OFFSET.size)
            # A dialer cannot be behind what it had sent before the handshake, unless it was rolled back (P7).
            if data[:size] != encode_offset(self._offset) or self._offset < self._earliest:
                raise ProtocolError("it joined a stream without a valid offset")
            if not self.stream.wait_for(self._offset):
                return False
            self._header = None
            data = data[size:]
        self.stream.receive(self._offset, data, deliver)
        self._offset += len(data)
        return True
