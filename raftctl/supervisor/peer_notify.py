"""Sends RELEASE (P4) and resource notices (P6) from the supervisor to all peers of a node.

The supervisor opens its own connections for this. The caller must send RELEASE only for a process that has
exited, with that process's incarnation and last term (P4.2, P4.3). Nothing here blocks, because the node has
already resolved its peers' addresses.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterator, Sequence
from typing import Any, Callable, NamedTuple

from raftctl.cluster.hello import NOTICE, RAFT, SUPERVISOR, VERSION, Hello
from raftctl.cluster.peers import admission
from raftctl.config.schema import NodeConfig
from raftctl.ipc import PeerEndpoint
from raftctl.net import frames
from raftctl.net.dialing import discard_on_close
from raftctl.net.endpoints import socket_addresses
from raftctl.net.handshake import Handshake, advance, send_short
from raftctl.raft.messages import Release
from raftctl.raft.wire_format import encode_message
from raftctl.util.addresses import abbreviate, parse
from raftctl.util.errors import ProtocolError, RaftctlError
from raftctl.util.event_loop import READ, WRITE, Loop
from raftctl.util.secret import Secret

DEADLINE_NS = 1_000_000_000
_IPS_LIMIT = 4
_ENDPOINTS_LIMIT = 64
_CHUNK = 16384


def usable_endpoints(endpoints: Sequence[PeerEndpoint]) -> tuple[PeerEndpoint, ...]:
    """Return `endpoints` without host names, whose lookup could block. Raises `ProtocolError`."""
    return tuple(map(_check_endpoint, endpoints[:_ENDPOINTS_LIMIT]))


def _check_endpoint(endpoint: PeerEndpoint) -> PeerEndpoint:
    try:
        address = str(parse(endpoint.address))
        port = parse(f"tcp://peer:{endpoint.port}").port
        ips = tuple(filter(_is_numeric, endpoint.ips))
    except (ValueError, RaftctlError) as error:
        raise ProtocolError(f"invalid peer endpoint: {error}") from None
    return PeerEndpoint(address, ips[:_IPS_LIMIT], port)


def _is_numeric(ip: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in ip else socket.AF_INET, ip)
    except OSError:
        return False
    return True


class Sender(NamedTuple):
    """The node process on whose behalf the supervisor sends."""

    node: NodeConfig
    cluster_id: str
    instance: str
    incarnation: int

    def hello(self, term: int) -> Hello:
        """Return the hello for a connection, without the address of the expected peer."""
        node = self.node
        return Hello(
            version=VERSION,
            role=SUPERVISOR,
            cluster_id=self.cluster_id,
            address=str(node.address),
            expected_address="",
            instance=self.instance,
            incarnation=self.incarnation,
            start_id="",
            term=term,
            election_min_ns=node.election_min_ns,
            heartbeat_ns=node.heartbeat_ns,
        )


class Delivery:
    """Sends one frame to all endpoints in parallel. `on_done` is called once, from the loop, within 1 s.

    Its argument maps each address to an error message, or to "" if the frame was delivered.
    """

    def __init__(
        self,
        loop: Loop,
        own: Hello,
        secrets: tuple[Secret, ...],
        kind: int,
        body: bytes,
        endpoints: tuple[PeerEndpoint, ...],
        on_done: Callable[[dict[str, str]], None],
    ) -> None:
        """`own` is the node's hello, with the supervisor role and no expected address."""
        self._loop = loop
        self._on_done = on_done
        self._results = {endpoint.address: "has no known IP address" for endpoint in endpoints}
        self._open: dict[socket.socket, str] = {}  # connection → address of its peer
        for endpoint in endpoints:
            hello = own._replace(expected_address=endpoint.address)
            for family, sockaddr in socket_addresses(endpoint.ips, endpoint.port):
                try:
                    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                except OSError as error:
                    self._results[endpoint.address] = error.strerror or str(error)
                    continue
                self._open[sock] = endpoint.address
                handshake = Handshake(True, hello, secrets, admission.check_hello)
                self._resume(sock, _exchange(sock, sockaddr, handshake, (kind, body)))
        self._timer = loop.after(DEADLINE_NS if self._open else 0, self.finish)

    def _resume(self, sock: socket.socket, exchange: Iterator[int]) -> None:
        try:
            self._loop.watch(sock, next(exchange), lambda: self._resume(sock, exchange))
            return
        except StopIteration:
            problem = ""
        except (OSError, ProtocolError) as error:
            problem = getattr(error, "strerror", None) or str(error)
        # A peer may have several IP addresses. One delivery is enough, so a dead network delays nothing.
        address = self._open[sock]
        self._close(sock, problem)
        for other in [each for each, peer in self._open.items() if peer == address and not problem]:
            discard_on_close(other)
            self._close(other, "")
        if not self._open:
            self.finish()

    def _close(self, sock: socket.socket, problem: str) -> None:
        self._loop.forget(sock)
        sock.close()
        address = self._open.pop(sock)
        self._results[address] = self._results[address] and problem

    def finish(self) -> None:
        """Close the connections that have not delivered yet, and call `on_done`."""
        for sock in list(self._open):
            self._close(sock, "timed out")
        self._timer.cancel()
        self._on_done(self._results)


def _exchange(
    sock: socket.socket, peer: tuple[Any, ...], handshake: Handshake, frame: tuple[int, bytes]
) -> Iterator[int]:
    """Connect `sock`, perform the handshake, send `frame`, and wait for the peer to close the connection.

    Yields the events to wait for. Raises `OSError` and `ProtocolError`, but not before the first yield.
    """
    connect_error = sock.connect_ex(peer)
    yield WRITE
    problem = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or connect_error
    if problem not in (0, errno.EINPROGRESS):
        raise OSError(problem, os.strerror(problem))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while (established := advance(sock, handshake)) is None:
        yield READ
    send_short(sock, established.session.encrypt(frames.encode(*frame)))
    sock.shutdown(socket.SHUT_WR)
    while True:
        yield READ
        with contextlib.suppress(BlockingIOError):
            if not sock.recv(_CHUNK):
                return


class PeerNotifier:
    """Sends frames to the peers of one node. `on_end` is called when a delivery succeeds or fails."""

    def __init__(self, loop: Loop, log: logging.Logger, on_end: Callable[[], None] = lambda: None) -> None:
        self._loop = loop
        self._log = log
        self._on_end = on_end
        self.in_flight: list[Delivery] = []

    def release(self, sender: Sender, term: int, endpoints: tuple[PeerEndpoint, ...]) -> None:
        """Send RELEASE for `sender`, which did not lead in any term after `term`."""
        body = encode_message(Release(sender.instance, sender.incarnation, term))
        self._send(sender, term, (RAFT, body), endpoints, logging.INFO, f"released term {term}")

    def send_notice(
        self, sender: Sender, term: int, body: bytes, endpoints: tuple[PeerEndpoint, ...]
    ) -> None:
        """Send an encoded `Notice` about the resources. `term` is the last known one."""
        self._send(sender, term, (NOTICE, body), endpoints, logging.DEBUG, "resource notice")

    def _send(
        self,
        sender: Sender,
        term: int,
        frame: tuple[int, bytes],
        endpoints: tuple[PeerEndpoint, ...],
        level: int,
        what: str,
    ) -> None:
        def on_done(results: dict[str, str]) -> None:
            self.in_flight.remove(delivery)
            names = {peer.address: peer.name or abbreviate(peer.address) for peer in endpoints}
            lines = (
                f"{names[peer]} {problem or 'was notified'}" for peer, problem in sorted(results.items())
            )
            self._log.log(level, "%s: %s", what, ", ".join(lines) or "no peers")
            self._on_end()

        delivery = Delivery(self._loop, sender.hello(term), sender.node.secrets, *frame, endpoints, on_done)
        self.in_flight.append(delivery)

    def close(self) -> None:
        """Abort all deliveries."""
        for delivery in list(self.in_flight):
            delivery.finish()
