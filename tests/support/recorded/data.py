"""The content of the files in tests/compatibility/, and the calls to the storage layer that write them."""

from __future__ import annotations

import contextlib
import logging
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from raftctl.cli.jobs.common import encode as encode_json
from raftctl.cluster.peers import admission
from raftctl.cluster.store.requests import apply_entry
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.following import LocalData
from raftctl.failover.database.rules import DatabaseRole, DataPosition
from raftctl.failover.model import DATABASE, After, FollowerHook, Journal, Kind, Resource, Script
from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.kv import takeover_record
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.format_level import encode_level
from raftctl.kv.jobs import JOB_PREFIX, Claim, JobRecord, Run
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.kv.rules import FOLLOWER_KEY, REPLICATION_KEY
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
from raftctl.resources.database import local_data
from raftctl.server.last_run import LastRunRecorder
from raftctl.storage import history_file, side_files, snapshots
from raftctl.storage.datadir import DirectoryIdentity, encode_identity
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.storage.incidents import FailedStart, Incidents, Kill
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
FOLLOWER = FollowerHook(
    checksum="0123abcd",
    is_required=True,
    is_default=True,
    timeout_ns=6_000_000_000,
    takeover_delay_ns=2_000_000_000,
    limit_ns=12_000_000_000,
    fails_when_idle=True,
    is_alone=True,
)
DATABASE_RESOURCE = Resource(
    Kind.REPLICATION, DATABASE, 7_000_000_000, Script(argv=("/etc/raftctl/agent",), timeout_ns=7_000_000_000)
)
# These are text, so that a member that is added later does not change the bytes of the log.
STORED_RUNS = (
    b'{"stops": [{"record": 7, "hook": "0123abcd", "durationMs": 4500}], '
    b'"idle": [{"instance": "two", "hook": "4567cdef", "hasFailed": true}]}'
)
STORED_PRIMARY = (
    b'{"host":"one","promotion":"P2","term":2,"samples":[{"history":"b","offset":900,"ageMs":250}],'
    b'"forks":[{"history":"a","offset":800,"ageMs":150}],"inherited":["P1"],"claimed":"a","isFinal":true,'
    b'"hasFailed":true,"isUnwatched":true,"chosen":"two","chosenHistory":"c"}'
)


class Files(NamedTuple):
    """The contents that differ between the recorded releases."""

    journal: Journal
    history: list[HistoryEntry]
    restart: side_files.RestartRecord | None = None
    peers: list[side_files.PeerRecord] = PEERS
    later_bodies: tuple[tuple[int, bytes], ...] = ()  # of the entries that follow `ENTRIES`
    database: LocalData = LocalData()
    kills: tuple[Kill, ...] = ()
    failed_starts: tuple[FailedStart, ...] = ()
    last_run_at: int = 0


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
FILES["2.0.0"] = FILES["1.6.19"]._replace(
    journal=FILES["1.6.19"].journal._replace(
        resources=(DATABASE_RESOURCE, *FILES["1.6.19"].journal.resources),
        follower=FOLLOWER,
        order=(After(unit="app.service", other="srv.mount"),),
        needs_proof=True,
    ),
    peers=[{**PEERS[0], "second": ["127.0.1.1", "127.0.1.2"]}],
    later_bodies=(
        (COMMAND, encode_put(FOLLOWER_KEY, STORED_RUNS, 0)),
        # A claim counts only if its takeover record follows directly.
        (COMMAND, encode_put(REPLICATION_KEY, STORED_PRIMARY)),
        (TAKEOVER, takeover_record.encode_open("one", 2_000_000_000, 4_000_000_000, needs_proof=True)),
    ),
    database=LocalData(
        follows="P1",
        is_diverged=True,
        was_emergency_primary=True,
        saved_for="P2",
        saved_at=DataPosition(role=DatabaseRole.REPLICA, history="a", offset=850),
        is_copying=True,
        copies=("/srv/saved copy",),
    ),
    kills=(Kill(at=1_800_000_010, unit="app.service", why="it had not stopped after an hour"),),
    failed_starts=(FailedStart(at=1_800_000_020, name="db.service", why="it failed", log=("clé", "last")),),
    last_run_at=1_800_000_030,
)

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


def open_last_run(path):
    """Return the recorder of the data directory `path`, and the time that it has read."""
    handle = SimpleNamespace(config=SimpleNamespace(data_dir=str(path)))
    return LastRunRecorder(handle), handle.last_run_at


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
            later = (
                Entry(2, index, *each) for index, each in enumerate(contents.later_bodies, len(ENTRIES) + 1)
            )
            wal.append(Write(2, None, (*ENTRIES[SNAPSHOT_INDEX:], *later), committed=SNAPSHOT_INDEX))
    write_origin(str(path), ORIGIN_FILE)
    side_files.write_join_target(str(path), JOIN_TARGET)
    side_files.write_peers(str(path), contents.peers)
    side_files.DrainMarker(str(path)).set(True)
    history_file.append_entries(str(path / "history"), contents.history)
    if contents.restart:
        side_files.write_restart_record(str(path), contents.restart)
    if contents.database != LocalData():
        assert local_data.write(str(path), contents.database) == ""
    incidents = Incidents(str(path))
    incidents.save_failed_starts(contents.failed_starts)
    for kill in contents.kills:
        with mock.patch("raftctl.storage.incidents.time", SimpleNamespace(time=lambda kill=kill: kill.at)):
            incidents.append_kills([kill.unit], kill.why, logging.getLogger(__name__))
    if contents.last_run_at:
        open_last_run(path)[0]._save(contents.last_run_at)
