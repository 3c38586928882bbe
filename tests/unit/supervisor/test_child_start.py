"""Starting a node process, what it inherits, and pinging it."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys

import pytest
from support.paths import TOP

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.supervisor.child import MAX_MISSED_PINGS, NodeProcess, Pinger, node_argv
from raftctl.util.addresses import Address
from raftctl.util.event_loop import Loop
from raftctl.util.secret import Secret

CONFIG = NodeConfig(
    "/etc/x.json",
    Address("h1", 8089),
    "h1",
    "h1",
    None,
    "h1",
    (),
    1,
    2,
    3,
    None,
    "/d",
    False,
    None,
    "info",
    (),
    None,
    (Secret(b"a secret", b""),),
    True,
    "x",
    "",
    None,
)
REPORT = r"""
import json, os, signal, socket, sys
from raftctl.lease_state import PublishedLease, LeaseState
from raftctl.util.instants import Instant
lease_state = LeaseState.attach(int(sys.argv[sys.argv.index("--lease-fd") + 1]))
sock = socket.socket(fileno=int(sys.argv[sys.argv.index("--supervisor-fd") + 1]))
lease_state.publish(PublishedLease(1, 2, True, Instant(3, 4)))
mask = int(next(l.split()[1] for l in open("/proc/self/status") if l.startswith("SigIgn")), 16)
blocked = int(next(l.split()[1] for l in open("/proc/self/status") if l.startswith("SigBlk")), 16)
print("stray")
sock.sendall(json.dumps({"kind": "status_line", "text": json.dumps({
    "argv": sys.argv[1:], "sid": os.getsid(0) == os.getpid(),
    "fds": sorted(map(int, os.listdir("/proc/self/fd"))),
    "mine": sorted([sock.fileno(), lease_state.fd]), "ignored": mask, "blocked": blocked,
    "stdin": os.readlink("/proc/self/fd/0"), "has_secret": b"a secret" in sys.stdin.buffer.read()
})}).encode() + b"\n")
sock.recv(1)
"""


def spawn(code=REPORT):
    environ = dict(os.environ, PYTHONPATH=str(TOP))
    return NodeProcess([sys.executable, "-c", code], CONFIG, environ)


def read_report(child):
    select.select([child.socket], [], [], 10)
    (message,) = child.receive()
    return json.loads(message.text)


def finish(child):
    child.socket.close()
    child._process.wait(10)
    child.lease_state.close()


def test_p6_node_inherits_only_its_socket_and_lease_state(capfd):
    """An inherited lock or listener outlives its owner, and an inherited socket hides EOF (pitfall 11.3)."""
    stray = os.open("/dev/null", os.O_RDONLY)
    os.set_inheritable(stray, True)
    other = spawn()
    read_report(other)
    child = spawn()
    found = read_report(child)
    # The directory listing and the lease state's mmap each use one more descriptor.
    extra = set(found["fds"]) - {0, 1, 2} - set(found["mine"])
    assert len(extra) <= 2 and stray not in found["fds"]
    assert found["sid"] and found["blocked"] == 0
    assert found["stdin"].startswith("/memfd:raftctl-config") and found["has_secret"]
    # Python itself ignores SIGPIPE and SIGXFSZ, and a shell's `&` makes it ignore others.
    assert found["ignored"] == sum(
        1 << (number - 1) for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN
    )
    assert found["argv"][:5] == ["-c", "/etc/x.json", "node", "--node", "tcp://h1:8089"]
    assert child.lease_state.read().term == 2
    finish(child)
    # Neither the second child nor the supervisor holds the first child's socket open.
    finish(other)
    assert child.reap() == 0 and other.reap() == 0
    os.close(stray)
    assert capfd.readouterr().out == ""


def test_failed_spawn_leaks_no_descriptor(monkeypatch):
    def fail(*_args, **_kwargs):
        raise BlockingIOError(11, "Resource temporarily unavailable")

    before = os.listdir("/proc/self/fd")
    monkeypatch.setattr(subprocess, "Popen", fail)
    with pytest.raises(OSError):
        spawn()
    assert os.listdir("/proc/self/fd") == before


def test_failed_socketpair_leaks_no_descriptor(monkeypatch):
    def fail():
        raise OSError(24, "Too many open files")

    before = os.listdir("/proc/self/fd")
    monkeypatch.setattr(socket, "socketpair", fail)
    with pytest.raises(OSError):
        spawn()
    assert os.listdir("/proc/self/fd") == before


def test_sending_to_a_node_never_blocks():
    child = spawn("import sys, signal; signal.pause()")
    while child.send(ipc.StopNode()):
        pass
    child.signal(signal.SIGKILL)
    assert child._process.wait(10) == child.reap() == -signal.SIGKILL
    assert not child.send(ipc.StopNode())
    finish(child)


def test_node_argv_matches_the_hidden_command():
    assert node_argv(["python", "raftctl.py"], "c.json", "tcp://h:1", 5, 6)[3:] == [
        "python",
        "raftctl.py",
        "-c",
        "c.json",
        "node",
        "--node",
        "tcp://h:1",
        "--supervisor-fd",
        "5",
        "--lease-fd",
        "6",
    ]


# --- pings


@pytest.fixture
def loop(monkeypatch):
    monkeypatch.setattr(ipc, "PING_EVERY_NS", 5_000_000)
    made = Loop()
    yield made
    made.close()


def test_unresponsive_node_is_reported_once(loop):
    pings = []
    hung = []
    pinger = Pinger(loop, lambda: hung.append(len(pings)))
    pinger.start(lambda message: pings.append(message) or True)
    assert [*map(type, pings)] == [ipc.Ping] and pinger.missed_pings == 1
    loop.run(lambda: len(pings) == MAX_MISSED_PINGS - 1)
    assert pinger.missed_pings == len(pings) and not hung
    loop.run(lambda: len(pings) == MAX_MISSED_PINGS + 3)
    assert hung == [MAX_MISSED_PINGS]


def test_pong_resets_the_count_and_stop_ends_the_pings(loop):
    pings = []
    pinger = Pinger(loop, lambda: pytest.fail("hung"))
    pinger.start(lambda message: pings.append(message) or pinger.on_pong() or True)
    loop.run(lambda: len(pings) == 2 * MAX_MISSED_PINGS)
    assert pinger.missed_pings == 0
    pinger.stop()
    elapsed = []
    loop.after(30_000_000, lambda: elapsed.append(1))
    loop.run(lambda: bool(elapsed))
    assert len(pings) == 2 * MAX_MISSED_PINGS
