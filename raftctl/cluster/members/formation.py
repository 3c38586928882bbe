"""Which cluster a node belongs to, and how it gets one: by bootstrapping or by joining. Pure.

The protocols are in `bootstrap.py` and `merge.py`. This module connects them to the core and the peers.
"""

from __future__ import annotations

from raftctl.cluster.bootstrap_status import BootstrapCode, BootstrapRefusal, Waiting, WaitingFor
from raftctl.cluster.hello import BOOTSTRAP, BOOTSTRAP_ACK, JOIN_REPLY, WELCOME, Hello
from raftctl.cluster.members.bootstrap import Adopt, Bootstrap, Effect, Holder, Send, StartElection
from raftctl.cluster.members.membership import decode_join_reply
from raftctl.cluster.members.merge import Applicant
from raftctl.cluster.peers.admission import read_cluster_id
from raftctl.cluster.peers.registry import Peers
from raftctl.cluster.ports import Identity, Ports
from raftctl.raft import inputs
from raftctl.raft.configuration import Configuration, decode
from raftctl.raft.core import Core
from raftctl.raft.inputs import Decision, View
from raftctl.raft.messages import ORIGIN
from raftctl.util.addresses import abbreviate
from raftctl.util.instants import Instant

FRAME_KINDS = (BOOTSTRAP, BOOTSTRAP_ACK, WELCOME, JOIN_REPLY)


class ClusterFormation:
    """Tracks this node's cluster ID and drives the bootstrap or join. Use only in a tick."""

    def __init__(
        self,
        identity: Identity,
        cluster_id: str,
        bootstrap: Bootstrap | None,
        core: Core,
        peers: Peers,
        ports: Ports,
    ) -> None:
        """`bootstrap` is None if the data directory already belongs to a cluster."""
        self._identity = identity
        self._core = core
        self._peers = peers
        self._ports = ports
        self.cluster_id = cluster_id
        # None while the node has a cluster, but entry 1 is not in its log.
        self.protocol: Bootstrap | Holder | None = bootstrap
        # While the node is applying to another cluster, this gets all connections and frames.
        self.applicant: Applicant | None = None
        self.is_adopting = False  # entry 1 is being written
        self.hold_first_entry()

    @property
    def is_fresh(self) -> bool:
        return self._core.is_empty and (self.protocol is None or self.protocol.is_fresh)

    @property
    def _pending(self) -> Bootstrap | None:
        """The bootstrap that this process started with, unless a cluster has admitted it instead."""
        return self.protocol if isinstance(self.protocol, Bootstrap) else None

    @property
    def bootstrap_list(self) -> tuple[str, ...]:
        pending = self._pending
        return pending.offered if pending and pending.is_fresh else self._identity.listed

    @property
    def first_configuration(self) -> Configuration | None:
        return self.protocol.configuration if self.protocol else None

    @property
    def targets(self) -> tuple[str, ...]:
        return self.protocol.targets if self.protocol else ()

    def waiting(self, view: View) -> Waiting | None:
        """Return why this node is not a member; None if it is one."""
        if self.applicant:
            return self.applicant.progress.waiting
        if view.removed != ORIGIN:
            return Waiting(WaitingFor.REMOVED)
        waiting = self.protocol.waiting() if self.protocol else None
        if not waiting and view.configuration.find(self._identity.instance) is None:
            return Waiting(WaitingFor.LOG)
        return waiting

    def force_bootstrap(self, now: Instant) -> BootstrapRefusal | None:
        if self.protocol is None:
            return BootstrapRefusal(BootstrapCode.ALREADY_MEMBER, detail=self.cluster_id)
        return self.protocol.bootstrap(now.boot)

    def receive(self, now: Instant, hello: Hello, kind: int, body: bytes) -> tuple[Decision, ...]:
        """Handle a frame of one of `FRAME_KINDS`; return the decisions to log. Raises `ProtocolError`."""
        if kind == WELCOME:
            return self._admitted(hello, read_cluster_id(body))
        if kind == BOOTSTRAP and self.protocol:
            self.protocol.receive_entry(now.boot, hello.address, body, hello.instance)
        elif kind == BOOTSTRAP_ACK and self.protocol:
            self.protocol.ack(hello.address)
        elif kind == JOIN_REPLY and self._pending and self.is_fresh and hello.cluster_id:
            self._pending.replied(now.boot, hello.address, decode_join_reply(body))
        return ()

    def _admitted(self, hello: Hello, cluster_id: str) -> tuple[Decision, ...]:
        """Join the cluster whose leader has admitted this node as a learner."""
        # The hello has no cluster ID if the sender joined after it had dialed this node.
        if self.cluster_id or not self.is_fresh or hello.cluster_id not in ("", cluster_id):
            return ()
        self.protocol = None
        self._adopt(cluster_id)
        return (Decision(f"admitted by {abbreviate(hello.address)}", f"joins cluster {cluster_id[:8]}"),)

    def first_entry_persisted(self) -> None:
        """Finish the bootstrap. The cluster ID must not reach the disk before entry 1."""
        self.is_adopting = False
        self._adopt(self._core.configuration.cluster_id)
        if self._pending:
            self._pending.adopted()

    def _adopt(self, cluster_id: str) -> None:
        self._ports.adopt_cluster(cluster_id)
        self.cluster_id = cluster_id
        self._peers.announce_cluster(cluster_id, *self._peers.reached)

    def hold_first_entry(self) -> None:
        """Start offering entry 1 to fresh peers once it is in the log."""
        entry = self._core.bootstrap_entry if self.protocol is None and self.cluster_id else None
        if entry:
            self.protocol = Holder(self._identity.instance, entry.body)
            for address, reached in self._peers.reached.items():
                self.protocol.connected(0, address, reached.hello)

    def poll(self, now: Instant) -> tuple[Effect, ...]:
        """Return the effects that are due. The caller passes all but `Reconnect` to `execute`."""
        effects: tuple[Effect, ...] = self.applicant.poll(now.boot) if self.applicant else ()
        if self.protocol is None:
            return effects
        due = self.protocol.deadline()
        if due is not None and now.boot >= due:
            self.protocol.alarm(now.boot)
        return effects + self.protocol.effects()

    def execute(self, now: Instant, effect: Adopt | Send | StartElection) -> None:
        if isinstance(effect, Adopt):
            self.is_adopting = True
            self._core.step(now, inputs.Bootstrapped(decode(effect.body)))
        elif isinstance(effect, Send):
            self._peers.transport.to(effect.address, effect.kind, effect.body)
        else:
            self._core.step(now, inputs.Campaign())

    def due(self, now: Instant) -> Instant | None:
        """Return when `poll` is next due, or None."""
        deadlines = [part.deadline() for part in (self.protocol, self.applicant) if part]
        due = min((deadline for deadline in deadlines if deadline is not None), default=None)
        return None if due is None else now.plus(max(due - now.boot, 0))
