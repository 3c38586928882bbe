"""The on-disk format of a log segment: a header followed by one record per batch. Pure.

    segment:  header (one sector of 512 bytes), records, zeros to the end of the file
    header:   magic, format version u32, segment number u64, term u64 and index u64 of the last entry before
              this segment, checksum of the last record before it u32, seed u32 (a random number), instance
              (length u8, ASCII), zeros, CRC-32 u32
    record:   head of 32 bytes, at a multiple of 32; items; zeros up to the next multiple of 32
    head:     "btch", size of the items u32, number of zero sectors u32, checksum of the previous record u32
              (for the first record, of the header), commit index u64, CRC-32 u32 of the body, CRC-32 u32 of
              the preceding head fields, starting from the seed: this is the record's checksum
    items:    kind u8, size u32, bytes: hard state, base, seen peers, entries, in this order

Integers are big-endian. A segment with an all-zero header is preallocated and unused. The first record of a
segment repeats the hard state and seen peers, so that earlier segments can be removed. Each record includes
the checksum of its predecessor, so stale bytes after a new record never validate (pitfall 5.3).

Each record is synced before the next is written, so a valid record never follows a torn one, whatever order
the disk writes sectors in. A torn record lacks whole sectors, which read as zeros. The head fits in one
sector and counts the record's all-zero sectors. A record with more than that is torn; one that merely fails
its checksum is corrupt.

If the head's sector is missing, the record's length is unknown, and any valid head further on proves
corruption. Clients do not know the seed, so they cannot store a value that looks like a valid head.
"""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

from raftctl.raft.messages import Position, Write
from raftctl.raft.wire_format import decode_entries, decode_hard_state, encode_entries, encode_hard_state
from raftctl.util.errors import Malformed, require
from raftctl.util.limits import ID_LIMIT

SECTOR = 512
# Of a segment's layout. It is unrelated to the cluster's format level.
FORMAT_VERSION = 3
MAGIC = b"raftctl\x00log\x00\x00\x00\x00\x00"
BATCH = b"btch"
# Keeps sizes within 32 bits. The node's own batch limit is far lower.
BATCH_LIMIT = 1 << 30

_HEAD = struct.Struct("!4sIIIQI")
_CRC = struct.Struct("!I")
HEAD_SIZE = _HEAD.size + _CRC.size
_ITEM = struct.Struct("!BI")
_HARD_STATE, _BASE, _SEEN_PEERS, _ENTRIES = range(1, 5)
_POSITION = struct.Struct("!QQ")
_SEGMENT = struct.Struct("!16sIQQQIIB")


class Segment(NamedTuple):
    """A segment header.

    `before` is the last entry preceding the segment. `previous` is the last checksum of the preceding
    segment, or 0. `seed` is the random initial value of each head's checksum.
    """

    instance: str
    number: int
    before: Position
    previous: int
    seed: int = 0


class Head(NamedTuple):
    """A valid record head with checksum `crc`. `body_crc` covers the items and padding."""

    length: int
    zero_sectors: int
    previous: int
    committed: int
    body_crc: int
    crc: int

    @property
    def size(self) -> int:
        """The size of the whole record in bytes."""
        return HEAD_SIZE + self.length + -self.length % HEAD_SIZE

    def is_torn(self, body: bytes, offset: int) -> bool:
        """Return True if the record at `offset` lacks a sector. `body` is the bytes after the head."""
        return zero_sectors(body, offset) > self.zero_sectors


def encode_segment(segment: Segment) -> bytes:
    """Encode the header sector. The segment's first record repeats its checksum."""
    raw = segment.instance.encode("ascii")
    require(0 < len(raw) <= ID_LIMIT, "invalid instance ID", segment.instance)
    fields = (
        _SEGMENT.pack(
            MAGIC, FORMAT_VERSION, segment.number, *segment.before, segment.previous, segment.seed, len(raw)
        )
        + raw
    )
    content = fields.ljust(SECTOR - _CRC.size, b"\x00")
    return content + _CRC.pack(zlib.crc32(content))


def decode_segment(sector: bytes) -> tuple[Segment, int]:
    """Return the header and its checksum. Raises `Malformed`.

    The version is checked first, because a later format may store the checksum elsewhere.
    """
    if len(sector) < SECTOR:
        raise Malformed(f"too short for a segment: {len(sector)} bytes")
    magic, version, number, term, index, previous, seed, length = _SEGMENT.unpack_from(sector)
    if magic != MAGIC:
        raise Malformed("the file is not a raftctl log, or its header is damaged")
    if version != FORMAT_VERSION:
        raise Malformed(
            f"unsupported format {version} (expected {FORMAT_VERSION}), or a damaged header; "
            "use the raftctl release that wrote it"
        )
    (crc,) = _CRC.unpack_from(sector, SECTOR - _CRC.size)
    instance = sector[_SEGMENT.size : _SEGMENT.size + length].decode("ascii", "replace")
    if crc != zlib.crc32(sector[: SECTOR - _CRC.size]) or length > ID_LIMIT or not instance.isascii():
        raise Malformed("the header is damaged")
    return Segment(instance, number, Position(term, index), previous, seed), crc


def encode_record(
    write: Write, offset: int, previous: int, committed: int, seed: int = 0
) -> tuple[bytes, int]:
    """Encode `write`, except its chunk, as a record at file `offset`. Return the bytes and the checksum.

    `previous` is the preceding record's checksum and `seed` the segment's seed. The commit index `committed`
    must refer to an entry in an earlier record.
    """
    items = encode_items(write)
    length = sum(map(len, items))
    require(
        offset % HEAD_SIZE == 0 and length <= BATCH_LIMIT, "misaligned or oversized record", offset, length
    )
    body = b"".join((*items, bytes(-length % HEAD_SIZE)))
    head = _HEAD.pack(BATCH, length, zero_sectors(body, offset), previous, committed, zlib.crc32(body))
    crc = zlib.crc32(head, seed)
    return b"".join((head, _CRC.pack(crc), body)), crc


def decode_head(data: bytes, offset: int, seed: int = 0) -> Head | None:
    """Return the head at `offset`, or None if there is no valid one."""
    raw = data[offset : offset + HEAD_SIZE]
    if len(raw) < HEAD_SIZE or not raw.startswith(BATCH):
        return None
    crc = zlib.crc32(raw[: _HEAD.size], seed)
    _, length, zeros, previous, committed, body_crc = _HEAD.unpack_from(raw)
    head = Head(length, zeros, previous, committed, body_crc, crc)
    return head if _CRC.pack(crc) == raw[_HEAD.size :] and head.length <= BATCH_LIMIT else None


def encode_items(write: Write) -> list[bytes]:
    """Encode a record's items as a list of pieces, empty if `write` has nothing for the log."""
    parts: list[bytes] = []
    if write.hard_state is not None:
        raw = encode_hard_state(write.hard_state)
        parts += (_ITEM.pack(_HARD_STATE, len(raw)), raw)
    if write.base is not None:
        parts += (_ITEM.pack(_BASE, _POSITION.size), _POSITION.pack(*write.base))
    if write.seen_peers is not None:
        parts += (_ITEM.pack(_SEEN_PEERS, len(write.seen_peers)), write.seen_peers)
    if write.entries:
        entries = encode_entries(write.entries)
        parts += (_ITEM.pack(_ENTRIES, sum(map(len, entries))), *entries)
    return parts


def decode_items(data: bytes, committed: int = 0) -> Write:
    """Decode a record's items into a `Write` numbered 0. Raises `Malformed`."""
    found: dict[int, bytes] = {}
    last = offset = 0
    while offset < len(data):
        start = offset + _ITEM.size
        kind, size = _ITEM.unpack_from(data, offset) if start <= len(data) else (0, 0)
        offset = start + size
        if not last < kind <= _ENTRIES or offset > len(data):
            raise Malformed(f"invalid item: kind {kind}, {size} bytes at offset {start} of {len(data)}")
        found[kind] = data[start:offset]
        last = kind
    hard_state = found.get(_HARD_STATE)
    base = found.get(_BASE)
    if base is not None and len(base) != _POSITION.size:
        raise Malformed(f"invalid base length: {len(base)} bytes")
    return Write(
        0,
        decode_hard_state(hard_state) if hard_state is not None else None,
        decode_entries(found.get(_ENTRIES, b"")),
        found.get(_SEEN_PEERS),
        base=Position(*_POSITION.unpack(base)) if base else None,
        committed=committed,
    )


def zero_sectors(body: bytes, offset: int) -> int:
    """Count the all-zero sectors of a record at `offset`, excluding the head's sector."""
    first = SECTOR - offset % SECTOR - HEAD_SIZE
    if 0 not in body[first::SECTOR]:
        return 0
    return sum(is_zeros(body[at : at + SECTOR]) for at in range(first, len(body), SECTOR))


def is_zeros(data: bytes) -> bool:
    # `strip` takes 30 ms on a 16 MiB segment, which is too slow for `after-stop`.
    return data == bytes(len(data))
