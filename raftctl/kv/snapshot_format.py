"""Binary encoding of store snapshots. Both directions work in slices, so no thread blocks for long.

A snapshot is a sequence of records, each prefixed with its length (u32). Numbers are big-endian. The first
record holds the format level (u8), the applied index (u64), the number of keys (u64), and the last pause and
takeover record, if any. Each further record holds a revision (u64), key size (u16), key and value. Keys
appear in revision order, as in `Store`, so equal stores encode identically without sorting.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from raftctl.kv.format_level import FIRST_LEVEL, require_known
from raftctl.kv.key_index import KeyIndex
from raftctl.kv.rules import KEY_LIMIT, VALUE_LIMIT, is_text
from raftctl.kv.takeover_record import Pause, Record, decode_state, encode_state
from raftctl.util.errors import Malformed

SLICE_BYTES = 64 * 1024

_LENGTH = struct.Struct("!I")
_HEADER = struct.Struct("!BQQ")
_KEY = struct.Struct("!QH")
_KEY_COST = _LENGTH.size + _KEY.size


class Contents(NamedTuple):
    """The state of a store. `items` maps key to (value, revision) in revision order.

    `bytes` is the total size of keys and values.
    """

    items: dict[bytes, tuple[bytes, int]]
    applied: int
    bytes: int
    takeover: Record | None = None
    level: int = FIRST_LEVEL
    pause: Pause = Pause()


class Image:
    """An encodable snapshot of `size` bytes. Usable from any thread, provided `contents` never changes."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self.level = contents.level
        count = len(contents.items)
        self._takeover = encode_state(contents.takeover, contents.pause)
        self.size = _LENGTH.size + _HEADER.size + len(self._takeover) + count * _KEY_COST + contents.bytes

    @property
    def count(self) -> int:
        """The number of keys."""
        return len(self._contents.items)

    def slices(self) -> Iterator[bytes]:
        """Yield the encoded snapshot in slices of at most `SLICE_BYTES`."""
        header = _HEADER.pack(self.level, self._contents.applied, len(self._contents.items))
        header += self._takeover
        parts: list[bytes] = [_LENGTH.pack(len(header)), header]
        held = _LENGTH.size + len(header)
        for key, (value, revision) in self._contents.items.items():
            length = _KEY.size + len(key) + len(value)
            parts += [_LENGTH.pack(length), _KEY.pack(revision, len(key)), key, value]
            held += _LENGTH.size + length
            if held >= SLICE_BYTES:
                data = b"".join(parts)
                whole = held - held % SLICE_BYTES
                yield from (data[start : start + SLICE_BYTES] for start in range(0, whole, SLICE_BYTES))
                parts = [data[whole:]]
                held = held - whole
        if held:
            yield b"".join(parts)

    def checksums(self) -> Iterator[int]:
        """Yield the running CRC-32 after each slice. The last value is the digest of the store.

        A CRC is enough to detect corruption, and avoids loading OpenSSL into the daemon.
        """
        crc = 0
        for data in self.slices():
            crc = zlib.crc32(data, crc)
            yield crc


class Loader:
    """An incremental snapshot decoder. It cannot be used again after raising `Malformed`."""

    def __init__(self, index: KeyIndex | None = None) -> None:
        """Each key is also added to `index`, which spares the caller one long sort at the end."""
        self.index = index
        self._rest = b""
        # None until the header has been read.
        self._found: Contents | None = None
        self._count = self._bytes = self._revision = 0

    def feed(self, data: bytes) -> None:
        """Decode the next bytes, in time proportional to their length. Raise `Malformed` if invalid."""
        data = self._rest + data
        offset = 0
        while offset + _LENGTH.size <= len(data):
            (length,) = _LENGTH.unpack_from(data, offset)
            if length > _KEY.size + KEY_LIMIT + VALUE_LIMIT:
                raise Malformed(f"invalid store snapshot record length: {length} bytes")
            start = offset + _LENGTH.size
            if start + length > len(data):
                break
            self._take(data[start : start + length])
            offset = start + length
        self._rest = data[offset:]

    def _take(self, record: bytes) -> None:
        found = self._found
        if found is None:
            self._take_header(record)
            return
        if len(record) < _KEY.size:
            raise Malformed(f"invalid store snapshot record length: {len(record)} bytes")
        revision, size = _KEY.unpack_from(record)
        key = record[_KEY.size : _KEY.size + size]
        value = record[_KEY.size + size :]
        if not 0 < size <= KEY_LIMIT or len(key) != size or not is_text(key) or key in found.items:
            raise Malformed(f"store snapshot has an invalid key ({size} bytes)")
        if not self._revision < revision <= found.applied or len(value) > VALUE_LIMIT:
            raise Malformed(
                f"store snapshot has revision {revision} after {self._revision}, "
                f"a value of {len(value)} bytes"
            )
        self._revision = revision
        found.items[key] = (value, revision)
        self._bytes += len(key) + len(value)
        if self.index:
            self.index.add(key)

    def _take_header(self, record: bytes) -> None:
        require_known(record[0] if record else 0)
        if len(record) < _HEADER.size or not record[0]:
            raise Malformed(f"invalid store snapshot header length: {len(record)} bytes")
        level, applied, self._count = _HEADER.unpack_from(record)
        takeover, pause = decode_state(record[_HEADER.size :])
        self._found = Contents({}, applied, 0, takeover, level, pause)

    def finish(self) -> Contents:
        """Return the decoded state. Raise `Malformed` if the snapshot is incomplete."""
        found = self._found or Contents({}, 0, 0)
        if self._rest or self._found is None or self._count != len(found.items):
            raise Malformed(
                f"store snapshot ends with {len(found.items)} of {self._count} keys and "
                f"{len(self._rest)} bytes"
            )
        return found._replace(bytes=self._bytes)


def load(body: Iterable[bytes]) -> Contents:
    """Decode a snapshot from parts of any size. Raise `Malformed` if it is invalid."""
    loader = Loader()
    for part in body:
        loader.feed(part)
    return loader.finish()
