"""Runs a real supervisor process with fake nodes and hooks that the test controls.

The nodes (fakes/node_process.py) and hooks connect to Unix sockets of the test, so tests wait for events, not
for time.
"""

from __future__ import annotations

import ast
import json
import os
import select
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftctl import ipc
from raftctl.config.schema import Config, NodeConfig
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import ClusterView, Journal, Role, Script
from raftctl.resources.settings import controller_settings
from raftctl.util.addresses import Address
from support.live.cluster import NEVER_S, TOP, WAIT_TIMEOUT_S, wait_for

# The supervisor's messages that require the node to act, and the end of the stream.
DIRECTIVES = ("stop_node", "resources_stopped", "eof")
FAKE_NODE = Path(__file__).parents[1] / "fakes" / "node_process.py"

SUPERVISOR = r"""
import json, os, sys
from raftctl import ipc
from raftctl.failover.model import Script
from raftctl.config.schema import Config, NodeConfig
from raftctl.util.addresses import Address
from raftctl.util import errors
from raftctl.supervisor import child, main
names = dir(child), dir(ipc)
exec(sys.argv[1])
assert names == (dir(child), dir(ipc)), "the patch sets a name that does not exist"
loaded = eval(sys.argv[2])
messages = open(sys.argv[3], "a", buffering=1)
def record(node, pid, message):
    print(json.dumps([node.name, ipc.FROM_NODE.encode(message)]), file=messages)
try:
    sys.exit(main.run(loaded, loaded.nodes, program=sys.argv[4:], observer=record))
except errors.RaftctlError as error:
    print("raftctl:", error, file=sys.stderr)
    sys.exit(error.exit_status)
"""

# Avoids site, json and socket, whose imports would dominate the run time.
HOOK = r"""
import _socket, os, sys
sock = _socket.socket(_socket.AF_UNIX)
sock.connect(sys.argv[1])
environ = {name: value for name, value in os.environ.items() if name.startswith("RAFTCTL_")}
sock.sendall(repr({"pid": os.getpid(), "environ": environ, "json": sys.stdin.read()}).encode() + b"\n")
print("hook output", flush=True)
status = sock.recv(16)
os._exit(int(status) if status else 1)
"""


class Connection:
    """The test's connection to a fake node or a hook."""

    def __init__(self, listener):
        self.connection, _ = listener.accept()
        self.connection.settimeout(WAIT_TIMEOUT_S)
        self._lines = self.connection.makefile("r")
        self.hello = self.read()
        self.pid = self.hello["pid"]

    def read(self):
        line = self._lines.readline()
        return json.loads(line) if line else None

    def wait_closed(self):
        """Wait until the process at the other end has exited."""
        try:
            while self._lines.readline():
                pass
        except ConnectionResetError:
            pass

    def close(self):
        self._lines.close()
        self.connection.close()


class FakeNode(Connection):
    def __init__(self, listener):
        super().__init__(listener)
        self.address = self.hello["address"]
        self.incarnation = 1
        self._received = []

    def command(self, name, **arguments):
        self.connection.sendall(json.dumps(dict(arguments, name=name)).encode() + b"\n")
        if name != "exit":
            # The supervisor may kill the node for this command before the node acknowledges it.
            line = self.read()
            while line not in (None, {"done": True}):
                self._received.append(line)
                line = self.read()
        return self

    def send(self, message):
        return self.command("send", message=ipc.FROM_NODE.encode(message))

    def start_up(self, incarnation=1, peers=(), journal=None, same_lock=True, same_boot=True):
        """Send the messages of a node's startup. `journal` is the text that the previous run left."""
        self.incarnation = incarnation
        self.send(ipc.DirectoryOpened("n1", journal, same_lock, same_boot))
        self.send(ipc.NodeLoaded("n1", incarnation, 0, "c" * 32))
        self.send(ipc.PeersResolved(tuple(peer.endpoint() for peer in peers)))
        return self.send(ipc.NodeListening())

    def publish(self, term, lease_s=NEVER_S, leading=True):
        return self.command(
            "publish", incarnation=self.incarnation, term=term, leading=leading, lease_s=lease_s
        )

    def state(self, state, term, leader=None, previous="CANDIDATE", reason="test reason", record=None):
        if state == "LEADER":
            view = ClusterView(Role.LEADER, term, record or term, delay_ns=1 << 60, stop_limit_ns=1 << 60)
        else:
            view = ClusterView(Role.STANDBY if state == "FOLLOWER" and leader else Role.UNKNOWN, term)
        return self.send(
            ipc.StateChanged(state, previous, term, leader, reason, (self.address,), "c" * 32, view)
        )

    def lead(self, term, lease_s=NEVER_S, record=None):
        """Become the leader. The takeover record `record` defaults to the term."""
        return self.publish(term, lease_s).state("LEADER", term, self.address, record=record)

    def follow(self, term, leader="tcp://other:1"):
        return self.publish(term, 0, leading=False).state("FOLLOWER", term, leader)

    def next_directive(self):
        """Return the kind of the next message in `DIRECTIVES`."""
        while True:
            line = self._received.pop(0) if self._received else self.read()
            if not line or line["received"] in DIRECTIVES:
                return line and line["received"]

    def pending_directives(self):
        """Return the directives that the supervisor has sent and `next_directive` has not returned yet."""
        self.command("noop")
        return [line["received"] for line in self._received if line["received"] in DIRECTIVES]

    def exit(self, status):
        self.command("exit", status=status)
        self.wait_closed()
        self.close()

    def kill(self):
        os.kill(self.pid, signal.SIGKILL)
        self.wait_closed()
        self.close()

    def acknowledge_stop(self):
        assert self.next_directive() == "stop_node"
        self.send(ipc.NodeStopping())

    def finish_stop(self):
        assert self.next_directive() == "resources_stopped"
        self.exit(0)


class RunningHook(Connection):
    def read(self):
        hello = ast.literal_eval(self._lines.readline())
        return dict(hello, json=json.loads(hello["json"]))

    @property
    def event(self):
        return self.hello["environ"]["RAFTCTL_EVENT"]

    @property
    def label(self):
        """The event and the fencing token, such as `leader(7)`."""
        return f"{self.event}({self.hello['json']['term']})"

    def exit(self, status=0):
        self.connection.sendall(f"{status}\n".encode())
        self.wait_closed()
        self.close()


class SupervisorProcess:
    """A supervisor with `count` fake nodes. `patch` is Python code that runs in it before it starts."""

    def __init__(
        self,
        directory,
        count=1,
        events=("leader", "follower"),
        *,
        timeout_s=NEVER_S,
        retry=0,
        environ=None,
        stderr=None,
        stdin=subprocess.DEVNULL,
        patch="",
    ):
        self.directory = directory
        self._nodes = listen(directory / "nodes.sock")
        self._hooks = listen(directory / "hooks.sock")
        script = directory / "hook"
        script.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-IS", "-c", HOOK])} "$@"\n')
        script.chmod(0o755)
        hook = Script((str(script), str(directory / "hooks.sock")), int(timeout_s * 1e9), retry)
        hooks = tuple((event, hook) for event in events)
        configs = tuple(self._config(port, hooks) for port in range(8001, 8001 + count))
        for config in configs:
            (directory / str(config.address.port)).mkdir(0o711, exist_ok=True)  # normally created by the node
        if stderr is not None:
            configs = tuple(config._replace(log_file=None) for config in configs)
        supervisor_log = str(directory / "supervisor.log") if stderr is None else None
        self.loaded = Config(
            str(directory / "config.json"), count > 1, configs, supervisor_log, "debug", "raftctl", "", None
        )
        with open(directory / "stderr", "wb") as errors:
            self.process = subprocess.Popen(
                [
                    sys.executable,
                    "-S",
                    "-c",
                    SUPERVISOR,
                    patch,
                    repr(self.loaded),
                    str(directory / "messages"),
                    sys.executable,
                    "-S",
                    str(FAKE_NODE),
                    str(directory / "nodes.sock"),
                ],
                stderr=errors if stderr is None else stderr,
                stdin=stdin,
                env=dict(os.environ, PYTHONPATH=TOP, **(environ or {})),
            )

    def _config(self, port, events):
        directory = str(self.directory)
        return NodeConfig(
            f"{directory}/config.json",
            Address("h1", port),
            "127.0.0.1",
            "127.0.0.1",
            None,
            f"n{port}",
            (),
            100_000_000,
            500_000_000,
            1_000_000_000,
            None,
            f"{directory}/{port}",
            False,
            f"{directory}/{port}.log",
            "debug",
            events,
            None,
            (),
            True,
            "raftctl",
            "",
            None,
        )

    def node(self):
        """Wait for the next node process that the supervisor starts."""
        return FakeNode(self._nodes)

    def hook(self, expected=None, *, meanwhile=None):
        """Wait for the next hook that the supervisor starts, and check that its label is `expected`.

        While waiting, call `meanwhile` ten times a second.
        """
        while meanwhile and not select.select([self._hooks], [], [], 0.1)[0]:
            assert self.process.poll() is None, "the supervisor has exited"
            meanwhile()
        hook = RunningHook(self._hooks)
        assert expected is None or hook.label == expected
        return hook

    def journal(self, record, term):
        """Return the journal that a run with these hooks leaves when it is killed."""
        resources = controller_settings(self.loaded.nodes[0]).resources
        return encode_journal(Journal("n1", record, term, resources=resources)).decode()

    def signal(self, number=signal.SIGTERM):
        self.process.send_signal(number)

    def wait(self):
        return self.process.wait(WAIT_TIMEOUT_S)

    def log(self, port=8001):
        return (self.directory / f"{port}.log").read_text()

    def own_log(self):
        return (self.directory / "supervisor.log").read_text()

    def wait_for_messages(self, count):
        """Wait until the supervisor has processed `count` messages from its nodes."""
        wait_for(lambda: len(self.message_kinds()) >= count, lambda: f"{count} in {self.message_kinds()}")

    def catch_up_with(self, node):
        """Wait until the supervisor has processed every message that `node` has sent."""
        before = self.message_kinds().count("status_line")
        node.send(ipc.StatusLine("barrier"))
        wait_for(lambda: self.message_kinds().count("status_line") > before, "the status line is processed")

    def message_kinds(self):
        *lines, _partial = (self.directory / "messages").read_text().split("\n")
        return [json.loads(line)[1]["kind"] for line in lines]

    def close(self):
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(WAIT_TIMEOUT_S)
        for listener in (self._nodes, self._hooks):
            listener.close()


def listen(path):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen(16)
    listener.settimeout(WAIT_TIMEOUT_S)
    return listener


@pytest.fixture
def start_supervisor(tmp_path):
    started = []

    def start(*args, **options):
        started.append(SupervisorProcess(tmp_path, *args, **options))
        return started[-1]

    yield start
    for supervisor in started:
        supervisor.close()
