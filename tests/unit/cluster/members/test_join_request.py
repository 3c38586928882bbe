"""Encoding and validation of JOIN and JOIN_REPLY (P8), and tracking of the replies."""

from __future__ import annotations

import pytest

from raftctl.cluster.members.membership import (
    JoinAttempt,
    JoinReply,
    JoinRequest,
    decode_join,
    decode_join_reply,
    encode_join,
    encode_join_reply,
)
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import Refusal, RefusalReason

S = 1_000_000_000
REPLY = JoinReply("i7", Refusal(RefusalReason.CLUSTER_FULL, limit=7), True)


def test_request_and_reply_round_trip():
    for flag in (True, False):
        request = JoinRequest("tcp://h4:8089", "i4", flag)
        reply = REPLY._replace(is_final=flag)
        assert decode_join(encode_join(request)) == request
        assert decode_join_reply(encode_join_reply(reply)) == reply


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"[" * 100_000,
        b"\xff",
        b'{"instance": "i"}',
        b'{"address": "h4", "instance": "i"}',
        b'{"address": 7, "instance": "i"}',
        b'{"address": ["tcp://h4:1"], "instance": "i"}',
        b'{"address": "tcp://H4:8089", "instance": "i"}',
        b'{"address": "tcp://h4:8089", "instance": ""}',
        b'{"address": "tcp://h4:8089", "instance": "%s"}' % (b"i" * 65),
        b'{"address": "tcp://h4:8089", "instance": "a", "instance": "b"}',
        b'{"address": "tcp://h4:8089", "instance": "a", "isSuccessor": 1}',
        b'{"address": "tcp://h\\u00004:8089", "instance": "a"}',
        b'{"address": "tcp://%s:8089", "instance": "a"}' % (b"h" * 300),
    ],
)
def test_p8_malformed_join_is_rejected(body):
    with pytest.raises(ProtocolError):
        decode_join(body)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{}",
        b"[" * 100_000,
        b'{"instance": "i", "refusal": {}}',
        b'{"instance": "i", "refusal": {}, "isFinal": 1}',
        b'{"instance": "i", "refusal": "no", "isFinal": true}',
        b'{"instance": 1, "refusal": {}, "isFinal": true}',
        b'{"instance": "", "refusal": {}, "isFinal": true}',
    ],
)
def test_p8_malformed_reply_is_rejected(body):
    with pytest.raises(ProtocolError):
        decode_join_reply(body)


def test_attempt_explains_why_the_node_is_waiting():
    attempt = JoinAttempt("tcp://h4:8089")
    assert (attempt.problem(), attempt.refusal) == ("", None)
    attempt.sent(1 * S)
    assert attempt.problem() == ""
    attempt.sent(4 * S)
    assert "no member has connected to tcp://h4:8089" in attempt.problem()
    attempt.contacted()
    assert "no reply from a leader" in attempt.problem()
    attempt.replied(5 * S, "tcp://h1:8089", REPLY._replace(is_final=False))
    assert REPLY.refusal.describe() in attempt.problem() and attempt.refusal is None
    attempt.replied(6 * S, "tcp://h1:8089", REPLY)
    assert attempt.refusal == REPLY.refusal
    attempt.sent(9 * S)
    assert "no reply from a leader" in attempt.problem() and attempt.refusal is None
