"""Framing for peer connections. Sans-I/O.

A frame is a u32 length of what follows, a u8 kind (see cluster/hello.py) and a body. Messages over
`PART_SIZE` are split so that heartbeats can be sent between the parts. Every part has the PART flag, and all
but the last have MORE. Parts of different messages never interleave.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

from raftctl.util.errors import ProtocolError

PART_SIZE = 64 * 1024
MESSAGE_LIMIT = 8 * 1024 * 1024

MORE = 0x80
PART = 0x40
_KIND = 0x3F

_HEADER = struct.Struct(">IB")
_LENGTH = struct.Struct(">I")


class Frame(NamedTuple):
    kind: int
    body: bytes


def encode(kind: int, body: bytes) -> bytes:
    """Return one wire frame; `kind` may carry PART and MORE. The caller keeps `body` within the limits."""
    return _HEADER.pack(len(body) + 1, kind) + body


class FrameReader:
    """Reassembles messages from a byte stream. Not thread-safe; unusable after a `ProtocolError`.

    `limit` caps a frame's body and `message_limit` a whole message.
    """

    def __init__(self, limit: int = PART_SIZE, message_limit: int = MESSAGE_LIMIT) -> None:
        self._limit = limit
        self._message_limit = message_limit
        self._buffer = b""
        self._parts: bytearray | None = None
        self._parts_kind = 0

    @property
    def buffered(self) -> int:
        """The number of buffered bytes of an incomplete message."""
        return len(self._buffer) + len(self._parts or b"")

    def receive(self, data: bytes | memoryview) -> Iterator[Frame]:
        """Yield the messages that `data` completes. Raises `ProtocolError` for a malformed frame.

        The caller must exhaust the iterator.
        """
        if self._buffer:
            data = b"".join((self._buffer, data))
        start = 0
        end = len(data)
        # Check the length without waiting for the kind, so that garbage is rejected at once.
        while end - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(data, start)
            if not 1 <= length <= self._limit + 1:
                raise ProtocolError(f"invalid frame length {length} (limit {self._limit + 1})")
            kind_offset = start + _LENGTH.size
            if kind_offset + length > end:
                break
            start = kind_offset + length
            kind = data[kind_offset]
            body = bytes(data[kind_offset + 1 : start])
            message = Frame(kind, body) if kind <= _KIND else self._join(kind, body)
            if message:
                yield message
        self._buffer = bytes(data[start:])

    def end(self) -> None:
        """Handle the end of the stream. Raises `ProtocolError` if a message is incomplete."""
        if self._buffer:
            raise ProtocolError("stream ended inside a frame")
        if self._parts is not None:
            raise ProtocolError("stream ended inside a multi-part message")

    def _join(self, kind: int, body: bytes) -> Frame | None:
        """Append a part, and return the message if it is now complete."""
        if not kind & PART:
            raise ProtocolError(f"unknown frame kind {kind}")
        if self._parts is None:
            self._parts = bytearray()
            self._parts_kind = kind & _KIND
        if kind & _KIND != self._parts_kind:
            raise ProtocolError(f"interleaved parts of frame kinds {self._parts_kind} and {kind & _KIND}")
        if len(self._parts) + len(body) > self._message_limit:
            raise ProtocolError(f"message exceeds {self._message_limit} bytes")
        self._parts += body
        if kind & MORE:
            return None
        message = Frame(self._parts_kind, bytes(self._parts))
        self._parts = None
        return message
