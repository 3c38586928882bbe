"""Has the supervisor run the fence's `test` command: when it says that this is due, and for a drill."""

from __future__ import annotations

import time
from typing import Callable

from raftctl import ipc
from raftctl.actions import Empty, FenceTestReply, ServerFence
from raftctl.cluster.node import Node
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.observe.report import read_peer_report
from raftctl.server.config_requests import ask_supervisor
from raftctl.server.inbox import PendingRequests
from raftctl.server.node_handle import NodeHandle
from raftctl.server.peer_calls import fetch_reports
from raftctl.util.error_codes import ErrorCode

FENCE_TOPIC = "fence-test"


def find_targets(node: Node) -> ipc.TestFence:
    """Name the other servers that are connected, since a silent member could be a witness. In a tick only."""
    servers: list[str] = []
    absent: list[str] = []  # this node is among them
    for member in node.core.configuration.members:
        if not node.core.is_witness(member.instance):
            is_connected = node.peers.transport.address_of(member.instance)
            (servers if is_connected else absent).append(member.address)
    return ipc.TestFence(tuple(servers), tuple(absent))


class FenceTestHandlers:
    """Both methods block until the tests have ended. Their failures are then problems in `status`."""

    def __init__(
        self, handle: NodeHandle, pending: PendingRequests, notify: Callable[[ipc.FromNode], None]
    ) -> None:
        self._handle = handle
        self._pending = pending
        self._notify = notify

    def test_all(self, request: Empty, timeout_s: float, caller: Caller) -> FenceTestReply:
        """Run the test on every server. The reply omits those that are down."""
        end_s = time.monotonic() + timeout_s
        others = self._handle.call(lambda node, now: find_targets(node), timeout_s).servers
        replies = fetch_reports(self._pending, FENCE_TOPIC, others, timeout_s)
        left_s = end_s - time.monotonic()
        if left_s <= 0:
            names = ", ".join(self._handle.name(each) for each in others if each not in replies)
            raise CommandError(ErrorCode.TIMEOUT, f"the fence test on {names} has not ended in time")
        found = [read_peer_report(ServerFence, reply) for reply in replies.values()]
        return FenceTestReply((self.test_own(left_s), *filter(None, found)))

    def test_own(self, timeout_s: float) -> ServerFence:
        """Wait for a round of tests that begins after this call. Raises `RaftctlError` after `timeout_s`."""
        handle = self._handle
        config = handle.config
        if config.fence_test:
            targets = handle.call(lambda node, now: find_targets(node), timeout_s)
            if not ask_supervisor(self._notify, targets, lambda: handle.supervisor.fence_tests, timeout_s):
                name = handle.name(handle.address)
                raise CommandError(ErrorCode.TIMEOUT, f"the fence test on {name} has not ended in time")
        return ServerFence(handle.address, has_fence=bool(config.fence), has_test=bool(config.fence_test))
