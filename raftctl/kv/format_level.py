"""The format level: a single version number for the log, snapshots, data directory and messages (P3.7).

A release reads every level up to its own `FORMAT_LEVEL`, and writes the level recorded in the store, which
starts at 1. A new release can therefore run alongside the previous one, and be rolled back. Once all members
are upgraded, `raftctl upgrade --finish` commits a LEVEL entry (cluster/store/format_upgrade.py) that enables
the new formats.

To add a format, increment `FORMAT_LEVEL` and write the format only when `Store.level` has reached it.
"""

from __future__ import annotations

from raftctl.util.errors import DiskError, Malformed
from raftctl.version import FORMAT_LEVEL

FIRST_LEVEL = 1


class UnknownLevel(DiskError, Malformed):
    """The data was written by a newer release.

    From a peer, it is rejected as malformed. On the local disk, it makes the node exit without touching the
    data.
    """


def require_known(level: int) -> int:
    """Return `level`, or raise `UnknownLevel` if this release cannot read it."""
    if level > FORMAT_LEVEL:
        raise UnknownLevel(f"format level {level} needs a newer raftctl; this one supports {FORMAT_LEVEL}")
    return level


def encode_level(level: int) -> bytes:
    """Encode an entry that raises the format level to `level`, which must be 1 to 255."""
    return bytes((level,))


def decode_level(body: bytes) -> int:
    """Decode a LEVEL entry. Raise `Malformed` or `UnknownLevel` if it is invalid or too new."""
    if len(body) != 1 or not body[0]:
        raise Malformed(f"invalid format level length: {len(body)} bytes")
    return require_known(body[0])
