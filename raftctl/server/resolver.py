"""Periodically resolves the host names of the peers and of this node.

A name may not resolve while a host is booting, and may later point to another host. Lookups can hang, so they
run on their own thread, and the dialer uses the cached results. The peers' addresses are sent to the
supervisor, which may have to release this node's term (P4). They are also saved in the data directory for
`after-stop` and the next start, along with the member names for `recover`. After each pass the node also
starts listening on any new addresses of its own name.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Mapping, Sequence
from typing import Callable

from raftctl import ipc
from raftctl.net.endpoints import SocketAddress, known_ips, resolve, second_routes, socket_addresses
from raftctl.net.log_limit import LogLimiter
from raftctl.storage.side_files import PeerRecord, read_peers, write_peers
from raftctl.util.addresses import Address, packed, parse
from raftctl.util.errors import RaftctlError
from raftctl.util.member_names import member_name

_log = logging.getLogger(__name__)

# How often all names are looked up again.
REFRESH_S = 30.0
# How many peer names are remembered. A peer may connect before it is a member, or never become one.
_NAMES_LIMIT = 64


class PeerAddresses:
    """Resolves and caches the peers' addresses. `notify` sends a message to the supervisor."""

    def __init__(
        self,
        notify: Callable[[ipc.PeersResolved], None],
        own: str,
        data_dir: str,
        resolve_own: Callable[[], None] = lambda: None,
    ) -> None:
        """`resolve_own` is called after each pass; it is `PeerServer.listen_at_new_addresses`."""
        self._notify = notify
        self._own = own
        self._data_dir = data_dir
        self._resolve_own = resolve_own
        self._known = _read_known(data_dir)
        # Address → the peer's socket addresses from the last lookup, which may predate this process.
        self._cache = {
            address: socket_addresses(endpoint["ip"], parse(address).port)
            for address, endpoint in self._known.items()
        }
        self._names = {address: endpoint.get("name", "") for address, endpoint in self._known.items()}
        self._names_lock = threading.Lock()
        # Address → this host's and the peer's IP address on the second network.
        self.second: Mapping[str, tuple[str, str]] = second_routes(self._known.values())
        self._log_limiter = LogLimiter(_log)
        self._changed = threading.Event()
        self._others: tuple[str, ...] = ()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="resolve", daemon=True)

    def set_members(self, members: Sequence[str]) -> None:
        """Set the addresses to resolve and report to the supervisor. Never blocks; use only in a tick."""
        self._others = tuple(address for address in members if address != self._own)
        self._changed.set()
        if self._thread.ident is None:
            self._thread.start()

    def set_name(self, address: str, name: str) -> None:
        """Record the configured name of the peer at `address`, "" for none. Any thread; no disk access."""
        with self._names_lock:
            if self._names.get(address, "") == name:
                return
            if len(self._names) >= _NAMES_LIMIT:
                self._names = {known: self._names[known] for known in self._others if known in self._names}
            self._names[address] = name
        self._changed.set()

    def set_second(self, second: Mapping[str, tuple[str, str]]) -> None:
        """Replace `second`, to be saved and reported too. Any thread; no disk access."""
        if second != self.second:
            self.second = second
            self._changed.set()

    def cached_addresses(self, address: Address) -> list[SocketAddress]:
        """Return the peer's socket addresses from the last lookup, and trigger a new lookup.

        The list is empty if the name has not been resolved yet, or no longer resolves. Any thread; never
        blocks.
        """
        self._changed.set()
        return self._cache.get(str(address), [])

    def close(self) -> None:
        """Ask the thread to exit. A hung lookup delays that."""
        self._closed = True
        self._changed.set()

    def _run(self) -> None:
        records = self._known
        reported: tuple[ipc.PeerEndpoint, ...] | None = None
        while not self._closed:
            self._changed.clear()
            others = self._others
            # Forget former members: their names are no longer looked up, and may return with other addresses.
            self._cache = {address: cached for address, cached in self._cache.items() if address in others}
            # A member whose name does not resolve keeps its last address.
            results = [self._resolve(address, records.get(address)) for address in others]
            endpoints = [endpoint for endpoint in map(self._add_second, others, results) if endpoint]
            records = {endpoint["address"]: endpoint for endpoint in endpoints}
            report = tuple(
                ipc.PeerEndpoint(peer["address"], known_ips(peer), peer["port"], self._name(peer["address"]))
                for peer in endpoints
            )
            # A slow lookup must not bring back former members.
            if report != reported and others is self._others and not self._closed:
                reported = report
                self._notify(ipc.PeersResolved(report))
            if report == reported:
                self._save([{**peer, "name": self._names.get(peer["address"], "")} for peer in endpoints])
            if not self._closed:
                self._resolve_own()
            self._changed.wait(REFRESH_S)

    def _add_second(self, address: str, peer: PeerRecord | None) -> PeerRecord | None:
        plain: PeerRecord = {
            "address": address,
            "ip": peer["ip"] if peer else [],
            "port": parse(address).port,
        }
        second = self.second.get(address)
        return {**plain, "second": list(second)} if second else peer and plain

    def _name(self, address: str) -> str:
        return member_name(address, {one: self._names.get(one, "") for one in (self._own, *self._others)})

    def _resolve(self, address: str, known: PeerRecord | None) -> PeerRecord | None:
        """Return the current IP addresses of the host in `address`, or `known` if the lookup fails."""
        try:
            found = resolve(parse(address))
        except OSError as error:
            if error.errno != socket.EAI_AGAIN:
                self._cache.pop(address, None)  # the name is unknown, and the dial must report that
            if known is None:
                self._log_limiter.problem(
                    address,
                    str(error),
                    f"cannot resolve {address} ({error}); the "
                    "supervisor cannot notify that peer if this node crashes",
                )
            return known
        self._cache[address] = found
        self._log_limiter.recovered(address, f"{address} resolves again")
        ips = sorted({str(sockaddr[0]) for _, sockaddr in found})
        return {"address": address, "ip": ips, "port": parse(address).port}

    def _save(self, endpoints: list[PeerRecord]) -> None:
        try:
            if read_peers(self._data_dir) != endpoints:
                write_peers(self._data_dir, endpoints)
        except (OSError, RaftctlError) as error:
            self._log_limiter.problem(
                "",
                str(error),
                f"cannot write {self._data_dir}/peers ({error}); peers may not be notified "
                "if the supervisor crashes",
            )


def _read_known(data_dir: str) -> dict[str, PeerRecord]:
    """Return the endpoints that the previous run saved, by address, without malformed IP addresses."""
    try:
        return {
            str(parse(peer["address"])): {**peer, "ip": [ip for ip in peer["ip"] if packed(ip)]}
            for peer in read_peers(data_dir)
        }
    except RaftctlError:
        return {}
