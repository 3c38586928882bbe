"""Encoding and validation of Raft messages."""

from __future__ import annotations

import re

import pytest

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    ORIGIN,
    Append,
    AppendReply,
    EligibilityReport,
    Entry,
    Install,
    InstallReply,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    Removed,
    SnapshotMark,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.wire_format import decode_mark, decode_message, encode_mark, encode_message
from raftctl.util.errors import InvariantError, Malformed

BODY = encode(configuration("c", [Member("n1", "tcp://h1:1", True)]))
MARK = SnapshotMark(Position(3, 9), 4, BODY, 100)
INSTALL = Install(5, 2, 500_000_000, 7, MARK, 60, b"x" * 40)
APPEND = Append(7, 3, 500_000_000, 4, Position(7, 11), 10, ())
TOKEN = Release("i" * 32, 3, 7, "j" * 32)
MESSAGES = [
    PreVote(8, Position(7, 12)),
    PreVoteReply(8, True, 0),
    PreVoteReply(7, False, 400_000_000),
    Vote(8, Position(7, 12)),
    Vote(8, ORIGIN, TOKEN),
    VoteReply(8, True),
    VoteReply(9, False),
    Append(7, 3, 500_000_000, 4, Position(7, 11), 10, (Entry(7, 12, NOOP, b""), Entry(7, 13, COMMAND, b"x"))),
    Append(7, 3, 500_000_000, 4, ORIGIN, 0, ()),
    AppendReply(7, 2, 4, True, 13, ORIGIN),
    AppendReply(7, 2, 4, False, 0, Position(6, 9)),
    Release("i1", 3, 7),
    TOKEN,
    TimeoutNow(TOKEN, Position(7, 13)),
    EligibilityReport(),
    EligibilityReport(0, False, True, True, 7),
    EligibilityReport(255, full=True, penalty=1, outlook=3),
    INSTALL,
    INSTALL._replace(offset=0, data=b"y"),
    InstallReply(5, 8, 7, Position(3, 9), 60),
    Removed(Position(3, 9), BODY),
]
NAMES = [f"{type(message).__name__}-{number}" for number, message in enumerate(MESSAGES)]


@pytest.mark.parametrize("message", MESSAGES, ids=NAMES)
def test_messages_round_trip(message):
    assert decode_message(encode_message(message)) == message


@pytest.mark.parametrize("message", MESSAGES, ids=NAMES)
def test_p8_a_truncated_message_is_rejected(message):
    data = encode_message(message)
    least = len(data) - (len(message.data) - 1 if isinstance(message, Install) else 0)
    for size in range(least):
        if (
            isinstance(message, Vote)
            and message.token
            and data[:size] == encode_message(message._replace(token=None))
        ):
            continue  # a vote request is valid without its token
        with pytest.raises(Malformed):
            decode_message(data[:size])


@pytest.mark.parametrize("message", MESSAGES, ids=NAMES)
def test_p8_trailing_bytes_are_rejected(message):
    if isinstance(message, Install):
        message = message._replace(offset=60, data=b"x" * 40)  # up to the end of its snapshot
    with pytest.raises(Malformed):
        decode_message(encode_message(message) + b"\0")


def test_p8_unknown_kinds_are_refused():
    for kind in (0, 200, 255):
        with pytest.raises(Malformed, match=f"unknown message kind {kind}"):
            decode_message(bytes([kind]) + b"\0" * 40)


@pytest.mark.parametrize(
    "message", [Release("", 3, 7), TimeoutNow(Release("", 3, 7), ORIGIN), Vote(8, ORIGIN, Release("", 3, 7))]
)
def test_p8_a_release_without_an_instance_is_rejected(message):
    with pytest.raises(Malformed, match="has no instance ID"):
        decode_message(encode_message(message))


@pytest.mark.parametrize(
    "changes",
    [
        {"offset": 61},
        {"offset": 1 << 63},
        {"data": b"x" * 41},
        {"mark": MARK._replace(size=99)},
        {"mark": MARK._replace(size=0)},
        {"mark": MARK._replace(position=Position(0, 9))},
        {"mark": MARK._replace(configuration=b"")},
        {"mark": MARK._replace(configuration=BODY[:-1])},
        {"mark": MARK._replace(configuration=BODY + b"\0")},
    ],
)
def test_an_inconsistent_install_is_rejected(changes):
    with pytest.raises(Malformed):
        decode_message(encode_message(INSTALL._replace(**changes)))


@pytest.mark.parametrize(
    "wrong",
    [
        Entry(7, 13, NOOP, b""),
        Entry(5, 12, NOOP, b""),
        Entry(8, 12, NOOP, b""),
        Entry(7, 12, CONFIGURATION, BODY[:-1]),
    ],
)
def test_p8_an_inconsistent_append_is_rejected(wrong):
    with pytest.raises(Malformed):
        decode_message(encode_message(Append(7, 3, 500_000_000, 4, Position(6, 11), 10, (wrong,))))


@pytest.mark.parametrize("index", [0, 10])
def test_encoder_and_decoder_check_the_configuration_index(index):
    mark = MARK._replace(configuration_index=index)
    with pytest.raises(InvariantError):
        encode_mark(mark)
    good = encode_mark(MARK)
    with pytest.raises(Malformed):
        decode_mark(good[:16] + mark.configuration_index.to_bytes(8, "big") + good[24:])
    with pytest.raises(InvariantError):
        encode_message(INSTALL._replace(data=b""))


def removed(member):
    return Removed(Position(3, 9), encode(configuration("c", [member])))


@pytest.mark.parametrize(
    "message, error",
    [
        (
            AppendReply(2**63, 2, 4, True, 13, ORIGIN),
            "AppendReply has term 9223372036854775808, expected 0 to 92233",
        ),
        (APPEND._replace(election_min=3600 * 10**9 + 1), "election min 3600000000001, expected 20000000 to"),
        (APPEND._replace(election_min=20 * 10**6 - 1), "election min 19999999,"),
        (APPEND._replace(incarnation=2**32), "incarnation 4294967296, expected 0 to 4294967295"),
        (APPEND._replace(previous=Position(8, 11)), "Append in term 7 follows an entry from term 8"),
        (PreVoteReply(7, False, 3600 * 10**9 + 1), "stickiness"),
        (INSTALL._replace(mark=MARK._replace(position=Position(6, 9))), "term 5 has a snapshot at 6:9"),
        (INSTALL._replace(mark=MARK._replace(size=2**34)), "size 17179869184"),
        (Release("i;reboot", 3, 7), "instance ID"),
        (removed(Member("n1", "tcp://$(id):1", True)), "an invalid address"),
        (removed(Member("n`id`", "tcp://h1:1", True)), "an invalid ID"),
        (removed(Member("n1", "tcp://h1:1", False)), "without a voter"),
    ],
)
def test_p8_implausible_values_are_rejected(message, error):
    with pytest.raises(Malformed, match=re.escape(error)):
        decode_message(encode_message(message))


def test_a_mark_can_be_decoded_at_an_offset():
    assert decode_mark(b"ab" + encode_mark(MARK) + b"cd", 2) == (MARK, 2 + len(encode_mark(MARK)))
