"""What follows the position in an agent's last line (P10)."""

from __future__ import annotations

import pytest

from raftctl.failover.database.rules import DatabaseRole, parse_position
from raftctl.failover.database.sync_state import ReplicaAck, SyncMode, SyncState, parse_sync


@pytest.mark.parametrize(
    ("rest", "limit", "mode"),
    [
        ("", 2, SyncMode.UNSUPPORTED),
        ("", 0, SyncMode.UNSUPPORTED),
        (" waits= acked=", 2, SyncMode.SYNCHRONOUS),
        (" waits= acked=", 0, SyncMode.OFF),
        (" waits=a acked=a:", 2, SyncMode.UNSUPPORTED),
        (" waits=a", 2, SyncMode.UNSUPPORTED),
        (" async=synchronous", 2, SyncMode.UNSUPPORTED),
        (" async=lowered", 2, SyncMode.LOWERED),
        (" async=lowered", 0, SyncMode.OFF),
        (" async=own", 0, SyncMode.OWN),
        (" async=bounded", 0, SyncMode.BOUNDED),
    ],
)
def test_the_mode_follows_from_the_line_and_the_key(rest, limit, mode):
    line = f"primary a 7 pid=8{rest}"
    assert (parse_position(line)[0].role, parse_sync(line, limit).mode) == (DatabaseRole.PRIMARY, mode)


def test_a_rendered_state_is_read_back():
    state = SyncState(SyncMode.SYNCHRONOUS, ("a", "b"), (ReplicaAck("a", 1), ReplicaAck("c", 1 << 63)), 2)
    assert parse_sync(f"primary a 7{state.render()}", 2) == state


def test_p10_a_name_that_two_replicas_use_counts_as_absent():
    assert parse_sync("primary a 7 waits=a acked=a:7,b:6,a:5", 2).acked == (("b", 6),)
