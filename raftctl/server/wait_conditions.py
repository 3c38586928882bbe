"""The conditions of `raftctl wait`: leader, quorum, member and state.

Each is a function in `_CONDITIONS` that returns "" if the condition is met, or else the reason why not. It
runs after each change of state, term, leader or configuration, and also every `WAIT_POLL_S`, because a peer
that stops responding causes no event.
"""

from __future__ import annotations

import time
from typing import Callable

from raftctl.actions import WaitCondition, WaitReply, WaitRequest
from raftctl.net.protocol import CommandError
from raftctl.observe.report import StateReply, StatusReply, find_member
from raftctl.server.node_handle import NodeHandle
from raftctl.server.status import ReplyBuilder
from raftctl.util import node_states
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import TimedOut

WAIT_POLL_S = 0.25


class ConditionWaiter:
    """Serves one `wait` request, in the thread of the client's connection."""

    def __init__(
        self,
        handle: NodeHandle,
        replies: ReplyBuilder,
        confirmed_state: Callable[[float], StateReply],
        is_stopping: Callable[[], bool],
        is_disconnected: Callable[[], bool],
    ) -> None:
        """`confirmed_state(timeout_s)` returns the reply of the action `state`, with LEADER confirmed (P2).

        `is_disconnected()` returns whether the client has closed its connection.
        """
        self._handle = handle
        self._replies = replies
        self._confirmed_state = confirmed_state
        self._is_stopping = is_stopping
        self._is_disconnected = is_disconnected

    def wait(self, request: WaitRequest, timeout_s: float) -> WaitReply:
        """Return once the condition is met.

        Raises `CommandError` with `BAD_REQUEST`, `STOPPING`, or `TIMEOUT` and the reason why it is not met.
        """
        condition = _CONDITIONS[request.for_]
        started_s = time.monotonic()
        missing = ""
        while True:
            left_s = started_s + timeout_s - time.monotonic()
            try:
                missing = condition(self, request, max(left_s, WAIT_POLL_S))
            except TimedOut as error:
                # The node is too busy to respond. Keep the previous check's reason, which is more useful.
                missing = missing or str(error)
            if not missing:
                state = self._replies.state()
                return WaitReply(int((time.monotonic() - started_s) * 1000), state.leader, state.term)
            if self._is_stopping():
                raise CommandError(ErrorCode.STOPPING, "this node is stopping")
            if left_s <= 0 or self._is_disconnected():
                raise CommandError(ErrorCode.TIMEOUT, missing)
            self._handle.wait_for_change(min(WAIT_POLL_S, left_s))

    def _cluster(self, timeout_s: float) -> StatusReply:
        return self._replies.cluster(self._replies.state(), timeout_s)

    def _leader(self, request: WaitRequest, timeout_s: float) -> str:
        state = self._replies.state()
        if state.leader is None:
            # Fetch the problems only on the last check: that takes a tick from a node that is busy with an
            # election.
            problems = _problems_of(self._cluster(timeout_s)) if timeout_s <= WAIT_POLL_S else ""
            return problems or state.reason or "no known leader"
        if state.leader == state.address and state.state != node_states.LEADER:
            return f"this node is elected but not yet promoted (state {state.state})"
        return ""

    def _quorum(self, request: WaitRequest, timeout_s: float) -> str:
        found = self._cluster(timeout_s)
        reachable = found.voters_reachable
        needed = found.voters_needed
        if not needed:
            return _problems_of(found) or "this node is not in a cluster"
        return "" if reachable >= needed else _problems_of(found) or f"{reachable} of {needed} voters"

    def _member(self, request: WaitRequest, timeout_s: float) -> str:
        wanted = request.member
        if not wanted:
            raise CommandError(ErrorCode.BAD_REQUEST, '"member" is missing; send an address or a name')
        rows = self._cluster(timeout_s).members
        row = find_member(rows, wanted)
        if row is None:
            return f"{wanted} is not a member"
        if row.problem:
            return f"{row.name}: {row.problem}"
        return "" if row.is_voter else f"{row.name} is a {row.role.value}"

    def _state(self, request: WaitRequest, timeout_s: float) -> str:
        wanted = request.states
        if not wanted or not set(wanted) <= set(node_states.STATES):
            raise CommandError(
                ErrorCode.BAD_REQUEST, f'"states" must be a list of {", ".join(node_states.STATES)}'
            )
        state = self._replies.state().state
        if state == node_states.LEADER and state in wanted:
            state = self._confirmed_state(timeout_s).state
        return "" if state in wanted else f"this node is {state}"


def _problems_of(found: StatusReply) -> str:
    return "; ".join(problem.problem for problem in found.problems)


_CONDITIONS: dict[WaitCondition, Callable[[ConditionWaiter, WaitRequest, float], str]] = {
    WaitCondition.LEADER: ConditionWaiter._leader,
    WaitCondition.QUORUM: ConditionWaiter._quorum,
    WaitCondition.MEMBER: ConditionWaiter._member,
    WaitCondition.STATE: ConditionWaiter._state,
}
