"""Inputs for the file parsers, and the functions that read them as the daemon and the commands do.

Each reader suppresses exactly the exceptions that its parser documents.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import shutil
import struct
import zlib
from pathlib import Path
from random import Random
from unittest import mock

from support.keys import KEY_A, KEY_B

from fuzz.mutators import mutate, mutate_bytes, mutate_one, mutations_of
from fuzz.samples import ADDRESS, CLUSTER_ID, ENTRIES, INSTANCE, MARK, MEMBERS, STORE, as_json
from raftctl.cli.cluster import history
from raftctl.cli.data import inspect
from raftctl.cli.install import unit_file
from raftctl.cluster.peers import admission
from raftctl.config import installed_unit, interpreter, loader, locate, own_address, secret_file
from raftctl.failover import journal, model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.ipc import PeerEndpoint
from raftctl.raft.messages import ORIGIN, HardState, Write
from raftctl.server.startup import open_data
from raftctl.storage import (
    datadir,
    datadir_origin,
    history_file,
    side_files,
    snapshots,
    wal_records,
    wal_recovery,
)
from raftctl.storage.disk_io import Files
from raftctl.supervisor.peer_notify import usable_endpoints
from raftctl.util import codec
from raftctl.util.errors import DiskError, Malformed, ProtocolError, RaftctlError, UsageError
from raftctl.util.member_names import member_name
from raftctl.util.process_id import Group
from raftctl.util.secret import Secret


def _write(path: Path, data: bytes) -> str:
    path.parent.mkdir(0o700, exist_ok=True)
    path.touch(0o600)
    path.write_bytes(data)
    return str(path)


# --- configuration

_HOOK = {"run": "/bin/true 'an argument'", "timeout": "5 seconds"}
_NODE = {
    "address": "tcp://127.0.0.1:8089",
    "listen": "127.0.0.1",
    "command_port": 8090,
    "command_host": "[::1]",
    "http": "127.0.0.1:8091",
    "httpHosts": ["db.example.org"],
    "name": "h1",
    "heartbeat": "50 ms",
    "election min": 500,
    "election max": "1.5 seconds",
    "takeover delay": "1 minute",
    "dataDir": "data",
    "logFile": "log",
    "logLevel": "debug",
    "services": ["app.service"],
    "priority": 5,
    "preempt": True,
    "preempt delay": "10 s",
    "storeLimit": "16 MiB",
    "serviceName": "raftctl",
    "description": "A cluster",
    "user": "root",
    "hardened": True,
    "events": {"leader": _HOOK, "follower": "/bin/true"},
    "check": [_HOOK],
    "monitor": _HOOK,
    "fence": _HOOK,
}
CONFIGURATIONS = tuple(
    map(
        as_json,
        (
            _NODE,
            {
                "clusterNodes": ["10.0.0.1", "10.0.0.2:8089"],
                "witness": "tcp://[fd00::3]:8089",
                "insecure": True,
                "priorities": {"10.0.0.1": 2},
                "vip": [
                    "10.0.0.9/24",
                    {"address": "10.0.0.8", "label": "eth0:1"},
                    {"address": "fd00::9/64", "dev": "eth0"},
                ],
            },
            {
                "dataDir": "data",
                "nodes": [
                    {"address": "127.0.0.1:8089"},
                    {"address": "127.0.0.1:8090", "join": "127.0.0.1:8089"},
                ],
            },
        ),
    )
)


def load_configuration(path: str):
    return loader.load(path, environ={"HOME": "/"}, bind_problem=own_address.assume("127.0.0.1", "10.0.0.1"))


def read_configuration(directory: Path, data: bytes) -> None:
    path = _write(directory / "config.json", data)
    with contextlib.suppress(UsageError):
        unit_file.render(load_configuration(path), None, ["/usr/bin/raftctl"])


def locate_node(directory: Path, data: bytes) -> None:
    path = _write(directory / "config.json", data)
    locate.secret_file(path)
    with contextlib.suppress(UsageError):
        for choice in locate.choices(path, {}):
            found = locate.locate(path, {"HOME": "/"}, choice)
            if found:
                installed_unit.start_hint(found.moved_to(found.data_dir))


def secret(rng: Random) -> bytes:
    if rng.random() < 0.3:
        return mutate_bytes(rng, KEY_A.pem + KEY_B.pem)
    return b"".join(rng.sample([Secret(*mutate_one(rng, KEY_A)).pem, rng.choice((b"", KEY_B.pem))], 2))


def read_secret(directory: Path, data: bytes) -> None:
    with contextlib.suppress(UsageError):
        secret_file.read_secrets(_write(directory / "secret", data), for_client=False)


def unit(rng: Random) -> bytes:
    command = '/usr/bin/python3 /usr/bin/raftctl -c "/etc/a b/config.json"'
    lines = (
        f"# for /etc/a b/config.json --node {ADDRESS}",
        "User=raftctl",
        f"ExecStart={command} start",
        f"ExecStopPost={command} after-stop --data-dir /var/lib/100%%",
    )
    return b"\n".join([installed_unit.MARKER.encode(), *mutate_one(rng, [line.encode() for line in lines])])


def read_unit(directory: Path, data: bytes) -> None:
    _write(directory / "raftctl.service", data)
    for text in installed_unit.read_units(str(directory)).values():
        installed_unit.missing_program(text)
        unit_file.orphaned_data_hint(text, [str(directory)], "/etc/a b/config.json")


script = mutations_of(b"#!/bin/sh -e\n", b"#!/usr/bin/env -S A=b sh -e\n")


def read_script(directory: Path, data: bytes) -> None:
    with contextlib.suppress(ValueError):
        interpreter.read_interpreter(_write(directory / "hook", data))


# --- the log, snapshots and `instance`. Most cases have valid checksums, to reach the parser behind them.

_IDENTITY = datadir.DirectoryIdentity(CLUSTER_ID, INSTANCE, 1, "boot", 1, 2)
_SEGMENT_HEADER = wal_records.encode_segment(wal_records.Segment(INSTANCE, 1, ORIGIN, 0)).rstrip(b"\0")
_WRITES = (
    Write(
        1, HardState(1, INSTANCE), ENTRIES[:2], admission.encode({INSTANCE: admission.Seen(1, "start", 1, 1)})
    ),
    Write(2, None, ENTRIES[2:]),
)
_RECORDS = [b"".join(wal_records.encode_items(write)) for write in _WRITES]


def _with_crc(data: bytes) -> bytes:
    return data + struct.pack("!I", zlib.crc32(data))


def _seal_segment(header: bytes, committed: bytes, *records: bytes) -> bytes:
    data = _with_crc(header.ljust(wal_records.SECTOR, b"\0")[: wal_records.SECTOR - 4])
    previous = data[-4:]
    for items in records:
        body = items + bytes(-len(items) % wal_records.HEAD_SIZE)
        head = _with_crc(
            struct.pack(
                "!4sII4s8sI",
                wal_records.BATCH,
                len(items),
                wal_records.zero_sectors(body, len(data)),
                previous,
                committed,
                zlib.crc32(body),
            )
        )
        data = data + head + body
        previous = head[-4:]
    return data + bytes(2 * wal_records.SECTOR)


_SEGMENT_PARTS = (_SEGMENT_HEADER[:-4].rstrip(b"\0"), bytes(8), *_RECORDS)
SEGMENT = _seal_segment(*_SEGMENT_PARTS)


def segment(rng: Random) -> bytes:
    return mutate(rng, SEGMENT) if rng.random() < 0.2 else _seal_segment(*mutate_one(rng, _SEGMENT_PARTS))


def _seal_snapshot(numbers: bytes, members: bytes, store: bytes) -> bytes:
    head = struct.pack(
        "!16sI24sQI", snapshots.MAGIC, snapshots.FORMAT_VERSION, numbers, len(store), len(members)
    )
    return _with_crc(_with_crc(head + members) + store)


_SNAPSHOT_PARTS = (struct.pack("!QQQ", *MARK.position, MARK.configuration_index), MEMBERS, STORE)
SNAPSHOT = _seal_snapshot(*_SNAPSHOT_PARTS)


def snapshot(rng: Random) -> bytes:
    return mutate(rng, SNAPSHOT) if rng.random() < 0.2 else _seal_snapshot(*mutate_one(rng, _SNAPSHOT_PARTS))


INSTANCE_FILE = datadir.encode_identity(_IDENTITY)


def instance(rng: Random) -> bytes:
    data = mutate(rng, INSTANCE_FILE)
    with contextlib.suppress(ValueError, RecursionError, AttributeError):  # there is no object to sign
        fields = {name: value for name, value in json.loads(data).items() if name != "crc"}
        return datadir._as_json(fields) if rng.random() < 0.9 else data
    return data


class _FastFiles(Files):
    """Neither syncs nor preallocates, which would take most of the time."""

    def sync(self, *_: object) -> None:
        pass

    sync_directory = allocate = sync

    def write_atomic(self, path: str, data: bytes) -> None:
        Path(path).write_bytes(data)


def write_data_directory(directory: Path, **replaced: bytes) -> str:
    """Create a data directory in which the `instance`, `segment` or `snapshot` file is replaced."""
    top = directory / "data"
    shutil.rmtree(top, ignore_errors=True)
    _write(top / "instance", replaced.get("instance", INSTANCE_FILE))
    _write(top / "log" / wal_recovery.segment_name(1), replaced.get("segment", SEGMENT))
    _write(top / "snapshots" / snapshots.name_of(MARK), replaced.get("snapshot", SNAPSHOT))
    return str(top)


def start_from(path: str) -> None:
    """Open the data directory `path` as a starting node does."""
    files = _FastFiles()
    with contextlib.closing(datadir.open_directory(path, new_instance=lambda: INSTANCE, files=files)) as held:
        before = set(os.listdir("/proc/self/fd"))
        try:
            open_data(held, files)
        finally:
            # A node exits if it cannot open its data, so `open_data` does not close its files.
            for name in set(os.listdir("/proc/self/fd")) - before:
                with contextlib.suppress(OSError):  # the descriptor of the listing itself
                    os.close(int(name))


def read_data_file(name: str):
    def read(directory: Path, data: bytes) -> None:
        path = write_data_directory(directory, **{name: data})
        _inspect(path)
        with contextlib.suppress(DiskError):
            wal_recovery.read_term(os.path.join(path, "log"), INSTANCE)
        with contextlib.suppress(DiskError):
            start_from(path)

    return read


def read_backup(directory: Path, data: bytes) -> None:
    _inspect(_write(directory / "backup", data))
    with contextlib.suppress(Malformed):
        snapshots.read_stream(io.BytesIO(data).read)


def _inspect(path: str) -> None:
    # `inspect` pauses and reads damaged data again, in case a running node was writing it.
    with mock.patch("raftctl.storage.reader._PAUSE_S", 0), mock.patch("raftctl.cli.output.write", len):
        for wants_json in (False, True):
            with contextlib.suppress(RaftctlError):
                inspect.run(argparse.Namespace(dir=path, node=None, log=True, json=wants_json))


# --- the small files of a data directory

_SCRIPT = model.Script(("/bin/true", "argument"), 10**9)
_RESOURCE = model.Resource(model.Kind.SCRIPT, "hooks", 10**9, _SCRIPT, _SCRIPT, ("10.0.0.9",))
resource_journal = mutations_of(
    journal.encode_journal(
        model.Journal(
            INSTANCE, 5, 1, 1.5, (_RESOURCE,), (Group(100, 200),), Cause(Reason.STOP_FAILED, "hooks", "text")
        )
    )
)


def read_journal(directory: Path, data: bytes) -> None:
    _write(directory / datadir.JOURNAL_FILE, data)
    journal.encode_journal(journal.peek_journal(datadir.read_journal(str(directory))))


join_file = mutations_of(f"{ADDRESS}\n{INSTANCE}\n".encode())


def read_join_file(directory: Path, data: bytes) -> None:
    shutil.rmtree(directory / "data", ignore_errors=True)
    with contextlib.suppress(DiskError):
        start_from(os.path.dirname(_write(directory / "data" / "join", data)))


origin_file = mutations_of(f"/etc/raftctl/config.json\n{ADDRESS}".encode())


def read_origin_file(directory: Path, data: bytes) -> None:
    _write(directory / "origin", data)
    datadir_origin.read_origin(str(directory))


peers_file = mutations_of(as_json([{"address": ADDRESS, "ip": ["127.0.0.1", "::1"], "port": 9, "name": "h"}]))


def read_peers_file(directory: Path, data: bytes) -> None:
    _write(directory / "peers", data)
    peers = side_files.read_peers(str(directory))
    with contextlib.suppress(ProtocolError):
        usable_endpoints([PeerEndpoint(peer["address"], tuple(peer["ip"]), peer["port"]) for peer in peers])


_EVENTS = [
    HistoryEntry("2026-01-02 03:04:05.678", event, 2, ADDRESS, "text", Reason.CRASHED, "root", 1, 1)
    for event in (HistoryEvent.ELECTED, HistoryEvent.EXITED, HistoryEvent.LEAD_STARTED)
]


def history_lines(rng: Random) -> bytes:
    return b"\n".join(mutate_one(rng, [as_json(codec.encode(entry)) for entry in _EVENTS]))


def read_history(directory: Path, data: bytes) -> None:
    path = _write(directory / "history", data)
    history_file.append_entries(path, _EVENTS[:1])
    history.describe(history_file.read(path, 10), lambda address: member_name(address, {}))
