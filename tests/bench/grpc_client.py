"""A minimal gRPC client for etcd, about as cheap as the client for raftctl.

It implements just enough HTTP/2 (RFC 9113) for one request at a time. As in a real client, the first request
adds its headers to the HPACK dynamic table (RFC 7541) and later requests send four indices. A call counts as
successful if a message of the expected size precedes the trailers. Flow control never applies, because we
grant the maximum window and send only a few hundred bytes at a time.
"""

from __future__ import annotations

import struct

from load import VALUE, Session, own_key

DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
END_STREAM = 1
ACK = 1
END_HEADERS = 4
HEAD = 9
_WINDOW = (1 << 31) - 1
_INITIAL_WINDOW_SIZE = 4
_FRAME_LIMIT = 16384


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack("!IBI", len(body) << 8 | kind, flags, stream) + body


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
GREETING = (
    PREFACE
    + frame(SETTINGS, 0, 0, struct.pack("!HI", _INITIAL_WINDOW_SIZE, _WINDOW))
    + frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", _WINDOW - 65535))
)


def field(number: int, value: bytes) -> bytes:
    """Encode a protobuf bytes field of at most 16383 bytes."""
    size = len(value)
    return bytes((number << 3 | 2, *((size,) if size < 128 else (size & 127 | 128, size >> 7)))) + value


def first_headers(path: str) -> bytes:
    """Return the header block of the first request: POST, http, and four entries for the dynamic table."""

    def text(value: str) -> bytes:
        return bytes((len(value),)) + value.encode("ascii")

    return (
        b"\x83\x86\x44"
        + text(path)
        + b"\x41"
        + text("localhost")
        + b"\x5f"
        + text("application/grpc")
        + b"\x40"
        + text("te")
        + text("trailers")
    )


# POST, http, and the four table entries. The oldest (:path) has the highest index.
LATER_HEADERS = bytes((0x83, 0x86, 0x80 | 65, 0x80 | 64, 0x80 | 63, 0x80 | 62))


class Call(Session):
    """Repeats one unary call, whose reply message must have at least `min_size` bytes."""

    greeting = GREETING

    def __init__(self, path: str, message: bytes, min_size: int) -> None:
        self._headers = first_headers(path)
        self._message = b"\0" + struct.pack("!I", len(message)) + message
        if len(self._message) > _FRAME_LIMIT:
            raise ValueError(f"a message of {len(message)} bytes does not fit into one frame")
        self._min_size = min_size + 5
        self._stream = -1
        self._rest = b""
        self._got = 0

    def request(self) -> bytes:
        self._stream += 2
        self._got = 0
        headers = self._headers
        self._headers = LATER_HEADERS
        return frame(HEADERS, END_HEADERS, self._stream, headers) + frame(
            DATA, END_STREAM, self._stream, self._message
        )

    def receive(self, data: bytes) -> bool | None:
        if self._rest:
            data = self._rest + data
        at = 0
        size = len(data)
        done = None
        while size - at >= HEAD:
            length = int.from_bytes(data[at : at + 3], "big")
            kind = data[at + 3]
            flags = data[at + 4]
            if size - at < HEAD + length:
                break
            is_present = int.from_bytes(data[at + 5 : at + 9], "big") == self._stream
            if kind == DATA:
                self._got += length
            elif kind == HEADERS:
                if flags & END_STREAM and is_present:
                    done = self._got >= self._min_size
            elif not flags & ACK and kind in (PING, SETTINGS):
                payload = data[at + HEAD : at + HEAD + length] if kind == PING else b""
                self.pending += frame(kind, ACK, 0, payload)
            elif kind == GOAWAY or kind == RST_STREAM and is_present and done is None:
                # A server may reset a stream after a complete response (RFC 9113 §8.1).
                raise ConnectionError(f"the server aborted a call (frame type {kind})")
            at += HEAD + length
        self._rest = data[at:]
        return done


def puts(number: int, client: int) -> Call:
    """The etcd equivalent of `load.puts`."""
    message = field(1, own_key(number, client).encode("ascii")) + field(2, VALUE.encode("ascii"))
    return Call("/etcdserverpb.KV/Put", message, min_size=1)


def gets(number: int, client: int, stale: bool = False) -> Call:
    """Read the client's key. etcd calls a stale read "serializable"."""
    message = field(1, own_key(number, client).encode("ascii")) + (b"\x38\x01" if stale else b"")
    return Call("/etcdserverpb.KV/Range", message, min_size=len(VALUE))
