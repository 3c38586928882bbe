"""Encoding and validation of hellos, and the rules for accepting a peer."""

from __future__ import annotations

import json

import pytest
from support.fakes.peer_sockets import hello, supervisor

from raftctl.cluster.hello import decode_greeting, decode_hello, encode_hello
from raftctl.cluster.peers.admission import PeerRefusalCode, check_hello, is_compatible
from raftctl.raft.messages import Position
from raftctl.util.errors import ProtocolError, UsageError

LIST = ("tcp://h1:8089", "tcp://h2:8089")
LONGER = (*LIST, "tcp://h3:8089")


def code_of(own, theirs):
    refusal = check_hello(own, theirs)
    return refusal.code if refusal else None


@pytest.mark.parametrize(
    "own, theirs, code",
    [
        (hello("h1"), hello("h2"), None),
        (hello("h1"), hello("h2", max_level=9), None),
        (hello("h1"), hello("h2", max_level=2, level=2), PeerRefusalCode.LEVEL),
        (hello("h1", max_level=2, level=2), hello("h2"), PeerRefusalCode.LEVEL),
        (hello("h1", max_level=2, level=2), hello("h2", max_level=2), None),
        (hello("h1"), hello("h1"), PeerRefusalCode.SELF),
        (hello("h1"), hello("h2", instance="i-h1"), PeerRefusalCode.COPY),
        (hello("h1", cluster_id=""), hello("h2", instance="i-h1"), PeerRefusalCode.SAME_INSTANCE),
        (hello("h1"), hello("h2", cluster_id="d"), PeerRefusalCode.CLUSTER),
        (hello("h1"), hello("h2", cluster_id="d", max_level=2, level=2), PeerRefusalCode.CLUSTER),
        (hello("h1"), hello("h2", cluster_id="", fresh=True), None),
        (hello("h1", cluster_id="", fresh=True), hello("h2"), None),
        (hello("h1"), hello("h2", expected_address="tcp://h1:8089"), None),
        (hello("h1"), hello("h2", expected_address="tcp://h3:8089"), PeerRefusalCode.ADDRESS),
        (hello("h1", expected_address="tcp://h3:8089"), hello("h2"), PeerRefusalCode.ADDRESS),
        (hello("h1", fresh=True, bootstrap_list=LIST), hello("h2", fresh=True, bootstrap_list=LIST), None),
        (
            hello("h1", fresh=True, bootstrap_list=LIST),
            hello("h2", fresh=True, bootstrap_list=LONGER),
            PeerRefusalCode.LIST,
        ),
        (hello("h1", fresh=True, bootstrap_list=LIST), hello("h2", fresh=True), None),
        (hello("h1", bootstrap_list=LIST), hello("h2", fresh=True, bootstrap_list=LONGER), None),
        (hello("h1", term=7), hello("h2", term=7 + 2**32), None),
        (hello("h1", term=7), hello("h2", term=8 + 2**32), PeerRefusalCode.TERM),
        (hello("h1", term=8 + 2**32), hello("h2", term=7), None),  # a lagging peer must be able to catch up
        (hello("h1", term=0), hello("h2", term=2**40), None),  # a joining node has no term yet
        (hello("h1"), supervisor("h2"), None),
        # A supervisor may predate the upgrade, and must still be able to report that its node exited.
        (hello("h1", max_level=2, level=2), supervisor("h2"), None),
        (hello("h1"), supervisor("h1"), PeerRefusalCode.SAME_INSTANCE),
    ],
)
def test_p8_admission_rules(own, theirs, code):
    assert code is None or check_hello(own, theirs).message
    assert code_of(own, theirs) == code


def test_p8_only_adjacent_versions_are_compatible():
    assert [version for version in range(5) if is_compatible(version)] == [1, 2]


def test_symmetric_rules_refuse_on_both_sides():
    pairs = [
        (hello("h1"), hello("h2", cluster_id="d")),
        (hello("h1"), hello("h2", instance="i-h1")),
        (hello("h1", fresh=True, bootstrap_list=LIST), hello("h2", fresh=True, bootstrap_list=LONGER)),
        (hello("h1"), hello("h2", expected_address="tcp://h3:8089")),
    ]
    assert [code_of(a, b) for a, b in pairs] == [code_of(b, a) for a, b in pairs]


FULL = hello(
    "h1",
    expected_address="tcp://[fd00::2]:8089",
    term=7,
    last=Position(6, 99),
    fresh=True,
    bootstrap_list=LIST,
    generation=3,
    election_min_ns=500_000_000,
    heartbeat_ns=100_000_000,
)._replace(name="n\u00f6rdlich", release="1.0.0")


@pytest.mark.parametrize("original", [FULL, hello("h2", cluster_id=""), supervisor("h3")])
def test_hello_round_trips(original):
    assert decode_hello(encode_hello(original)) == original


def test_unknown_fields_of_a_later_version_are_ignored():
    fields = json.loads(encode_hello(FULL))
    fields["invented_later"] = {"a": [1]}
    assert decode_hello(json.dumps(fields).encode()) == FULL


@pytest.mark.parametrize("name", ["name", "release"])
def test_name_and_release_are_optional(name):
    fields = json.loads(encode_hello(FULL))
    del fields[name]
    assert decode_hello(json.dumps(fields).encode()) == FULL._replace(**{name: ""})


def test_version_is_readable_without_the_other_fields():
    assert decode_greeting(b'{"version": 9}').version == 9


INVALID = [
    ("version", [None, "1", 1.0, True, -1]),
    ("role", [None, "", "boss", 1, ["peer"]]),
    ("clusterId", [None, 1, "x" * 65, "a b", "\u00e4", "a\n", "$(id)"]),
    (
        "address",
        [
            None,
            "",
            "h1:8089",
            "tcp://h1",
            "tcp://H1:8089",
            "tcp://h1:8089/",
            "tcp://h1:0",
            "tcp://h1\n:1",
            7,
            "tcp://$(id):1",
            "tcp://`id`:1",
            "tcp://h;id:1",
            "tcp://h'1:1",
            "tcp://-h:1",
        ],
    ),
    ("expectedAddress", [None, "h1", 1]),
    ("instance", [None, "", "x" * 65, 1, "a;b", "a.b", "$a"]),
    ("incarnation", [None, -1, 1.5, True, 2**32]),
    ("startId", [None, "", 5]),
    ("term", [None, -1, "7", True, 2**63]),
    (
        "last",
        [
            None,
            [],
            [1],
            [1, 2, 3],
            [1, "2"],
            {"term": -1, "index": 0},
            {"term": 1, "index": 2**63},
            {"term": 1},
        ],
    ),
    ("clusterState", [None, "boss"]),
    ("keyCount", [None, -1]),
    ("level", [None, 0, 256]),
    ("maxLevel", [None, 0, 256]),
    ("fresh", [None, 0, 1, "true"]),
    ("bootstrapList", [None, "tcp://h1:8089", ["h1"], [None], ["tcp://h1:8089"] * 65]),
    ("generation", [None, -1, True]),
    ("electionMinNs", [None, -1, 3600 * 10**9 + 1]),
    ("heartbeatNs", [None, "100"]),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, value",
    [
        *((name, value) for name, values in INVALID for value in values),
        *(
            (name, value)
            for name in ("name", "release")
            for value in (None, 7, "x" * 65, "a b", "\x1b[2J", "a\n")
        ),
    ],
)
def test_p8_invalid_field_is_rejected_by_name(name, value):
    fields = json.loads(encode_hello(FULL))
    fields[name] = value
    with pytest.raises(ProtocolError, match=f'"{name}"'):
        decode_hello(json.dumps(fields).encode())


@pytest.mark.parametrize(
    "name",
    ["version", "role", "clusterId", "address", "expectedAddress", "instance", "incarnation", "startId"],
)
def test_p8_a_missing_field_is_refused_by_name(name):
    fields = json.loads(encode_hello(FULL))
    del fields[name]
    with pytest.raises(ProtocolError, match=f'"{name}"'):
        decode_hello(json.dumps(fields).encode())


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"GET / HTTP/1.1",
        b"[]",
        b"[" * 4000,
        b"\xff" * 100,
        b'{"version":1,"version":1}',
        b'{"version":NaN}',
        b" " * 4097,
    ],
)
def test_p8_garbage_is_rejected(body):
    with pytest.raises(ProtocolError, match="Hello"):
        decode_hello(body)


@pytest.mark.parametrize("size", range(0, len(encode_hello(FULL)), 7))
def test_p8_truncated_hello_is_rejected(size):
    with pytest.raises(ProtocolError):
        decode_hello(encode_hello(FULL)[:size])


def test_oversized_list_is_a_usage_error():
    addresses = tuple(f"tcp://{'h' * 60}{number}.example.org:8089" for number in range(60))
    with pytest.raises(UsageError, match="clusterNodes: the list takes"):
        encode_hello(hello("h1", bootstrap_list=addresses))
