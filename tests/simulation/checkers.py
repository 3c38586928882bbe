"""Invariants checked after every tick: Raft's five safety properties (P1), durability (P3), one cluster (P7).

See `leases.py` for leases and stickiness (P2), and `seen_peers.py` for rollback detection (P7).
"""

from __future__ import annotations

import collections
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from raftctl.kv.rules import REPLICATION_KEY
from raftctl.kv.state_machine import Store
from raftctl.raft.configuration import decode
from raftctl.raft.inputs import LEADER, Restored
from raftctl.raft.messages import (
    CONFIGURATION,
    AppendReply,
    Entry,
    HardState,
    InstallReply,
    Instance,
    Position,
    Release,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.quorum import is_quorum
from simulation.clusters import Cluster, Clusters
from simulation.hung_disks import HungDisks
from simulation.leases import Leases
from simulation.seen_peers import SeenPeersModel

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.world import World


class _OnDisk:
    """The state that a host's WAL has reported as durable."""

    def __init__(self) -> None:
        self.hard = HardState()
        self.first = 0  # the cluster's log starts after this index
        self.entries: list[Entry] = []  # all entries after `first`, including compacted ones
        self.chunks: tuple[Position | None, int] = (None, 0)

    @property
    def last_index(self) -> int:
        return self.first + len(self.entries)

    def find(self, index: int) -> Entry | None:
        return self.entries[index - self.first - 1] if self.first < index <= self.last_index else None


class Checkers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._disks: dict[str, _OnDisk] = collections.defaultdict(_OnDisk)
        self._votes: dict[tuple[str, int], str] = {}
        self._leaders: dict[int, str] = {}
        self._entries: dict[Position, tuple[Entry, int]] = {}
        self.clusters = Clusters(world)
        self._checked: dict[str, tuple[int, Entry | None]] = {}  # how far each log has been checked
        self._commits: dict[str, int] = {}  # last checked commit index
        self._roles: dict[str, tuple[str, int]] = {}
        self._voters: dict[str, tuple[str, ...]] = {}  # process → voters after its last tick
        self._bases: dict[str, Position] = {}  # process → log base
        self._bootstrap_entry: Entry | None = None
        self._is_established = False  # the bootstrapped cluster has committed a second entry
        self._first_entries: dict[str, Entry] = {}  # process → its entry 1, until it commits more
        self._digests: dict[int, str] = {}  # applied index → digest of the store
        self._applied: dict[str, int] = {}
        self._changed = False
        self.leases = Leases(world)
        self.seen_peers = SeenPeersModel(world)
        self.hung_disks = HungDisks(world)

    @property
    def committed(self) -> int:
        """The last committed index of the newest cluster."""
        return self.clusters.newest.last_index

    def _fail(self, rule: str, detail: object) -> None:
        self._world.fail(rule, detail)

    def _disk(self, process: Process) -> _OnDisk:
        return self._disks[process.key]

    # --- the disk (P3)

    def durable(self, process: Process, write: Any) -> None:
        disk = self._disk(process)
        if write.chunk:
            disk.chunks = (write.chunk.mark.position, write.chunk.offset + len(write.chunk.data))
        if write.hard_state:
            disk.hard = write.hard_state
        if write.base:
            disk.first, disk.entries = self._covered_by(process.host, write.base)
        for entry in write.entries:
            del disk.entries[entry.index - disk.first - 1 :]
            disk.entries.append(entry)
        if write.seen_peers is not None:
            self.seen_peers.durable(process)

    def _covered_by(self, host: Host, position: Position) -> tuple[int, list[Entry]]:
        """Return the cluster's first index and the entries in a snapshot at `position`, which must be
        committed.
        """
        cluster = self.clusters.at(position.index)
        covered = cluster.upto(position.index)
        if position != (covered[-1].position if covered else cluster.first):
            self._fail("P1: snapshot of uncommitted entries", f"{host.name}: {position}")
        return cluster.first.index, covered

    def recovered(self, process: Process, restored: Restored) -> None:
        """Check and record the state that a starting process recovered."""
        self.check_recovered(process.host, process.key, restored)
        self.seen_peers.started(process)
        self._forget(process)

    def check_recovered(self, host: Host, key: str, restored: Restored) -> None:
        """Check that a start or `recover` found all durable state, plus at most the write in flight."""
        hard = restored.hard_state
        first, covered = self._covered_by(host, restored.base)
        entries = covered + list(restored.entries)
        for mark in restored.snapshots[-1:]:
            first, covered = self._covered_by(host, mark.position)
            entries = entries if entries[: len(covered)] == covered else covered
        disk = self._disks[key]
        known = self.clusters.at(first).last_index
        if restored.committed > min(first + len(entries), max(known, 1)):
            self._fail(
                "P1: recovered commit index too high",
                f"{host.name}: {restored.committed} of {first + len(entries)}, {known} are committed",
            )
        if host.is_rolled_back:
            # A rollback legitimately loses state (P7).
            disk.hard = HardState()
            disk.entries = []
        if hard.term < disk.hard.term or (
            hard.term == disk.hard.term and disk.hard.vote and hard.vote != disk.hard.vote
        ):
            self._fail("P3: durable vote lost", f"{host.name}: {disk.hard}, found {hard}")
        common = 0
        for mine, found in zip(disk.entries, entries):
            if mine != found:
                break
            common += 1
        replaced = len(entries) > common
        if common < len(disk.entries) and not replaced:
            self._fail(
                "P3: durable entries lost", f"{host.name}: {len(disk.entries)} were durable, {common} found"
            )
        disk.hard = hard
        disk.first = first
        disk.entries = entries

    def process_exited(self, process: Process) -> None:
        self._changed = True
        self.hung_disks.process_exited(process)
        self._forget(process)
        self._roles.pop(process.key, None)
        self._voters.pop(process.key, None)

    def _forget(self, process: Process) -> None:
        self._checked.pop(process.key, None)
        self._commits.pop(process.key, None)
        self._applied.pop(process.key, None)
        self._bases.pop(process.key, None)

    # --- outgoing messages

    def sending(self, process: Process, target: Process, message: Any) -> None:
        self.hung_disks.sending(process, message)
        kind = type(message)
        is_vote_or_ack = kind is Vote or (kind is VoteReply and message.granted) or kind is AppendReply
        if is_vote_or_ack and process.host.is_rolled_back and self.seen_peers.is_old_copy(process):
            self._fail(
                "P7: vote or ack after a detected rollback",
                f"{process.host.name} to {target.host.name}: {message}",
            )
        if is_vote_or_ack and self.clusters.are_distinct(
            process.machine.cluster_id, target.machine.cluster_id
        ):
            self._fail(
                "P7: vote or ack in another cluster", f"{process.host.name} to {target.host.name}: {message}"
            )
        if kind is VoteReply and message.granted:
            self._vote(process, message.term, target.instance)
        elif kind is Vote and not process.host.is_copy:  # votes for a copy reach the original
            self._vote(process, message.term, process.instance)
            token = message.token
            if token and (token.term + 1, token.successor) != (message.term, process.instance):
                self._fail("P4: transfer token used in the wrong election", f"{process.host.name} {message}")
        elif kind is Release or kind is TimeoutNow:
            proof = message if kind is Release else message.token
            self.leases.record_release(proof.instance, proof.incarnation, proof.term)
        elif kind is AppendReply and message.accepted:
            self._acknowledged(process, target, message)
        elif kind is InstallReply:
            disk = self._disk(process)
            if message.offset > (disk.chunks[1] if disk.chunks[0] == message.position else 0):
                self._fail("P3: acknowledged a chunk that is not durable", f"{process.host.name} {message}")

    def _vote(self, process: Process, term: int, candidate: str) -> None:
        hard = self._disk(process).hard
        if hard.term < term or (hard.term == term and hard.vote != candidate):
            self._fail("P3: vote not durable", f"{process.host.name} {candidate} {term}, {hard}")
        voted = self._votes.setdefault((process.instance, term), candidate)
        if voted != candidate:
            self._fail("P1: two votes in a term", f"{process.host.name}: {voted}, {candidate} in {term}")

    def _acknowledged(self, process: Process, target: Process, message: AppendReply) -> None:
        self._world.kernels.acknowledged[process.host, target.host] = self._world.now
        disk = self._disk(process)
        theirs = target.machine.core._state
        if (
            theirs.role == LEADER
            and theirs.term == message.term
            and theirs.log.base.index < message.match <= disk.last_index
            and disk.find(message.match) != theirs.log.entry(message.match)
        ):
            self._fail(
                "P1: acknowledged an entry that the leader lacks",
                f"{process.host.name} to {target.host.name}: {message}",
            )
        if message.match > disk.last_index or disk.hard.term < message.term:
            self._fail(
                "P3: acknowledged entries that are not durable",
                f"{process.host.name} {message}, {disk.last_index} entries, {disk.hard}",
            )
        if not disk.hard.sticky_ns:
            self._fail("P2: stickiness not durable", f"{process.host.name} {message}")

    def released(self, process: Process, term: int) -> None:
        if process.is_alive:
            self._fail("P4: released a live process", f"{process.host.name} term {term}")

    # --- after a tick (P1)

    def after_tick(self, process: Process) -> None:
        state = process.machine.core._state  # the core has no public view of its log
        self._changed = self.leases.needs_check(process) or self._changed
        if state.log.base.index and self._bases.get(process.key) is not state.log.base:
            self._covered_by(process.host, state.log.base)
            self._bases[process.key] = state.log.base
        self._store(process)
        self._log_matching(process, state)
        if state.role == LEADER and self._roles.get(process.key) != (LEADER, state.term):
            self._leading(process, state)
        self._roles[process.key] = (state.role, state.term)
        self._commit(process, state)
        self._voters[process.key] = state.voters
        self.seen_peers.after_tick(process)
        self.hung_disks.after_tick(process)

    def died_mid_tick(self, process: Process) -> None:
        """Record the commits of a process that died mid-tick, since its next start may find them on disk.

        Entry 1 is exempt: no peer may have seen it, and an operator may bootstrap without this host.
        """
        state = process.machine.core._state
        if state.commit_index > 1:
            self._commit(process, state)

    def _store(self, process: Process) -> None:
        """Check that stores with the same applied index are equal, however they got there (pitfall 2.4)."""
        store = process.store
        if process.is_corrupted or self._applied.get(process.key) == store.applied:
            return
        self._applied[process.key] = store.applied
        digest = store.digest()
        if self._digests.setdefault(store.applied, digest) != digest:
            self._fail("P1: stores differ", f"{process.host.name} at {store.applied}")

    def _log_matching(self, process: Process, state: Any) -> None:
        log = state.log
        length, last = self._checked.get(process.key, (0, None))
        is_same = length <= log.base.index or (length <= log.last_index and log.entry(length) is last)
        if log.last_index == length and is_same:
            return
        # After a truncation, check the whole log again.
        length = max(length if is_same else 0, log.base.index)
        if not length and log.last_index:
            length = 1  # `_check_bootstrap_entry` covers entry 1
        before = log.term_at(length)
        for index in range(length + 1, log.last_index + 1):
            entry = log.entry(index)
            known = self._entries.setdefault(Position(entry.term, index), (entry, before))
            if known != (entry, before):
                self._fail("P1: Log Matching", f"{process.host.name} at {entry.position}")
            before = entry.term
        newest = log.entry(log.last_index) if log.last_index > log.base.index else None
        self._checked[process.key] = (log.last_index, newest)

    def _check_bootstrap_entry(self, process: Process, entry: Entry, *, is_established: bool) -> None:
        """Check that there is only one cluster: no joining or wiped host bootstraps its own (pitfall 3.12).

        Called once the entry is durable, because until then its author may pick another cluster ID after a
        crash. A cluster that a manual `bootstrap` has left without a quorum never commits a second entry.
        """
        if self._bootstrap_entry is None or self._world.bootstrapped and not self._is_established:
            self._bootstrap_entry = entry
        if entry != self._bootstrap_entry:
            self._fail("P7: two clusters", f"{process.host.name}: {entry}, {self._bootstrap_entry}")
        self._is_established |= is_established

    def _leading(self, process: Process, state: Any) -> None:
        first = self._leaders.setdefault(state.term, process.instance)
        if first != process.instance:
            self._fail("P1: Election Safety", f"{first} and {process.instance} in term {state.term}")
        # Check the last entry that was committed during an earlier term; Log Matching covers those before it.
        # The entry's own term is not enough: votes may arrive late, after a newer leader has committed more.
        cluster = self.clusters.at(state.log.last_index)
        count = bisect_left(cluster.committed_in, state.term)
        if count and not state.log.holds(cluster.committed[count - 1].position):
            self._fail(
                "P1: Leader Completeness",
                f"{process.host.name} in term {state.term} lacks {cluster.committed[count - 1]}",
            )

    def _commit(self, process: Process, state: Any) -> None:
        seen = self._commits.get(process.key, 0)
        if state.commit_index == seen or not state.durable_index:
            return
        if not state.log.base.index:
            first_entry = state.log.entry(1)
            if state.commit_index > 1 or not self._world.bootstrapped:
                # If a manual bootstrap races with an automatic one, only one commits a second entry.
                self._check_bootstrap_entry(process, first_entry, is_established=state.commit_index > 1)
            if state.commit_index == 1:
                if self._first_entries.get(process.key) is not first_entry:
                    self._check_bootstrap_members(process, first_entry)
                    self._first_entries[process.key] = first_entry
                return
        cluster = self.clusters.at(state.commit_index)
        for index in range(max(seen, state.log.base.index) + 1, state.commit_index + 1):
            entry = state.log.entry(index)
            known = cluster.find(index)
            if known:
                if known != entry:
                    self._fail(
                        "P1: State Machine Safety",
                        f"{process.host.name} commits {entry.position}, {known.position} was",
                    )
                continue
            self._held_by_quorum(process, state, entry)
            cluster.committed.append(entry)
            cluster.committed_in.append(max([state.term, *cluster.committed_in[-1:]]))
            if entry.kind == CONFIGURATION:
                self.clusters.check_members(cluster, decode(entry.body))
        self._commits[process.key] = state.commit_index

    def _held_by_quorum(self, process: Process, state: Any, entry: Entry) -> None:
        if entry.index == 1:
            self._check_bootstrap_members(process, entry)
            return
        # A single tick may commit under the old configuration and then append the next one.
        voters = state.configuration.voters
        before = self._voters.get(process.key, voters)
        held = {voter: True for voter in (*voters, *before) if self._has(voter, entry)}
        if not is_quorum(held, voters) and not is_quorum(held, before):
            self._fail(
                "P3: committed without a quorum of disks",
                f"{process.host.name}: {entry.position} held by {' '.join(held)} of {' '.join(voters)}",
            )

    def _check_bootstrap_members(self, process: Process, entry: Entry) -> None:
        """Check that entry 1 names every listed node, since bootstrap is unanimous (P7.5)."""
        named = tuple(sorted(member.address for member in decode(entry.body).members))
        listed = process.host.listed or named
        if self._world.moves or self._world.bootstrapped and set(named) <= set(listed):
            return  # addresses have changed since, or the operator left hosts out
        if named != listed or len(named) != len(process.host.listed or named[:1]):
            self._fail("P7: bootstrapped without all listed nodes", f"{process.host.name}: {' '.join(named)}")

    def _has(self, instance: str, entry: Entry) -> bool:
        return instance in self._disks and self._disks[instance].find(entry.index) == entry

    def can_commit_without(self, instance: str) -> bool:
        """Return True if other hosts, up or down, store a bootstrap entry that can commit without `instance`.

        A host that is down may come back and convince every node with an empty disk to adopt its entry.
        """
        holders: dict[bytes, list[str]] = {}
        for other, disk in self._disks.items():
            if other != instance and disk.entries:
                holders.setdefault(disk.entries[0].body, []).append(other)
        up = [host.process.instance for host in self._world.hosts if host.process]
        for body, found in holders.items():
            voters = decode(body).voters
            empty = [
                voter
                for voter in voters
                if voter != instance and not (voter in self._disks and self._disks[voter].entries)
            ]
            if is_quorum(found if set(found) <= set(up) else [*found, *empty], voters):
                return True
        return False

    # --- a new cluster with old data (P7.6)

    def recovered_from(
        self, survivor: Instance, others: Iterable[Instance], cluster_id: str, last: Position, store: Store
    ) -> None:
        """Register a cluster that starts after `last` with the log of `survivor`. `others` also survived."""
        disk = self._disks[survivor]
        cluster = self.clusters.at(disk.first)
        for other in others:
            lost = [
                entry
                for entry in cluster.committed
                if self._has(other, entry) and not self._has(survivor, entry)
            ]
            if lost:
                self._fail("P3: recovery lost entries of another survivor", f"{other}: {lost[0].position}")
        self._begin(cluster, disk.entries, cluster_id, last, store)

    def restored_from(self, backup: Position, cluster_id: str, last: Position, store: Store) -> None:
        """Register a cluster that was restored from the backup taken at position `backup`."""
        cluster = self.clusters.at(backup.index)
        self._begin(cluster, cluster.upto(backup.index), cluster_id, last, store)

    def _begin(
        self, former: Cluster, entries: Sequence[Entry], cluster_id: str, last: Position, store: Store
    ) -> None:
        expected = former.items_after(entries)
        if REPLICATION_KEY in expected:  # a new cluster rewrites it
            expected[REPLICATION_KEY] = store.get(REPLICATION_KEY)
        if store.items() != expected:
            self._fail("P3: recovered or restored data differs", f"{store.items()}, {expected}")
        highest = Position(
            max(self._leaders, default=0), max((disk.last_index for disk in self._disks.values()), default=0)
        )
        self.clusters.begin(Cluster(cluster_id, last, expected, self._world.now), highest)

    def is_leftover(self, process: Process) -> bool:
        """Return True if `process` runs in a superseded cluster against the manual's advice. No guarantee
        applies.
        """
        return self.clusters.is_leftover and self.clusters.is_former(process.machine.cluster_id)

    # --- after every event (P2)

    def event(self) -> None:
        if self._changed:
            self._changed = False
            self.leases.check()

    def may_be_sticky(self, instance: str) -> bool:
        """Return True if the disk of `instance` records that it may still be sticky."""
        return instance in self._disks and bool(self._disks[instance].hard.sticky_ns)
