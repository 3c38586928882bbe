"""Moves a running node to another cluster (`raftctl join`). It keeps its own cluster until it is admitted.

Pure. Invariant: *a node discards its store only after the other cluster has committed its admission*. A wrong
address, a different secret or a leaderless target therefore loses nothing.

A member is an instance (P7), and the node joins the other cluster as a new one. While it is joining, its
hellos advertise the new instance, which is fresh and has no cluster, so the leader admits it like any other
node. No peer depends on the old instance, because the node is alone in its cluster or has been removed from
it. Meanwhile its own Raft keeps running, without peers, and admits no other node. Otherwise two nodes that
join each other could both be admitted, and each would abandon the cluster that the other has just joined.
"""

from __future__ import annotations

from raftctl.cluster.bootstrap_status import JoinProgress, Waiting, WaitingFor
from raftctl.cluster.hello import JOIN, JOIN_REPLY, WELCOME, Hello
from raftctl.cluster.members.bootstrap import Bootstrap, Send
from raftctl.cluster.members.membership import decode_join, decode_join_reply
from raftctl.cluster.peers.admission import read_cluster_id
from raftctl.kv.state_machine import Store
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import ORIGIN, Instance
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import InvariantError
from raftctl.util.refusals import Refusal, RefusalReason


def advertised(own: Hello, joining: JoinProgress | None) -> Hello:
    """Return the hello to send to peers: `own`, or that of the new instance while the node is joining.

    The new instance has incarnation 0, because it has no data directory yet. Its first start will have 1.
    """
    if joining is None:
        return own
    return own._replace(
        cluster_id="",
        instance=joining.instance,
        incarnation=0,
        term=0,
        last=ORIGIN,
        fresh=True,
        bootstrap_list=(),
    )


def check_join(
    view: View, target: str, store: Store, *, is_busy: bool, has_list: bool, discards: bool, applied: int
) -> Refusal | None:
    """Return why a node must not leave its cluster for that of `target`, or None if it may.

    `is_busy`: the node is bootstrapping, joining or stopping. `has_list`: its configuration has
    `clusterNodes`. `discards`: the operator accepts losing the keys in `store` and the log entries after
    `applied`.
    """
    if is_busy:
        return Refusal(RefusalReason.NODE_BUSY)
    is_member = view.removed == ORIGIN
    has_peers = is_member and len(view.configuration.members) > 1
    if has_peers and view.configuration.at_address(target):
        return Refusal(RefusalReason.ALREADY_MEMBER, abbreviate(target))
    if store.pause.is_on and is_member:  # a removed node never learns that the pause has ended
        return Refusal(RefusalReason.PAUSED)
    if has_peers:
        return Refusal(RefusalReason.HAS_PEERS, actual=len(view.configuration.members))
    if has_list and is_member:
        return Refusal(RefusalReason.HAS_NODE_LIST)
    if discards:
        return None
    if store.count:
        return Refusal(RefusalReason.HAS_DATA)
    if view.last_index > applied and view.role != LEADER:
        return Refusal(RefusalReason.MAY_HAVE_DATA, actual=applied + 1)
    return None


class Applicant:
    """An attempt by the node at `own` to join the cluster of the member at `target`.

    Call only within a tick. `now` is always in nanoseconds on one monotonic clock.
    """

    def __init__(self, own: str, instance: Instance, target: str) -> None:
        self._own = own
        self._target = target
        self._instance = instance
        self._bootstrap = Bootstrap(own, instance, (), target, _forbid_bootstrap)
        self._is_admitted = False
        self._refusal: Refusal | None = None

    @property
    def targets(self) -> tuple[str, ...]:
        """The only addresses to dial."""
        return self._bootstrap.targets

    @property
    def progress(self) -> JoinProgress:
        waiting = self._bootstrap.waiting()
        if self._is_admitted:
            waiting = Waiting(WaitingFor.RESTART, (self._target,))
        return JoinProgress(
            self._instance, self._target, self._is_admitted, self._refusal or self._bootstrap.refusal, waiting
        )

    def connected(self, now: int, address: str, hello: Hello) -> None:
        """Handle a new outgoing connection to `address`."""
        self._bootstrap.connected(now, address, hello)

    def disconnected(self, address: str, reason: str) -> None:
        self._bootstrap.disconnected(address, reason)

    def accepted(self, now: int, hello: Hello) -> None:
        """Handle an incoming connection that has completed its handshake."""
        self._bootstrap.accepted(now, hello.address, hello)

    def receive(self, now: int, hello: Hello, kind: int, body: bytes) -> None:
        """Handle a frame that a peer sent to this node's new instance; may raise `ProtocolError`."""
        if kind == JOIN_REPLY:
            self._bootstrap.replied(now, hello.address, decode_join_reply(body))
        elif kind == WELCOME and hello.cluster_id in ("", read_cluster_id(body)):
            self._is_admitted = True
        elif kind == JOIN and decode_join(body).address == self._target and self._own < self._target:
            # The two nodes are joining each other; the one with the lower address gives up.
            self._refusal = Refusal(RefusalReason.MUTUAL_JOIN, abbreviate(self._target))

    def deadline(self) -> int | None:
        """Return when `poll` is due: None for never, 0 for immediately."""
        return self._bootstrap.deadline()

    def poll(self, now: int) -> tuple[Send, ...]:
        """Return the frames to send now."""
        due = self.deadline()
        if due is not None and now >= due:
            self._bootstrap.alarm(now)
        return tuple(effect for effect in self._bootstrap.effects() if isinstance(effect, Send))


def _forbid_bootstrap() -> str:
    raise InvariantError("a joining node must not bootstrap a cluster")
