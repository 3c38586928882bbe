"""Makes all hosts report the same time and cause for a leader change. Pure; use only in a tick.

A leader that releases its term first sends its peers the cause (STEP_DOWN). A release that comes from its
supervisor means that the node crashed, and no release means that it was unreachable. The next leader decides
between these, adds the time on its clock, and sends the result (LEADER_CHANGE) to each peer when it is
elected and on every new connection. That frame repeats the preceding elections, for a host that missed them.

Both frames precede the Raft messages that they explain, and nothing waits for them. They are not in the log,
so they cost no disk write, and they work without a quorum.
"""

from __future__ import annotations

from typing import Any, Callable, NamedTuple

from raftctl.cluster.hello import LEADER_CHANGE, STEP_DOWN
from raftctl.cluster.records import encode_record
from raftctl.failover.causes import Cause, Reason
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import Instance, sanitize_text
from raftctl.util.addresses import parse
from raftctl.util.codec import decode, encode
from raftctl.util.errors import ProtocolError, UsageError
from raftctl.util.strict_json import parse_object

# How many elections a node remembers and announces.
ELECTIONS_LIMIT = 16
_SUBJECT_LIMIT = 128
# The start of the year 10000, which RFC 3339 cannot express.
_END_OF_TIME_MS = 253_402_300_800_000


class LeaderChange(NamedTuple):
    """Why the host at the address `former` is no longer the leader. `former` is "" if none is known.

    `term` is the released term in a STEP_DOWN frame, and the new leader's term otherwise.
    """

    term: int
    former: str
    cause: Cause


class Election(NamedTuple):
    """The host at the address `leader` was elected at the Unix time `at_ms`, by its own clock.

    `released_term` is from its `View` at that time.
    """

    leader: str
    at_ms: int
    released_term: int
    change: LeaderChange


class _Announcement(NamedTuple):
    elections: tuple[Election, ...]


def public(cause: Cause) -> Cause:
    """Return the reason and the subject of `cause`, which anyone may read."""
    return Cause(cause.reason, sanitize_text(cause.subject[:_SUBJECT_LIMIT]))


def decode_change(body: bytes) -> LeaderChange:
    """Return the change in a STEP_DOWN frame; raise `ProtocolError` for anything else.

    A reason that only a newer release knows becomes UNKNOWN.
    """
    try:
        return _checked_change(decode(LeaderChange, _known_reasons(parse_object(body))))
    except (ValueError, UsageError):
        raise ProtocolError(f"invalid leader change length: {len(body)} bytes") from None


def encode_elections(elections: tuple[Election, ...]) -> bytes:
    """Return the body of a LEADER_CHANGE frame. `elections` ends with that of the sender."""
    return encode_record(_Announcement(elections))


def decode_elections(body: bytes) -> tuple[Election, ...]:
    """Reverse `encode_elections`. Errors and unknown reasons are handled as in `decode_change`."""
    try:
        (elections,) = decode(_Announcement, _known_reasons(parse_object(body)))
        return tuple(map(_checked_election, elections[-ELECTIONS_LIMIT:]))
    except (ValueError, UsageError):
        raise ProtocolError(f"invalid leader change length: {len(body)} bytes") from None


def _known_reasons(value: Any) -> Any:
    """Return the JSON `value` with UNKNOWN in place of each cause that has an unknown reason."""
    if isinstance(value, list):
        return [_known_reasons(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "reason" in value and value["reason"] not in [reason.value for reason in Reason]:
        return encode(Cause(Reason.UNKNOWN))
    return {name: _known_reasons(item) for name, item in value.items()}


def _checked_change(change: LeaderChange) -> LeaderChange:
    return LeaderChange(change.term, change.former and str(parse(change.former)), public(change.cause))


def _checked_election(election: Election) -> Election:
    if not 0 <= election.at_ms < _END_OF_TIME_MS:
        raise ValueError(election.at_ms)
    return election._replace(leader=str(parse(election.leader)), change=_checked_change(election.change))


class LeaderChanges:
    """What one node knows about the latest changes of leader."""

    def __init__(
        self,
        own: Instance,
        address: str,
        broadcast: Callable[[int, bytes], None],
        step_down_cause: Callable[[], Cause | None],
        unix_time: Callable[[], float],
    ) -> None:
        """`step_down_cause` returns why this node just released its term; None for an interim leader."""
        self._own = own
        self._address = address
        self._broadcast = broadcast
        self._step_down_cause = step_down_cause
        self._unix_time = unix_time
        # The latest leader that this node has seen.
        self._led_term = 0
        self._led_by = ""
        self._step_down = LeaderChange(0, "", Cause(Reason.STARTUP))
        self._announcer: Instance | None = None  # the sender of the last of `_elections`
        self._elections: tuple[Election, ...] = ()

    def elections(self, view: View) -> tuple[Election, ...]:
        """Return the latest elections, ending with that of the leader of `view`; () if that is not known."""
        if self._elections and (self._announcer, self._elections[-1].change.term) == (view.leader, view.term):
            return self._elections
        return ()

    def observe(self, view: View) -> None:
        """Follow a new `view`. Call this before sending the Raft messages that come with it."""
        own = self._elections[-1].change if self._announcer == self._own else None
        if own and view.released_term == own.term > self._step_down.term:
            cause = self._step_down_cause()
            # An interim leader passes on the cause of the change that elected it.
            self._step_down = LeaderChange(own.term, self._address, public(cause)) if cause else own
            self._broadcast(STEP_DOWN, encode_record(self._step_down))
        if view.role == LEADER and not self.elections(view):
            at_ms = int(self._unix_time() * 1000)
            election = Election(self._address, at_ms, view.released_term, self._explain(view.term))
            self._remember(self._own, (election,))
            self._broadcast(LEADER_CHANGE, encode_elections(self._elections))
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

    def receive_elections(self, sender: Instance, elections: tuple[Election, ...], view: View) -> None:
        """Record a leader's announcement, unless it is older than `view`."""
        if not elections:
            return
        term = elections[-1].change.term
        if term > view.term or (term == view.term and view.role != LEADER):
            self._remember(sender, elections)

    def _remember(self, announcer: Instance, elections: tuple[Election, ...]) -> None:
        # A leader that has just started knows fewer elections than its followers.
        earlier = [known for known in self._elections if known.change.term < elections[0].change.term]
        self._announcer = announcer
        self._elections = (*earlier, *elections)[-ELECTIONS_LIMIT:]
