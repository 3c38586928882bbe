"""Invariants checked after every step: Raft's safety properties (P1), leases (P2) and durability (P3).

They fail a scenario even if its recorded trace matches the faulty behavior.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from raftctl.raft.configuration import decode
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import (
    CONFIGURATION,
    AppendReply,
    Entry,
    InstallReply,
    Message,
    Position,
    Release,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.quorum import quorum_size
from raftctl.util.errors import require

if TYPE_CHECKING:
    from scenarios.node import Node
    from scenarios.world import World


class Broken(Exception):
    """An invariant does not hold."""


class Invariants:
    """Tracks the facts that must never change: leaders, votes, entries and commits."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leaders: dict[int, str] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._entries: dict[Position, tuple[Entry, int]] = {}  # position -> (entry, previous term)
        self._matching: dict[str, list[Entry]] = {}  # node -> its log at the last check
        self._committed: list[Entry] = []
        # The term in which each entry was committed.
        self._committed_in: list[int] = []
        self._stores: dict[int, bytes] = {0: b""}
        self._released: dict[tuple[str, int], int] = {}  # (node, incarnation) → released term
        self._leader_logs: dict[tuple[str, int, int], list[Entry]] = {}

    def _require(self, holds: bool, rule: str, node: Node, detail: object) -> None:
        if not holds:
            raise Broken(f"at {self._ms:.3f} ms, {node.name}: {rule}: {detail}")

    @property
    def _ms(self) -> float:
        return (self._world.now_ns - self._world.trace.origin_ns) / 1_000_000

    def core_raised(self, node: Node, error: Exception) -> Broken:
        """Return the failure for an exception from the core, which would crash the daemon."""
        return Broken(f"at {self._ms:.3f} ms, {node.name}: the core raised {type(error).__name__}: {error}")

    def committed(self, upto: int) -> list[Entry]:
        """Return the committed entries up to `upto`."""
        require(upto <= len(self._committed), "snapshot of uncommitted entries", upto)
        return self._committed[:upto]

    # --- before a message is sent

    def sending(self, node: Node, target: str, message: Message) -> None:
        """P3: votes and acks depend only on durable state, with one vote per term across restarts."""
        durable = node.disk.hard_state
        if isinstance(message, VoteReply) and message.granted:
            self._vote(node, message.term, target)
        elif isinstance(message, Vote):
            self._vote(node, message.term, node.name)
            token = message.token
            self._require(
                token is None or (token.term + 1, token.successor) == (message.term, node.name),
                "P4: token used in the wrong election",
                node,
                message,
            )
        elif isinstance(message, (Release, TimeoutNow)):
            proof = message if isinstance(message, Release) else message.token
            self._released[proof.instance, proof.incarnation] = proof.term
        elif isinstance(message, AppendReply):
            self._require(durable.term >= message.term, "reply in a term that is not durable", node, message)
            if message.accepted:
                self._acknowledged(node, target, message)
        elif isinstance(message, InstallReply):
            self._require(
                message.offset <= node.disk.received(message.position),
                "acknowledged bytes of a snapshot that are not durable",
                node,
                message,
            )
            self._require(
                durable.term >= message.term and durable.sticky_ns > 0,
                "stickiness is not durable",
                node,
                durable,
            )

    def _vote(self, node: Node, term: int, candidate: str) -> None:
        durable = node.disk.hard_state
        # A later durable term also rules out a second vote.
        self._require(
            durable.term > term or (durable.term, durable.vote) == (term, candidate),
            "vote is not durable",
            node,
            f"{candidate} in term {term}, disk has {durable}",
        )
        voted = self._votes.setdefault((node.name, term), candidate)
        self._require(
            voted == candidate, "two votes in a term", node, f"{voted} and {candidate} in term {term}"
        )

    def _acknowledged(self, node: Node, target: str, message: AppendReply) -> None:
        disk = node.disk
        leader = self._world.nodes.get(target)
        assert node.core is not None
        self._require(message.match <= disk.last_index, "acknowledged beyond the disk", node, message)
        # Stickiness to a later leader supersedes it: that election proves that the earlier lease expired.
        replaced = node.core._state.sticky.term > message.term
        required = leader.timing.election_min if leader and not replaced else 0
        self._require(
            disk.hard_state.sticky_ns >= required, "stickiness is not durable", node, disk.hard_state
        )
        if node.core.view().term > message.term:
            return  # a later leader may have overwritten the entry since the ack was queued
        self._require(
            disk.entries[: message.match] == log_of(node)[: message.match],
            "acknowledged an entry that was overwritten since",
            node,
            message,
        )
        if leader is None or leader.view is None or leader.view[:2] != (LEADER, message.term):
            return
        theirs = log_of(leader)[: message.match]
        self._require(
            disk.entries[: message.match] == theirs, "acknowledged entries the leader lacks", node, message
        )

    # --- after a step

    def applying(self, node: Node, entry: Entry) -> None:
        self._require(entry.index == node.applied + 1, "applied out of order", node, entry.position)
        self._require(
            entry.index <= node.disk.last_index, "applied before it was durable here", node, entry.position
        )

    def applied(self, node: Node) -> None:
        """Stores must be equal at equal indexes, whether built from entries or a snapshot (pitfall 2.4)."""
        known = self._stores.setdefault(node.applied, node.store)
        self._require(known == node.store, "stores differ", node, f"at {node.applied}")

    def stepped(self, node: Node) -> None:
        """Check everything that a step or a `Ready` of `node` could have violated."""
        assert node.core is not None
        view = node.core.view()
        log = log_of(node)
        self._log_matching(node, log)
        if view.role == LEADER:
            self._leading(node, view.term, log)
        self._commit(node, view, log)
        self._vote_taken(node, view, log)
        leased = [other.name for other in self._world.nodes.values() if other.is_leased]
        self._require(len(leased) <= 1, "P2: two lease holders", node, " ".join(leased))
        eligible = node.report.priority and node.healthy
        self._require(not node.is_leased or eligible, "interim leader reports LEADER", node, view.term)
        released = self._released.get((node.name, node.incarnation), 0)
        self._require(
            not node.is_leased or view.term > released, "P4: a lease in a released term", node, view.term
        )

    def _log_matching(self, node: Node, log: list[Entry]) -> None:
        if self._matching.get(node.name) == log:
            return
        self._matching[node.name] = log
        before = 0
        for place, entry in enumerate(log, 1):
            self._require(entry.index == place, "a log with a gap", node, entry.position)
            known = self._entries.setdefault(entry.position, (entry, before))
            self._require(known == (entry, before), "Log Matching", node, entry.position)
            before = entry.term

    def _leading(self, node: Node, term: int, log: list[Entry]) -> None:
        first = self._leaders.setdefault(term, node.name)
        self._require(first == node.name, "Election Safety", node, f"{first} leads term {term}, too")
        key = (node.name, node.incarnation, term)
        earlier = self._leader_logs.get(key)
        if earlier is None:
            # Only entries committed *in* earlier terms: votes can arrive after a later leader has committed
            # more.
            held = self._committed[: bisect_left(self._committed_in, term)]
            self._require(log[: len(held)] == held, "Leader Completeness", node, f"term {term}")
        else:
            self._require(log[: len(earlier)] == earlier, "Leader Append-Only", node, f"term {term}")
        self._leader_logs[key] = log

    def _commit(self, node: Node, view: View, log: list[Entry]) -> None:
        index = view.commit_index
        self._require(index <= len(log), "commit index past the end of the log", node, index)
        known = self._committed[:index]
        self._require(log[: len(known)] == known, "State Machine Safety", node, f"commits {index}")
        if index <= len(self._committed):
            return
        # Except for the bootstrap entry, the leader commits first. It may release its term in the same step.
        led = self._leaders.get(view.term) == node.name
        self._require(led or index == 1, "committed by a follower", node, index)
        nodes = self._world.nodes
        voters = view.configuration.voters
        held = [name for name in voters if name in nodes and nodes[name].disk.entries[:index] == log[:index]]
        self._require(
            len(held) >= quorum_size(voters),
            "committed without a quorum of disks",
            node,
            f"{index} held by {' '.join(held)}",
        )
        self._committed = log[:index]
        self._committed_in += [view.term] * (index - len(self._committed_in))

    def _vote_taken(self, node: Node, view: View, log: list[Entry]) -> None:
        """An entry that removes a node's vote must be committed if that node has it (`configuration.py`)."""
        if view.configuration.is_voter(node.name):
            return
        changes = [entry for entry in log if entry.kind == CONFIGURATION][-2:]
        if len(changes) == 2 and decode(changes[0].body).is_voter(node.name):
            self._require(
                changes[1] in self._committed,
                "lost its vote by an uncommitted entry",
                node,
                changes[1].position,
            )


def log_of(node: Node) -> list[Entry]:
    """Return a running node's whole log, with compacted entries filled in from the committed ones."""
    assert node.core is not None
    log = node.core._state.log
    return node.world.invariants.committed(log.base.index) + list(log.between(log.base.index, log.last_index))
