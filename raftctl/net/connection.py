"""The connection to one peer on one network. Its thread dials, backs off, pings and flushes.

TCP doubles its retransmission timeout during an outage, so a connection can stay silent for as long again
after the network is back. A stalled connection is therefore replaced, but only once a new one is established:
if the peer is down or the old connection recovers first, nothing is lost.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import select
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Callable, NamedTuple, Protocol

from raftctl.cluster.hello import PING, Hello
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.admission import check_hello
from raftctl.net.acceptor import shutdown
from raftctl.net.dialing import (
    STALL_CHECK_S,
    Closing,
    Redial,
    Waker,
    connect,
    connect_while_stalled,
    describe,
    discard_on_close,
    poll,
    reset,
    wait,
)
from raftctl.net.endpoints import SocketAddress, candidates, socket_addresses
from raftctl.net.handshake import HANDSHAKE_S, AdmissionCheck, Established, Handshake, advance, complete
from raftctl.net.log_limit import LogLimiter
from raftctl.net.send_queue import Outlet, SendQueue
from raftctl.net.tcp_info import read_tcp_info
from raftctl.util import clock
from raftctl.util.addresses import Address
from raftctl.util.errors import ProtocolError, RaftctlError, not_none
from raftctl.util.secret import Secret

_FIRST_BACKOFF_S = 0.05
# A connection that closes sooner than this does not reset the backoff.
_STABLE_NS = 1_000_000_000
# The second network waits this long before it opens a stream, so that it usually joins the first's instead.
_HEAD_START_S = 0.1
# A network counts as lost once it has not worked for this long. Both may take as long to notice a dead host.
LOST_S = 3.0

_log = logging.getLogger(__name__)


class Link(NamedTuple):
    """A socket that has completed the handshake."""

    sock: socket.socket
    established: Established
    own: Hello


class DialSettings(Protocol):
    """What all connections of a node share; see `Dialer`."""

    own_hello: Callable[[str, int], Hello]
    secrets: tuple[Secret, ...]
    check_peer: AdmissionCheck
    silence_ns: int
    max_backoff_s: Callable[[], float]
    cached_addresses: Callable[[Address], Sequence[SocketAddress]]
    name: Callable[[str], str]
    log_limiter: LogLimiter
    generations: itertools.count[int]

    def ping_after_s(self, theirs: Hello) -> float: ...


class ConnectionOwner(Protocol):
    """What a connection needs of the stream that it carries; see `PeerSender`."""

    address: Address
    queue: SendQueue
    connections: tuple[PeerConnection, ...]
    stream: Link | None

    @property
    def dialer(self) -> DialSettings: ...

    def announce(self) -> None: ...

    def joinable(self, connection: PeerConnection) -> int: ...

    def up(self, connection: PeerConnection, link: Link, outlet: Outlet) -> bool: ...

    def down(self, error: Exception, theirs: Hello | None = None, *, is_dial: bool) -> None: ...


class PeerConnection:
    """Keeps a connection to a peer on one network. On the second, `route` is the own and the peer's IP."""

    def __init__(self, peer: ConnectionOwner, route: tuple[str, str] | None = None) -> None:
        self._peer = peer
        self._dialer = peer.dialer
        self._address = address = peer.address
        self.route = route
        self.network = Network.SECOND if route else Network.FIRST
        self._log_source = self.network.value + str(address)
        self.waker = Waker()
        self._thread = threading.Thread(
            target=self._run, name=f"out-{route[1] if route else address.host}:{address.port}", daemon=True
        )
        self._flush_until_s = 0.0
        self._redial_requested = threading.Event()
        self._error: Exception | None = None  # why the last dial or connection ended
        self.sock: socket.socket | None = None  # of the current connection
        self._outlet: Outlet | None = None
        self.working_at_s = time.monotonic()  # when it last worked, or last had no chance to
        # The peer's last known IP addresses, and whether to try them before resolving its name.
        self._cached_addresses = (
            socket_addresses(route[1:], address.port) if route else self._dialer.cached_addresses(address)
        )
        self._prefer_cached = True

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def join(self, timeout_s: float) -> None:
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def is_stalled(self) -> bool:
        return read_tcp_info(self.sock).is_stalled

    @property
    def works(self) -> bool:
        """Whether it carries the stream, and TCP is getting through."""
        return self._outlet in self._peer.queue.outlets and not self.is_stalled()

    @property
    def why_lost(self) -> str | None:
        """Why the network has not worked for `LOST_S`, or None."""
        if self.works or time.monotonic() < self.working_at_s + LOST_S:
            return None
        if getattr(self._error, "errno", None) == errno.EADDRNOTAVAIL:
            return "its address there is gone"
        return describe(self._error or socket.timeout())

    def use(self, sock: socket.socket, outlet: Outlet) -> bool:
        """Record that `sock` now carries the stream, in place of any stalled socket. Returns True."""
        self._release()
        self.sock = sock
        self._outlet = outlet
        self._error = None
        return True

    def _release(self) -> None:
        if self._outlet:
            self._peer.queue.detach(self._outlet)
        self.sock = self._outlet = None

    def abandon(self) -> None:
        """Make the thread reset its connection, or its frames could arrive after those of a new stream."""
        self.working_at_s = time.monotonic()
        if sock := self.sock:
            with contextlib.suppress(OSError):  # it has just been closed
                discard_on_close(sock)
            shutdown(sock, socket.SHUT_RD)

    def redial(self) -> None:
        if self.sock is None:
            self._redial_requested.set()
            self.waker.wake()

    def stop(self, flush_until_s: float) -> None:
        """Stop the thread after flushing until the monotonic time `flush_until_s` at most."""
        self._flush_until_s = flush_until_s
        self.waker.stop()
        self._redial_requested.set()

    def _run(self) -> None:
        backoff_s = _FIRST_BACKOFF_S
        try:
            while not self.waker.is_stopped:
                if self._connect_and_serve():
                    backoff_s = _FIRST_BACKOFF_S
                max_s = self._dialer.max_backoff_s()
                if self._redial_requested.wait(min(backoff_s, max_s)):
                    backoff_s = _FIRST_BACKOFF_S
                    if not self.waker.is_stopped:
                        self._redial_requested.clear()
                else:
                    backoff_s = min(backoff_s * 2, max_s)
        except Closing:
            return
        finally:
            self.waker.close()

    def _connect_and_serve(self) -> bool:
        """Dial and run the connection until it closes. Return True if it lasted for `_STABLE_NS`."""
        link = self._dial()
        if link is None:
            return False
        connected_at = clock.now()
        outcome: Exception = BrokenPipeError(errno.EPIPE, "closed by this node")
        try:
            while isinstance(served := self._serve(link), Link):
                reset(link.sock)  # or its frames could arrive after newer ones
                link = served
            outcome = served
        finally:
            self._release()
            link.sock.close()
            self._log_failure(outcome)
            self._peer.down(outcome, is_dial=False)
        return clock.now().since(connected_at) >= _STABLE_NS

    def _dial(self) -> Link | None:
        """Return a connection that carries the stream, or None. Raises `Closing`."""
        handshake: Handshake | None = None
        try:
            self.waker.clear()  # discard a wakeup from the backoff period
            if self.route and not self._peer.stream:
                self.waker.sleep(_HEAD_START_S)
            if self.waker.is_stopped:
                raise Closing
            sock = connect(self._targets(), self._dialer.silence_ns, self.waker, self._source)
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(sock.close)
                handshake = self._new_handshake()
                established = complete(sock, handshake, time.monotonic() + HANDSHAKE_S, self._is_readable)
                self._cached_addresses = [(sock.family, sock.getpeername())]
                self._prefer_cached = True
                self._redial_requested.clear()
                link = Link(sock, established, handshake.own)
                if not self._up(link):
                    return None
                cleanup.pop_all()
                return link
        except Redial:
            self._prefer_cached = True
        except (OSError, RaftctlError) as error:
            # The peer may have moved, so resolve its name first next time, unless resolving is what failed.
            self._prefer_cached = isinstance(error, socket.gaierror)
            # Refusals and protocol errors do not clear by themselves, so they are warnings.
            self._log_failure(error, logging.WARNING if isinstance(error, RaftctlError) else logging.INFO)
            theirs = handshake.theirs if handshake else None
            # Another host may have the peer's second address by now, and says nothing about the peer.
            if not self.route or (theirs and theirs.address == str(self._address)):
                self._peer.down(error, theirs, is_dial=True)
        return None

    @property
    def _source(self) -> str | None:
        return self.route[0] if self.route else None

    def _targets(self) -> Iterator[SocketAddress]:
        if self.route:
            yield from self._cached_addresses
            return
        # The name may have an address on each network.
        second = [one.route[1] for one in self._peer.connections if one.route]
        preferred = self._cached_addresses if self._prefer_cached else ()
        skipped = []
        has_first = False
        for target in candidates(self._address, preferred, self._dialer.cached_addresses):
            if target[1][0] in second:
                skipped.append(target)
            else:
                has_first = True
                yield target
        yield from () if has_first else skipped

    def _shares_route(self, ip: str) -> bool:
        """Return True if this is the first network's connection, and the second's works and goes to `ip`."""
        connections = () if self.route else self._peer.connections
        return any(one.route and one.route[1] == ip and one.works for one in connections)

    def _new_handshake(self) -> Handshake:
        dialer = self._dialer
        own = dialer.own_hello(str(self._address), next(dialer.generations))
        own = own._replace(on_second=bool(self.route), joins=self._peer.joinable(self))
        # See the listener for why a connection that joins is not checked for a rollback.
        return Handshake(True, own, dialer.secrets, check_hello if own.joins else dialer.check_peer)

    def _is_readable(self, sock: socket.socket, deadline_s: float) -> bool:
        return wait(sock, select.POLLIN, deadline_s, self.waker)

    @property
    def _name(self) -> str:
        where = f" on the {self.network.value} network" if len(self._peer.connections) > 1 else ""
        return self._dialer.name(str(self._address)) + where

    def _up(self, link: Link) -> bool:
        outlet = Outlet(link.sock.send, link.established.session.encrypt, self.waker.wake)
        if not self._peer.up(self, link, outlet):
            return False
        line = f"connected to {self._name}, instance {link.established.theirs.instance}"
        self._dialer.log_limiter.recovered(self._log_source, line, or_new=True)
        return True

    def _log_failure(self, error: Exception, level: int = logging.INFO) -> None:
        self._error = error
        if not self.waker.is_stopped:
            reason = describe(error)
            line = f"no connection to {self._name}: {reason}"
            self._dialer.log_limiter.problem(self._log_source, reason, line, level)

    def _replace(self, stalled: socket.socket) -> Link | None:
        """Return a new connection that is in use, or None as soon as `stalled` recovers or closes.

        Raises `OSError` or `RaftctlError` if the handshake fails, and `Closing`.
        """
        dialer = self._dialer
        target = self._cached_addresses[0]
        sock = connect_while_stalled(stalled, target, dialer.silence_ns, self.waker, self._source)
        if sock is None:
            return None
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(reset, sock)
            handshake = self._new_handshake()
            deadline_s = time.monotonic() + HANDSHAKE_S
            while self.is_stalled():
                if established := advance(sock, handshake):
                    link = Link(sock, established, handshake.own)
                    line = f"replaced a stalled connection to {self._name}"
                    # With a source of its own, so that no "connected" line follows.
                    dialer.log_limiter.problem(line, "stalled", line, logging.INFO)
                    if not self._up(link):
                        return None
                    cleanup.pop_all()
                    return link
                if time.monotonic() >= deadline_s:
                    raise socket.timeout("timed out")
                self._is_readable(sock, time.monotonic() + STALL_CHECK_S)
        return None

    def _serve(self, link: Link) -> Exception | Link:
        """Flush and ping. Return the cause when the connection closes, or its replacement if it stalls."""
        sock, established, _ = link
        queue = self._peer.queue
        outlet = not_none(self._outlet)
        waker = self.waker
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        poller.register(waker, select.POLLIN)
        ip = self._cached_addresses[0][1][0]
        while not waker.is_stopped:
            # A name with an address on each network may have been dialed before the second was known.
            if self._shares_route(ip):
                if any(target[1][0] != ip for target in self._dialer.cached_addresses(self._address)):
                    return OSError("it was on the second network")
                ip = ""  # ask only once, because that triggers a lookup
            if established.is_revoked(self._dialer.secrets):
                return ProtocolError("its key was removed from the secret file")
            self._peer.announce()
            ping_after_s = self._dialer.ping_after_s(established.theirs)
            ready = poll(poller, queue.last_put_s + ping_after_s)
            if waker.fileno() in ready:
                waker.clear()
            if outlet not in queue.outlets:
                discard_on_close(sock)
                return outlet.broken or socket.timeout("timed out")
            if ready.get(sock.fileno(), 0) & ~select.POLLOUT:
                return _close_cause(sock)
            try:
                if not self.is_stalled():
                    self.working_at_s = time.monotonic()
                elif replacement := self._replace(sock):
                    return replacement
            except (OSError, RaftctlError) as error:
                # The next dial reports the cause, if it persists.
                _log.debug("cannot replace a stalled connection: %s", error)
                discard_on_close(sock)
                return socket.timeout("timed out")
            is_empty = queue.flush(outlet)
            if outlet.broken is not None:
                return outlet.broken
            poller.modify(sock, select.POLLIN if is_empty else select.POLLIN | select.POLLOUT)
            if time.monotonic() >= queue.last_put_s + ping_after_s:
                queue.put(PING, b"", urgent=True)
        poller = select.poll()
        poller.register(sock, select.POLLOUT)
        while not queue.flush(outlet) and time.monotonic() < self._flush_until_s:
            poll(poller, self._flush_until_s)
        return BrokenPipeError(errno.EPIPE, "closed by this node")


def _close_cause(sock: socket.socket) -> Exception:
    """Return why a send-only socket became readable: a close, an error or a protocol violation."""
    try:
        data = sock.recv(4096)
    except OSError as error:
        return error
    if not data:
        return BrokenPipeError(errno.EPIPE, "closed by the peer")
    return ProtocolError(f"{len(data)} unexpected bytes arrived on a send-only connection")
