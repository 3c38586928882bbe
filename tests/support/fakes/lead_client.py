"""A fake `raftctl lead` client and a resource manager for it to connect to."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess

import pytest

from raftctl import ipc
from raftctl.failover.model import Kind, Notice
from raftctl.util import linux
from raftctl.util.quantities import SECOND
from support.live.cluster import NEVER_S
from support.live.resource_manager import TIMEOUT_S, LiveResources


class World(LiveResources):
    def __init__(self, directory, delay_s=NEVER_S, journal=None):
        super().__init__(directory, takeover_delay_ns=int(delay_s * SECOND))
        self.clients = []
        self.path = str(directory / "lead.sock")
        self.boot(journal)
        self.listen()

    def listen(self):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.path)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(self.path)
        listener.listen(16)
        self.manager.drivers[Kind.COMMAND].listen(listener)

    def client(self, hello=True):
        client = Client(self)
        self.clients.append(client)
        if hello:
            client.send("lead_hello", command="the test")
            assert client.receive_kind() == "lead_wait"
            self.until(lambda: self.report.has_resources)
        return client

    @property
    def rows(self):
        return self.status(ipc.LeadCommandReport).commands

    @property
    def groups(self):
        """The groups in the lease state."""
        return self.lease_state.groups()[0]

    def until_record_is_closed(self):
        self.until(lambda: self.has_sent(Notice.STOPPED))
        assert (self.report.idle, self.report.stopped_through) == (True, 12)

    def close(self):
        super().close()
        for client in self.clients:
            client.close()


class Client:
    """A fake `raftctl lead`. It offers a shell in place of the preforked process."""

    def __init__(self, world):
        self.world = world
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(world.path)
        self.sock.setblocking(False)
        self.data = b""
        self.process = None
        self.is_closed = False

    def send(self, kind, *descriptors, **fields):
        ipc.send_nowait(self.sock, json.dumps(dict(fields, kind=kind)).encode() + b"\n", descriptors)

    def read(self):
        try:
            data = self.sock.recv(65536)
            self.is_closed = not data
            self.data += data
        except BlockingIOError:
            pass
        except ConnectionResetError:
            self.is_closed = True

    def receive(self):
        self.world.until(lambda: self.read() or b"\n" in self.data or self.is_closed, "a message")
        line, _, self.data = self.data.partition(b"\n")
        return json.loads(line) if line else {"kind": "closed"}

    def receive_kind(self):
        return self.receive()["kind"]

    def receives_nothing(self, duration_s=0.15):
        self.world.run_for(duration_s)
        self.read()
        return not self.data and not self.is_closed

    def start(self, script="exec sleep 600", *, session=True):
        self.process = subprocess.Popen(
            ["sh", "-c", script], start_new_session=session, stdin=subprocess.DEVNULL
        )
        return linux.pidfd_open(self.process.pid)

    def offer(self, script="exec sleep 600"):
        assert self.receive_kind() == "lead_prepare"
        pidfd = self.start(script)
        self.send("lead_offer", pidfd)
        os.close(pidfd)

    def run_command(self, script="exec sleep 600", *, trap=""):
        """Start the command. If a `trap` statement is given, wait until the shell has executed it."""
        up = self.world.directory / "up"
        self.offer(f"{trap}; echo > {up}; {script}" if trap else script)
        assert self.receive_kind() == "lead_go"
        if trap:
            self.world.until(up.exists, "the trap is set")
        return self

    def close(self):
        self.sock.close()
        if self.process:
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            self.process.wait(TIMEOUT_S)


@pytest.fixture
def world(tmp_path, request):
    made = World(tmp_path, getattr(request, "param", NEVER_S))
    yield made
    made.close()
