"""Applies committed entries and installed snapshots to the store. Pure.

`ClientRequests.apply` applies an entry and responds to its client. `raft/snapshot_transfer.py` decides which
snapshots are kept and sent, and `snapshot_schedule.py` decides when to take the next one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from raftctl.cluster.store.key_changes import ChangeTracker
from raftctl.cluster.store.requests import ClientRequests
from raftctl.cluster.store.snapshot_schedule import LOG_BYTES, SnapshotSchedule
from raftctl.kv.command_format import decode
from raftctl.kv.key_index import KeyIndex
from raftctl.kv.snapshot_format import Contents, Image, Loader
from raftctl.kv.state_machine import Store
from raftctl.raft.core import Core
from raftctl.raft.inputs import Ready
from raftctl.raft.log import ENTRY_COST
from raftctl.raft.messages import COMMAND, COMPARISON, Chunk, Entry, SnapshotMark
from raftctl.util.errors import InvariantError, not_none, require
from raftctl.util.instants import Instant


class Copy(NamedTuple):
    """A snapshot for a backup. `undecided` counts the later log entries, which may be committed."""

    mark: SnapshotMark
    image: Image
    undecided: int


class Applier:
    """Owns the node's store. `applied` is the index of the last applied entry. Use only in a tick."""

    def __init__(
        self, core: Core, store: Store, requests: ClientRequests, log_bytes: int = LOG_BYTES
    ) -> None:
        """`store` is as of the newest snapshot in `core`.

        Later entries that are known to be committed are applied here, before any client gets a response.
        """
        self._core = core
        self._requests = requests
        self.snapshots = SnapshotSchedule(log_bytes)
        self.changes = ChangeTracker()
        self.store = store
        self.applied_term = 0  # of the last entry that this process has applied
        self.applied = core.view().snapshot_index
        self._loader: Loader | None = None
        self._loading: SnapshotMark | None = None
        self._loaded: Contents | None = None  # the contents of `_loading`, once complete
        self._compared: tuple[int, Image] | None = None
        self._apply(core.take_recovered())

    def load(self, chunk: Chunk) -> None:
        """Parse a snapshot chunk before it is written; raise `Malformed` if it is invalid.

        A malformed snapshot must not reach the disk, because every start would fail to load it.
        """
        if chunk.offset == 0:
            self._loader = Loader(KeyIndex())
            self._loading = chunk.mark
        if self._loader is None or self._loading != chunk.mark:
            raise InvariantError(f"snapshot chunk out of order: {chunk.mark.position}, offset {chunk.offset}")
        self._loader.feed(chunk.data)
        if chunk.is_last:
            self._loaded = self._loader.finish()

    def process(self, now: Instant, ready: Ready) -> bool:
        """Apply the committed entries and complete the requests in `ready`. Raises `Malformed`.

        Return True if the node must reconcile: something other than a client's write happened, or a snapshot
        may be due and can be taken.
        """
        if ready.accepted:
            self._requests.accepted(ready.accepted)
        for rejected in ready.refused:
            self._requests.reject(rejected)
        for done in ready.transferred:
            self._requests.transferred(done)
        if ready.installed:
            self._install(ready.installed)
            self.changes.reset(now)
        changed = self._apply(ready.committed) or bool(ready.installed or ready.transferred)
        self.changes.flush(now, self.store)
        for token, _ in ready.reads:
            self._requests.read_confirmed(token)
        return changed or (self.snapshots.is_near and self._core.may_snapshot)

    def undecided_keys(self) -> tuple[bytes, ...]:
        """Return the absent keys with a write that may be committed, if there is no leader to confirm it.

        Such keys were written, and perhaps acknowledged, just before this node stopped or lost its leader.
        """
        if self._core.view().leader:
            return ()
        written = {decode(entry.body).key: None for entry in self._core.undecided() if entry.kind == COMMAND}
        return tuple(key for key in written if self.store.get(key) is None)

    def _apply(self, entries: Iterable[Entry]) -> bool:
        """Apply `entries`; return True if any of them was not a client's write."""
        has_other_kinds = False
        for entry in entries:
            result = self._requests.apply(entry)
            if result and result.ok:
                self.changes.changed.append(decode(entry.body).key)
            self.snapshots.applied(len(entry.body) + ENTRY_COST)
            self.applied = entry.index
            self.applied_term = entry.term
            if entry.kind == COMPARISON:
                self._compared = entry.index, self.store.image()
            has_other_kinds = has_other_kinds or entry.kind != COMMAND
        return has_other_kinds

    def take_compared(self) -> tuple[int, Image] | None:
        """Return, once, the index of the last COMPARISON entry, and the store as of that entry."""
        taken = self._compared
        self._compared = None
        return taken

    def _install(self, mark: SnapshotMark) -> None:
        require(
            self._loaded is not None and self._loading == mark,
            "installed snapshot was not loaded",
            mark.position,
        )
        self.store = Store(self._loaded, not_none(self._loader).index)
        self.applied_term = mark.position.term
        self.applied = mark.position.index
        self._loader = self._loading = self._loaded = None
        self.snapshots.restart()
        self._requests.restore(self.store, mark.position)

    def copy(self, min_index: int) -> Copy | None:
        """Return a snapshot of the store for a backup.

        Return None if the store has not applied `min_index` yet, or is about to be replaced.
        """
        if self.store.applied < min_index or self._core.is_installing:
            return None
        image = self.store.image()
        return Copy(self._core.snapshot_mark(image.size), image, len(self._core.undecided()))

    def take_snapshot(self, now: Instant) -> tuple[SnapshotMark, Image] | None:
        """Return the snapshot to write if one is due. The caller must then call `snapshots.end`."""
        if not self.snapshots.is_due(now, self.store.bytes) or not self._core.may_snapshot:
            return None
        self.snapshots.begin(now)
        image = self.store.image()
        return self._core.snapshot_mark(image.size), image
