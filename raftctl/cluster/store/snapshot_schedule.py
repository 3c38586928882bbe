"""Decides when to snapshot the store so that the log can be compacted (Raft §7). Pure."""

from __future__ import annotations

from raftctl.util.instants import Instant
from raftctl.util.quantities import DAY, SECOND

# Log growth between two snapshots. The log is kept back to the older snapshot, so about twice this much is in
# memory.
LOG_BYTES = 8 << 20
# The log must also grow by the store's size divided by this, so that a large store is not rewritten often.
STORE_SHARE = 4
# With few writes a snapshot is still taken this often, so that old entries are not read at every start.
EVERY_NS = DAY
# Retry interval if the disk is too full to replace a lost snapshot. The node cannot restart without one.
RETRY_NS = 10 * SECOND


class SnapshotSchedule:
    """Tracks log growth and time since the last snapshot. Use only in a tick.

    Call `begin` when `is_due` returns True, and `end` after each `begin`.
    """

    def __init__(self, log_bytes: int = LOG_BYTES) -> None:
        self._log_bytes = log_bytes
        self._applied = 0  # bytes applied since the last snapshot started
        self._threshold = log_bytes  # bytes that make the next snapshot due
        self._last: Instant | None = None
        self._in_progress = False
        self._is_lost = self._replaces_lost = self._last_failed = False

    def applied(self, size: int) -> None:
        """Record that an entry of `size` bytes was applied."""
        self._applied += size

    def restart(self) -> None:
        """Record that the leader's snapshot, which is already on disk, has replaced the store."""
        self._applied = 0

    def lost(self) -> None:
        """Record that a snapshot file was deleted, which makes the next snapshot due immediately."""
        self._is_lost = True

    @property
    def is_near(self) -> bool:
        """True if enough has been applied for `is_due` to be worth calling. Checked after each write."""
        return self._applied >= self._threshold and not self._in_progress

    def is_due(self, now: Instant, store_bytes: int) -> bool:
        self._last = self._last or now
        self._threshold = max(self._log_bytes, store_bytes // STORE_SHARE)
        if self._in_progress:
            return False
        if self._is_lost and not (self._last_failed and now.since(self._last) < RETRY_NS):
            return True
        return self._applied >= self._threshold or (self._applied > 0 and now.since(self._last) >= EVERY_NS)

    def begin(self, now: Instant) -> None:
        self._replaces_lost = self._is_lost
        self._in_progress = True
        self._is_lost = False
        self._applied = 0
        self._last = now

    def end(self, *, succeeded: bool) -> None:
        """Record the outcome of the snapshot.

        A failed snapshot is retried after the usual log growth, or after `RETRY_NS` if it replaces a lost
        one.
        """
        self._in_progress = False
        self._last_failed = not succeeded
        if self._replaces_lost and not succeeded:
            self._is_lost = True
