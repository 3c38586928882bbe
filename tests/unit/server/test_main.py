"""The node process, run in a thread against a fake supervisor: startup, binding, reload and shutdown."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import select
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from support.keys import KEY_A, KEY_B
from support.paths import TOP

from raftctl import ipc
from raftctl.actions import MAX_WATCH_MS, WATCH, WatchRequest
from raftctl.client import CommandClient
from raftctl.config.loader import load
from raftctl.config.locate import command_socket
from raftctl.config.reloading import AT_RELOAD, serialize
from raftctl.config.schema import Check
from raftctl.config.vips import VirtualAddress
from raftctl.failover.model import Script
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.lease_state import LeaseState
from raftctl.net import acceptor, sockets
from raftctl.server import listeners, main
from raftctl.server.admin import AcceptedJoin, ClusterJoiner
from raftctl.server.loop import TickLoop
from raftctl.server.main import CALL_TIMEOUT_S, RunningNode
from raftctl.server.supervisor_channel import Directive, SupervisorChannel
from raftctl.server.watches import Watches
from raftctl.storage.datadir import open_directory, switch_instance
from raftctl.storage.side_files import JoinTarget
from raftctl.util.addresses import Address
from raftctl.util.errors import TimedOut
from raftctl.util.logs import setup as setup_logs  # pytest 7 would call `setup` as a fixture

TIMEOUT_S = 20
# fcntl(2); the module has it from Python 3.10 on.
F_SETPIPE_SZ = 1031


class Supervisor:
    """The supervisor's end of the socket."""

    def __init__(self):
        self.end, self.theirs = socket.socketpair()
        self.end.settimeout(TIMEOUT_S)
        self.lease_state = LeaseState.create()
        self._reader = ipc.MessageReader(ipc.FROM_NODE)
        self.received = []

    def wait_for(self, kind):
        """Read up to the first message of type `kind`; return the types of all messages so far."""
        while kind not in [type(message) for message in self.received]:
            data = self.end.recv(65536)
            assert data, self.received
            self.received += self._reader.receive(data)
        return [type(message) for message in self.received]

    def send(self, message):
        self.end.sendall(ipc.encode(message))


@pytest.fixture
def supervisor():
    created = Supervisor()
    yield created
    created.end.close()
    created.lease_state.close()


@pytest.fixture
def node(tmp_path):
    path = tmp_path / "config.json"
    path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path / "data")}))
    # This socket reserves a free port, but never listens, so the node can still bind it.
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield load(str(path), environ={}).nodes[0]._replace(address=Address(*reserved.getsockname()))


@pytest.fixture
def running(node, supervisor, tmp_path, monkeypatch):
    """Start the node in a thread. Tests must stop it, or its listeners leak into this process."""
    monkeypatch.setattr(ipc, "PING_EVERY_NS", TIMEOUT_S * 1_000_000_000)  # this supervisor never pings
    logs = setup_logs("test", str(tmp_path / "log"), "debug", "test-daemon")
    threads = []

    def start(**settings):
        created = RunningNode(
            node._replace(**settings),
            supervisor.theirs.detach(),
            supervisor.lease_state.fd,
            logs,
            ["/bin/false"],
        )
        thread = threading.Thread(target=created.run)
        threads.append(thread)
        thread.start()
        return thread

    yield start
    for thread in threads:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
    logs.close()


def stop(supervisor, thread):
    supervisor.send(ipc.StopNode())
    supervisor.wait_for(ipc.NodeStopping)
    supervisor.send(ipc.ResourcesStopped())
    thread.join(TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("suffix, pongs", [("command.sock", 0), ("127.0.0.1", 0), ("command.public.sock", 1)])
def test_a_stalled_listener_stops_the_pongs_unless_it_is_public(
    running, supervisor, monkeypatch, suffix, pongs
):
    monkeypatch.setattr(acceptor.Server, "is_stalled", lambda self: suffix in str(self.server_address))
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    supervisor.send(ipc.Ping())
    if pongs:
        supervisor.wait_for(ipc.Pong)
    stop(supervisor, thread)
    assert supervisor.wait_for(ipc.NodeStopping).count(ipc.Pong) == pongs


@pytest.mark.slow
def test_p5_initial_state_is_sent_before_ready_and_changes_after(running, supervisor, monkeypatch):
    """Regression: the `start` hook was given the state of the previous process."""
    sent = []
    sent_before = []
    starting = threading.Event()
    may_start = threading.Event()
    start = TickLoop.start
    send = SupervisorChannel.send
    monkeypatch.setattr(
        SupervisorChannel,
        "send",
        lambda self, message, *descriptors: (send(self, message, *descriptors), sent.append(type(message))),
    )
    monkeypatch.setattr(
        TickLoop,
        "start",
        lambda loop: (sent_before.extend(sent), starting.set(), may_start.wait(TIMEOUT_S), start(loop)),
    )
    thread = running()
    received = supervisor.wait_for(ipc.NodeListening)
    assert received.index(ipc.NodeLoaded) < received.index(ipc.StateChanged)
    assert received.index(ipc.StateChanged) < received.index(ipc.NodeListening)
    state = supervisor.received[received.index(ipc.StateChanged)]
    assert (state.state, state.previous, state.term) == ("UNINITIALIZED", "UNINITIALIZED", 0)
    # The `leader` hook must not precede `start`, so no tick may run before READY is sent.
    assert starting.wait(TIMEOUT_S) and ipc.NodeListening in sent_before
    assert received.count(ipc.StateChanged) == 1
    may_start.set()
    stop(supervisor, thread)


def test_lead_command_reports_appear_in_status_and_history(running, supervisor, node):
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    row = ipc.LeadCommandInfo("app", ipc.LeadState.RUNNING, 0.0, waiter_pid=40, pid=41, term=5)
    supervisor.send(ipc.LeadCommandReport((row,)))
    supervisor.send(ipc.SupervisorEvent(HistoryEvent.LEAD_STARTED, 0.0, "app, process 41"))
    deadline = time.monotonic() + TIMEOUT_S
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        result = []
        while not result and time.monotonic() < deadline:
            entries = client.request({"action": "history"})["entries"]
            result = [entry for entry in entries if entry["event"] == "lead-started"]
        commands = client.request({"action": "status"})["leadCommands"]
    assert [(entry["time"], entry["cause"], entry["by"]) for entry in result] == [
        ("1970-01-01T00:00:00.000Z", "app, process 41", "supervisor")
    ]
    assert commands == [
        {
            "command": "app",
            "state": "running",
            "since": "1970-01-01T00:00:00.000Z",
            "pid": 41,
            "term": 5,
            "waiterPid": 40,
            "restart": False,
        }
    ]
    supervisor.send(ipc.LeadCommandReport())
    stop(supervisor, thread)


@pytest.mark.slow
def test_p8_other_users_can_open_only_the_public_socket(running, supervisor, node, monkeypatch):
    """Regression: with "dataDir" and a non-root user, the raftctl group could not reach the node."""
    monkeypatch.setattr(listeners, "group_id", lambda name: os.getegid())
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        assert client.request({"action": "wait", "for": "state", "states": ["LEADER"]})["ok"]
    result = {
        name: stat.filemode(os.stat(os.path.join(node.data_dir, name)).st_mode)
        for name in os.listdir(node.data_dir)
    }
    assert stat.filemode(os.stat(node.data_dir).st_mode) == "drwx--x--x"
    assert {result.pop("command.sock"), result.pop("command.lead.sock")} == {"srw-rw----"}
    assert result.pop("command.public.sock") == "srw-rw-rw-"
    assert result.pop("command.json") == "-rw-r--r--"  # every user must be able to find the node
    assert {"instance", "lock", "log", "history"} <= result.keys()
    assert {mode[4:] for mode in result.values()} == {"------"}
    stop(supervisor, thread)


@pytest.mark.slow
def test_state_reports_current_log_indexes(running, supervisor, node):
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        assert client.request({"action": "wait", "for": "state", "states": ["LEADER"]})["ok"]
        for _ in range(5):
            revision = client.request({"action": "put", "key": "k", "value": "v"})["revision"]
            result = client.request({"action": "state"})
            assert result["commitIndex"] == result["lastApplied"] == revision
    stop(supervisor, thread)


@pytest.mark.slow
def test_shutdown_ends_a_blocking_read_with_an_error_reply(running, supervisor, node, monkeypatch):
    blocked = threading.Event()
    sleep = Watches._sleep
    monkeypatch.setattr(Watches, "_sleep", lambda *args: (blocked.set(), sleep(*args)))
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    client = CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S)
    with client, ThreadPoolExecutor(1) as pool:
        assert client.request({"action": "wait", "for": "leader", "timeoutMs": TIMEOUT_S * 1000})["ok"]
        version = client.call(WATCH, WatchRequest("k")).version
        watch = {"action": "watch", "key": "k", "version": version, "waitMs": MAX_WATCH_MS}
        reply = pool.submit(client.request, watch)
        assert blocked.wait(TIMEOUT_S)
        stop(supervisor, thread)
        assert reply.result()["error"]["code"] == "stopping"


def reload(node, message):
    """Deliver `message` to a node that runs with `node`; return its configuration and its parts' calls."""
    calls = []
    part = SimpleNamespace(
        config=node, set_secrets=calls.append, switch=lambda *arguments: calls.append(arguments)
    )
    parts = dict.fromkeys(("_logs", "_report", "_handle", "_dialer", "_peers"), part)
    parts["_second_network"] = SimpleNamespace(reload=lambda config: None)
    (received,) = ipc.MessageReader(ipc.TO_NODE).receive(ipc.encode(message))
    RunningNode._reload(
        SimpleNamespace(_config=node, _inbox=SimpleNamespace(post=lambda call: None), **parts), received
    )
    return part.config, calls


# A new value for each reloadable field. The name of the script is not valid UTF-8.
ARGV = ("/etc/\udcff.sh", "now")
RELOADED = {
    "log_file": None,
    "log_level": "debug",
    "second_network": "10.9.0.0/24",
    "services": ("db.service",),
    "exclusive_disks": ("srv.mount",),
    "same": ("/etc/nginx",),
    "accepted_losses": ("unlogged tables",),
    "virtual_addresses": (VirtualAddress("10.0.0.50", 32),),
    "events": (("leader", Script(ARGV, 1)),),
    "follower_omits_required": True,
    "follower_sets_timeout": True,
    "checks": (Check(ARGV, 1, 2, 3),),
    "monitors": (Check(ARGV, 4, 5, 6),),
    "fence": Script(ARGV, 7),
    "fence_test": Script(ARGV, 7),
    "alert": Script(ARGV, 8),
    "secrets": (KEY_B, KEY_A),
}


@pytest.mark.parametrize("field", AT_RELOAD)
def test_every_reloadable_key_reaches_the_node_process(node, field):
    before = node._replace(log_file="/var/log/old", secrets=(KEY_A,))
    after = before._replace(**{field: RELOADED[field]})
    config, _ = reload(before, ipc.ReloadNode(serialize(after)))
    assert config == after != before


def test_node_reads_the_file_at_a_reload_by_a_supervisor_of_another_release(node):
    message = ipc.ReloadNode(b"another " + serialize(node._replace(log_level="error")))
    with open(node.path, "w", encoding="utf-8") as file:
        json.dump({"address": "tcp://127.0.0.1:8089", "logLevel": "debug", "priority": 7}, file)
    assert reload(node, message)[0] == node._replace(log_level="debug")
    os.unlink(node.path)
    assert reload(node, message) == (node, [])


def test_reload_applies_secrets_even_if_the_new_log_file_cannot_be_opened(node, tmp_path):
    """Regression: a removed secret was still accepted after a reload had reported success."""
    after = node._replace(log_file=str(tmp_path / "no" / "log"), log_level="debug", secrets=(KEY_A,))
    _, calls = reload(node._replace(secrets=(KEY_B,)), ipc.ReloadNode(serialize(after)))
    assert calls == [(node.log_file, None, "debug"), (KEY_A,), (KEY_A,)]


@pytest.fixture
def admitted(monkeypatch):
    """Admit every join request immediately, without a second cluster."""
    monkeypatch.setattr(
        ClusterJoiner,
        "join",
        lambda self, address, timeout_s, is_disconnected, *, discards: self._leave(
            AcceptedJoin(JoinTarget(address, "new"), discards)
        ),
    )


def join(node, supervisor, thread, *, write=False, **options):
    """Optionally write a key, as a hook might, then join; return the instance that starts next."""
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        assert client.request(
            {"action": "wait", "for": "state", "states": ["LEADER"], "timeoutMs": TIMEOUT_S * 1000}
        )["ok"]
        assert not write or client.request({"action": "put", "key": "k", "value": "v"})["ok"]
        assert client.request({"action": "join", "address": "tcp://127.0.0.2:1", **options})["ok"]
    supervisor.wait_for(ipc.NodeStopping)
    supervisor.send(ipc.ResourcesStopped())
    thread.join(TIMEOUT_S)
    before = supervisor.received[0].instance
    directory = open_directory(node.data_dir, new_instance=lambda: "another")
    directory = switch_instance(directory, lambda: "another")
    directory.close()
    return "the old" if directory.identity.instance == before else directory.identity.instance


@pytest.mark.slow
def test_admitted_node_restarts_as_the_new_instance(running, supervisor, node, admitted):
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    assert join(node, supervisor, thread) == "new"


@pytest.mark.slow
def test_p3_keys_written_during_admission_cancel_the_join(running, supervisor, node, admitted, caplog):
    """The node's own `follower` hook may write a key just before it exits."""
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    assert join(node, supervisor, thread, write=True) == "the old"
    assert "not joining 127.0.0.2:1" in caplog.text and "--discard-data" in caplog.text


@pytest.mark.slow
def test_join_with_discard_data_drops_the_keys(running, supervisor, node, admitted):
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    assert join(node, supervisor, thread, write=True, discardData=True) == "new"


@pytest.mark.slow
def test_join_is_canceled_if_it_cannot_be_recorded(running, supervisor, node, admitted, caplog):
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    os.mkdir(os.path.join(node.data_dir, "join.new"))  # blocks the temporary file
    assert join(node, supervisor, thread) == "the old"
    assert "cannot record the join" in caplog.text


@pytest.fixture
def busy(monkeypatch):
    """Simulate a host so busy that only calls with the longest timeout succeed."""
    call = RunningNode._on_node_thread

    def call_when_busy(self, function, timeout_s=call.__defaults__[0]):
        if timeout_s < CALL_TIMEOUT_S:
            raise TimedOut("too busy")
        return call(self, function, timeout_s)

    monkeypatch.setattr(RunningNode, "_on_node_thread", call_when_busy)


@pytest.mark.slow
def test_join_completes_on_a_busy_node(running, supervisor, node, admitted, busy):
    """Otherwise it would refuse all requests as "stopping", or restart in its old cluster."""
    thread = running()
    supervisor.wait_for(ipc.NodeListening)
    assert join(node, supervisor, thread) == "new"


@pytest.fixture
def network(monkeypatch):
    """Make the node's address unavailable until the returned event is set."""
    is_up = threading.Event()
    bind_one = sockets._bind_one

    def bind(address, port):
        if not is_up.is_set():
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return bind_one(address, port)

    monkeypatch.setattr(sockets, "_bind_one", bind)
    return is_up


def no_address(node):
    return (
        f'"address": cannot listen on 127.0.0.1 port {node.address.port}: this host has no such address; '
        'set "listen" to a local address'
    )


def test_node_waits_for_its_address_and_reports_why(running, supervisor, network, node):
    thread = running()
    supervisor.wait_for(ipc.WaitingToListen)
    assert supervisor.received[-1] == ipc.WaitingToListen(f"waiting to listen: {no_address(node)}")
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        state = client.request({"action": "state"})
        assert (state["state"], state["reason"]) == ("UNINITIALIZED", no_address(node))
        status = client.request({"action": "status"})
        assert [no_address(node) in problem["problem"] for problem in status["problems"]] == [True]
        assert status["members"] == []
        refused = client.request({"action": "put", "key": "k", "value": "v"})["error"]
        assert (refused["code"], no_address(node) in refused["message"]) == ("no_leader", True)
    assert ipc.NodeListening not in [type(message) for message in supervisor.received]
    network.set()
    supervisor.wait_for(ipc.NodeListening)
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        assert no_address(node) not in client.request({"action": "state"})["reason"]
    stop(supervisor, thread)


def test_node_that_is_waiting_for_its_address_stops_promptly(running, supervisor, network, monkeypatch):
    """It has no term, so it must not wait for a RELEASE."""
    monkeypatch.setattr(main, "RESIGN_NS", 2 * TIMEOUT_S * 1_000_000_000)
    thread = running()
    supervisor.wait_for(ipc.WaitingToListen)
    stop(supervisor, thread)
    assert not thread.is_alive()


@pytest.fixture
def taken():
    """A listening socket that occupies a port."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.listen()
        yield sock


def in_use(key, taken):
    return (
        f'"{key}": cannot listen on 127.0.0.1 port {taken.getsockname()[1]}: address in use; '
        "stop the process that holds it (see ss -ltnp) or use another port"
    )


def test_node_waits_for_a_port_in_use(running, supervisor, taken):
    """Otherwise an unprivileged user could keep the node down by binding the port during a restart."""
    thread = running(address=Address("127.0.0.1", taken.getsockname()[1]))
    supervisor.wait_for(ipc.WaitingToListen)
    assert supervisor.received[-1].text == f"waiting to listen: {in_use('address', taken)}"
    taken.close()
    supervisor.wait_for(ipc.NodeListening)
    stop(supervisor, thread)


@pytest.mark.slow
def test_member_reports_that_its_port_is_in_use(running, supervisor, taken, node):
    """Regression: it only reported that it could not reach the other members."""
    address = Address("127.0.0.1", taken.getsockname()[1])
    taken.close()
    thread = running(address=address)
    supervisor.wait_for(ipc.NodeListening)
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        client.request({"action": "wait", "for": "leader", "timeoutMs": int(TIMEOUT_S * 1000)})
    stop(supervisor, thread)
    thread.join(TIMEOUT_S)
    supervisor.end.close()
    supervisor.lease_state.close()
    supervisor.__init__()
    with socket.create_server(address) as again:
        thread = running(address=address)
        supervisor.wait_for(ipc.WaitingToListen)
        with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
            status = client.request({"action": "status"})
            expected = in_use("address", again)
    supervisor.wait_for(ipc.NodeListening)
    stop(supervisor, thread)
    assert len(status["members"]) == 1
    assert any(expected in problem["problem"] for problem in status["problems"])


def test_command_port_in_use_does_not_block_startup(running, supervisor, node, taken):
    port = taken.getsockname()[1]
    thread = running(command_port=port)
    supervisor.wait_for(ipc.NodeListening)
    with CommandClient([("unix", command_socket(node))], timeout_s=TIMEOUT_S) as client:
        text = in_use("command_port", taken)

        def is_reported():
            return any(text in each["problem"] for each in client.request({"action": "status"})["problems"])

        assert is_reported()
        taken.close()
        deadline = time.monotonic() + TIMEOUT_S
        while is_reported() and time.monotonic() < deadline:
            time.sleep(0.01)
        is_still_reported = is_reported()
    with CommandClient([("tcp", "127.0.0.1", port)], timeout_s=TIMEOUT_S) as client:
        assert client.request({"action": "state"})["ok"]
    stop(supervisor, thread)
    assert not is_still_reported


def test_slow_lookup_of_the_own_name_is_reported(running, supervisor, monkeypatch, busy):
    """Otherwise `systemctl start` and the boot would hang for as long as the resolver does."""
    monkeypatch.setattr(main, "SLOW_LOOKUP_S", 0.01)
    gate = threading.Event()
    bind_tcp = sockets.bind_tcp
    monkeypatch.setattr(
        "raftctl.net.listener.bind_tcp",
        lambda *args, **more: (gate.wait(TIMEOUT_S), bind_tcp(*args, **more))[1],
    )
    thread = running()
    supervisor.wait_for(ipc.WaitingToListen)
    assert supervisor.received[-1].text == "waiting to listen: still resolving 127.0.0.1"
    gate.set()
    supervisor.wait_for(ipc.NodeListening)
    stop(supervisor, thread)


def test_supervisor_that_died_with_unread_messages_counts_as_gone(supervisor):
    """The socket is then reset instead of closed, which must not be treated as a bug."""
    supervisor.theirs.sendall(b"unread")
    supervisor.end.close()
    channel = SupervisorChannel(supervisor.theirs.detach(), lambda message: None, lambda: None)
    assert channel.wait() is Directive.ORPHANED
    supervisor.theirs.close()


PROGRAM = """
import gc, weakref
from raftctl.server import main
main._tune_gc()
assert gc.isenabled() and gc.get_freeze_count() > 1000, gc.get_freeze_count()
class Cycle: pass
cycle = Cycle()
cycle.itself, seen = cycle, weakref.ref(cycle)
del cycle
kept = [[] for _ in range(2 * main.GC_THRESHOLD)]
assert seen() is None
"""


@pytest.mark.slow
def test_startup_objects_are_frozen_and_later_cycles_are_collected():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=TOP, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr


DUMP_THREADS = """
import signal, sys
from raftctl.server import main

def within(calls):
    if calls:
        within(calls - 1)
    else:
        main._dump_threads(signal.SIGUSR1, None)

signal.signal(signal.SIGUSR2, main._dump_threads)
before = set(sys.modules)
within(300)
print(set(sys.modules) - before)
"""


@pytest.mark.slow
def test_signal_during_a_thread_dump_does_not_crash_the_node():
    """The second signal arrives while the first dump is blocked on a full pipe. Neither may import."""
    reading, writing = os.pipe()
    fcntl.fcntl(writing, F_SETPIPE_SZ, 4096)
    with (
        open(reading, encoding="utf-8") as stderr,
        subprocess.Popen(
            [sys.executable, "-c", DUMP_THREADS], cwd=TOP, stdout=subprocess.PIPE, stderr=writing
        ) as child,
    ):
        while select.select([], [writing], [], 0)[1]:
            assert child.poll() is None, stderr.read()
            time.sleep(0.001)
        os.close(writing)
        child.send_signal(signal.SIGUSR2)
        text = stderr.read()
        assert (child.stdout.read(), child.wait(TIMEOUT_S)) == (b"set()\n", 0), text
        assert text.count("thread 0x") == 2


@pytest.mark.parametrize(
    "error, expected",
    [
        (MemoryError(), "out of memory; raise the limit (ulimit -v, or MemoryMax= of a service)"),
        (ValueError("bug"), "internal error, please report it: ValueError('bug')"),
    ],
)
def test_out_of_memory_is_not_reported_as_a_bug(caplog, monkeypatch, error, expected):
    exits = []
    monkeypatch.setattr(os, "_exit", exits.append)
    main._die(SimpleNamespace(flush=lambda: None), error)
    assert caplog.messages[0].startswith(expected) and exits == [70]
