"""Carries `Duplicates` between the servers' resource controllers; see `failover/duplicates.py`. Pure."""

from __future__ import annotations

from raftctl.cluster.hello import DUPLICATES
from raftctl.cluster.peers.registry import Peers
from raftctl.cluster.records import decode_record, encode_record
from raftctl.failover.model import NOTICE_INTERVAL_NS, Duplicates, PeerDuplicates
from raftctl.raft.core import Core
from raftctl.raft.messages import Instance
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import LONG_AGO, Instant

# A node advances at least once a second, so this outlasts one lost frame.
_HEARD_NS = 2_500_000_000


class DuplicateExchange:
    """Call only within a tick. `asked` and `servers` are for the `ClusterView`."""

    def __init__(self, own: Instance, core: Core, peers: Peers) -> None:
        self._own = own
        self._core = core
        self._peers = peers
        self._sent = Duplicates()
        self._repeat_at = LONG_AGO
        self._received: dict[Instance, tuple[Duplicates, Instant]] = {}
        self.asked: tuple[str, ...] = ()
        self.servers: tuple[PeerDuplicates, ...] = ()

    def connected(self, address: str) -> None:
        if self._sent != Duplicates():
            self._peers.transport.to(address, DUPLICATES, encode_record(self._sent))

    def receive(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a DUPLICATES frame; raise `ProtocolError` if it is malformed."""
        duplicates = decode_record(Duplicates, body)
        if not all(name.isascii() and name.isprintable() for name in duplicates.wanted or ()):
            raise ProtocolError("invalid unit name")
        if not (self._is_server(instance) and self._is_server(self._own)):
            return
        self.asked = self.asked if duplicates.wanted is None else duplicates.wanted
        # A restarted supervisor has yet to look, so only a check that finds nothing ends a duplicate.
        before, _ = self._received.get(instance, (Duplicates(), now))
        kept = (name for name in before.running if name in self.asked and name not in duplicates.checked)
        self._received[instance] = (
            duplicates._replace(running=(*duplicates.running, *kept)),
            now.plus(_HEARD_NS),
        )

    def advance(self, now: Instant, duplicates: Duplicates) -> None:
        """Send this host's `duplicates` when they change, and repeatedly while they name a unit."""
        if duplicates != self._sent or (any(duplicates) and now.reached(self._repeat_at)):
            self._sent = duplicates
            self._repeat_at = now.plus(NOTICE_INTERVAL_NS)
            self._peers.transport.announce(DUPLICATES, encode_record(duplicates))
        self.asked = self.asked if duplicates.wanted is None else duplicates.wanted
        self._received = {each: last for each, last in self._received.items() if self._is_server(each)}
        connected = [each.hello.instance for each in self._peers.reached.values()]
        servers = []
        for instance in filter(self._is_server, sorted({*connected, *self._received})):
            last, until = self._received.get(instance, (Duplicates(), now))
            is_heard = any(last) and not now.reached(until)
            servers.append(PeerDuplicates(self._core.name(instance), last, is_heard, instance in connected))
        self.servers = tuple(servers)

    def _is_server(self, instance: Instance) -> bool:
        is_member = self._core.configuration.find(instance) is not None
        return is_member and not self._core.is_witness(instance)
