"""The bounded queue of outgoing frames for one peer.

Urgent frames, such as heartbeats, overtake bulk frames. On overflow the oldest bulk frame is dropped first,
since Raft retransmits it. A frame is encrypted only when it is written, so drops leave no gap in the TLS
stream.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import Callable

from raftctl.net.frames import MESSAGE_LIMIT, MORE, PART, PART_SIZE, Frame, encode
from raftctl.util.errors import not_none, require

# Bytes queued per peer.
DEFAULT_LIMIT = 16 * 1024 * 1024
# Memory overhead per frame, so that the limit also holds for many small frames.
_FRAME_OVERHEAD = 100
# How many parts of a large message `put` writes itself.
_DIRECT_PARTS = 4


class SendQueue:
    """Outgoing frames for one peer, reused across reconnects.

    `put` is thread-safe and never blocks. Only the connection's thread calls `attach`, `detach` and `flush`.
    `wake` is called under the lock when frames start to queue or a write fails, and must not block. After a
    failed write `broken` holds the error and the connection must be closed.
    """

    def __init__(self, wake: Callable[[], None], limit: int = DEFAULT_LIMIT) -> None:
        self._lock = threading.Lock()
        self._wake = wake
        self._limit = limit
        self._write: Callable[[bytes], int] | None = None
        self._encrypt: Callable[[bytes], bytes] = bytes
        self.broken: OSError | None = None
        self.dropped = 0
        self.last_put_s = 0.0  # monotonic time of the last `put` or `attach`
        self._clear()

    def _clear(self) -> None:
        self._urgent: deque[Frame] = deque()
        self._bulk: deque[Frame] = deque()
        self._queued = 0
        # Encrypted bytes that the kernel has not accepted yet. They go out first.
        self._unsent = b""
        # The partly sent bulk message and the offset of its next part.
        self._split: Frame | None = None
        self._split_at = 0

    def attach(self, write: Callable[[bytes], int], encrypt: Callable[[bytes], bytes]) -> None:
        """Start sending through `encrypt` and `write`, which behaves like a non-blocking `socket.send`."""
        with self._lock:
            self._clear()
            self.broken = None
            self._write = write
            self._encrypt = encrypt
            self.last_put_s = time.monotonic()

    def detach(self) -> None:
        """Drop all frames after a disconnect. `put` returns False until the next `attach`."""
        with self._lock:
            self._write = None
            self._clear()

    @property
    def has_backlog(self) -> bool:
        """Whether `flush` has anything to send."""
        return bool(self._queued or self._unsent or self._split)

    def put(self, kind: int, body: bytes, urgent: bool = False) -> bool:
        """Send or queue a frame; return False if disconnected. A frame over `PART_SIZE` is never urgent."""
        with self._lock:
            if self._write is None:
                return False
            self.last_put_s = time.monotonic()
            if self._queued or self._unsent or self._split:
                self._queue(Frame(kind, body), urgent)
                return True
            if len(body) <= PART_SIZE:
                is_sent = self._send(self._encrypt(encode(kind, body)))
            else:
                self._queue(Frame(kind, body), urgent)
                self._pump(_DIRECT_PARTS)
                is_sent = not self.has_backlog and self._write is not None
            if not is_sent:
                self._wake()
            return self._write is not None

    def flush(self) -> bool:
        """Write until the socket would block. Return True if nothing is left."""
        while True:
            # Release the lock between chunks so that `put` waits for at most one.
            with self._lock:
                if not self._pump(1):
                    return not self.has_backlog

    def _queue(self, frame: Frame, urgent: bool) -> None:
        size = len(frame.body)
        require(size <= MESSAGE_LIMIT, "message exceeds the limit", frame.kind, size)
        # Multi-part messages cannot be interleaved.
        (self._urgent if urgent and size <= PART_SIZE else self._bulk).append(frame)
        self._queued += size + _FRAME_OVERHEAD
        while self._queued > self._limit:
            self._take(self._bulk or self._urgent)
            self.dropped += 1

    def _take(self, queue: deque[Frame]) -> Frame:
        frame = queue.popleft()
        self._queued -= len(frame.body) + _FRAME_OVERHEAD
        return frame

    def _pump(self, chunks: int) -> bool:
        """Write up to `chunks` chunks. Return False once the queue is empty or the socket is full."""
        for _ in range(chunks):
            chunk = self._unsent or self._next_chunk()
            if not chunk or not self._send(chunk):
                return False
        return True

    def _send(self, data: bytes) -> bool:
        """Write `data`, keeping any remainder in `_unsent`. Return True if all of it was written."""
        if self._write is None:
            return False
        try:
            self._unsent = data[self._write(data) :]
        except BlockingIOError:
            self._unsent = data
        except OSError as error:
            self._write = None
            self.broken = error
            self._unsent = b""
            return False
        return not self._unsent

    def _next_chunk(self) -> bytes:
        """Encrypt about `PART_SIZE` bytes of queued frames."""
        encoded = []
        size = 0
        while size < PART_SIZE:
            frame = self._next_frame(PART_SIZE - size)
            if frame is None:
                break
            encoded.append(encode(*frame))
            size += len(encoded[-1])
        return self._encrypt(b"".join(encoded))

    def _next_frame(self, room: int) -> Frame | None:
        """Return the next frame, or None if there is none or it does not fit in the current chunk."""
        if not self._urgent and self._split:
            return self._next_part() if room == PART_SIZE else None
        queue = self._urgent or self._bulk
        if not queue or len(queue[0].body) > room < PART_SIZE:
            return None
        frame = self._take(queue)
        if len(frame.body) <= PART_SIZE:
            return frame
        self._split = frame
        self._split_at = 0
        return self._next_part()

    def _next_part(self) -> Frame:
        kind, body = not_none(self._split)
        start = self._split_at
        self._split_at = end = start + PART_SIZE
        if end < len(body):
            return Frame(kind | PART | MORE, body[start:end])
        self._split = None
        return Frame(kind | PART, body[start:end])
