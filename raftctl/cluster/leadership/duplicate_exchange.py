"""Carries `Copies` between the resource controllers of the servers; see `failover/duplicates.py`. Pure."""

from __future__ import annotations

from raftctl.cluster.hello import COPIES
from raftctl.cluster.peers.registry import Peers
from raftctl.cluster.records import decode_record, encode_record
from raftctl.failover.model import NOTICE_INTERVAL_NS, Copies, PeerCopies
from raftctl.raft.core import Core
from raftctl.raft.messages import Instance
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import LONG_AGO, Instant

# A node advances at least once a second, so this outlasts one lost frame.
_HEARD_NS = 2_500_000_000


class CopyExchange:
    """Call only within a tick. `asked` and `servers` are for the `ClusterView`."""

    def __init__(self, own: Instance, core: Core, peers: Peers) -> None:
        self._own = own
        self._core = core
        self._peers = peers
        self._sent = Copies()
        self._repeat_at = LONG_AGO
        self._received: dict[Instance, tuple[Copies, Instant]] = {}
        self.asked: tuple[str, ...] = ()
        self.servers: tuple[PeerCopies, ...] = ()

    def connected(self, address: str) -> None:
        if self._sent != Copies():
            self._peers.transport.to(address, COPIES, encode_record(self._sent))

    def receive(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a COPIES frame; raise `ProtocolError` if it is malformed."""
        copies = decode_record(Copies, body)
        if not all(name.isascii() and name.isprintable() for name in copies.wanted or ()):
            raise ProtocolError("invalid unit name")
        if not (self._is_server(instance) and self._is_server(self._own)):
            return
        self.asked = self.asked if copies.wanted is None else copies.wanted
        # A restarted supervisor has yet to look, so only a check that finds nothing ends a copy.
        before, _ = self._received.get(instance, (Copies(), now))
        kept = (name for name in before.running if name in self.asked and name not in copies.checked)
        self._received[instance] = copies._replace(running=(*copies.running, *kept)), now.plus(_HEARD_NS)

    def advance(self, now: Instant, copies: Copies) -> None:
        """Send this host's `copies` when they change, and repeatedly while they name a unit."""
        if copies != self._sent or (any(copies) and now.reached(self._repeat_at)):
            self._sent = copies
            self._repeat_at = now.plus(NOTICE_INTERVAL_NS)
            self._peers.transport.announce(COPIES, encode_record(copies))
        self.asked = self.asked if copies.wanted is None else copies.wanted
        self._received = {each: last for each, last in self._received.items() if self._is_server(each)}
        able = [each.hello.instance for each in self._peers.reached.values() if each.hello.answers_copies]
        servers = []
        for instance in filter(self._is_server, sorted({*able, *self._received})):
            last, until = self._received.get(instance, (Copies(), now))
            is_heard = any(last) and not now.reached(until)
            servers.append(PeerCopies(self._core.name(instance), last, is_heard, instance in able))
        self.servers = tuple(servers)

    def _is_server(self, instance: Instance) -> bool:
        is_member = self._core.configuration.find(instance) is not None
        return is_member and not self._core.is_witness(instance)
