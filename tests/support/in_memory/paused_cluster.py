"""An in-memory cluster with running resources, for tests of maintenance mode."""

from __future__ import annotations

from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.kv.takeover_record import (
    encode_pause,
)
from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import LIMIT, RUNNING, report


def pause_body(*, is_on, timeout_ms=60_000):
    """Return the body of a pause or resume request."""
    return encode_pause_request(encode_pause(1000, is_on=is_on), timeout_ms)


class PausableCluster(ThreeNodes):
    """Three nodes whose leader has started its resources."""

    def __init__(self):
        super().__init__()
        self.index = self.start_resources()

    def confirm_pause(self, node, state=RUNNING, index=None):
        index = self.index if index is None else index
        host_report = report(state, index, 0, True, LIMIT, pause_index=node.published.pause.index)
        node.replica.call(self.world.instant, lambda machine, now: machine.receive_report(host_report))
        node.tick()

    def request_pause(self, node=None, *, is_on=True, run_ms=50):
        node = node or self.leader
        token = self.world.count()
        request = NodeRequest(token, RequestKind.PAUSE, pause_body(is_on=is_on))
        node.replica.submit(self.world.instant, request)
        node.tick()
        self.world.run(run_ms)
        return token

    def pause(self):
        self.request_pause()
        self.confirm_pause(self.leader)
        self.world.run(50)
        assert self.leader.published.pause.is_on

    def raft_leaders(self):
        return [
            node for node in self.world.nodes.values() if node.alive and node.replica.core.role == "leader"
        ]

    def lose_leader(self):
        self.leader.kill()
        self.world.run(8000)
        (new,) = self.raft_leaders()
        return new
