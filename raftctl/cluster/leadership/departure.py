"""Keeps the majority together until the leader has stopped, when several hosts shut down (P6.18). Pure.

A leader that loses its lease has little time to stop (P6.4). So a follower whose host is shutting down asks
before it exits (LEAVING), and the leader answers at once (LEAVING_REPLY):

- If the voters that respond and are not stopping are a majority, the follower may go.
- Otherwise the leader stops its resources under the lease, and the follower may go once they have stopped.
- A synchronous replica also stays until commits no longer wait for it, so that its reboot stalls none.

Only the leader decides, so two followers cannot each count on the other. A follower reports that it is
stopping (`EligibilityReport`) before it asks, and that stands until its next process connects.

Nothing here extends a lease or starts a resource. If a frame is lost, or a peer ignores it, the follower
exits, and P6.4 applies.
"""

from __future__ import annotations

from raftctl.cluster.database.promotion import Promotions
from raftctl.cluster.hello import LEAVING, LEAVING_REPLY
from raftctl.cluster.leadership.role import LeaderRole
from raftctl.cluster.peers.transport import Transport
from raftctl.cluster.store.applier import Applier
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision, Timing
from raftctl.raft.messages import Instance
from raftctl.raft.quorum import is_quorum
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import SECOND

# The longest that a follower stays. systemd cuts a shutdown short after 30 minutes (poweroff.target).
STAY_LIMIT_NS = 600 * SECOND
_STAY = b"stay"
_GO = b"go"


class Departures:
    """Both sides of the exchange. Call only within a tick."""

    def __init__(
        self,
        core: Core,
        applier: Applier,
        leadership: LeaderRole,
        promotions: Promotions,
        transport: Transport,
        timing: Timing,
    ) -> None:
        self._core = core
        self._applier = applier
        self._leadership = leadership
        self._promotions = promotions
        self._transport = transport
        self._timing = timing
        self._short_term = 0  # the term in which this leader was asked by a voter that it cannot spare
        self._began = self._answered = self._ask_at = LONG_AGO
        self.is_waiting = False  # this follower must not exit yet

    @property
    def _has_processes(self) -> bool:
        """Whether the end of the lease could kill anything. A closed record stands for the next one."""
        record = self._applier.store.takeover
        return record is not None and record.allows_processes and not self._leadership.is_paused

    # --- the leader

    def answer(self, now: Instant, instance: Instance, address: str) -> None:
        """Handle LEAVING from `instance`, which is at `address`."""
        if self._core.role == LEADER:
            if instance in self._core.configuration.voters:
                self._short_term = self._core.term
            must_stay = bool(self.yield_reason(now)) and not self._leadership.has_finished_stop
            must_stay = must_stay or self._promotions.commits_wait_for(now, instance)
            self._transport.to(address, LEAVING_REPLY, _STAY if must_stay else _GO)

    def yield_reason(self, now: Instant) -> str:
        """Return why this leader must run no resources, or "".

        That outlasts the follower's exit, or they would start again in what is left of the lease.
        """
        if self._short_term != self._core.term or self._core.role != LEADER:
            return ""
        if self._has_processes and not self._keeps_majority(now):
            return "too many hosts are shutting down"
        self._short_term = 0
        return ""

    def _keeps_majority(self, now: Instant) -> bool:
        core = self._core
        voters = core.configuration.voters
        staying = [core.view().leader or ""]
        for voter in voters:
            ack = core.last_ack(voter)
            if ack and not now.reached(ack.plus(self._timing.election_min)) and not core.is_stopping(voter):
                staying.append(voter)
        return is_quorum(staying, voters)

    # --- a follower

    def begin(self, now: Instant) -> None:
        """Start asking, because this host is shutting down and its node is about to exit."""
        self.is_waiting = self._core.role != LEADER
        self._began = self._answered = now

    def receive_reply(self, now: Instant, instance: Instance, body: bytes) -> list[Decision]:
        """Handle LEAVING_REPLY from `instance`; return the decisions to log."""
        if not self.is_waiting or instance != self._core.view().leader:
            return []
        is_first = self._answered == self._began
        self._answered = now
        self.is_waiting = body == _STAY
        cause = f"{self._core.name(instance)} still needs this host, for its vote or for its replica"
        return [Decision(cause, "delays the shutdown")] if is_first and self.is_waiting else []

    def advance(self, now: Instant) -> list[Decision]:
        """Ask the leader once per heartbeat, or give up; return the decisions to log."""
        if not self.is_waiting:
            return []
        leader = self._transport.leader_address(self._core.view())
        is_silent = now.reached(self._answered.plus(self._timing.election_min))
        is_late = now.reached(self._began.plus(STAY_LIMIT_NS))
        if leader is None or is_silent or is_late or not self._has_processes:
            self.is_waiting = False
        elif now.reached(self._ask_at):
            self._ask_at = now.plus(self._timing.heartbeat)
            self._transport.to(leader, LEAVING, b"")
        return [Decision("the leader has not stopped its resources in time", "exits")] if is_late else []

    @property
    def due(self) -> Instant | None:
        """When to call `advance` again, or None."""
        return self._ask_at if self.is_waiting else None
