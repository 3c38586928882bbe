"""The supervisor with real processes, signals and sockets, but fake nodes and hooks."""

from __future__ import annotations

import os
import signal
import socket

import pytest
from support.fakes.release_peer import Peer
from support.journal_file import write_journal
from support.live.cluster import NEVER_S, WAIT_TIMEOUT_S, freeze, has_exited, wait_for
from support.live.supervised import start_supervisor  # noqa: F401 (fixture)

from raftctl import ipc
from raftctl.cluster import hello
from raftctl.raft.messages import Release

# Logged as soon as the supervisor decides to run `leader`, even if the hook never gets to start.
RESOURCES_STARTING = "resources: starting"

# --- startup and graceful shutdown


def test_shutdown_runs_follower_and_stop_hooks_before_node_exits(start_supervisor):
    supervisor = start_supervisor(events=("leader", "follower", "start", "stop"))
    node = supervisor.node().start_up()
    supervisor.hook("start(0)").exit()
    node.lead(7)
    supervisor.hook("leader(7)").exit()
    supervisor.signal()
    node.acknowledge_stop()
    supervisor.hook("follower(7)").exit()
    stop = supervisor.hook("stop(7)")
    assert node.pending_directives() == []
    stop.exit()
    node.finish_stop()
    assert supervisor.wait() == 0
    assert supervisor.message_kinds() == [
        "directory_opened",
        "node_loaded",
        "peers_resolved",
        "node_listening",
        "state_changed",
        "node_stopping",
        "node_exited",
    ]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_sigterm_and_sigint_stop_follower_without_running_hooks(start_supervisor, number):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.follow(3)
    supervisor.hook("follower(3)").exit()
    supervisor.signal(number)
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0
    assert supervisor.log().count("[Event: follower] starting") == 1


def test_p5_hook_gets_environment_and_json_and_its_output_is_logged(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(7)
    hook = supervisor.hook()
    expected = {
        "event": "leader",
        "state": "LEADER",
        "previousState": "CANDIDATE",
        "term": 7,
        "leader": "tcp://h1:8001",
        "address": "tcp://h1:8001",
        "config": supervisor.loaded.path,
        "members": ["tcp://h1:8001"],
        "member": None,
        "reason": "test reason",
    }
    assert hook.hello["json"] == expected
    assert hook.hello["environ"] == {
        "RAFTCTL_EVENT": "leader",
        "RAFTCTL_STATE": "LEADER",
        "RAFTCTL_PREVIOUS_STATE": "CANDIDATE",
        "RAFTCTL_TERM": "7",
        "RAFTCTL_LEADER": "tcp://h1:8001",
        "RAFTCTL_ADDRESS": "tcp://h1:8001",
        "RAFTCTL_CONFIG": supervisor.loaded.path,
        "RAFTCTL_MEMBERS": "tcp://h1:8001",
        "RAFTCTL_MEMBER": "",
        "RAFTCTL_REASON": "test reason",
    }
    hook.exit()
    stop_leading(supervisor, node)
    assert "[n8001] INFO [Event: leader] hook output\n" in supervisor.log()
    assert "INFO [Event: leader] starting, term 7: test reason\n" in supervisor.log()


def stop_leading(supervisor, node, term=7):
    supervisor.signal()
    node.acknowledge_stop()
    supervisor.hook(f"follower({term})").exit()
    node.finish_stop()
    assert supervisor.wait() == 0


# --- hooks and the lease


def test_p2_leader_hook_does_not_start_without_published_lease(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.state("LEADER", 5, node.address)
    supervisor.catch_up_with(node)
    node.follow(6)
    supervisor.hook("follower(6)").exit()
    # A lease for a different term does not count.
    node.publish(6).state("LEADER", 7, node.address)
    supervisor.catch_up_with(node)
    node.follow(8)
    node.lead(9)
    supervisor.hook("leader(9)").exit()
    stop_leading(supervisor, node, 9)
    assert supervisor.log().count(RESOURCES_STARTING) == 1


def test_p2_lease_published_after_state_change_starts_hook(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.state("LEADER", 5, node.address)
    supervisor.catch_up_with(node)
    node.publish(5)
    supervisor.hook("leader(5)").exit()
    stop_leading(supervisor, node, 5)


def test_p5_lease_expiry_on_frozen_node_kills_leader_hook_and_runs_follower(start_supervisor):
    """Pitfalls 7.3 and 9.3: the supervisor must notice the expiry without a message from the node."""
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(5, lease_s=2)
    # Keep renewing, because the hook may start slowly on a busy machine.
    hook = supervisor.hook("leader(5)", meanwhile=lambda: node.publish(5, lease_s=2))
    os.kill(node.pid, signal.SIGSTOP)
    hook.wait_closed()
    follower = supervisor.hook("follower(5)")
    assert has_exited(hook.pid)
    assert follower.hello["json"]["state"] == "CANDIDATE"
    assert follower.hello["json"]["reason"] == "the lease expired"
    follower.exit()
    os.kill(node.pid, signal.SIGCONT)
    node.lead(5, record=6)  # record 5 is closed, so it cannot start a hook restarted (P6)
    supervisor.hook("leader(5)").exit()
    stop_leading(supervisor, node, 5)


def test_p5_renewed_lease_keeps_leader_hook_running(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(5, lease_s=2)
    hook = supervisor.hook("leader(5)", meanwhile=lambda: node.publish(5, lease_s=2))
    node.publish(5, lease_s=NEVER_S)
    # Wait until the earlier leases would have expired.
    with pytest.raises(socket.timeout):
        hook.connection.settimeout(2.2)
        hook.connection.recv(1)
    hook.connection.settimeout(WAIT_TIMEOUT_S)
    hook.exit()
    wait_for(lambda: "[Event: leader] finished: status 0" in supervisor.log(), supervisor.log)
    stop_leading(supervisor, node, 5)


def test_p5_hooks_run_serially_and_skip_to_current_state(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.follow(1)
    slow = supervisor.hook("follower(1)")
    for term in range(2, 30, 2):
        node.lead(term).follow(term + 1)
    node.lead(40)
    supervisor.wait_for_messages(4 + 1 + 2 * 14 + 1)  # startup messages, then state changes
    slow.exit()
    supervisor.hook("leader(40)").exit()
    node.lead(41)
    # If the supervisor sees the new lease before the message, it stops term 40.
    between = supervisor.hook()
    assert between.label in ("follower(40)", "follower(41)")
    between.exit()
    supervisor.hook("leader(41)").exit()
    stop_leading(supervisor, node, 41)


def test_p5_hung_hook_is_killed_and_next_hook_runs(start_supervisor):
    supervisor = start_supervisor(timeout_s=5)
    node = supervisor.node().start_up()
    node.follow(1)
    hanging = supervisor.hook("follower(1)")
    node.lead(2)
    hanging.wait_closed()
    supervisor.hook("leader(2)").exit()
    stop_leading(supervisor, node, 2)
    assert "ERROR [Event: follower] failed: signal 15 (SIGTERM), timed out after 5 s" in supervisor.log()


def test_p5_follower_hook_runs_after_last_failed_leader_attempt(start_supervisor):
    supervisor = start_supervisor(retry=1)
    node = supervisor.node().start_up()
    node.lead(3)
    supervisor.hook("leader(3)").exit(1)
    supervisor.hook("leader(3)").exit(1)
    supervisor.hook("follower(3)").exit()
    supervisor.signal()
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0
    assert supervisor.log().count("ERROR [Event: leader] failed: status 1") == 2


# --- node exits


def test_p4_killed_leader_is_released_demoted_and_restarted(start_supervisor):
    supervisor = start_supervisor()
    peers = [Peer("tcp://h2:8089"), Peer("tcp://h3:8089")]
    node = supervisor.node().start_up(incarnation=3, peers=peers)
    node.lead(7)
    supervisor.hook("leader(7)").exit()
    node.kill()
    for peer in peers:
        assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]
        assert peer.hellos[0].role == hello.SUPERVISOR
    follower = supervisor.hook("follower(7)")
    assert follower.hello["json"]["reason"] == "node exited, signal 9 (SIGKILL)"
    # The restart does not wait for the hook.
    restarted = supervisor.node().start_up(incarnation=4)
    follower.exit()
    supervisor.signal()
    restarted.acknowledge_stop()
    restarted.finish_stop()
    assert supervisor.wait() == 0


def test_p4_node_death_kills_leader_hook_despite_valid_lease(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(7)
    hook = supervisor.hook("leader(7)")
    node.kill()
    hook.wait_closed()
    supervisor.hook("follower(7)").exit()
    supervisor.node()
    supervisor.signal(signal.SIGKILL)


@pytest.mark.parametrize("has_lock", [False, True], ids=["no lock", "another incarnation"])
def test_p4_term_that_this_node_did_not_lead_is_not_released(start_supervisor, has_lock):
    """Pitfall 1.3: a second daemon that finds the directory locked must not release the leader's term."""
    supervisor = start_supervisor()
    peer = Peer("tcp://h2:8089")
    node = supervisor.node()
    if has_lock:
        node.send(ipc.NodeLoaded("n1", node.incarnation + 1, 0, "c" * 32))
    node.send(ipc.PeersResolved((peer.endpoint(),)))
    node.publish(7)
    node.exit(6)
    assert supervisor.wait() == 6
    with socket.create_connection(("127.0.0.1", peer.port)):
        pass
    assert peer.join().frames == [] and peer.problems == ["closed during the handshake"]


def test_p4_graceful_shutdown_is_not_released_twice(start_supervisor):
    supervisor = start_supervisor(events=())
    peer = Peer("tcp://h2:8089")
    node = supervisor.node().start_up(peers=[peer])
    node.lead(7)
    supervisor.signal()
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0
    with socket.create_connection(("127.0.0.1", peer.port)):
        pass
    assert peer.join().problems == ["closed during the handshake"]


def test_unread_messages_of_dead_node_still_lead_to_release(start_supervisor):
    supervisor = start_supervisor(events=())
    peer = Peer("tcp://h2:8089")
    node = supervisor.node()
    freeze(supervisor.process.pid)
    node.start_up(incarnation=9, peers=[peer]).lead(7)
    node.kill()
    os.kill(supervisor.process.pid, signal.SIGCONT)
    assert peer.join().frames == [(hello.RAFT, Release("n1", 9, 7))]


def test_node_that_closes_its_socket_is_killed(start_supervisor):
    supervisor = start_supervisor(events=(), patch="child._EOF_TIMEOUT_NS = 10**8")
    node = supervisor.node().start_up()
    node.command("close")
    node.wait_closed()
    restarted = supervisor.node().start_up()
    supervisor.signal()
    restarted.acknowledge_stop()
    restarted.finish_stop()
    assert supervisor.wait() == 0
    assert "killing the node process: it closed its socket" in supervisor.log()


def test_node_that_sends_invalid_message_is_killed(start_supervisor):
    supervisor = start_supervisor(events=())
    node = supervisor.node().start_up()
    node.command("raw", text="nonsense\n")
    node.wait_closed()
    supervisor.node()
    wait_for(lambda: "killing the node process: invalid message" in supervisor.log(), supervisor.log)


def test_p3_node_is_not_restarted_after_disk_error(start_supervisor):
    """Pitfall 5.1: after a failed fsync, the page cache may differ from the disk."""
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(7)
    supervisor.hook("leader(7)").exit()
    node.exit(74)
    supervisor.hook("follower(7)").exit()
    assert supervisor.wait() == 74
    assert "not restarting the node after status 74" in supervisor.log()


def test_supervisor_keeps_running_until_last_node_has_failed(start_supervisor):
    supervisor = start_supervisor(2, events=())
    first = supervisor.node()
    second = supervisor.node()
    second.start_up()
    first.exit(74)
    second.kill()
    supervisor.node().exit(74)
    assert supervisor.wait() == 74


@pytest.mark.parametrize("status", [2, 6])
def test_startup_errors_are_retried_after_first_successful_start(start_supervisor, status):
    """Status 2: the configuration has become invalid. Status 6: an exiting process still holds the lock."""
    supervisor = start_supervisor(events=())
    first = supervisor.node().start_up()
    supervisor.wait_for_messages(4)  # the supervisor ignores NodeListening from a dead node
    first.kill()
    supervisor.node().exit(status)
    restarted = supervisor.node().start_up()
    supervisor.signal()
    restarted.acknowledge_stop()
    restarted.finish_stop()
    assert supervisor.wait() == 0


def test_node_that_leaves_its_cluster_runs_follower_and_restarts_immediately(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.lead(1)
    supervisor.hook("leader(1)").exit()
    node.send(ipc.NodeStopping())
    supervisor.hook("follower(1)").exit()
    assert node.next_directive() == "resources_stopped"
    node.exit(75)
    restarted = supervisor.node().start_up(incarnation=1)
    restarted.follow(4)
    restarted.lead(5)
    supervisor.hook("leader(5)").exit()
    stop_leading(supervisor, restarted, 5)
    assert "restarting the node in" not in supervisor.log()


@pytest.mark.parametrize("is_stopping", [False, True])
def test_crash_of_a_node_is_logged_as_an_error(start_supervisor, is_stopping):
    supervisor = start_supervisor(events=())
    node = supervisor.node().start_up()
    if is_stopping:  # as in a join
        node.send(ipc.NodeStopping())
        assert node.next_directive() == "resources_stopped"
    node.exit(70)
    supervisor.node().start_up(incarnation=1).kill()
    wait_for(lambda: "node exited, signal 9" in supervisor.log(), supervisor.log)
    assert "ERROR node exited, status 70" in supervisor.log()
    assert "ERROR node exited, signal 9" in supervisor.log()


def test_p6_every_node_sees_supervisor_death_while_other_children_run(start_supervisor):
    """Pitfalls 9.4 and 11.3: no other child inherits the supervisor's end of a socket."""
    supervisor = start_supervisor(2)
    first, second = sorted([supervisor.node(), supervisor.node()], key=lambda node: node.address)
    second.start_up()
    first.start_up().follow(1)
    hook = supervisor.hook()
    # A child that exits closes what it has inherited. The hook would exit on writing to a broken pipe, and
    # the second node at its own EOF.
    wait_for(lambda: "hook output" in supervisor.log(), supervisor.log)
    freeze(second.pid)
    try:
        supervisor.signal(signal.SIGKILL)
        assert first.next_directive() == "eof"
    finally:
        os.kill(second.pid, signal.SIGCONT)
    assert second.next_directive() == "eof"
    hook.exit()


# --- unresponsive nodes

FAST_PINGS = "ipc.PING_EVERY_NS = 10 ** 8"


@pytest.fixture
def notify_socket(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(WAIT_TIMEOUT_S)
        yield sock


def test_p4_unresponsive_node_is_killed_released_and_restarted(start_supervisor):
    """Pitfall 9.4."""
    supervisor = start_supervisor(patch=FAST_PINGS)
    peer = Peer("tcp://h2:8089")
    node = supervisor.node().start_up(incarnation=3, peers=[peer])
    node.lead(7)
    supervisor.hook("leader(7)").exit()
    node.command("ignore_pings")
    node.wait_closed()
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]
    supervisor.hook("follower(7)").exit()
    restarted = supervisor.node().start_up(incarnation=4)
    supervisor.signal()
    restarted.acknowledge_stop()
    restarted.finish_stop()
    assert supervisor.wait() == 0
    assert "killing the node process: it is not responding" in supervisor.log()


def test_watchdog_is_not_fed_while_any_node_is_unresponsive(start_supervisor, notify_socket):
    """Pitfall 9.4."""
    supervisor = start_supervisor(
        2,
        events=(),
        patch=FAST_PINGS + "; child.MAX_MISSED_PINGS = 10 ** 6",
        environ={"NOTIFY_SOCKET": notify_socket.getsockname(), "WATCHDOG_USEC": "200000"},
    )
    nodes = [supervisor.node().start_up(), supervisor.node().start_up()]
    while notify_socket.recv(4096) != b"WATCHDOG=1":
        pass
    os.kill(nodes[0].pid, signal.SIGSTOP)
    notify_socket.settimeout(1.0)
    with pytest.raises(socket.timeout):
        while True:
            notify_socket.recv(4096)
    os.kill(nodes[0].pid, signal.SIGCONT)
    notify_socket.settimeout(WAIT_TIMEOUT_S)
    assert notify_socket.recv(4096) == b"WATCHDOG=1"


def test_p6_second_daemon_ignores_journal_of_running_one(start_supervisor):
    """Pitfall 1.3: the journal exists, but another process holds the lock."""
    supervisor = start_supervisor()
    write_journal(supervisor.directory / "8001", supervisor.journal(12, 7).encode())
    supervisor.node().exit(6)
    assert supervisor.wait() == 6
    assert "[Event: follower]" not in supervisor.log()


def test_p6_leftover_resources_are_stopped_first(start_supervisor):
    supervisor = start_supervisor()
    node = supervisor.node().start_up(journal=supervisor.journal(12, 7))
    cleanup = supervisor.hook("follower(7)")
    node.lead(9, record=20)
    supervisor.catch_up_with(node)
    cleanup.exit()
    supervisor.hook("leader(9)").exit()
    stop_leading(supervisor, node, 9)
    log = supervisor.log()
    assert log.index("[Event: follower] finished: status 0") < log.index(RESOURCES_STARTING)


def test_exception_in_thread_ends_supervisor(start_supervisor):
    """Its nodes then see EOF and clean up (P6)."""
    supervisor = start_supervisor(
        events=(),
        patch="""
from raftctl.supervisor import config_reload
def fail(*args):
    raise RuntimeError("on purpose")
config_reload.read = fail""",
    )
    supervisor.node().start_up()
    supervisor.signal(signal.SIGHUP)
    assert supervisor.wait() == 70
    assert "CRITICAL internal error, please report it: RuntimeError('on purpose')" in supervisor.own_log()


# --- stopping


def test_node_that_ignores_stop_request_is_killed_and_demoted(start_supervisor):
    supervisor = start_supervisor(patch="child._REPLY_TIMEOUT_NS = 3 * 10**8")
    node = supervisor.node().start_up()
    node.lead(7)
    supervisor.hook("leader(7)").exit()
    os.kill(node.pid, signal.SIGSTOP)
    supervisor.signal()
    supervisor.hook("follower(7)").exit()
    assert supervisor.wait() == 0
    assert "killing the node process: it did not acknowledge the stop request" in supervisor.log()


def test_second_signal_kills_running_hook_and_skips_stop_hook(start_supervisor):
    supervisor = start_supervisor(events=("leader", "follower", "start", "stop"))
    node = supervisor.node().start_up()
    supervisor.hook("start(0)").exit()
    node.lead(7)
    running = supervisor.hook("leader(7)")
    supervisor.signal()
    node.acknowledge_stop()
    running.wait_closed()
    follower = supervisor.hook("follower(7)")
    supervisor.signal()
    follower.wait_closed()
    node.finish_stop()
    assert supervisor.wait() == 0
    assert "[Event: follower] failed: signal 9 (SIGKILL), killed without a grace period" in supervisor.log()
    assert "[Event: stop]" not in supervisor.log()


def test_second_signal_does_not_wait_for_hung_node(start_supervisor):
    supervisor = start_supervisor(events=(), patch=f"child._REPLY_TIMEOUT_NS = {NEVER_S} * 10**9")
    node = supervisor.node().start_up()
    freeze(node.pid)
    supervisor.signal(signal.SIGINT)
    # The kernel may merge two identical signals, so send a different one.
    supervisor.signal(signal.SIGTERM)
    assert supervisor.wait() == 0 and has_exited(node.pid)
    assert "killing the node process: a second stop signal was received" in supervisor.log()


def test_sighup_stops_supervisor_only_if_terminal_is_lost(start_supervisor):
    """`start --local` over SSH must leave nothing behind when the connection drops."""
    ours, theirs = os.openpty()
    supervisor = start_supervisor(events=(), stdin=theirs)
    os.close(theirs)
    node = supervisor.node().start_up()
    supervisor.signal(signal.SIGHUP)
    wait_for(lambda: "SIGHUP" in supervisor.own_log(), supervisor.own_log)
    supervisor.catch_up_with(node)
    assert node.pending_directives() == []
    os.close(ours)
    supervisor.signal(signal.SIGHUP)
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0


def test_leader_hook_does_not_start_during_shutdown(start_supervisor):
    """Pitfall 9.7."""
    supervisor = start_supervisor()
    node = supervisor.node().start_up()
    node.follow(1)
    supervisor.hook("follower(1)").exit()
    supervisor.signal()
    node.acknowledge_stop()
    node.lead(2)
    supervisor.catch_up_with(node)
    node.finish_stop()
    assert supervisor.wait() == 0
    assert RESOURCES_STARTING not in supervisor.log()
    assert "[Event: leader]" not in supervisor.log()


def test_shutdown_during_restart_backoff(start_supervisor):
    supervisor = start_supervisor()
    supervisor.node().exit(1)
    supervisor.node().exit(1)
    supervisor.node().exit(1)
    wait_for(lambda: "restarting the node in 0.2 s" in supervisor.log(), supervisor.log)
    supervisor.signal()
    assert supervisor.wait() == 0


# --- systemd and logging


def test_systemd_is_notified_of_status_readiness_and_shutdown(start_supervisor, notify_socket):
    supervisor = start_supervisor(2, events=(), environ={"NOTIFY_SOCKET": notify_socket.getsockname()})
    nodes = sorted([supervisor.node(), supervisor.node()], key=lambda node: node.address)

    def receive(prefix):
        while True:
            text = notify_socket.recv(4096).decode()
            if text.startswith(prefix):
                return text

    nodes[0].start_up()
    nodes[0].send(ipc.StatusLine("waiting for tcp://h3:8089, 2 of 3"))
    assert "n8001: waiting for tcp://h3:8089, 2 of 3; n8002: starting" in receive("STATUS=n8001: wait")
    nodes[1].start_up()
    assert receive("READY") == "READY=1"
    supervisor.signal()
    assert receive("STOPPING") == "STOPPING=1"
    for node in nodes:
        node.acknowledge_stop()
    for node in nodes:
        node.finish_stop()
    assert supervisor.wait() == 0


def test_node_waiting_for_its_address_is_reported_ready(start_supervisor, notify_socket):
    """Otherwise `systemctl restart`, and units ordered after the service, would hang."""
    supervisor = start_supervisor(events=(), environ={"NOTIFY_SOCKET": notify_socket.getsockname()})
    node = supervisor.node()
    node.send(ipc.DirectoryOpened("n1", None, same_lock=True, same_boot=True))
    node.send(ipc.WaitingToListen("no such address"))
    assert [notify_socket.recv(4096) for _ in range(3)] == [
        b"STATUS=starting",
        b"STATUS=no such address",
        b"READY=1",
    ]
    supervisor.signal()
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0


def test_supervisor_and_each_node_have_separate_logs(start_supervisor):
    supervisor = start_supervisor(2)
    nodes = sorted([supervisor.node(), supervisor.node()], key=lambda node: node.address)
    for node in nodes:
        node.start_up()
    nodes[0].follow(1)
    supervisor.hook().exit()
    # A thread writes the log, and it follows the rotation from its next line on.
    wait_for(lambda: "[Event: follower]" in supervisor.log(), supervisor.log)
    os.rename(supervisor.directory / "8001.log", supervisor.directory / "rotated")
    supervisor.signal(signal.SIGHUP)
    nodes[0].lead(2)
    supervisor.hook().exit()
    supervisor.signal()
    for node in nodes:
        node.acknowledge_stop()
    supervisor.hook("follower(2)").exit()
    for node in nodes:
        node.finish_stop()
    assert supervisor.wait() == 0
    assert "[Event: follower]" in (supervisor.directory / "rotated").read_text()
    assert "[Event: leader]" in supervisor.log(8001)
    assert "[Event:" not in supervisor.log(8002) + supervisor.own_log()
    assert "[supervisor] INFO SIGTERM: stopping all nodes" in supervisor.own_log()
    assert (supervisor.directory / "stderr").read_bytes() == b""


def test_p9_unopenable_log_file_fails_before_anything_starts(start_supervisor, tmp_path):
    (tmp_path / "8001.log").mkdir()
    supervisor = start_supervisor()
    assert supervisor.wait() == 2
    assert b"8001.log" in (tmp_path / "stderr").read_bytes()
    assert not supervisor.message_kinds()


def test_blocked_log_does_not_block_supervisor(start_supervisor, tmp_path):
    """Pitfall 10.4: standard error is a full pipe."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with pytest.raises(BlockingIOError):
        while True:
            os.write(writer, b"x" * 4096)
    os.set_blocking(writer, True)
    supervisor = start_supervisor(stderr=writer)
    os.close(writer)
    node = supervisor.node().start_up()
    node.lead(1)
    supervisor.hook("leader(1)").exit()
    supervisor.signal()
    node.acknowledge_stop()
    supervisor.hook("follower(1)").exit()
    node.finish_stop()
    assert supervisor.wait() == 0
    os.close(reader)
