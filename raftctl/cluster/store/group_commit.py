"""Group commit: the leader passes one batch of writes and one batch of reads to the core at a time. Pure.

The writes of a batch share their Append messages and, usually, one log record and one sync. The reads of a
batch share one heartbeat round. Requests that arrive while a batch is in flight are held until it completes,
for at most 2 ms.

Clients that were answered together tend to send their next requests immediately. The next batch therefore
waits for as many new requests as the last one had, but for at most half the time that the last one took, and
at most 1 ms. A single client never waits. MySQL has the same two limits:
`binlog_group_commit_sync_no_delay_count` and `binlog_group_commit_sync_delay`.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftctl.util.instants import LONG_AGO, Instant

# Maximum wait for a batch in flight. With a distant quorum, an extra record costs less than a round trip.
HOLD_NS = 2_000_000
# Maximum wait for the clients of a completed batch to send their next requests.
RETURN_NS = 1_000_000


class Batch:
    """The tokens, in order, of one kind of request: `held` for the next batch, or `in_flight` in the core.

    `ClientRequests` removes a request from both when it completes.
    """

    def __init__(self) -> None:
        self.held: dict[int, None] = {}
        self.in_flight: dict[int, None] = {}
        self.size = 0  # of the last batch; 0 once it has completed
        self._started_at = LONG_AGO
        # The next batch starts at `_due`, or once the last has completed and `_expected` requests are held.
        self._due = LONG_AGO
        self._expected = 0

    def take(self, now: Instant) -> Iterable[int]:
        """Return the tokens to pass to the core now, if any. Called on each tick, before `Core.ready`."""
        is_complete = not self.size and len(self.held) >= self._expected
        if not self.held or not (is_complete or now.reached(self._due)):
            return ()
        taken = self.held
        self.held = {}
        self.in_flight.update(taken)
        self.size = len(taken)
        self._started_at = now
        self._due = now.plus(HOLD_NS)
        return taken

    def end_tick(self, now: Instant) -> Instant | None:
        """Check whether the last batch has completed. Return when the next tick is needed, or None."""
        if self.size and not self.in_flight:
            self._expected = len(self.held) + self.size
            self.size = 0
            self._due = now.plus(min(now.since(self._started_at) // 2, RETURN_NS))
        return self._due if self.held else None
