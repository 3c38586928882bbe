"""Detects a member whose store has diverged from the others (P1.6). Pure.

Every hour the leader appends a COMPARISON entry. Each member takes an image of its store as of that entry,
computes its digest in the background, and sends it to all peers. Equal logs produce equal stores, so
different digests mean memory or disk corruption, or a bug in raftctl. Only members that run the same release
are compared: a bug or its fix may make another release build a different store, and that must not stop a node
during an upgrade.

It takes a majority to determine which store is wrong. Invariant: *a node exits only if a connected majority
of the voters agrees on a digest other than its own.* That majority keeps running, so the cluster keeps its
quorum. Without such a majority no node exits, because any of them may hold the correct data.

etcd has a similar check (https://etcd.io/docs/v3.5/op-guide/data_corruption/).
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from typing import Callable, NamedTuple

from raftctl.cluster.hello import STORE_DIGEST
from raftctl.raft.configuration import Configuration
from raftctl.raft.inputs import Decision
from raftctl.raft.messages import INDEX, Instance
from raftctl.raft.quorum import is_quorum
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.quantities import HOUR

EVERY_NS = HOUR

_DIGEST = struct.Struct("!QI")


class Digest(NamedTuple):
    """The checksum of the store's image as of entry `index`."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    checksum: int


def encode_digest(digest: Digest) -> bytes:
    """Return the body of a STORE_DIGEST frame."""
    return _DIGEST.pack(*digest)


def read_digest(body: bytes) -> Digest:
    """Decode a STORE_DIGEST frame; raise `ProtocolError` if it is malformed."""
    if len(body) != _DIGEST.size:
        raise ProtocolError(f"invalid store digest length: {len(body)} bytes")
    digest = Digest(*_DIGEST.unpack(body))
    if digest.index not in INDEX.values:
        raise ProtocolError(f"store digest has invalid index {digest.index}")
    return digest


class Drift(NamedTuple):
    """The members in `others` had a different store than this node, most recently at entry `index`.

    `agreeing` lists the members that have the same store and include a majority of the voters. It is empty if
    there is no such group, or if digests are still missing.
    """

    index: int  # type: ignore[assignment]  # shadows tuple.index
    others: tuple[Instance, ...]
    agreeing: tuple[Instance, ...]


class StoreComparison:
    """Compares the latest digests of the members. Use only in a tick."""

    def __init__(self, own: Instance, send: Callable[[int, bytes], None], every: int = EVERY_NS) -> None:
        """`send(kind, body)` sends a frame to all connected peers. `every` is the interval in ns."""
        self._own = own
        self._send = send
        self._every = every
        self._since: Instant | None = None  # the last comparison, or the start
        self._digests: dict[Instance, Digest] = {}
        self.is_busy = False  # this node's digest is being computed
        self.drift: Drift | None = None

    def is_due(self, now: Instant, *, leads: bool) -> bool:
        """Return True if this node should append a COMPARISON entry now. Call at least once a second."""
        self._since = self._since or now
        if not leads or now.since(self._since) < self._every:
            return False
        self._since = now
        return True

    def start(self, now: Instant) -> None:
        """Record that a COMPARISON entry was applied. The caller computes the digest and calls `digested`."""
        self._since = now
        self.is_busy = True

    @property
    def own_frame(self) -> tuple[int, bytes] | None:
        """The kind and body of the frame with this node's latest digest, if there is one.

        It is sent on every new connection, because the peer may have missed the last comparison.
        """
        digest = self._digests.get(self._own)
        return (STORE_DIGEST, encode_digest(digest)) if digest else None

    def digested(self, digest: Digest) -> None:
        """Record the digest of this node's store and send it to all peers."""
        self._digests[self._own] = digest
        self.is_busy = False
        self._send(STORE_DIGEST, encode_digest(digest))

    def observe(self, member: Instance, body: bytes) -> None:
        """Handle a STORE_DIGEST frame from a member that runs this release. Raises `ProtocolError`."""
        self._digests[member] = read_digest(body)

    def check(self, configuration: Configuration, connected: Collection[Instance]) -> bool:
        """Compare the known digests; return True if `drift` has changed.

        Only `connected` members count toward a majority, because the cluster must be able to rely on them if
        this node exits. Digests of other entries are ignored, so a difference stands until the member sends
        an equal digest or is replaced.
        """
        members = [member.instance for member in configuration.members]
        before = self.drift
        self._digests = {member: self._digests[member] for member in members if member in self._digests}
        own = self._digests.get(self._own)
        if own is None:
            return False
        checksums = {
            member: digest.checksum for member, digest in self._digests.items() if digest.index == own.index
        }
        differing = [member for member, checksum in checksums.items() if checksum != own.checksum]
        pending = [
            member
            for member in (before.others if before else ())
            if member in members and member not in checksums
        ]
        if differing:
            # The members that agreed may have moved on to the next entry already.
            seen = before.agreeing if before and before.index == own.index else ()
            available = {
                member: checksum
                for member, checksum in checksums.items()
                if member == self._own or member in connected
            }
            self.drift = Drift(own.index, (*differing, *pending), _agreeing(available, configuration) or seen)
        elif pending and before:
            self.drift = before._replace(others=tuple(pending))
        else:
            self.drift = None
        return self.drift != before

    def exit_reason(self, name: Callable[[Instance], str]) -> str:
        """Return why this node must exit, or "" unless a majority of the voters agrees on another store."""
        if self.drift is None or not self.drift.agreeing or self._own in self.drift.agreeing:
            return ""
        return (
            f"this node's store differs at entry {self.drift.index} from that of the majority "
            f"({_names(self.drift.agreeing, name)})"
        )

    def decisions(self, name: Callable[[Instance], str]) -> tuple[Decision, ...]:
        """Return the log lines about `drift` for a node that keeps running; () if there is no drift."""
        if self.drift is None:
            return ()
        index, others, agreeing = self.drift
        effect = "keeps running: " + ("a majority agrees with it" if agreeing else "no majority agrees yet")
        return (Decision(f"the store on {_names(others, name)} differs at entry {index}", effect),)


def _names(instances: tuple[Instance, ...], name: Callable[[Instance], str]) -> str:
    return " and ".join(sorted(map(name, instances)))


def _agreeing(checksums: dict[Instance, int], configuration: Configuration) -> tuple[Instance, ...]:
    holders: dict[int, list[Instance]] = {}
    for member, checksum in checksums.items():
        holders.setdefault(checksum, []).append(member)
    return next((tuple(group) for group in holders.values() if is_quorum(group, configuration.voters)), ())
