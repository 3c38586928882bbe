"""The content of the files in tests/compatibility/, and the calls to the storage layer that write them."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from raftctl.cli.jobs.common import encode as encode_json
from raftctl.cluster import admission
from raftctl.cluster.requests import apply_entry
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.history_entry import HistoryEntry, HistoryEvent
from raftctl.failover.model import Journal, Kind, Resource, Script
from raftctl.kv import takeover_record
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.format_level import encode_level
from raftctl.kv.jobs import JOB_PREFIX, Claim, JobRecord, Run
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.kv.state_machine import Store
from raftctl.raft import configuration
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.messages import (
    COMMAND,
    COMPARISON,
    CONFIGURATION,
    LEVEL,
    NOOP,
    TAKEOVER,
    Entry,
    HardState,
    SnapshotMark,
    Write,
)
from raftctl.storage import history_file, side_files, snapshots
from raftctl.storage.datadir import DirectoryIdentity, encode_identity
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.storage.wal import Wal
from raftctl.util.process_id import Group

# A daemon that starts on the data dials these, so they are on loopback, with ports that nothing listens on.
ADDRESS = "tcp://127.0.0.1:2"
PEER_ADDRESS = "tcp://127.0.0.1:4"
TIME = "2027-01-15T08:00:00.000Z"

# With a single voter, one daemon can serve the data.
MEMBERS = Configuration(
    "cluster", (Member("one", ADDRESS, voter=True), Member("two", PEER_ADDRESS, voter=False))
)
IDENTITY = DirectoryIdentity(
    cluster_id="cluster", instance="one", incarnation=4, boot_id="boot", lock_device=5, lock_inode=6, level=1
)
HARD_STATE = HardState(term=2, vote="one", sticky_ns=150_000_000)
SEEN_PEERS = {"two": admission.Seen(incarnation=3, start_id="start", term=2, acked=11)}
ORIGIN_FILE = Origin(config="/etc/raftctl/config.json", address=ADDRESS)
JOIN_TARGET = side_files.JoinTarget(address=PEER_ADDRESS, instance="one")
PEERS = [{"address": PEER_ADDRESS, "ip": ["127.0.0.1"], "port": 4, "name": "h2"}]
HISTORY = [
    HistoryEntry(
        time=TIME,
        event=HistoryEvent.ELECTED,
        term=2,
        leader=ADDRESS,
        cause="transfer by alice",
        code=Reason.TRANSFER,
        by="alice",
        released_term=1,
        dropped=3,
        time_unknown=True,
    )
]
LOCK = LockRecord(id="holder", host="h1", pid=100, since=1_800_000_000.5, ttl_ms=10_000)
_CLAIM = Claim(id="claim", at=1_800_000_000, utc_offset=3600, zone="CET")
JOB = JobRecord(
    claims=(_CLAIM,),
    run=Run(
        claim=_CLAIM,
        period_s=86_400,
        host="h1",
        started=1_800_000_000.5,
        heartbeats=2,
        exit_status=1,
        duration_s=2.5,
    ),
    last_success=1_799_000_000.5,
    skipped=_CLAIM._replace(id="skipped"),
)
JOURNAL = Journal(
    instance="one",
    record=7,
    term=2,
    started_at=1_800_000_000.5,
    resources=(
        Resource(Kind.VIP, "192.0.2.10", prefix=24, device="eth0"),
        Resource(Kind.UNIT, "app.service", stop_timeout_ns=90_000_000_000),
        Resource(
            Kind.SCRIPT,
            "leader",
            start=Script(argv=("/etc/raftctl/leader", "start"), timeout_ns=5_000_000_000, retry=2),
            stop=Script(argv=("/etc/raftctl/follower",), timeout_ns=6_000_000_000, required=True),
        ),
        Resource(Kind.COMMAND, "lead commands"),
    ),
    groups=(Group(number=100, start_ticks=12_345),),
    stop_error=Cause(Reason.STOP_FAILED, subject="app.service", detail="timeout", output="last line"),
    stop_failures=1,
    pause=9,
    intact=True,
    started_ns=8_000_000_000,
    known_stopped=True,
    blocks_cluster=True,
)


class Files(NamedTuple):
    """The contents that differ between the recorded releases."""

    journal: Journal
    history: list[HistoryEntry]
    restart: side_files.RestartRecord | None = None


FILES = {
    "1.0": Files(JOURNAL, HISTORY),
    "1.6.19": Files(
        JOURNAL._replace(
            resources=(JOURNAL.resources[0]._replace(label="eth0:vip"), *JOURNAL.resources[1:]),
            watchdog="/dev/watchdog0",
            is_stop_requested=True,
            follows_failed_stop=True,
        ),
        [HISTORY[0]._replace(cause_time="2027-01-15T07:59:59.000Z", outage_ms=1500)],
        side_files.RestartRecord(revision=12, incarnation=3, was_healthy=True, had_resources=False),
    ),
}

_BODIES = (
    (CONFIGURATION, configuration.encode(MEMBERS)),
    (NOOP, b""),
    (COMMAND, encode_put("clé".encode(), b"\x00\xff")),
    (COMMAND, encode_put(b"changed", b"old")),
    (COMMAND, encode_put(f"{LOCK_PREFIX}deploy".encode(), encode_json(LOCK).encode(), 0)),
    (COMMAND, encode_put(f"{JOB_PREFIX}report".encode(), encode_json(JOB).encode(), 0)),
    (TAKEOVER, takeover_record.encode_open("one", 2_000_000_000, 3_000_000_000)),
    (TAKEOVER, takeover_record.encode_stop_failed(7, 1)),
    (TAKEOVER, takeover_record.encode_pause(1_800_000_000, "alice", is_on=True)),
    (COMMAND, encode_put(b"deleted", b"value")),
    # The snapshot and the backup end here.
    (COMMAND, encode_put(b"changed", b"new", 4)),
    (COMMAND, encode_put(b"changed", b"rejected", 4)),
    (COMMAND, encode_delete(b"deleted", 10)),
    (COMMAND, encode_delete(b"missing")),
    (TAKEOVER, takeover_record.encode_pause(1_800_000_060, "bob", is_on=False)),
    (TAKEOVER, takeover_record.encode_managed(7, 15)),
    (TAKEOVER, takeover_record.encode_done(7)),
    (COMPARISON, b""),
    (LEVEL, encode_level(1)),
)
ENTRIES = tuple(Entry(2, index, kind, body) for index, (kind, body) in enumerate(_BODIES, 1))
SNAPSHOT_INDEX = 10


def _take_snapshot():
    store = Store()
    for entry in ENTRIES[:SNAPSHOT_INDEX]:
        apply_entry(store, entry)
    image = store.image()
    return SnapshotMark(ENTRIES[SNAPSHOT_INDEX - 1].position, 1, ENTRIES[0].body, image.size), image.slices()


def encode_backup():
    return b"".join(snapshots.encode(*_take_snapshot()))


def write_data_directory(path, contents):
    """Create the data directory `path` from one of `FILES`, with every kind of file but the journal."""
    path.mkdir(0o700)
    (path / "lock").touch()
    (path / "instance").write_bytes(encode_identity(IDENTITY))
    with contextlib.closing(snapshots.Snapshots.open(str(path / "snapshots"))) as files:
        mark, body = _take_snapshot()
        draft = files.begin(mark)
        for part in body:
            draft.write(part)
        draft.finish()
        wal, _ = Wal.open(str(path / "log"), IDENTITY.instance, snapshots=files)
        with contextlib.closing(wal):
            wal.append(Write(1, HARD_STATE, ENTRIES[:SNAPSHOT_INDEX], admission.encode(SEEN_PEERS)))
            wal.append(Write(2, None, ENTRIES[SNAPSHOT_INDEX:], committed=SNAPSHOT_INDEX))
    write_origin(str(path), ORIGIN_FILE)
    side_files.write_join_target(str(path), JOIN_TARGET)
    side_files.write_peers(str(path), PEERS)
    side_files.DrainMarker(str(path)).set(True)
    history_file.append_entries(str(path / "history"), contents.history)
    if contents.restart:
        side_files.write_restart_record(str(path), contents.restart)
