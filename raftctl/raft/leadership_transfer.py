"""Leadership transfer, on request or at shutdown (dissertation §3.10; P2, P4).

The leader first holds back proposals until the successor has caught up. Up to this point the transfer can be
aborted. The leader then sends RELEASE to all peers, wrapped in TimeoutNow for the successor, and becomes a
follower. This is irrevocable: a successor that was merely suspended could still campaign, so the old leader
never regains its lease in this term. If nobody wins, it campaigns like any other node.

The successor skips the pre-vote and increments its term immediately, so that delayed messages from the old
leader have no effect. It includes the RELEASE as a *token* in its vote requests, for that election only. The
token ends stickiness on voters that have not yet received the RELEASE.
"""

from __future__ import annotations

from raftctl.raft import election, election_timeout, leader, lease
from raftctl.raft.core_state import RaftState
from raftctl.raft.disk_health import HANG_NS
from raftctl.raft.inputs import LEADER, Transfer, Transferred
from raftctl.raft.messages import UNLIMITED, Instance, Release, TimeoutNow
from raftctl.raft.quorum import quorum_size
from raftctl.raft.role_state import LeaderState, PendingTransfer
from raftctl.util.errors import not_none
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND as MS
from raftctl.util.refusals import Refusal, RefusalReason

# --- the leader


def start(state: RaftState, now: Instant, event: Transfer) -> None:
    """Start a transfer, and give the successor one election min to catch up."""
    refusal = why_not(state, now, event.to)
    if refusal:
        if event.request is not None:
            state.refuse(event.request, refusal)
        return
    successor = not_none(event.to or best_successor(state, now))
    deadline = now.plus(state.timing.election_min)
    leading = not_none(state.leading)
    leading.transfer = PendingTransfer(event.request, successor, deadline, [])
    name = state.name(successor)
    state.decide(event.cause, f"holds proposals until {name} reaches {state.log.last}")


def why_not(state: RaftState, now: Instant, to: Instance | None) -> Refusal | None:
    """Return why a transfer to `to` (None: the best voter) would be refused, or None."""
    leading = state.leading
    if leading is None:
        return Refusal(RefusalReason.NO_LEADER)
    if state.stopping:
        return Refusal(RefusalReason.LEADER_STOPPING)
    if leading.transfer:
        return Refusal(RefusalReason.TRANSFER_IN_PROGRESS)
    successor = to or best_successor(state, now)
    if successor is None:
        return Refusal(RefusalReason.NO_SUCCESSOR)
    return why_no_successor(state, now, successor)


def best_successor(
    state: RaftState,
    now: Instant,
    *,
    waits: bool = True,
    with_room: bool = False,
    above: int | None = None,
    below: int | None = None,
    unless_outlook: int | None = None,
    among: tuple[Instance, ...] | None = None,
) -> Instance | None:
    """Return the best eligible voter that has caught up, by penalty, priority, log length and address.

    If `waits` is False, the leader will not wait for the successor. It must then have all committed entries,
    and log length outranks priority because votes depend on it. Voters with a full disk come last, or are
    excluded if `with_room` is set. If `above` is given, only voters with `preempt` and a higher priority
    qualify. If `below` is given, only those with a lower penalty and outlook do. Those whose outlook is
    `unless_outlook` do not, nor those that are not `among` the given ones.
    """
    leading = state.leading
    if leading is None:
        return None
    ranked = []
    min_index = leading.caught_up_index if waits else state.commit_index
    for peer, progress in state.progress.items():
        report = state.ranking.of(peer)
        is_full = progress.room != UNLIMITED
        if (with_room and is_full) or (
            above is not None and not (report.preempt and report.priority > above)
        ):
            continue
        if among is not None and peer not in among:
            continue
        if report.outlook == unless_outlook or (
            below is not None and max(report.penalty, report.outlook) >= below
        ):
            continue
        if progress.match_index >= min_index and not why_no_successor(state, now, peer):
            merits = (-report.priority, -progress.match_index)
            order = merits if waits else merits[::-1]
            member = state.configuration.find(peer)
            ranked.append((is_full, report.penalty, order, member.address if member else "", peer))
    return min(ranked)[-1] if ranked else None


def may_have_successor(state: RaftState, now: Instant, unless_outlook: int) -> bool:
    """Return True if `best_successor` may find a voter once that has caught up, or has replied at all."""
    is_new = not now.reached(state.last_contact.plus(state.timing.election_min))
    for peer in state.progress:
        is_awaited = is_new and peer in state.connections and not state.ranking.why_ineligible(peer)
        is_able = is_awaited or why_no_successor(state, now, peer) is None
        if is_able and state.ranking.of(peer).outlook != unless_outlook:
            return True
    return False


def why_no_successor(state: RaftState, now: Instant, peer: Instance) -> Refusal | None:
    """Return why `peer` cannot lead next, regardless of its log, or None if it can."""
    progress = state.progress.get(peer)
    name = state.name(peer)
    if peer == state.own:
        return Refusal(RefusalReason.SUCCESSOR_IS_LEADER, name)
    if progress is None or not state.configuration.is_voter(peer):
        return Refusal(RefusalReason.SUCCESSOR_NOT_VOTER, name)
    if peer not in state.connections:
        return Refusal(RefusalReason.SUCCESSOR_DISCONNECTED, name)
    # A restarted peer reports its eligibility before its first reply; until then it is unknown.
    last_ack = progress.last_ack if progress.has_replied else None
    if last_ack is None or now.reached(last_ack.plus(state.timing.election_min)):
        return Refusal(RefusalReason.SUCCESSOR_UNRESPONSIVE, name)
    ineligible = state.ranking.why_ineligible(peer)
    return Refusal(ineligible.refusal_reason(), name) if ineligible else None


def proceed(state: RaftState, leading: LeaderState, now: Instant) -> None:
    """Release the term if the successor has caught up, or abort the transfer if it cannot."""
    transfer = leading.transfer
    if transfer is None:
        return
    name = state.name(transfer.successor)
    refusal = why_no_successor(state, now, transfer.successor)
    if refusal:
        _abort(state, leading, transfer, refusal)
    elif state.progress[transfer.successor].match_index == state.log.last_index:
        if transfer.request is not None:
            state.effects.transferred.append(Transferred(transfer.request, transfer.successor))
        leading.transfer = transfer._replace(request=None)  # stepping down must not refuse it as well
        _release(state, now, f"{name} caught up at {state.log.last}", transfer.successor)
    elif now.reached(transfer.deadline):
        _abort(state, leading, transfer, Refusal(RefusalReason.SUCCESSOR_BEHIND, name))


def _abort(state: RaftState, leading: LeaderState, transfer: PendingTransfer, refusal: Refusal) -> None:
    leading.transfer = None
    if transfer.request is not None:
        state.refuse(transfer.request, refusal)
    state.decide(refusal.describe(), "aborts transfer")
    for event in transfer.held:
        leader.append_proposal(state, event)


def _release(state: RaftState, now: Instant, cause: str, successor: Instance | None) -> None:
    """Send RELEASE to all peers and step down, irrevocably (P4)."""
    token = Release(state.own, state.incarnation, state.term, successor or "")
    if successor:
        state.decide(cause, f"releases term {state.term} to {state.name(successor)}")
    else:
        state.decide(cause, f"releases term {state.term}")
    state.released_term = state.term
    for peer in state.peers:
        if peer == successor:
            known = state.log.position(state.progress[peer].match_index)
            state.send_now(peer, TimeoutNow(token, known))
        else:
            state.send_now(peer, token)
    state.become_follower(now, state.term, None)


def release_now(state: RaftState, now: Instant, cause: str) -> None:
    """Release the term immediately, naming the best successor if there is one."""
    _release(state, now, cause, best_successor(state, now, waits=False))


def release_if_replaceable(state: RaftState, now: Instant) -> bool:
    """Release the term if this leader's disk is hung and the others' disks are not (P3.6). Return True if so.

    The evidence is an entry that they have had on disk for `HANG_NS`, and that this leader still lacks. That
    margin covers a stall of shared storage that ends on the other hosts first.

    The leader does not wait for its resources to stop, since it could not apply the entry that records the
    stop. Failover proceeds as after a crash (P6).
    """
    write = state.writes.pending
    if write is None:
        return False
    ahead = [
        peer
        for peer, progress in state.progress.items()
        if peer in state.voters
        and progress.match_index > state.durable_index
        and now.since(not_none(progress.last_ack)) < state.timing.election_min
    ]
    since = (write.replaceable_since or now) if _can_take_over(state, now, ahead) else None
    state.writes.pending = write._replace(replaceable_since=since)
    if since is None or now.since(since) < HANG_NS or not state.disk.hang_watch.is_hung:
        return False
    # A shared stall may have begun just after a peer wrote that entry. It then sits on the next ones.
    writing = [
        peer
        for peer in ahead
        if not state.progress[peer].in_flight_bytes
        or now.since(state.progress[peer].progressed_at) < HANG_NS // 2
    ]
    if not _can_take_over(state, now, writing):
        return False
    release_now(state, now, f"disk is hung, and a quorum has been ahead for {now.since(since) // MS} ms")
    return True


def _can_take_over(state: RaftState, now: Instant, voters: list[Instance]) -> bool:
    """Return True if `voters` can elect one of themselves without this leader's vote."""
    return len(voters) >= quorum_size(state.voters) and any(
        why_no_successor(state, now, voter) is None for voter in voters
    )


def abort_for_stop(state: RaftState) -> None:
    """Abort any transfer because this node is stopping. `resign` will choose a successor."""
    leading = state.leading
    if leading and leading.transfer:
        _abort(state, leading, leading.transfer, Refusal(RefusalReason.LEADER_STOPPING))


def resign(state: RaftState, now: Instant, cause: str) -> None:
    """Release the term if this node is the leader (P4)."""
    if state.role == LEADER:
        release_now(state, now, cause)


# --- the successor


def receive_timeout_now(state: RaftState, now: Instant, peer: Instance, message: TimeoutNow) -> None:
    """Campaign immediately, without a pre-vote. A node that cannot lead treats the message as a RELEASE."""
    token = message.token
    reason = _why_not_lead(state, now, message)
    if reason:
        state.decide(f"TimeoutNow from {state.name(peer)}, but this node {reason}", "declines")
        lease.receive_release(state, now, token._replace(successor=""), by=peer)
        return
    lease.take_release(state, now, token, by=peer)
    state.become_follower(now, state.term, None)
    election_timeout.enable_fast_retries(state, now)
    election.start_election(state, now, f"TimeoutNow from {state.name(peer)}", token)


def _why_not_lead(state: RaftState, now: Instant, message: TimeoutNow) -> str:
    token = message.token
    sticky = state.sticky
    if token.term != state.term:
        return f"is in term {state.term}"
    if not state.is_voter or state.is_removed:
        return "is not a voter"
    ineligible = state.ranking.why_ineligible(state.own)
    if ineligible:
        return ineligible.describe()
    if state.is_installing:
        return "is installing a snapshot"
    if state.disk.hang_watch.is_hung:
        return "has a hung disk"
    if not state.log.holds(message.last):
        return f"lacks entry {message.last}"
    if not now.reached(sticky.until) and not lease.ends(sticky, token):
        return f"is {lease.describe_stickiness(state, now)}"
    return ""
