"""A `Takeover` with a minimal log, for tests that need no Raft core."""

from __future__ import annotations

from raftctl.cluster.leadership.takeover import NO_RECORD, LeaderView, Takeover
from raftctl.kv import takeover_record
from raftctl.kv.takeover_record import (
    Pause,
    decode,
)
from raftctl.util.instants import Instant
from support.samples.reports import STOPPED, report

MS = 1_000_000


def at(ms):
    return Instant(ms * MS, ms * MS)


class Node:
    """A `Takeover` whose proposals are committed immediately."""

    def __init__(self, own="n1", delay_ms=3000, log=None, has_work=True, limit_ms=30_000, needs_proof=False):
        self.acks = {}  # instance → instant of its last acknowledgement
        self.takeover = Takeover(
            own,
            delay_ms * MS,
            lambda instance: f"<{instance}>",
            needs_proof=needs_proof,
            last_ack=self.acks.get,
        )
        self.own = own
        self.log = log if log is not None else Log()
        self.has_work = has_work
        self.limit = limit_ms * MS
        self.polled_ms = 0
        self.term = None
        self.supervisor(STOPPED)

    def supervisor(self, state, index=0, stopped_through=0):
        self.takeover.local_report = report(state, index, stopped_through, self.has_work, self.limit)

    def poll(self, ms, *, term=None, since_ms=0, **fields):
        """Advance to `ms` as the leader of `term` (None: as a follower), and return the final plan."""
        # Poll every 100 ms, as a real node does.
        start = self.polled_ms if term == self.term else since_ms
        for before in range(start + 100, ms if term else 0, 100):
            self._poll_once(before, term, since_ms, fields)
        self.polled_ms = ms
        self.term = term
        return self._poll_once(ms, term, since_ms, fields)

    def _poll_once(self, ms, term, since_ms, fields):
        for _ in range(4):
            leadership = LeaderView(term, at(since_ms), True, **fields) if term else None
            plan = self.takeover.decide(at(ms), self.log.last, leadership)
            if plan.propose is None:
                return plan
            self.log.append(term, plan.propose)
        raise AssertionError("endless proposals")


class Log:
    def __init__(self):
        self.index = 10
        self.last = NO_RECORD

    def append(self, term, body):
        self.index += 10
        self.last = next_record(self.last, self.index, term, body)


def next_record(last, index, term, body):
    return takeover_record.apply(last, Pause(), decode(index, term, body))[0]


def log_with_open_record(delay_ms=3000, limit_ms=30_000):
    log = Log()
    Node("n1", delay_ms, log, limit_ms=limit_ms).poll(0, term=2)
    return log
