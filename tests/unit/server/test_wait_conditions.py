"""The conditions of `wait`, and the ways in which a wait ends."""

from __future__ import annotations

import time

import pytest
from support.samples.status_replies import read_status

from raftctl.actions import WaitRequest
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.observe.report import StateReply
from raftctl.server.api import CommandHandlers
from raftctl.server.wait_conditions import WAIT_POLL_S, ConditionWaiter
from raftctl.util import codec
from raftctl.util.errors import TimedOut

UNPRIVILEGED = Caller(False, "nobody@h1", "unix")
H2 = "tcp://h2:8089"


class Node:
    """A fake handle and reply builder whose fields the tests change."""

    lease_left_s = None

    def __init__(self):
        self.shown = {
            "state": "FOLLOWER",
            "leader": H2,
            "term": 3,
            "address": "tcp://h1:8089",
            "reason": "heard no leader",
        }
        self.rows = [{"address": H2, "name": "h2", "role": "voter", "problem": None}]
        self.voters = (2, 2)
        self.problem = None
        self.polls = 0
        self.stopping = False
        self.confirmed = "LEADER"
        self.disconnected = False

    def state(self, *, with_output=False):
        self.polls += 1
        return StateReply(**self.shown)

    def cluster(self, state, timeout_s):
        self.polls += 1
        return read_status(
            {
                "state": self.shown,
                "members": self.rows,
                "votersReachable": self.voters[0],
                "votersNeeded": self.voters[1],
                "problems": [{"problem": self.problem}] if self.problem else [],
            }
        )

    def wait_for_change(self, timeout_s):
        time.sleep(timeout_s)

    def change(self, **fields):
        self.shown.update(fields)

    def wait(self, timeout_s=0.01, **request):
        waiter = ConditionWaiter(
            self,
            self,
            lambda left_s: StateReply(self.confirmed),
            lambda: self.stopping,
            lambda: self.disconnected,
        )
        return codec.encode(waiter.wait(codec.decode(WaitRequest, request), timeout_s))

    def refusal(self, **request):
        with pytest.raises(CommandError) as caught:
            self.wait(**request)
        return caught.value.code, str(caught.value)


@pytest.fixture
def node():
    return Node()


def test_met_condition_returns_immediately(node):
    for request in (
        {"for": "leader"},
        {"for": "quorum"},
        {"for": "state", "states": ["FOLLOWER"]},
        {"for": "member", "member": "h2"},
        {"for": "member", "member": H2},
        {"for": "member", "member": "h2:8089"},
    ):
        reply = node.wait(**request)
        assert (reply["leader"], reply["term"]) == (H2, 3)


@pytest.mark.parametrize(
    "fields, reason",
    [
        ({"leader": None}, "heard no leader"),
        ({"leader": None, "reason": ""}, "no known leader"),
        (
            {"leader": "tcp://h1:8089", "state": "CANDIDATE"},
            "this node is elected but not yet promoted (state CANDIDATE)",
        ),
    ],
)
def test_wait_for_leader_times_out_with_a_reason(node, fields, reason):
    node.change(**fields)
    assert node.refusal(**{"for": "leader"}) == ("timeout", reason)


def test_wait_for_quorum_reports_the_problems(node):
    node.voters = (1, 2)
    node.problem = "no leader: 1 of 3 voters are reachable"
    assert node.refusal(**{"for": "quorum"})[1].endswith("1 of 3 voters are reachable")
    node.voters = (0, 0)
    node.problem = "waiting for tcp://h2:8089"
    assert node.refusal(**{"for": "quorum"})[1].endswith("waiting for tcp://h2:8089")


@pytest.mark.parametrize(
    "row, reason",
    [
        ({"problem": "connection refused"}, "h2: connection refused"),
        ({"role": "learner"}, "h2 is a learner"),
        ({"address": "tcp://h3:1", "name": "h3"}, "h2 is not a member"),
    ],
)
def test_wait_for_member_requires_a_healthy_voter(node, row, reason):
    node.rows[0].update(row)
    assert node.refusal(**{"for": "member", "member": "h2"}) == ("timeout", reason)


def test_busy_node_reports_the_reason_from_the_previous_poll(node):
    rows = [TimedOut("too busy"), node.rows, TimedOut("too busy")]

    def cluster(state, timeout_s):
        assert timeout_s >= WAIT_POLL_S
        found = rows.pop(0)
        if isinstance(found, TimedOut):
            raise found
        return read_status({"state": node.shown, "members": found})

    node.cluster = cluster
    node.rows[0]["problem"] = "connection refused"
    reason = node.refusal(timeout_s=WAIT_POLL_S * 1.9, **{"for": "member", "member": "h2"})
    assert reason == ("timeout", "h2: connection refused")
    rows[:] = [TimedOut("too busy"), TimedOut("too busy")]
    assert node.refusal(**{"for": "member", "member": "h2"}) == ("timeout", "too busy")


@pytest.mark.slow
def test_wait_for_leader_fetches_the_status_only_at_the_end(node):
    node.change(leader=None)
    polls = []
    cluster = node.cluster
    node.cluster = lambda state, timeout_s: (polls.append(timeout_s), cluster(state, timeout_s))[1]
    assert node.refusal(timeout_s=WAIT_POLL_S * 3.5, **{"for": "leader"})[0] == "timeout"
    assert polls and set(polls) == {WAIT_POLL_S}


def test_p2_leader_state_is_confirmed_by_a_quorum(node):
    node.change(state="LEADER")
    node.wait(**{"for": "state", "states": ["LEADER"]})
    node.confirmed = "CANDIDATE"
    assert node.refusal(**{"for": "state", "states": ["LEADER"]})[1].endswith("this node is CANDIDATE")


def test_state_change_wakes_the_waiter(node):
    node.change(leader=None)
    # A waiter that only polls never sees this change.
    node.wait_for_change = lambda timeout_s: node.change(leader=H2)
    assert node.wait(20, **{"for": "leader"})["leader"] == H2


@pytest.mark.slow
def test_polling_is_limited_to_four_times_a_second(node):
    node.refusal(timeout_s=4 * WAIT_POLL_S, **{"for": "state", "states": ["LEARNER"]})
    assert node.polls <= 6


def test_shutdown_ends_the_wait(node):
    node.change(leader=None)
    node.stopping = True
    assert node.refusal(timeout_s=20, **{"for": "leader"})[0] == "stopping"


def test_client_disconnect_ends_the_wait(node):
    node.change(leader=None)
    node.disconnected = True
    assert node.refusal(timeout_s=3600, **{"for": "leader"})[0] == "timeout"


@pytest.mark.parametrize(
    "request_object",
    [
        {},
        {"for": "x"},
        {"for": ["leader"]},
        {"for": "member"},
        {"for": "member", "member": 1},
        {"for": "state"},
        {"for": "state", "states": []},
        {"for": "state", "states": ["leader"]},
        {"for": "state", "states": [[]]},
    ],
)
def test_p9_invalid_condition_is_rejected(node, request_object):
    with pytest.raises(CommandError) as caught:
        handlers = CommandHandlers(None, node, node, None, None, None, None)
        handlers.handle({"action": "wait", **request_object}, UNPRIVILEGED)
    assert caught.value.code == "bad_request"


def test_wait_needs_no_permission_and_works_before_the_node_listens(node):
    actions = CommandHandlers(None, node, node, None, None, None, None)
    actions.cannot_listen = "this host has no such address"
    assert actions.handle({"action": "wait", "for": "leader"}, UNPRIVILEGED)["term"] == 3


def test_handler_detects_a_client_disconnect(node):
    actions = CommandHandlers(None, node, node, None, None, None, None)
    node.change(leader=None)
    with pytest.raises(CommandError, match="heard no leader"):
        actions.handle(
            {"action": "wait", "for": "leader", "timeoutMs": 600_000},
            UNPRIVILEGED._replace(is_disconnected=lambda: True),
        )
