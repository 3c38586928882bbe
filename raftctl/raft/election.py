"""Leader election with PreVote (Raft §5.2, §5.4.1; dissertation §9.6).

A pre-vote changes neither terms nor votes. A node increments its term only when a quorum would vote for it,
so a partitioned node does not disrupt the leader when it returns.

An election takes a sync on the candidate, a round trip and a sync on each voter. While the outstanding
replies could still elect the candidate, it does not start another election, and its voters reject other
pre-votes, for up to one election timeout. A lost election is retried after a short delay.

See `election_timeout.py` for when a node campaigns, and `lease.py` for leader stickiness.
"""

from __future__ import annotations

import enum

from raftctl.raft import election_timeout, leader, lease
from raftctl.raft.configuration import notify_if_removed
from raftctl.raft.core_state import RaftState
from raftctl.raft.inputs import CANDIDATE, FOLLOWER, LEADER, PRE_CANDIDATE
from raftctl.raft.messages import Instance, PreVote, PreVoteReply, Release, Vote, VoteReply
from raftctl.raft.quorum import is_quorum
from raftctl.raft.role_state import CandidateState
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND as MS


class _Verdict(enum.Enum):
    """The outcome of a pre-vote request. All but GRANTED are reasons for rejecting it."""

    GRANTED = enum.auto()
    STALE_TERM = enum.auto()
    LEASE_HELD = enum.auto()
    STICKY = enum.auto()
    STALE_LOG = enum.auto()
    DISK_HUNG = enum.auto()
    ALREADY_VOTED = enum.auto()


def on_timer(state: RaftState, now: Instant) -> None:
    """Start a pre-vote if the election timeout has expired and this node may campaign."""
    due = election_timeout.campaign_due(state)
    if state.role == LEADER or not now.reached(due) or not state.can_campaign:
        return  # a leader gets here through `Campaign`
    if state.role == CANDIDATE and not state.hard_is_durable:
        # The vote requests are still waiting for the disk, and those of a new term would wait too.
        election_timeout.randomize(state, now)
        return
    late_ns = due.left_within(now)  # by the slower clock, as the timer waits for both
    if late_ns > state.timing.heartbeat and not state.timer.was_late:
        # The process was suspended, so a heartbeat may already be in the inbox. Wait for it once.
        state.decide(f"election timer {late_ns // MS} ms late", "waits one more heartbeat")
        state.timer.deadline = now.plus(state.timing.heartbeat)
        state.timer.was_late = True
        return
    start_pre_vote(state, now)


def start_pre_vote(state: RaftState, now: Instant) -> None:
    """Become a pre-candidate and request pre-votes from all voters (dissertation §9.6)."""
    others = [peer for peer in state.configuration.voters if peer != state.own]
    silent_ms = now.since(state.last_contact) // MS
    cause = (
        f"{state.name(state.leader)} silent for {silent_ms} ms"
        if state.leader
        else f"no leader for {silent_ms} ms"
    )
    previous = state.candidacy
    replies = previous.votes if previous else {}
    denied_by = " ".join(state.name(peer) for peer in others if replies.get(peer) is False)
    if denied_by:
        cause += f", denied by {denied_by}"
    if not others:
        cause = "is the only voter"
    candidacy = CandidateState(now)
    if (
        previous
        and state.role == PRE_CANDIDATE
        and not now.reached(previous.requested_at.plus(state.timing.election_min))
    ):
        # A retry of the same pre-vote, which can happen several times per round trip.
        candidacy = previous
    # A pre-candidate has given up on its leader.
    state.become_follower(now, state.term, None)
    state.role = PRE_CANDIDATE
    state.candidacy = candidacy
    candidacy.votes = {state.own: True}
    election_timeout.randomize_for_pre_vote(state, now)
    voters = " ".join(state.name(peer) for peer in others)
    if state.throttle.is_due(now, "candidacy", (state.term, voters, denied_by)):
        state.decide(cause, f"starts pre-vote for term {state.term + 1}" + (voters and f" with {voters}"))
    for peer in others:
        state.send_now(peer, PreVote(state.term + 1, state.log.last))
    _count_pre_votes(state, candidacy, now)


def peer_connected(state: RaftState, now: Instant, peer: Instance) -> None:
    """Request the vote of a peer that connects during an election, without waiting for a timeout (P4)."""
    candidacy = state.candidacy
    if candidacy is None or peer in candidacy.votes or not state.configuration.is_voter(peer):
        return
    if state.role == PRE_CANDIDATE:
        if not candidacy.latency_ns:
            candidacy.requested_at = now
        state.send_now(peer, PreVote(state.term + 1, state.log.last))
    elif state.role == CANDIDATE:
        candidacy.awaited[peer] = True
        state.send(peer, Vote(state.term, state.log.last, candidacy.token))


def receive_pre_vote(state: RaftState, now: Instant, peer: Instance, message: PreVote) -> None:
    """Reply to a pre-vote request. A grant echoes the term of the request."""
    notify_if_removed(state, peer)
    verdict, reason = _check_pre_vote(state, now, peer, message)
    granted = verdict is _Verdict.GRANTED
    if state.throttle.is_due(now, ("pre-vote", peer), (verdict, message)):
        state.decide(reason, f"{'grants' if granted else 'denies'} pre-vote to {state.name(peer)}")
    term = message.term if granted else state.term
    state.send_now(peer, PreVoteReply(term, granted, lease.sticky_left(state, now)))
    if verdict is _Verdict.STALE_LOG:
        election_timeout.shorten_interim_delay(state, now)


def _check_pre_vote(state: RaftState, now: Instant, peer: Instance, message: PreVote) -> tuple[_Verdict, str]:
    """Return the verdict on a pre-vote request, and an explanation for the log."""
    if message.term <= state.term:
        return _Verdict.STALE_TERM, f"already in term {state.term}"
    if lease.is_held(state, now):
        return _Verdict.LEASE_HELD, f"holds the lease for {lease.time_left(state, now) // MS} ms"
    if lease.is_sticky(state, now):
        return _Verdict.STICKY, lease.describe_stickiness(state, now)
    if message.last < state.log.last:
        return _Verdict.STALE_LOG, f"candidate log {message.last} is behind {state.log.last}"
    if state.disk.hang_watch.is_hung:
        return _Verdict.DISK_HUNG, "disk is hung"  # the real vote could not be written
    if state.hard.vote not in (None, peer) and not now.reached(state.grace_end):
        return _Verdict.ALREADY_VOTED, f"{state.name(state.hard.vote)} may still win term {state.term}"
    return _Verdict.GRANTED, f"candidate log {message.last} is up to date"


def receive_pre_vote_reply(state: RaftState, now: Instant, peer: Instance, message: PreVoteReply) -> None:
    """Count a pre-vote, or schedule a retry if it was rejected."""
    if not message.granted and message.term > state.term:
        state.become_follower(now, message.term, None)
        return
    candidacy = state.candidacy
    if candidacy is None:
        return
    if state.role == CANDIDATE:
        candidacy.awaited[peer] = True  # too late, but the peer is alive
        return
    if message.granted and message.term != state.term + 1:
        return
    candidacy.votes[peer] = message.granted
    if message.granted:
        _count_pre_votes(state, candidacy, now)
    else:
        election_timeout.retry_pre_vote(state, candidacy, now, message.sticky_left)


def _count_pre_votes(state: RaftState, candidacy: CandidateState, now: Instant) -> None:
    granted = {peer: True for peer, vote in candidacy.votes.items() if vote}
    if is_quorum(granted, state.configuration.voters):
        start_election(state, now, f"pre-votes {len(granted)}/{len(state.configuration.voters)}")


def start_election(state: RaftState, now: Instant, cause: str, token: Release | None = None) -> None:
    """Become a candidate in the next term. `token` overrides stickiness in this election only (P4)."""
    # Raft §5.2: increment the term and vote for self. The requests are held until that is durable.
    state.set_hard(term=state.term + 1, vote=state.own)
    candidacy = state.candidacy or CandidateState(now)  # a successor skips the pre-vote
    # Only voters that replied to the pre-vote are known to be alive. A dead host can appear connected for
    # several seconds.
    candidacy.awaited = dict.fromkeys(state.connections if token else candidacy.votes, True)
    state.role = CANDIDATE
    state.candidacy = candidacy
    candidacy.votes = {}
    candidacy.token = token
    _start_grace_period(state, now)
    state.decide(cause, f"becomes candidate in term {state.term}")
    for peer in state.configuration.voters:
        if peer != state.own:
            state.send(peer, Vote(state.term, state.log.last, token))


def receive_vote(state: RaftState, now: Instant, peer: Instance, message: Vote) -> None:
    """Reply to a vote request (Raft §5.2, §5.4.1). A sticky node neither votes nor adopts the term (P2)."""
    notify_if_removed(state, peer)
    if message.term < state.term:
        state.send(peer, VoteReply(state.term, False))
        return
    if message.token and message.token.term + 1 == message.term:
        # The request may have overtaken the RELEASE, so treat its token as one. If the vote is then rejected,
        # this node campaigns by rank.
        lease.receive_release(state, now, message.token, by=peer)
    if lease.is_sticky(state, now):
        state.decide(
            "holds the lease" if state.role == LEADER else lease.describe_stickiness(state, now),
            f"denies vote to {state.name(peer)}",
        )
        state.send(peer, VoteReply(state.term, False))
        return
    if message.term > state.term:
        state.become_follower(now, message.term, None)
    reason, granted = _may_vote(state, peer, message)
    if granted:
        state.decide(reason, f"votes for {state.name(peer)} in term {state.term}")
        if state.role != FOLLOWER:
            state.become_follower(now, state.term, None)
        state.set_hard(vote=peer)
        _start_grace_period(state, now)
    else:
        state.decide(reason, f"denies vote to {state.name(peer)}")
    has_waited_out = granted and lease.has_waited_out(state, now, message.last.term)
    state.send(peer, VoteReply(state.term, granted, has_waited_out))


def _may_vote(state: RaftState, peer: Instance, message: Vote) -> tuple[str, bool]:
    if state.hard.vote not in (None, peer):  # candidates and leaders have voted for themselves
        return f"already voted for {state.name(state.hard.vote)} in term {state.term}", False
    if message.last < state.log.last:
        return f"candidate log {message.last} is behind {state.log.last}", False
    return f"candidate log {message.last} is up to date", True


def receive_vote_reply(state: RaftState, now: Instant, peer: Instance, message: VoteReply) -> None:
    """Count a vote, or schedule a retry if the election is lost."""
    if message.term > state.term:
        state.become_follower(now, message.term, None)
        return
    candidacy = state.candidacy
    if candidacy is None or state.role != CANDIDATE or message.term < state.term:
        return
    candidacy.votes[peer] = message.granted
    if message.granted:
        candidacy.is_early |= not message.has_waited_out
        count_votes(state, now)
    elif not _can_win(state, candidacy):
        state.grace_end = now
        election_timeout.retry_vote(state, candidacy, now)


def _start_grace_period(state: RaftState, now: Instant) -> None:
    """Hold off campaigns and other pre-votes, so that the candidate we voted for has time to win."""
    election_timeout.randomize(state, now)
    state.grace_end = now.plus(state.timing.election_min)


def _can_win(state: RaftState, candidacy: CandidateState) -> bool:
    """Return True if the votes granted so far, plus those still expected, would form a quorum."""
    possible = {
        peer: True
        for peer in state.voters
        if candidacy.votes.get(peer, peer in candidacy.awaited and peer in state.connections)
    }
    return is_quorum({**possible, state.own: True}, state.voters)


def count_votes(state: RaftState, now: Instant) -> None:
    """Become leader if this node's own vote is durable and a quorum has voted for it."""
    candidacy = state.candidacy
    if candidacy is None or state.role != CANDIDATE or not state.hard_is_durable:
        return
    if state.own not in candidacy.votes:
        # The vote requests were held until now.
        candidacy.requested_at = now
        candidacy.latency_ns = 0
        _start_grace_period(state, now)
    candidacy.votes[state.own] = True
    granted = {peer: True for peer, vote in candidacy.votes.items() if vote}
    if is_quorum(granted, state.configuration.voters):
        # The last entry is of the latest term that has had a lease, or of a later one.
        term = state.log.last.term
        has_waited_out = lease.has_waited_out(state, now, term) and not candidacy.is_early
        leader.become_leader(state, now, len(granted), term if has_waited_out else 0)
