"""The state that exists only in one role (Raft Figure 2), and is discarded when the node leaves it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftctl.raft.inputs import Proposed
from raftctl.raft.messages import Instance, Release
from raftctl.raft.read_index import Reads, Rounds
from raftctl.util.instants import Instant

if TYPE_CHECKING:
    from raftctl.raft.leader import PeerProgress


class CandidateState:
    """The state of one pre-vote and of the election that follows it."""

    def __init__(self, now: Instant) -> None:
        self.votes: dict[Instance, bool] = {}  # replies in the current pre-vote or election
        self.awaited: dict[Instance, bool] = {}  # voters expected to reply in this election
        self.requested_at = now  # when the first vote request was sent
        self.latency_ns = 0  # time from then until the first rejection
        self.is_early = False  # a voter has not waited out the previous lease
        self.token: Release | None = None  # the RELEASE that named this node as successor


class PendingTransfer(NamedTuple):
    """A leadership transfer that is waiting for `successor` to catch up by `deadline`.

    New proposals are `held` meanwhile. `request` is None if no client is waiting for the result.
    """

    request: int | None
    successor: Instance
    deadline: Instant
    held: list[Proposed]


class LeaderState:
    """The state of one term's leader."""

    def __init__(self, now: Instant, term_start: int, heartbeat_ns: int) -> None:
        self.term_start = term_start  # the index of this term's no-op
        self.progress: dict[Instance, PeerProgress] = {}
        self.is_any_full = False  # some peer has a full disk
        self.rounds = Rounds()
        self.reads = Reads()
        self.heartbeat_at = now
        self.heartbeat_due = now.plus(heartbeat_ns)  # read rounds do not postpone it
        # `caught_up_index` trails the commit index by one or two heartbeats. Under constant writes, a peer
        # with a slow disk would never reach the commit index itself (dissertation §4.2.1).
        self.caught_up_index = self.committed_at_heartbeat = self.committed_at_read = term_start
        self.uncommitted_bytes = 0  # unapplied entries and held proposals
        self.transfer: PendingTransfer | None = None
        self.lease_end = now
        self.reports_leader = False
        self.outlasted_term = 0  # see `Core.outlasted_term`
