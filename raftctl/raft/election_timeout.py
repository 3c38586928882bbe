"""Election timing: the randomized timeout, retries, and campaigning by rank.

The election timeout (Raft §5.2) is chosen at random between `election min` and `election max`. The range is
divided among the priorities, highest first. A rejected candidate retries after 10 to 150 ms. After a RELEASE,
the remaining voters campaign 10 ms apart, best first (P4.6). Leader stickiness (`lease.py`) postpones all of
these.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.raft.inputs import FOLLOWER
from raftctl.raft.messages import Release
from raftctl.raft.role_state import CandidateState
from raftctl.util.instants import LONG_AGO, Instant, later
from raftctl.util.quantities import MILLISECOND as MS

if TYPE_CHECKING:
    from raftctl.raft.core_state import RaftState

# Range of the delay before a rejected candidate retries.
RETRY_MS = 50, 150
# Shorter ranges for use after a RELEASE, which reaches all live voters within milliseconds (P4).
FAST_RETRY_MS = 10, 30
FAST_PRE_VOTE_MS = 10, 12
# After a RELEASE, a voter waits this long for each voter that ranks ahead of it.
RANK_MS = 10


class ElectionTimer:
    """When this node campaigns next, unless `campaign_due` postpones it."""

    def __init__(self, now: Instant) -> None:
        self.deadline = now
        self.timeout_ns = 0  # the current election timeout
        self.drawn_at = now  # when it was chosen
        self.was_late = False  # see `election.on_timer`
        self.fast_retry_end = LONG_AGO  # see `enable_fast_retries`


def randomize(state: RaftState, now: Instant) -> None:
    """Choose a new random election timeout and restart the timer."""
    low = state.timing.election_min
    high = state.timing.election_max
    rivals = [voter for voter in state.voters if voter not in (state.own, state.leader)]
    fraction = state.ranking.place_in_range(state.random(), rivals)
    state.timer.timeout_ns = low + int(fraction * (high - low))
    state.timer.drawn_at = now
    _set_deadline(state, now.plus(state.timer.timeout_ns))


def restart(state: RaftState, now: Instant) -> None:
    """Restart the timer after a message from the leader.

    This can run thousands of times per second, so a new timeout is chosen only once per heartbeat interval.
    """
    if now.since(state.timer.drawn_at) >= state.timing.heartbeat:
        randomize(state, now)
    else:
        _set_deadline(state, now.plus(state.timer.timeout_ns))


def randomize_for_pre_vote(state: RaftState, now: Instant) -> None:
    """Schedule the next pre-vote, early if the leader has just been released."""
    randomize(state, now)
    if not now.reached(state.timer.fast_retry_end):
        _shorten(state, now, *FAST_PRE_VOTE_MS)


def retry_pre_vote(state: RaftState, candidacy: CandidateState, now: Instant, sticky_left: int) -> None:
    """Schedule a retry shortly after the rejecting voter's stickiness expires, in `sticky_left` ns."""
    _retry(state, candidacy, now, RETRY_MS, sticky_left // MS)


def retry_vote(state: RaftState, candidacy: CandidateState, now: Instant) -> None:
    """Schedule a retry after a lost election."""
    _retry(state, candidacy, now, RETRY_MS if now.reached(state.timer.fast_retry_end) else FAST_RETRY_MS)


def enable_fast_retries(state: RaftState, now: Instant) -> None:
    """Use the shorter retry delays for one election min (P4)."""
    state.timer.fast_retry_end = now.plus(state.timing.election_min)


def _retry(
    state: RaftState, candidacy: CandidateState, now: Instant, span_ms: tuple[int, int], wait_ms: int = 0
) -> None:
    # Widen the range in proportion to the measured round trip. Candidates that start within one round trip of
    # each other split the vote, and with a narrow range they would keep doing so.
    min_ms, max_ms = span_ms
    candidacy.latency_ns = candidacy.latency_ns or now.since(candidacy.requested_at)
    max_ms = max(max_ms, min_ms + candidacy.latency_ns // MS * len(state.voters))
    _shorten(state, now, wait_ms + min_ms, wait_ms + max_ms)


def _shorten(state: RaftState, now: Instant, min_ms: int, max_ms: int) -> None:
    """Move the deadline to between `min_ms` and `max_ms` from now, unless it is already sooner."""
    wait = min_ms * MS + int(state.random() * (max_ms - min_ms) * MS)
    if now.until(state.timer.deadline) > wait:
        _set_deadline(state, now.plus(wait))


def campaign_by_rank(state: RaftState, now: Instant, release: Release) -> str:
    """Schedule a campaign after the remaining voters that rank higher. Return a description for the log."""
    survivors = [
        member
        for member in state.configuration.members
        if member.voter and member.instance not in (release.instance, release.successor)
    ]
    rank = state.ranking.rank(survivors)
    wait = rank * RANK_MS * MS + int(state.random() * 2 * MS)
    after = ""
    if state.configuration.is_voter(release.successor):
        # The successor is campaigning. Give it time for both syncs rather than split the vote.
        wait += state.timing.heartbeat
        after = f", after {state.name(release.successor)}"
    enable_fast_retries(state, now)
    _set_deadline(state, now.plus(wait))
    return f"campaigns in {now.until(campaign_due(state)) // MS} ms, rank {rank}{after}"


def shorten_interim_delay(state: RaftState, now: Instant) -> None:
    """Shorten a would-be interim leader's extra delay after it has rejected a candidate's outdated log.

    With two servers and a witness, only the witness can win in that case. Other voters still go first.
    """
    wait = len(state.voters) * RANK_MS * MS
    is_waiting = state.role == FOLLOWER and state.ranking.why_interim(state.own)
    if is_waiting and now.until(campaign_due(state)) > wait:
        _set_deadline(state, now.plus(wait - state.timing.election_max))


def campaign_due(state: RaftState) -> Instant:
    """Return when both the election timeout and leader stickiness will have expired.

    A node that would be an interim leader waits an extra election max, unless it is the only voter.
    """
    due = state.timer.deadline
    if state.role == FOLLOWER and state.voters != (state.own,) and state.ranking.why_interim(state.own):
        due = due.plus(state.timing.election_max)
    return later(due, state.sticky.until)


def _set_deadline(state: RaftState, deadline: Instant) -> None:
    state.timer.deadline = deadline
    state.timer.was_late = False
