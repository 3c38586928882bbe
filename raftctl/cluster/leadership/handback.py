"""Returns the leadership to a host whose units are frozen, so that they can finish their stop (P6.4). Pure.

They may run only under that host's own lease; see `raftctl.failover.units.freezing`. The host asks the leader
with FROZEN frames. If the leader ignores them, the host kills the units.
"""

from __future__ import annotations

from raftctl.cluster.hello import FROZEN
from raftctl.cluster.peers.transport import Transport
from raftctl.failover.model import Notice
from raftctl.failover.notices import encode_notice
from raftctl.raft.inputs import FOLLOWER, View
from raftctl.util.instants import Instant

# The leader may have to wait for this host to catch up, so the request is repeated often.
_INTERVAL_NS = 100_000_000


class HandbackRequests:
    """This host's side; `LeaderRole.hand_back` is the leader's. Call only within a tick."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.due: Instant | None = None

    def advance(self, now: Instant, view: View, frozen_record: int) -> None:
        """Ask the leader of `view` if units are frozen here under `frozen_record`, which is otherwise 0."""
        leader = self._transport.leader_address(view) if frozen_record and view.role == FOLLOWER else None
        if not leader:
            self.due = None
        elif self.due is None or now.reached(self.due):
            self.due = now.plus(_INTERVAL_NS)
            self._transport.to(leader, FROZEN, encode_notice(Notice.STOPPING, frozen_record))
