"""Bootstraps a cluster: all listed nodes agree, one of them writes entry 1, and the others adopt it. Pure.

`now` is in ns on any one monotonic clock, the caller supplies the random cluster ID, and effects are returned
as values. A `Bootstrap` runs while the data directory is *fresh* (empty log, no cluster ID), and delegates to
a `Holder` once it has entry 1. A fresh node that discovers an existing cluster asks to join it instead
(`membership.py`).

This never produces two working clusters. Only the lowest listed address, the *author*, writes entry 1. The
entry lists only instances that reported being fresh on connections that are still open, and is sent only once
it is durable. A node that has adopted one entry never adopts another, even after a restart. There can still
be two authors, if the first was wiped within milliseconds or `raftctl bootstrap` ran just as the last node
came up. Each entry then needs a quorum of adopters, and any two quorums overlap, so only one cluster can
elect a leader.

The argument does not cover running `raftctl bootstrap` on both sides of a partition, or while an existing
cluster of the listed nodes is down. The operator must rule that out, and run it on one node only. If two such
clusters meet, `split_brain.py` takes over.

The author may crash halfway. Every holder of entry 1 therefore resends it, even after a restart, until each
fresh peer that it lists has acknowledged it (pitfall 3.2).
"""

from __future__ import annotations

from typing import Callable, NamedTuple, Union

from raftctl.cluster.bootstrap_status import (
    BootstrapCode,
    BootstrapRefusal,
    MissingPeer,
    Obstacle,
    Waiting,
    WaitingFor,
)
from raftctl.cluster.hello import BOOTSTRAP, BOOTSTRAP_ACK, JOIN, Hello
from raftctl.cluster.members.membership import (
    JOIN_INTERVAL_NS,
    JoinAttempt,
    JoinReply,
    JoinRequest,
    encode_join,
)
from raftctl.raft.configuration import Configuration, Member, check, configuration, decode, encode
from raftctl.raft.quorum import is_quorum
from raftctl.util.addresses import abbreviate, parse
from raftctl.util.errors import Malformed, ProtocolError, require
from raftctl.util.quantities import MILLISECOND, SECOND
from raftctl.util.refusals import Refusal

RESEND_INTERVAL_NS = 200 * MILLISECOND


class Adopt(NamedTuple):
    """Persist `body` as entry 1 (term 1, CONFIGURATION), then the cluster ID; then call `adopted()`."""

    body: bytes


class Send(NamedTuple):
    """Send a frame to `address`. If there is no connection, the frame is dropped and resent later."""

    address: str
    kind: int
    body: bytes


class StartElection(NamedTuple):
    """Start the first election now: this node wrote entry 1, and a quorum has it."""


class Reconnect(NamedTuple):
    """Close all connections, because this node's hello has changed."""


Effect = Union[Adopt, Send, StartElection, Reconnect]


class Holder:
    """Sends entry 1 to the nodes that it lists, until each has acknowledged it. Use only in a tick.

    `author` is True if this process wrote the entry, and so starts the first election. The interface matches
    that of `Bootstrap`, so callers can drive either one.
    """

    is_fresh = False
    refusal = None
    targets: tuple[str, ...] = ()

    def __init__(self, own_instance: str, body: bytes, *, author: bool = False) -> None:
        self.body = body
        self.configuration: Configuration = decode(body)
        self._holders = {own_instance}
        self._due: dict[str, int] = {}
        self._instances: dict[str, str] = {}
        self._must_campaign = author
        self._effects: list[Effect] = []
        self._check_quorum()

    def effects(self) -> tuple[Effect, ...]:
        """Return the pending effects in order, and clear them."""
        taken = tuple(self._effects)
        self._effects = []
        return taken

    def deadline(self) -> int | None:
        """Return when `alarm` is next due, or None."""
        return min(self._due.values()) if self._due else None

    def connected(self, now: int, address: str, hello: Hello) -> None:
        """Record a new outgoing connection."""
        self._due.pop(address, None)
        self._instances[address] = hello.instance
        if hello.cluster_id == self.configuration.cluster_id:
            self._record_holder(hello.instance)
        if hello.cluster_id:
            # A peer with a cluster ID is past bootstrapping even if it has no log (a newly admitted learner,
            # or a node whose log was deleted).
            return
        self._effects.append(Send(address, BOOTSTRAP, self.body))
        # A node that entry 1 does not list gets it once per connection, and then asks to join.
        if self.configuration.find(hello.instance):
            self._due[address] = now + RESEND_INTERVAL_NS

    def accepted(self, now: int, address: str, hello: Hello) -> None:
        """Ignore an incoming connection: entry 1 is sent over the outgoing one."""

    def disconnected(self, address: str, refusal: str = "", *, is_up: bool = False) -> None:
        self._due.pop(address, None)

    def receive_entry(self, now: int, address: str, body: bytes, instance: str = "") -> None:
        """Acknowledge another holder's entry 1 if it equals ours; otherwise ignore it."""
        if body == self.body:
            self._effects.append(Send(address, BOOTSTRAP_ACK, b""))

    def ack(self, address: str) -> None:
        """Handle a BOOTSTRAP_ACK: entry 1 is durable at `address`."""
        self._due.pop(address, None)
        self._record_holder(self._instances.get(address, ""))

    def alarm(self, now: int) -> None:
        """Resend entry 1 to each peer whose acknowledgment is overdue."""
        for address, due in self._due.items():
            if due <= now:
                self._effects.append(Send(address, BOOTSTRAP, self.body))
                self._due[address] = now + RESEND_INTERVAL_NS

    def bootstrap(self, now: int) -> BootstrapRefusal | None:
        return BootstrapRefusal(BootstrapCode.ALREADY_MEMBER, detail=self.configuration.cluster_id)

    def waiting(self) -> Waiting | None:
        return None

    def _record_holder(self, instance: str) -> None:
        self._holders.add(instance)
        self._check_quorum()

    def _check_quorum(self) -> None:
        if self._must_campaign and is_quorum(self._holders, self.configuration.voters):
            self._must_campaign = False
            self._effects.append(StartElection())


GRACE_PERIOD_NS = 2 * SECOND
# Limits on the unlisted addresses that are tracked, and on the addresses remembered as having a cluster.
UNLISTED_LIMIT = 64
CLUSTER_LIMIT = 16


class _DialFailure(NamedTuple):
    """Why a dial failed. `is_up` means that raftctl responded, but one side refused the other."""

    reason: str
    is_up: bool


class Bootstrap:
    """The bootstrap state of one fresh node. Use only in a tick.

    `cluster_list` is `clusterNodes` including this node's address, or empty. `join` is the address of a
    member to join through. `deadline()` is 0 until the first input supplies the time.
    """

    def __init__(
        self,
        own_address: str,
        own_instance: str,
        cluster_list: tuple[str, ...],
        join: str | None,
        new_cluster_id: Callable[[], str],
    ) -> None:
        self._address = own_address
        self._instance = own_instance
        self._list = tuple(sorted({*cluster_list, own_address}, key=parse)) if cluster_list else ()
        self._others = tuple(address for address in self._list if address != own_address)
        self._join = join
        self._new_cluster_id = new_cluster_id
        self._now = 0
        self._started: int | None = None
        # The hello of each open connection, by address. `fresh` with a cluster ID means a newly admitted
        # learner; neither of them means that the peer is writing entry 1.
        self._open: dict[str, Hello] = {}
        self._last_instance: dict[str, str] = {}  # address -> the instance that was last seen there
        self._clusters: dict[str, tuple[str, str]] = {}  # address -> cluster ID, instance there
        self._foreign = ""  # the last cluster that rejected this node as a non-member
        self._refusals: dict[str, _DialFailure] = {}
        self._join_count = 0
        self._join_attempt = JoinAttempt(own_address)
        self._join_at: int | None = None
        self._adopting: bytes | None = None
        self._author = False
        self._pending_acks: list[str] = []  # addresses to acknowledge once entry 1 is durable
        self._holder: Holder | None = None
        self._effects: list[Effect] = []

    # --- queries

    @property
    def is_fresh(self) -> bool:
        """The value of `Hello.fresh`. It becomes False as soon as entry 1 is being written."""
        return self._adopting is None and self._holder is None

    @property
    def offered(self) -> tuple[str, ...]:
        """The list to send in `Hello.bootstrap_list`; empty once a cluster has been seen.

        A node that knows of a cluster must not count toward a new bootstrap. If several listed nodes lose
        their disks, the first one to discover the cluster keeps all of them from bootstrapping (P7).
        """
        return () if self._clusters else self._list

    @property
    def targets(self) -> tuple[str, ...]:
        """The sorted addresses to dial: the list, the join address, and cluster members that dialed us.

        Empty for a holder, which dials the members instead: a listed node may have been removed.
        """
        if self._holder:
            return ()
        return tuple(sorted({*self._others, *self._clusters, *filter(None, [self._join])}, key=parse))

    @property
    def configuration(self) -> Configuration | None:
        """The configuration in entry 1, as soon as it is chosen and before it is durable."""
        if self._holder:
            return self._holder.configuration
        return decode(self._adopting) if self._adopting else None

    def effects(self) -> tuple[Effect, ...]:
        """Return the pending effects in order, and clear them."""
        taken = tuple(self._effects)
        self._effects = []
        return taken + (self._holder.effects() if self._holder else ())

    def deadline(self) -> int | None:
        """Return when `alarm` is next due, or None. 0 means immediately."""
        if self._holder:
            return self._holder.deadline()
        if self._adopting is not None:
            return None
        if self._started is None:
            return 0
        if self._is_alone():
            return self._started + GRACE_PERIOD_NS
        return self._join_at if self._join_candidates() else None

    # --- inputs

    def connected(self, now: int, address: str, hello: Hello) -> None:
        """Record a new outgoing connection. The peer may adopt entry 1 after sending `hello`."""
        self._open[address] = hello
        self._refusals.pop(address, None)
        if self._holder:
            self._holder.connected(now, address, hello)
        self._observe_peer(now, address, hello)

    def accepted(self, now: int, address: str, hello: Hello) -> None:
        """Record an incoming connection from the node that identifies itself as `address`."""
        if hello.cluster_id:
            self._join_attempt.contacted()
        self._observe_peer(now, address, hello)

    def _observe_peer(self, now: int, address: str, hello: Hello) -> None:
        is_new = address not in self.targets and address not in self._last_instance
        if is_new and len(self._last_instance) >= UNLISTED_LIMIT:
            return
        self._last_instance[address] = hello.instance
        former = self._clusters.get(address)
        knew_cluster = bool(self._clusters)
        if hello.cluster_id:
            self._record_cluster(now, address, hello.cluster_id, hello.instance)
        elif former and former[1] != hello.instance:
            del self._clusters[address]  # the node was wiped, and no longer has a cluster
        self._advance(now)
        if knew_cluster and not self._clusters and self.is_fresh:
            # Our last hello reported a known cluster, so the peers would otherwise wait forever.
            self._effects.append(Reconnect())

    def disconnected(self, address: str, refusal: str = "", *, is_up: bool = False) -> None:
        """Record a closed connection or a failed dial.

        `refusal` is the reason to display, if any. For `is_up`, see `_DialFailure`.
        """
        self._open.pop(address, None)
        self._refusals.pop(address, None)
        if refusal:
            self._refusals[address] = _DialFailure(refusal, is_up)
        if self._holder:
            self._holder.disconnected(address)

    def receive_entry(self, now: int, address: str, body: bytes, instance: str = "") -> None:
        """Handle a BOOTSTRAP frame from `instance` ("" if unknown) at `address`. Raises `ProtocolError`."""
        offered = _read_entry(body)
        if self._holder:
            self._holder.receive_entry(now, address, body)
            return
        if self._adopting is not None:
            if body == self._adopting and address not in self._pending_acks:
                self._pending_acks.append(address)
            return
        if instance and self._last_instance.get(address, instance) != instance:
            return  # stale: the sender was wiped, and its replacement may bootstrap again
        if offered.find(self._instance):
            # Do not adopt it if we know of another cluster, which the author may have missed (P7).
            if self._cluster_ids <= {offered.cluster_id}:
                self._adopt(body, pending_acks=[address])
            return
        sender = instance or self._last_instance.get(address, "")
        self._record_cluster(now, address, offered.cluster_id, sender)
        self._advance(now)

    def adopted(self) -> None:
        """Become a holder, now that entry 1 and the cluster ID are durable."""
        require(self._adopting is not None and self._holder is None, "adopted without Adopt")
        body = self._adopting or b""
        self._adopting = None
        self._holder = Holder(self._instance, body, author=self._author)
        for address, hello in self._open.items():
            self._holder.connected(self._now, address, hello)
        for address in self._pending_acks:
            self._holder.receive_entry(self._now, address, body)

    def ack(self, address: str) -> None:
        """Handle a BOOTSTRAP_ACK from `address`."""
        if self._holder:
            self._holder.ack(address)

    def replied(self, now: int, leader: str, reply: JoinReply) -> None:
        """Handle a JOIN_REPLY from `leader`."""
        if not self._join_count or reply.instance != self._instance:
            return
        if reply.is_uninvited and self._is_successor:
            self._forget_clusters(now)
        else:
            self._join_attempt.replied(now, leader, reply)

    @property
    def refusal(self) -> Refusal | None:
        """The leader's refusal to admit this node, if waiting will not help."""
        return self._join_attempt.refusal if self.is_fresh and self._join_candidates() else None

    def alarm(self, now: int) -> None:
        """Do whatever is due. Safe to call at any time."""
        if self._holder:
            self._holder.alarm(now)
        self._advance(now)

    def bootstrap(self, now: int) -> BootstrapRefusal | None:
        """Bootstrap with the listed nodes that are reachable now; return the refusal, or None on success.

        This implements `raftctl bootstrap`, where the operator's decision replaces unanimity. The result is
        in `configuration`. After `NOT_DIALED` the caller should retry shortly.
        """
        refusal = self._refuse_bootstrap()
        if refusal is None:
            self._now = now
            self._create_cluster()
        return refusal

    def waiting(self) -> Waiting | None:
        """Return what this node is waiting for; None once it holds entry 1."""
        if self._holder:
            return None
        if self._adopting is not None:
            return Waiting(WaitingFor.FIRST_ENTRY)
        if self._join or self._clusters:
            return self._waiting_for_admission()
        if self._is_alone():
            return Waiting(WaitingFor.GRACE_PERIOD)
        if self._duplicates():
            return Waiting(WaitingFor.DUPLICATE_INSTANCE, tuple(self._duplicates()))
        missing = tuple(self._missing())
        if not missing:
            return Waiting(WaitingFor.AUTHOR, self._list[:1], listed=len(self._list))
        return Waiting(
            WaitingFor.PEERS, missing, missing=tuple(map(self._explain, missing)), listed=len(self._list)
        )

    # --- decisions

    def _advance(self, now: int) -> None:
        self._now = now
        self._started = now if self._started is None else self._started
        if not self.is_fresh:
            return
        if self._join or self._clusters:
            self._request_join(now)
        elif self._is_alone():
            if now >= self._started + GRACE_PERIOD_NS:
                self._create_cluster()
        elif self._list[0] == self._address and not self._missing() and not self._duplicates():
            self._create_cluster()

    @property
    def _cluster_ids(self) -> set[str]:
        return {cluster_id for cluster_id, _ in self._clusters.values()}

    def _refused(self, address: str) -> _DialFailure:
        return self._refusals.get(address, _DialFailure("", False))

    def _is_alone(self) -> bool:
        return not (self._others or self._join or self._clusters)

    def _missing(self) -> list[str]:
        """Return the listed nodes that have not reported "fresh, same list" on an open connection."""
        return [address for address in self._others if not self._agrees(address)]

    def _agrees(self, address: str) -> bool:
        hello = self._open.get(address)
        if hello is None or self._last_instance[address] != hello.instance:
            return False  # not connected, or only by a dead connection to the previous instance
        return hello.fresh and not hello.cluster_id and hello.bootstrap_list == self._list

    def _duplicates(self) -> list[str]:
        """Return the reachable listed nodes that share an instance: copies of one data directory."""
        reached = [address for address in self._others if address in self._open]
        instances = [self._instance] + [self._open[address].instance for address in reached]
        return [address for address in reached if instances.count(self._open[address].instance) > 1]

    def _create_cluster(self) -> None:
        members = [Member(self._instance, self._address, True)]
        members += [
            Member(self._open[address].instance, address, True)
            for address in self._others
            if self._agrees(address)
        ]
        self._author = True
        self._adopt(encode(configuration(self._new_cluster_id(), members)), pending_acks=[])

    def _adopt(self, body: bytes, pending_acks: list[str]) -> None:
        require(self.is_fresh, "entry 1 adopted twice")
        self._adopting = body
        self._pending_acks = pending_acks
        self._effects.append(Adopt(body))

    def _refuse_bootstrap(self) -> BootstrapRefusal | None:
        if self._holder:
            return self._holder.bootstrap(self._now)
        if self._adopting is not None:
            return BootstrapRefusal(BootstrapCode.IN_PROGRESS)
        if self._join:
            return BootstrapRefusal(BootstrapCode.JOINING, (self._join,))
        if self._clusters:
            address, (cluster_id, _) = min(self._clusters.items())
            return BootstrapRefusal(BootstrapCode.CLUSTER_EXISTS, (address,), cluster_id)
        for address in self._others:
            if address in self._open and not self._agrees(address):
                detail = self._explain(address).message
                return BootstrapRefusal(BootstrapCode.PEER_DISAGREES, (address,), detail)
            if self._refused(address).is_up:
                return BootstrapRefusal(BootstrapCode.PEER_REFUSES, (address,), self._refused(address).reason)
        if self._duplicates():
            return BootstrapRefusal(BootstrapCode.DUPLICATE_INSTANCE, tuple(self._duplicates()))
        if any(address not in self._open and address not in self._refusals for address in self._others):
            return BootstrapRefusal(BootstrapCode.NOT_DIALED)
        if self._others and not self._missing() and self._list[0] != self._address:
            return BootstrapRefusal(BootstrapCode.UNNECESSARY, self._list[:1])
        return None

    # --- joining

    def _record_cluster(self, now: int, address: str, cluster_id: str, instance: str) -> None:
        if address not in self._clusters and len(self._clusters) >= CLUSTER_LIMIT:
            return
        if cluster_id == self._foreign and address not in (*self._others, self._join):
            return
        if self.is_fresh and not self._clusters and not self._join:
            # Delay the first JOIN: if entry 1 lists this instance, a BOOTSTRAP frame will arrive shortly.
            self._join_at = now + JOIN_INTERVAL_NS
        self._clusters[address] = (cluster_id, instance)

    @property
    def _is_successor(self) -> bool:
        """True if this node knows of clusters only because they dialed it, not from its list or `join`."""
        return not self._join and not any(address in self._others for address in self._clusters)

    def _forget_clusters(self, now: int) -> None:
        """Forget the clusters that dialed this node: it was removed from them before it lost its disk."""
        # Only the first cluster has refused: another one may have dialed since the request.
        self._foreign = next((cluster_id for cluster_id, _ in self._clusters.values()), "")
        self._clusters.clear()
        self._advance(now)
        if self.is_fresh:
            self._effects.append(Reconnect())

    def _join_candidates(self) -> list[str]:
        """Return the connected nodes to send JOIN to: the join address, or else every known member."""
        if self._join:
            return [self._join] if self._join in self._open else []
        if len(self._cluster_ids) > 1:
            return []
        return sorted((address for address in self._clusters if address in self._open), key=parse)

    def _request_join(self, now: int) -> None:
        candidates = self._join_candidates()
        if not candidates or (self._join_at is not None and now < self._join_at):
            return
        address = candidates[self._join_count % len(candidates)]
        self._join_count += 1
        self._join_attempt.sent(now)
        self._join_at = now + JOIN_INTERVAL_NS
        self._effects.append(
            Send(address, JOIN, encode_join(JoinRequest(self._address, self._instance, self._is_successor)))
        )

    # --- status

    def _explain(self, address: str) -> MissingPeer:
        hello = self._open.get(address)
        if hello is None:
            return MissingPeer(address, Obstacle.UNREACHABLE, self._refused(address).reason)
        if not hello.fresh:
            return MissingPeer(address, Obstacle.BOOTSTRAPPING)
        if not hello.bootstrap_list:
            return MissingPeer(address, Obstacle.NO_LIST)
        lists = f"{' '.join(hello.bootstrap_list)}; this node has {' '.join(self._list)}"
        return MissingPeer(address, Obstacle.OTHER_LIST, lists)

    def _waiting_for_admission(self) -> Waiting:
        addresses = (self._join,) if self._join else tuple(sorted(self._clusters))
        if not self._join and len(self._cluster_ids) > 1:
            clusters = " and ".join(
                f"{abbreviate(address)} of {self._clusters[address][0]}" for address in addresses
            )
            return Waiting(WaitingFor.TWO_CLUSTERS, addresses, clusters)
        problem = (
            self._join_attempt.problem()
            if self._join_candidates()
            else self._refused(self._join or "").reason
        )
        return Waiting(WaitingFor.ADMISSION, addresses, problem)


def _read_entry(body: bytes) -> Configuration:
    try:
        check(body)
    except Malformed as error:
        raise ProtocolError(f"malformed BOOTSTRAP frame: {error}") from error
    return decode(body)
