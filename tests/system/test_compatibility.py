"""This version reads the files and messages of release 1.0, and at format level 1 writes what 1.0 reads."""

from __future__ import annotations

import ast
import json
import tarfile
import typing
from pathlib import Path

import pytest
from support import recorded_data as expected
from support.cluster import Cluster, raftctl, wait_for
from support.paths import TOP
from support.recorded_messages import CODES, MESSAGES

from raftctl.cli.data.backup import read_backup
from raftctl.cluster import admission, hello
from raftctl.cluster.requests import RequestKind, apply_entry
from raftctl.failover.journal import encode_journal, parse_journal
from raftctl.kv.jobs import JOB_PREFIX, JobRecord
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.kv.records import parse_record
from raftctl.kv.state_machine import Store
from raftctl.kv.takeover_record import Pause, Record
from raftctl.net.frames import FrameReader
from raftctl.raft.messages import Message
from raftctl.storage import history_file, side_files
from raftctl.storage.datadir import read_journal
from raftctl.storage.datadir_origin import read_origin
from raftctl.storage.reader import survey
from raftctl.storage.wal_records import SECTOR, decode_segment

RELEASE = TOP / "tests/compatibility/1.0"
BACKUP = str(RELEASE / "backup.bin")
RECORD = Record(
    index=7, term=2, instance="one", delay_ns=2_000_000_000, stop_limit_ns=3_000_000_000, stop_failures=1
)


def read_frames():
    frames = {}
    for line in (RELEASE / "messages.txt").read_text(encoding="ascii").splitlines():
        name, literal = line.split(" ", 1)
        (frames[name],) = FrameReader().receive(ast.literal_eval(literal))
    return frames


FRAMES = read_frames()


def unpack_data(path):
    """Unpack the recorded data directory, with modes that do not depend on the umask."""
    path.mkdir(0o700)
    with tarfile.open(RELEASE / "data.tar.gz") as archive:
        for member in archive:
            file = path / member.name
            file.parent.mkdir(0o700, exist_ok=True)
            file.touch(0o600)
            file.write_bytes(archive.extractfile(member).read())
    return path


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return unpack_data(tmp_path_factory.mktemp("recorded") / "data")


def without_additions(value, recorded):
    """Return the JSON `value` without the members that `recorded` lacks, which 1.0 ignores."""
    if isinstance(value, dict) and isinstance(recorded, dict):
        return {name: without_additions(value[name], recorded[name]) for name in value if name in recorded}
    if isinstance(value, list) and isinstance(recorded, list) and len(value) == len(recorded):
        return list(map(without_additions, value, recorded))
    return value


def assert_same_format(written, recorded):
    """Require the recorded bytes, except that JSON at their end may have gained members."""
    if written != recorded:
        start = recorded.find(b'{"')
        assert start >= 0 and written[:start] == recorded[:start], f"{written!r} != {recorded!r}"
        members = json.loads(recorded[start:])
        assert without_additions(json.loads(written[start:]), members) == members


def get(host, key):
    reply = wait_for(lambda: (reply := host.request("get", key=key)).get("ok") and reply, f"{key} is served")
    return reply["value"], reply["revision"]


# --- messages


@pytest.mark.parametrize("name", FRAMES)
def test_a_recorded_message_is_decoded(name):
    sample = MESSAGES[name]
    found = sample.decode(FRAMES[name].body)
    assert (FRAMES[name].kind, type(found), found) == (sample.kind, type(sample.value), sample.value)


@pytest.mark.parametrize("name", FRAMES)
def test_a_message_is_encoded_as_recorded(name):
    """This also finds a renamed field, which a decoder silently replaces with its default."""
    sample = MESSAGES[name]
    assert_same_format(sample.encode(sample.value), FRAMES[name].body)


def test_every_type_of_message_is_recorded():
    assert FRAMES.keys() == MESSAGES.keys()
    numbers = {name: value for name, value in vars(hello).items() if name.isupper() and type(value) is int}
    kinds = {value for name, value in numbers.items() if name[0] != "_" and value < 64 and name != "VERSION"}
    assert {frame.kind for frame in FRAMES.values()} == kinds
    raft_types = {type(sample.value) for sample in MESSAGES.values() if sample.kind == hello.RAFT}
    assert raft_types == set(typing.get_args(Message))
    decode = MESSAGES["forward/read"].decode
    forwarded = {decode(frame.body).kind for frame in FRAMES.values() if frame.kind == hello.FORWARD}
    assert forwarded == set(RequestKind) - {RequestKind.RERUN}


def test_every_recorded_code_is_still_known():
    known = {enum.__name__: {member.value for member in enum} for enum in CODES}
    recorded = json.loads((RELEASE / "codes.json").read_bytes())
    assert [
        (name, code) for name, codes in recorded.items() for code in codes if code not in known[name]
    ] == []


# --- files


def test_the_snapshot_and_the_log_rebuild_the_store(data):
    found = survey(str(data))
    assert (list(found.damage), found.identity, found.committed) == ([], expected.IDENTITY, 10)
    assert (found.log.hard_state, found.members.value) == (expected.HARD_STATE, expected.MEMBERS)
    assert admission.decode(found.log.seen_peers) == expected.SEEN_PEERS
    (snapshot,) = (data / "snapshots").iterdir()
    store = Store(read_backup(str(snapshot))[1])
    assert (store.applied, store.takeover) == (10, RECORD._replace(is_managed=False))
    assert store.pause == Pause(index=9, is_on=True, at=1_800_000_000, by="alice")
    replayed = Store()
    for entry in found.log.entries[:10]:
        apply_entry(replayed, entry)
    assert replayed.digest() == store.digest()
    for entry in found.log.entries[10:]:
        apply_entry(store, entry)
    assert (store.applied, store.level, store.takeover) == (19, 1, RECORD._replace(done=True))
    assert store.pause == Pause(index=15, is_on=False, at=1_800_000_060, by="bob")
    items = store.items()
    assert parse_record(LockRecord, items.pop(f"{LOCK_PREFIX}deploy".encode())[0]) == expected.LOCK
    assert parse_record(JobRecord, items.pop(f"{JOB_PREFIX}report".encode())[0]) == expected.JOB
    assert items == {"clé".encode(): (b"\x00\xff", 3), b"changed": (b"new", 11)}


def test_the_side_files_are_read(data):
    assert read_origin(str(data)) == expected.ORIGIN_FILE
    assert side_files.read_join_target(str(data)) == expected.JOIN_TARGET
    assert side_files.read_peers(str(data)) == expected.PEERS
    assert side_files.DrainMarker(str(data)).is_on
    assert history_file.read(str(data / "history"), 10) == expected.HISTORY


def test_the_journal_is_read_and_written_as_recorded(tmp_path):
    recorded = (RELEASE / "resources.json").read_bytes()
    (tmp_path / "resources.json").touch(0o600)
    (tmp_path / "resources.json").write_bytes(recorded)
    assert parse_journal(read_journal(str(tmp_path))) == expected.JOURNAL
    assert_same_format(encode_journal(expected.JOURNAL), recorded)


def test_p3_7_files_are_written_as_recorded_so_that_an_upgrade_can_be_rolled_back(
    data, tmp_path, monkeypatch
):
    # The checksums of a segment start from a random seed.
    segment, _ = decode_segment((data / "log/0000000001").read_bytes()[:SECTOR])
    monkeypatch.setattr("os.urandom", lambda size: segment.seed.to_bytes(size, "big"))
    expected.write_data_directory(tmp_path / "data")
    for recorded in filter(Path.is_file, data.rglob("*")):
        written = tmp_path / "data" / recorded.relative_to(data)
        # A segment is padded with zeros, and its size is not part of the format.
        assert_same_format(written.read_bytes().rstrip(b"\0"), recorded.read_bytes().rstrip(b"\0"))
    assert expected.encode_backup() == Path(BACKUP).read_bytes()


def test_a_daemon_serves_the_recorded_data_directory(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        (host,) = cluster.hosts
        unpack_data(Path(host.settings["dataDir"]))
        host.start()
        assert get(host, "changed") == ("new", 11)
        assert host.request("get", key="clé")["revision"] == 3
        state = host.request("state")
        assert (state["clusterId"], state["instance"], state["incarnation"]) == ("cluster", "one", 5)
        assert {member["instance"] for member in host.request("status")["members"]} == {"one", "two"}


def test_the_recorded_backup_is_inspected_and_restored(tmp_path):
    found = json.loads(raftctl("inspect", "--json", BACKUP).stdout)
    assert (found["clusterId"], found["index"], found["keys"]) == ("cluster", 10, 5)
    assert found["members"] == [expected.ADDRESS, expected.PEER_ADDRESS]
    with Cluster(tmp_path, 1) as cluster:
        (host,) = cluster.hosts
        assert host.raftctl("restore", BACKUP).returncode == 0
        host.start()
        assert (get(host, "changed"), get(host, "deleted")) == (("old", 4), ("value", 10))
