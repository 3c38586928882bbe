"""Encoding and validation of store commands."""

from __future__ import annotations

import pytest

from raftctl.kv.command_format import DELETE, PUT, StoreCommand, decode, encode_delete, encode_put
from raftctl.kv.rules import KEY_LIMIT, VALUE_LIMIT, TooLarge, check_key
from raftctl.util.errors import InvariantError, Malformed, UsageError

LARGEST = 2**64 - 1


@pytest.mark.parametrize("if_revision", (None, 0, 1, LARGEST))
@pytest.mark.parametrize("key", (b"k", "größe".encode(), b"k" * KEY_LIMIT))
@pytest.mark.parametrize("value", (b"", b"\x00\xff", b"v" * VALUE_LIMIT))
def test_commands_round_trip(key, value, if_revision):
    assert decode(encode_put(key, value, if_revision)) == StoreCommand(PUT, key, value, if_revision)
    assert decode(encode_delete(key, if_revision)) == StoreCommand(DELETE, key, b"", if_revision)


def test_the_encoding_is_stable():
    assert encode_put(b"key", b"value", 7) == b"\x01\x01" + bytes(7) + b"\x07\x00\x03keyvalue"
    assert encode_delete(b"key") == b"\x02\x00\x00\x03key"


def test_a_truncated_command_is_malformed():
    whole = encode_put(b"key", b"", 7)
    for size in range(len(whole)):
        with pytest.raises(Malformed):
            decode(whole[:size])


@pytest.mark.parametrize(
    "body",
    (
        b"\x00\x00\x00\x01k",
        b"\x03\x00\x00\x01k",  # operation
        b"\x01\x02\x00\x01k",
        b"\x01\x81" + bytes(8) + b"\x00\x01k",  # flags
        b"\x01\x00\x00\x00",
        b"\x01\x00\x04\x01" + b"k" * 1025,  # size of the key
        b"\x01\x00\x00\x01\xff",
        b"\x01\x00\x00\x01\x00",  # invalid UTF-8, NUL
        b"\x02\x00\x00\x01kx",  # a delete with a value
        b"\x01\x00\x00\x01k" + b"v" * (VALUE_LIMIT + 1),
    ),
)
def test_invalid_commands_are_malformed(body):
    with pytest.raises(Malformed):
        decode(body)


@pytest.mark.parametrize(
    ("key", "error", "text"),
    (
        (b"", UsageError, "the key is empty"),
        (b"k" * 1025, TooLarge, "the key has 1025 bytes; the limit is 1024"),
        (b"a\xff", UsageError, "must be valid UTF-8"),
    ),
)
def test_p9_a_bad_key_is_refused_with_its_reason(key, error, text):
    with pytest.raises(error, match=text):
        check_key(key)
    with pytest.raises(error, match=text):
        encode_put(key, b"")
    with pytest.raises(error, match=text):
        encode_delete(key)
    check_key(b"k" * 1024)


def test_p9_a_value_over_the_limit_is_refused():
    encode_put(b"k", b"v" * VALUE_LIMIT)
    with pytest.raises(TooLarge, match="the value has 262145 bytes; the limit is 262144"):
        encode_put(b"k", b"v" * (VALUE_LIMIT + 1))


def test_a_revision_out_of_range_breaks_an_invariant():
    with pytest.raises(InvariantError):
        encode_put(b"k", b"", -1)
