"""Binary encoding of store commands.

The layout is big-endian: operation u8 (1 put, 2 delete), flags u8 (bit 0: if_revision follows), optional
if_revision u64, key size u16, key, and for a put the value. A node stops rather than skip a `Malformed`
committed command, since skipping would make the stores diverge.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftctl.kv.rules import KEY_LIMIT, VALUE_LIMIT, check_key, check_value, is_text
from raftctl.util.errors import Malformed, require

PUT = 1
DELETE = 2

_HEAD = struct.Struct("!BB")
_REVISION = struct.Struct("!Q")
_KEY_SIZE = struct.Struct("!H")
_CONDITIONAL = 1
_REVISION_END = 1 << 64


class StoreCommand(NamedTuple):
    """A PUT or DELETE of one key. A DELETE has an empty `value`.

    Unless `if_revision` is None, the command applies only if the key has that revision. 0 means absent.
    """

    operation: int
    key: bytes
    value: bytes
    if_revision: int | None


def encode_put(key: bytes, value: bytes, if_revision: int | None = None) -> bytes:
    """Encode a put. `if_revision` must be None or below 2^64. Raise like `check_key` and `check_value`."""
    check_value(value)
    return _encode_key(PUT, key, if_revision) + value


def encode_delete(key: bytes, if_revision: int | None = None) -> bytes:
    """Encode a delete. See `encode_put` for `if_revision` and exceptions."""
    return _encode_key(DELETE, key, if_revision)


def _encode_key(operation: int, key: bytes, if_revision: int | None) -> bytes:
    check_key(key)
    if if_revision is None:
        return _HEAD.pack(operation, 0) + _KEY_SIZE.pack(len(key)) + key
    require(0 <= if_revision < _REVISION_END, "revision out of range", if_revision)
    return _HEAD.pack(operation, _CONDITIONAL) + _REVISION.pack(if_revision) + _KEY_SIZE.pack(len(key)) + key


def is_conditional(body: bytes) -> bool:
    """Return True if the valid command `body` has an `if_revision`. Faster than `decode`."""
    return body[1] == _CONDITIONAL


def decode(body: bytes) -> StoreCommand:
    """Decode a command. Raise `Malformed` if it is invalid."""
    try:
        operation, flags = _HEAD.unpack_from(body)
        if operation not in (PUT, DELETE) or flags not in (0, _CONDITIONAL):
            raise Malformed(f"store command has unknown operation {operation} or flags {flags}")
        if_revision = None
        offset = _HEAD.size
        if flags:
            (if_revision,) = _REVISION.unpack_from(body, offset)
            offset = offset + _REVISION.size
        (size,) = _KEY_SIZE.unpack_from(body, offset)
        start = offset + _KEY_SIZE.size
        key = body[start : start + size]
        value = body[start + size :]
        if not 0 < size <= KEY_LIMIT or len(key) != size or not is_text(key):
            raise Malformed(f"store command has an invalid key ({size} bytes)")
    except struct.error as error:
        raise Malformed(f"store command truncated at {len(body)} bytes") from error
    if len(value) > VALUE_LIMIT or (operation == DELETE and value):
        raise Malformed(f"store command has {len(value)} bytes after the key")
    return StoreCommand(operation, key, value, if_revision)
