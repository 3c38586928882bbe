"""Routes a node's outgoing messages to the right connection. Pure.

Each pair of nodes has two connections: a node writes to the one that it dialed, and only reads from the
other. Messages are dropped while there is no connection. Raft retransmits its own. If a response is lost, the
client gets an "unknown outcome" error at its timeout or when the leader changes.
"""

from __future__ import annotations

from raftctl.cluster.hello import FORWARD, FORWARD_REPLY, NOTICE, RAFT, Outbound
from raftctl.cluster.peers.admission import OwnRefusals
from raftctl.cluster.ports import Ports
from raftctl.cluster.store.requests import NodeResponse, encode_reply
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import Instance, Message
from raftctl.raft.wire_format import encode_message
from raftctl.util.addresses import Address, parse

# Raft messages up to this size overtake bulk data, because a late heartbeat would cause an election. Appends
# with entries stay in order: a peer rejects one that arrives early, and both would be resent.
URGENT_BYTES = 512


class Transport:
    """Sends the frames of one node. Use only in a tick."""

    def __init__(
        self, own_address: str, ports: Ports, reached: dict[str, Outbound], own_refusals: OwnRefusals
    ) -> None:
        self._own = own_address
        self._ports = ports
        self._reached = reached
        self._own_refusals = own_refusals
        self._members: dict[Instance, Address] = {}  # where each instance was reached
        self._last: tuple[Message | None, bytes] = None, b""

    def connected(self, address: str, reached: Outbound) -> None:
        """Record a new connection. It replaces any connection to the same instance at an old address."""
        self._reached.pop(self.address_of(reached.hello.instance) or "", None)
        self._reached[address] = reached
        self._index()

    def disconnected(self, address: str) -> Outbound | None:
        """Record that `address` is disconnected; return the connection that was lost, if any."""
        lost = self._reached.pop(address, None)
        self._index()
        return lost

    def _index(self) -> None:
        self._members = {reached.hello.instance: parse(address) for address, reached in self._reached.items()}

    def address_of(self, instance: Instance) -> str | None:
        """Return the address at which `instance` is connected, or None."""
        address = self._members.get(instance)
        return None if address is None else str(address)

    def leader_address(self, view: View) -> str | None:
        """Return the leader's current address, which may not be in the configuration yet."""
        if view.role == LEADER:
            return self._own
        return view.leader and self.address_of(view.leader) or view.leader_address

    def second_address(self, address: str) -> str:
        """Return the address of that peer on the second network, or ""."""
        ip = self._ports.second_ip(address)
        return ip and str(Address(ip, parse(address).port))

    def to(self, address: str, kind: int, body: bytes, *, urgent: bool = True) -> bool:
        return self._ports.send(parse(address), kind, body, urgent)

    def raft(self, peer: Instance, message: Message) -> None:
        """Send `message`; the same object for several peers, such as an append, is encoded once."""
        address = self._members.get(peer)
        if address is None or self._own_refusals.by:
            return
        if message is not self._last[0]:
            self._last = message, encode_message(message)
        body = self._last[1]
        is_urgent = len(body) <= URGENT_BYTES and not getattr(message, "entries", ())
        self._ports.send(address, RAFT, body, is_urgent)

    def to_all(self, kind: int, body: bytes) -> None:
        """Send a non-urgent frame to all connected peers."""
        for address in self._reached:
            self.to(address, kind, body, urgent=False)

    def announce(self, kind: int, body: bytes) -> None:
        """Send a frame to all connected peers, ahead of any later Raft message."""
        for address in self._reached:
            self.to(address, kind, body)

    def forward(self, address: str, body: bytes) -> bool:
        """Forward a client request to the leader at `address`; return False if it is not connected."""
        return address in self._reached and self.to(address, FORWARD, body, urgent=False)

    def reply(self, origin: tuple[str, int], response: NodeResponse) -> None:
        """Respond to a forwarded request. `origin` is the forwarder's address and its token."""
        address, token = origin
        self.to(address, FORWARD_REPLY, encode_reply(token, response), urgent=False)

    def send_notice(self, view: View | None, body: bytes) -> None:
        """Send the state of this host's resources to the leader of `view`, or to all peers if it is None."""
        for address in self._reached if view is None else (view.leader and self.address_of(view.leader),):
            if address and address in self._reached:
                self.to(address, NOTICE, body)
