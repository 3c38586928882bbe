"""Cluster membership: configuration entries and the rules for changing them.

A configuration takes effect when it is appended, not when it is committed (dissertation §4.1), and each
change adds or removes at most one voter. Entry 1 of every log is the bootstrap configuration.

Invariant: *if a node's latest configuration takes away its vote, that entry is committed.* Three rules ensure
this:

- A leader never removes itself. It transfers leadership, and its successor removes it.
- A voter is never demoted to learner. It can be removed and then added as a learner.
- A removed node receives no more entries (`leader.add_progress`), and cannot be added again until the removal
  is committed.

Without the invariant, the node with the most up-to-date log might be barred from campaigning while all other
candidates need its vote, and the cluster would deadlock with every voter running. With it, the most
up-to-date voter of the last committed configuration is also a voter in its own configuration, and can win.
Dissertation §4.2.2 instead lets a server campaign and lead outside its own configuration. That requires a
second rule for who may campaign, based on a commit index that can be lost in a restart.

A removed node never sees its removal in its log, so it times out and requests votes (dissertation §4.2.3;
pitfall 3.10). Members reply with `Removed`: a committed configuration without that node, and a committed
position at which it applies. The node accepts the notice only if that position is later than both its own
latest configuration entry and its log's base, which rules out notices from members that have not yet seen it
join. It then stops campaigning. The notice is persisted, and only an entry that adds the node again clears
it.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from raftctl.raft.messages import ORIGIN, Instance, Removed, is_id
from raftctl.util.addresses import is_canonical
from raftctl.util.errors import Malformed, require
from raftctl.util.instants import Instant
from raftctl.util.refusals import RefusalReason

if TYPE_CHECKING:
    from raftctl.raft.core_state import RaftState

_COUNT = struct.Struct("!H")
_VOTER = 1


class Member(NamedTuple):
    """A cluster member. Peers dial `address`. A member that is not a `voter` is a learner."""

    instance: Instance
    address: str
    voter: bool


class Configuration(NamedTuple):
    """The members of a cluster, sorted by instance."""

    cluster_id: str
    members: tuple[Member, ...]

    @property
    def voters(self) -> tuple[Instance, ...]:
        return tuple(member.instance for member in self.members if member.voter)

    def find(self, instance: Instance) -> Member | None:
        for member in self.members:
            if member.instance == instance:
                return member
        return None

    def at_address(self, address: str) -> Member | None:
        return next((member for member in self.members if member.address == address), None)

    def is_voter(self, instance: Instance) -> bool:
        member = self.find(instance)
        return member is not None and member.voter

    def replaced(
        self, *, without: Instance | None = None, with_member: Member | None = None
    ) -> Configuration:
        """Return a copy with one member removed, one member added or updated, or both."""
        removed = {without, with_member.instance if with_member else None}
        kept = [member for member in self.members if member.instance not in removed]
        return configuration(self.cluster_id, kept + ([with_member] if with_member else []))


NO_MEMBERS = Configuration("", ())


def configuration(cluster_id: str, members: Collection[Member]) -> Configuration:
    """Build a configuration. Members are sorted so that equal configurations encode identically."""
    ordered = tuple(sorted(members))
    instances = {member.instance for member in ordered}
    require(len(instances) == len(ordered), "duplicate instance in configuration", ordered)
    return Configuration(cluster_id, ordered)


def _text(value: str) -> bytes:
    raw = value.encode()
    require(len(raw) < 65536, "string too long for a configuration", value)
    return _COUNT.pack(len(raw)) + raw


def encode(value: Configuration) -> bytes:
    """Encode a CONFIGURATION entry: cluster ID, member count, then each role, instance and address."""
    parts = [_text(value.cluster_id), _COUNT.pack(len(value.members))]
    for member in value.members:
        parts += [bytes([_VOTER if member.voter else 0]), _text(member.instance), _text(member.address)]
    return b"".join(parts)


# Cached because bootstrap decodes the same bytes repeatedly.
@functools.lru_cache(16)
def decode(body: bytes) -> Configuration:
    """Decode a CONFIGURATION entry. Raise `Malformed` unless `encode` could have produced it."""
    offset = 0

    def take(size: int) -> bytes:
        nonlocal offset
        if offset + size > len(body):
            raise Malformed(f"configuration is truncated: expected {size} bytes at offset {offset}")
        offset += size
        return body[offset - size : offset]

    def text() -> str:
        try:
            return take(*_COUNT.unpack(take(_COUNT.size))).decode()
        except UnicodeDecodeError as error:
            raise Malformed(f"configuration has invalid UTF-8 before byte {offset}") from error

    cluster_id = text()
    (count,) = _COUNT.unpack(take(_COUNT.size))
    members = []
    for _ in range(count):
        role = take(1)[0]
        if role > _VOTER:
            raise Malformed(f"configuration has unknown role {role}")
        members.append(Member(text(), text(), role == _VOTER))
    if offset != len(body):
        raise Malformed(f"configuration has {len(body) - offset} trailing bytes")
    if sorted({member.instance for member in members}) != [member.instance for member in members]:
        raise Malformed("configuration has duplicate or unsorted members")
    return Configuration(cluster_id, tuple(members))


@functools.lru_cache(16)
def check(body: bytes) -> None:
    """Validate a configuration received from a peer, and raise `Malformed` if it is invalid.

    The check is strict because ids and addresses are passed to hooks.
    """
    found = decode(body)
    if not found.voters:
        raise Malformed("configuration without a voter")
    if not all(map(is_id, (found.cluster_id, *[member.instance for member in found.members]))):
        raise Malformed("configuration has an invalid ID")
    if not all(is_canonical(member.address) for member in found.members):
        raise Malformed("configuration has an invalid address")


def why_no_change(state: RaftState, wanted: Configuration) -> RefusalReason | None:
    """Return why this node cannot append `wanted` now, or None.

    The leader must first commit an entry of its own term, or disjoint majorities could commit two different
    changes (the single-server change bug of 2015). The previous change must be committed too.
    """
    leading = state.leading
    if leading is None or state.stopping:
        return RefusalReason.NO_LEADER
    if state.commit_index < leading.term_start or state.configuration_index > state.commit_index:
        return RefusalReason.BUSY
    if leading.transfer:
        return RefusalReason.BUSY  # the successor would never catch up
    before = dict.fromkeys(state.configuration.voters)
    after = dict.fromkeys(wanted.voters)
    removed = [voter for voter in before if voter not in after]
    changed = removed + [voter for voter in after if voter not in before]
    if len(changed) > 1 or wanted.cluster_id != state.configuration.cluster_id:
        return RefusalReason.INVALID_CHANGE
    if state.own not in after or any(wanted.find(voter) for voter in removed):
        return RefusalReason.INVALID_CHANGE  # an uncommitted entry must not cost a node its vote
    return None


def removal_notice(state: RaftState, peer: Instance) -> Removed | None:
    """Return a removal notice for `peer`, or None unless its removal is known to be committed."""
    if not state.configuration.members or state.configuration.find(peer):
        return None
    if state.configuration_index > state.commit_index or state.is_installing:
        return None  # the configuration may still be truncated, or is not yet durable
    return Removed(state.log.position(state.commit_index), encode(state.configuration))


def notify_if_removed(state: RaftState, peer: Instance) -> None:
    """Send a removal notice to the candidate `peer` if it has been removed."""
    message = removal_notice(state, peer)
    if message:
        state.send_now(peer, message)


def receive_removed(state: RaftState, now: Instant, peer: Instance, message: Removed) -> None:
    """Stop campaigning if `message` proves that this node has been removed."""
    found = decode(message.configuration)
    if state.hard.removed != ORIGIN or not _proves_removal(state, message, found):
        return
    state.decide(f"{state.name(peer)} reports removal as of {message.position}", "stops campaigning")
    state.set_hard(removed=message.position)
    state.become_follower(now, state.term, None)


def _proves_removal(state: RaftState, message: Removed, found: Configuration) -> bool:
    own = state.configuration
    # Our configuration is valid at least up to the log's base, so an earlier position proves nothing.
    known = max(state.configuration_index, state.log.base.index)
    return (
        own.find(state.own) is not None
        and own.cluster_id == found.cluster_id
        and found.find(state.own) is None
        and message.position > state.log.position(known)
    )
