"""Valid records that occur both on the wire and on disk."""

from __future__ import annotations

import json

from raftctl.kv import command_format, takeover_record
from raftctl.kv.format_level import encode_level
from raftctl.kv.snapshot_format import Contents, Image
from raftctl.raft import configuration
from raftctl.raft.configuration import Member
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    LEVEL,
    NOOP,
    TAKEOVER,
    Entry,
    Position,
    SnapshotMark,
)

# The daemon dials some of the addresses that it receives. No mutation of this one is likely to reach a node.
ADDRESS = "tcp://127.99.99.99:9"
CLUSTER_ID = "c" * 32
INSTANCE = "a" * 32
MEMBERS = configuration.encode(
    configuration.configuration(
        CLUSTER_ID, [Member(INSTANCE, ADDRESS, True), Member("b" * 32, "tcp://[::1]:9", False)]
    )
)
PUT = command_format.encode_put(b"key", b"value", 0)
PAUSE = takeover_record.encode_pause(1, "root", is_on=True)
_OPEN = takeover_record.encode_open(INSTANCE, 10**9, 10**10)
ENTRIES = tuple(
    Entry(1, index, *content)
    for index, content in enumerate(
        (
            (CONFIGURATION, MEMBERS),
            (NOOP, b""),
            (COMMAND, PUT),
            (COMMAND, command_format.encode_delete(b"key")),
            (TAKEOVER, _OPEN),
            (TAKEOVER, PAUSE),
            (TAKEOVER, takeover_record.encode_stop_failed(5, 1)),
            (TAKEOVER, takeover_record.encode_managed(5, 6)),
            (TAKEOVER, takeover_record.encode_done(5)),
            (LEVEL, encode_level(1)),
        ),
        1,
    )
)
STORE = b"".join(
    Image(
        Contents(
            {b"key": (b"value", 3), b"other": (b"", 4)},
            10,
            13,
            takeover_record.decode(5, 1, _OPEN),
            1,
            takeover_record.decode(6, 1, PAUSE),
        )
    ).slices()
)
MARK = SnapshotMark(Position(1, 10), 1, MEMBERS, len(STORE))


def as_json(value: object) -> bytes:
    return json.dumps(value).encode()
