"""What a node needs from its environment: an identity, settings, and a way to cause effects."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from raftctl.cluster.networks import Network
from raftctl.cluster.store.consistency import EVERY_NS
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RemoteAction
from raftctl.cluster.store.snapshot_schedule import LOG_BYTES
from raftctl.cluster.visible_state import NodeStatus
from raftctl.kv.snapshot_format import Image
from raftctl.raft.inputs import Decision, Timing, View
from raftctl.raft.messages import Install, SnapshotMark, Write
from raftctl.util.addresses import Address
from raftctl.util.instants import Instant


class Identity(NamedTuple):
    """Identifies a node process. See P7 for `incarnation` and `start_id`; `listed` is `clusterNodes`."""

    address: str
    instance: str
    incarnation: int
    start_id: str
    listed: tuple[str, ...]


class NodeSettings(NamedTuple):
    timing: Timing
    takeover_delay_ns: int
    store_limit: int
    needs_proof: bool = False  # a takeover requires proof that the old resources have stopped
    preempt_delay_ns: int | None = None  # None: never preempt
    log_bytes: int = LOG_BYTES  # log growth between snapshots
    compare_every_ns: int = EVERY_NS  # time between consistency checks
    fence_timeout_ns: int = 0  # 0: there is no fence script
    max_lag_ns: int = 0  # 0: this host has no replicated database


class Ports(Protocol):
    """The effects of a tick, implemented by the daemon and the simulator. None may block unless noted."""

    def submit(self, write: Write, /) -> None:
        """Make `write` durable, then call `Node.persisted` with its number."""

    def take_snapshot(self, mark: SnapshotMark, image: Image, /) -> None:
        """Write `image` in the background, then call `Node.snapshot_taken`."""

    def digest(self, index: int, image: Image, /) -> None:
        """Compute the digest of `image` in the background, then call `Node.digested`."""

    def read_chunk(self, peer: str, wanted: Install, /) -> None:
        """Read `CHUNK_BYTES` of a snapshot from `wanted.offset`, then call `Node.chunk_read`."""

    def abort(self, problem: str, /) -> None:
        """Raise a disk error that ends the process, because its data cannot be trusted."""

    def adopt_cluster(self, cluster_id: str, /) -> None:
        """Make the cluster ID durable. Blocks, once in the life of a data directory."""

    def adopt_level(self, level: int, /) -> bool:
        """Mark the data so that releases which do not support `level` cannot open it. Blocks.

        Return False if the disk is full; the node then retries. Until it succeeds, such a release stops at
        the first entry or snapshot that it cannot read.
        """

    def send(self, address: Address, kind: int, body: bytes, urgent: bool, /) -> bool:
        """Queue a frame; return False if it was dropped."""

    def dial(self, addresses: tuple[Address, ...], /) -> None:
        """Keep connections to exactly these addresses."""

    def disconnect(self) -> None:
        """Close all peer connections, including incoming ones, and stop dialing until the next `dial`."""

    def last_heard(self, instance: str, network: Network, /) -> Instant | None:
        """Return when anything last arrived from that node on `network`, or None if nothing has.

        Always None unless both nodes have "secondNetwork", with which they ping several times a second.
        """

    def second_ip(self, address: str, /) -> str:
        """Return the IP address that the peer at `address` has in "secondNetwork", or ""."""

    def respond(self, request: NodeRequest, response: NodeResponse, /) -> None:
        """Deliver the response to a local client."""

    def run_remote_action(self, request: NodeRequest, action: RemoteAction, /) -> None:
        """Run an action that an operator requested through another node, then complete `request`."""

    def unix_time(self) -> float:
        """Return the wall clock in seconds. It is only shown to operators; no decision may depend on it."""

    def publish_lease(self, view: View, *, renews: bool) -> None:
        """Publish the leader, term and lease. Called before any message of that term is sent (P4).

        If `renews`, only the end of the lease has changed and no `publish` follows; see `NodeStatus.renewed`.
        """

    def publish(self, status: NodeStatus, decisions: tuple[Decision, ...], /) -> None:
        """Make `status` visible to other threads, and log `decisions`."""
