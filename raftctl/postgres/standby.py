"""The verbs `save` and `follow` (P10). Their output is the progress that `status` shows."""

from __future__ import annotations

import contextlib
import time
from typing import Callable

from raftctl.agent import programs
from raftctl.failover.database.following import NOTHING_SAVED
from raftctl.postgres import libpq, rules
from raftctl.postgres.data_directory import NoRoom, PgDirectory
from raftctl.postgres.rules import FollowMethod, PgSource, PgState
from raftctl.postgres.server import PgServer
from raftctl.postgres.unit import UnitControl
from raftctl.util.errors import RaftctlError

_STREAM_S = 3.0
_START_S = 30.0
_SOURCE_S = 3600.0
_SOURCE = """select system_identifier, left(pg_walfile_name(lsn), 8), lsn,
    encode(pg_read_binary_file('pg_wal/' || left(pg_walfile_name(lsn), 8) || '.history'), 'hex'),
    oldest, segments, pg_size_bytes(current_setting('wal_segment_size'))
    from pg_control_system(), pg_current_wal_flush_lsn() lsn,
    (select min(substr(name, 9) collate "C") oldest, count(*) segments
        from pg_ls_dir('pg_wal', true, false) name where name ~ '^[0-9A-F]{24}$') wal"""
_SIZE = "select sum(pg_database_size(oid)) from pg_database"


def _say(line: str) -> None:
    print(line, flush=True)


class PgStandby:
    """A server whose primary is on `host`, and knows it by `name`. Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer, unit: UnitControl, host: str, name: str = "") -> None:
        cluster = server.cluster
        self._server = server
        self._unit = unit
        self._directory = PgDirectory(server)
        self._host = host
        self._conninfo = (
            f"host={host} port={cluster.port} user=raftctl passfile={cluster.passfile} "
            f"application_name={name or 'raftctl'} dbname=postgres connect_timeout=4 keepalives_idle=10 "
            "tcp_user_timeout=30000"
        )
        # Only the server may use its name, or a copy would count as a synchronous standby.
        self._tool_conninfo = f"{self._conninfo} application_name=raftctl-agent"

    def _ask(self, sql: str, timeout_s: float = _SOURCE_S) -> libpq.Rows:
        with contextlib.closing(libpq.connect(self._tool_conninfo, prefers_replication=True)) as connection:
            return connection.query(sql, timeout_s)

    def _read_source(self, *, with_size: bool = False) -> PgSource:
        ((system, timeline, lsn, history, oldest, segments, size),) = self._ask(_SOURCE, _START_S)
        return PgSource(
            int(system),
            int(timeline, 16),
            bytes.fromhex(history),
            rules.parse_lsn(lsn),
            rules.segment_offset(oldest, int(size)),
            int(segments) * int(size),
            int(self._ask(_SIZE)[0][0]) if with_size else 0,
        )

    def save(self, is_unconfirmed: Callable[[], bool], *, is_rebuild: bool = False) -> str:
        """Return the path of the copy, or `NOTHING_SAVED` if no client was told of a commit in it."""
        self._keep_restore(is_rebuild=is_rebuild)
        if self._server.awaits_copy or (self._host and self._has_no_own_writes()):
            return NOTHING_SAVED
        try:
            is_optional = is_unconfirmed()
        except RaftctlError as error:
            _say(f"cannot tell which commits were confirmed: {error}")
            is_optional = False
        try:
            self._directory.check_save(is_optional=is_optional)
        except NoRoom as error:
            if not is_optional:
                raise
            _say(f"discarding only commits that were never confirmed: {error}")
            return NOTHING_SAVED
        with self._unit.held():
            self._server.stop()
            _say(f"copying {self._server.data}")
            path = self._directory.save(is_optional=is_optional)
        if is_optional:
            _say(f"commits that were never confirmed are in {path}")
        return NOTHING_SAVED if is_optional else path

    def _has_no_own_writes(self) -> bool:
        """Return True if all WAL that the primary lacks is readable, and commits or prepares nothing."""
        try:
            local = self._server.read_state()
            fork = rules.find_fork(local, self._read_source())
            if fork is None or local.is_primary or not local.timeline.lineage:
                return False
            dump = programs.read_lines(
                f"{self._server.cluster.bin}/pg_waldump",
                f"--path={self._server.data}/pg_wal",
                f"--timeline={local.timeline.number}",
                f"--start={rules.format_lsn(fork)}",
                f"--end={rules.format_lsn(local.offset)}",
                "--rmgr=Transaction",
            )
            return local.offset <= fork or not any(rules.is_write(each) for each in dump if "rmgr:" in each)
        except RaftctlError as error:
            _say(f"cannot tell which writes the primary lacks: {error}")
            return False

    def follow(self, *, may_discard: bool, is_rebuild: bool = False) -> None:
        server = self._server
        self._keep_restore(is_rebuild=is_rebuild)
        if not server.has_data or (is_rebuild and may_discard):
            return self._copy(is_rebuild=is_rebuild)
        self._directory.tidy()
        self._unit.order("start")  # `save` does not wait for that
        local = server.await_state(_START_S)
        if local is None and may_discard:
            return self._copy()
        local = local or server.read_state()
        source = self._read_source(with_size=may_discard)
        method = rules.choose_method(local, source, may_discard=may_discard)
        if method is FollowMethod.REFUSE:
            raise RaftctlError(f"the database of {self._host} does not descend from this one")
        if method is FollowMethod.REWIND:
            return self._rewind(source)
        if method is FollowMethod.COPY or not self._stream(local, source):
            return self._copy()
        return None

    def _keep_restore(self, *, is_rebuild: bool = False) -> None:
        if not is_rebuild and self._server.is_restored:
            raise RaftctlError(
                f"{self._server.data} is being restored, or is incomplete, so it is not replaced"
            )

    def _stream(self, before: PgState, source: PgSource) -> bool:
        """Point the server at the primary. Return False if it needs a copy instead."""
        server = self._server
        server.query(f"alter system set primary_conninfo = {libpq.quote(self._conninfo)}")
        server.query("alter system set primary_slot_name = ''")
        server.query("select pg_reload_conf()")
        end_s = time.monotonic() + _STREAM_S
        local = before
        while time.monotonic() < end_s:
            time.sleep(0.02)
            local = server.read_state()
            is_level = local.timeline.number == source.timeline and local.offset >= source.offset
            if local.offset > before.offset or is_level:
                return True
        if rules.may_copy_instead(local, source):
            return False
        raise RaftctlError(
            f"PostgreSQL receives nothing from {self._host}; see its log in /var/log/postgresql"
        )

    def _run_tool(self, name: str, *arguments: str) -> None:
        tool = f"{self._server.cluster.bin}/{name}"
        for line in programs.read_lines(tool, "-D", self._directory.new, "--progress", *arguments):
            _say(line)

    def _fetch_copy(self) -> None:
        if self._ask("select from pg_tablespace offset 2"):
            raise RaftctlError("cannot copy a database that has tablespaces")
        was_restored = self._server.is_restored
        self._directory.clear_new()
        try:
            self._directory.require_room(int(self._ask(_SIZE)[0][0]))
            self._run_tool(
                "pg_basebackup", "-w", "-d", self._tool_conninfo, "--checkpoint=fast", "--no-manifest"
            )
            self._keep_restore(is_rebuild=was_restored)  # one may have begun during the copy
        except BaseException:
            self._directory.discard_new()
            raise

    def _copy(self, *, is_rebuild: bool = False) -> None:
        self._fetch_copy()
        with self._unit.held():
            self._server.stop()
            if is_rebuild:  # it has streamed past the copy, and may have those writes alone by now
                self._read_source()
            self._directory.install(self._conninfo)
        self._unit.order("start")

    def _rewind(self, source: PgSource) -> None:
        self._directory.require_room(source.wal_bytes)
        self._ask("checkpoint")  # pg_rewind takes the source's timeline from its last checkpoint
        with self._unit.held():
            self._server.stop()
            self._directory.set_aside()
            try:
                self._run_tool("pg_rewind", f"--source-server={self._tool_conninfo}", "--no-ensure-shutdown")
            except RaftctlError as error:
                _say(f"{error}; copying instead")
                self._fetch_copy()
            self._directory.install(self._conninfo)
        self._unit.order("start")
