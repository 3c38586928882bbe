"""Makes all hosts report the same cause for a leader change. Pure; use only in a tick.

A leader that releases its term first sends its peers the cause (STEP_DOWN). A release that comes from its
supervisor means that the node crashed, and no release means that it was unreachable. The next leader decides
between these, and sends the result (LEADER_CHANGE) to each peer when it is elected and on every new
connection.

Both frames precede the Raft messages that they explain, and nothing waits for them. They are not in the log,
so they cost no disk write, and they work without a quorum.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from raftctl.cluster.hello import LEADER_CHANGE, STEP_DOWN
from raftctl.cluster.records import encode_record
from raftctl.failover.causes import Cause, Reason
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import Instance, sanitize_text
from raftctl.util.addresses import parse
from raftctl.util.codec import decode, encode
from raftctl.util.errors import ProtocolError, UsageError
from raftctl.util.strict_json import parse_object

_SUBJECT_LIMIT = 128


class LeaderChange(NamedTuple):
    """Why the host at the address `former` is no longer the leader. `former` is "" if none is known.

    `term` is the released term in a STEP_DOWN frame, and the new leader's term otherwise.
    """

    term: int
    former: str
    cause: Cause


def public(cause: Cause) -> Cause:
    """Return the reason and the subject of `cause`, which anyone may read."""
    return Cause(cause.reason, sanitize_text(cause.subject[:_SUBJECT_LIMIT]))


def decode_change(body: bytes) -> LeaderChange:
    """Return the change in a frame; raise `ProtocolError` for anything else.

    A reason that only a newer release knows becomes UNKNOWN.
    """
    try:
        fields = parse_object(body)
        cause = fields.get("cause")
        if isinstance(cause, dict) and cause.get("reason") not in [reason.value for reason in Reason]:
            fields["cause"] = encode(Cause(Reason.UNKNOWN))
        change = decode(LeaderChange, fields)
        return LeaderChange(change.term, change.former and str(parse(change.former)), public(change.cause))
    except (ValueError, UsageError):
        raise ProtocolError(f"invalid leader change length: {len(body)} bytes") from None


class LeaderChanges:
    """What one node knows about the latest change of leader."""

    def __init__(
        self,
        own: Instance,
        address: str,
        broadcast: Callable[[int, bytes], None],
        step_down_cause: Callable[[], Cause | None],
    ) -> None:
        """`step_down_cause` returns why this node just released its term; None for an interim leader."""
        self._own = own
        self._address = address
        self._broadcast = broadcast
        self._step_down_cause = step_down_cause
        # The latest leader that this node has seen.
        self._led_term = 0
        self._led_by = ""
        self._step_down = LeaderChange(0, "", Cause(Reason.STARTUP))
        self._announcer = ""
        self._change = self._step_down

    def current(self, view: View) -> LeaderChange | None:
        """Return the change that led to the leader of `view`, or None if it is not known."""
        return self._change if (self._announcer, self._change.term) == (view.leader, view.term) else None

    def observe(self, view: View) -> None:
        """Follow a new `view`. Call this before sending the Raft messages that come with it."""
        own = self._change if self._announcer == self._own else None
        if own and view.released_term == own.term > self._step_down.term:
            cause = self._step_down_cause()
            # An interim leader passes on the cause of the change that elected it.
            self._step_down = LeaderChange(own.term, self._address, public(cause)) if cause else own
            self._broadcast(STEP_DOWN, encode_record(self._step_down))
        if view.role == LEADER and not self.current(view):
            self._announcer = self._own
            self._change = self._explain(view.term)
            self._broadcast(LEADER_CHANGE, encode_record(self._change))
        leader = self._address if view.role == LEADER else view.leader_address
        if leader:
            self._led_term = view.term
            self._led_by = leader

    def observe_problems(self, view: View, problems: tuple[Cause, ...]) -> None:
        """Send STEP_DOWN in advance if this leader's disk is read-only.

        Its next write ends the process (P3.2), even that of a switchover, and would look like a crash.
        """
        cause = next((each for each in problems if each.reason is Reason.DISK_READ_ONLY), None)
        if cause and view.role == LEADER and view.term > self._step_down.term:
            self._step_down = LeaderChange(view.term, self._address, public(cause))
            self._broadcast(STEP_DOWN, encode_record(self._step_down))

    def _explain(self, term: int) -> LeaderChange:
        if self._led_term <= self._step_down.term < term:
            return self._step_down._replace(term=term)
        reason = Reason.QUORUM_LOST if self._led_by == self._address else Reason.UNREACHABLE
        return LeaderChange(term, self._led_by, Cause(reason))

    def receive_step_down(self, change: LeaderChange) -> None:
        """Record why a term was released. The first cause wins: a supervisor repeats its node's release."""
        if change.term > self._step_down.term:
            self._step_down = change

    def receive_crash(self, term: int, address: str) -> None:
        """Record a supervisor's release. `after-stop` also sends one for a follower, which is ignored."""
        if (term, address) == (self._led_term, self._led_by):
            self.receive_step_down(LeaderChange(term, address, Cause(Reason.CRASHED)))

    def receive_change(self, sender: Instance, change: LeaderChange, view: View) -> None:
        if change.term > view.term or (change.term == view.term and view.role != LEADER):
            self._announcer = sender
            self._change = change
