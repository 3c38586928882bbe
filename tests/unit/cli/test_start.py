"""`start`, `start --local` and the hidden command `node`, with a fake supervisor that records its calls."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import sys
import threading
from types import SimpleNamespace

import pytest

from raftctl import ipc
from raftctl.cli import start
from raftctl.cli.install.unit_file import render
from raftctl.cli.main import INTERRUPTED, main
from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.config.own_address import HostNotListed
from raftctl.failover.model import ClusterView
from raftctl.server import main as server_main
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.util.installation import child_program, program

CLUSTER = {
    "nodes": [
        {"address": "tcp://127.0.0.1:8089", "name": "a"},
        {"address": "tcp://127.0.0.1:8090", "name": "b"},
    ]
}


class Supervisor:
    def __init__(self, during=lambda loaded, observer: 0):
        self.calls = []
        self.during = during
        self.is_hung_up = False

    def has_lost_terminal(self):
        return self.is_hung_up

    def run(self, loaded, nodes, *, program, observer=None):
        self.calls.append(SimpleNamespace(loaded=loaded, nodes=nodes, program=program))
        return self.during(loaded, observer)


@pytest.fixture
def supervisor(monkeypatch):
    found = Supervisor()
    monkeypatch.setattr(start, "main", found)
    return found


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "c.json"
    path.write_text(json.dumps(CLUSTER))
    return str(path)


@pytest.fixture
def tmpdir_root(tmp_path, monkeypatch):
    directory = tmp_path / "tmp"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory


def test_start_runs_all_nodes_or_the_selected_one(supervisor, config):
    assert main(["-c", config, "start"]) == 0
    assert main(["-c", config, "start", "--node", "b"]) == 0
    assert [[node.name for node in call.nodes] for call in supervisor.calls] == [["a", "b"], ["b"]]
    assert supervisor.calls[0].program == child_program()


def test_start_returns_the_status_of_the_supervisor(supervisor, config):
    supervisor.during = lambda loaded, observer: 6
    assert main(["-c", config, "start"]) == 6


def test_failed_start_points_to_the_log_files(supervisor, config, tmp_path, capfd):
    supervisor.during = lambda loaded, observer: 6
    main(["-c", config, "start"])
    assert capfd.readouterr().err == ""  # the log already went to standard error
    path = tmp_path / "logs.json"
    node = dict(CLUSTER["nodes"][0], logFile="a")
    path.write_text(json.dumps({"logFile": "g", "nodes": [node]}))
    assert main(["-c", str(path), "start"]) == 6
    assert capfd.readouterr().err == (
        "raftctl: exited with status 6, the data directory is in use by another raftctl; "
        f"see {tmp_path}/g {tmp_path}/a\n"
    )
    supervisor.during = lambda loaded, observer: 0
    assert main(["-c", str(path), "start"]) == 0
    assert capfd.readouterr().err == ""


def test_start_without_a_configuration_suggests_local(supervisor, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(locate, "DEFAULT_CONFIG", str(tmp_path / "none.json"))
    assert main(["start"]) == 2
    errors = capfd.readouterr().err
    assert f"{tmp_path}/none.json" in errors and "raftctl start --local 3" in errors


def test_p9_local_reports_a_missing_tmpdir(supervisor, monkeypatch, tmp_path, capfd):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "none"))
    assert main(["start", "--local", "1"]) == 2
    message = capfd.readouterr().err
    assert "no such file or directory" in message
    assert supervisor.calls == []


def test_p9_local_reports_a_full_disk(supervisor, monkeypatch, tmpdir_root, capfd):
    def open_full(*_, **__):
        return open("/dev/full", "w", encoding="utf-8")

    monkeypatch.setattr(start, "open", open_full, raising=False)
    assert main(["start", "--local", "1"]) == 2
    message = capfd.readouterr().err
    assert "no space left on device" in message
    assert (supervisor.calls, os.listdir(tmpdir_root)) == ([], [])


def test_start_waits_for_a_local_address(supervisor, config, monkeypatch, capfd):
    """At boot, exiting with status 2 would be permanent, because the unit does not restart after it."""
    load = start.load
    notified = []
    attempts = []

    def late(*arguments, **options):
        attempts.append(arguments)
        if len(attempts) < 3:
            raise HostNotListed("c.json: this host can bind no entry")
        return load(*arguments, **options)

    monkeypatch.setattr(start, "load", late)
    monkeypatch.setattr(start, "notify", notified.append)
    monkeypatch.setattr(start, "_RETRY_S", 0.0)
    assert main(["-c", config, "start"]) == 0
    assert (len(attempts), len(supervisor.calls)) == (3, 1)
    assert capfd.readouterr().err == "raftctl: c.json: this host can bind no entry; waiting\n"
    # READY unblocks `systemctl start` and the boot. From then on systemd expects WATCHDOG.
    assert notified == ["READY=1\nSTATUS=waiting: c.json: this host can bind no entry\nWATCHDOG=1"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2])
def test_reload_signal_does_not_kill_a_waiting_start(supervisor, config, monkeypatch, number):
    """`systemctl reload` sends SIGHUP, as the service counts as started."""
    load = start.load
    notified = []

    def corrected(*arguments, **options):
        if not notified:
            raise HostNotListed("c.json: this host can bind no entry")
        return load(*arguments, **options)

    monkeypatch.setattr(start, "load", corrected)
    monkeypatch.setattr(start, "notify", lambda text: (os.kill(os.getpid(), number), notified.append(text)))
    monkeypatch.setattr(start, "_RETRY_S", 0.01)
    before = signal.signal(number, signal.SIG_DFL)
    try:
        assert main(["-c", config, "start"]) == 0 and len(supervisor.calls) == 1
        supervisor.is_hung_up = number == signal.SIGHUP
        notified.clear()
        assert main(["-c", config, "start"]) == (INTERRUPTED if supervisor.is_hung_up else 0)
    finally:
        signal.signal(number, before)


@pytest.mark.parametrize("reason, starts", [("unknown name", True), ("192.0.2.7 is not on this host", False)])
def test_host_that_ran_before_starts_while_dns_is_down(supervisor, tmp_path, monkeypatch, reason, starts):
    """Otherwise restarting all nodes, as in an upgrade, would take the cluster down until DNS recovers."""
    path = tmp_path / "c.json"
    data = tmp_path / "data"
    data.mkdir()
    listed = ["tcp://h1:8089", "tcp://h1:8090", "tcp://h2:8089", "tcp://h3:9080"]
    # The HTTP port collides with h3's address, but h3 has its own file.
    path.write_text(
        json.dumps({"clusterNodes": listed, "insecure": True, "dataDir": str(data), "http": "0.0.0.0:9080"})
    )
    write_origin(str(data), Origin(str(path), "tcp://h2:8089"))
    monkeypatch.setattr(start, "find_bind_problem", lambda host: reason)
    results = []

    def on_result(found):
        results.append(found)
        if isinstance(found, HostNotListed):
            raise InterruptedError  # it would keep waiting for an address

    if not starts:
        with pytest.raises(InterruptedError):
            start._poll_config(str(path), on_result)
        return
    start._poll_config(str(path), on_result)
    assert [str(found.nodes[0].address) for found in results] == ["tcp://h2:8089"]


def test_start_refuses_to_leave_data_behind_in_the_old_directory(supervisor, tmp_path, monkeypatch, capfd):
    """Changing "dataDir" and restarting without `svcinstall` would otherwise start with an empty store."""
    path = tmp_path / "c.json"
    old = tmp_path / "a b"
    new = tmp_path / "new"
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))

    def run(directory, **others):
        path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(directory), **others}))
        return main(["-c", str(path), "start"])

    path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(old)}))
    unit = render(load(str(path), environ={}), None, ["/usr/bin/raftctl"])
    (tmp_path / unit.file_name).write_text(unit.text)
    assert run(new) == 0, "there is no data anywhere"
    old.mkdir(0o711)
    (old / "instance").write_text("")
    capfd.readouterr()
    assert run(new) == 2
    assert f"now {new}, but the data is still in {old};" in capfd.readouterr().err
    assert run(new, serviceName="other") == 2
    assert f"still in {old};" in capfd.readouterr().err
    assert (run(old), len(supervisor.calls)) == (0, 2)
    old.rename(new)
    assert run(new) == 0


def test_hung_dns_lookup_does_not_delay_ready(supervisor, config, monkeypatch, capfd):
    """With unreachable name servers, resolving a list of hosts takes minutes."""
    load = start.load
    notified = []
    unblock = threading.Event()

    def notify(text):
        notified.append(text)
        if len(notified) == 2:
            unblock.set()

    monkeypatch.setattr(start, "load", lambda *args, **options: unblock.wait() and load(*args, **options))
    monkeypatch.setattr(start, "notify", notify)
    monkeypatch.setattr(start, "_SLOW_LOAD_S", 0.01)
    assert main(["-c", config, "start"]) == 0
    message = "the configured host names have not been resolved yet"
    assert notified[:2] == [f"READY=1\nSTATUS=waiting: {message}\nWATCHDOG=1"] * 2
    assert capfd.readouterr().err == f"raftctl: {message}; waiting\n"


def test_start_reports_a_missing_file(supervisor, tmp_path, capfd):
    assert main(["-c", str(tmp_path / "none"), "start"]) == 2
    assert capfd.readouterr().err == f"raftctl: {tmp_path}/none: no such file; check the path\n"


def test_join_is_passed_to_the_supervisor_and_the_node_process(supervisor, config):
    assert main(["-c", config, "start", "--node", "b", "--join", "tcp://LOCALHOST:1"]) == 0
    (call,) = supervisor.calls
    assert str(call.nodes[0].join) == "tcp://localhost:1"
    assert call.program[-2:] == ["--join", "tcp://localhost:1"]


@pytest.mark.parametrize(
    ("arguments", "line"),
    (
        (["start", "--join", "tcp://h9:1"], ""),
        (
            ["start", "--node", "a", "--join", "tcp://127.0.0.1:8089"],
            "{config}: --join: tcp://127.0.0.1:8089 is this node's own address",
        ),
        (
            ["start", "--node", "a", "--join", "tcp://h9:1"],
            '{config}: --join plus "address": tcp://h9:1 cannot reach the loopback address',
        ),
        (["start", "--join", "http://h9"], '"http://h9" is not a valid address'),
        (["start", "--event", "leader=x"], "--event requires --local"),
        (["start", "--local", "3"], "start --local takes no --config: it needs no configuration"),
    ),
)
def test_p9_start_rejects_conflicting_options(supervisor, config, capfd, arguments, line):
    assert main(["-c", config, *arguments]) == 2
    assert capfd.readouterr().err.startswith(f"raftctl: {line.format(config=config)}")
    assert supervisor.calls == []


def test_p9_join_option_conflicts_with_cluster_nodes(supervisor, tmp_path, capfd):
    path = tmp_path / "listed.json"
    path.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "clusterNodes": ["tcp://127.0.0.1:8090"]}))
    assert main(["-c", str(path), "start", "--join", "tcp://127.0.0.1:8090"]) == 2
    assert '--join and "clusterNodes"' in capfd.readouterr().err
    assert supervisor.calls == []


@pytest.mark.parametrize(
    ("arguments", "line"),
    (
        (["0"], "--local 0 is out of range; use 1 to 7 nodes"),
        (["8"], "--local 8 is out of range; use 1 to 7 nodes"),
        (["x"], 'argument --local: "x" is not an integer >= 0'),
        (["3", "--event", "leader"], '--event "leader": expected NAME=SCRIPT'),
        (["3", "--event", "leader=/no/such.sh"], '--event "leader": /no/such.sh: no such file'),
        (["3", "--event", "laeder=x"], '--event: unknown event "laeder"; did you mean "leader"?'),
        (["3", "--node", "n1"], "start --local takes no --node: it needs no configuration"),
    ),
)
def test_p9_local_rejects_invalid_options_up_front(supervisor, tmpdir_root, capfd, arguments, line):
    assert main(["start", "--local", *arguments]) == 2
    assert capfd.readouterr().err.startswith(f"raftctl: {line}")
    assert list(tmpdir_root.iterdir()) == []


def test_node_command_passes_its_descriptors_to_the_server(config, monkeypatch):
    calls = []
    monkeypatch.setattr(server_main, "run", lambda *arguments: calls.append(arguments) or 74)
    argv = f"--join tcp://h9:1 -c {config} node --node tcp://127.0.0.1:8090 --supervisor-fd 5 --lease-fd 6"
    assert main(argv.split()) == 74
    ((node, supervisor_fd, lease_fd, after_stop),) = calls
    assert after_stop[-7:] == [
        "-c",
        str(config),
        "--node",
        "tcp://127.0.0.1:8090",
        "after-stop",
        "--data-dir",
        node.data_dir,
    ]
    assert (node.name, str(node.join), supervisor_fd, lease_fd) == ("b", "tcp://h9:1", 5, 6)


def test_node_command_uses_the_address_chosen_by_the_supervisor(tmp_path, monkeypatch):
    """A node that restarts while its address is missing must not exit with status 2."""
    nodes = []
    monkeypatch.setattr(server_main, "run", lambda node, *_: nodes.append(node) or 0)
    path = tmp_path / "list.json"
    path.write_text(
        json.dumps({"clusterNodes": ["tcp://192.0.2.1:8089", "tcp://192.0.2.2:8089"], "insecure": True})
    )
    assert main(f"-c {path} node --node tcp://192.0.2.2:8089 --supervisor-fd 5 --lease-fd 6".split()) == 0
    assert str(nodes[0].address) == "tcp://192.0.2.2:8089"


@pytest.mark.parametrize("count", range(1, 8))
def test_local_cluster_has_distinct_free_ports_and_its_own_directory(supervisor, tmpdir_root, count):
    def check(loaded, observer):
        ports = [port for node in loaded.nodes for port in (node.address.port, node.command_port)]
        assert len(loaded.nodes) == count and len(set(ports)) == 2 * count
        assert all(node.data_dir.startswith(str(tmpdir_root)) for node in loaded.nodes)
        assert len(loaded.nodes[0].cluster_nodes) == count
        assert ports[::2] == sorted(ports[::2])
        return 0

    supervisor.during = check
    assert main(["start", "--local", str(count)]) == 0
    assert len(supervisor.calls) == 1 and list(tmpdir_root.iterdir()) == []


def test_local_ports_are_reserved_for_the_nodes(supervisor, tmpdir_root):
    def bind(loaded, observer):
        where = ("127.0.0.1", loaded.nodes[0].address.port)
        with socket.socket() as other, pytest.raises(OSError):
            other.bind(where)
        with socket.socket() as node:
            node.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            node.bind(where)
            node.listen()
        return 0

    supervisor.during = bind
    assert main(["start", "--local", "1"]) == 0


def test_local_prints_the_nodes_three_commands_and_each_change_of_leader(supervisor, tmpdir_root, capfd):
    def lead(loaded, observer):
        first, second = loaded.nodes[:2]
        for node, state, term in (
            (first, "LEADER", 1),
            (second, "FOLLOWER", 1),
            (first, "LEADER", 1),
            (second, "LEADER", 2),
            (second, "LEADER", 3),
        ):
            observer(node, 70 + term, ipc.StateChanged(state, "", term, None, "", (), "", ClusterView()))
        observer(first, 70, ipc.NodeListening())
        for status in (-9, 76, 76):
            observer(first, 70, ipc.NodeExited(0.0, status))
        return 0

    supervisor.during = lead
    assert main(["start", "--local", "3", "--event", f"leader={os.path.relpath(__file__)}"]) == 0
    lines = capfd.readouterr().out.splitlines()
    loaded = supervisor.calls[0].loaded
    prefix = f"  {shlex.join(program())} -c {loaded.path} --node "
    assert lines[2].split() == ["NAME", "ADDRESS", "COMMAND", "PORT", "LOG"]
    assert [line.split()[0] for line in lines[3:6]] == ["n1", "n2", "n3"]
    assert lines[8:11] == [f"{prefix}n1 state", f"{prefix}n1 put greeting hello", f"{prefix}n3 get greeting"]
    first, second = (str(node.address) for node in loaded.nodes[:2])
    assert lines[12:] == [
        f"n1 ({first}) is LEADER, term 1, process 71",
        f"n2 ({second}) is LEADER, term 2, process 72",
        f"n2 ({second}) is LEADER, term 3, process 73",
        f"n1 exited with status 76, the disk is full; see {loaded.nodes[0].log_file}",
    ]
    assert loaded.nodes[0].events[0][1].argv == (__file__,)


def test_local_keeps_the_logs_of_a_failed_cluster(supervisor, tmpdir_root, capfd):
    supervisor.during = lambda loaded, observer: 70
    assert main(["start", "--local", "1"]) == 70
    (directory,) = tmpdir_root.iterdir()
    message = capfd.readouterr().err
    assert message == (
        f"raftctl: exited with status 70, internal error; see {directory}/supervisor.log {directory}/n1.log\n"
    )


def test_local_removes_its_directory_when_the_supervisor_fails(supervisor, tmpdir_root):
    def fail(loaded, observer):
        raise RuntimeError("no fork")

    supervisor.during = fail
    assert main(["start", "--local", "2"]) == 70
    assert list(tmpdir_root.iterdir()) == []


class SignalAtLine:
    """A trace function that signals this process just before the `count`th executed line of cli/start.py."""

    def __init__(self, count, number):
        self.left = count
        self.number = number

    def __call__(self, frame, event, argument):
        if frame.f_code.co_filename != start.__file__:
            return None
        if event == "line":
            self.left -= 1
            if self.left == 0:
                os.kill(os.getpid(), self.number)
        return self


@pytest.mark.slow
@pytest.mark.parametrize("number", (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
def test_a_signal_at_any_moment_leaves_nothing_behind(supervisor, tmpdir_root, number):
    outside = []
    waiting = []
    supervisor.during = lambda loaded, observer: waiting.extend(signal.sigpending()) or 0
    old = signal.signal(number, lambda *_: outside.append(1))
    try:
        count = 0
        while True:
            count += 1
            tracer = SignalAtLine(count, number)
            sys.settrace(tracer)
            try:
                assert main(["start", "--local", "1"]) == 0, count
            finally:
                sys.settrace(None)
            assert list(tmpdir_root.iterdir()) == [], count
            if tracer.left > 0:
                break
    finally:
        signal.signal(number, old)
    # Only a few lines run before the handlers are installed or after they are restored.
    assert count > 50 and len(outside) < count / 2
    # A signal that arrives before the supervisor takes over stays pending for it.
    assert len(waiting) > 20 and set(waiting) == {number}
