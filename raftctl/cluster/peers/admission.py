"""Decides whether to accept a peer's connection and its Raft messages. Pure.

Both ends of a connection call `check_hello`. Fresh nodes and non-members may connect; `bootstrap.py` and
`membership.py` decide what happens to them next.

`SeenPeers` records what each instance last reported, and `check_instance` refuses one that reports an earlier
state: its data directory was restored from an old copy, or two processes are using it (P7). The table is
written to the WAL with the next batch. It has no fsync of its own, so a crash loses at most the changes since
the last batch. Members are never evicted. The newest `MAX_NON_MEMBERS` other instances are kept in memory
only.

An ack on another connection can overtake a hello, which then looks like a rollback. That hello is refused,
and the hello of the next dial is up to date.

`PeerClusters` tracks the cluster of peers that had none when they connected. A hello carries the dialer's
cluster ID, and connections between clusters are refused, but bootstrapping and joining nodes dial before they
have an ID. A node that adopts a cluster therefore sends CLUSTER_ID on all its connections before any Raft
message. That announcement stands in for the ID that was missing from the hello.

Invariant: *no Raft message is accepted from a node of another cluster.* Checking membership is not enough: if
`raftctl bootstrap` raced with an automatic bootstrap, both clusters may list the same instance, and their
logs start with different entries at term 1, index 1.

`OwnRefusals` counts the peers that refuse this node's data directory as outdated. Only a peer that saw the
lost vote or ack can detect a rollback, so one peer is enough. After two consecutive refusals the node stops
sending and accepting Raft messages until that peer accepts it. Otherwise it could vote twice in a term, or
elect a candidate that lacks entries it had acknowledged. A single refusal may just be an overtaken hello.
Refusals from a host whose removal is committed are ignored: everything that this node acknowledged to it
predates the removal, and a host that is powered off could never withdraw its refusal.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable
from typing import NamedTuple

from raftctl.cluster.hello import PEER, SUPERVISOR, VERSION, Hello
from raftctl.raft import messages
from raftctl.raft.configuration import Configuration
from raftctl.raft.inputs import Decision
from raftctl.raft.messages import Append, AppendReply, Install, InstallReply, Instance, Vote, VoteReply
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import REJOIN_HINT, Malformed, ProtocolError
from raftctl.util.limits import ID_LIMIT


class PeerRefusalCode(enum.Enum):
    """Why a peer connection is refused. The values are sent in REFUSED frames."""

    SECRET = "secret"  # decided by TLS, before any hello
    VERSION = "version"
    LEVEL = "level"
    SELF = "self"
    CLUSTER = "cluster"
    ADDRESS = "address"
    LIST = "list"
    TERM = "term"
    SAME_INSTANCE = "same_instance"  # both sides run one instance, outside a common cluster
    COPY = "copy"  # both sides run one instance in the same cluster
    OUTDATED = "outdated"  # a later state of the data directory was seen
    CONNECTED_ELSEWHERE = "connected_elsewhere"
    MOVE_UNVERIFIED = "move_unverified"  # the member's recorded address has not been dialed yet
    CHECKING_MOVE = "checking_move"  # the refusing node is dialing its own former address
    ORIGINAL_RUNNING = "original_running"  # the refusing node has found that it is a copy


# The refused data directory is outdated, or a copy of it runs on a third host.
SUPERSEDED = (PeerRefusalCode.OUTDATED, PeerRefusalCode.CONNECTED_ELSEWHERE)
# A node that is refused for one of these reasons must stop voting (`OwnRefusals`).
EXCLUSION_CODES = (*SUPERSEDED, PeerRefusalCode.COPY)

TERM_GAP_TEXT = "the gap between the terms is too large to be caused by elections"

_SAME_INSTANCE = (
    "{subject} and {other} run the same instance {detail}: one data directory is a copy of the "
    "other; stop the copy, move its data aside (raftctl help aside) and start it to rejoin"
)
_TEXTS = {
    PeerRefusalCode.VERSION: "protocol versions {detail} and {other_detail} are incompatible; install the "
    "same release on both hosts",
    PeerRefusalCode.LEVEL: "{subject} is at format level {detail}, which the raftctl on {other} does not "
    "support; upgrade it there",
    PeerRefusalCode.SELF: "{subject} is this node itself; one of the listed addresses resolves to it",
    PeerRefusalCode.CLUSTER: "{subject} belongs to cluster {detail}, {other} to {other_detail}",
    PeerRefusalCode.ADDRESS: "dialed {subject}, but the node there identifies itself as {other}",
    PeerRefusalCode.LIST: "clusterNodes differ: {subject} has {detail}; {other} has {other_detail}; use the "
    "same list on both",
    PeerRefusalCode.TERM: "{subject} is in term {detail}, {other} in {other_detail}: "
    f"{TERM_GAP_TEXT}; stop the node with the higher term; {REJOIN_HINT}",
    PeerRefusalCode.SAME_INSTANCE: _SAME_INSTANCE,
    PeerRefusalCode.COPY: _SAME_INSTANCE,
    # The next two can be transient: a newer message overtook the hello, or the member has just moved.
    PeerRefusalCode.OUTDATED: "{subject}: data directory was rolled back or copied ({detail}); wait a few "
    "seconds; if it persists, stop any running copy, or stop that node if it was "
    f"restored; {REJOIN_HINT}",
    PeerRefusalCode.CONNECTED_ELSEWHERE: "{subject}: its data directory is still connected at {other}; wait "
    "a few seconds; if it persists, one of the two is a copy: stop it; " + REJOIN_HINT,
    PeerRefusalCode.MOVE_UNVERIFIED: "{subject} has the data directory of the member {other}; checking "
    "whether that address still responds",
    PeerRefusalCode.CHECKING_MOVE: "{subject} is checking whether {other} is still using the same data "
    "directory",
    PeerRefusalCode.ORIGINAL_RUNNING: "the data directory of {subject} is a copy of the one at {other}",
}


class PeerRefusal(NamedTuple):
    """`subject` and `other` are addresses; `detail` and `other_detail` are what each of them reported."""

    code: PeerRefusalCode
    subject: str = ""
    other: str = ""
    detail: str = ""
    other_detail: str = ""

    @property
    def message(self) -> str:
        return _TEXTS[self.code].format(**self._asdict())


def check_hello(own: Hello, theirs: Hello) -> PeerRefusal | None:
    """Return the reason to refuse the peer that sent `theirs`, or None to accept it.

    Both ends of a connection call this. `theirs` must have a compatible version, and must already be
    authenticated if there is a secret (P8).
    """
    return next(filter(None, (rule(own, theirs) for rule in _RULES)), None)


def is_compatible(version: int) -> bool:
    """Return True if `version` is this node's protocol version or an adjacent one."""
    return version >= 1 and abs(version - VERSION) <= 1


def _check_level(own: Hello, theirs: Hello) -> PeerRefusal | None:
    if SUPERVISOR in (own.role, theirs.role):
        return None  # a supervisor only sends messages that exist at every level, and receives none
    for older, newer in ((own, theirs), (theirs, own)):
        if older.max_level < newer.level:
            return PeerRefusal(PeerRefusalCode.LEVEL, newer.address, older.address, str(newer.level))
    return None


def _check_self(own: Hello, theirs: Hello) -> PeerRefusal | None:
    if theirs.instance != own.instance:
        return None
    if theirs.start_id == own.start_id:
        return PeerRefusal(PeerRefusalCode.SELF, theirs.address)
    # Within one cluster both would vote. Before there is a cluster, neither of them counts as outdated.
    in_one_cluster = own.cluster_id == theirs.cluster_id != "" and theirs.role == PEER
    code = PeerRefusalCode.COPY if in_one_cluster else PeerRefusalCode.SAME_INSTANCE
    return PeerRefusal(code, theirs.address, own.address, own.instance)


def _check_cluster(own: Hello, theirs: Hello) -> PeerRefusal | None:
    if not own.cluster_id or not theirs.cluster_id or own.cluster_id == theirs.cluster_id:
        return None
    return PeerRefusal(
        PeerRefusalCode.CLUSTER, theirs.address, own.address, theirs.cluster_id, own.cluster_id
    )


def _check_address(own: Hello, theirs: Hello) -> PeerRefusal | None:
    for expected, actual in (
        (theirs.expected_address, own.address),
        (own.expected_address, theirs.address),
    ):
        if expected and expected != actual:
            return PeerRefusal(PeerRefusalCode.ADDRESS, expected, actual)
    return None


def _check_list(own: Hello, theirs: Hello) -> PeerRefusal | None:
    both_bootstrap = own.fresh and theirs.fresh and own.bootstrap_list and theirs.bootstrap_list
    if not both_bootstrap or own.bootstrap_list == theirs.bootstrap_list:
        return None
    return PeerRefusal(
        PeerRefusalCode.LIST,
        own.address,
        theirs.address,
        " ".join(own.bootstrap_list),
        " ".join(theirs.bootstrap_list),
    )


def _check_term(own: Hello, theirs: Hello) -> PeerRefusal | None:
    if not messages.is_term_jump(theirs.term, own.term):
        return None
    return PeerRefusal(PeerRefusalCode.TERM, theirs.address, own.address, str(theirs.term), str(own.term))


# Check the cluster before the level: another cluster must be detected whatever release it runs.
_RULES = (_check_self, _check_cluster, _check_level, _check_address, _check_list, _check_term)


MAX_NON_MEMBERS = 64

# Messages whose term is durable at the sender. A pre-vote proposes a term that no node has yet, and its reply
# may carry a term that has not been synced.
_DURABLE_TERM = (Append, AppendReply, Install, InstallReply, Vote, VoteReply)
_NUMBERS = struct.Struct("!QQQ")


class Seen(NamedTuple):
    """The latest state that an instance reported. `acked` is the last committed index it acknowledged."""

    incarnation: int
    start_id: str
    term: int = 0
    acked: int = 0


def check_instance(theirs: Hello, seen: Seen | None) -> PeerRefusal | None:
    """Return a refusal if `theirs` contradicts `seen`, which indicates a rollback or a copy."""
    # A supervisor reports on a process that has exited: a later incarnation may have connected by now.
    if seen is None or theirs.role == SUPERVISOR:
        return None
    if theirs.incarnation < seen.incarnation:
        detail = f"incarnation {theirs.incarnation} after {seen.incarnation}"
    elif theirs.incarnation == seen.incarnation and theirs.start_id != seen.start_id:
        detail = f"incarnation {theirs.incarnation} from two processes"
    elif theirs.term < seen.term:
        detail = f"term {theirs.term} after {seen.term}"
    elif theirs.last.index < seen.acked:
        detail = f"its log ends at {theirs.last.index}, but it acknowledged {seen.acked}"
    else:
        return None
    return PeerRefusal(PeerRefusalCode.OUTDATED, theirs.address, detail=detail)


class SeenPeers:
    """What this node has seen of each peer. Not thread-safe; `handshake.LockedSeenPeers` adds a lock."""

    def __init__(self, stored: bytes = b"") -> None:
        """`stored` is the last result of `take` before this start, or empty. Raises `Malformed`."""
        self._seen: dict[Instance, Seen] = decode(stored)
        self._members: tuple[Instance, ...] = tuple(self._seen)
        self._stored = stored
        # The last committed index that each instance acknowledged; `_known` merges it into the `Seen`.
        self._acked: dict[Instance, int] = {instance: seen.acked for instance, seen in self._seen.items()}
        self._configured: dict[Instance, str] = {}
        # Address → the instance that the last dial reached there, or "" if it failed. Missing: not known yet.
        self._dial_results: dict[str, Instance] = {}
        # While set, every incoming connection gets this refusal (`relocation.FormerAddress`).
        self.closed: PeerRefusal | None = None

    def check(self, own: Hello, theirs: Hello) -> PeerRefusal | None:
        """Return the reason to refuse the peer that sent `theirs`, or record its hello and return None."""
        if self.closed and not own.expected_address:
            return self.closed
        refusal = (
            check_hello(own, theirs)
            or check_instance(theirs, self._known(theirs.instance))
            or self._check_move(own, theirs)
        )
        if refusal is None and theirs.start_id:  # a supervisor has no start ID, and is not recorded
            self._record_hello(theirs)
            if own.expected_address:
                # Recorded now, not in the node's next tick: a copy may connect at the same moment.
                self.dialed(own.expected_address, theirs.instance)
        return refusal

    def set_members(self, configuration: Configuration) -> None:
        """Record the configured address of each member. Use only in a tick."""
        self._configured = {member.instance: member.address for member in configuration.members}

    def dialed(self, address: str, instance: Instance) -> None:
        """Record which instance a dial of `address` reached; "" if the dial failed."""
        self._dial_results[address] = instance

    def disconnected(self, address: str) -> None:
        """Forget the instance at `address` after a disconnect. Only the next dial shows what runs there."""
        self._dial_results.pop(address, None)

    def retain_dial_results(self, addresses: tuple[str, ...]) -> None:
        """Forget the dial results of all other addresses, which would go stale. Use only in a tick."""
        results = self._dial_results
        self._dial_results = {address: results[address] for address in addresses if address in results}

    def _check_move(self, own: Hello, theirs: Hello) -> PeerRefusal | None:
        """Refuse a member that connects from a new address, until it is known to have left the old one."""
        configured = self._configured.get(theirs.instance)
        if configured is None or theirs.role == SUPERVISOR:
            return None
        results = dict(self._dial_results)
        # Check every address, not just the configured one: an earlier move may not have been recorded.
        elsewhere = [
            address
            for address, instance in results.items()
            if instance == theirs.instance and address != theirs.address
        ]
        if elsewhere:
            return PeerRefusal(PeerRefusalCode.CONNECTED_ELSEWHERE, theirs.address, elsewhere[0])
        if configured in (theirs.address, own.address) or configured in results:
            return None
        return PeerRefusal(PeerRefusalCode.MOVE_UNVERIFIED, theirs.address, configured)

    def _known(self, instance: Instance) -> Seen | None:
        seen = self._seen.get(instance)
        return seen and seen._replace(acked=self._acked.get(instance, 0))

    def _record_hello(self, theirs: Hello) -> None:
        self._seen.pop(theirs.instance, None)
        non_members = [instance for instance in self._seen if instance not in self._members]
        if len(non_members) >= MAX_NON_MEMBERS:
            del self._seen[non_members[0]]
            self._acked.pop(non_members[0], None)
        self._seen[theirs.instance] = Seen(theirs.incarnation, theirs.start_id, theirs.term)

    def observe(self, instance: Instance, message: object) -> None:
        """Record the term of a Raft message from `instance`."""
        seen = self._seen.get(instance)
        if seen and isinstance(message, _DURABLE_TERM) and message.term > seen.term:
            self._raise_term(instance, message.term)

    def _raise_term(self, instance: Instance, term: int) -> None:
        seen = self._seen.get(instance)
        if seen:
            self._seen[instance] = seen._replace(term=max(term, seen.term))

    def acknowledged(self, acknowledged: Iterable[tuple[Instance, int]]) -> None:
        """Record the highest committed index that each instance has acknowledged as durable.

        Only committed entries count, because a later leader may make the instance truncate the rest.
        """
        known = self._acked
        for instance, index in acknowledged:
            if index > known.get(instance, 0):
                known[instance] = index

    def take(self, members: tuple[Instance, ...], *, committed: bool) -> bytes | None:
        """Return the encoded table to write with the current batch, or None if it is unchanged.

        `members` are those of the latest configuration. Other instances are dropped only once that
        configuration is `committed`, because it can be rolled back until then.
        """
        keep = members if committed else tuple(dict.fromkeys(self._members + members))
        self._members = keep
        table = encode({instance: seen for instance in keep if (seen := self._known(instance))})
        if table == self._stored:
            return None
        self._stored = table
        return table


def encode(table: dict[Instance, Seen]) -> bytes:
    """Encode each row as incarnation, term and acknowledged index (u64 each), instance and start ID."""
    parts = []
    for instance, seen in table.items():
        parts.append(_NUMBERS.pack(seen.incarnation, seen.term, seen.acked))
        parts += [bytes([len(text)]) + text.encode("ascii") for text in (instance, seen.start_id)]
    return b"".join(parts)


def decode(data: bytes) -> dict[Instance, Seen]:
    """Decode the output of `encode`; raise `Malformed` for anything else."""
    table: dict[Instance, Seen] = {}
    offset = 0
    while offset < len(data):
        if offset + _NUMBERS.size > len(data):
            raise Malformed(f"peer table is truncated at byte {offset}")
        incarnation, term, acked = _NUMBERS.unpack_from(data, offset)
        instance, offset = _take_id(data, offset + _NUMBERS.size)
        start_id, offset = _take_id(data, offset)
        table[instance] = Seen(incarnation, start_id, term, acked)
    return table


def _take_id(data: bytes, offset: int) -> tuple[str, int]:
    size = data[offset] if offset < len(data) else 0
    end = offset + 1 + size
    text = data[offset + 1 : end]
    if not 0 < size <= ID_LIMIT or end > len(data) or not text.isascii():
        raise Malformed(f"peer table has an invalid ID at byte {offset}")
    return text.decode("ascii"), end


# How many peers may announce their cluster after connecting. Any others must dial again.
MAX_ANNOUNCEMENTS = 64


class PeerClusters:
    """The cluster IDs that peers announced after connecting. Use only in a tick."""

    def __init__(self) -> None:
        self._announced: dict[str, tuple[int, int, str]] = {}  # instance → incarnation, generation, ID
        self._members: dict[str, None] = {}  # every instance that has been a member since the start

    def receive(self, hello: Hello, body: bytes) -> None:
        """Handle a CLUSTER_ID frame. A `ProtocolError` closes the connection, and the peer redials."""
        if hello.cluster_id:
            return
        if hello.instance not in self._announced and len(self._announced) >= MAX_ANNOUNCEMENTS:
            raise ProtocolError(f"more than {MAX_ANNOUNCEMENTS} peers connected without a cluster ID")
        self._announced[hello.instance] = (hello.incarnation, hello.generation, read_cluster_id(body))

    def set_members(self, configuration: Configuration) -> None:
        """Record the members. Any of them may have led, so its supervisor may send a release."""
        self._members.update((member.instance, None) for member in configuration.members)

    def is_ours(self, hello: Hello, cluster_id: str) -> bool:
        """Return True if the peer that sent `hello` belongs to the cluster `cluster_id`.

        A supervisor announces no cluster. It only releases a leader's term, so its node must have been a
        member.
        """
        if hello.cluster_id:
            return hello.cluster_id == cluster_id
        if hello.role == SUPERVISOR:
            return hello.instance in self._members
        return self._announced.get(hello.instance) == (hello.incarnation, hello.generation, cluster_id)


def read_cluster_id(body: bytes) -> str:
    """Return the ID in a WELCOME or CLUSTER_ID frame; raise `ProtocolError` if it is malformed."""
    cluster_id = body.decode("ascii", "replace")
    if not messages.is_id(cluster_id):
        raise ProtocolError(f"invalid cluster ID length: {len(body)} bytes")
    return cluster_id


# After this many consecutive refusals by one peer, this node stops participating in Raft.
REFUSAL_THRESHOLD = 2
# The number of removed hosts that are remembered, so that their refusals are ignored.
REMOVED_LIMIT = 64


class OwnRefusals:
    """Tracks the peers that refuse this node's data as outdated or copied. Use only in a tick.

    `by` holds the addresses that have done so `REFUSAL_THRESHOLD` times in a row. While it is not empty, this
    node does not participate in Raft.
    """

    def __init__(self) -> None:
        self._refusals: dict[str, int] = {}  # address → refusals in a row, bounded by the dial targets
        self._members: tuple[str, ...] = ()
        self._removed: tuple[str, ...] = ()
        self.by: tuple[str, ...] = ()

    @property
    def reason(self) -> str:
        """The reason why this node must not lead, or ""."""
        return f"{self.by[0]} refuses this node's data as outdated or copied" if self.by else ""

    def accepted(self, address: str) -> None:
        """Record that the peer at `address` accepted a connection."""
        self._refusals.pop(address, None)
        self._update()

    def moved(self, former: str, address: str) -> None:
        """Carry a peer's refusal count over from `former` to its new `address`."""
        if former != address and former in self._refusals:
            self._refusals[address] = self._refusals.pop(former)
            self._update()

    def set_members(self, addresses: tuple[str, ...]) -> None:
        """Record the member addresses of the latest committed configuration."""
        gone = [address for address in self._removed + self._members if address not in addresses]
        self._removed = tuple(dict.fromkeys(gone))[-REMOVED_LIMIT:]
        self._members = addresses
        self._update()

    def _update(self) -> None:
        self.by = tuple(
            address
            for address, count in self._refusals.items()
            if count >= REFUSAL_THRESHOLD and address not in self._removed
        )

    def refused(self, address: str, name: str = "") -> tuple[Decision, ...]:
        """Record a refusal by the peer at `address`, known as `name`; return the decisions to log."""
        known = self.by
        self._refusals[address] = self._refusals.get(address, 0) + 1
        self._update()
        if self.by == known:
            return ()
        return (
            Decision(
                f"{name or abbreviate(address)} reports that this data directory was rolled back or copied",
                "stops voting, acknowledging and leading until that peer accepts it",
            ),
        )
