"""A Raft core that leads a two-node cluster, for flow control tests."""

from __future__ import annotations

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import Core
from raftctl.raft.inputs import (
    LEADER,
    Campaign,
    PeerConnected,
    Persisted,
    Proposed,
    Received,
    Restored,
    TimerFired,
    Timing,
)
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    ORIGIN,
    Append,
    AppendReply,
    Entry,
    HardState,
    PreVoteReply,
    VoteReply,
)
from raftctl.util.instants import Instant

MS = 1_000_000
BODY = b"x" * 10_000


class Leader:
    """The leader of term 2. Its writes complete immediately, and the test plays `n2`."""

    def __init__(self, heartbeat_ms=100):
        members = [Member("n1", "n1", True), Member("n2", "n2", True)]
        entry = Entry(1, 1, CONFIGURATION, encode(configuration("c", members)))
        self.now = Instant(0, 0)
        timing = Timing(heartbeat_ms * MS, 500 * MS, 1000 * MS)
        restored = Restored(HardState(1), (entry,))
        self.core = Core(
            own="n1", incarnation=1, timing=timing, restored=restored, now=self.now, random=lambda: 0.0
        )
        self.sent = []
        self.accepted = self.refused = 0
        self.give(PeerConnected("n2", 1, 1))
        self.win(2)
        self.acknowledge(2)

    def win(self, term):
        for given in (
            Campaign(),
            Received("n2", 1, PreVoteReply(term, True, 0)),
            Received("n2", 1, VoteReply(term, True)),
        ):
            self.give(given)
        assert (self.core.role, self.core.term) == (LEADER, term)

    def give(self, given):
        self.core.step(self.now, given)
        while True:
            ready = self.core.ready(self.now)
            self.sent += [message for _, message in ready.messages if isinstance(message, Append)]
            self.accepted += len(ready.accepted)
            self.refused += len(ready.refused)
            if ready.write is None:
                return
            self.core.step(self.now, Persisted(ready.write.number))

    def acknowledge(self, match):
        self.give(Received("n2", 1, AppendReply(2, 1, 1, True, match, ORIGIN)))
        self.sent.clear()

    def propose(self, count):
        for request in range(count):
            self.give(Proposed(request, COMMAND, BODY))

    def beat(self):
        self.now = self.now.plus(100 * MS)
        self.give(TimerFired())
