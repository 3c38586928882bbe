"""Bounds the loss of a database whose commits cannot wait, such as Redis (P10). Pure.

A replica is marked in `PrimaryRecord.stalled`, and so is not promoted, if the primary's offset has advanced
for two polls and the replica's has not. The evidence is an answer that the replica has given after those
polls, or the silence of its host. So an idle or dead primary marks nobody, and neither does a large value.
"""

from __future__ import annotations

from raftctl.cluster.database.fitness import Fitness, other_servers
from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.database.silence import SilenceWatch
from raftctl.failover.database.rules import DatabaseRole, DataPosition
from raftctl.failover.database.sync_state import SyncMode
from raftctl.raft.core import Core
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND

# A poll that follows another sooner than this does not count.
_POLLS_NS = 900 * MILLISECOND


class StallWatch:
    """Call only within a tick, on an up-to-date leader that has published its history."""

    def __init__(
        self,
        own: Instance,
        core: Core,
        store: PrimaryStore,
        exchange: PositionExchange,
        silence: SilenceWatch,
    ) -> None:
        self._own = own
        self._core = core
        self._store = store
        self._exchange = exchange
        self._silence = silence
        self._polls: list[DataPosition] = []  # the primary's last three
        self._polled_at = LONG_AGO
        self._suspects: dict[Instance, DataPosition] = {}  # where each stood when it was asked

    def advance(self, now: Instant, fitness: Fitness) -> tuple[Instance, ...]:
        """Return the replicas that are to be marked."""
        marked = self._store.current.stalled
        position = fitness.report.position
        if position.role is not DatabaseRole.PRIMARY:
            self._polls = []
            self._suspects = {}
            return marked
        if fitness.report.sync.mode is not SyncMode.BOUNDED:
            return ()
        servers = other_servers(self._core, self._own)
        is_new = self._note_poll(position)
        offsets = [each.offset for each in self._polls]
        is_advancing = len(offsets) == 3 and offsets[0] < offsets[1] < offsets[2]
        behind = {each: found for each in servers if (found := self._find_behind(each))}
        if self._silence.may_be_own or not is_advancing:
            self._suspects = {}
        elif is_new:
            self._suspects = {each: found for each, found in behind.items() if each not in marked}
            if self._suspects:
                self._exchange.ask(now, self._core.term)
        return tuple(sorted(each for each in behind if each in marked or self._has_stalled(now, each)))

    def _note_poll(self, position: DataPosition) -> bool:
        at = self._exchange.reported_at or LONG_AGO
        self._polls = [each for each in self._polls if each.history == position.history]
        if self._polls and at.since(self._polled_at) < _POLLS_NS:
            return False
        self._polls = [*self._polls[-2:], position]
        self._polled_at = at
        return True

    def _find_behind(self, instance: Instance) -> DataPosition | None:
        """Return the replica's position, unless it has got anything since the first of the polls."""
        frame = self._exchange.heard.get(instance)
        position = frame.report.position if frame else DataPosition()
        last = self._polls[-1]
        has_caught_up = position.offset > self._polls[0].offset or position.offset >= last.offset
        return None if position.history == last.history and has_caught_up else position

    def _has_stalled(self, now: Instant, instance: Instance) -> bool:
        frame = self._exchange.heard.get(instance)
        if instance not in self._suspects:
            return False
        if frame is None or frame.answers != self._exchange.question:
            return self._silence.is_silent(now, instance)
        position = frame.report.position
        return position.is_known and position == self._suspects[instance] and not frame.report.is_replaying
