"""Background work on a node's replica: format level, snapshots, consistency checks and lag. Pure."""

from __future__ import annotations

from raftctl.cluster.apply import Applier
from raftctl.cluster.consistency import StoreComparison
from raftctl.cluster.peers import Peers
from raftctl.cluster.ports import Ports
from raftctl.cluster.replication_lag import ReplicationLag
from raftctl.kv.format_level import FIRST_LEVEL
from raftctl.raft import inputs
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision, View
from raftctl.raft.messages import COMPARISON, Install, Instance, SnapshotMark
from raftctl.util.instants import Instant


class Upkeep:
    """Starts background jobs through `Ports`, and handles their results. Use only in a tick."""

    def __init__(
        self, own: Instance, core: Core, applier: Applier, peers: Peers, ports: Ports, compare_every_ns: int
    ) -> None:
        self._own = own
        self._core = core
        self._applier = applier
        self._peers = peers
        self._ports = ports
        self.comparison = StoreComparison(own, peers.transport.to_all, compare_every_ns)
        self.lag = ReplicationLag()
        self._level = FIRST_LEVEL  # the highest level that this process has recorded on disk

    def record_level(self, level: int) -> None:
        if level > self._level and self._ports.adopt_level(level):
            self._level = level

    def advance(self, now: Instant, view: View) -> tuple[Decision, ...]:
        """Start the work that is due; return the decisions to log."""
        snapshot = self._applier.take_snapshot(now)
        if snapshot:
            self._ports.take_snapshot(*snapshot)
        decisions = self._compare(now)
        self._measure_lag(now, view)
        return decisions

    def snapshot_taken(self, now: Instant, mark: SnapshotMark | None) -> None:
        """Handle the result of `Ports.take_snapshot`. `mark` is None if the disk had no room."""
        self._applier.snapshots.end(succeeded=mark is not None)
        if mark:
            self._core.step(now, inputs.SnapshotTaken(mark))

    def chunk_read(self, now: Instant, peer: Instance, wanted: Install, data: bytes | None) -> None:
        """Send the result of `Ports.read_chunk`. `data` is None if the snapshot is gone."""
        if data is None:
            self._core.step(now, inputs.SnapshotGone(peer, wanted.mark))
        elif (self._core.role, self._core.term) == (LEADER, wanted.term):
            self._peers.transport.raft(peer, wanted._replace(data=data))

    def _compare(self, now: Instant) -> tuple[Decision, ...]:
        """Compare the members' stores, and abort if a majority disagrees with this one (P1.6)."""
        comparison = self.comparison
        if comparison.is_due(now, leads=self._core.role == LEADER):
            self._core.step(now, inputs.Proposed(0, COMPARISON, b""))
        compared = None if comparison.is_busy else self._applier.take_compared()
        if compared:
            comparison.start(now)
            self._ports.digest(*compared)
        configuration = self._core.configuration
        connected = [peer.hello.instance for peer in self._peers.reached.values()]
        if not comparison.check(configuration, connected):
            return ()
        exit_reason = comparison.exit_reason(configuration)
        if exit_reason:
            self._ports.abort(exit_reason)
        return comparison.decisions(configuration)

    def _measure_lag(self, now: Instant, view: View) -> None:
        # Both ends measure, because the slow connection that causes the lag also delays status reports.
        if view.role == LEADER:
            # Disconnected peers count too. Behind an MTU black hole, each connection stalls and is replaced
            # before the time limit is reached.
            positions = {peer: progress.match_index for peer, progress in self._core.progress.items()}
            self.lag.update(now, self._core.commit_index, positions)
        else:
            positions = {self._own: self._applier.applied} if view.leader else {}
            self.lag.update(now, self._core.leader_commit, positions)
