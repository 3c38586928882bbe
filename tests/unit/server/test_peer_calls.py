"""Remote actions always get a response, and one faulty member does not affect the others' reports."""

from __future__ import annotations

import json
import queue
import threading

import pytest

from raftctl.actions import DRAIN, DrainRequest
from raftctl.cluster.store.requests import (
    NodeRequest,
    NodeResponse,
    RemoteAction,
    RemoteActionKind,
    RequestKind,
    decode_action,
    refuse,
)
from raftctl.net.permissions import Caller
from raftctl.server.inbox import PendingRequests, RequestRefused
from raftctl.server.peer_calls import _WAITING_LIMIT, REPORT_LIMIT, RemoteActions, fetch_reports
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError
from raftctl.util.refusals import Refusal, RefusalReason

DEADLINE_S = 10.0


class Target:
    """A fake inbox and node. Posted calls run only when the test calls `run_next`."""

    def __init__(self, handle=None, **topics):
        self.calls = queue.SimpleQueue()
        self.responses = {}
        self.actions = RemoteActions(self, handle, topics)

    def post(self, call):
        self.calls.put(call)

    @property
    def requests(self):
        return self

    def call(self, now, function):
        return function(self, now)

    def complete(self, token, response):
        assert token not in self.responses
        self.responses[token] = response

    def request(self, token, topic="status"):
        kind = RemoteActionKind.REPORT if topic else RemoteActionKind.DRAIN
        self.actions.execute(
            NodeRequest(token, RequestKind.REMOTE_ACTION, b"", ("tcp://h1:1", 9)),
            RemoteAction(kind, 500, "tcp://h2:1", topic),
        )

    def run_next(self):
        """Run the next posted call; return all responses so far, by token."""
        self.calls.get(timeout=DEADLINE_S).run(self, None)
        return self.responses


def test_concurrent_requests_share_one_report_up_to_a_limit():
    release = threading.Event()
    builds = []

    def status(timeout_s):
        assert release.wait(DEADLINE_S)
        builds.append(timeout_s)
        return {"version": "1"}

    target = Target(status=status, other=lambda timeout_s: {})
    for token in range(_WAITING_LIMIT + 1):
        target.request(token)
    assert target.run_next() == {_WAITING_LIMIT: NodeResponse(ErrorCode.BUSY)}
    target.request(99, "other")
    assert target.run_next()[99] == NodeResponse(None, 0, b"{}")  # a hung topic blocks no other
    release.set()
    replies = target.run_next()
    assert builds == [0.5]
    assert [replies[token] for token in range(_WAITING_LIMIT)] == (
        [NodeResponse(None, 0, b'{"version":"1"}')] * _WAITING_LIMIT
    )
    target.request(100)
    assert target.run_next()[100].code is None and builds == [0.5, 0.5]


def fail(error):
    raise error


@pytest.mark.parametrize(
    ("topic", "refusal"),
    [
        ("unknown", Refusal(RefusalReason.UNKNOWN_TOPIC, detail="unknown")),
        ("refuses", Refusal(RefusalReason.REMOTE_ERROR, detail="not h\xfcbsch")),
        ("disk", Refusal(RefusalReason.REMOTE_ERROR, detail="no space left on device")),
        ("long", Refusal(RefusalReason.REPORT_TOO_LARGE, actual=REPORT_LIMIT + 1, limit=REPORT_LIMIT)),
    ],
)
def test_failed_report_is_refused_with_a_reason(topic, refusal):
    target = Target(
        refuses=lambda timeout_s: fail(RaftctlError("not h\xfcbsch")),
        disk=lambda timeout_s: fail(OSError(28, "No space left on device")),
        long=lambda timeout_s: {"a": "x" * (REPORT_LIMIT + 1 - len('{"a":""}'))},
    )
    target.request(1, topic)
    assert target.run_next() == {1: refuse(refusal)}


def test_drains_run_one_at_a_time_on_behalf_of_the_requester():
    release = threading.Event()
    requests = []
    found = {"drained": True, "problem": None}

    def handle(*request):
        requests.append(request)
        assert release.wait(DEADLINE_S)
        return found

    target = Target(handle)
    target.request(1, "")
    target.request(2, "")
    assert target.run_next() == {2: NodeResponse(ErrorCode.BUSY)}
    release.set()
    assert target.run_next()[1] == NodeResponse(None, 0, b"")
    assert requests == [(DRAIN.message(DrainRequest(), 500), Caller(True, "tcp://h1:1", "peer"))]
    found["problem"] = "no successor: h\xfcbsch"
    target.request(3, "")
    assert target.run_next()[3] == NodeResponse(None, 0, b"no successor: h\\xfcbsch")


def test_a_refused_drain_keeps_its_reason():
    refusal = Refusal(RefusalReason.DRAIN_NO_SUCCESSOR)
    target = Target(lambda request, caller: fail(RequestRefused(refusal)))
    target.request(1, "")
    assert target.run_next() == {1: refuse(refusal)}


class Members:
    """A fake inbox that responds with `replies`, by address. Other members never respond."""

    def __init__(self, **replies):
        self.replies = replies
        self.expired = []
        self.pending = PendingRequests(self, lambda: 1.0)

    def post(self, item):
        if not isinstance(item, NodeRequest):
            self.expired.append(item.token)
            return
        wanted = decode_action(item.body)
        assert (item.kind, wanted.action, wanted.topic) == (
            RequestKind.REMOTE_ACTION,
            RemoteActionKind.REPORT,
            "status",
        )
        if wanted.target in self.replies:
            self.pending.deliver(item, self.replies[wanted.target])


def test_faulty_member_loses_only_its_own_report():
    good = NodeResponse(None, 0, json.dumps({"version": "1"}).encode())
    members = Members(
        h1=good,
        refuses=NodeResponse(ErrorCode.REFUSED),
        nonsense=NodeResponse(None, 0, b"[7]"),
        long=NodeResponse(None, 0, b"{}" + b" " * REPORT_LIMIT),
        h2=good,
    )
    addresses = ("hangs", "h1", "refuses", "nonsense", "long", "hangs too", "h2")
    found = fetch_reports(members.pending, "status", addresses, 0.05)
    assert found == {"h1": {"version": "1"}, "h2": {"version": "1"}}
    assert len(members.expired) == 2  # the two hung requests were abandoned
