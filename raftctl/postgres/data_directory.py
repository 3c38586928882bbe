"""Saves and replaces the data directory, so that a kill at any step loses nothing (P10).

DATA is either usable or absent. A copy or a rewind works on DATA.new, and a saved copy is DATA.saving until
it is durable. Meanwhile the host's own files, such as its TLS key, wait in DATA.old. DATA.unconfirmed is an
optional copy, of commits that no client was told of. It yields to the next one, and to any need for room.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import sys
import time

from raftctl.agent import programs
from raftctl.agent.files import read_text
from raftctl.postgres import rules
from raftctl.postgres.server import PgServer
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import sync_directory, write_atomic

AUTO_CONF = "postgresql.auto.conf"
# A saved copy is a cluster of its own, which neither follows nor archives.
_SAVED_SETTINGS = {"listen_addresses": "''", "port": "5499", "allow_in_place_tablespaces": "on"}
_NOT_SAVED = ("pg_wal", "pg_replslot", "standby.signal", "recovery.signal", "postmaster.pid")
# For the database, and for whatever else uses the file system.
_RESERVE_BYTES = 100_000_000


class NoRoom(RaftctlError):
    """The file system is too full for a copy."""


def remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        (shutil.rmtree if os.path.isdir(path) and not os.path.islink(path) else os.unlink)(path)


def _list(directory: str) -> list[str]:
    return sorted(os.listdir(directory)) if os.path.isdir(directory) else []


def _measure(path: str) -> int:
    with contextlib.suppress(FileNotFoundError):  # the server is running
        if os.path.isdir(path):
            return sum(_measure(f"{path}/{name}") for name in os.listdir(path))
        return os.stat(path).st_size
    return 0


class PgDirectory:
    """Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer) -> None:
        self._server = server
        self._data = server.data
        self._parent = os.path.dirname(server.data)
        self._old = f"{server.data}.old"
        self._saving = f"{server.data}.saving"
        self._optional = f"{server.data}.unconfirmed"
        self.new = f"{server.data}.new"

    def require_room(self, size: int) -> None:
        needed = size + size // 20 + _RESERVE_BYTES
        if shutil.disk_usage(self._parent).free <= needed:
            self._remove_optional()
        free = shutil.disk_usage(self._parent).free
        if free <= needed:
            raise NoRoom(
                f"no room in {self._parent} for a copy of {size // 10**6} MB; {free // 10**6} MB are free"
            )

    # --- saved copies

    def _remove_optional(self) -> None:
        if os.path.exists(self._optional):
            remove(self._saving)
            self._rename(self._optional, self._saving)  # or a part of it could pass for the whole
            remove(self._saving)

    def check_save(self, *, is_optional: bool = False) -> None:
        """An optional copy must leave the database room to double."""
        remove(self._saving)
        if is_optional:
            self._remove_optional()
        size = sum(map(_measure, (*self._find_saved_files(), *self._find_needed_wal())))
        self.require_room(2 * size if is_optional else size)

    def _find_saved_files(self) -> list[str]:
        names = (name for name in os.listdir(self._data) if name not in _NOT_SAVED)
        return [f"{self._data}/{name}" for name in names if not rules.is_host_file(name)]

    def _read_control(self) -> dict[str, str]:
        """Return {} if the control file is damaged."""
        with contextlib.suppress(RaftctlError):
            control = self._server.read_control()
            if not {"WARNING", "pg_controldata"} & control.keys():  # how its versions begin a warning
                return control
        return {}

    def _find_needed_wal(self) -> list[str]:
        """Return the WAL from the last checkpoint on, without the files that await their reuse."""
        wal = f"{self._data}/pg_wal"
        control = self._read_control()
        if not control:
            return [f"{wal}/{name}" for name in _list(wal) if name != "archive_status"]
        size = int(control["Bytes per WAL segment"])
        redo = rules.parse_lsn(control["Latest checkpoint's REDO location"])
        first = 0 if os.path.exists(f"{self._data}/backup_label") else redo - redo % size
        needed = []
        for name in _list(wal):
            start = rules.segment_offset(name, size) if rules.is_segment(name) else -1
            with contextlib.suppress(FileNotFoundError):
                if name.endswith(".history") or (start >= first and _read_start(f"{wal}/{name}") == start):
                    needed.append(f"{wal}/{name}")
        return needed

    def save(self, *, is_optional: bool = False) -> str:
        """Copy the data of the stopped server, and return the path of the copy."""
        saving = self._saving
        try:
            for name in "", "/pg_wal", "/pg_wal/archive_status", "/pg_replslot":
                os.mkdir(saving + name, 0o700)
            _copy(self._find_saved_files(), saving)
            _copy(self._find_needed_wal(), f"{saving}/pg_wal")
            settings = {**_SAVED_SETTINGS, **(self._server.read_limits() if self._read_control() else {})}
            for name, text in {
                "postgresql.conf": "".join(f"{key} = {value}\n" for key, value in settings.items()),
                "pg_hba.conf": "local all postgres peer\n",
                f"{AUTO_CONF}.saved": read_text(f"{self._data}/{AUTO_CONF}"),
            }.items():
                write_atomic(f"{saving}/{name}", os.fsencode(text))
            programs.run("sync", "--file-system", saving)
            seconds, milliseconds = divmod(time.time_ns() // 10**6, 1000)
            stamp = time.strftime("%Y%m%dT%H%M%S", time.gmtime(seconds))
            saved = self._optional if is_optional else f"{self._data}.saved-{stamp}.{milliseconds:03}Z"
            self._rename(saving, saved)
        finally:
            remove(saving)
        return saved

    # --- replacing the data

    def tidy(self) -> None:
        """Remove what an interrupted verb has left beside data that is usable."""
        for path in self.new, self._old, self._saving:
            remove(path)

    def clear_new(self) -> None:
        """Leave DATA.new empty. Without DATA, it may have the host's files, and must go on existing."""
        if not self._server.has_data:
            self._keep_host_files()
        os.makedirs(self.new, 0o700, exist_ok=True)
        for name in _list(self.new):
            remove(f"{self.new}/{name}")

    def discard_new(self) -> None:
        if self._server.has_data:
            self.tidy()
        else:
            self.clear_new()

    def set_aside(self) -> None:
        """Make the data of the stopped server DATA.new, for a rewind."""
        self.tidy()
        self._rename(self._data, self.new)
        self._keep_host_files()

    def _keep_host_files(self) -> None:
        os.makedirs(self._old, 0o700, exist_ok=True)
        for name in filter(rules.is_host_file, _list(self.new)):
            if not os.path.lexists(f"{self._old}/{name}"):
                self._rename(f"{self.new}/{name}", f"{self._old}/{name}")

    def install(self, conninfo: str) -> None:
        """Make DATA.new the data of the stopped server, as a standby of `conninfo`."""
        new = self.new
        if self._server.has_data:
            remove(self._old)
            self._rename(self._data, self._old)
        elif os.path.exists(self._data):
            os.rmdir(self._data)  # or the copy would be moved into it
        texts = (read_text(f"{each}/{AUTO_CONF}") for each in (new, self._old))
        source = f"primary_conninfo = '{conninfo}'\nprimary_slot_name = ''"
        write_atomic(f"{new}/{AUTO_CONF}", os.fsencode(rules.merge_settings(*texts, source)))
        for name in _list(new):
            if name == "recovery.signal" or name.startswith("raftctl."):
                remove(f"{new}/{name}")
        for name in filter(rules.is_host_file, _list(self._old)):
            if name != AUTO_CONF:
                remove(f"{new}/{name}")
                self._rename(f"{self._old}/{name}", f"{new}/{name}")
        write_atomic(f"{new}/standby.signal", b"")
        self._rename(new, self._data)
        remove(self._old)

    @staticmethod
    def _rename(source: str, target: str) -> None:
        try:
            os.rename(source, target)
        except OSError as error:
            if error.errno != errno.EXDEV:  # overlayfs cannot rename a directory of its image
                raise
            shutil.move(source, target)
        sync_directory(os.path.dirname(target))


def _read_start(segment: str) -> int:
    """Return the offset that the first page of a WAL file names; see XLogPageHeaderData."""
    with open(segment, "rb") as file:
        return int.from_bytes(file.read(16)[8:], sys.byteorder)


def _copy(paths: list[str], directory: str) -> None:
    # -L includes whatever has been moved elsewhere, such as a tablespace.
    for start in range(0, len(paths), 1000):
        programs.run("cp", "-RLp", "--reflink=auto", *paths[start : start + 1000], directory)
