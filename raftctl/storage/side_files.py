"""The `join`, `peers`, `restart` and `drained` files, and the reader for a data directory's small files."""

from __future__ import annotations

import errno
import json
import logging
import os
import threading
from typing import Callable, NamedTuple, TypedDict, TypeVar

from raftctl.raft.messages import is_id
from raftctl.storage.disk_io import SYSTEM, DataFileError, Files, disk_fault, guarded, read_file
from raftctl.util import codec
from raftctl.util.addresses import parse
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason, remove_file, sync_directory, write_atomic

_log = logging.getLogger(__name__)

Value = TypeVar("Value")

LIMIT = 64 << 10


def read(
    data_dir: str, name: str, decode: Callable[[bytes], Value], files: Files = SYSTEM, *, hint: str = ""
) -> Value | None:
    """Read and decode the file `name`. Return None if it is missing.

    `decode` raises `ValueError` or `RaftctlError` for corrupt content. Given a `hint`, corruption raises
    `DataFileError` with that hint; otherwise the file is ignored with a warning. I/O errors always raise
    `DataFileError`.
    """
    path = os.path.join(data_dir, name)
    try:
        raw = read_file(files, path, LIMIT + 1)
        if len(raw) > LIMIT:
            raise ValueError(f"larger than {LIMIT} bytes")
        return decode(raw)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RaftctlError, RecursionError) as error:
        if isinstance(error, OSError) and error.errno != errno.ENXIO:
            raise disk_fault(path, "reading", error) from error  # the content may be intact
        why = reason(error) if isinstance(error, OSError) else error
        if hint:
            raise DataFileError(path, f"is damaged ({why})", hint) from error
        _log.warning("%s is damaged (%s); ignoring it", path, why)
        return None


class JoinTarget(NamedTuple):
    """The contents of `join`: the member at `address` has admitted this node to its cluster as `instance`.

    Writing the file commits the move. The old data is untouched before that, and any later start completes
    it.
    """

    address: str
    instance: str


def write_join_target(data_dir: str, target: JoinTarget, files: Files = SYSTEM) -> None:
    """Durably write `join`. On failure, remove it and raise `OSError`."""
    try:
        data = f"{target.address}\n{target.instance}\n".encode("ascii")
        files.write_atomic(os.path.join(data_dir, "join"), data)
    except OSError:
        remove_join_target(data_dir, files)  # only the last sync may have failed
        raise


def read_join_target(data_dir: str, files: Files = SYSTEM, *, in_cluster: bool = False) -> JoinTarget | None:
    """Read `join`, or return None if there is none. Raises `DiskError`.

    A corrupt file is ignored only if the node is already `in_cluster`. Otherwise the node would bootstrap a
    new cluster.
    """
    hint = "" if in_cluster else 'remove it, and set "join" to a member in the configuration'
    return read(data_dir, "join", _decode_join_target, files, hint=hint)


def _decode_join_target(raw: bytes) -> JoinTarget:
    address, instance = raw.decode("ascii").splitlines()
    if str(parse(address)) != address or not is_id(instance):
        raise ValueError("invalid member address or instance ID")
    return JoinTarget(address, instance)


def remove_join_target(data_dir: str, files: Files = SYSTEM) -> None:
    """Durably remove `join`, if it exists.

    If it outlived a wipe of the other data, the same instance would restart having forgotten its votes.
    """
    path = os.path.join(data_dir, "join")
    with guarded(path, "removing"):
        try:
            files.unlink(path)
        except FileNotFoundError:
            return
        files.sync_directory(data_dir)


class _PeerAddresses(TypedDict):
    address: str
    ip: list[str]
    port: int


class PeerRecord(_PeerAddresses, total=False):
    """An entry of `peers`: another member's address, its resolved IP addresses and, if known, its name."""

    name: str
    second: list[str]  # this host's IP address on the second network, and then the member's


def write_peers(data_dir: str, endpoints: list[PeerRecord], files: Files = SYSTEM) -> None:
    """Atomically replace `peers`. Raises `OSError`.

    `after-stop` needs the cached addresses to send RELEASE without a DNS lookup, which could hang (P4).
    Without them the peers wait for their timeout.
    """
    files.write_atomic(os.path.join(data_dir, "peers"), json.dumps(endpoints).encode("ascii"))


def read_peers(data_dir: str, files: Files = SYSTEM) -> list[PeerRecord]:
    """Read `peers`, or return [] if it is missing or corrupt. Raises `DiskError`."""
    return read(data_dir, "peers", _decode_peers, files) or []


def _decode_peers(raw: bytes) -> list[PeerRecord]:
    found = json.loads(raw)
    if not isinstance(found, list) or not all(map(_is_endpoint, found)):
        raise ValueError("not a list of endpoints")
    return found


def _is_endpoint(item: object) -> bool:
    return (
        isinstance(item, dict)
        and type(item.get("address")) is str
        and type(item.get("port")) is int
        and type(item.get("name", "")) is str
        and isinstance(item.get("ip"), list)
        and isinstance(second := item.get("second", ["", ""]), list)
        and len(second) == 2
        and all(type(ip) is str for ip in (*item["ip"], *second))
    )


class RestartRecord(NamedTuple):
    """The contents of `restart`: the node as it was just before its last rolling restart."""

    revision: int  # of the restart lock; the record says nothing about any other revision
    incarnation: int
    was_healthy: bool
    had_resources: bool


def write_restart_record(data_dir: str, record: RestartRecord) -> None:
    """Atomically replace `restart`. Raises `OSError`."""
    # Root writes the file, and the node may run as another user.
    write_atomic(os.path.join(data_dir, "restart"), json.dumps(codec.encode(record)).encode(), mode=0o644)


def read_restart_record(data_dir: str) -> RestartRecord | None:
    """Read `restart`, or return None if it is missing. Raises `DiskError`."""
    return read(
        data_dir, "restart", lambda raw: codec.decode(RestartRecord, json.loads(raw)), hint="remove it"
    )


class DrainMarker:
    """The empty file `drained`, which makes a drain survive restarts. `is_on` mirrors it. Thread-safe."""

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(data_dir, "drained")
        self._lock = threading.Lock()
        self.is_on = _may_exist(self._path)

    def set(self, is_on: bool) -> None:
        """Create or remove the file durably; raise `OSError` if the change may not have reached the disk."""
        with self._lock:
            if is_on:
                write_atomic(self._path, b"")
            elif self.is_on:
                remove_file(self._path)  # an operator may have done that by hand, with the same effect
                sync_directory(os.path.dirname(self._path))
            self.is_on = is_on


def _may_exist(path: str) -> bool:
    """Return False only if `path` definitely does not exist, so that an error never cancels a drain."""
    try:
        os.stat(path)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return True
