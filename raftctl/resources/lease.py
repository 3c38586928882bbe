"""Determines whether the node is the leader right now, from its last report, lease state and the clock (P2).

A timer reevaluates this when the lease expires, because a change in shared memory triggers no event and a
hung node sends no messages. supervisor/host.py acts on the changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Callable

from raftctl.failover.notify.events import Facts
from raftctl.ipc import StateChanged
from raftctl.lease_state import LeaseState
from raftctl.util import clock, node_states
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.instants import Instant

# The reason given when the lease has expired and the node has not reported that yet.
LEASE_EXPIRED_TEXT = "the lease expired"
# How often to read the lease state while the node reports LEADER and the lease state shows no lease yet.
_POLL_NS = 100_000_000
# Added to the remaining time, so that the lease has expired when the timer fires.
_MARGIN_NS = 1_000_000


class LeaseWatch:
    """Tracks whether a node is the leader, across its restarts. Runs on the event loop.

    `on_change` is called whenever `facts` may have changed.
    """

    def __init__(
        self, loop: Loop, on_change: Callable[[], None], now: Callable[[], Instant] = clock.now
    ) -> None:
        self._loop = loop
        self._on_change = on_change
        self.now = now
        # The last state that the node reported, or that its exit implies.
        self.reported = Facts()
        # Whether `reported` may trigger event hooks: the current process sent it, or a leader has died.
        self.is_known = False
        self._lease_state: LeaseState | None = None
        self._timer = Timer()

    def attach(self, lease_state: LeaseState) -> None:
        """Switch to the lease state of a new node process."""
        self._lease_state = lease_state

    def set_state(self, message: StateChanged) -> None:
        """Store the state that the node reports."""
        self.reported = Facts(
            message.state, message.previous, message.term, message.leader, message.reason, message.members
        )
        self.is_known = True
        self.refresh()

    def set_members(self, members: Sequence[str]) -> None:
        """Store the members that the node reports."""
        self.reported = self.reported._replace(members=tuple(members))
        self.refresh()

    def detach(self, reason: str) -> None:
        """Clear the leadership, because the node process has exited. The next process reports a new state."""
        self.is_known = self.reported.state == node_states.LEADER
        self._lease_state = None
        self.reported = self.reported.without_leader(reason)
        self.refresh()

    @property
    def facts(self) -> Facts:
        """The current state, as passed to hooks."""
        if self.reported.state != node_states.LEADER or self.left_ns:
            return self.reported
        return self.reported.without_leader(LEASE_EXPIRED_TEXT)

    @property
    def is_leader(self) -> bool:
        """True if the node reports LEADER and currently holds the lease for the reported term."""
        return self.facts.state == node_states.LEADER

    def reader(self, term: int) -> Callable[[], int]:
        """Return a function that returns the nanoseconds remaining on the lease for `term`.

        The function stays bound to the lease state of the current node process, even after a later `attach`.
        """
        lease_state = self._lease_state
        now = self.now
        return lambda: lease_state.left_ns(term, now) if lease_state else 0

    @property
    def left_ns(self) -> int:
        """The nanoseconds remaining on the lease, even during a switchover or shutdown."""
        return self._lease_state.left_ns(self.reported.term, self.now) if self._lease_state else 0

    def refresh(self) -> None:
        """Reevaluate the report, the lease state and the clock, and call `on_change`."""
        self._timer.cancel()
        left_ns = self.left_ns
        if left_ns or (self.reported.state == node_states.LEADER and self._lease_state):
            self._timer = self._loop.after(left_ns + _MARGIN_NS if left_ns else _POLL_NS, self.refresh)
        self._on_change()
