"""A Raft core in a three-node cluster, with `leader` and `follower` fixtures."""

from __future__ import annotations

import pytest

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import Core
from raftctl.raft.inputs import (
    LEADER,
    Campaign,
    PeerConnected,
    Persisted,
    Received,
    Restored,
    Timing,
    Transfer,
)
from raftctl.raft.messages import (
    CONFIGURATION,
    DEFAULT_REPORT,
    ORIGIN,
    Append,
    AppendReply,
    Entry,
    HardState,
    Position,
    PreVoteReply,
    VoteReply,
)
from raftctl.util.instants import Instant

MS = 1_000_000
MEMBERS = [Member("n1", "n1", True), Member("n2", "n2", True), Member("n3", "n3", True)]
BOOTSTRAP_ENTRY = Entry(1, 1, CONFIGURATION, encode(configuration("c", MEMBERS)))


class Node:
    """One core whose writes complete immediately. The test plays the other two nodes."""

    def __init__(self, name, report=DEFAULT_REPORT):
        self.now = Instant(0, 0)
        restored = Restored(HardState(1), (BOOTSTRAP_ENTRY,))
        self.core = Core(
            own=name,
            incarnation=1,
            timing=Timing(100 * MS, 500 * MS, 1000 * MS),
            restored=restored,
            now=self.now,
            random=lambda: 0.0,
            report=report,
        )
        self.sent = []
        self.replies = []
        for peer in ("n1", "n2", "n3"):
            if peer != name:
                self.give(PeerConnected(peer, 1, 1))

    def give(self, *inputs):
        for given in inputs:
            self.core.step(self.now, given)
            while True:
                ready = self.core.ready(self.now)
                self.sent += ready.messages
                self.replies += ready.accepted + ready.refused + ready.transferred
                if ready.move:
                    # There are no resources to stop first.
                    self.core.step(self.now, Transfer(None, *ready.move))
                    continue
                if ready.write is None:
                    break
                self.core.step(self.now, Persisted(ready.write.number))
        return self

    def at(self, ms):
        self.now = Instant(ms * MS, ms * MS)
        return self

    def taken(self, kind):
        found = [(peer, message) for peer, message in self.sent if isinstance(message, kind)]
        self.sent.clear()
        return found

    @property
    def role(self):
        return self.core.view().role

    @property
    def is_leased(self):
        return self.now.within(self.core.view().lease_end)


def ack(peer, match, round_=1):
    return Received(peer, 1, AppendReply(2, 1, round_, True, match, ORIGIN))


@pytest.fixture
def leader():
    """n1, the leader of term 2, with its no-op 2:2 on all nodes."""
    node = Node("n1").give(
        Campaign(),
        Received("n2", 1, PreVoteReply(2, True, 0)),
        Received("n2", 1, VoteReply(2, True)),
        ack("n2", 2),
        ack("n3", 2),
    )
    assert node.role == LEADER and node.is_leased
    node.sent.clear()
    return node


@pytest.fixture
def follower():
    """n2, a follower of n1 in term 2, with the no-op 2:2."""
    noop = Append(2, 1, 500 * MS, 1, Position(1, 1), 1, (Entry(2, 2, 0, b""),))
    node = Node("n2").give(Received("n1", 1, noop))
    node.sent.clear()
    return node
