"""Detects members that stay far behind the leader. Pure.

Lag is measured in time, because a number of entries means little without the write rate. The commit index is
recorded as a checkpoint. A member is lagging once it has taken more than `LAG_LIMIT_NS` to reach a
checkpoint, and until it reaches one in time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftctl.raft.messages import Instance
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND

LAG_LIMIT_NS = 5 * SECOND


class _Checkpoint(NamedTuple):
    commit_index: int
    recorded_at: Instant
    was_lagging: bool


class ReplicationLag:
    """`lagging` holds the members that were lagging at the last `update`. Use only in a tick."""

    def __init__(self) -> None:
        self._checkpoints: dict[Instance, _Checkpoint] = {}
        self.lagging: tuple[Instance, ...] = ()

    def update(self, now: Instant, commit_index: int, positions: Mapping[Instance, int]) -> None:
        """Compare each member's log index in `positions` with the leader's `commit_index`.

        Call this at least once a second. Members that are missing from `positions` are forgotten.
        """
        checkpoints = {}
        lagging = []
        for member, index in positions.items():
            if index >= commit_index:
                continue
            checkpoint = self._checkpoints.get(member) or _Checkpoint(commit_index, now, False)
            is_late = now.since(checkpoint.recorded_at) > LAG_LIMIT_NS
            if index >= checkpoint.commit_index:
                checkpoint = _Checkpoint(commit_index, now, is_late)
            checkpoints[member] = checkpoint
            if is_late or checkpoint.was_lagging:
                lagging.append(member)
        self._checkpoints = checkpoints
        self.lagging = tuple(lagging)
