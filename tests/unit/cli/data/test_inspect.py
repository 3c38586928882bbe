"""`inspect`: text output, JSON output and exit statuses."""

from __future__ import annotations

import json
import os
import re
import tracemalloc

import pytest

from raftctl.cli.data import inspect
from raftctl.cli.main import main
from raftctl.cluster.peers.admission import Seen
from raftctl.cluster.peers.admission import encode as encode_seen_peers
from raftctl.config import locate
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.snapshot_format import Contents, Image
from raftctl.kv.takeover_record import (
    encode_done,
    encode_managed,
    encode_open,
    encode_pause,
    encode_stop_failed,
)
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    TAKEOVER,
    Entry,
    HardState,
    Position,
    SnapshotMark,
    Write,
)
from raftctl.storage import reader, snapshots
from raftctl.storage.datadir import open_directory
from raftctl.storage.disk_io import SYSTEM
from raftctl.storage.reader import LockHolder
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.storage.wal_records import HEAD_SIZE, SECTOR

MEMBERS = encode(
    configuration("c1", [Member("n1", "tcp://h1:8089", True), Member("n2", "tcp://h2:8089", False)])
)
SECRET = b"correct horse battery staple"
ENTRIES = (
    Entry(1, 1, CONFIGURATION, MEMBERS),
    Entry(1, 2, NOOP, b""),
    Entry(1, 3, COMMAND, encode_put(b"overwritten", b"x")),
    Entry(2, 3, COMMAND, encode_put(b"db/password", SECRET)),
    Entry(2, 4, COMMAND, encode_put("schlüssel".encode(), SECRET, 3)),
    Entry(2, 5, COMMAND, encode_delete(b"\x1b[2Jkey\n")),
    Entry(2, 6, COMMAND, b"?"),
)
LOG = """
INDEX  TERM  KIND           BYTES   DETAILS
1      1     configuration  46      tcp://h1:8089, tcp://h2:8089 (learner)
2      1     noop           0
3      2     command        43      put "db/password", value of 28 bytes
4      2     command        50      put "schlüssel", value of 28 bytes, if its revision is 3
5      2     command        12      delete "\\u001b[2Jkey\\n"
6      2     command        1       store command truncated at 1 bytes
"""
TEXT = """\
{path}: ok
cluster      c1
instance     n1
incarnation  1
boot id      {boot}
lock         not held by any visible process
term         2
vote         n2
stickiness   1.5 s
removed      yes, at log index 5
log          entries 1 to 6, last term 2
committed    at least through entry 3
members      2 as of entry 1, committed

MEMBER         ROLE     INSTANCE
tcp://h1:8089  voter    n1
tcp://h2:8089  learner  n2

SEGMENT     STATE         FIRST  LAST  USED  SIZE
0000000001  valid         1      6     {used:<4}  65536
0000000002  preallocated  -      -     0     65536

SNAPSHOT                                   STATE  INDEX  TERM  SIZE
00000000000000000002-00000000000000000001  valid  2      1     {size}
"""


@pytest.fixture
def data(tmp_path, short_segments):
    """The path of an unlocked data directory that has every kind of file."""
    path = str(tmp_path / "data")
    directory = open_directory(path, new_instance=lambda: "n1")
    directory.adopt_cluster("c1")
    snapshots = Snapshots.open(directory.snapshots_path, SYSTEM)
    wal, _ = Wal.open(directory.log_path, "n1", SYSTEM, snapshots=snapshots)
    wal.append(Write(1, HardState(2, "n2", 1_500_000_000, Position(2, 5)), ENTRIES[:3]))
    wal.append(Write(2, None, ENTRIES[3:], committed=3))
    snapshot = snapshots.begin(SnapshotMark(Position(1, 2), 1, MEMBERS, 9))
    snapshot.write(b"x" * 9)
    snapshot.finish()
    for item in (wal, snapshots, directory):
        item.close()
    return path


def flip(path, at):
    with open(path, "r+b") as file:
        file.seek(at)
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 1]))


def run_inspect(capfd, *args):
    status = main(["inspect", *args])
    return (status, *capfd.readouterr())


def test_intact_directory_is_shown_and_left_unchanged(data, capfd):
    def read_tree():
        return {
            os.path.join(directory, name): (
                os.stat(os.path.join(directory, name)).st_mtime_ns,
                open(os.path.join(directory, name), "rb").read(),
            )
            for directory, _, names in os.walk(data)
            for name in names
        }

    before = read_tree()
    status, out, errors = run_inspect(capfd, data)
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        boot = file.read().strip()
    with open(os.path.join(data, "log", "0000000001"), "rb") as file:
        used = len(file.read().rstrip(b"\0"))
    used += -used % HEAD_SIZE  # the last record's padding
    (name,) = os.listdir(os.path.join(data, "snapshots"))
    size = os.path.getsize(os.path.join(data, "snapshots", name))
    assert (status, errors) == (0, "")
    assert out == TEXT.format(path=data, boot=boot, used=used, size=size)
    assert read_tree() == before


def test_log_lists_current_entries_without_values(data, capfd):
    short = run_inspect(capfd, data)[1]
    status, out, errors = run_inspect(capfd, data, "--log")
    assert (status, out[len(short) :], errors) == (0, LOG, "")


def test_json_is_one_object_without_values(data, capfd):
    status, out, _ = run_inspect(capfd, data, "--json")
    printed = json.loads(out)
    assert (status, printed["intact"], printed["damage"], printed["lock"]) == (
        0,
        True,
        [],
        {"held": False, "pid": None},
    )
    assert printed["hardState"] == {
        "term": 2,
        "vote": "n2",
        "stickyMs": 1500.0,
        "removed": {"term": 2, "index": 5},
    }
    assert printed["identity"]["instance"] == "n1" and printed["identity"]["clusterId"] == "c1"
    assert (printed["configuration"]["index"], printed["configuration"]["committed"]) == (1, True)
    assert [item["state"] for item in printed["segments"]] == ["valid", "preallocated"]
    assert [(item["index"], item["term"], item["storeSize"]) for item in printed["snapshots"]] == [(2, 1, 9)]
    with_log = run_inspect(capfd, data, "--json", "--log")[1]
    assert SECRET.decode() not in with_log
    entries = json.loads(with_log).pop("entries")
    assert {**printed, "entries": entries} == json.loads(with_log)
    assert entries[2] == {
        "term": 2,
        "index": 3,
        "kind": "command",
        "size": 43,
        "operation": "put",
        "key": "db/password",
        "valueSize": 28,
        "ifRevision": None,
    }
    assert [item["index"] for item in entries] == [1, 2, 3, 4, 5, 6]
    assert entries[5]["problem"] == "store command truncated at 1 bytes"


@pytest.mark.slow
def test_long_log_is_streamed(data, capfd, monkeypatch):
    found = reader.survey(data)
    found.log.entries[:] = [ENTRIES[3]._replace(index=index) for index in range(1, 20_001)]
    found.log.last = found.log.entries[-1].position
    monkeypatch.setattr(inspect, "survey", lambda _: found)
    for args in ("--log",), ("--log", "--json"):
        tracemalloc.start()
        out = run_inspect(capfd, data, *args)[1]
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert out.count("db/password") == 20_000
        assert peak < 4 * len(out), (peak, len(out))  # `capfd` itself holds the output


def test_empty_log_is_an_empty_list(tmp_path, capfd):
    directory = open_directory(str(tmp_path), new_instance=lambda: "n1")
    directory.close()
    status, out, _ = run_inspect(capfd, str(tmp_path), "--json", "--log")
    assert (status, json.loads(out)["entries"]) == (0, [])
    assert run_inspect(capfd, str(tmp_path), "--log")[1].endswith("\nlog          no entries after 0\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, at",
    [
        ("instance", 5),
        ("log/0000000001", 100),
        ("log/0000000001", 520),
        ("log/0000000001", 560),
        ("snapshots/00000000000000000002-00000000000000000001", 70),
    ],
)
def test_damage_is_reported_with_file_offset_and_hint(data, capfd, name, at):
    flip(os.path.join(data, name), at)
    status, text, errors = run_inspect(capfd, data, "--log")
    assert (status, errors) == (1, "") and text.startswith(f"{data}: damaged\n")
    (fault,) = json.loads(run_inspect(capfd, data, "--json")[1])["damage"]
    assert fault["file"] == os.path.join(data, name) and fault["hint"]
    assert f"\ndamage: {fault['file']}: {fault['problem']}; {fault['hint']}\n" in text
    if name.startswith("log"):
        assert fault["offset"] == (0 if at < 512 else 512)
    # The other files are still shown.
    assert ("0000000002  preallocated" in text) and (name.startswith("log") or "db/password" in text)


def test_log_is_listed_up_to_the_damage(data, capfd):
    path = os.path.join(data, "log", "0000000001")
    with open(path, "rb") as file:
        second = file.read().rindex(b"btch")
    flip(path, second + 40)
    status, out, _ = run_inspect(capfd, data, "--log")
    assert status == 1 and f"the record at byte {second} is damaged" in out
    assert "log          entries 1 to 3, last term 1 (before the damage)\n" in out
    assert 'put "overwritten", value of 1 byte\n' in out and "db/password" not in out


def test_torn_tail_is_reported_but_is_not_damage(data, capfd):
    wal, _ = Wal.open(
        os.path.join(data, "log"),
        "n1",
        SYSTEM,
        snapshots=Snapshots.open(os.path.join(data, "snapshots"), SYSTEM),
    )
    wal.append(Write(9, None, (Entry(2, 7, COMMAND, encode_put(b"db/password", SECRET * 100)),)))
    wal.close()
    path = os.path.join(data, "log", "0000000001")
    with open(path, "r+b") as file:
        size = os.path.getsize(path)
        last = file.read().rindex(b"btch")
        file.truncate(last - last % SECTOR + 2 * SECTOR)
        file.truncate(size)
    status, out, _ = run_inspect(capfd, data, "--log")
    assert status == 0 and re.search(r"^0000000001  torn tail of \d+ bytes, [a-z ]+  1 ", out, re.MULTILINE)
    assert out.count("db/password") == 1


def test_corrupt_member_records_are_damage(data, capfd):
    directory = open_directory(data, new_instance=lambda: "n1")
    snapshots = Snapshots.open(directory.snapshots_path, SYSTEM)
    wal, _ = Wal.open(directory.log_path, "n1", SYSTEM, snapshots=snapshots)
    for seen_peers, expected in ((encode_seen_peers({"n2": Seen(1, "s1", 3, 4)}), 0), (b"?", 1)):
        wal.append(Write(3, None, (), seen_peers))
        assert run_inspect(capfd, data)[0] == expected
    for item in (wal, snapshots, directory):
        item.close()


def test_lock_holder_is_reported(data, capfd, monkeypatch):
    directory = open_directory(data, new_instance=lambda: "n1")
    status, out, _ = run_inspect(capfd, data)
    directory.close()
    assert status == 0
    assert f"held by pid {os.getpid()}:" in out
    monkeypatch.setattr(reader, "find_holder", lambda *_: LockHolder(None, None))
    assert "lock         unknown" in run_inspect(capfd, data)[1]


def test_directory_defaults_to_the_configured_one(data, tmp_path, capfd):
    config = tmp_path / "n.json"
    config.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": data}))
    assert main(["-c", str(config), "inspect"]) == 0
    assert capfd.readouterr().out.startswith(f"{data}: ok\n")


def test_unprivileged_user_inspects_the_system_directory(data, tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_DATA", str(tmp_path / "system"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "own"))
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    (tmp_path / "system").mkdir()
    os.rename(data, tmp_path / "system" / "8089")
    path = tmp_path / "n.json"
    path.write_text(json.dumps({"address": "tcp://localhost:8089"}))
    assert main(["-c", str(path), "inspect"]) == 0
    assert capfd.readouterr().out.startswith(f"{tmp_path}/system/8089: ok")


@pytest.mark.parametrize("make", [None, "empty", "file", "other"])
def test_path_that_is_not_a_data_directory_is_a_usage_error(tmp_path, capfd, make):
    path = tmp_path / "it"
    if make == "file":
        path.write_text("x")
    elif make:
        path.mkdir()
        if make == "other":
            (path / "log").write_text("x")
    status, out, errors = run_inspect(capfd, str(path))
    assert (status, out) == (2, "") and errors.startswith(f"raftctl: {path}: ")
    assert os.path.exists(path) == bool(make)


def test_unreadable_directory_exits_with_6(data, capfd, monkeypatch):
    def refuse(path, *_, **__):
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr(os, "listdir", refuse)
    status, out, errors = run_inspect(capfd, data)
    assert (status, out) == (6, "")
    assert errors.startswith(f"raftctl: {data}: permission denied")


def write_log(tmp_path, entries):
    """Create a data directory whose log holds `entries`, and return its path."""
    path = str(tmp_path / "data")
    directory = open_directory(path, new_instance=lambda: "n1")
    directory.adopt_cluster("c1")
    snapshots = Snapshots.open(directory.snapshots_path, SYSTEM)
    wal, _ = Wal.open(directory.log_path, "n1", SYSTEM, snapshots=snapshots)
    wal.append(Write(1, HardState(1, "n1"), entries))
    for item in (wal, snapshots, directory):
        item.close()
    return path


@pytest.mark.slow
def test_log_shows_a_stop_failed_entry(tmp_path, capfd):
    path = write_log(
        tmp_path,
        (Entry(1, 1, TAKEOVER, encode_open("n1", 1, 1)), Entry(1, 2, TAKEOVER, encode_stop_failed(1, 4))),
    )
    status, out, errors = run_inspect(capfd, path, "--log")
    assert (status, errors) == (0, "") and out.endswith("record 1 failed to stop (attempt 4)\n")
    entry = json.loads(run_inspect(capfd, path, "--log", "--json")[1])["entries"][1]
    assert (entry["operation"], entry["record"], entry["failures"]) == ("stop_failed", 1, 4)


def test_log_decodes_takeover_entries(tmp_path, capfd):
    entries = (
        Entry(1, 1, CONFIGURATION, MEMBERS),
        Entry(1, 2, NOOP, b""),
        Entry(1, 3, TAKEOVER, encode_open("n1", 3_000_000_000, 1_500_000_000)),
        Entry(1, 4, TAKEOVER, encode_done(3)),
        Entry(1, 5, TAKEOVER, b"?"),
        Entry(1, 6, TAKEOVER, encode_pause(1_781_999_400, "root@h1", is_on=True)),
        Entry(1, 7, TAKEOVER, encode_pause(1_781_999_460, is_on=False)),
        Entry(1, 8, TAKEOVER, encode_managed(3, 7)),
    )
    path = write_log(tmp_path, entries)
    status, out, errors = run_inspect(capfd, path, "--log")
    assert (status, errors) == (0, "")
    assert out.endswith("""
3      1     takeover       19      record for instance n1, delay 3 s, stop limit 1.5 s
4      1     takeover       9       the resources of record 3 have stopped
5      1     takeover       1       invalid takeover entry length: 1 bytes
6      1     takeover       17      pause at 2026-06-20 23:50:00 UTC by root@h1
7      1     takeover       10      resume at 2026-06-20 23:51:00 UTC
8      1     takeover       17      record 3 is managed again after the resume in entry 7
""")
    printed = json.loads(run_inspect(capfd, path, "--log", "--json")[1])["entries"]
    assert printed[2] == {
        "term": 1,
        "index": 3,
        "kind": "takeover",
        "size": 19,
        "operation": "open",
        "instance": "n1",
        "delayMs": 3000.0,
        "limitMs": 1500.0,
        "needsProof": False,
    }
    assert printed[3] == {
        "term": 1,
        "index": 4,
        "kind": "takeover",
        "size": 9,
        "operation": "done",
        "record": 3,
    }
    assert [(entry["operation"], entry.get("by"), entry.get("pause")) for entry in printed[5:]] == [
        ("pause", "root@h1", None),
        ("resume", None, None),
        ("managed", None, 7),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["lock", "instance", "log/0000000001", "snapshots/00000000000000000002-00000000000000000001"]
)
def test_fifo_in_place_of_a_file_is_damage_and_does_not_block(data, capfd, name):
    path = os.path.join(data, name)
    os.unlink(path)
    os.mkfifo(path)
    status, text, _ = run_inspect(capfd, data, "--log")
    assert status == 1 and path in text and "not a regular file" in text


@pytest.mark.parametrize(("members", "status"), [(MEMBERS, 0), (MEMBERS[:-1], 1)], ids=["valid", "truncated"])
def test_backup_with_a_valid_checksum_needs_a_valid_configuration(tmp_path, capfd, members, status):
    image = Image(Contents({}, 1, 0))
    mark = SnapshotMark(Position(1, 1), 1, members, image.size)
    (tmp_path / "backup").write_bytes(b"".join(snapshots.encode(mark, image.slices())))
    assert run_inspect(capfd, str(tmp_path / "backup"))[0] == status
