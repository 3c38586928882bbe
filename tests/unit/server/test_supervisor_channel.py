"""The node's channel to its supervisor, and what the node does if the supervisor hangs or dies (P6)."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from support.paths import TOP

from raftctl import ipc
from raftctl.lease_state import LeaseState
from raftctl.resources.vip.netlink import AssignedAddress, InterfaceAddress
from raftctl.server import supervisor_channel
from raftctl.server.supervisor_channel import Directive, SupervisorChannel
from raftctl.util import linux, process_groups
from raftctl.util.errors import TimedOut

EXEC_AFTER_STOP = r"""
import os, sys
from raftctl.server import supervisor_channel
from raftctl.lease_state import LeaseState
lease_state = LeaseState.create()
os.close(0)
code = "import os, sys; print(sys.argv[1], os.fstat(int(sys.argv[2])).st_size)"
supervisor_channel.exec_after_stop([sys.executable, "-c", code], lease_state)
"""


def test_p6_only_groups_in_the_lease_state_are_terminated(caplog):
    lease_state = LeaseState.create()
    hook, other = (subprocess.Popen(["sleep", "60"], start_new_session=True) for _ in range(2))
    reused = process_groups.of(other.pid)._replace(start_ticks=1)
    lease_state.publish_groups((process_groups.of(hook.pid), reused))
    supervisor_channel.terminate_groups(lease_state, spared=lease_state.groups()[0])
    assert not caplog.records, "the cluster is paused"
    supervisor_channel.terminate_groups(lease_state)
    assert hook.wait(20) == -signal.SIGTERM
    other.kill()
    assert other.wait(20) == -signal.SIGKILL  # the first fatal signal decides the status
    lease_state.close()


def test_p6_descendant_groups_are_published_before_their_shell_is_terminated():
    """Otherwise they could still be running when the next leader starts its resources."""
    lease_state = LeaseState.create()
    script = "setsid sh -c 'trap \"\" TERM; echo $$; exec sleep 60' & wait"
    shell = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True)
    resource = process_groups.of(shell.pid)
    descendant = process_groups.of(int(shell.stdout.readline()))
    lease_state.publish_groups([resource])
    supervisor_channel.terminate_groups(lease_state)
    assert shell.wait(20) == -signal.SIGTERM and process_groups.has_leader(descendant)
    assert lease_state.groups()[0] == (resource, descendant)
    process_groups.send_signal(descendant, signal.SIGKILL)
    shell.communicate()
    lease_state.close()


def test_p6_vips_are_removed_once_their_process_has_exited_and_the_kernel_has_none(monkeypatch):
    lease_state = LeaseState.create()
    wanted = ["10.0.0.50"]
    process = subprocess.Popen(["sleep", "60"], start_new_session=True)
    lease_state.publish_groups((process_groups.of(process.pid),))
    assert not supervisor_channel.wait_for_vip_removal(wanted, lease_state), "it may set them again"
    process.kill()
    process.wait(20)
    assert supervisor_channel.wait_for_vip_removal(wanted, lease_state)
    vip = AssignedAddress(InterfaceAddress(2, "10.0.0.50", 32), is_permanent=False)
    monkeypatch.setattr(supervisor_channel.RouteSocket, "addresses", lambda kernel: [vip])
    assert not supervisor_channel.wait_for_vip_removal(wanted, lease_state), "it was killed"

    def fail(kernel):
        raise TimeoutError

    monkeypatch.setattr(supervisor_channel.RouteSocket, "addresses", fail)
    assert not supervisor_channel.wait_for_vip_removal(wanted, lease_state), "the state is unknown"
    lease_state.close()


def test_resign_makes_one_attempt_and_logs_its_timeout(caplog):
    attempts = []

    def time_out():
        attempts.append(True)
        raise TimedOut("the event loop is busy")

    supervisor_channel.resign(time_out)
    assert len(attempts) == 1
    (record,) = (record for record in caplog.records if "the event loop is busy" in record.getMessage())
    assert record.levelname == "ERROR"


@pytest.mark.slow
def test_p6_after_stop_inherits_the_lease_state():
    top = str(TOP)
    done = subprocess.run(
        [sys.executable, "-c", EXEC_AFTER_STOP],
        capture_output=True,
        timeout=20,
        check=True,
        env={**os.environ, "PYTHONPATH": top},
    )
    assert done.stdout.split() == [b"--lease-fd", b"4544"], done.stderr


def test_failure_to_execute_after_stop_is_logged(caplog):
    lease_state = LeaseState.create()
    supervisor_channel.exec_after_stop(["/nowhere/python3"], lease_state)
    assert "cannot execute after-stop" in caplog.text
    lease_state.close()


# --- a hung supervisor


@pytest.fixture
def endpoints(monkeypatch):
    monkeypatch.setattr(ipc, "PING_EVERY_NS", 5_000_000)
    ours, theirs = socket.socketpair()
    yield ours, SupervisorChannel(theirs.detach(), lambda message: None, lambda: None)
    ours.close()


def test_p6_supervisor_that_never_pings_after_ready_is_considered_hung(endpoints):
    """This process created the socket but is not its own parent, so it is not killed."""
    _, channel = endpoints
    channel.send_ready()
    assert channel.wait() is Directive.ORPHANED


def test_no_pings_are_expected_before_ready(endpoints, monkeypatch):
    ours, channel = endpoints
    polls = []
    limit = 4 * supervisor_channel.MAX_MISSED_PINGS
    select = supervisor_channel.select.select

    def counting_select(*arguments):
        polls.append(1)
        if len(polls) == limit:
            ours.close()
        return select(*arguments)

    monkeypatch.setattr(supervisor_channel.select, "select", counting_select)
    assert channel.wait() is Directive.ORPHANED and len(polls) == limit


def test_all_threads_are_interrupted_when_the_wall_clock_steps_back(endpoints, monkeypatch):
    """Otherwise a Python without sem_clockwait(3) stalls elections for the size of the step."""
    ours, channel = endpoints
    ahead_s = [0.0, 3600.0, 3599.95, 0.0]
    signals = []
    unblock = threading.Event()

    def wall_clock():
        if not ahead_s:
            ours.close()
        return time.monotonic() + (ahead_s.pop(0) if ahead_s else 0.0)

    fake_time = SimpleNamespace(time=wall_clock, monotonic=time.monotonic)
    monkeypatch.setattr(supervisor_channel, "time", fake_time)
    monkeypatch.setattr(
        linux,
        "signal_thread",
        lambda thread, number: signals.append((thread, callable(signal.getsignal(number)), len(ahead_s))),
    )
    before = signal.getsignal(signal.SIGURG)
    waiting = threading.Thread(target=unblock.wait)
    waiting.start()
    try:
        assert channel.wait() is Directive.ORPHANED
    finally:
        signal.signal(signal.SIGURG, before)
        unblock.set()
        waiting.join()
    assert {(waiting.native_id, True, 0), (threading.get_native_id(), True, 0)} <= set(signals)
    assert len(signals) == len({thread for thread, _, _ in signals})  # each thread only once


EXITING_THREADS = """
import math, socket, sys, threading
from raftctl.server.supervisor_channel import SupervisorChannel
sys.setswitchinterval(0.0005)
ours, theirs = socket.socketpair()
channel = SupervisorChannel(theirs.detach(), print, print)
for _ in range(40):
    end = threading.Event()
    threads = [threading.Thread(target=end.wait) for _ in range(60)]
    for thread in threads:
        thread.start()
    end.set()
    channel._wall_ahead_s = math.inf
    channel.wait(timeout_s=0)
    for thread in threads:
        thread.join()
"""


@pytest.mark.slow
def test_signaling_exiting_threads_does_not_crash():
    top = os.path.dirname(os.path.dirname(ipc.__file__))
    done = subprocess.run(
        [sys.executable, "-c", EXITING_THREADS], cwd=top, capture_output=True, timeout=120, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")


def test_messages_after_a_directive_are_not_lost(monkeypatch):
    """A node that was stopped for a while receives several messages in one read."""
    ours, theirs = socket.socketpair()
    received = []
    channel = SupervisorChannel(theirs.detach(), lambda message: received.append(type(message)), lambda: None)
    ours.sendall(
        b"".join(
            map(
                ipc.encode,
                (ipc.Ping(), ipc.StopNode(), ipc.ReloadResult(), ipc.ResourcesStopped(), ipc.Ping()),
            )
        )
    )
    assert channel.wait(20) is Directive.STOP and received == [ipc.Ping]
    assert channel.wait(20) is Directive.EXIT and received == [ipc.Ping, ipc.ReloadResult]
    ours.close()
    assert channel.wait(20) is Directive.ORPHANED and received[2:] == [ipc.Ping]


NODE = r"""
import socket, sys
from raftctl import ipc
from raftctl.server.supervisor_channel import SupervisorChannel
ipc.PING_EVERY_NS = 5_000_000
channel = SupervisorChannel(int(sys.argv[1]), lambda message: None, lambda: None)
channel.send_ready()
print(channel.wait().name, flush=True)
"""
SUPERVISOR = r"""
import socket, subprocess, sys, time
ours, theirs = socket.socketpair()
subprocess.Popen([sys.executable, "-c", sys.argv[1], str(theirs.fileno())], pass_fds=(theirs.fileno(),))
time.sleep(60)
"""


@pytest.mark.slow
def test_p6_node_kills_a_hung_supervisor():
    """It could resume later and run hooks at the same time as another host."""
    top = str(TOP)
    supervisor = subprocess.Popen(
        [sys.executable, "-c", SUPERVISOR, NODE],
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": top},
    )
    with supervisor.stdout:
        assert supervisor.stdout.readline() == b"ORPHANED\n"
    assert supervisor.wait(20) == -signal.SIGKILL
