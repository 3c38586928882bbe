"""A closed-loop load generator, shared by all systems under test.

Each client has its own connection and one request in flight. The clients are spread over a few processes with
one epoll each, because threads would cost more than the work being measured. A `Session` implements the
protocol.
"""

from __future__ import annotations

import array
import contextlib
import multiprocessing
import select
import socket
import time
from typing import Any, Callable, NamedTuple

from common import WAIT_TIMEOUT_S, percentile

# Fork, so that sessions need not be pickled.
FORK = multiprocessing.get_context("fork")
GENERATORS = 2
VALUE = "v" * 100


class Load(NamedTuple):
    """The result of a load run.

    `replies` includes those outside the measurement window. `client_us` is the load generators' CPU time per
    reply in microseconds, or None if the clients run inside the server.
    """

    per_second: float
    latencies_ns: list[int]
    refused: int
    replies: int
    client_us: float | None = None

    def ms(self, percent: float) -> float | None:
        """Return a latency percentile in ms, or None if there were no replies."""
        return round(percentile(self.latencies_ns, percent) / 1e6, 3) if self.latencies_ns else None


class Session:
    """The protocol state of one client."""

    # Sent once, before the first request.
    greeting = b""
    # Control frames to send after receive(). The sender clears this.
    pending = b""

    def request(self) -> bytes:
        """Return the next request, or b"" if the client has finished."""
        raise NotImplementedError

    def receive(self, data: bytes) -> bool | None:
        """Consume the server's bytes. Return None until the reply is complete, then whether it succeeded."""
        raise NotImplementedError


class Lines(Session):
    """raftctl's command protocol: one JSON object per line."""

    def __init__(self, line: Callable[[], bytes]) -> None:
        """`line()` returns the next request with its newline, or b"" when there are no more."""
        self._line = line
        self._part = b""

    def request(self) -> bytes:
        return self._line()

    def receive(self, data: bytes) -> bool | None:
        if self._part:
            data = self._part + data
        if not data.endswith(b"\n"):
            self._part = data
            return None
        self._part = b""
        return b'"ok":true' in data or b'"ok": true' in data


def put_line(key: str, value: str = VALUE) -> bytes:
    return f'{{"action": "put", "key": "{key}", "value": "{value}", "timeoutMs": 30000}}\n'.encode("ascii")


def get_line(key: str, stale: bool = False) -> bytes:
    more = ', "stale": true' if stale else ""
    return f'{{"action": "get", "key": "{key}"{more}, "timeoutMs": 30000}}\n'.encode("ascii")


def own_key(number: int, client: int) -> str:
    return f"bench-{number}-{client}"


def puts(number: int, client: int) -> Session:
    """Return a session that repeatedly puts 100 bytes under its own key."""
    line = put_line(own_key(number, client))
    return Lines(lambda: line)


def drive(
    endpoint: int | str,
    clients: int,
    warm_s: float,
    seconds: float,
    session: Callable[[int, int], Session] = puts,
) -> Load:
    """Run `clients` clients against `endpoint`, a loopback port or the path of a unix socket.

    They warm up for `warm_s`, and are then measured for `seconds`. The run ends early if all clients finish,
    and is extended until each client has had one reply.
    `session(generator, client)` creates a client's session.
    """
    shares = [clients // GENERATORS + (number < clients % GENERATORS) for number in range(GENERATORS)]
    # CLOCK_MONOTONIC is system-wide, so all generators share one window.
    started = time.monotonic_ns()
    window = (started + int(warm_s * 1e9), started + int((warm_s + seconds) * 1e9))
    running = []
    for number, share in enumerate(shares):
        if share:
            ours, theirs = FORK.Pipe(duplex=False)
            sessions = [session(number, client) for client in range(share)]
            process = FORK.Process(target=_generate, args=(theirs, endpoint, sessions, window), daemon=True)
            process.start()
            theirs.close()
            running.append((process, ours))
    latencies: list[int] = []
    refused = 0
    replies = 0
    cpu_s = 0.0
    counted_s = seconds
    for process, ours in running:
        if not ours.poll(warm_s + seconds + WAIT_TIMEOUT_S):
            raise AssertionError("a load generator timed out")
        data, bad, more, spent_s, end = ours.recv()
        latencies.extend(array.array("q", data))
        refused = refused + bad
        replies = replies + more
        cpu_s = cpu_s + spent_s
        counted_s = max(counted_s, (end - window[0]) / 1e9)
        process.join(WAIT_TIMEOUT_S)
    client_us = round(cpu_s / max(replies, 1) * 1e6, 1)
    return Load(len(latencies) / counted_s, latencies, refused, replies, client_us)


def _connect(endpoint: int | str) -> socket.socket:
    if isinstance(endpoint, int):
        sock = socket.create_connection(("127.0.0.1", endpoint), timeout=WAIT_TIMEOUT_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(WAIT_TIMEOUT_S)
    sock.connect(endpoint)
    return sock


def _connected(
    stack: contextlib.ExitStack, poller: select.epoll, endpoint: int | str, count: int
) -> dict[int, socket.socket]:
    """Open `count` connections, register them with `poller`, and return them by descriptor."""
    sockets = [stack.enter_context(_connect(endpoint)) for _ in range(count)]
    for sock in sockets:
        poller.register(sock, select.EPOLLIN)
    return {sock.fileno(): sock for sock in sockets}


def _generate(result: Any, endpoint: int | str, sessions: list[Session], window: tuple[int, int]) -> None:
    """Run one generator process. All replies are checked, but only those within `window` are timed."""
    latencies = array.array("q")
    refused = 0
    replies = 0
    begin, end = window
    with select.epoll() as poller, contextlib.ExitStack() as stack:
        sockets = _connected(stack, poller, endpoint, len(sessions))
        session_of = dict(zip(sockets, sessions))
        sent = {}
        cpu_s = time.process_time()
        for descriptor, session in session_of.items():
            sent[descriptor] = time.monotonic_ns()
            sockets[descriptor].sendall(session.greeting + session.request())
        now = 0
        left = len(sessions)
        unanswered = set(sockets)
        while left and (now < end or unanswered):
            for descriptor, _ in poller.poll(WAIT_TIMEOUT_S):
                data = sockets[descriptor].recv(65536)
                session = session_of[descriptor]
                if not data:
                    raise ConnectionError("the server closed a client's connection")
                done = session.receive(data)
                now = time.monotonic_ns()
                request = session.pending
                session.pending = b""
                if done is not None:
                    replies += 1
                    refused += not done
                    if begin <= now and (now < end or unanswered):
                        end = max(end, now)
                        unanswered.discard(descriptor)
                        if done:
                            latencies.append(now - sent[descriptor])
                    sent[descriptor] = now
                    following = session.request()
                    if not following:
                        left -= 1
                        unanswered.discard(descriptor)
                    request += following
                if request:
                    sockets[descriptor].sendall(request)
        cpu_s = time.process_time() - cpu_s
    result.send((latencies.tobytes(), refused, replies, cpu_s, end))
