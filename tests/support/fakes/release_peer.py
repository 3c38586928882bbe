"""A fake peer for RELEASE tests that performs the real handshake and records what it receives."""

from __future__ import annotations

import socket
import threading

from raftctl.cluster.hello import PEER, VERSION, Hello
from raftctl.cluster.peers import admission
from raftctl.ipc import PeerEndpoint
from raftctl.net.frames import FrameReader
from raftctl.net.handshake import Handshake
from raftctl.raft.wire_format import decode_message
from raftctl.util.errors import ProtocolError


class Peer:
    """Accepts one connection in a background thread, and records its hello and frames."""

    def __init__(self, address, secrets=(), host="127.0.0.1"):
        self.address = address
        self.frames = []
        self.hellos = []
        self.problems = []
        self._secrets = secrets
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family)
        self._listener.settimeout(10)
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def endpoint(self, *ips):
        return PeerEndpoint(self.address, ips or ("127.0.0.1",), self.port)

    def join(self):
        self._thread.join(10)
        self._listener.close()
        return self

    def _serve(self):
        try:
            connection, _ = self._listener.accept()
            with connection:
                connection.settimeout(10)
                self._receive(connection)
        except (OSError, ProtocolError) as error:
            self.problems.append(str(error))

    def _receive(self, connection):
        own = Hello(VERSION, PEER, "c" * 32, self.address, "", "n2", 5, "f" * 16)
        handshake = Handshake(False, own, self._secrets, admission.check_hello)
        while handshake.result is None:
            try:
                handshake.receive(connection.recv(4096))
            finally:
                connection.sendall(handshake.outgoing())
        self.hellos.append(handshake.result.theirs)
        reader = FrameReader(4096)
        while True:
            data = connection.recv(4096)
            if not data:
                return
            for kind, body in reader.receive(handshake.result.session.decrypt(data)):
                self.frames.append((kind, decode_message(body)))
