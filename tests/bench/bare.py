"""Baselines for the benchmarks: raw disk syncs, and servers that neither parse nor store anything."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import time
from collections.abc import Iterator
from typing import Callable

import grpc_client
from common import WAIT_TIMEOUT_S
from load import FORK

RECORD = b"r" * 150
SYNC_BATCH = 16


def sync_rate(directory: str, seconds: float) -> float:
    """Return the rate per second of 150-byte writes with fdatasync to a preallocated file in `directory`."""
    path = os.path.join(directory, "bare")
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        os.posix_fallocate(descriptor, 0, 16 << 20)
        os.fsync(descriptor)
        count = 0
        offset = 0
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            for _ in range(SYNC_BATCH):
                os.pwrite(descriptor, RECORD, offset)
                os.fdatasync(descriptor)
                offset = (offset + len(RECORD)) % (15 << 20)
            count += SYNC_BATCH
        return count / (time.monotonic() - started)
    finally:
        os.close(descriptor)
        os.unlink(path)


# --- a minimal server


@contextlib.contextmanager
def server(respond: Callable[[bytes], bytes]) -> Iterator[int]:
    """Run a server that replies with `respond(data)`, and yield its port. It shows the clients' own limit."""
    listener = _listener()
    process = FORK.Process(target=_serve, args=(listener, respond), daemon=True)
    process.start()
    try:
        yield listener.getsockname()[1]
    finally:
        process.kill()
        process.join(WAIT_TIMEOUT_S)
        listener.close()


def _serve(listener: socket.socket, respond: Callable[[bytes], bytes]) -> None:
    clients: dict[int, socket.socket] = {}
    with select.epoll() as poller:
        poller.register(listener, select.EPOLLIN)
        while True:
            for descriptor, _ in poller.poll():
                if descriptor == listener.fileno():
                    client = _accept(listener)
                    clients[client.fileno()] = client
                    poller.register(client, select.EPOLLIN)
                    continue
                try:
                    data = clients[descriptor].recv(65536)
                    if data:
                        clients[descriptor].sendall(respond(data))
                        continue
                except ConnectionError:  # clients disconnect with replies unread
                    data = b""
                poller.unregister(descriptor)
                clients.pop(descriptor).close()


def reply_to_line(data: bytes) -> bytes:
    """Reply like raftctl. Assumes that each small request arrives in one piece."""
    return b'{"ok":true,"revision":1234}\n' if data.endswith(b"\n") else b""


def reply_to_call(data: bytes) -> bytes:
    """Reply like etcd: headers, a 30-byte message and trailers."""
    at = len(grpc_client.PREFACE) if data.startswith(grpc_client.PREFACE) else 0
    replies = []
    while at < len(data):
        if data[at + 3] == grpc_client.DATA:
            stream = int.from_bytes(data[at + 5 : at + 9], "big")
            frame = grpc_client.frame
            end = grpc_client.END_HEADERS | grpc_client.END_STREAM
            replies.append(
                frame(grpc_client.HEADERS, grpc_client.END_HEADERS, stream, b"\x88")
                + frame(grpc_client.DATA, 0, stream, bytes(35))
                + frame(grpc_client.HEADERS, end, stream, b"\x00\x0bgrpc-status\x010")
            )
        at += grpc_client.HEAD + int.from_bytes(data[at : at + 3], "big")
    return b"".join(replies)


# --- the bare echo


@contextlib.contextmanager
def echo_servers() -> Iterator[int]:
    """Run a leader that replies once either of two followers has echoed a request, and yield its port."""
    processes = []
    listeners = [_listener() for _ in range(3)]
    ports = [listener.getsockname()[1] for listener in listeners]
    try:
        for listener, target in zip(listeners, (_follow, _follow, _lead)):
            processes.append(FORK.Process(target=target, args=(listener, ports[:2]), daemon=True))
            processes[-1].start()
        for listener in listeners:
            listener.close()
        yield ports[2]
    finally:
        for process in processes:
            process.kill()
            process.join(WAIT_TIMEOUT_S)


def _listener() -> socket.socket:
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen(128)
    return listener


def _follow(listener: socket.socket, ports: list[int]) -> None:
    sock = _accept(listener)
    with contextlib.suppress(ConnectionError):  # the leader was killed
        while True:
            data = sock.recv(1 << 20)
            if not data:
                return
            sock.sendall(data)


def _accept(listener: socket.socket) -> socket.socket:
    sock = listener.accept()[0]
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


class _Echo:
    """The echo leader. It replies to a line once one follower has sent it back."""

    def __init__(self, listener: socket.socket, ports: list[int]) -> None:
        self._listener = listener
        self._poller = select.epoll()
        self._poller.register(listener, select.EPOLLIN)
        self._clients: dict[int, socket.socket] = {}
        self._followers: dict[int, socket.socket] = {}
        self._echoed: dict[int, int] = {}
        for port in ports:
            sock = socket.create_connection(("127.0.0.1", port))
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._followers[sock.fileno()] = sock
            self._echoed[sock.fileno()] = 0
            self._poller.register(sock, select.EPOLLIN)
        self._written = 0
        # Pending requests: (stream offset that must be echoed, client descriptor).
        self._open: list[tuple[int, int]] = []

    def run(self) -> None:
        while True:
            lines = []
            for descriptor, _ in self._poller.poll():
                if descriptor == self._listener.fileno():
                    client = _accept(self._listener)
                    self._clients[client.fileno()] = client
                    self._poller.register(client, select.EPOLLIN)
                elif descriptor in self._followers:
                    self._echoed[descriptor] += len(self._followers[descriptor].recv(1 << 20))
                    self._reply(max(self._echoed.values()))
                else:
                    lines.append(self._take(descriptor))
            if any(lines):
                batch = b"".join(lines)
                for follower in self._followers.values():
                    follower.sendall(batch)

    def _take(self, descriptor: int) -> bytes:
        try:
            data = self._clients[descriptor].recv(65536)
        except ConnectionError:  # clients disconnect with replies unread
            data = b""
        if not data:
            self._poller.unregister(descriptor)
            self._clients.pop(descriptor).close()
            return b""
        self._written += len(data)
        if data.endswith(b"\n"):
            self._open.append((self._written, descriptor))
        return data

    def _reply(self, back: int) -> None:
        while self._open and self._open[0][0] <= back:
            client = self._clients.get(self._open.pop(0)[1])
            if client is not None:
                with contextlib.suppress(ConnectionError):  # the client has finished
                    client.sendall(b'{"ok": true}\n')


def _lead(listener: socket.socket, ports: list[int]) -> None:
    _Echo(listener, ports).run()
