"""The leader side of log replication: proposals, heartbeats, flow control and commit.

See Raft §5.3, §5.4.2 and §8. A leader that loses its quorum steps down, like CheckQuorum in etcd.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftctl.raft import configuration as configurations
from raftctl.raft import disk_health, lease, snapshot_transfer
from raftctl.raft.core_state import RaftState
from raftctl.raft.inputs import LEADER, Accepted, ChangeRequested, Proposed
from raftctl.raft.messages import (
    CONFIGURATION,
    ENTRY_OVERHEAD,
    NOOP,
    ORIGIN,
    TAKEOVER,
    UNLIMITED,
    Append,
    AppendReply,
    Entry,
    InstallReply,
    Instance,
    Position,
)
from raftctl.raft.quorum import quorum_index, quorum_size
from raftctl.raft.role_state import LeaderState
from raftctl.util.errors import not_none
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND as MS
from raftctl.util.refusals import Refusal, RefusalReason

if TYPE_CHECKING:
    from raftctl.raft.snapshot_transfer import Sending

# The longest heartbeat interval while followers have yet to learn of a commit.
COMMIT_NOTICE_NS = 100 * MS
# Maximum bytes of entries per append. Larger appends would delay heartbeats.
CHUNK_BYTES = 64 * 1024
# Maximum bytes of uncommitted entries. Further proposals are refused as busy.
UNCOMMITTED_LIMIT = 64 << 20
# Large entries in flight are presumed lost after this many election max without progress.
LOST_ELECTIONS = 5


class PeerProgress:
    """The leader's view of one peer: `next_index` and `match_index` (Raft Figure 2), plus flow control.

    While `probing`, the leader sends one append at a time until one is accepted. It then pipelines up to
    `IN_FLIGHT_LIMIT` bytes, so that a slow peer does not hold back the others.

    - `sending`: the snapshot being sent in place of entries.
    - `sent_round`, `requested_at`: the last round sent to the peer, and when.
    - `latency_ns`: the latency of its last reply to a new round.
    - `progressed_at`: when it last acknowledged new entries, or when the pipeline last became non-empty.
    """

    IN_FLIGHT_LIMIT = 1 << 20

    __slots__ = (
        "_in_flight",
        "acked_round",
        "has_replied",
        "in_flight_bytes",
        "last_ack",
        "latency_ns",
        "match_index",
        "next_index",
        "probe_sent",
        "probing",
        "progressed_at",
        "requested_at",
        "room",
        "sending",
        "sent_round",
    )

    def __init__(self, next_index: int) -> None:
        self.match_index = 0  # the last entry known to be on the peer's disk; never decreases
        self.next_index = next_index  # where the next append starts; match_index < next_index <= last + 1
        self.acked_round = self.sent_round = self.latency_ns = 0
        self.requested_at = self.progressed_at = LONG_AGO
        self.last_ack: Instant | None = None
        self.has_replied = False  # since the peer last started; `last_ack` may be older
        self.room = UNLIMITED  # from its last `AppendReply`
        self.sending: Sending | None = None
        self.restart()

    def restart(self) -> None:
        """Return to probing, and treat all appends in flight as lost."""
        self.probing = True
        self.probe_sent = False
        self._in_flight: list[tuple[int, int]] = []  # (last index of the append, its bytes), oldest first
        self.in_flight_bytes = 0
        if self.sending:
            self.sending.requested_at = None

    @property
    def may_send(self) -> bool:
        return not self.probe_sent if self.probing else self.in_flight_bytes < self.IN_FLIGHT_LIMIT

    @property
    def space_left(self) -> int:
        """The space left on the peer's disk after the entries in flight, in bytes."""
        return self.room if self.room == UNLIMITED else max(self.room - self.in_flight_bytes, 0)

    def sent(self, last_index: int, size: int) -> None:
        """Record an append of `size` bytes that ends at `last_index`."""
        if self.probing:
            self.probe_sent = True
            return
        self.next_index = last_index + 1
        self._in_flight.append((last_index, size))
        self.in_flight_bytes += size

    def accepted(self, match: int) -> bool:
        """Record that the peer has persisted all entries up to `match`. Return True if that is progress."""
        is_new = match > self.match_index
        self.match_index = max(self.match_index, match)
        self.next_index = max(self.next_index, self.match_index + 1)
        self.probing = self.probe_sent = False
        while self._in_flight and self._in_flight[0][0] <= self.match_index:
            self.in_flight_bytes -= self._in_flight.pop(0)[1]
        return is_new

    def rejected(self, next_index: int) -> None:
        """Probe again from `next_index`, but never below `match_index`."""
        self.next_index = max(next_index, self.match_index + 1)
        self.restart()


def become_leader(state: RaftState, now: Instant, votes: int, outlasted_term: int) -> None:
    """Become leader and append a no-op, which commits the entries of earlier terms (Raft §8)."""
    total = len(state.configuration.voters)
    state.role = LEADER
    state.leader = state.own
    state.candidacy = None
    state.leading = leading = LeaderState(now, state.log.last_index + 1, state.timing.heartbeat)
    leading.outlasted_term = outlasted_term
    state.last_contact = state.grace_end = now
    state.throttle.reset()
    state.append(Entry(state.term, leading.term_start, NOOP, b""))
    waiting = state.log.between(state.applied_index, state.log.last_index)
    leading.uncommitted_bytes = sum(entry.size for entry in waiting)
    # Winning proves that the previous leader's lease has expired, so a restart needs no stickiness (P2).
    state.set_hard(sticky_ns=0)
    role = "interim leader" if state.ranking.why_interim(state.own) else "leader"
    state.decide(
        f"votes {votes}/{total}", f"becomes {role} in term {state.term}, appends no-op {state.log.last}"
    )
    add_progress(state, leading)
    start_round(state, leading, now, leading.progress)


def on_timer(state: RaftState, leading: LeaderState, now: Instant) -> None:
    """Send a heartbeat if one is due, or step down after election max without a lease (P2)."""
    lease.update_status(state, leading, now)
    if now.reached(leading.lease_end.plus(state.timing.election_max)):
        # A leader that can send but not receive would otherwise keep its followers sticky forever.
        silence = ", ".join(_describe_last_ack(state, now, peer) for peer in leading.progress)
        state.decide(
            f"no quorum for {state.timing.election_max // MS} ms" + (silence and f" ({silence})"),
            "steps down",
        )
        state.become_follower(now, state.term, None)
        return
    if now.reached(leading.heartbeat_due):
        leading.heartbeat_at = now
        leading.heartbeat_due = now.plus(state.timing.heartbeat)
        leading.caught_up_index = leading.committed_at_heartbeat
        leading.committed_at_heartbeat = max(state.commit_index, leading.committed_at_heartbeat)
        snapshot_transfer.abandon_slow(state, now)
        start_round(state, leading, now, leading.progress)
        is_writing = state.durable_index < leading.term_start
        if is_writing or len(state.voters) == 1:  # otherwise only a reply can extend the lease
            lease.renew(state, leading, now, before_commit=is_writing)


def _describe_last_ack(state: RaftState, now: Instant, peer: str) -> str:
    last = state.progress[peer].last_ack
    return f"{state.name(peer)} " + (f"acked {now.since(last) // MS} ms ago" if last else "never acked")


def propose(state: RaftState, now: Instant, event: Proposed) -> None:
    """Append a proposal, refuse it, or hold it during a leadership transfer."""
    leading = state.leading
    if leading is None:
        state.refuse(event.request, Refusal(RefusalReason.NO_LEADER))
        return
    # Takeover records are exempt from limits: they are small and rare, and failover needs them (P6).
    if event.kind != TAKEOVER and not event.is_vital:
        full = disk_health.why_refused(state) if leading.is_any_full or state.disk.room != UNLIMITED else None
        if full:
            state.refuse(event.request, full)
            return
        if leading.uncommitted_bytes >= UNCOMMITTED_LIMIT:
            state.refuse(event.request, Refusal(RefusalReason.BUSY))
            return
    leading.uncommitted_bytes += ENTRY_OVERHEAD + len(event.body)
    if leading.transfer:
        leading.transfer.held.append(event)  # refused if the transfer succeeds
    else:
        append_proposal(state, event)


def change_members(state: RaftState, now: Instant, event: ChangeRequested) -> None:
    """Append the wanted configuration, or refuse it. Once appended, it decides which peers get entries."""
    reason = configurations.why_no_change(state, event.wanted)
    if reason:
        state.refuse(event.request, Refusal(reason))
        return
    leading = not_none(state.leading)
    body = configurations.encode(event.wanted)
    leading.uncommitted_bytes += ENTRY_OVERHEAD + len(body)
    append_proposal(state, Proposed(event.request, CONFIGURATION, body))
    add_progress(state, leading)
    voters = " ".join(state.name(voter) for voter in event.wanted.voters)
    state.decide("membership change", f"appends configuration {state.log.last}, voters {voters}")


def append_proposal(state: RaftState, event: Proposed) -> None:
    """Append an admitted proposal that is already counted in `uncommitted_bytes`."""
    index = state.log.last_index + 1
    state.append(Entry(state.term, index, event.kind, event.body))
    state.effects.accepted.append(Accepted(event.request, state.term, index))


# --- AppendEntries


def add_progress(state: RaftState, leading: LeaderState) -> None:
    """Track exactly the peers of the latest configuration."""
    peers = state.peers
    leading.progress = {
        peer: leading.progress.get(peer) or PeerProgress(state.log.last_index) for peer in peers
    }


def _fastest_quorum(state: RaftState, leading: LeaderState) -> Iterable[Instance]:
    """Return the fastest voters that form a quorum with this node, or all peers if too few respond."""
    found = [
        (progress.latency_ns, peer)
        for peer, progress in leading.progress.items()
        if progress.acked_round >= progress.sent_round and peer in state.connections and peer in state.voters
    ]
    needed = quorum_size(state.voters) - (state.own in state.voters)
    return [peer for _, peer in sorted(found)[:needed]] if len(found) >= needed else leading.progress


def start_round(state: RaftState, leading: LeaderState, now: Instant, peers: Iterable[Instance]) -> None:
    """Send a new round of heartbeats to `peers`, and bind the waiting reads to it."""
    number = leading.rounds.begin(now)
    if state.commit_index >= leading.term_start:
        leading.reads.join_round(number, state.commit_index)
    heartbeat: Append | None = None  # shared between peers, so that it is encoded only once
    for peer in peers:
        if peer not in state.connections:
            continue
        progress = leading.progress[peer]
        progress.sent_round = number
        progress.requested_at = now
        previous = progress.next_index - 1
        if progress.probing or previous < state.log.base.index:
            _send_append(state, leading, peer, progress)
            continue
        if heartbeat is None or heartbeat.previous.index != previous:
            heartbeat = _make_append(state, leading, state.log.position(previous), ())
        state.effects.messages.append((peer, heartbeat))


def replicate(state: RaftState, leading: LeaderState, now: Instant) -> None:
    """Send each peer the entries it lacks. Called once per `Ready`, so that proposals are batched."""
    if leading.reads.waiting and state.commit_index >= leading.term_start:
        # If one of these voters has just failed, the reads wait for the next heartbeat, which goes to all.
        # So does the first round after a commit: a read after a write wakes the watchers on every follower.
        is_news = state.commit_index > max(leading.committed_at_read, leading.committed_at_heartbeat)
        leading.committed_at_read = state.commit_index
        start_round(state, leading, now, leading.progress if is_news else _fastest_quorum(state, leading))
        lease.renew(state, leading, now)  # a single voter is its own quorum
    if state.commit_index > leading.committed_at_heartbeat:
        leading.heartbeat_due = min(leading.heartbeat_due, leading.heartbeat_at.plus(COMMIT_NOTICE_NS))
    last = state.log.last_index
    append = None
    length = 0
    for peer, progress in leading.progress.items():
        if progress.next_index > last or peer not in state.connections:
            continue
        if snapshot_transfer.must_install(state, progress):
            snapshot_transfer.send(state, now, peer, progress)
            continue
        while progress.next_index <= last and progress.may_send:
            previous = progress.next_index - 1
            if append is None or append.previous.index != previous or progress.room != UNLIMITED:
                # Peers that lack the same entries share one message, so that it is encoded only once.
                entries = _next_entries(state, progress)
                if not entries:
                    break
                append = _make_append(state, leading, state.log.position(previous), entries)
                length = size_on_wire(entries)
            state.effects.messages.append((peer, append))
            if not progress.in_flight_bytes:
                progress.progressed_at = now
            progress.sent(previous + len(append.entries), length)


def _send_append(state: RaftState, leading: LeaderState, peer: Instance, progress: PeerProgress) -> None:
    """Send a probe with entries, or an empty heartbeat.

    Heartbeats carry no entries because the reply would wait for the peer's disk, which must not delay the
    lease or reads (P2). `replicate` sends the entries separately.
    """
    previous = progress.next_index - 1
    if snapshot_transfer.must_install(state, progress):
        # Keep sending heartbeats. `ORIGIN` matches every log.
        message = _make_append(state, leading, ORIGIN, ())
    elif progress.probing and progress.may_send:
        entries = _next_entries(state, progress)
        message = _make_append(state, leading, state.log.position(previous), entries)
        progress.sent(previous + len(entries), size_on_wire(entries))
    else:
        message = _make_append(state, leading, state.log.position(previous), ())
    state.effects.messages.append((peer, message))


def _next_entries(state: RaftState, progress: PeerProgress) -> tuple[Entry, ...]:
    """Return the next entries for the peer, as many as fit in one append and on its disk."""
    entries = state.log.chunk(progress.next_index - 1, CHUNK_BYTES)
    return entries if progress.room == UNLIMITED else disk_health.trim_to_fit(entries, progress.space_left)


def size_on_wire(entries: tuple[Entry, ...]) -> int:
    """Return the encoded size of `entries` in bytes."""
    return sum([len(entry.body) for entry in entries]) + ENTRY_OVERHEAD * len(entries)


def _make_append(
    state: RaftState, leading: LeaderState, previous: Position, entries: tuple[Entry, ...]
) -> Append:
    return Append(
        state.term,
        state.incarnation,
        state.timing.election_min,
        leading.rounds.current,
        previous,
        state.commit_index,
        entries,
    )


def peer_connected(state: RaftState, peer: Instance, generation: int, *, has_restarted: bool) -> None:
    """Probe `peer` on its new connection. Replies to the old connection no longer count (P2)."""
    state.connections[peer] = generation
    leading = state.leading
    progress = state.progress.get(peer)
    if leading and progress:
        progress.restart()
        progress.has_replied &= not has_restarted
        _send_append(state, leading, peer, progress)


def receive_append_reply(state: RaftState, now: Instant, peer: Instance, message: AppendReply) -> None:
    """Handle the reply to an append or a heartbeat."""
    leading = state.leading
    known = leading.progress.get(peer) if leading else None
    round_before = known.acked_round if known else 0
    progress = _record_reply(state, now, peer, message)
    if leading is None or progress is None:
        return
    progressed = False
    if message.accepted:
        if progress.room != message.room:
            progress.room = message.room
            leading.is_any_full = disk_health.is_any_full(state)
        progressed = progress.accepted(min(message.match, state.log.last_index))
        if progressed:
            progress.progressed_at = now
            if progress.match_index > state.commit_index:
                advance_commit(state, leading)
        if progress.sending and not snapshot_transfer.must_install(state, progress):
            progress.sending = None
    else:
        _back_up(state, leading, now, peer, progress, message)
    if progress.acked_round > round_before or not leading.reports_leader:
        lease.renew(state, leading, now, before_commit=progressed)
    elif not now.within(leading.lease_end):
        lease.update_status(state, leading, now)  # an old round neither extends the lease nor confirms reads


def receive_install_reply(state: RaftState, now: Instant, peer: Instance, message: InstallReply) -> None:
    """Handle the reply to a snapshot chunk."""
    leading = state.leading
    progress = _record_reply(state, now, peer, message)
    if leading is None or progress is None:
        return
    transfer = progress.sending
    progressed = transfer is not None and snapshot_transfer.received(
        transfer, message.position, message.offset
    )
    lease.renew(state, leading, now, before_commit=progressed)


def _record_reply(
    state: RaftState, now: Instant, peer: Instance, message: AppendReply | InstallReply
) -> PeerProgress | None:
    """Record a reply and return the peer's progress, or None for another term or connection (P2.3)."""
    if message.term > state.term:
        state.decide(f"{state.name(peer)} is in term {message.term}", "steps down")
        state.become_follower(now, message.term, None)
        return None
    leading = state.leading
    if leading is None:
        return None
    progress = leading.progress.get(peer)
    if progress is None or message.term < state.term or not message.round:
        return None
    if message.generation != state.connections.get(peer):
        state.trace(f"ack from {state.name(peer)} on old connection {message.generation}", "ignores it")
        return None
    progress.last_ack = now
    progress.has_replied = True
    if message.round > progress.acked_round:
        progress.acked_round = min(message.round, leading.rounds.current)
        progress.latency_ns = now.since(progress.requested_at)
    return progress


def _back_up(
    state: RaftState,
    leading: LeaderState,
    now: Instant,
    peer: Instance,
    progress: PeerProgress,
    message: AppendReply,
) -> None:
    """Handle a rejected append by probing further back, a whole term at a time (Raft §5.3)."""
    common = state.log.last_not_newer(message.hint.index, message.hint.term)
    if common < progress.match_index:
        # The peer has lost entries that it acknowledged in this term, so its disk was rolled back (P7).
        # Probes never go below `match_index`, and an immediate retry would loop forever.
        if state.throttle.is_due(now, ("rolled back", peer), progress.match_index):
            state.decide(
                f"{state.name(peer)} acknowledged {progress.match_index}, but its log differs after {common}",
                "assumes its disk was rolled back, sends only heartbeats",
            )
        return
    if common + 1 >= progress.next_index:
        return  # a stale rejection: rejecting the current probe would move further back
    lost_ns = LOST_ELECTIONS * state.timing.election_max
    if progress.in_flight_bytes >= CHUNK_BYTES and now.since(progress.progressed_at) < lost_ns:
        return  # a heartbeat overtook large entries; resending them every time would never finish
    state.trace(f"{state.name(peer)} rejected append, hint {message.hint}", f"probes at {common}")
    progress.rejected(common + 1)
    _send_append(state, leading, peer, progress)


def advance_commit(state: RaftState, leading: LeaderState) -> None:
    """Commit what a quorum has persisted, if it ends with an entry of this term (Raft §5.4.2).

    The leader applies an entry only once it is also durable locally (see `core.py`).
    """
    matched = {peer: progress.match_index for peer, progress in leading.progress.items()}
    matched[state.own] = state.durable_index
    index = quorum_index(matched, state.voters)
    if index <= state.commit_index or state.log.term_at(index) != state.term:
        return
    if state.commit_index < leading.term_start:
        state.trace(f"{state.log.position(index)} on a quorum", f"commits {index}")
    state.commit_index = index
