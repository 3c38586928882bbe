"""An in-memory cluster of three nodes, with supervisor reports under the test's control."""

from __future__ import annotations

from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from support.in_memory.nodes import World
from support.samples.reports import RUNNING, STOPPED, report


class ThreeNodes:
    """Three nodes with an elected leader. If `hooked`, their supervisors report having resources."""

    def __init__(self, *, hooked=True, needs_proof=False, preempt_delay_ns=None):
        self.world = World(needs_proof=needs_proof, preempt_delay_ns=preempt_delay_ns)
        for port in (1, 2, 3):
            self.world.add(port, (1, 2, 3))
        self.world.run(1500)
        for node in self.world.nodes.values() if hooked else ():
            self.report(node, STOPPED)
        self.world.run(50)
        (self.leader,) = self.world.leaders()

    def report(self, node, state, index=0, stopped_through=0, **fields):
        host_report = report(state, index, stopped_through, **fields)
        node.replica.call(self.world.instant, lambda machine, now: machine.receive_report(host_report))
        node.tick()

    def record(self, node):
        return node.published.record

    def start_resources(self):
        """Report the leader's resources as running, and return the index of their record."""
        index = self.record(self.leader)
        assert index
        self.report(self.leader, RUNNING, index)
        return index

    @property
    def others(self):
        return [node for node in self.world.nodes.values() if node is not self.leader]

    def submit(self, kind=RequestKind.TRANSFER, to="", node=None):
        node = node or self.leader
        token = self.world.count()
        body = encode_transfer(to, "") if kind is RequestKind.TRANSFER else to.encode()
        node.replica.submit(self.world.instant, NodeRequest(token, kind, body))
        node.tick()
        return token
