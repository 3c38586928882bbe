"""Distinguishes a member that has moved to a new address from a copy of its data directory. Pure.

A member is an instance (P7.1), so a node keeps its data and membership when its address changes. A copy of
its data directory looks exactly the same. Invariant: *while a member is reachable, no other process with its
data directory votes, and its recorded address does not change.* Three rules maintain this:

1. A node whose address differs from the recorded one first dials only the recorded address. If it reaches its
   own instance there, it is a copy, and stays out of the cluster until it exits (`FormerAddress`).
2. A peer accepts such a node only if its own last dial of the recorded address failed or reached another
   instance (`admission.SeenPeers`). It refuses the node until that dial has a result.
3. The leader records a new address only after dialing it and reaching the instance there (`relocated`).

The entry that records addresses does not change the voters, so the quorums stay the same.

While the original is down or partitioned, a copy cannot be distinguished from a move. The copy then takes
over the membership, and the peers refuse the original when it returns.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode, SeenPeers
from raftctl.raft.configuration import Configuration, configuration
from raftctl.raft.core import Core
from raftctl.raft.inputs import Decision
from raftctl.raft.messages import ORIGIN, Instance


class FormerAddress:
    """Probes the address that the cluster had recorded for this node at startup. Use only in a tick.

    It also passes the result of every dial to `SeenPeers`, and makes it refuse connections during the probe.

    `address` must be dialed before all others; it is "" if there is nothing left to check. `is_copy` means
    that this node's own instance responded there. A refusal by another member at that address only proves
    that this node has moved.
    """

    def __init__(self, own_instance: Instance, own_address: str, core: Core, seen_peers: SeenPeers) -> None:
        known = core.configuration
        member = known.find(own_instance)
        # In a single-node cluster there is no peer that a copy could mislead.
        has_moved = (
            member is not None
            and member.address != own_address
            and len(known.members) > 1
            and core.view().removed == ORIGIN
        )
        self.address = member.address if member and has_moved else ""
        self.is_copy = False
        self._own_address = own_address
        self._seen_peers = seen_peers
        seen_peers.closed = self.refusal
        seen_peers.set_members(known)

    @property
    def refusal(self) -> PeerRefusal | None:
        """Why this node currently refuses all connections; None if it accepts them."""
        code = PeerRefusalCode.ORIGINAL_RUNNING if self.is_copy else PeerRefusalCode.CHECKING_MOVE
        return PeerRefusal(code, self._own_address, self.address) if self.address else None

    @property
    def targets(self) -> tuple[str, ...] | None:
        """The only addresses that this node may dial; None if it dials the members as usual."""
        if self.is_copy:
            return ()
        return (self.address,) if self.address else None

    def connected(self, address: str, instance: Instance) -> tuple[Decision, ...]:
        """Record that a dial of `address` reached `instance`; return the decisions to log."""
        return self._dialed(address, instance, is_copy=False)

    def disconnected(
        self, address: str, generation: int, exclusion: PeerRefusalCode | None
    ) -> tuple[Decision, ...]:
        """Record a closed connection, or a failed dial if `generation` is 0."""
        if generation:
            self._seen_peers.disconnected(address)
            return ()
        return self._dialed(address, "", is_copy=exclusion is PeerRefusalCode.COPY)

    def _dialed(self, address: str, instance: Instance, *, is_copy: bool) -> tuple[Decision, ...]:
        self._seen_peers.dialed(address, instance)
        if address != self.address or self.is_copy:
            return ()
        self.is_copy = is_copy
        self.address = address if is_copy else ""
        self._seen_peers.closed = self.refusal
        if is_copy:
            return (Decision(f"{address} is using this data directory", "is a copy, and stays inactive"),)
        return (Decision(f"{address} is not using this data directory", "has moved, and rejoins"),)


def relocated(known: Configuration, addresses: Mapping[Instance, str]) -> Configuration | None:
    """Return the configuration with each member at its current address, or None if nothing changes.

    `addresses` maps each instance to where it was reached. Two members may have swapped addresses, so all
    moves are recorded at once. A move is deferred while its new address belongs to a member that has not been
    reached elsewhere.
    """
    wanted = {member.instance: addresses.get(member.instance, member.address) for member in known.members}
    while True:
        taken = list(wanted.values())
        waiting = [
            member
            for member in known.members
            if wanted[member.instance] != member.address and taken.count(wanted[member.instance]) > 1
        ]
        if not waiting:
            break
        wanted.update((member.instance, member.address) for member in waiting)
    if all(wanted[member.instance] == member.address for member in known.members):
        return None
    return configuration(
        known.cluster_id, [member._replace(address=wanted[member.instance]) for member in known.members]
    )
