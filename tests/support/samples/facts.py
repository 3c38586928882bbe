"""Inputs for the rules in observe/, as seen from the healthy member h1."""

from __future__ import annotations

from types import SimpleNamespace

from raftctl import ipc
from raftctl.cluster.visible_state import NodeStatus
from raftctl.failover.model import Report
from raftctl.observe.diagnosis import ClusterFacts
from raftctl.observe.host_diagnosis import HostFacts
from raftctl.observe.report import MemberReport, MemberRow
from raftctl.raft.messages import ORIGIN
from raftctl.util.instants import Instant

CONFIG = SimpleNamespace(
    second_network=None,
    name="h1",
    service_name="raftctl",
    log_file=None,
    services=(),
    data_dir="/data",
    path="/etc/raftctl.json",
    store_limit=1 << 20,
    events=(),
    virtual_addresses=(),
    fence_is_required=False,
)


def address(name):
    return f"tcp://{name}:8089"


def row(name, code=None, **fields):
    return MemberRow(
        address(name), name, name, connected=code is None, problem=code and code.value, problem_code=code
    )._replace(**fields)


def report(state="FOLLOWER", **fields):
    return MemberReport(state, 1, 1, 1, **fields)


def node_status(*, is_full=False, **fields):
    view = SimpleNamespace(
        removed=ORIGIN, is_full=is_full, is_hung=False, configuration=SimpleNamespace(members=())
    )
    required = dict.fromkeys(name for name in NodeStatus._fields if name not in NodeStatus._field_defaults)
    return NodeStatus(**{**required, "view": view, "leader_address": address("h1"), **fields})


def cluster_facts(*members, status=None, **fields):
    return ClusterFacts(
        CONFIG, status or node_status(), address("h1"), "h1", (), members, {}, Instant(0, 0), silence_ms=2000
    )._replace(**fields)


def host_facts(*reports, **fields):
    """`reports` are messages from the supervisor."""
    supervisor = ipc.SupervisorReports()
    for message in reports:
        supervisor = supervisor.updated(message)
    return HostFacts(CONFIG, node_status(), Report(), supervisor)._replace(**fields)
