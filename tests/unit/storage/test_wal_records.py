"""The segment format round-trips and detects corruption (P3)."""

from __future__ import annotations

import itertools
import random
import zlib

import pytest

from raftctl.raft.messages import COMMAND, CONFIGURATION, NOOP, ORIGIN, Entry, HardState, Position, Write
from raftctl.storage import wal_records
from raftctl.storage.wal_records import BATCH, HEAD_SIZE, SECTOR, Segment
from raftctl.util.errors import InvariantError, Malformed

PREVIOUS = 0x1234ABCD


def entry(index, size=10, kind=COMMAND):
    return Entry(3, index, kind, bytes([index % 251 + 1]) * size)


def batch(hard=None, entries=(), seen_peers=None, base=None, committed=0):
    return Write(0, hard, entries, seen_peers, base=base, committed=committed)


def encoded(write, offset=SECTOR, previous=PREVIOUS):
    """Return the encoded record and its checksum."""
    return wal_records.encode_record(write, offset, previous, write.committed)


def decoded(record):
    """Return (write, previous checksum, checksum) of the first record, or None if it is invalid."""
    head = wal_records.decode_head(record, 0)
    if head is None or head.size > len(record):
        return None
    body = record[HEAD_SIZE : head.size]
    if wal_records.zlib.crc32(body) != head.body_crc:
        return None
    return wal_records.decode_items(body[: head.length], head.committed), head.previous, head.crc


BATCHES = (
    batch(HardState()),
    batch(HardState(7, "n1", 500_000_000)),
    batch(entries=(entry(1, 0, NOOP),)),
    batch(entries=(entry(1, 300), entry(2, 0), entry(3, 1, CONFIGURATION))),
    batch(HardState(2**64 - 1, "n" * 64, 2**64 - 1), (entry(2**64 - 1, 2000),)),
    batch(entries=(Entry(1, 1, COMMAND, bytes(3000)),)),
    batch(HardState(7), (entry(1, 0, NOOP),), b"memory"),
    batch(seen_peers=b"memory"),
    batch(base=Position(9, 2**64 - 1)),
    batch(HardState(8), (entry(7),), b"memory", Position(9, 6)),
    batch(committed=2**64 - 1),
    batch(HardState(8), (entry(7),), b"memory", Position(9, 6), 5),
)


@pytest.mark.parametrize("write", BATCHES)
@pytest.mark.parametrize("offset", [512, 544, 992])
def test_record_round_trips_with_the_previous_checksum(write, offset):
    record, checksum = encoded(write, offset)
    assert decoded(record) == (write, PREVIOUS, checksum)


@pytest.mark.parametrize("write", BATCHES[:4])
def test_5_2_any_bit_flip_in_a_record_is_detected(write):
    record, _ = encoded(write)
    for position, bit in itertools.product(range(len(record)), range(8)):
        broken = bytearray(record)
        broken[position] ^= 1 << bit
        assert decoded(bytes(broken)) is None, (position, bit)


@pytest.mark.parametrize("write", BATCHES)
def test_truncated_record_is_invalid(write):
    record, _ = encoded(write)
    for length in range(len(record)):
        assert decoded(record[:length]) is None, length


def test_5_3_checksum_depends_on_the_previous_record():
    found = {encoded(BATCHES[3], previous=previous)[1] for previous in range(100)}
    assert len(found) == 100


def test_records_of_any_size_are_aligned():
    for size, offset in itertools.product(range(0, 1200, 7), (512, 992)):
        record, _ = encoded(batch(seen_peers=b"\0" * size), offset)
        assert len(record) % HEAD_SIZE == 0 == SECTOR % HEAD_SIZE
        assert record.startswith(BATCH)  # so it is never all zeros


@pytest.mark.parametrize("offset", [1, 8, 16, 513, 520])
def test_misaligned_record_is_an_invariant_error(offset):
    with pytest.raises(InvariantError):
        encoded(BATCHES[0], offset)


def test_oversized_record_is_an_invariant_error(monkeypatch):
    monkeypatch.setattr(wal_records, "BATCH_LIMIT", 64)
    assert decoded(encoded(batch(seen_peers=b"x" * 59))[0])  # 5 + 59: the limit itself
    with pytest.raises(InvariantError):
        encoded(batch(seen_peers=b"x" * 60))


def head(kind, length):
    fields = wal_records._HEAD.pack(kind, length, 0, 0, 0, 0)
    return wal_records.decode_head(fields + wal_records._CRC.pack(wal_records.zlib.crc32(fields)), 0)


@pytest.mark.parametrize("length", [wal_records.BATCH_LIMIT + 1, 2**32 - 1])
def test_5_3_head_with_an_oversized_length_is_invalid(length):
    assert head(BATCH, wal_records.BATCH_LIMIT).length == wal_records.BATCH_LIMIT
    assert head(BATCH, length) is None


def test_head_with_the_wrong_magic_is_invalid():
    assert head(b"bTch", 16) is None


# --- items


def item(kind, data):
    return wal_records._ITEM.pack(kind, len(data)) + data


@pytest.mark.parametrize("write", BATCHES)
def test_truncated_items_are_malformed_or_a_valid_prefix(write):
    body = b"".join(wal_records.encode_items(write))
    for length in range(len(body)):
        try:
            found = wal_records.decode_items(body[:length])
        except Malformed:
            continue
        assert found.hard_state in (None, write.hard_state)
        assert found.entries in ((), write.entries)
        assert len(b"".join(wal_records.encode_items(found))) == length


@pytest.mark.parametrize(
    "body, message",
    [
        (b"\x02\x00\x00\x00", "kind 0, 0 bytes at offset 5 of 4"),
        (wal_records._ITEM.pack(2, 2**32 - 1) + b"x", "kind 2, 4294967295 bytes at offset 5 of 6"),
        (item(0, b""), "invalid item: kind 0"),
        (item(5, b"x"), "invalid item: kind 5"),
        (item(2, b"x"), "base length: 1 bytes"),
        (item(1, b"abc"), "hard state length: 3 bytes"),
        (item(3, b"") * 2, "invalid item: kind 3"),
        (item(4, b"") + item(1, b""), "invalid item: kind 1"),
        (item(4, b"abc"), "truncated entry header"),
        (item(4, bytes(21)), "term 0, index 0"),
        (item(4, b"\0\0\0\1" + bytes(17)), "1 bytes of 0"),
    ],
)
def test_invalid_items_are_malformed(body, message):
    with pytest.raises(Malformed, match=message):
        wal_records.decode_items(body)


# --- torn or damaged


def sectors_of(record, offset):
    """Split the record into (start, end) ranges at the file's sector boundaries."""
    cuts = [0, *range(SECTOR - offset % SECTOR, len(record), SECTOR), len(record)]
    return list(zip(cuts, cuts[1:]))


def random_body(source, length):
    """Return random bytes that often contain all-zero sectors."""
    parts = [
        bytes(400) if source.random() < 0.5 else bytes([int(source.random() * 255) + 1]) * 200
        for _ in range(length // 200 + 1)
    ]
    return b"".join(parts)[:length]


@pytest.mark.parametrize("seed", range(20))
def test_missing_sector_is_torn_but_a_changed_byte_is_not(seed):
    source = random.Random(seed)
    offset = SECTOR + HEAD_SIZE * int(source.random() * 16)
    record, _ = encoded(batch(seen_peers=random_body(source, 1 + int(source.random() * 3500))), offset)
    head = wal_records.decode_head(record, 0)
    parts = sectors_of(record, offset)
    later = [part for part in parts[1:] if any(record[part[0] : part[1]])]
    for count in (1, 2, 3):
        for lost in itertools.combinations(later, count):
            torn = bytearray(record)
            for start, end in lost:
                torn[start:end] = bytes(end - start)
            assert decoded(bytes(torn)) is None
            assert head.is_torn(bytes(torn[HEAD_SIZE:]), offset), lost
    for start, end in parts:
        damaged = bytearray(record)
        at = start + int(source.random() * (end - start))
        damaged[at] ^= 0xFF
        assert decoded(bytes(damaged)) is None
        is_zeros = not any(damaged[start:end])  # zeroing a sector's only nonzero byte looks torn
        assert head.is_torn(bytes(damaged[HEAD_SIZE:]), offset) == is_zeros


@pytest.mark.parametrize("seed", range(20))
def test_head_counts_the_zero_sectors_in_the_body(seed):
    source = random.Random(100 + seed)
    offset = SECTOR + HEAD_SIZE * int(source.random() * 16)
    record, _ = encoded(batch(seen_peers=random_body(source, 1 + int(source.random() * 5000))), offset)
    expected = sum(1 for start, end in sectors_of(record, offset)[1:] if not any(record[start:end]))
    assert wal_records.decode_head(record, 0).zero_sectors == expected


# --- segment headers


@pytest.mark.parametrize(
    "segment",
    [
        Segment("n", 1, ORIGIN, 0),
        Segment("a" * 64, 2**64 - 1, Position(2**64 - 1, 2**64 - 2), 2**32 - 1),
    ],
)
def test_header_round_trips_and_its_checksum_covers_every_field(segment):
    header = wal_records.encode_segment(segment)
    found, checksum = wal_records.decode_segment(header)
    assert (len(header), found) == (SECTOR, segment)
    for other in (
        segment._replace(number=7),
        segment._replace(instance="other"),
        segment._replace(previous=1),
        segment._replace(before=Position(3, 3)),
    ):
        assert checksum != wal_records.decode_segment(wal_records.encode_segment(other))[1]


def test_5_2_any_bit_flip_or_truncation_of_a_header_is_malformed():
    header = wal_records.encode_segment(Segment("n1", 1, ORIGIN, 0))
    for position, bit in itertools.product(range(len(header)), range(8)):
        broken = bytearray(header)
        broken[position] ^= 1 << bit
        with pytest.raises(Malformed, match="header is damaged|unsupported format"):
            wal_records.decode_segment(bytes(broken))
    for length in range(len(header)):
        with pytest.raises(Malformed, match="too short for a segment"):
            wal_records.decode_segment(header[:length])


def test_invalid_instance_id_is_an_invariant_error():
    for instance in ("", "n" * 65):
        with pytest.raises(InvariantError, match="instance"):
            wal_records.encode_segment(Segment(instance, 1, ORIGIN, 0))


def test_header_with_a_valid_checksum_and_a_non_ascii_instance_is_malformed():
    content = wal_records.encode_segment(Segment("n1", 1, ORIGIN, 0))[:-4].replace(b"n1", b"n\xff")
    with pytest.raises(Malformed):
        wal_records.decode_segment(content + zlib.crc32(content).to_bytes(4, "big"))
