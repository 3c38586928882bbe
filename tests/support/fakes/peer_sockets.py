"""Helpers for network tests: hellos, an event log, and sockets with timeouts."""

from __future__ import annotations

import contextlib
import socket
import threading
import time

from raftctl.cluster.hello import PEER, SUPERVISOR, VERSION, Hello
from raftctl.net.frames import FrameReader, encode
from raftctl.net.handshake import Handshake, complete
from raftctl.util.addresses import parse
from support.keys import KEY_A, KEY_B

DEADLINE_S = 10.0
LONG_S = 600  # a timeout that no test reaches
LONG_NS = LONG_S * 1_000_000_000
SECRET = KEY_A
OTHER = KEY_B


def hello(name="h1", **changes):
    """Return the hello of a member of cluster c, with address tcp://NAME:8089 and instance i-NAME."""
    base = Hello(VERSION, PEER, "c", f"tcp://{name}:8089", "", f"i-{name}", 1, f"s-{name}")
    # A dialer counts its connections from 1. The listener would add a new one to an open stream numbered 0.
    return base._replace(**{"generation": 1, **changes})


def supervisor(name="h1", **changes):
    return hello(name, role=SUPERVISOR, start_id="", **changes)


def admit(own, theirs):
    return None


class EventLog:
    """A thread-safe callback that records events. `wait` returns the `count`-th event that `matches`."""

    def __init__(self):
        self.all = []
        self._changed = threading.Condition()

    def __call__(self, event):
        with self._changed:
            self.all.append(event)
            self._changed.notify_all()

    def wait(self, matches, count=1):
        with self._changed:
            assert self._changed.wait_for(lambda: sum(map(matches, self.all)) >= count, DEADLINE_S), self.all
            return [event for event in self.all if matches(event)][count - 1]

    def wait_kind(self, kind, count=1):
        return self.wait(lambda event: isinstance(event, kind), count)


def wait_until(condition):
    """Poll for a condition that raises no event, such as the state of a socket or another thread."""
    end_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < end_s
        threading.Event().wait(0.005)


def assert_returns(function, *args):
    """Call `function` in another thread, and fail if it blocks or raises."""
    results = []
    thread = threading.Thread(target=lambda: results.append(function(*args)), daemon=True)
    thread.start()
    thread.join(DEADLINE_S)
    assert results, f"{function.__qualname__} did not return"


def connect(port, host="127.0.0.1"):
    sock = socket.create_connection((host, port), DEADLINE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def read_all(sock):
    """Read until end of stream or a reset."""
    parts = []
    with contextlib.suppress(ConnectionError):
        while True:
            part = sock.recv(65536)
            if not part:
                break
            parts.append(part)
    return b"".join(parts)


def read_line(sock):
    line = b""
    while not line.endswith(b"\n"):
        part = sock.recv(65536)
        if not part:
            break
        line += part
    return line


def dial(port, own, secrets=(), check=admit):
    """Connect and handshake as the dialer. Return (socket, Established)."""
    sock = connect(port)
    return sock, shake(sock, Handshake(True, own, secrets, check))


def shake(sock, side):
    """Complete the handshake, and leave `sock` blocking. Closes it if the handshake fails."""
    try:
        established = complete(sock, side, time.monotonic() + DEADLINE_S)
    except BaseException:
        sock.close()
        raise
    sock.settimeout(DEADLINE_S)
    return established


def run_handshake(dialer, acceptor):
    """Exchange bytes until both sides are done. Return both results."""
    for _ in range(4):
        to_acceptor = dialer.outgoing()
        if to_acceptor:
            acceptor.receive(to_acceptor)
        to_dialer = acceptor.outgoing()
        if to_dialer:
            dialer.receive(to_dialer)
    return dialer.result, acceptor.result


def wire(established, kind, body):
    """Return one frame as it is sent on an established connection."""
    return established.session.encrypt(encode(kind, body))


def feed(reader, data):
    """Feed `data` to `reader` and return the completed messages."""
    return list(reader.receive(data))


class Acceptor:
    """A minimal peer listener on 127.0.0.1 that the test drives step by step."""

    def __init__(self, own=None, secrets=(), port=0):
        self.own = own or hello("h2")
        self.secrets = secrets
        self._sock = socket.socket()
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._sock.bind(("127.0.0.1", port))
        self._sock.listen(8)
        self._sock.settimeout(DEADLINE_S)
        self.port = self._sock.getsockname()[1]
        self.address = parse(f"tcp://127.0.0.1:{self.port}")

    def accept(self):
        sock, _ = self._sock.accept()
        sock.settimeout(DEADLINE_S)
        return sock

    def accept_peer(self, check=admit):
        """Accept and handshake. Return (socket, Established)."""
        sock = self.accept()
        return sock, shake(sock, Handshake(False, self.own, self.secrets, check))

    def close(self):
        self._sock.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class Incoming:
    """Reads the messages of an established connection from a socket."""

    def __init__(self, sock, established):
        self.sock = sock
        self._reader = FrameReader()
        self._decrypt = established.session.decrypt
        self._frames = []

    def next(self, *, skip=()):
        while True:
            while not self._frames:
                data = self.sock.recv(1 << 16)
                assert data, "the connection was closed"
                self._frames = feed(self._reader, self._decrypt(data))
            frame = self._frames.pop(0)
            if frame.kind not in skip:
                return frame
