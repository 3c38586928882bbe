"""Tells the supervisor which servers to run the fence's `test` command for."""

from __future__ import annotations

from typing import Callable

from raftctl import ipc
from raftctl.cluster.node import Node
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.server.inbox import Inbox, NodeCall
from raftctl.util.instants import Instant


def request_fence_test(inbox: Inbox, notify: Callable[[ipc.FromNode], None]) -> None:
    """Name the other servers that are connected, since a silent member could be a witness. Thread-safe."""

    def send(node: Node, now: Instant) -> None:
        servers: list[str] = []
        absent: list[str] = []
        for member in node.core.configuration.members:
            if node.core.why_ineligible(member.instance) is not IneligibleReason.WITNESS:
                is_connected = node.peers.transport.address_of(member.instance)
                (servers if is_connected else absent).append(member.address)
        notify(ipc.TestFence(tuple(servers), tuple(absent)))

    inbox.post(NodeCall(send))
