"""The leader lease, the leader stickiness that backs it, and RELEASE, which ends both early (P2, P4).

A follower that acknowledges a leader *sticks* to it for one election min: it neither votes nor campaigns
(dissertation §4.2.3). The leader holds a lease for 0.9 * election min from the time it sent the last round
that a quorum acknowledged, once it has committed an entry of its own term (dissertation §6.2, §6.4).
Stickiness starts later and lasts longer than the lease, so no other node can be elected during the lease even
if clock rates differ by 10%. The LEADER state and all resources depend on the lease. Reads do not
(`read_index.py`).

A RELEASE proves that a leadership has ended. It ends stickiness only to the incarnation that it names, and
only up to the term that it names. Other incarnations are unaffected, because a cloned data directory can
report a later incarnation while the original still leads. So is startup stickiness, whose leader is unknown.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftctl.raft import election_timeout
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import Append, Install, Instance, Release
from raftctl.raft.quorum import quorum_index
from raftctl.raft.role_state import LeaderState
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND as MS

if TYPE_CHECKING:
    from raftctl.raft.core_state import RaftState


# --- the leader


def renew(state: RaftState, leading: LeaderState, now: Instant, *, before_commit: bool = False) -> None:
    """Extend the lease from the latest round that a quorum has acknowledged, and confirm its reads.

    With `before_commit`, extend it even if the no-op is not yet committed. This lets a leader keep its role
    while its disk is writing the no-op or a peer is catching up, since a new leader would have to start over.
    It does not report LEADER until the commit.
    """
    acked = {peer: progress.acked_round for peer, progress in leading.progress.items()}
    acked[state.own] = leading.rounds.current  # the leader acknowledges its own rounds immediately (P2)
    number = quorum_index(acked, state.voters)
    state.confirmed_reads += leading.reads.take_confirmed(number)
    sent = leading.rounds.sent_at(number)
    if sent is None:
        # The round is too old to extend the lease. This happens when a new voter has acknowledged only old
        # rounds, which lowers the quorum's round.
        return
    leading.rounds.forget_before(number)
    end = sent.plus(state.timing.election_min * 9 // 10)
    is_worthwhile = leading.lease_end.until(end) >= min(state.timing.heartbeat // 2, 50 * MS)
    if leading.reports_leader and not is_worthwhile and now.within(leading.lease_end):
        return  # reads start many rounds, so skip the smallest extensions
    if state.commit_index >= leading.term_start or before_commit:
        leading.lease_end = max(leading.lease_end, end)
    update_status(state, leading, now)


def is_held(state: RaftState, now: Instant) -> bool:
    """Return True if this node holds the leader lease."""
    return state.leading is not None and now.within(state.leading.lease_end)


def time_left(state: RaftState, now: Instant) -> int:
    """Return for how many more ns this node holds the leader lease, or 0."""
    return now.left_within(state.leading.lease_end) if state.leading else 0


def may_report_leader(state: RaftState) -> bool:
    return state.role == LEADER and not state.ranking.why_ineligible(state.own)


def update_status(state: RaftState, leading: LeaderState, now: Instant) -> None:
    """Update `leading.reports_leader`, and log any change."""
    reports = may_report_leader(state) and state.commit_index >= leading.term_start and is_held(state, now)
    if reports and not leading.reports_leader:
        state.decide(f"lease acquired for {now.left_within(leading.lease_end) // MS} ms", "reports LEADER")
    elif leading.reports_leader and not reports:
        reason = state.ranking.why_ineligible(state.own)
        if reason:
            state.decide(f"this node {reason.describe()}", "reports CANDIDATE")
        else:
            state.decide("lease expired", "reports CANDIDATE")
    leading.reports_leader = reports


# --- the followers


class Stickiness(NamedTuple):
    """Leader stickiness (P2), which lasts until both clocks reach `until`.

    A sticky node does not campaign, grant votes or pre-votes, or adopt the term of a vote request. `to`,
    `incarnation` and `term` identify the leadership. At startup that is unknown, and `to` is None.
    """

    to: Instance | None
    incarnation: int
    term: int
    until: Instant


def stick_to(state: RaftState, now: Instant, leader: Instance, message: Append | Install) -> None:
    """Stick to `leader` for the election min given in its message."""
    state.sticky = Stickiness(leader, message.incarnation, message.term, now.plus(message.election_min))
    state.leader_election_min = message.election_min
    # Persist the duration before the first acknowledgment, so that a restart can honor it.
    if state.hard.sticky_ns != message.election_min:  # fast path: this runs at each heartbeat
        state.set_hard(sticky_ns=message.election_min)


def is_sticky(state: RaftState, now: Instant) -> bool:
    """Return True if stickiness or its own lease forbids this node to vote (P2)."""
    return not now.reached(state.sticky.until) or is_held(state, now)


def sticky_left(state: RaftState, now: Instant) -> int:
    """Return how long `is_sticky` will remain true if nothing renews it, in ns."""
    return max(now.until(state.sticky.until), time_left(state, now))


def silence_before_election(state: RaftState, peer: Instance) -> int:
    """Return for how many ns `peer` had at least been silent as leader when this leader was elected.

    A node campaigns only after its stickiness has ended, so that is the election min of `peer`. The result is
    0 if this process last followed another leader or none, or if `peer` has released its term or restarted.
    """
    sticky = state.sticky
    if sticky.to != peer or why_ended(state, peer, sticky.incarnation, sticky.term):
        return 0
    return state.leader_election_min


def has_waited_out(state: RaftState, now: Instant, term: int) -> bool:
    """Return True if this process last followed the leader of `term`, and only time has ended that (P6.20).

    If that holds for a quorum, the lease of `term` has run out, even if its leader has released it since.
    """
    sticky = state.sticky
    if sticky.to is None or sticky.term != term or not now.reached(sticky.until):
        return False
    return not why_ended(state, sticky.to, sticky.incarnation, sticky.term)


def describe_stickiness(state: RaftState, now: Instant) -> str:
    sticky = state.sticky
    target = f"to {state.name(sticky.to)}" if sticky.to else "after startup"
    return f"sticky {target} for {now.until(sticky.until) // MS} ms"


# --- RELEASE


def receive_release(state: RaftState, now: Instant, message: Release, by: Instance) -> None:
    """Handle a RELEASE, and campaign by rank if it ends the leadership that this node was following.

    `by` is the member that sent it, or "" for a supervisor.
    """
    key = (message.instance, message.incarnation)
    if message.instance == state.own or message.term <= state.released.get(key, 0):
        return
    was_sticky = ends(state.sticky, message)
    take_release(state, now, message, by)
    cause = f"{state.name(message.instance)} released term {message.term}"
    if not was_sticky or state.leader != message.instance:
        state.trace(cause, "takes no action")
        return
    state.leader = None
    state.pending_ack = None
    state.throttle.reset()
    if not state.can_campaign:
        state.decide(cause, "waits for the next leader")
        return
    state.decide(cause, election_timeout.campaign_by_rank(state, now, message))


def ends(sticky: Stickiness, release: Release) -> bool:
    """Return True if `release` covers the leadership that `sticky` refers to."""
    return (sticky.to, sticky.incarnation) == (
        release.instance,
        release.incarnation,
    ) and sticky.term <= release.term


def take_release(state: RaftState, now: Instant, release: Release, by: Instance) -> None:
    """End the stickiness that `release` covers, and remember it so that delayed messages cannot renew it."""
    _remember(state, release)
    if release.successor or by == release.instance:
        state.released_term = max(release.term, state.released_term)
    if release.instance == state.hard.vote:
        state.grace_end = now
    if ends(state.sticky, release):
        state.sticky = state.sticky._replace(until=now)


def why_ended(state: RaftState, peer: Instance, incarnation: int, term: int) -> str:
    """Return a description for the log if this leadership is known to have ended, otherwise ""."""
    newest = state.incarnations.get(peer, 0)
    if incarnation < newest:
        return f"incarnation {incarnation} of {state.name(peer)} is superseded by {newest}"
    if term <= state.released.get((peer, incarnation), 0):
        return f"{state.name(peer)} has released term {term}"
    return ""


def _remember(state: RaftState, release: Release) -> None:
    for known in list(state.released):
        if known[0] == release.instance and known[1] < state.incarnations.get(release.instance, 0):
            del state.released[known]  # `why_ended` rejects older incarnations anyway
    key = (release.instance, release.incarnation)
    state.released[key] = max(release.term, state.released.get(key, 0))
