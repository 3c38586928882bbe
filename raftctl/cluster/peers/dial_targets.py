"""Decides which addresses a node dials. Pure.

A node dials:

- the members, both at their configured address and where they were last seen;
- the `clusterNodes` list, because a listed host may belong to another cluster (`split_brain.py`);
- the nodes needed for a bootstrap, a join or a removal;
- for a limited time, former members and non-members that have sent it messages.
"""

from __future__ import annotations

from raftctl.cluster.peers.admission import SUPERSEDED
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.inputs import View
from raftctl.raft.messages import ORIGIN, Instance
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND

# A caller is a former member, or a non-member that sends messages. It is dialed to notify it of its removal,
# or to learn whether it refuses this node. These limit how many are dialed at once, and for how long after
# the last message or the removal.
CALLER_LIMIT = 16
CALLER_NS = 10 * SECOND
# The number of instances whose last known address is remembered.
ADDRESS_LIMIT = 64


class DialTargets:
    """The addresses to dial. Use only in a tick."""

    def __init__(self, own_address: str, listed: tuple[str, ...], own_instance: Instance = "") -> None:
        self._own = own_address
        self._own_instance = own_instance
        self._listed = listed
        self._addresses: dict[Instance, str] = {}
        self._introduced: tuple[str, ...] = ()
        self._callers: dict[str, Instant] = {}
        self._configuration = NO_MEMBERS
        self._targets: tuple[str, ...] = ()

    def locate(self, instance: Instance, address: str) -> str:
        """Record that `instance` is at `address`; return its previously known address."""
        member = self._configuration.find(instance)
        former = self._addresses.pop(instance, member.address if member else address)
        if len(self._addresses) >= ADDRESS_LIMIT:
            del self._addresses[next(iter(self._addresses))]
        self._addresses[instance] = address
        return former

    def add_leader(self, address: str) -> None:
        """Dial the leader at `address`, which sends messages before this node has a configuration."""
        self._introduced = (address,)

    def called(self, now: Instant, address: str) -> None:
        """Start dialing the non-member at `address`, which has sent this node a message."""
        if address in self._callers or len(self._callers) < CALLER_LIMIT:
            self._callers[address] = now

    def refused_by(self, now: Instant, address: str, code: bytes) -> None:
        """Dial the node at `address` if it dialed this node and then refused it as outdated.

        Only refusals of outgoing connections count (`admission.OwnRefusals`).
        """
        if any(code == known.value.encode() for known in SUPERSEDED):
            self.called(now, address)

    @property
    def due(self) -> Instant | None:
        """When the oldest caller expires; None if there are no callers."""
        return min(self._callers.values()).plus(CALLER_NS) if self._callers else None

    def disconnected(self) -> None:
        """Record that all connections were closed, so that `changed` returns the targets again."""
        self._targets = ()

    def changed(
        self, now: Instant, view: View, needed: tuple[str, ...], only: tuple[str, ...] | None = None
    ) -> tuple[str, ...] | None:
        """Return the addresses to dial, or None if they are unchanged since the last call.

        `needed` are dialed in addition to the members. If `only` is given, it replaces all other addresses. A
        removed node dials nothing.
        """
        if view.configuration is not self._configuration:
            for member in self._configuration.members:
                is_gone = view.configuration.find(member.instance) is None
                if is_gone and view.configuration.at_address(member.address) is None:
                    self.called(now, member.address)
            self._configuration = view.configuration
        if self._callers:
            self._callers = {
                address: at for address, at in self._callers.items() if now.since(at) < CALLER_NS
            }
        # Skip this node's previous address. A node there is another instance, or a copy for the peers to
        # refuse.
        others = [member for member in view.configuration.members if member.instance != self._own_instance]
        members = tuple(member.address for member in others)
        members += tuple(self._addresses.get(member.instance, member.address) for member in others)
        if not view.configuration.members:
            members = self._listed + self._introduced
        wanted = members + tuple(self._callers) + needed
        if view.removed != ORIGIN:
            wanted = ()
        wanted = wanted if only is None else only
        targets = tuple(sorted({address: None for address in wanted if address != self._own}))
        if targets == self._targets:
            return None
        self._targets = targets
        return targets
