"""The record and the timing rules of `raftctl lock`, after the Kubernetes Lease model. Pure.

Nothing expires on the server. The holder counts from when it *sent* its last successful renewal, and others
count from when their node *applied* it, which is later. So the holder's deadline always comes first.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.kv.rules import OWN_PREFIX
from raftctl.util.quantities import MILLISECOND

LOCK_PREFIX = OWN_PREFIX + "lock/"
# The lock of `raftctl drill`. A user's lock cannot have such a name.
DRILL_LOCK = "_drill"
DRILL_KEY = (LOCK_PREFIX + DRILL_LOCK).encode()
DRILL_TTL_MS = 30_000


class LockRecord(NamedTuple):
    """The value of a lock's key. `id` is unique to one `raftctl lock` process; `since` is Unix time."""

    id: str
    host: str
    pid: int
    since: float
    ttl_ms: int

    def remaining_ms(self, age_ms: int) -> int:
        """Return how long others must still wait if the key has this age; 0 if they may take over."""
        return max(self.ttl_ms + 1 - age_ms, 0)

    # The holder's deadlines, measured from when it sent its last successful renewal.

    @property
    def renew_ns(self) -> int:
        return self.ttl_ms * MILLISECOND // 10

    @property
    def terminate_ns(self) -> int:
        return self.ttl_ms * MILLISECOND * 68 // 100

    @property
    def kill_ns(self) -> int:
        """Early enough that the command is gone by 0.8 x TTL."""
        return self.ttl_ms * MILLISECOND * 78 // 100
