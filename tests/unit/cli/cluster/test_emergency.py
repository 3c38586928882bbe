"""When `emergency start` refuses, and what it undoes. tests/lab/recipes runs it on real hosts."""

from __future__ import annotations

import argparse

import pytest

from raftctl.cli.cluster import emergency
from raftctl.config import locate
from raftctl.config.loader import default_node
from raftctl.failover.model import State
from raftctl.observe.report import CauseSummary, ResourceSummary, StateReply, StatusReply
from raftctl.resources import emergency as emergency_file
from raftctl.util.errors import RaftctlError, UsageError


class Host:
    """Records the operations on units, of which those in `failing` fail."""

    def __init__(self, directory):
        self.node = default_node("config.json", "tcp://h1:8089", directory)._replace(services=("db", "web"))
        self.status = None
        self.failing = ()
        self.calls = []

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
