"""A peer that reports an earlier state than before is refused, even after a restart (P7)."""

from __future__ import annotations

import pytest
from support.fakes.disk import FakeDisk
from support.fakes.peer_sockets import hello, supervisor

from raftctl.cluster.hello import SUPERVISOR
from raftctl.cluster.peers.admission import (
    MAX_NON_MEMBERS,
    PeerRefusalCode,
    Seen,
    SeenPeers,
    check_instance,
    decode,
)
from raftctl.raft.messages import (
    ORIGIN,
    Append,
    AppendReply,
    HardState,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    Vote,
    VoteReply,
    Write,
)
from raftctl.storage.wal import Wal
from raftctl.util.errors import Malformed

OWN = hello("h1", instance="i-h1")
H2 = hello("h2", incarnation=7, start_id="a", term=5, last=Position(5, 9))


def known(**fields):
    seen_peers = SeenPeers()
    assert seen_peers.check(OWN, H2._replace(**fields)) is None
    return seen_peers


def restarted(seen_peers, *members, committed=True):
    return SeenPeers(seen_peers.take(members or ("i-h2",), committed=committed) or b"")


def refusal_text(seen_peers, **fields):
    refusal = seen_peers.check(OWN, H2._replace(**fields))
    assert refusal is None or refusal.code is PeerRefusalCode.OUTDATED
    return refusal and refusal.message


@pytest.mark.parametrize(
    "seen, code",
    [
        (None, None),
        (Seen(7, "s-h2", 5), None),
        (Seen(6, "other", 5), None),
        (Seen(8, "s-h2", 0), PeerRefusalCode.OUTDATED),
        (Seen(7, "other", 0), PeerRefusalCode.OUTDATED),
        (Seen(7, "s-h2", 6), PeerRefusalCode.OUTDATED),
        (Seen(6, "other", 6), PeerRefusalCode.OUTDATED),
    ],
)
def test_p7_rolled_back_or_copied_data_directory_is_refused(seen, code):
    refusal = check_instance(hello("h2", incarnation=7, term=5), seen)
    assert (refusal and refusal.code) == code


def test_p4_supervisor_may_report_an_older_incarnation():
    assert check_instance(supervisor("h2", incarnation=7), Seen(8, "s", 9)) is None


@pytest.mark.parametrize("again", [lambda seen_peers: seen_peers, restarted])
@pytest.mark.parametrize(
    "fields, detail",
    [
        ({}, None),
        ({"incarnation": 8, "start_id": "b"}, None),
        ({"incarnation": 6, "start_id": "b"}, "(incarnation 6 after 7)"),
        ({"start_id": "b"}, "(incarnation 7 from two processes)"),
        ({"incarnation": 8, "start_id": "b", "term": 4}, "(term 4 after 5)"),
    ],
)
def test_p7_handshake_is_remembered_across_a_restart(again, fields, detail):
    message = refusal_text(again(known()), **fields)
    assert message is None if detail is None else detail in message


@pytest.mark.parametrize(
    "message",
    [
        Vote(6, ORIGIN),
        VoteReply(6, True),
        VoteReply(6, False),
        AppendReply(6, 1, 1, False, 0, ORIGIN),
        Append(6, 7, 1, 1, ORIGIN, 0, ()),
    ],
)
def test_p7_term_must_not_drop_below_that_of_a_vote_or_ack(message):
    seen_peers = known()
    seen_peers.observe("i-h2", message)
    for each in (seen_peers, restarted(seen_peers)):
        assert "(term 5 after 6)" in refusal_text(each, incarnation=8, start_id="b")
        assert refusal_text(each, incarnation=8, start_id="b", term=6) is None


@pytest.mark.parametrize(
    "message",
    [
        PreVote(6, ORIGIN),
        PreVoteReply(6, True, 0),
        PreVoteReply(6, False, 0),
        Release("i-h2", 7, 6),
    ],
)
def test_p7_term_that_may_not_be_durable_is_not_recorded(message):
    seen_peers = known()
    seen_peers.observe("i-h2", message)
    assert refusal_text(seen_peers, incarnation=8, start_id="b") is None


@pytest.mark.parametrize(
    "last, detail",
    [
        (Position(5, 9), None),
        (Position(5, 8), None),
        (Position(5, 7), "ends at 7"),
        (Position(6, 7), "ends at 7"),
        (Position(6, 8), None),
        (ORIGIN, "ends at 0"),
    ],
)
def test_p7_3_5_log_must_include_acknowledged_committed_entries(last, detail):
    seen_peers = known()
    seen_peers.acknowledged([("i-h2", 8)])
    seen_peers.acknowledged([("i-h2", 3)])
    for each in (seen_peers, restarted(seen_peers)):
        result = refusal_text(each, incarnation=8, start_id="b", term=6, last=last)
        assert result is None if detail is None else detail in result


def test_p7_later_handshake_keeps_the_acknowledged_index():
    seen_peers = known()
    seen_peers.acknowledged([("i-h2", 8)])
    assert refusal_text(seen_peers, incarnation=8, start_id="b") is None
    assert "it acknowledged 8" in refusal_text(seen_peers, incarnation=9, start_id="c", last=Position(5, 7))


def test_p7_refused_handshake_is_not_recorded():
    seen_peers = known()
    assert refusal_text(seen_peers, incarnation=6, start_id="b", term=9)
    assert refusal_text(seen_peers) is None


def test_p4_supervisor_handshake_is_not_recorded():
    seen_peers = SeenPeers()
    assert seen_peers.check(OWN, H2._replace(role=SUPERVISOR, start_id="", term=9)) is None
    assert refusal_text(seen_peers) is None


def test_p7_messages_of_an_unknown_instance_are_not_recorded():
    seen_peers = SeenPeers()
    seen_peers.observe("i-h2", Vote(6, ORIGIN))
    seen_peers.acknowledged([("i-h2", 8)])
    assert seen_peers.take(("i-h2",), committed=True) is None


def test_unchanged_table_is_not_written_again():
    seen_peers = known()
    first = seen_peers.take(("i-h2",), committed=True)
    assert decode(first) and seen_peers.take(("i-h2",), committed=True) is None
    seen_peers.observe("i-h2", Vote(6, ORIGIN))
    assert seen_peers.take(("i-h2",), committed=True) not in (None, first)
    again = SeenPeers(first)
    assert again.take(("i-h2",), committed=True) is None


def test_p7_member_is_forgotten_only_once_its_removal_is_committed():
    seen_peers = restarted(known())
    assert seen_peers.take((), committed=False) is None  # the removal may be rolled back
    assert seen_peers.take((), committed=True) == b""


def test_non_members_are_bounded_and_do_not_evict_members():
    seen_peers = restarted(known())
    for number in range(3 * MAX_NON_MEMBERS):
        assert seen_peers.check(OWN, hello(f"s{number}")) is None
    assert len(seen_peers._seen) == MAX_NON_MEMBERS + 1
    assert refusal_text(seen_peers, start_id="b")
    assert len(decode(seen_peers.take(("i-h2", "i-s0"), committed=True) or seen_peers._stored)) == 1


@pytest.mark.parametrize("size", range(1, 60))
def test_truncated_table_is_malformed(size):
    seen_peers = known()
    whole = seen_peers.take(("i-h2",), committed=True)
    if size < len(whole):
        with pytest.raises(Malformed):
            decode(whole[:size])


@pytest.mark.parametrize(
    "wrong",
    [bytes(24) + b"\x00\x01a", bytes(24) + b"\x01\xff\x01a", bytes(24) + b"\x41" + b"a" * 65 + b"\x01a"],
)
def test_table_with_an_invalid_id_is_malformed(wrong):
    with pytest.raises(Malformed):
        decode(wrong)


@pytest.mark.slow
def test_p7_table_is_persisted_with_its_batch():
    disk = FakeDisk(("/", "/data"))
    wal, result = Wal.open("/data/log", "i-h1", disk)
    assert result.seen_peers == b""
    wal.append(Write(1, HardState(1), (), b"one"))
    wal.append(Write(2, HardState(2), ()))
    wal.append(Write(3, HardState(3), (), b"three"))
    wal.append(Write(4, HardState(4), ()))
    after = disk.power_cut()
    assert Wal.open("/data/log", "i-h1", after)[1].seen_peers == b"three"
    wal.append(Write(5, HardState(5), (), b""))
    assert Wal.open("/data/log", "i-h1", disk.power_cut())[1].seen_peers == b""
