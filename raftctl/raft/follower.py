"""The follower side of log replication (Raft §5.3)."""

from __future__ import annotations

from raftctl.raft import disk_health, election_timeout, lease
from raftctl.raft.core_state import Acknowledgment, RaftState
from raftctl.raft.inputs import FOLLOWER, LEADER
from raftctl.raft.messages import ORIGIN, UNLIMITED, Append, AppendReply, Install, Instance, Position
from raftctl.util.errors import require
from raftctl.util.instants import Instant


def accept_leader(
    state: RaftState, now: Instant, peer: Instance, generation: int, message: Append | Install
) -> bool:
    """Follow the sender and return True, unless its term is stale or its leadership has ended."""
    if message.term < state.term:
        # Reply with our term so that a stale leader steps down. Round 0 acknowledges nothing: the sender may
        # lead our term by now, and must not count this reply toward its lease (P2).
        state.send(peer, AppendReply(state.term, generation, 0, False, 0, ORIGIN))
        return False
    ended = lease.why_ended(state, peer, message.incarnation, message.term)
    if ended:
        if state.throttle.is_due(now, ("ended", peer), ended):
            state.trace(ended, "ignores append")
        return False
    if message.term == state.term and state.role == LEADER:
        state.trace(f"{state.name(peer)} also claims term {message.term}", "ignores append")
        return False
    _follow(state, now, peer, message)
    return True


def contradicts(state: RaftState, message: Append) -> bool:
    """Return True if `message` conflicts with a committed entry.

    A leader of this or a later term has all committed entries (Raft §5.4.3). An earlier leader may not.
    """
    if message.term < state.term or message.previous.index > state.commit_index:
        return False
    if message.previous.index == state.commit_index:
        return not state.log.holds(message.previous)
    positions = [message.previous, *[entry.position for entry in message.entries]]
    return any(one.index <= state.commit_index and not state.log.holds(one) for one in positions)


def receive_append(state: RaftState, now: Instant, peer: Instance, generation: int, message: Append) -> None:
    """Handle AppendEntries: follow the sender and append the entries that are missing."""
    if not accept_leader(state, now, peer, generation, message):
        return
    state.leader_commit = message.commit
    if state.partial and state.is_installing:
        # While the log is being replaced, acknowledge the round but no entries.
        state.send(peer, AppendReply(state.term, generation, message.round, True, 0, ORIGIN, state.disk.room))
        return
    matched = _take_entries(state, message)
    if matched is None:
        hint = _hint(state, message.previous)
        # A leader that does not receive our replies repeats the same probe with each heartbeat.
        if state.throttle.is_due(now, ("append", peer), (state.log.last, message.previous, hint)):
            state.trace(
                f"log {state.log.last} lacks {message.previous} from {state.name(peer)}",
                f"rejects append, hint {hint}",
            )
        state.send(peer, AppendReply(state.term, generation, message.round, False, 0, hint))
        return
    # Not min(commit, last index): entries beyond this message may come from a deposed leader.
    state.commit_index = max(state.commit_index, min(message.commit, matched))
    state.pending_ack = Acknowledgment(peer, generation, message.round, matched)
    if matched <= state.durable_index or not message.entries:
        acknowledge(state)


def _follow(state: RaftState, now: Instant, peer: Instance, message: Append | Install) -> None:
    if message.term > state.term or state.leader != peer or state.role != FOLLOWER:
        state.decide(f"{state.name(peer)} leads term {message.term}", f"follows {state.name(peer)}")
        state.throttle.reset()
        state.become_follower(now, message.term, peer)
    lease.stick_to(state, now, peer, message)
    state.last_contact = state.grace_end = now
    election_timeout.restart(state, now)


def _take_entries(state: RaftState, message: Append) -> int | None:
    """Append new entries. Return the last index known to match the leader's log, or None on a mismatch."""
    if not state.log.holds(message.previous):
        require(message.previous.index > state.commit_index, "committed entry conflicts", message.previous)
        return None
    present = 0
    new = message.entries
    if message.previous.index < state.log.last_index:
        for entry in message.entries:
            if not state.log.holds(entry.position):
                break
            present += 1
        new = new[present:]
    if state.disk.room != UNLIMITED:
        new = disk_health.trim_to_fit(new, state.disk.room)
    if new and new[0].index <= state.log.last_index:
        state.decide(
            f"{state.log.position(new[0].index)} conflicts with {new[0].position}",
            f"truncates from {new[0].index}",
        )
        state.truncate_from(new[0].index)
    for entry in new:
        state.append(entry)
    if state.disk.room != UNLIMITED:
        state.disk.room = max(state.disk.room - disk_health.size(new), 0)
    return message.previous.index + present + len(new)


def _hint(state: RaftState, previous: Position) -> Position:
    """Return the last position that could match a log containing `previous` (Raft §5.3)."""
    index = state.log.last_not_newer(previous.index, previous.term)
    return state.log.position(max(index, state.commit_index))


def acknowledge(state: RaftState) -> None:
    """Send the pending acknowledgment, up to the last entry that is both matching and durable (P3)."""
    pending = state.pending_ack
    if pending is None:
        return
    match = min(pending.matched, state.durable_index)
    state.send(
        pending.leader,
        AppendReply(state.term, pending.generation, pending.round, True, match, ORIGIN, state.disk.room),
    )
    if match >= pending.matched:
        state.pending_ack = None
