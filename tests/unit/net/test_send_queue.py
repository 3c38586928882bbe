"""The send queue: priorities, overflow and partial writes (pitfall 6.2)."""

from __future__ import annotations

import pytest
from support.fakes.peer_sockets import SECRET, admit, feed, hello, run_handshake

from raftctl.net.frames import MESSAGE_LIMIT, PART_SIZE, Frame, FrameReader
from raftctl.net.handshake import Handshake
from raftctl.net.send_queue import Outlet, SendQueue
from raftctl.util.errors import InvariantError

BULK = 16
URGENT = 17


class Wire:
    """A fake socket that accepts `room` bytes and then blocks. Its output is decrypted as by a peer."""

    def __init__(self, room=0, limit=1 << 30):
        self.room = room
        self.largest = 0
        self.error = None
        self.wakes = 0
        self.queue = SendQueue(limit)
        self.connect()

    def connect(self):
        dialed, accepted = run_handshake(
            Handshake(True, hello("h1"), (SECRET,), admit), Handshake(False, hello("h2"), (SECRET,), admit)
        )
        self._reader = FrameReader()
        self._decrypt = accepted.session.decrypt
        self._taken = b""
        self.outlet = Outlet(self._write, dialed.session.encrypt, self._wake)
        self.queue.attach(self.outlet)

    def _wake(self):
        self.wakes += 1

    def _write(self, data):
        if self.error:
            raise self.error
        if not self.room:
            raise BlockingIOError
        self.largest = max(self.largest, len(data))
        taken = bytes(data[: self.room])
        self.room -= len(taken)
        self._taken += taken
        return len(taken)

    def received(self):
        """Return the frames that arrived since the last call."""
        data = self._taken
        self._taken = b""
        return feed(self._reader, self._decrypt(data)) if data else []

    def drain(self, step):
        """Accept `step` bytes at a time until the queue is empty."""
        found = []
        while self.queue.has_backlog:
            self.room += step
            self.queue.flush(self.outlet)
            found += self.received()
        return found


def test_frame_is_sent_immediately_if_the_queue_is_empty():
    wire = Wire(room=1000)
    assert wire.queue.put(BULK, b"body")
    assert wire.received() == [Frame(BULK, b"body")]
    assert (wire.wakes, wire.queue.has_backlog) == (0, False)


def test_nothing_is_queued_while_disconnected():
    wire = Wire()
    wire.queue.detach(wire.outlet)
    assert not wire.queue.put(BULK, b"body")
    assert not wire.queue.has_backlog


@pytest.mark.slow
@pytest.mark.parametrize("room", range(1, 33))
def test_partial_write_resumes_where_it_stopped(room):
    wire = Wire(room)
    wire.queue.put(BULK, b"first")
    wire.queue.put(BULK, b"second")
    assert wire.wakes == 1
    assert wire.received() + wire.drain(1) == [Frame(BULK, b"first"), Frame(BULK, b"second")]


def test_urgent_frames_overtake_unsent_bulk():
    wire = Wire(room=3)
    for body in (b"a", b"b", b"c"):
        wire.queue.put(BULK, body)
    wire.queue.put(URGENT, b"1", urgent=True)
    wire.queue.put(URGENT, b"2", urgent=True)
    assert [frame.body for frame in wire.drain(10)] == [b"a", b"1", b"2", b"b", b"c"]


@pytest.mark.parametrize("step", [1000, PART_SIZE, 1 << 20])
def test_urgent_frame_overtakes_between_parts(step):
    wire = Wire(room=1)
    large = bytes(range(256)) * (5 * PART_SIZE // 256) + b"end"
    wire.queue.put(BULK, large)
    wire.queue.put(URGENT, b"beat", urgent=True)
    assert wire.drain(step) == [Frame(URGENT, b"beat"), Frame(BULK, large)]
    assert wire.largest <= PART_SIZE + 200  # with the headers of a frame and its TLS records


def test_put_writes_the_first_parts_of_a_large_message_itself():
    wire = Wire(room=1 << 30)
    wire.queue.put(BULK, b"x" * (3 * PART_SIZE))
    assert not wire.queue.has_backlog
    wire.queue.put(BULK, b"y" * (6 * PART_SIZE))
    assert wire.queue.has_backlog and wire.wakes == 1
    assert [len(frame.body) for frame in wire.received() + wire.drain(1)] == [3 * PART_SIZE, 6 * PART_SIZE]


@pytest.mark.parametrize(
    "size",
    [
        PART_SIZE - 1,
        PART_SIZE,
        PART_SIZE + 1,
        2 * PART_SIZE,
        2 * PART_SIZE + 1,
        MESSAGE_LIMIT,
    ],
)
def test_messages_of_all_sizes_arrive_intact(size):
    wire = Wire(room=10)
    body = bytes(size)
    wire.queue.put(BULK, body)
    assert wire.drain(300_000) == [Frame(BULK, body)]


def test_multi_part_message_does_not_overtake():
    wire = Wire(room=1)
    first = b"a" * (2 * PART_SIZE)
    second = b"b" * (2 * PART_SIZE)
    wire.queue.put(BULK, first)
    wire.queue.put(URGENT, second, urgent=True)
    assert wire.drain(50_000) == [Frame(BULK, first), Frame(URGENT, second)]


@pytest.mark.parametrize("room", [1, 30, 100])
def test_overflow_drops_the_oldest_bulk_frames_and_keeps_the_stream_valid(room):
    wire = Wire(room, limit=10 * 1100)
    wire.queue.put(BULK, b"partially" * 10)
    for number in range(50):
        wire.queue.put(BULK, b"%04d" % number * 250)
    wire.queue.put(URGENT, b"beat", urgent=True)
    received = wire.received() + wire.drain(777)
    bulk = [b"%04d" % number for number in range(41, 50)]
    assert [frame.body[:4] for frame in received] == [b"part", b"beat", *bulk]
    assert wire.queue.dropped == 41
    wire.room = 1 << 20
    wire.queue.put(BULK, b"next")
    assert wire.received() == [Frame(BULK, b"next")]


def test_partly_sent_message_is_not_dropped():
    wire = Wire(room=10, limit=200_000)
    started = b"s" * (2 * PART_SIZE)
    wire.queue.put(BULK, started)
    for _ in range(5):
        wire.queue.put(BULK, b"x" * 100_000)
    assert [frame.body[:1] for frame in wire.drain(5000)] == [b"s", b"x"]


def test_limit_applies_to_urgent_and_empty_frames():
    wire = Wire(room=1, limit=1000)
    for _ in range(1000):
        wire.queue.put(URGENT, b"", urgent=True)
    assert wire.queue.dropped == 989
    assert len(wire.drain(100)) == 11


def test_reconnect_resets_the_queue_and_the_session():
    wire = Wire(room=5)
    for body in (b"a", b"b"):
        wire.queue.put(BULK, body)
    wire.queue.detach(wire.outlet)
    wire.room = 1000
    wire.connect()
    assert not wire.queue.has_backlog
    wire.queue.put(BULK, b"c")
    assert wire.received() == [Frame(BULK, b"c")]


def test_write_error_rejects_further_frames_and_wakes_the_thread():
    wire = Wire(room=1000)
    wire.error = BrokenPipeError()
    assert not wire.queue.put(BULK, b"a")
    assert wire.wakes == 1
    assert wire.outlet.broken is wire.error
    assert not wire.queue.put(BULK, b"b")
    wire.error = None
    wire.connect()
    assert wire.queue.put(BULK, b"c")


def test_write_error_stops_the_flush():
    wire = Wire()
    wire.queue.put(BULK, b"a")
    wire.error = ConnectionResetError()
    wire.queue.flush(wire.outlet)
    assert wire.outlet.broken is wire.error


def test_oversized_message_violates_an_invariant():
    with pytest.raises(InvariantError):
        Wire(room=1).queue.put(BULK, bytes(MESSAGE_LIMIT + 1))


def test_small_frames_are_coalesced():
    wire = Wire()
    for number in range(100):
        wire.queue.put(BULK, b"%d" % number)
    writes = []
    write = wire._write
    wire.outlet._write = lambda data: writes.append(len(data)) or write(data)
    wire.room = 1 << 20
    assert wire.queue.flush(wire.outlet)
    # One write for the frame that hit the full socket, and one for all the others.
    assert len(writes) == 2
    assert len(wire.received()) == 100
