"""A command server with a fake request handler."""

from __future__ import annotations

import contextlib
import json
import socket
import threading

from raftctl.actions import authorize
from raftctl.net.protocol import CommandError
from raftctl.net.rpc import CommandServer, Stream
from raftctl.net.unix_socket import connect_unix
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import TimedOut
from support.fakes.peer_sockets import DEADLINE_S, LONG_S, read_line


class Node:
    """A request handler that records requests and implements a few actions."""

    def __init__(self):
        self.received = []
        self.release = threading.Event()
        self.waiting = threading.Event()

    def __call__(self, request, caller, may_wait):
        authorize(request["action"], caller)
        if request["action"] in ("wait", "backup") and not may_wait:
            return None
        self.received.append((request["action"], caller))
        return getattr(self, f"do_{request['action']}", self.unknown)(request)

    def unknown(self, request):
        raise CommandError(ErrorCode.UNKNOWN_ACTION, f'unknown action "{request["action"]}"')

    def do_state(self, request):
        return {"state": "LEADER", "term": 7}

    def do_status(self, request):
        return {"state": {"state": "LEADER"}, "members": []}

    def do_put(self, request):
        return {"revision": len(request["value"])}

    def do_del(self, request):
        raise CommandError(ErrorCode.COMPARE_FAILED, "revision is 9", revision=9)

    def do_get(self, request):
        raise TimedOut("no leader within 5 s")

    def do_backup(self, request):
        return Stream({"size": 200_000}, (b"\n" * 50_000 for _ in range(4)))

    def do_wait(self, request):
        self.waiting.set()
        assert self.release.wait(LONG_S)
        return {"waited": True}


@contextlib.contextmanager
def serving(has_secret=False, tcp=("127.0.0.1", 0), unix=None, node=None, **settings):
    node = node or Node()
    listener = CommandServer(tcp, unix, node, has_secret=has_secret, **settings)
    listener.start()
    listener.node = node
    try:
        yield listener
    finally:
        node.release.set()
        listener.close(DEADLINE_S)


def limit_send_buffer(listener):
    """Make sure that 1 MB of unread replies fills the buffers of a new TCP connection."""
    listener._listeners[0]._servers[0].socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)


def exchange(sock, *requests):
    """Send the requests one at a time and return the replies."""
    replies = []
    for request in requests:
        sock.sendall(json.dumps(request).encode() + b"\n")
        replies.append(json.loads(read_line(sock)))
    return replies


class BlockingNode(Node):
    """Blocks in "wait" until the client disconnects."""

    def __call__(self, request, caller, may_wait):
        if request["action"] != "wait":
            return super().__call__(request, caller, may_wait)
        self.waiting.set()
        while not (caller.is_disconnected() or self.release.wait(0.005)):
            pass
        raise CommandError(ErrorCode.TIMEOUT, "the client disconnected")


def unix(path):
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(DEADLINE_S)
    connect_unix(sock, path)
    return sock
