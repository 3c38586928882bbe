"""Opens the log and the snapshots of a data directory at startup."""

from __future__ import annotations

import logging
from typing import NamedTuple

from raftctl.kv.format_level import UnknownLevel
from raftctl.kv.snapshot_format import load
from raftctl.kv.state_machine import Store
from raftctl.net.handshake import LockedSeenPeers
from raftctl.raft.configuration import decode
from raftctl.raft.inputs import Restored
from raftctl.storage.datadir import Directory
from raftctl.storage.disk_io import SYSTEM, Files
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import REJOIN_HINT, DiskError, Malformed

_log = logging.getLogger(__name__)


class Data(NamedTuple):
    """The contents of a data directory when a node starts."""

    wal: Wal
    snapshots: Snapshots
    restored: Restored
    store: Store
    seen_peers: LockedSeenPeers


def open_data(directory: Directory, files: Files = SYSTEM) -> Data:
    """Open the log and the snapshots; raise `DiskError` if they cannot be trusted. Blocks."""
    identity = directory.identity
    snapshots = Snapshots.open(directory.snapshots_path, files)
    for warning in snapshots.warnings:
        _log.warning("%s", warning)
    wal, log = Wal.open(
        directory.log_path,
        identity.instance,
        files,
        must_exist=bool(identity.cluster_id),
        snapshots=snapshots,
    )
    if log.cut_bytes:
        _log.warning(
            "%s: truncated a torn tail of %d bytes; a crash interrupted this write, and it was "
            "never acknowledged",
            wal.path,
            log.cut_bytes,
        )
    if log.entries and not identity.cluster_id:
        # The previous process crashed between writing entry 1 and the cluster ID. No snapshot is taken before
        # the ID is written, so the log still starts with entry 1.
        directory.adopt_cluster(decode(log.entries[0].body).cluster_id)
    try:
        seen_peers = LockedSeenPeers(log.seen_peers)
    except Malformed as error:
        raise DiskError(f"{wal.path}: {error}; {REJOIN_HINT}") from error
    restored = Restored(log.hard_state, log.entries, log.base, snapshots.marks[::-1], log.committed)
    return Data(wal, snapshots, restored, load_store(snapshots), seen_peers)


def load_store(snapshots: Snapshots) -> Store:
    """Return the store as of the newest snapshot, or an empty store if there is no snapshot."""
    if not snapshots.marks:
        return Store()
    mark = snapshots.marks[0]
    try:
        return Store(load(snapshots.body(mark)))
    except UnknownLevel as error:
        raise DiskError(f"{snapshots.path}: the snapshot {mark.position}: {error}") from error
    except Malformed as error:
        # The checksum matches, so the snapshot was already malformed when it was written.
        raise DiskError(f"{snapshots.path}: the snapshot {mark.position}: {error}; {REJOIN_HINT}") from error
