"""A running node asks another cluster to admit it (`join`), and keeps its own until that one has.

Pure. Invariant: *a store is given up only once a leader has committed the entry that admits its node
elsewhere*; so a wrong address, another secret and a cluster without a leader cost nothing.

A member is an instance (P7), and the node is to be a new one in the other cluster. As long as it asks, it
shows its peers that instance: fresh, and of no cluster. The leader there admits it as any other node. No peer
misses its present instance, as it is alone in its cluster, or removed from it. Its own Raft goes on
meanwhile, without peers, and admits no node: of two nodes that ask each other, each would else give up the
cluster that admits the other.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.base.errors import OurFault
from raftctl.cluster.bootstrap import Founding, Send
from raftctl.cluster.hello_message import JOIN, JOIN_REPLY, WELCOME, Hello
from raftctl.cluster.membership import read_join, read_reply
from raftctl.cluster.peer_refusals import read_cluster_id
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import ORIGIN, Instance
from raftctl.store.state_machine import Store

IS_MEMBER = "is in the cluster of this node already"


class JoinProgress(NamedTuple):
    """The state of a request to join the cluster of `target`, as a new `instance`.

    `refusal`: why it has ended, "" while it has not; `problem`: what it waits for, one line for people.
    """

    instance: Instance
    target: str
    is_admitted: bool
    refusal: str
    problem: str


def shown_as(own: Hello, joining: JoinProgress | None) -> Hello:
    """Return the hello that a node shows its peers instead of `own` while it asks to join another cluster.

    Incarnation 0, as no directory has begun that instance yet: its first start has 1.
    """
    if joining is None:
        return own
    return own._replace(cluster_id="", instance=joining.instance, incarnation=0, term=0, last=ORIGIN,
                        fresh=True, founding=())


def why_not_join(view: View, target: str, store: Store, *, is_busy: bool, has_list: bool, discards: bool,
                 applied: int) -> str:
    """Return why a node must not leave its cluster for that of `target`, "" where it may.

    `is_busy`: it founds a cluster, joins one or stops. `has_list`: its file has a `clusterNodes` list.
    `discards`: the operator gives up the keys of its `store`, and the entries of its log behind `applied`.
    """
    if is_busy:
        return "this node founds a cluster, joins one or stops at this moment; try again"
    is_member = view.removed == ORIGIN
    has_peers = is_member and len(view.configuration.members) > 1
    if has_peers and view.configuration.at_address(target):
        return f"{target} {IS_MEMBER}"
    if store.pause.is_on and is_member:         # who was removed hears of no end of the pause
        return "the cluster of this node is paused; raftctl resume ends that"
    if has_peers:
        return (f"this node is in a cluster of {len(view.configuration.members)} members; have it leave "
                "that one first: raftctl leave")
    if has_list and is_member:
        return ('this node has a "clusterNodes" list, it joins those by itself; take the list out of its '
                "file first")
    if discards:
        return ""
    if store.count:
        return "this node's store holds data that joining would lose; repeat with --discard-data"
    if view.last_index > applied and view.role != LEADER:
        return (f"what this node's store holds is not known: from entry {applied + 1} on its log may or may "
                "not be committed; where that may be lost, repeat with --discard-data")
    return ""


class Applicant:
    """The request of the node at `own` to join the cluster of the member at `target`. In a turn only."""

    def __init__(self, own: str, instance: Instance, target: str) -> None:
        self._own, self._target, self._instance = own, target, instance
        self._asking = Founding(own, instance, (), target, _found_none)
        self._is_admitted = False
        self._refusal = ""

    @property
    def targets(self) -> tuple[str, ...]:
        """The only addresses to dial."""
        return self._asking.targets

    @property
    def shown(self) -> JoinProgress:
        problem = self._asking.waiting_for()
        if self._is_admitted:
            problem = f"admitted by the cluster of {self._target}; ends its own work first"
        return JoinProgress(self._instance, self._target, self._is_admitted,
                            self._refusal or self._asking.refusal, problem)

    def link_up(self, now: int, address: str, hello: Hello) -> None:
        """Our own dial to `address` shook hands; `now` in ns on any one monotonic clock, as below."""
        self._asking.link_up(now, address, hello)

    def link_down(self, address: str, reason: str) -> None:
        self._asking.link_down(address, reason)

    def heard(self, now: int, hello: Hello) -> None:
        """A node dialled us and shook hands."""
        self._asking.heard(now, hello.address, hello)

    def frame(self, now: int, hello: Hello, kind: int, body: bytes) -> None:
        """Take a frame that a peer sent to the instance that this node would be; may raise `PeerFault`."""
        if kind == JOIN_REPLY:
            self._asking.replied(now, hello.address, read_reply(body))
        elif kind == WELCOME and hello.cluster_id in ("", read_cluster_id(body)):
            self._is_admitted = True
        elif kind == JOIN and read_join(body).address == self._target and self._own < self._target:
            # Each asks the other: the one with the lower address gives up.
            self._refusal = f"{self._target} asks at the same time to join this node, and that goes on"

    def deadline(self) -> int | None:
        """Return when `look` is due, None for never; 0: at once."""
        return self._asking.deadline()

    def look(self, now: int) -> tuple[Send, ...]:
        """Return what to send now."""
        due = self.deadline()
        if due is not None and now >= due:
            self._asking.alarm(now)
        return tuple(effect for effect in self._asking.effects() if isinstance(effect, Send))


def _found_none() -> str:
    raise OurFault("a node that asks to be admitted founds a cluster")
