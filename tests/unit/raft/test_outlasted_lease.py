"""A new leader knows whether the previous lease had run out before its election (P6.20)."""

import struct

import pytest
from support.in_memory.raft_node import Node, follower  # noqa: F401

from raftctl.raft.inputs import LEADER, Campaign, Received
from raftctl.raft.messages import Position, PreVoteReply, Release, Vote, VoteReply
from raftctl.raft.wire_format import decode_message, encode_message

RELEASE = Received("n1", 1, Release("n1", 1, 2))


def vote(node, term=2):
    node.at(600).give(Received("n3", 1, Vote(4, Position(term, term))))
    ((_, reply),) = node.taken(VoteReply)
    assert reply.granted
    return reply.has_waited_out


def test_p6_a_voter_says_that_it_has_waited_out_the_last_term(follower):
    assert vote(follower)


def test_p6_a_voter_that_was_released_does_not(follower):
    assert not vote(follower.give(RELEASE))


def test_p6_nor_does_a_voter_that_has_not_followed_that_term(follower):
    assert not vote(follower, 3)
    assert not vote(Node("n2"))


@pytest.mark.parametrize(
    ("is_released", "has_waited_out", "term"), [(False, True, 2), (False, False, 0), (True, True, 0)]
)
def test_p6_a_lease_is_outlasted_only_if_the_whole_quorum_has_waited(
    follower, is_released, has_waited_out, term
):
    follower.give(*[RELEASE] * is_released).at(600).give(
        Campaign(),
        Received("n3", 1, PreVoteReply(3, True, 0)),
        Received("n3", 1, VoteReply(3, True, has_waited_out)),
    )
    assert (follower.role, follower.core.outlasted_term) == (LEADER, term)


def test_p3_an_older_release_reads_such_a_vote_as_a_grant():
    data = encode_message(VoteReply(3, True, True))
    assert struct.unpack("!BQ?", data) == (4, 3, True)
    assert decode_message(data) == VoteReply(3, True, True)
