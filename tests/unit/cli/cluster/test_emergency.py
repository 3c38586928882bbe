"""When `emergency start` refuses, and what it undoes. tests/lab/recipes runs it on real hosts."""

from __future__ import annotations

import argparse
import contextlib
import errno
import json
import logging
import os

import pytest
from support.fakes.block_device import DEVICE, mount_disk
from support.fakes.future_kind import FutureKind
from support.fakes.systemctl import FakeSystemctl
from support.live.resource_manager import LiveResources

from raftctl import ipc
from raftctl.cli.cluster import emergency
from raftctl.cli.main import main
from raftctl.cluster.hello import PEER, VERSION, ClusterState, Hello
from raftctl.config import locate
from raftctl.config.loader import default_node
from raftctl.failover import model
from raftctl.failover.model import Resource, Script, State
from raftctl.failover.units import stop as unit_stop
from raftctl.net.probe import ProbeResult
from raftctl.observe.report import CauseSummary, ResourceSummary, StateReply, StatusReply
from raftctl.resources import emergency as emergency_file
from raftctl.resources.context import NodeContext
from raftctl.util.addresses import parse
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Loop

OPERATE = emergency._operate


class Host:
    """Records the operations on units, of which those in `failing` fail."""

    def __init__(self, directory):
        self.node = default_node("config.json", "tcp://h1:8089", directory)._replace(services=("db", "web"))
        self.status = None
        self.failing = ()
        self.calls = []
        self.members = {}  # address → the state in its hello; the others do not answer

    def probe(self, addresses, own, secrets, timeout_s, second):
        hellos = {
            address: Hello(VERSION, PEER, "", address, "", "", 1, "", cluster_state=state)
            for address, state in self.members.items()
        }
        return {str(address): ProbeResult(hellos.get(str(address))) for address in addresses}

    def operate(self, node, call):
        self.calls.append(f"{call.op.value} {call.resource.name}")
        return "failed" if self.calls[-1] in self.failing else ""

    @property
    def running(self):
        return emergency_file.read(self.node.data_dir).names


@pytest.fixture
def host(monkeypatch, tmp_path):
    host = Host(str(tmp_path))
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path))
    monkeypatch.setattr(emergency, "os", argparse.Namespace(geteuid=lambda: 0, environ={}))
    monkeypatch.setattr(emergency, "find_node", lambda options: host.node)
    monkeypatch.setattr(emergency, "_query", lambda options: host.status)
    monkeypatch.setattr(emergency, "_operate", host.operate)
    monkeypatch.setattr(emergency, "probe", host.probe)
    return host


def run(action, *, yes=True):
    return emergency.run(argparse.Namespace(action=action, yes=yes, config=None, node=None))


@pytest.mark.parametrize(
    ("leader", "resources", "yes"),
    [
        (None, ResourceSummary(), False),
        ("tcp://h2:8089", ResourceSummary(), True),
        (None, ResourceSummary(State.STOPPING), True),
        (None, ResourceSummary(State.UNMANAGED, stop_error=CauseSummary()), True),
    ],
)
def test_a_refused_start_changes_nothing(host, leader, resources, yes):
    host.status = StatusReply(StateReply("FOLLOWER", leader=leader), resources=resources)
    with pytest.raises(RaftctlError):
        run("start", yes=yes)
    assert (host.calls, host.running) == ([], ())


@pytest.mark.parametrize(
    ("last", "calls"),
    [
        (ResourceSummary(), ["start db", "start web"]),
        (ResourceSummary(State.STOP_FAILED, stop_error=CauseSummary()), ["stop web", "stop db"]),
    ],
)
def test_frozen_units_finish_their_stop_before_the_start(host, monkeypatch, last, calls):
    once_declared = [ResourceSummary(State.STOPPING), last]

    def query(options):
        if not host.running:
            return StatusReply(
                StateReply("CANDIDATE"), resources=ResourceSummary(State.STOPPING, frozen=("db",))
            )
        assert not (once_declared and host.calls)
        return StatusReply(StateReply("CANDIDATE"), resources=once_declared.pop(0)) if once_declared else None

    monkeypatch.setattr(emergency, "_query", query)
    with pytest.raises(RaftctlError) if last.stop_error else contextlib.nullcontext():
        run("start")
    assert (host.calls, once_declared) == (calls, [])


@pytest.mark.parametrize("state", [ClusterState.LEADS, ClusterState.WOULD_LEAD])
@pytest.mark.parametrize("member", ["tcp://listed:8089", "tcp://joined:8089"])
def test_without_a_daemon_a_member_that_knows_a_leader_prevents_the_start(host, tmp_path, member, state):
    host.node = host.node._replace(cluster_nodes=(host.node.address, parse("tcp://listed:8089")))
    (tmp_path / "peers").write_text(json.dumps([{"address": "tcp://joined:8089", "port": 8089, "ip": []}]))
    host.members = {member: state}
    with pytest.raises(RaftctlError, match="has a leader"):
        run("start")
    assert (host.calls, host.running) == ([], ())


def test_the_units_start_and_stop_in_the_order_of_systemd(host, tmp_path, monkeypatch):
    fake = FakeSystemctl(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    fake.write("more-db", "After=web")
    run("start")
    run("stop")
    assert host.calls == ["start web", "start db", "stop db", "stop web"]


def test_silent_and_leaderless_members_do_not_prevent_the_start(host, tmp_path):
    host.node = host.node._replace(cluster_nodes=(parse("tcp://h2:8089"), parse("tcp://h3:8089")))
    (tmp_path / "peers").mkdir()  # unreadable
    host.members = {"tcp://h2:8089": ClusterState.NO_LEADER}
    run("start")
    assert host.running == ("db", "web")


@pytest.mark.parametrize("hook", ["leader", "follower"])
def test_the_prompt_the_result_and_a_refusal_name_a_skipped_leader_hook(host, capfd, hook):
    host.node = host.node._replace(events=((hook, Script(("/etc/role.sh",), timeout_ns=1)),))
    with pytest.raises(UsageError) as prompt:
        run("start", yes=False)
    run("start")
    result = capfd.readouterr().out
    run("stop")
    host.node = host.node._replace(services=())
    with pytest.raises(UsageError) as refusal:
        run("start")
    for message in (str(prompt.value), result, str(refusal.value)):
        assert ("/etc/role.sh" in message) == ("nothing will undo" in message) == (hook == "leader")


def test_the_prompt_and_the_result_name_a_resource_of_a_type_that_is_not_started(host, capfd, monkeypatch):
    resources = (*emergency.configured_resources(host.node), Resource(FutureKind.FUTURE, "volume"))
    monkeypatch.setattr(emergency, "configured_resources", lambda node: resources)
    with pytest.raises(UsageError, match="skips volume"):
        run("start", yes=False)
    run("start")
    assert "skips volume" in capfd.readouterr().out
    assert (host.calls, host.running) == (["start db", "start web"], ("db", "web"))


def test_a_type_with_the_trait_is_started_in_its_place(host, monkeypatch):
    kind = model.Kind.HOOK  # the emergency's file cannot hold a `FutureKind`
    monkeypatch.setitem(model._TRAITS, kind, model.Traits(starts_in_emergency=True))
    resources = (Resource(kind, "volume"), *emergency.configured_resources(host.node))
    monkeypatch.setattr(emergency, "configured_resources", lambda node: resources)
    run("start")
    assert host.calls == ["start volume", "start db", "start web"]


def test_a_failed_start_is_undone_in_reverse_order(host):
    host.failing = ("start web",)
    with pytest.raises(RaftctlError):
        run("start")
    assert (host.calls, host.running) == (["start db", "start web", "stop web", "stop db"], ())


def test_the_emergency_lasts_until_a_stop_succeeds(host):
    run("start")
    host.failing = ("stop db",)
    with pytest.raises(RaftctlError):
        run("stop")
    assert host.running == ("db", "web")
    host.failing = ()
    run("stop")
    assert host.running == ()


def test_a_broken_file_does_not_prevent_the_stop(host, monkeypatch):
    def refuse(options):
        raise UsageError("syntax error")

    run("start")
    location = locate.Location(host.node.path, locate.keys_of(host.node), (host.node.data_dir,))
    monkeypatch.setattr(emergency, "find_node", refuse)
    monkeypatch.setattr(emergency.running, "find", lambda *args: location)
    run("stop")
    assert (host.calls[2:], host.running) == (["stop web", "stop db"], ())


@contextlib.contextmanager
def unprivileged_daemon(host):
    """Yield the file as a daemon sees it that may not delete it, and the emergencies that it posts."""

    def refuse(data_dir):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    posted = []
    with contextlib.closing(Loop()) as loop, pytest.MonkeyPatch.context() as patch:
        patch.setattr(emergency_file, "delete", refuse)
        context = NodeContext(loop, logging.getLogger("daemon"), host.node)
        file = emergency_file.EmergencyFile(context, host.node.data_dir, posted.append)
        with contextlib.closing(file):
            file.refresh()
            yield file, posted


def test_an_ended_emergency_whose_file_remains_is_absent_for_every_reader(host):
    run("start")
    with unprivileged_daemon(host) as (file, _):
        file.end()
    with unprivileged_daemon(host) as (_, posted):
        assert posted == []
    run("stop")
    assert (host.calls, host.running) == (["start db", "start web"], ())


@pytest.mark.parametrize("has_data_directory", [True, False])
def test_a_daemon_that_cannot_delete_the_file_notices_the_next_emergency(host, tmp_path, has_data_directory):
    if not has_data_directory:
        host.node = host.node._replace(data_dir=str(tmp_path / "missing"))
    run("start")
    with unprivileged_daemon(host) as (file, posted):
        file.end()
        file.refresh()
        run("start")
        file.refresh()
    assert [each.names for each in posted] == [("db", "web"), (), ("db", "web")]
    assert host.running == ("db", "web")


@pytest.fixture
def dead_unit(host, tmp_path, monkeypatch):
    """Start an emergency, in which db runs and web has failed."""
    systemctl = FakeSystemctl(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{systemctl.directory}:{os.environ['PATH']}")
    run("start")
    systemctl.write("db", "active")
    systemctl.write("web", "failed")


def test_the_daemon_reports_a_dead_unit(dead_unit, tmp_path):
    with contextlib.closing(LiveResources(tmp_path)) as daemon:
        daemon.boot()
        daemon.until(lambda: daemon.status(ipc.MisplacedUnits).down == ("web",))


def test_status_names_a_dead_unit_while_the_daemon_is_down(dead_unit, tmp_path, capfd):
    config = tmp_path / "config.json"
    config.write_text(json.dumps({"address": "tcp://localhost:8089", "dataDir": str(tmp_path)}))
    assert main(["-c", str(config), "status", "--check"]) == 2
    shown = capfd.readouterr().out
    assert "systemctl start web" in shown and "systemctl start db" not in shown


@pytest.mark.slow
def test_only_the_last_mount_of_a_held_disk_fails_the_stop(host, tmp_path, monkeypatch):
    fake = FakeSystemctl(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    monkeypatch.setattr(emergency, "_operate", OPERATE)
    monkeypatch.setattr(unit_stop, "LEFTOVER_WAIT_NS", 0)
    entry = mount_disk(tmp_path, monkeypatch)
    host.node = host.node._replace(services=("a.mount", "b.mount"))
    for unit in host.node.services:
        fake.write(f"more-{unit}", f"What={DEVICE}")
    run("start")
    host.node = host.node._replace(services=())
    with pytest.raises(RaftctlError) as failure:
        run("stop")
    assert "a.mount" in str(failure.value) and "b.mount" not in str(failure.value)
    entry.rmdir()
    run("stop")
    assert host.running == ()
