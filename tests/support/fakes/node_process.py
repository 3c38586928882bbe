"""A node without Raft, which executes the commands that the test sends over a Unix socket.

The supervisor under test starts it as `node_process.py SOCKET -c PATH node --node ADDRESS --supervisor-fd N
--lease-fd N`.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import socket
import sys

from raftctl import ipc
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.util import clock, codec
from raftctl.util.instants import Instant


def main() -> None:
    # Importing argparse would dominate the startup time.
    path = sys.argv[1]
    options = dict(zip(sys.argv[5::2], sys.argv[6::2]))
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    control = socket.socket(socket.AF_UNIX)
    control.connect(path)
    supervisor = socket.socket(fileno=int(options["--supervisor-fd"]))
    lease_state = LeaseState.attach(int(options["--lease-fd"]))
    control.sendall(json.dumps({"address": options["--node"], "pid": os.getpid()}).encode() + b"\n")
    selector = selectors.DefaultSelector()
    selector.register(control, selectors.EVENT_READ)
    selector.register(supervisor, selectors.EVENT_READ)
    commands = control.makefile("r")
    reader = ipc.MessageReader(ipc.TO_NODE)
    ignores_pings = False
    while True:
        # The supervisor goes first, so that the reply to a command follows all that it had sent by then.
        for key, _ in sorted(selector.select(), key=lambda ready: ready[0].fileobj is control):
            if key.fileobj is control:
                command = json.loads(commands.readline() or '{"name": "exit", "status": 70}')
                ignores_pings = ignores_pings or command["name"] in ("ignore_pings", "close")
                execute(command, supervisor, lease_state, control)
            else:
                data = read(supervisor)
                kinds = [codec.kind_of(type(each)) for each in reader.receive(data)] if data else ["eof"]
                if "ping" in kinds and not ignores_pings:
                    with contextlib.suppress(BrokenPipeError):  # the next read returns EOF
                        supervisor.sendall(ipc.encode(ipc.Pong()))
                # Reporting pings would keep the test's reads from ever timing out.
                lines = [json.dumps({"received": kind}) + "\n" for kind in kinds if kind != "ping"]
                control.sendall("".join(lines).encode())
                if not data:
                    os._exit(70)


def read(supervisor: socket.socket) -> bytes:
    try:
        return supervisor.recv(65536)
    except ConnectionResetError:
        return b""  # it exited with unread data


def execute(command: dict, supervisor: socket.socket, lease: LeaseState, control: socket.socket) -> None:
    name = command["name"]
    if name == "send":
        supervisor.sendall(json.dumps(command["message"]).encode() + b"\n")
    elif name == "raw":
        supervisor.sendall(command["text"].encode())
    elif name == "publish":
        end = clock.now().plus(int(command["lease_s"] * 1e9)) if command["lease_s"] else Instant(0, 0)
        lease.publish(PublishedLease(command["incarnation"], command["term"], command["leading"], end))
    elif name == "close":
        supervisor.shutdown(socket.SHUT_WR)
    elif name == "exit":
        os._exit(command["status"])
    control.sendall(b'{"done": true}\n')


if __name__ == "__main__":
    sys.exit(main())
