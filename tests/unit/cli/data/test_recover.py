"""`recover`, `backup`, `restore` and `inspect`, run without a real daemon."""

import base64
import contextlib
import errno
import json
import os
import signal
import socket
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.fakes.daemon import FakeDaemon, run_with_daemon
from support.paths import TOP

from raftctl.actions import BackupReply, decode_value
from raftctl.cli import output
from raftctl.cli.data import backup as backup_and_restore
from raftctl.cli.data import recover
from raftctl.cli.main import main
from raftctl.kv import format_level
from raftctl.kv.command_format import encode_put
from raftctl.kv.snapshot_format import Contents, Image, load
from raftctl.kv.takeover_record import Record, encode_open
from raftctl.raft import configuration as configurations
from raftctl.raft.configuration import Member, configuration
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    TAKEOVER,
    Entry,
    HardState,
    Position,
    SnapshotMark,
    Write,
)
from raftctl.storage import datadir
from raftctl.storage.datadir import open_directory
from raftctl.storage.disk_io import Files
from raftctl.storage.snapshots import Snapshots, encode
from raftctl.storage.wal import Wal
from raftctl.util import fs

FETCHED = BackupReply(size=0, revision=41, term=5, keys=2, undecided=0)


def address(port):
    return f"tcp://127.0.0.1:{port}"


@pytest.fixture
def sockets():
    """Three sockets that are bound but not listening, so connections are refused."""
    held = [socket.socket() for _ in range(3)]
    for one in held:
        one.bind(("127.0.0.1", 0))
    yield held
    for one in held:
        one.close()


@pytest.fixture
def ports(sockets):
    return [one.getsockname()[1] for one in sockets]


@pytest.fixture
def config(tmp_path, ports):
    path = tmp_path / "n.json"
    path.write_text(
        json.dumps(
            {
                "address": address(ports[0]),
                "clusterNodes": list(map(address, ports)),
                "dataDir": str(tmp_path / "data"),
            }
        )
    )
    return str(path)


@pytest.fixture
def survivor(tmp_path, ports, short_segments):
    """The data directory of one of three members. None of its log is known to be committed."""
    members = [Member(f"i{number}", address(port), True) for number, port in enumerate(ports, 1)]
    directory = open_directory(str(tmp_path / "data"), new_instance=lambda: "i1")
    directory.adopt_cluster("c1")
    wal, _ = Wal.open(directory.log_path, "i1")
    bodies = [
        (CONFIGURATION, configurations.encode(configuration("c1", members))),
        (COMMAND, encode_put(b"a", b"1")),
        (TAKEOVER, encode_open("i2", 3_000, 9_000)),
        (COMMAND, encode_put(b"b", b"2")),
    ]
    entries = [Entry(1, index, kind, body) for index, (kind, body) in enumerate(bodies, 1)]
    wal.append(Write(1, HardState(7, "i2"), tuple(entries), b""))
    wal.close()
    directory.close()
    return directory.path


def read_data(path):
    """Return the identity, configuration, log base and store that startup would find."""
    directory = open_directory(path, new_instance=lambda: "fresh")
    snapshots = Snapshots.open(directory.snapshots_path)
    wal, found = Wal.open(
        directory.log_path, directory.identity.instance, must_exist=True, snapshots=snapshots
    )
    mark = snapshots.marks[0]
    contents = load(snapshots.body(mark))
    for one in (wal, snapshots, directory):
        one.close()
    return directory.identity, configurations.decode(mark.configuration), found.base, contents


def recover_args(ports):
    return ["recover", "--lost", ",".join(f"127.0.0.1:{port}" for port in ports[1:])]


@pytest.mark.slow
def test_p3_survivor_keeps_its_entire_log(config, survivor, ports, capfd):
    assert main(["-c", config, *recover_args(ports), "--yes", "--json"]) == 0
    printed = json.loads(capfd.readouterr().out)
    own, members, base, contents = read_data(survivor)
    assert {key: value for key, (value, _) in contents.items.items()} == {b"a": b"1", b"b": b"2"}
    assert (own.cluster_id, members.cluster_id) == (printed["clusterId"],) * 2 != ("c1", "c1")
    assert members.members == (Member(own.instance, address(ports[0]), True),) and own.instance != "i1"
    assert base == Position(printed["term"], printed["revision"]) and base.term > 10**6 and base.index > 10**9
    # Revisions are kept, and so is the takeover record, since another host may still run the resources (P6).
    assert contents.items[b"b"] == (b"2", 4) and contents.takeover == Record(3, 1, "i2", 3_000, 9_000)


@pytest.mark.slow
@pytest.mark.parametrize("is_required", [True, False])
def test_p6_lost_host_that_needs_fencing_is_reported(config, survivor, ports, capfd, is_required):
    with open(config, "r+", encoding="utf-8") as file:
        keys = {**json.load(file), "fence": {"run": sys.executable, "required": is_required}}
        file.seek(0)
        json.dump(keys, file)
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 0
    printed = capfd.readouterr().err
    assert (f"127.0.0.1:{ports[1]} may still be running" in printed) is is_required
    assert ("raftctl fence confirm i2\n" in printed) is is_required


def test_p2_recovery_waits_out_the_lease_of_another_survivor(config, survivor, ports, monkeypatch):
    def sleep(seconds):
        assert not os.path.exists(os.path.join(survivor, "former"))
        slept.append(seconds)

    slept = []
    monkeypatch.setattr(recover, "longest_lease_ns", lambda found: 450_000_000 * (len(found) == 2))
    monkeypatch.setattr(recover.time, "sleep", sleep)
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 0
    assert slept == [0.45] and os.path.exists(os.path.join(survivor, "former"))


def test_recovery_requires_confirmation(config, survivor, ports, capfd):
    before = Path(survivor, "instance").read_bytes()
    assert main(["-c", config, *recover_args(ports)]) == 2
    assert "--yes" in capfd.readouterr().err
    assert Path(survivor, "instance").read_bytes() == before
    assert not os.path.exists(os.path.join(survivor, "former"))


class Terminal:
    """A terminal on which the user types `line`."""

    def __init__(self, line):
        self.readline = lambda: line + "\n"

    def isatty(self):
        return True


def test_recovery_is_confirmed_by_typing_the_address(config, survivor, ports, capfd, monkeypatch):
    own = f"127.0.0.1:{ports[0]}"
    monkeypatch.setattr(sys, "stdin", Terminal("yes"))
    assert main(["-c", config, *recover_args(ports)]) == 1
    assert f"type {own}" in capfd.readouterr().err and not os.path.exists(survivor + "/former")
    monkeypatch.setattr(sys, "stdin", Terminal(own))
    assert main(["-c", config, *recover_args(ports)]) == 0


def test_lost_host_that_refuses_connections_may_be_behind_a_firewall(config, survivor, ports, capfd):
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 0
    assert "raftctl is not listening there, or a firewall rejects" in capfd.readouterr().err


def test_damaged_log_prints_a_command_that_preserves_the_snapshots(config, survivor, ports, capfd):
    with open(os.path.join(survivor, "log", "0000000001"), "r+b") as log:
        log.seek(600)
        log.write(b"xxxx")
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 1
    printed = capfd.readouterr().err
    assert "old.*/snapshots" in printed
    move = printed.partition("backup or snapshot: ")[2].partition(", then")[0]
    own = os.listdir(survivor)
    subprocess.run(["sh", "-c", move], check=True, timeout=10)
    (old,) = os.listdir(survivor)
    assert sorted(os.listdir(os.path.join(survivor, old))) == sorted(own)


def test_p2_recovery_is_refused_while_a_lost_host_is_up(config, survivor, ports, sockets, capfd, monkeypatch):
    monkeypatch.setattr(recover, "PROBE_S", 0.2)
    sockets[1].listen()  # accepts but never responds, like a hung node
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 1
    assert f"127.0.0.1:{ports[1]} is not lost" in capfd.readouterr().err
    assert not os.path.exists(os.path.join(survivor, "former"))


def test_p2_lost_host_that_returns_during_the_prompt_is_detected(
    config, survivor, ports, sockets, capfd, monkeypatch
):
    class Slow(Terminal):
        def __init__(self):
            pass

        def readline(self):
            sockets[1].listen()
            return f"127.0.0.1:{ports[0]}\n"

    monkeypatch.setattr(recover, "PROBE_S", 0.2)
    monkeypatch.setattr(sys, "stdin", Slow())
    assert main(["-c", config, *recover_args(ports)]) == 1
    assert f"127.0.0.1:{ports[1]} is not lost" in capfd.readouterr().err
    assert not os.path.exists(os.path.join(survivor, "former"))


def write_backup(path, contents):
    image = Image(contents)
    body = configurations.encode(configuration("c1", [Member("i2", "tcp://h2:8089", True)]))
    mark = SnapshotMark(Position(5, contents.applied), 1, body, image.size)
    path.write_bytes(b"".join(encode(mark, image.slices())))
    return path


@pytest.fixture
def backup(tmp_path):
    held = {b"a": (b"1", 2), b"b": (b"\xff", 40)}
    return write_backup(tmp_path / "backup", Contents(held, 41, 4, Record(41, 5, "i2", 3_000, 9_000)))


def test_p6_restore_drops_the_takeover_record(config, backup, ports, tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(recover.time, "time", lambda: 1_700_000_000.0)
    assert main(["-c", config, "restore", str(backup)]) == 0
    printed = capfd.readouterr().err
    assert "do not restore on any other host" in printed and "2023-11-14 22:13:20 UTC" in printed
    own, members, base, contents = read_data(str(tmp_path / "data"))
    assert contents.items == {b"a": (b"1", 2), b"b": (b"\xff", 40)} and contents.takeover is None
    assert members.members == (Member(own.instance, address(ports[0]), True),)
    assert base.term > 5 + 10**5 and contents.applied == base.index > 10**9


def test_restore_drops_the_restart_lock(config, tmp_path, capfd):
    held = {b"a": (b"1", 2), b"raftctl/restart": (b"tcp://h2:8089", 3)}
    path = write_backup(tmp_path / "backup", Contents(held, 3, 30))
    assert main(["-c", config, "restore", str(path)]) == 0
    restored = read_data(str(tmp_path / "data"))[3]
    assert (restored.items, restored.bytes) == ({b"a": (b"1", 2)}, 2)


def test_p3_new_cluster_keeps_the_format_level_of_its_data(config, tmp_path, monkeypatch, capfd):
    path = write_backup(tmp_path / "backup", Contents({}, 3, 0, level=2))
    data = str(tmp_path / "data")
    assert main(["-c", config, "restore", str(path)]) == 2
    assert f"{path}: format level 2 needs a newer raftctl; this one supports 1" in capfd.readouterr().err
    assert not os.path.exists(data)
    for module in (format_level, datadir):
        monkeypatch.setattr(module, "FORMAT_LEVEL", 2)
    assert main(["-c", config, "restore", str(path)]) == 0
    assert read_data(data)[0].level == 2


def test_p3_older_release_refuses_to_recover(config, survivor, ports, capfd):
    directory = open_directory(survivor, new_instance=lambda: "fresh")
    directory.adopt_level(2)
    directory.close()
    assert main(["-c", config, *recover_args(ports), "--yes"]) == 1
    assert f"{survivor}: the cluster was upgraded to format level 2" in capfd.readouterr().err
    assert main(["inspect", survivor]) == 1
    assert "was upgraded to format level 2" in capfd.readouterr().err


def test_restore_never_replaces_existing_cluster_data(config, survivor, backup, capfd):
    assert main(["-c", config, "restore", str(backup)]) == 2
    printed = capfd.readouterr().err
    assert "already belongs to cluster c1; nothing was changed" in printed and "--into-running" in printed
    assert open_directory(survivor, new_instance=lambda: "fresh").identity.instance == "i1"


def test_restore_does_not_advise_stopping_a_host_that_may_have_a_cluster(
    config, backup, sockets, capfd, monkeypatch
):
    """That host would come back with its own cluster."""
    monkeypatch.setattr(backup_and_restore, "PROBE_S", 0.2)
    sockets[1].listen()  # accepts but never responds, like a hung node
    assert main(["-c", config, "restore", str(backup)]) == 1
    message = capfd.readouterr().err
    assert "cannot determine whether" in message and "stop raftctl" not in message


def test_restore_on_a_running_node_suggests_into_running(config, survivor, backup, capfd, monkeypatch):
    monkeypatch.setattr(backup_and_restore, "LOCK_S", 0.1)
    with contextlib.closing(open_directory(survivor, new_instance=lambda: "fresh")):
        assert main(["-c", config, "restore", str(backup)]) == 6
    errors = capfd.readouterr().err
    assert "stop it first" in errors and "--into-running" in errors


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["allocate", "open"])
@pytest.mark.parametrize("code, status", [(errno.ENOSPC, 4), (errno.EROFS, 2), (errno.EACCES, 6)])
def test_write_error_is_reported_and_keeps_the_old_data(
    config, survivor, backup, ports, tmp_path, capfd, monkeypatch, operation, code, status
):
    reads = Files.open

    def fail(path, flags=os.O_RDWR, *_):
        if operation == "open" and not flags & os.O_RDWR:
            return reads(path, flags)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(Files, operation, staticmethod(fail))
    assert main(["-c", config, *recover_args(ports), "--yes"]) == status
    assert f"not written ({os.strerror(code).lower()})" in capfd.readouterr().err
    os.rename(survivor, tmp_path / "kept")
    assert main(["-c", config, "restore", str(backup)]) == status
    assert f"not written ({os.strerror(code).lower()})" in capfd.readouterr().err
    monkeypatch.undo()
    assert open_directory(str(tmp_path / "kept"), new_instance=lambda: "fresh").identity.instance == "i1"


@pytest.mark.slow
@pytest.mark.parametrize("code, status", [(errno.EDQUOT, 4), (errno.EROFS, 2), (errno.EPERM, 6)])
def test_write_errors_have_the_same_exit_status_in_all_commands(tmp_path, monkeypatch, capfd, code, status):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(backup_and_restore, "_fetch", lambda _: (FETCHED, b""))
    monkeypatch.setattr(backup_and_restore, "has_valid_checksum", lambda _: True)
    monkeypatch.setattr(fs, "write_atomic", fail)
    for args in (["backup", str(tmp_path / "b")], ["pack", "-o", str(tmp_path / "p")]):
        assert main(args) == status
        assert f"not written ({os.strerror(code).lower()})" in capfd.readouterr().err


def test_failed_restore_stops_writing(tmp_path, monkeypatch, capfd):
    pool_stopped = threading.Event()

    class Full(FakeDaemon):
        def reply(self, request):
            if request["action"] == "put" and request["key"] != "0":
                pool_stopped.wait(10)
            self.replies["put"] = {"code": "store_full"} if request.get("key") == "0" else {"revision": 9}
            return super().reply(request)

    class Pool(ThreadPoolExecutor):
        def shutdown(self, *arguments, **settings):
            pool_stopped.set()
            super().shutdown(*arguments, **settings)

    monkeypatch.setattr(backup_and_restore, "ThreadPoolExecutor", Pool)
    held = {str(number).encode(): (b"1", number + 1) for number in range(300)}
    path = write_backup(tmp_path / "backup", Contents(held, 300, 1090))
    daemon = Full(keys={"keys": [], "more": False}, status=running_status())
    assert run_with_daemon(tmp_path, capfd, daemon, "restore", "--into-running", str(path))[0] == 4
    assert 1 <= sum(request["action"] == "put" for request in daemon.requests) <= 3


def running_status(term=5, revision=1000, cluster="c1", room=1 << 19):
    return {
        "state": {"state": "LEADER", "term": term, "lastApplied": revision, "clusterId": cluster},
        "storeBytes": (1 << 20) - room,
        "storeLimit": 1 << 20,
    }


class RunningCluster(FakeDaemon):
    """Serves the store `held` (key → bytes), and adds `concurrent` right after the keys are listed."""

    def __init__(self, status, held=(), concurrent=()):
        super().__init__(status=status)
        self.held = dict(held)
        self._concurrent = dict(concurrent)

    def reply(self, request):
        if request["action"] == "keys":
            self.replies["keys"] = {"keys": sorted(self.held), "more": False}
            self.held.update(self._concurrent)
        elif request["action"] == "read":  # one key per page
            key, *rest = sorted(key for key in self.held if key > request.get("after", ""))
            entry = {
                "key": key,
                "value": base64.b64encode(self.held[key]).decode(),
                "encoding": "base64",
                "revision": 7,
            }
            self.replies["read"] = {"entries": [entry], "more": bool(rest)}
        elif request["action"] == "put" and request.get("ifAbsent") and request["key"] in self.held:
            self.replies["put"] = {"code": "compare_failed"}
        elif request["action"] == "put":
            self.held[request["key"]] = decode_value(request["value"], request.get("encoding"))
            self.replies["put"] = {"revision": 1001}
        return super().reply(request)


@pytest.mark.slow
@pytest.mark.parametrize("replace", [[], ["--replace"]])
@pytest.mark.parametrize("term, revision, exit_status", [(4, 1000, 1), (9, 40, 1), (5, 41, 0)])
def test_a_restore_into_a_cluster_that_is_behind_the_backup_is_refused(
    backup, tmp_path, capfd, replace, term, revision, exit_status
):
    daemon = RunningCluster(running_status(term, revision))
    result = run_with_daemon(tmp_path, capfd, daemon, "restore", "--into-running", *replace, str(backup))
    assert result[0] == exit_status
    assert daemon.held == ({} if exit_status else {"a": b"1", "b": b"\xff"})
    assert daemon.requests[0]["action"] == "keys", "a follower's status is current only after a read"


@pytest.mark.slow
@pytest.mark.parametrize("cluster, warns", [("c1", False), ("c2", True)])
def test_a_restore_into_another_cluster_warns_about_fencing_tokens(backup, tmp_path, capfd, cluster, warns):
    daemon = RunningCluster(running_status(cluster=cluster))
    status, _, errors = run_with_daemon(tmp_path, capfd, daemon, "restore", "--into-running", str(backup))
    assert (status, bool(errors)) == (0, warns)


@pytest.mark.slow
@pytest.mark.parametrize(
    "held, replace, needed",
    [
        ({}, [], 4),
        ({"a": b""}, [], 2),
        ({"a": b""}, ["--replace"], 3),
        ({"a": b"", "b": b"shrinks"}, ["--replace"], 1),
    ],
)
def test_online_restore_writes_nothing_unless_everything_fits(backup, tmp_path, capfd, held, replace, needed):
    command = ("restore", "--into-running", *replace, str(backup))
    too_full = RunningCluster(running_status(room=needed - 1), held)
    assert (run_with_daemon(tmp_path, capfd, too_full, *command)[0], too_full.held) == (4, held)
    fits = RunningCluster(running_status(room=needed), held)
    assert (run_with_daemon(tmp_path, capfd, fits, *command)[0], fits.held["b"]) == (0, b"\xff")


def test_online_restore_needs_no_room_for_our_own_keys(tmp_path, capfd):
    path = write_backup(tmp_path / "backup", Contents({b"raftctl/once/a": (b"1", 1)}, 1, 15))
    full = RunningCluster(running_status(room=0))
    assert run_with_daemon(tmp_path, capfd, full, "restore", "--into-running", str(path))[0] == 0
    assert full.held == {"raftctl/once/a": b"1"}


def test_replace_restores_the_users_keys_and_rewinds_none_of_our_own(tmp_path, capfd):
    ours = ["raftctl/follower", "raftctl/lock/held", "raftctl/once/ran", "raftctl/restart"]
    keys = ["app", *ours, "raftctl/lock/released", "raftctl/once/forgotten", "raftctl/once/raced"]
    held = {key.encode(): (b"old", number + 1) for number, key in enumerate(sorted(keys))}
    path = write_backup(tmp_path / "backup", Contents(held, len(keys), sum(len(key) + 3 for key in keys)))
    now = dict.fromkeys(["app", *ours], b"new")
    daemon = RunningCluster(running_status(), now, concurrent={"raftctl/once/raced": b"new"})
    assert (
        run_with_daemon(tmp_path, capfd, daemon, "restore", "--into-running", "--replace", str(path))[0] == 0
    )
    assert daemon.held == {
        **now,
        "app": b"old",
        "raftctl/once/forgotten": b"old",
        "raftctl/once/raced": b"new",
    }


@pytest.mark.parametrize("last_key, status", [(b"application/a", 4), (b"raftctl/once/a", 0)])
def test_an_offline_restore_writes_nothing_unless_the_backup_fits_the_store_limit(
    config, tmp_path, last_key, status
):
    with open(config) as file:
        limited = tmp_path / "limited.json"
        limited.write_text(json.dumps({**json.load(file), "storeLimit": "1 MiB"}))
    held = {b"%d" % number: (bytes((1 << 18) - 1), number + 1) for number in range(4)}
    held[last_key] = b"", 5
    path = write_backup(tmp_path / "backup", Contents(held, 5, (1 << 20) + len(last_key)))
    assert main(["-c", str(limited), "restore", str(path)]) == status
    assert (tmp_path / "data").exists() == (status == 0)


def test_online_restore_keeps_a_concurrently_written_key(backup, tmp_path, capfd):
    daemon = RunningCluster(running_status(), concurrent={"a": b"newer"})
    exit_status, printed, _ = run_with_daemon(
        tmp_path, capfd, daemon, "restore", "--into-running", "--json", str(backup)
    )
    assert (exit_status, json.loads(printed)) == (0, {"written": 1, "kept": 1})
    assert daemon.held == {"a": b"newer", "b": b"\xff"}


def test_a_backup_with_a_wrong_checksum_does_not_replace_the_old_file(backup, monkeypatch):
    old = backup.read_bytes()
    damaged = old[:-9] + bytes([old[-9] ^ 1]) + old[-8:]
    monkeypatch.setattr(backup_and_restore, "_fetch", lambda _: (FETCHED, damaged))
    assert main(["backup", str(backup)]) == 1
    assert backup.read_bytes() == old


def test_backup_touches_only_the_target_file(backup, tmp_path, monkeypatch):
    data = backup.read_bytes()
    monkeypatch.setattr(backup_and_restore, "_fetch", lambda _: (FETCHED, data))
    beside = tmp_path / "b.new"  # a user's file, or that of a concurrent backup
    beside.write_text("mine")
    assert main(["backup", str(tmp_path / "b")]) == 0
    assert ((tmp_path / "b").read_bytes(), beside.read_text()) == (data, "mine")


@pytest.mark.parametrize("target", ["data/b", "data/snapshots/b", "link/b"])
def test_backup_refuses_a_target_inside_a_data_directory(config, backup, tmp_path, monkeypatch, target):
    assert main(["-c", config, "restore", str(backup)]) == 0
    (tmp_path / "link").symlink_to(tmp_path / "data" / "snapshots")
    monkeypatch.setattr(backup_and_restore, "_fetch", lambda _: (FETCHED, backup.read_bytes()))
    assert main(["backup", str(tmp_path / target)]) == 2
    assert not (tmp_path / target).exists()
    assert main(["backup", str(tmp_path / "data.backup")]) == 0


def piped(data, *arguments):
    top = str(TOP)
    return subprocess.run(
        [sys.executable, "-m", "raftctl", *arguments],
        cwd=top,
        input=data,
        capture_output=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["-", "/dev/stdin"])
def test_inspect_and_restore_read_a_pipe(config, tmp_path, name):
    held = {b"%d" % number: (b"v" * 250_000, number) for number in range(1, 6)}  # more than one slice
    data = write_backup(tmp_path / "backup", Contents(held, 5, 5 * 250_001)).read_bytes()
    assert json.loads(piped(data, "inspect", "--json", name).stdout)["keys"] == 5
    assert piped(data, "inspect", name).returncode == 0
    assert piped(data, "-c", config, "restore", name).returncode == 0
    assert (tmp_path / "data" / "instance").exists()


@pytest.mark.slow
def test_a_damaged_backup_from_a_pipe_is_refused(backup):
    whole = backup.read_bytes()
    inputs = whole[:-1], whole[:-9], whole[:-9] + b"x" + whole[-8:], whole + b"x", b""
    assert [piped(data, "inspect", "-").returncode for data in inputs] == [1, 1, 1, 1, 2]


def test_only_user_files_tolerate_a_failed_directory_fsync(tmp_path, monkeypatch):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", fsync)
    output.write_file(str(tmp_path / "b"), b"data")
    assert (tmp_path / "b").read_bytes() == b"data"
    with pytest.raises(OSError):
        fs.write_atomic(str(tmp_path / "b"), b"data")


def test_a_signal_during_a_backup_leaves_no_temporary_file(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: signal.raise_signal(signal.SIGTERM))
    former = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            output.write_file(str(tmp_path / "b"), b"data")
    finally:
        signal.signal(signal.SIGTERM, former)
    assert os.listdir(tmp_path) == ["b"]


def test_inspect_shows_a_backup_without_values(backup, capfd):
    os.utime(backup, (0, 86400))
    assert main(["inspect", str(backup), "--log"]) == 0
    printed = capfd.readouterr().out
    assert "2 keys" in printed and "tcp://h2:8089" in printed and printed.endswith("40        1      b\n")
    assert "written      1970-01-02 00:00:00 UTC" in printed


@pytest.mark.parametrize("command", [["inspect"], ["restore"]])
def test_a_damaged_backup_is_refused(config, backup, tmp_path, capfd, command):
    whole = backup.read_bytes()
    for damaged in (whole[:-1], whole[:100], whole[:-9] + b"x" + whole[-8:], whole + b"x"):
        backup.write_bytes(damaged)
        assert main(["-c", config, *command, str(backup)]) == 1
        assert "is damaged" in capfd.readouterr().err
    assert not (tmp_path / "data" / "instance").exists()
