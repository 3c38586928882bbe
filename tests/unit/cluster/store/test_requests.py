"""Each request gets exactly one response, as soon as its outcome is known."""

from __future__ import annotations

import struct

import pytest
from support.in_memory.nodes import World

from raftctl.cluster.members.membership import Removals
from raftctl.cluster.store.group_commit import HOLD_NS
from raftctl.cluster.store.requests import (
    ClientRequests,
    NodeRequest,
    NodeResponse,
    RequestKind,
    decode_reply,
    encode_reply,
    refuse,
)
from raftctl.config.schema import STORE_LIMIT
from raftctl.kv.command_format import encode_put
from raftctl.kv.state_machine import Store
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.inputs import FOLLOWER, LEADER, Accepted, Proposed, View
from raftctl.raft.messages import COMMAND, NOOP, Entry, Position
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

PUT = encode_put(b"k", b"v")


class Node:
    """A `ClientRequests` that records the tokens it has `proposed` to the core and `sent` to a leader."""

    def __init__(self):
        self.now = Instant(0, 0)
        self.proposed = []
        self.sent = []
        self.requests = ClientRequests(Store(), self._step, self._forward, {}, STORE_LIMIT)

    def _step(self, now, given):
        assert isinstance(given, Proposed)
        self.proposed.append(given.request)

    def _forward(self, address, body):
        self.sent.append((address, int.from_bytes(body[:8], "big")))
        return True

    def tick(self, term, address, *, leads=False):
        """Run a tick in which `address` is the leader of `term`; None if no leader is known."""
        view = View(LEADER if leads else FOLLOWER, term, "n", self.now, 0, 0, NO_MEMBERS)
        self.requests.observe_leader(self.now, view, address)
        self.now = self.now.plus(HOLD_NS)
        self.requests.submit_batches(self.now)

    def submit(self, token, kind=RequestKind.PROPOSE):
        self.requests.submit(self.now, NodeRequest(token, kind, PUT if kind == RequestKind.PROPOSE else b"k"))

    def append(self, term, indexes):
        """Submit and append writes as the leader. `indexes` maps tokens to log indexes."""
        for token in indexes:
            self.submit(token)
        self.tick(term, "own", leads=True)
        for token, index in indexes.items():
            self.requests.accepted([Accepted(token, term, index)])

    def reply(self, token, answer, address="other"):
        self.requests.forward_reply(self.now, address, encode_reply(token, answer))

    @property
    def replies(self):
        """Take the responses, as (token, code)."""
        return [(request.token, response.code) for request, response in self.requests.take_responses()]


@pytest.mark.parametrize("leader, code", [("other", "timeout"), (None, "no_leader")])
def test_a_read_that_expires_reports_no_leader_only_if_none_is_known(leader, code):
    node = Node()
    node.tick(1, "other")
    node.submit(1, RequestKind.READ)
    node.tick(1, leader)
    node.requests.expire(1)
    assert node.replies == [(1, code)]


@pytest.fixture
def node():
    return Node()


def lead_lose_and_lead_again(node):
    """Append requests at 2:5 and 2:6, lose leadership, and regain it in term 4."""
    node.tick(2, "own", leads=True)
    node.append(2, {1: 5, 2: 6})
    node.tick(3, "other")
    node.tick(4, "own", leads=True)


def test_a_removed_leader_answers_the_requests_whose_outcome_it_will_never_learn(node):
    node.tick(2, "own", leads=True)
    node.append(2, {1: 5})
    view = View(FOLLOWER, 2, "n", node.now, 0, 0, NO_MEMBERS)._replace(removed=Position(2, 4))
    node.requests.observe_leader(node.now, view, None)
    assert node.replies == [(1, "unknown_outcome")]


def test_overwritten_requests_are_proposed_again(node):
    lead_lose_and_lead_again(node)
    node.append(4, {3: 6})
    assert node.replies == []  # 2:5 and 2:6 could still be committed elsewhere
    node.proposed.clear()
    node.requests.apply(Entry(4, 5, NOOP, b""))
    node.tick(4, "own", leads=True)
    assert node.proposed == [1, 2]  # now neither can be, so both are proposed again
    for token, index in ((1, 7), (2, 8)):
        node.requests.accepted([Accepted(token, 4, index)])
    for index in (6, 7, 8):
        node.requests.apply(Entry(4, index, COMMAND, PUT))
    assert node.replies == [(3, None), (1, None), (2, None)]


def test_request_beyond_the_new_log_is_rejected_without_further_writes(node):
    node.tick(2, "own", leads=True)
    node.requests.forwarded(node.now, "sender", (9).to_bytes(8, "big") + bytes([RequestKind.PROPOSE]) + PUT)
    node.tick(2, "own", leads=True)
    node.requests.accepted([Accepted(-1, 2, 12)])
    node.tick(3, "other")
    node.requests.apply(Entry(3, 5, NOOP, b""))
    ((request, response),) = node.requests.take_responses()
    assert (request.origin, response) == (("sender", 9), refuse(Refusal(RefusalReason.NO_LEADER)))


def test_reads_are_resent_when_the_leader_reconnects(node):
    """The reply may have been lost with the previous connection."""
    node.tick(2, "other")
    node.submit(1, RequestKind.READ)
    node.submit(2)
    assert [token for _, token in node.sent] == [1, 2]
    node.requests.may_have_lost_replies(node.now, "third")
    node.requests.may_have_lost_replies(node.now, "other")
    assert [token for _, token in node.sent] == [1, 2, 1], "a write may have been executed"
    node.reply(1, NodeResponse(None, 7, b"v"))
    node.reply(2, NodeResponse(None, 8, None))
    assert node.replies == [(1, None), (2, None)]


def test_snapshot_resolves_requests_from_earlier_terms(node):
    lead_lose_and_lead_again(node)
    node.requests.restore(Store(), Position(3, 5))
    assert node.replies == [(1, "unknown_outcome")]
    node.proposed.clear()
    node.tick(4, "own", leads=True)
    assert node.proposed == [2]


def test_waiting_request_is_resent_when_the_same_leader_is_reelected(node):
    node.tick(2, "other")
    node.submit(1)
    node.reply(1, NodeResponse(ErrorCode.NO_LEADER))
    node.tick(2, "other")
    assert node.sent == [("other", 1)]  # in this term it will not lead again
    node.tick(3, "other")
    assert node.sent == [("other", 1)] * 2


def test_refusal_after_a_leader_change_is_retried_with_the_new_leader(node):
    node.tick(2, "other")
    node.submit(1)
    node.tick(3, "other")
    node.reply(1, NodeResponse(ErrorCode.NO_LEADER))
    node.tick(3, "other")
    assert node.sent == [("other", 1)] * 2
    node.reply(1, NodeResponse(None, 7, None))
    assert node.replies == [(1, None)]


def test_pause_reply_may_arrive_after_the_leader_change(node):
    """The leader transfers leadership to the active host, which then handles the resume."""
    node.tick(2, "former")
    node.submit(1, RequestKind.PAUSE)
    node.tick(3, "other")
    assert node.replies == []
    node.reply(1, NodeResponse(ErrorCode.NO_LEADER), "former")
    node.tick(3, "other")
    assert node.sent == [("former", 1), ("other", 1)]


def test_late_refusal_from_the_previous_leader_is_ignored(node):
    node.tick(2, "former")
    node.submit(1, RequestKind.READ)
    node.tick(3, "other")
    assert node.sent == [("former", 1), ("other", 1)]
    node.reply(1, NodeResponse(ErrorCode.NO_LEADER), "former")
    node.reply(1, NodeResponse(None, 7, b"v"))
    assert node.replies == [(1, None)]


def test_p8_malformed_forwarded_removal_leaves_no_state():
    requests = ClientRequests(
        Store(),
        lambda now, given: None,
        lambda address, body: True,
        {RequestKind.REMOVE: Removals("own", 0, 0)},
        STORE_LIMIT,
    )
    now = Instant(0, 0)
    requests.observe_leader(now, View(LEADER, 2, "own", now, 0, 0, NO_MEMBERS), "own")
    with pytest.raises(ProtocolError):
        requests.forwarded(now, "tcp://h:9", struct.pack("!QB", 1, RequestKind.REMOVE) + b"\xff")
    assert requests.callers == ()


def test_duplicate_reply_is_ignored(node):
    node.tick(2, "other")
    node.submit(1, RequestKind.READ)
    node.reply(1, NodeResponse(ErrorCode.NOT_FOUND))
    node.reply(1, NodeResponse(ErrorCode.NOT_FOUND))
    assert node.replies == [(1, "not_found")] and not node.requests._open


# --- with a whole node


def leader_of(world):
    for port in (1, 2, 3):
        world.add(port, (1, 2, 3))
    world.run(3000)
    return world.leaders()[0]


def test_concurrent_writes_share_one_record():
    world = World()
    leader = leader_of(world)
    before = leader.replica.core.view().commit_index
    leader.replica.submit(world.instant, NodeRequest(world.count(), RequestKind.PROPOSE, PUT))
    leader.tick()
    for _ in range(5):
        leader.replica.submit(world.instant, NodeRequest(world.count(), RequestKind.PROPOSE, PUT))
        leader.tick()
    assert leader.replica.core.view().log_count and leader.replica.core._state.log.last_index == before + 1
    world.run(20)
    assert len(leader.replies) == 6 and all(answer.code is None for answer in leader.replies.values())
    added = [entry for entry in leader.log if entry.index > before]
    assert [entry.kind for entry in added] == [COMMAND] * 6


def test_reads_and_writes_do_not_block_each_other():
    world = World()
    leader = leader_of(world)
    write = world.count()
    read = world.count()
    leader.replica.submit(world.instant, NodeRequest(write, RequestKind.PROPOSE, PUT))
    leader.tick()
    leader.replica.submit(world.instant, NodeRequest(read, RequestKind.READ, b"key"))
    leader.tick()
    world.run(20)
    assert set(leader.replies) == {write, read}


def test_held_request_goes_to_the_next_leader():
    world = World()
    leader = leader_of(world)
    first = world.count()
    held = world.count()
    for token in (first, held):
        leader.replica.submit(world.instant, NodeRequest(token, RequestKind.PROPOSE, PUT))
        leader.tick()
    leader.replica.stop(world.instant)
    leader.replica.resign(world.instant)
    leader.tick()
    assert held not in leader.replies
    world.run(3000)
    assert world.leaders() != [leader]
    assert leader.replies[held].code is None


def test_held_request_that_times_out_is_not_executed():
    world = World()
    leader = leader_of(world)
    first = world.count()
    held = world.count()
    for token in (first, held):
        leader.replica.submit(world.instant, NodeRequest(token, RequestKind.PROPOSE, PUT))
        leader.tick()
    last = leader.replica.core._state.log.last_index
    leader.replica.requests.expire(held)
    world.run(20)
    assert leader.replies[held] == NodeResponse(ErrorCode.NO_LEADER)
    assert leader.replica.core._state.log.last_index == last


def test_an_answered_request_leaves_its_batch_and_does_not_delay_the_next(node):
    node.tick(2, "own", leads=True)
    node.append(2, {1: 5})
    node.requests.apply(Entry(2, 5, COMMAND, PUT))
    assert node.replies == [(1, None)]
    assert node.requests.due(node.now) is None
    # No time passes: a batch that still counted request 1 would hold request 2 for HOLD_NS.
    node.submit(2)
    node.requests.submit_batches(node.now)
    assert node.proposed == [1, 2]


@pytest.mark.parametrize("reason", RefusalReason)
def test_every_refusal_can_be_forwarded_and_displayed(reason):
    response = refuse(Refusal(reason, "tcp://h:1", "detail", 3, 1024))
    assert decode_reply(encode_reply(7, response)) == (7, response)
    assert response.refusal.describe() and "{" not in response.refusal.hint


def test_an_unknown_reason_from_a_newer_release_keeps_its_error_code():
    body = encode_reply(7, refuse(Refusal(RefusalReason.STORE_FULL))).replace(b"store_full", b"out_of_ink")
    _, response = decode_reply(body)
    assert (response.code, response.refusal.reason) == (ErrorCode.STORE_FULL, RefusalReason.UNKNOWN)


def test_p8_a_forwarded_refusal_is_sanitized():
    hostile = Refusal(RefusalReason.STORE_FULL, "a\nb", "$(x)" * 1000, -1, 2**63 - 1)
    refusal = decode_reply(encode_reply(7, refuse(hostile)))[1].refusal
    assert refusal.subject == "a?b" and "$" not in refusal.detail and refusal.describe()
