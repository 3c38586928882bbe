"""Framing: reassembly across arbitrary reads, and rejection of malformed input."""

from __future__ import annotations

import struct

import pytest
from support.fakes.peer_sockets import feed

from raftctl.net import frames
from raftctl.net.frames import MESSAGE_LIMIT, MORE, PART, Frame, FrameReader, encode
from raftctl.util.errors import ProtocolError

STREAM = encode(16, b"first") + encode(4, b"") + encode(17, b"x" * 300)
MESSAGES = [Frame(16, b"first"), Frame(4, b""), Frame(17, b"x" * 300)]


def test_one_read_yields_several_frames():
    assert feed(FrameReader(), STREAM) == MESSAGES


def test_frames_are_reassembled_byte_by_byte():
    reader = FrameReader()
    found = []
    for number in range(len(STREAM)):
        found += feed(reader, STREAM[number : number + 1])
    assert found == MESSAGES


@pytest.mark.slow
@pytest.mark.parametrize("cut", range(1, len(STREAM)))
def test_stream_can_be_split_but_not_truncated_inside_a_frame(cut):
    complete = FrameReader()
    assert feed(complete, STREAM[:cut]) + feed(complete, STREAM[cut:]) == MESSAGES
    ended = FrameReader()
    received = feed(ended, STREAM[:cut])
    if cut == sum(len(frame.body) + 5 for frame in received):
        ended.end()
        return
    with pytest.raises(ProtocolError, match="ended inside a frame"):
        ended.end()


def test_reader_accepts_a_memoryview():
    assert feed(FrameReader(), memoryview(bytearray(STREAM))) == MESSAGES


def test_p8_oversized_length_is_rejected_before_the_body_arrives():
    reader = FrameReader()
    with pytest.raises(ProtocolError, match="invalid frame length"):
        feed(reader, b"\xff\xff\xff\xff")


def test_p8_zero_length_is_rejected():
    reader = FrameReader()
    with pytest.raises(ProtocolError, match="invalid frame length"):
        feed(reader, b"\0\0\0\0")


def test_p8_http_request_is_rejected_after_four_bytes():
    reader = FrameReader(4096)
    with pytest.raises(ProtocolError):
        feed(reader, b"GET ")


def test_limit_applies_to_the_body():
    assert feed(FrameReader(10), encode(1, b"x" * 10)) == [Frame(1, b"x" * 10)]
    with pytest.raises(ProtocolError):
        feed(FrameReader(10), encode(1, b"x" * 11))


def test_default_limit_is_one_part():
    assert feed(FrameReader(), encode(1, bytes(frames.PART_SIZE)))
    with pytest.raises(ProtocolError):
        feed(FrameReader(), encode(1, bytes(frames.PART_SIZE + 1)))


def test_parts_are_joined_around_other_frames():
    stream = b"".join(
        (
            encode(16 | PART | MORE, b"ab"),
            encode(4, b"!"),
            encode(16 | PART | MORE, b"cd"),
            encode(16 | PART, b"e"),
        )
    )
    assert feed(FrameReader(), stream) == [Frame(4, b"!"), Frame(16, b"abcde")]


def test_p8_interleaved_parts_are_rejected():
    with pytest.raises(ProtocolError, match="interleaved"):
        feed(FrameReader(), encode(16 | PART | MORE, b"a") + encode(17 | PART, b"b"))


def test_p8_more_flag_without_part_flag_is_rejected():
    with pytest.raises(ProtocolError, match="kind 144"):
        feed(FrameReader(), encode(16 | MORE, b"a"))


def test_p8_parts_over_the_message_limit_are_rejected():
    reader = FrameReader()
    part = encode(16 | PART | MORE, b"x" * frames.PART_SIZE)
    for _ in range(MESSAGE_LIMIT // frames.PART_SIZE):
        assert feed(reader, part) == []
    with pytest.raises(ProtocolError, match="message exceeds"):
        feed(reader, part)


def test_end_of_stream_between_parts_is_an_error():
    reader = FrameReader()
    assert feed(reader, encode(16 | PART | MORE, b"a")) == []
    with pytest.raises(ProtocolError, match="multi-part"):
        reader.end()


def test_wire_format_is_length_kind_body():
    assert encode(16, b"ab") == struct.pack(">IB", 3, 16) + b"ab"


def test_frames_before_an_error_are_delivered():
    found = []
    with pytest.raises(ProtocolError):
        found.extend(FrameReader(10).receive(encode(16, b"ab") + b"GET "))
    assert found == [Frame(16, b"ab")]
