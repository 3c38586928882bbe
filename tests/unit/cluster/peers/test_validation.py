"""Messages that no honest peer could send are rejected (P8). Range checks are in test_wire_format.py."""

from __future__ import annotations

import json

import pytest
from support.fakes.peer_sockets import hello, supervisor
from support.in_memory.raft_node import follower  # noqa: F401  (a fixture)

from raftctl.cluster.members.membership import JoinReply, decode_join, decode_join_reply
from raftctl.cluster.peers.admission import read_cluster_id
from raftctl.cluster.peers.validation import read_raft_message
from raftctl.kv.command_format import encode_put
from raftctl.kv.state_machine import Store
from raftctl.kv.takeover_record import encode_done, encode_open, encode_pause
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.inputs import Received
from raftctl.raft.messages import (
    COMMAND,
    LEVEL,
    ORIGIN,
    TAKEOVER,
    Append,
    Entry,
    Install,
    Position,
    Release,
    SnapshotMark,
    TimeoutNow,
    Vote,
    sanitize_text,
)
from raftctl.raft.wire_format import encode_message
from raftctl.util import codec
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import Refusal, RefusalReason

HOUR = 3600 * 10**9
H1 = hello("h1")


def read(message, sender=H1):
    return read_raft_message(sender, encode_message(message))


def append(kind, body):
    return Append(3, 1, 500_000_000, 1, ORIGIN, 0, (Entry(3, 1, kind, body),))


@pytest.mark.parametrize(
    "kind, body",
    [
        (COMMAND, encode_put(b"k", b"v")),
        (TAKEOVER, encode_open("i-h1", HOUR, 0)),
        (TAKEOVER, encode_done(7)),
    ],
)
def test_valid_entries_are_accepted(kind, body):
    assert read(append(kind, body)).entries[0].body == body


@pytest.mark.parametrize(
    "kind, body, problem",
    [
        (COMMAND, b"", "store command truncated"),
        (COMMAND, b"\x09\x00", "unknown operation 9"),
        (TAKEOVER, b"\x01", "takeover entry"),
        (TAKEOVER, encode_open("i-h1", HOUR + 1, 0), "delay 3600000000001 ns"),
        (TAKEOVER, encode_open("i;h1", 0, 0), "takeover entry: instance i;h1"),
        (TAKEOVER, encode_pause(1 << 63, is_on=True), "pause at Unix time 9223372036854775808"),
        (TAKEOVER, encode_pause(0, "a\x1b[2J", is_on=True), "by 'a"),
        (LEVEL, b"", "format level length: 0"),
        (LEVEL, b"\xff", "format level 255 needs a newer raftctl"),
    ],
)
def test_p8_entry_that_would_crash_or_stall_every_node_is_rejected(kind, body, problem):
    with pytest.raises(ProtocolError, match=problem):
        read(append(kind, body))


def test_p8_malformed_first_snapshot_chunk_is_rejected():
    image = b"".join(Store().image().slices())
    body = encode(configuration("c", [Member("n1", "tcp://h1:1", True)]))

    def install(size, data):
        return Install(3, 1, 500_000_000, 1, SnapshotMark(Position(2, 5), 1, body, size), 0, data)

    assert read(install(len(image), image)).data == image
    assert read(install(1000, image[:9])).data == image[:9]
    for size, data in ((len(image) - 1, image[:-1]), (1000, b"GET / HTTP/1.1")):
        with pytest.raises(ProtocolError, match="store snapshot"):
            read(install(size, data))


@pytest.mark.parametrize(
    "message",
    [
        Release("i-h1", 3, 7),
        TimeoutNow(Release("i-h1", 3, 7, "i-h2"), ORIGIN),
        Vote(8, ORIGIN),
        Vote(8, ORIGIN, Release("i-h2", 3, 7, "i-h1")),
    ],
)
def test_p4_peer_cannot_release_or_campaign_on_behalf_of_another(message):
    assert read(message) == message
    if message != Vote(8, ORIGIN):
        with pytest.raises(ProtocolError, match="on behalf of another node"):
            read(message, hello("h3"))


def test_p4_a_supervisor_only_releases():
    assert read(Release("i-h1", 3, 7), supervisor("h1")) == Release("i-h1", 3, 7)
    with pytest.raises(ProtocolError, match="a supervisor may only release"):
        read(Vote(8, ORIGIN), supervisor("h1"))


@pytest.mark.parametrize("body", [b"", b"x" * 65, b"c\xff", b"a b", b"$(id)"])
def test_p8_invalid_cluster_id_is_rejected(body):
    assert read_cluster_id(b"c-1") == "c-1"
    with pytest.raises(ProtocolError, match="cluster ID"):
        read_cluster_id(body)


def test_p8_peer_text_is_sanitized_for_shells_and_terminals():
    assert sanitize_text("lists differ; `id` $(id)\nnow \x1b[2J\\") == "lists differ; ?id? ?(id)?now ?[2J?"


REQUEST = {"address": "tcp://h:1", "instance": "i-h1", "isSuccessor": False}
REPLY = codec.encode(JoinReply("i-h1", Refusal(RefusalReason.UNINVITED), True))


@pytest.mark.parametrize(
    "read_body, honest, forged",
    [
        (decode_join, REQUEST, {"address": "tcp://h:1/../x"}),
        (decode_join, REQUEST, {"address": 7}),
        (decode_join, REQUEST, {"address": f"tcp://{'h' * 300}:1"}),
        (decode_join, REQUEST, {"instance": "i;h1"}),
        (decode_join, REQUEST, {"isSuccessor": "no"}),
        (decode_join_reply, REPLY, {"refusal": ""}),
        (decode_join_reply, REPLY, {"instance": "a\nb"}),
        (decode_join_reply, REPLY, {"isFinal": None}),
    ],
)
def test_p8_invalid_join_request_or_reply_is_rejected(read_body, honest, forged):
    assert read_body(json.dumps(honest).encode()).instance == "i-h1"
    with pytest.raises(ProtocolError):
        read_body(json.dumps({**honest, **forged}).encode())


@pytest.mark.parametrize("term, contradicts", [(1, False), (2, True)])
def test_p8_only_a_stale_leader_may_conflict_with_committed_entries(follower, term, contradicts):
    follower.give(Received("n1", 1, Append(2, 1, 500_000_000, 2, Position(2, 2), 2, ())))
    other = Append(term, 1, 500_000_000, 3, Position(1, 1), 1, (Entry(1, 2, COMMAND, b"x"),))
    assert follower.core.contradicts(other) == contradicts
