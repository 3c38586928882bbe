"""Finds this host's address in "secondNetwork", listens on it, and keeps track of the peers' addresses there.

A host keeps its address until it has another, also across a restart. Many network managers remove it when the
cable is pulled, and that must look like a lost network, not like a member that never had one. Only removing
the key makes a host and its peers forget it.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Sequence

from raftctl.config.schema import NodeConfig
from raftctl.net.dialer import Dialer, SecondRoutes
from raftctl.net.listener import PeerServer
from raftctl.net.log_limit import LogLimiter
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.server.resolver import PeerAddresses
from raftctl.util.addresses import is_in_subnet
from raftctl.util.errors import UsageError, not_none

POLL_S = 1.0
# Pings keep an idle network watched. Their interval is a tenth of `election min`, within these bounds.
_PING_S = (0.1, 0.5)
# How many peers' addresses are remembered. A peer may connect before it is a member, or never become one.
_PEERS_LIMIT = 64

_log = logging.getLogger(__name__)


def find_second_address(node: NodeConfig, last: str = "") -> str:
    """Return the address that this host has in "secondNetwork", or "". Prefers `last`, and skips VIPs.

    Blocks while a network driver holds the kernel's lock. Raises `OSError`.
    """
    with contextlib.closing(RouteSocket()) as kernel:
        assigned = kernel.addresses()
    usable = [each for each in assigned if _may_be_own(node, each.placed.address) and not each.is_vip]
    # The kernel lists a primary IPv4 address first, but a temporary IPv6 address before a static one.
    usable.sort(
        key=lambda each: (each.placed.address != last, ":" in each.placed.address and not each.is_permanent)
    )
    return usable[0].placed.address if usable else ""


def _may_be_own(node: NodeConfig, ip: str) -> bool:
    return is_in_subnet(ip, node.second_network) and all(ip != vip.address for vip in node.virtual_addresses)


class SecondNetwork:
    """Passes the addresses to the dialer, the listener and the resolver. Thread-safe, and never blocks."""

    def __init__(self, config: NodeConfig, dialer: Dialer, resolver: PeerAddresses) -> None:
        self._config = config
        self._dialer = dialer
        self._resolver = resolver
        self._server: PeerServer | None = None
        self._lock = threading.Lock()
        remembered = resolver.second
        self._own = next((own for own, _ in remembered.values()), "")
        self._peers = {address: ip for address, (_, ip) in remembered.items()}
        self._members: Sequence[str] = ()
        self._log_limiter = LogLimiter(_log)
        self._logged = ""
        self._changed = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="second-network", daemon=True)
        self._publish()

    def start(self, server: PeerServer) -> None:
        self._server = server
        self.reload(self._config)

    def reload(self, config: NodeConfig) -> None:
        with self._lock:
            self._config = config
            self._publish()
            if self._server and config.second_network and self._thread.ident is None:
                self._thread.start()
        self._changed.set()

    def set_members(self, members: Sequence[str]) -> None:
        self._members = members

    def note(self, address: str, ip: str | None) -> None:
        """Record what the peer at `address` has announced, also without the key, which a reload may add."""
        with self._lock:
            if len(self._peers) >= _PEERS_LIMIT:
                self._peers = {each: self._peers[each] for each in self._members if each in self._peers}
            self._peers[address] = ip or ""
            self._publish()

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()

    def _publish(self) -> None:
        config = self._config
        own = self._own = self._own if _may_be_own(config, self._own) else ""
        peers = {address: ip for address, ip in self._peers.items() if own and _may_be_own(config, ip)}
        ping_s = min(max(config.election_min_ns / 1e10, _PING_S[0]), _PING_S[1])
        self._dialer.set_second(SecondRoutes(own, peers, ping_s) if config.second_network else None)
        # A notice to an address that both hosts have, such as Docker's, would look like one from a copy.
        self._resolver.set_second({address: (own, ip) for address, ip in peers.items() if ip != own})

    def _run(self) -> None:
        while not self._is_closed:
            self._changed.clear()
            try:
                self._refresh()
            except (OSError, UsageError) as error:
                self._logged = ""
                self._log_limiter.problem("", str(error), f"cannot use the second network: {error}")
            self._changed.wait(POLL_S if self._config.second_network else None)

    def _refresh(self) -> None:
        found = find_second_address(self._config, self._own)
        # Listen first, because the peers dial as soon as they know the address.
        try:
            not_none(self._server).listen_on_second(found)
        finally:
            with self._lock:
                self._own = found or self._own
                self._publish()
        subnet = self._config.second_network
        line = f"this host has {found or 'no address'} on the second network {subnet}"
        if subnet and line != self._logged:
            self._logged = line
            self._log_limiter.problem("", line, line, logging.INFO)
