"""Tries a handshake with other nodes, to learn whether they are up and accept a secret."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftctl.cluster.hello import SUPERVISOR, VERSION, Hello
from raftctl.net.dialing import DialFailure, classify, describe
from raftctl.net.endpoints import SocketAddress, candidates, socket_addresses
from raftctl.net.handshake import Handshake, complete
from raftctl.util import clock
from raftctl.util.addresses import Address
from raftctl.util.errors import ProtocolError
from raftctl.util.secret import Secret

# Extra time for a probing thread to store its result after its own deadline.
_GRACE_S = 0.2


class ProbeResult(NamedTuple):
    """The result of probing one address."""

    hello: Hello | None  # None if the handshake did not complete
    problem: str = ""  # why not
    is_up: bool = False  # the port accepts connections
    failure: DialFailure | None = None  # why it does not


def probe(
    addresses: Sequence[Address],
    own: Address,
    secrets: tuple[Secret, ...],
    timeout_s: float,
    second: Mapping[str, tuple[str, str]] | None = None,
) -> dict[str, ProbeResult]:
    """Probe all addresses in parallel, blocking for at most `timeout_s`, including DNS lookups.

    `own` is the address sent in our hello. The probe identifies itself as a supervisor, so that peers do not
    record it as a returning member (P7). `second` is from `read_second_routes`; a member's hello on either
    network is enough.
    """
    hello = Hello(
        version=VERSION,
        role=SUPERVISOR,
        cluster_id="",
        address=str(own),
        expected_address="",
        instance=clock.random_id(),
        incarnation=1,
        start_id="",
    )
    deadline_s = time.monotonic() + timeout_s
    found = {str(address): ProbeResult(None, "no response") for address in addresses}
    results: queue.SimpleQueue[tuple[str, bool, ProbeResult | BaseException]] = queue.SimpleQueue()

    def worker(address: Address, ip: str) -> None:
        targets = socket_addresses([ip], address.port) if ip else candidates(address)
        try:
            results.put((str(address), bool(ip), _probe_one(targets, hello, secrets, deadline_s)))
        except BaseException as fault:  # noqa: BLE001 - raised below; a bug must not look like a silent host
            results.put((str(address), bool(ip), fault))

    pending = []
    for address in addresses:
        for ip in ("", *(second or {}).get(str(address), ())[1:]):
            pending.append(str(address))
            threading.Thread(target=worker, args=(address, ip), daemon=True).start()
    with contextlib.suppress(queue.Empty):  # a DNS lookup may hang
        while any(found[name].hello is None for name in pending):
            name, is_second, result = results.get(timeout=max(deadline_s + _GRACE_S - time.monotonic(), 0))
            pending.remove(name)
            if isinstance(result, BaseException):
                raise result
            # Another host may have the member's second address by now.
            counts = not is_second or (result.hello is not None and result.hello.address == name)
            if counts and found[name].hello is None:
                found[name] = result
    return found


def _probe_one(
    targets: Iterable[SocketAddress], own: Hello, secrets: tuple[Secret, ...], deadline_s: float
) -> ProbeResult:
    try:
        sock = _connect(targets, deadline_s)
    except OSError as error:
        return ProbeResult(None, describe(error), failure=classify(error))
    with sock:
        try:
            handshake = Handshake(True, own, secrets, lambda ours, theirs: None)
            return ProbeResult(complete(sock, handshake, deadline_s).theirs, is_up=True)
        except (OSError, ProtocolError) as error:
            return ProbeResult(None, describe(error), is_up=True)


def _connect(targets: Iterable[SocketAddress], deadline_s: float) -> socket.socket:
    """Return a connection to the first of `targets` that accepts one. Raises the last `OSError`."""
    problem = OSError("no address")
    for family, sockaddr in targets:
        try:
            with socket.socket(family, socket.SOCK_STREAM) as sock:
                sock.settimeout(max(deadline_s - time.monotonic(), 0.001))
                sock.connect(sockaddr)
                return sock.dup()
        except OSError as error:
            problem = error
    raise problem
