"""The peers of one node: which ones it is connected to, trusts and dials. Pure."""

from __future__ import annotations

from raftctl.cluster.hello import CLUSTER_ID, Hello, Outbound
from raftctl.cluster.peers.admission import OwnRefusals, PeerClusters, PeerRefusalCode, SeenPeers
from raftctl.cluster.peers.dial_targets import DialTargets
from raftctl.cluster.peers.relocation import FormerAddress
from raftctl.cluster.peers.split_brain import OtherClusters
from raftctl.cluster.peers.transport import Transport
from raftctl.cluster.ports import Identity, Ports
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.core import Core
from raftctl.raft.inputs import Decision, PeerDisconnected
from raftctl.raft.messages import Instance, Write
from raftctl.util.addresses import parse
from raftctl.util.instants import Instant


class Peers:
    """Keeps the per-peer state in step with the connections and the configuration. Use only in a tick."""

    def __init__(
        self,
        identity: Identity,
        cluster_id: str,
        core: Core,
        ports: Ports,
        seen_peers: SeenPeers,
        election_max_ns: int,
    ) -> None:
        self._core = core
        self._ports = ports
        self.seen_peers = seen_peers
        self.reached: dict[str, Outbound] = {}  # the established outgoing connections, by address
        self.own_refusals = OwnRefusals()
        self.transport = Transport(identity.address, ports, self.reached, self.own_refusals)
        self.clusters = PeerClusters()
        self.other_clusters = OtherClusters(
            identity.instance, identity.address, identity.listed, self.reached, election_max_ns
        )
        self.former_address = FormerAddress(identity.instance, identity.address, core, seen_peers)
        self.dial_targets = DialTargets(identity.address, identity.listed, identity.instance)
        # A node that started with a cluster ID has sent it in every hello.
        self._must_announce = not cluster_id
        self._configuration = self._committed = NO_MEMBERS

    def connected(self, now: Instant, address: str, reached: Outbound) -> tuple[Decision, ...]:
        """Record a new outgoing connection; return the decisions to log."""
        hello = reached.hello
        decisions = self.former_address.connected(address, hello.instance)
        self.transport.connected(address, reached)
        self._locate(hello.instance, address)
        self.own_refusals.accepted(address)
        self.other_clusters.connected(now, address, hello.cluster_state)
        return decisions

    def disconnected(
        self, now: Instant, address: str, generation: int, exclusion: PeerRefusalCode | None
    ) -> tuple[Decision, ...]:
        """Record a closed connection, or a failed dial if `generation` is 0; return the decisions to log."""
        decisions = self.former_address.disconnected(address, generation, exclusion)
        if exclusion:
            decisions += self.own_refusals.refused(address, self._core.name_at(address))
        if not generation:
            self.other_clusters.dial_failed(address)
        lost = self.transport.disconnected(address)
        if lost:
            self._core.step(now, PeerDisconnected(lost.hello.instance))
        return decisions

    def accepted(self, hello: Hello) -> None:
        """Record an incoming connection."""
        if self.transport.address_of(hello.instance) is None:
            self._locate(hello.instance, hello.address)

    def _locate(self, instance: Instance, address: str) -> None:
        self.own_refusals.moved(self.dial_targets.locate(instance, address), address)

    def announce_cluster(self, cluster_id: str, *addresses: str) -> None:
        """Send CLUSTER_ID to peers whose connection may predate this node's cluster ID."""
        if self._must_announce and cluster_id:
            for address in addresses:
                self.transport.to(address, CLUSTER_ID, cluster_id.encode("ascii"))

    def add_seen_peers(self, write: Write) -> Write:
        """Return `write` with what this node remembers about its peers, if that has changed (P7)."""
        members = tuple([member.instance for member in self._core.configuration.members])
        seen_peers = self.seen_peers.take(members, committed=self._core.is_settled)
        return write._replace(seen_peers=seen_peers) if seen_peers else write

    def reconcile(self, now: Instant, needed: tuple[str, ...], only: tuple[str, ...] | None) -> None:
        """Follow the configuration, and dial its members and `needed`, or just `only` if that is given."""
        view = self._core.view()
        if view.configuration is not self._configuration:
            self._configuration = view.configuration
            self.clusters.set_members(view.configuration)
            self.seen_peers.set_members(view.configuration)
        if view.configuration is not self._committed and self._core.is_settled:
            self._committed = view.configuration
            self.own_refusals.set_members(tuple(member.address for member in view.configuration.members))
        only = self.former_address.targets if only is None else only
        targets = self.dial_targets.changed(now, view, needed, only=only)
        if targets is not None:
            self.seen_peers.retain_dial_results(targets)
            self._ports.dial(tuple(map(parse, targets)))

    def disconnect_all(self) -> None:
        """Close all connections. The next `reconcile` dials again."""
        self._ports.disconnect()
        self.dial_targets.disconnected()
