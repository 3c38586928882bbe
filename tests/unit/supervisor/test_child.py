"""How the supervisor stops a node, and what it releases for a dead one (P4)."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support.fakes.release_peer import Peer
from support.live.cluster import NEVER_S
from support.paths import TOP

from raftctl import ipc
from raftctl.cluster import hello
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import ClusterView, Role, StopConfirmed
from raftctl.raft.messages import Release
from raftctl.resources.fence import Fence
from raftctl.resources.manager import ResourceManager
from raftctl.supervisor import child
from raftctl.supervisor.child import NodeSupervisor, SupervisorContext
from raftctl.supervisor.lifecycle import NodePhase
from raftctl.util.addresses import Address
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import SECOND

NODE = r"""
import json, socket, sys, time
from raftctl.util.instants import Instant
from raftctl.lease_state import PublishedLease, LeaseState
messages, term, incarnation, status = json.loads(sys.argv[1])
lease_state = LeaseState.attach(int(sys.argv[sys.argv.index("--lease-fd") + 1]))
supervisor = socket.socket(fileno=int(sys.argv[sys.argv.index("--supervisor-fd") + 1]))
lease_state.publish(PublishedLease(incarnation, term, True, Instant(2**62, 2**62)))
for message in messages:
    passed = [0] if message["kind"] == "lead_socket" else []
    socket.send_fds(supervisor, [json.dumps(message).encode() + b"\n"], passed)
if status == "closes":
    supervisor.shutdown(socket.SHUT_RDWR)
    time.sleep(60)
sys.exit(status)
"""
LOCKED = ipc.FROM_NODE.encode(ipc.NodeLoaded("n1", 3, 6, "c" * 32))
STATE = ipc.FROM_NODE.encode(
    ipc.StateChanged(
        "LEADER", "CANDIDATE", 7, "tcp://h1:1", "r", (), "c" * 32, ClusterView(Role.LEADER, record=12)
    )
)

CONFIG = NodeConfig(
    "",
    Address("h1", 1),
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
    (),
    True,
    "x",
    "",
    None,
)


@pytest.fixture
def loop():
    loop = Loop()
    yield loop
    loop.close()


def crash_node(loop, monkeypatch, messages, *, term, incarnation, status=70, closes=False):
    """Start a node that sends `messages` and exits, and reap it before reading any of them.

    With `closes`, the node closes its socket and keeps running instead.
    """
    monkeypatch.setenv("PYTHONPATH", str(TOP))
    program = [
        sys.executable,
        "-c",
        NODE,
        json.dumps([messages, term, incarnation, "closes" if closes else status]),
    ]
    context = SupervisorContext(loop, program, lambda *_: None, lambda: None)
    node = NodeSupervisor(context, CONFIG, logging.getLogger("test node"))
    node.start()
    if closes:
        loop.run(until=lambda: not loop.is_watched(node._process.socket))
        node.stop()
        return node
    os.waitid(os.P_PID, node._process.pid, os.WEXITED | os.WNOWAIT)
    node.stop()
    node.reap()
    return node


def run_due_timers(loop):
    loop.after(0, lambda: None)  # so that the loop does not wait for a later one
    loop.run_once()


def peers_resolved(*peers):
    return ipc.FROM_NODE.encode(ipc.PeersResolved(tuple(peer.endpoint() for peer in peers)))


def test_p4_pending_messages_of_a_dead_node_are_read_before_release(loop, monkeypatch):
    peer = Peer("tcp://h2:8089")
    # A read stops at a passed descriptor.
    messages = [LOCKED, {"kind": "lead_socket"}, peers_resolved(peer), STATE]
    node = crash_node(loop, monkeypatch, messages, term=7, incarnation=3)
    loop.run(until=lambda: node.is_finished)
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "messages, term, incarnation",
    [([], 7, 3), ([LOCKED], 0, 3), ([LOCKED], 7, 2)],
    ids=["no lock", "never led", "another incarnation"],
)
def test_p4_only_the_term_that_this_process_reported_is_released(
    loop, monkeypatch, messages, term, incarnation
):
    """Pitfall 1.3."""
    node = crash_node(loop, monkeypatch, messages, term=term, incarnation=incarnation)
    assert node._peers.in_flight == []


def test_p6_fence_hook_is_killed_before_the_term_is_released(loop, monkeypatch):
    """The next leader may be the host that is being fenced."""
    done = []
    monkeypatch.setattr(Fence, "cancel", lambda fence: done.append("killed"))
    monkeypatch.setattr(NodeSupervisor, "_release", lambda node, process: done.append("released"))
    crash_node(loop, monkeypatch, [LOCKED, STATE], term=7, incarnation=3)
    assert done == ["killed", "released"]


def test_the_confirmation_of_a_stop_reaches_the_controller(loop, monkeypatch):
    events = []
    monkeypatch.setattr(ResourceManager, "post", lambda manager, event: events.append(type(event)))
    crash_node(
        loop, monkeypatch, [LOCKED, ipc.FROM_NODE.encode(StopConfirmed())], term=7, incarnation=3, closes=True
    )
    assert StopConfirmed in events


def test_dead_node_that_sent_an_invalid_message_is_reaped(loop, monkeypatch):
    node = crash_node(loop, monkeypatch, [LOCKED, {"kind": 7}], term=7, incarnation=3)
    loop.run(until=lambda: node.is_finished)
    assert node.phase is NodePhase.FINISHED


@pytest.mark.parametrize("hangs", [False, True])
def test_p6_supervisor_exit_waits_for_journal_removal_unless_the_disk_hangs(loop, monkeypatch, hangs):
    """Otherwise `after-stop` would run the `follower` hook a second time."""
    monkeypatch.setattr(child, "_JOURNAL_TIMEOUT_NS", 0 if hangs else NEVER_S * SECOND)
    node = crash_node(loop, monkeypatch, [], term=7, incarnation=3)
    resources = node._host.resources
    resources.is_saving = True
    loop.run(until=lambda: node.phase is NodePhase.FINISHED and node._host.event_hooks.is_finished)
    if hangs:
        run_due_timers(loop)
    else:
        assert not node.is_finished
        resources.is_saving = False
    assert node.is_finished


def test_leader_state_from_a_dead_node_is_ignored(loop, monkeypatch):
    node = crash_node(loop, monkeypatch, [LOCKED, STATE], term=7, incarnation=3)
    # The exit ends any leadership, so only the term shows whether the message was applied before that.
    facts = node._host.lease.facts
    assert facts.state != "LEADER" and facts.term == 0


def test_p6_node_that_becomes_ready_during_shutdown_is_pinged(loop, monkeypatch):
    """Without pings it would consider the supervisor hung, and kill it during the `follower` hook."""
    node = crash_node(loop, monkeypatch, [], term=7, incarnation=3)
    sent = []
    node._process = SimpleNamespace(pid=7, send=sent.append)
    node.phase = NodePhase.STOP_REQUESTED
    node._receive(ipc.NodeListening())
    assert [*map(type, sent)] == [ipc.Ping] and not node.ever_ready
    node._pinger.stop()


@pytest.mark.parametrize("status, is_kept", [(70, True), (74, False)])
def test_presence_socket_stays_open_only_if_the_node_will_be_restarted(loop, tmp_path, status, is_kept):
    context = SupervisorContext(
        loop, [sys.executable, "-c", f"raise SystemExit({status})"], lambda *_: None, lambda: None
    )
    node = NodeSupervisor(context, CONFIG._replace(data_dir=str(tmp_path)), logging.getLogger("test node"))
    node.start()
    os.waitid(os.P_PID, node._process.pid, os.WEXITED | os.WNOWAIT)
    node.reap()
    assert ipc.has_supervisor(str(tmp_path)) == is_kept
    node.close()
    assert not ipc.has_supervisor(str(tmp_path))


def test_p4_a_node_that_only_closed_its_socket_is_not_released(loop, monkeypatch):
    """It may still be running as leader; only `waitpid` proves otherwise (pitfall 1.2)."""
    peer = Peer("tcp://h2:8089")
    node = crash_node(loop, monkeypatch, [LOCKED, peers_resolved(peer)], term=7, incarnation=3, closes=True)
    assert node._peers.in_flight == [] and node._process
    node._process.signal(signal.SIGKILL)
    os.waitid(os.P_PID, node._process.pid, os.WEXITED | os.WNOWAIT)
    node.reap()
    loop.run(until=lambda: node.is_finished)
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]


# --- stopping


@pytest.fixture
def stopping(loop, monkeypatch):
    """A node that has been asked to stop, with a mock process and a mock host."""
    host_type = Mock(return_value=Mock(shutdown_limit_ns=NEVER_S * SECOND))
    monkeypatch.setattr(child, "Host", host_type)
    monkeypatch.setattr(child, "_REPLY_TIMEOUT_NS", NEVER_S * SECOND)
    context = SupervisorContext(loop, [], lambda *_: None, lambda: None)
    node = NodeSupervisor(context, CONFIG, logging.getLogger("test node"))
    process = node._process = Mock()
    node.phase = NodePhase.UP
    node.stop()
    yield SimpleNamespace(node=node, process=process, on_shutdown=host_type.call_args.args[-1])
    node._process = None
    node.close()


def test_node_is_told_to_exit_only_after_its_resources_have_stopped(stopping):
    def sent():
        return [type(call.args[0]) for call in stopping.process.send.call_args_list]

    stopping.node._receive(ipc.NodeStopping())
    assert sent() == [ipc.StopNode]
    stopping.on_shutdown()
    assert sent() == [ipc.StopNode, ipc.ResourcesStopped]


@pytest.mark.parametrize("is_exiting", [False, True])
def test_second_stop_signal_kills_a_hung_node(stopping, loop, monkeypatch, is_exiting):
    monkeypatch.setattr(child, "_FORCE_STOP_TIMEOUT_NS", 0)
    if is_exiting:
        stopping.node._receive(ipc.NodeStopping())
        stopping.on_shutdown()
    stopping.node.force_stop()
    run_due_timers(loop)
    stopping.process.signal.assert_called_once_with(signal.SIGKILL)
