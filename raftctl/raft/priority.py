"""Leader preference: eligibility, priority and preemption.

Priority and health never cause a vote to be rejected, and never leave a cluster without a leader. A witness
(priority 0) or an unhealthy node campaigns one election max later than the others. If it wins anyway, for
example because only its log is up to date, it becomes an *interim leader*. An interim leader serves writes
and membership changes but does not report LEADER, and transfers leadership as soon as an eligible voter has
caught up. An eligible leader stays unless a voter with a higher priority has `preempt` set, or its own disk
is full and a quorum has room.

Nodes exchange `EligibilityReport` messages, and assume the defaults for a peer that has not reported since it
last started. A lost or stale report can therefore delay an election but not prevent it. Better candidates
also get shorter election timeouts (`place_in_range`) and campaign first after a RELEASE (`rank`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftctl.raft import disk_health, leadership_transfer, lease
from raftctl.raft.configuration import Member
from raftctl.raft.core_state import RaftState
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.raft.inputs import FOLLOWER, LEADER, EligibilityChanged, Move
from raftctl.raft.messages import DEFAULT_REPORT, UNLIMITED, EligibilityReport, Instance
from raftctl.raft.role_state import LeaderState
from raftctl.util.instants import Instant

# An eligible leader serves at least this many election max before yielding to a better voter. This prevents
# flapping when hosts come and go or disks fill and clear.
MIN_TENURE = 5


class Ranking:
    """Ranks this node and its peers as leaders, by their latest `EligibilityReport`.

    `sent_at` is when this node last broadcast its report. `pending_move` is the value for the next
    `Ready.move`, and `next_move` is the earliest time for another one.
    """

    def __init__(self, own_instance: Instance, own: EligibilityReport) -> None:
        self.own_instance = own_instance
        self.own = own
        self.must_report = own != DEFAULT_REPORT  # never cleared, as peers remember the last report
        self.sent_at: Instant | None = None
        self.next_move: Instant | None = None
        self.pending_move: Move | None = None
        self._peers: dict[Instance, EligibilityReport] = {}

    def change(self, **fields: Any) -> bool:
        """Update this node's report. Return True if it changed."""
        before = self.own
        self.own = self.own._replace(**fields)
        self.must_report = self.must_report or self.own != before
        return self.own != before

    @property
    def has_no_reports(self) -> bool:
        """True if no peer has sent a report."""
        return not self._peers

    def of(self, member: Instance) -> EligibilityReport:
        return self.own if member == self.own_instance else self._peers.get(member, DEFAULT_REPORT)

    def precedence(self, member: Instance) -> tuple[bool, int, int]:
        """Return a sort key that puts better leaders first: by disk space, penalty, then priority."""
        report = self.of(member)
        return report.full, report.penalty, -report.priority

    def place_in_range(self, fraction: float, rivals: Iterable[Instance]) -> float:
        """Scale `fraction` into this node's slot of the election timeout range, [0, 1).

        There is one slot for each distinct `precedence` among this node and its eligible `rivals`, best
        first. The last fifth of each slot is unused, so that vote requests arrive before the next node
        campaigns.
        """
        if self.has_no_reports and self.own == DEFAULT_REPORT:
            return fraction  # fast path: this runs at each heartbeat
        own = self.precedence(self.own_instance)
        eligible = [self.precedence(peer) for peer in rivals if not self.why_ineligible(peer)]
        slots = sorted(dict.fromkeys([*eligible, own]))
        if len(slots) == 1:
            return fraction
        return (slots.index(own) + fraction * 0.8) / len(slots)

    def rank(self, voters: Iterable[Member]) -> int:
        """Return how many of `voters` rank ahead of this node: by eligibility, `precedence`, then address.

        This node ranks last if it is not in `voters`.
        """

        def order(member: Member) -> tuple[bool, tuple[bool, int, int], str]:
            instance = member.instance
            return bool(self.why_ineligible(instance)), self.precedence(instance), member.address

        ranked = [member.instance for member in sorted(voters, key=order)]
        return ranked.index(self.own_instance) if self.own_instance in ranked else len(ranked)

    def why_ineligible(self, member: Instance) -> IneligibleReason | None:
        """Return why `member` should not lead, or None if it is eligible."""
        return IneligibleReason.STOPPING if self.of(member).stopping else self.why_interim(member)

    def why_interim(self, member: Instance) -> IneligibleReason | None:
        """Return why `member` could only be an interim leader, or None."""
        report = self.of(member)
        if not report.priority:
            return IneligibleReason.WITNESS
        return None if report.healthy else IneligibleReason.UNHEALTHY

    def update(self, peer: Instance, report: EligibilityReport) -> bool:
        """Store the report of `peer`. Return True if it changed."""
        changed = self.of(peer) != report
        self._peers[peer] = report
        return changed

    def forget_older(self, peer: Instance, incarnation: int) -> None:
        """Drop the report of `peer`'s earlier incarnation. The new one sends none if it is the default."""
        if self.of(peer).incarnation < incarnation:
            self._peers.pop(peer, None)


def set_rating(state: RaftState, now: Instant, event: EligibilityChanged) -> None:
    """Update this node's report, and broadcast it if it has changed."""
    may_lead, cause, penalty, preempt, outlook = event
    before = state.ranking.own
    if not state.ranking.change(
        healthy=may_lead,
        penalty=penalty,
        outlook=outlook,
        preempt=before.preempt if preempt is None else preempt,
    ):
        return
    if may_lead != before.healthy:
        state.ranking.next_move = None
        effect = "may lead, but other hosts are preferred" if penalty else "becomes eligible"
        state.decide(
            cause or ("check passed" if may_lead else "check failed"),
            effect if may_lead else "becomes ineligible",
        )
    broadcast_report(state, now)
    if state.leading:
        lease.update_status(state, state.leading, now)
        recommend_transfer(state, state.leading, now)


def disk_hangs(state: RaftState, now: Instant, cause: str) -> None:
    """Do not campaign until the hung write completes.

    Until then the node reports itself unhealthy unless it leads. It suspends `preempt` for a while afterward.
    """
    if state.role == LEADER:
        state.decide(cause, "leads until others can take over")
    else:
        state.decide(cause, "stops campaigning")
        if state.role != FOLLOWER:
            state.become_follower(now, state.term, None)
    broadcast_report(state, now)


def update_disk_space(state: RaftState, now: Instant) -> None:
    """Notify all peers when the disk becomes full or has room again."""
    if state.ranking.change(full=state.disk.room != UNLIMITED):
        broadcast_report(state, now)


def stop(state: RaftState, now: Instant) -> None:
    """Stop reporting LEADER and stop campaigning. A leader keeps sending heartbeats until it resigns."""
    state.ranking.change(stopping=True)
    broadcast_report(state, now)
    leadership_transfer.abort_for_stop(state)
    if state.leading:
        lease.update_status(state, state.leading, now)


def receive_report(state: RaftState, now: Instant, peer: Instance, message: EligibilityReport) -> None:
    """Store the report of `peer`, unless it is from a non-member or an earlier incarnation."""
    if state.configuration.find(peer) is None or message.incarnation < state.incarnations.get(peer, 0):
        return
    if state.ranking.update(peer, message) and state.leading:
        recommend_transfer(state, state.leading, now)


def peer_connected(state: RaftState, now: Instant, peer: Instance) -> None:
    """Send this node's report to a peer that has just connected."""
    if state.sends_reports:
        _send_report(state, now, peer)


def _send_report(state: RaftState, now: Instant, peer: Instance) -> None:
    own = state.ranking.own
    may_preempt = now.reached(state.disk.hang_watch.reset_at)
    state.send_now(
        peer,
        own._replace(
            healthy=own.healthy and not state.is_hung_standby,
            preempt=own.preempt and may_preempt,
            incarnation=state.incarnation,
        ),
    )


def broadcast_report(state: RaftState, now: Instant) -> None:
    """Send this node's report to all peers."""
    state.ranking.sent_at = now
    for peer in state.peers:
        _send_report(state, now, peer)


def repeat_report(state: RaftState, now: Instant) -> None:
    """Broadcast the report again every election max, in case one was lost or reordered."""
    ranking = state.ranking
    if not state.sends_reports:
        return
    if ranking.sent_at is None or now.reached(ranking.sent_at.plus(state.timing.election_max)):
        broadcast_report(state, now)


def recommend_transfer(state: RaftState, leading: LeaderState, now: Instant) -> None:
    """Recommend a leadership transfer if another voter should lead.

    Called on each heartbeat, and whenever an eligibility report changes.
    """
    if leading.transfer or state.stopping or state.commit_index < leading.term_start:
        return
    ranking = state.ranking
    if ranking.next_move and not now.reached(ranking.next_move):
        return
    reason = ranking.why_interim(state.own)
    move = _move_to_eligible(state, now, reason) if reason else _move_to_preferred(state, now)
    if move is None:
        return
    backoff = 1 if reason else MIN_TENURE
    ranking.next_move = now.plus(backoff * state.timing.election_max)  # in case this transfer fails
    ranking.pending_move = move


def _move_to_eligible(state: RaftState, now: Instant, reason: IneligibleReason) -> Move | None:
    successor = leadership_transfer.best_successor(state, now)
    return Move(successor, f"this node {reason.describe()}") if successor else None


def _move_to_preferred(state: RaftState, now: Instant) -> Move | None:
    """Return a transfer away from this eligible leader, if another voter is preferable."""
    if not now.reached(state.last_contact.plus(MIN_TENURE * state.timing.election_max)):
        return None
    if disk_health.should_transfer(state):
        successor = leadership_transfer.best_successor(state, now, with_room=True)
        if successor:
            return Move(successor, "disk is full")
    if state.ranking.has_no_reports:
        return None
    successor = leadership_transfer.best_successor(
        state, now, with_room=True, above=state.ranking.own.priority
    )
    if successor is None:
        return None
    return Move(successor, f"{state.name(successor)} has priority {state.ranking.of(successor).priority}")
