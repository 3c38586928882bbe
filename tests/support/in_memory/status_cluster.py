"""Runs `NodeHandle` and `ReplyBuilder` on the nodes of a fake cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.failover.model import Report
from raftctl.net.dialer import ConnectionStatus
from raftctl.net.dialing import DialFailure
from raftctl.server.node_handle import NodeHandle
from raftctl.server.quorum_watch import Contacts
from raftctl.server.status import ReplyBuilder
from raftctl.util import clock, codec
from raftctl.util.addresses import parse
from support.in_memory.nodes import World, bootstrapped


class InlineInbox:
    """A stand-in for the inbox that runs each posted call immediately."""

    def __init__(self, node):
        self.node = node
        self.dropped = 0

    def post(self, call):
        call.run(self.node.replica, self.node.world.instant)


class Settings:
    """The fields of `NodeConfig` that they read."""

    name = "n1"
    path = "/etc/raftctl/config.json"
    data_dir = "/data"
    service_name = "raft-web"
    election_min_ns = 500_000_000
    election_max_ns = 1_000_000_000
    virtual_addresses = ()
    services = ()
    events = ()
    checks = monitors = same = ()
    fence = alert = None
    store_limit = 1000
    watchdog = None
    replication = None
    second_network = None
    fence_is_required = False
    secrets = ()


class StatusProbe:
    """The handle and the replies of one fake node, with controllable contacts and connections."""

    def __init__(self, node):
        self.node = node
        self.contacts = Contacts()
        self.problems = {}
        self.inbox = InlineInbox(node)
        self.others = ()  # the probes that reply to a request for their report
        self.handle = NodeHandle(Settings, node.replica.identity, self.inbox, self.contacts, self, self)
        self.handle.attach(node.replica)
        dialer = SimpleNamespace(status=self.connections)
        self.replies = ReplyBuilder(self.handle, dialer, self, SimpleNamespace(recent=()))

    # The probe doubles as the drain marker, the disk watch and the log writer.
    is_on = False
    free_bytes = None
    incidents = SimpleNamespace(kills=(), failed_starts=(), cleared_at=0)
    in_flight_since = None

    with_output = True  # as for a client with write access

    def connections(self):
        return {parse(target): self.connection(target) for target in self.node.targets}

    def connection(self, target):
        if target in self.node.up:
            return ConnectionStatus(clock.now(), None, 0)
        failure = self.problems.get(target)
        return ConnectionStatus(None, failure, 0, failure=failure and DialFailure(failure.replace(" ", "_")))

    def hears_from(self, *others):
        for other in others:
            self.contacts.record(other.hello(), self.node.world.instant)

    def deliver(self, report):
        """Deliver a report from the supervisor."""
        self.handle.supervisor = self.handle.supervisor.updated(report)

    def control(self, **fields):
        """Deliver a report from the resource controller."""
        self.handle.resources = Report(**fields)
        self.node.replica.receive_report(self.handle.resources)
        self.node.tick()

    def problems_by_code(self):
        return {problem["code"]: problem for problem in self.json()["problems"]}

    def codes(self):
        return [problem["code"] for problem in self.json()["problems"]]

    def json(self):
        """Return the reply to `status` as JSON."""
        return codec.encode(self.reply())

    def reply(self):
        self.handle.update(self.node.published, self.node.state)
        state = self.replies.state(with_output=self.with_output)
        return self.replies.cluster(state, 1.0, with_output=self.with_output, fetch=self.fetch)

    def fetch(self, addresses):
        return {
            other.node.address: other.report() for other in self.others if other.node.address in addresses
        }

    def report(self):
        self.handle.update(self.node.published, self.node.state)
        return codec.encode(self.replies.report())

    def messages(self):
        return [problem["problem"] for problem in self.json()["problems"]]

    def row(self, other):
        return next(row for row in self.json()["members"] if row["address"] == other.address)


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(clock, "now", lambda: world.instant)
    return bootstrapped(3, 400, world)[0]


def roles(world):
    """Return the leader and two followers."""
    (leader,) = world.leaders()
    return (leader, *(node for node in world.nodes.values() if node is not leader))
