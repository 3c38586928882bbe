"""The bounded queue of outgoing frames for one peer.

Urgent frames, such as heartbeats, overtake bulk frames. On overflow the oldest bulk frame is dropped first,
since Raft retransmits it. A frame is encrypted only when it is written, so drops leave no gap in the TLS
stream.

With two networks, the queue has an `Outlet` for each, and writes the same bytes to both (`streams.py`). The
faster one sets the pace. The other keeps what it has yet to send, and fails if that is too much.
"""

from __future__ import annotations

import errno
import threading
import time
from collections import deque
from typing import Callable

from raftctl.net.frames import MESSAGE_LIMIT, MORE, PART, PART_SIZE, Frame, encode
from raftctl.net.streams import encode_offset
from raftctl.util.errors import not_none, require

# Bytes queued per peer.
DEFAULT_LIMIT = 16 * 1024 * 1024
# Memory overhead per frame, so that the limit also holds for many small frames.
_FRAME_OVERHEAD = 100
# How many parts of a large message `put` writes itself.
_DIRECT_PARTS = 4
# How many bytes one outlet may be behind the other. The peer's kernel may take 6 MiB more from one of them.
LAG_LIMIT = 8 * 1024 * 1024


class Outlet:
    """One connection of a `SendQueue`, whose lock protects it.

    `write` behaves like a non-blocking `socket.send`. `wake` is called when the connection's thread has to
    `flush`, or to close the connection because it is `broken`. It must not block.
    """

    def __init__(
        self, write: Callable[[bytearray], int], encrypt: Callable[[bytes], bytes], wake: Callable[[], None]
    ) -> None:
        self._write = write
        self._encrypt = encrypt
        self.wake = wake
        self.unsent = bytearray()  # encrypted, and not yet accepted by the kernel
        self.broken: OSError | None = None

    def send(self, chunk: bytes) -> bool:
        """Write `chunk`, or keep it. Return True if that gives the connection's thread new work."""
        is_behind = bool(self.unsent)
        self.unsent += self._encrypt(chunk)
        if not is_behind:
            return not self.push()
        if len(self.unsent) > LAG_LIMIT:
            self.broken = OSError(errno.ETIMEDOUT, "it has fallen behind the other network")
        return self.broken is not None

    def push(self) -> bool:
        """Write what is unsent. Return True if nothing is left."""
        try:
            del self.unsent[: self._write(self.unsent)]
        except BlockingIOError:
            return False
        except OSError as error:
            self.broken = error
        return not self.unsent


class SendQueue:
    """Outgoing frames for one peer, reused across reconnects.

    Thread-safe, and never blocks. Only the thread of a connection passes its `Outlet` to a method.
    """

    def __init__(self, limit: int = DEFAULT_LIMIT) -> None:
        self._lock = threading.Lock()
        self._limit = limit
        self.outlets: tuple[Outlet, ...] = ()  # none of them is broken
        self.dropped = 0
        self.last_put_s = 0.0  # monotonic time of the last `put` or `attach`
        self._clear()

    def _clear(self) -> None:
        self._urgent: deque[Frame] = deque()
        self._bulk: deque[Frame] = deque()
        self._queued = 0
        self._position = 0  # how many bytes of the stream the outlets have been given
        # The partly sent bulk message and the offset of its next part.
        self._split: Frame | None = None
        self._split_at = 0

    def attach(self, outlet: Outlet) -> None:
        """Begin a new stream on `outlet` alone."""
        with self._lock:
            self._clear()
            self.outlets = (outlet,)
            self.last_put_s = time.monotonic()

    def join(self, outlet: Outlet) -> bool:
        """Send the rest of the stream on `outlet` too. Return False if the stream has ended."""
        with self._lock:
            if not self.outlets:
                return False
            outlet.send(encode_offset(self._position))
            self._keep(*self.outlets, outlet)
            return outlet in self.outlets

    def detach(self, outlet: Outlet) -> None:
        """Stop using `outlet`. Without any, the frames are dropped, and `put` returns False."""
        with self._lock:
            self._keep(*(each for each in self.outlets if each is not outlet))

    def _keep(self, *outlets: Outlet) -> None:
        self.outlets = tuple(each for each in outlets if each.broken is None)
        if not self.outlets:
            self._clear()
        self._wake_all()  # the one that is gone may have been flushing for all

    def _wake_all(self) -> None:
        for outlet in self.outlets:
            outlet.wake()

    @property
    def has_backlog(self) -> bool:
        """Whether a new frame would have to wait."""
        return bool(self._queued or self._split) or (bool(self.outlets) and not self._has_room())

    def _has_room(self) -> bool:
        for outlet in self.outlets:
            if not outlet.unsent:
                return True
        return False

    def put(self, kind: int, body: bytes, urgent: bool = False) -> bool:
        """Send or queue a frame; return False if disconnected. A frame over `PART_SIZE` is never urgent."""
        with self._lock:
            if not self.outlets:
                return False
            self.last_put_s = time.monotonic()
            if self._queued or self._split or not self._has_room():
                self._queue(Frame(kind, body), urgent)
            elif len(body) <= PART_SIZE:
                self._send(encode(kind, body))
            else:
                self._queue(Frame(kind, body), urgent)
                if all(self._pump() for _ in range(_DIRECT_PARTS)) and self._split:
                    self._wake_all()
            return bool(self.outlets)

    def flush(self, outlet: Outlet) -> bool:
        """Write until all sockets would block. Return True if nothing is left for `outlet`."""
        while True:
            # Release the lock between chunks so that `put` waits for at most one.
            with self._lock:
                if outlet not in self.outlets:
                    return True
                if outlet.unsent and not outlet.push() and outlet.broken:
                    self._keep(*self.outlets)
                if not self._pump(outlet):
                    return not outlet.unsent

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

    def _pump(self, flusher: Outlet | None = None) -> bool:
        """Write one chunk. Return False if the queue is empty or all sockets are full."""
        chunk = self._next_chunk() if self._has_room() else b""
        if chunk:
            self._send(chunk, flusher)
        return bool(chunk)

    def _send(self, chunk: bytes, flusher: Outlet | None = None) -> None:
        self._position += len(chunk)
        for outlet in self.outlets:
            if outlet.send(chunk) and outlet is not flusher:
                outlet.wake()
            if outlet.broken:
                self._keep(*self.outlets)

    def _next_chunk(self) -> bytes:
        """Encode about `PART_SIZE` bytes of queued frames."""
        encoded = []
        size = 0
        while size < PART_SIZE:
            frame = self._next_frame(PART_SIZE - size)
            if frame is None:
                break
            encoded.append(encode(*frame))
            size += len(encoded[-1])
        return b"".join(encoded)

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
