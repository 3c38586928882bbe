"""The local PostgreSQL server, and the verbs `position`, `promote` and `demote` (P10)."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import stat
import struct
import threading
import time
from collections.abc import Iterator
from typing import Callable, Generic, NamedTuple, TypeVar

from raftctl.agent import programs
from raftctl.agent.files import read_bytes, read_text
from raftctl.failover.database.rules import RESTORED
from raftctl.postgres import libpq, rules
from raftctl.postgres.layout import PLANNED_MS, UNPLANNED_MS, PgCluster
from raftctl.postgres.libpq import TIMEOUT_S, PgConnection, QueryError, Rows
from raftctl.postgres.rules import PgState, PgTimeline
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import sync_directory, write_atomic
from raftctl.util.installation import read_resource

T = TypeVar("T")

EMPTY = "replica empty"
# A promotion waits this long for the readers that hold up the replay.
_READERS_S = 0.3
_PROMOTION_S = 3600.0
# After this long, `demote.sh` takes over a planned stop, with its own time limits.
_QUICK_STOP_S = 0.9
# The start of pg_control in these versions of its format, up to the latest checkpoint; see pg_control.h.
_CONTROL = struct.Struct("@QIIiqQ")
_CONTROL_VERSIONS = range(1300, 1801)
_SHUT_DOWN = 1
_IN_PRODUCTION = 6
_CONSUMERS = "select active_pid from pg_replication_slots where database > '' and active"
# Some file systems record times only to the second.
_SETTLED_NS = 2_000_000_000
# The session ends by itself if raftctl is frozen, because a smart shutdown would wait for it.
_OWN_SESSION = (
    "set idle_session_timeout = '5s'; set log_statement = none; set log_min_duration_statement = -1; "
    "set log_duration = off"
)
# After a start, the offset is too low until the server has replayed its own WAL. A promotion does not wait
# for recovery_min_apply_delay.
_STATE = """select case
    when not pg_is_in_recovery() then 'primary'
    when pg_is_wal_replay_paused() then 'paused'
    when pg_last_wal_receive_lsn() is not null or exists (select from pg_stat_get_activity(null)
        where wait_event = 'RecoveryRetrieveRetryInterval') then 'replica' end,
    case when pg_is_in_recovery() then greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
        else pg_current_wal_flush_lsn() end,
    case when pg_is_in_recovery() and current_setting('recovery_min_apply_delay') = '0'
        then pg_last_wal_replay_lsn() end"""
_TARGET = "select from pg_settings where name ~ '^recovery_target(_(lsn|name|time|xid))?$' and setting <> ''"
# Objects that initdb has not created have an OID of at least 16384.
_MADE = """select from (select oid from pg_database union select oid from pg_roles where rolname <> 'raftctl'
    union select objid from pg_depend union select oid from pg_namespace
    union select oid from pg_largeobject_metadata) made where oid >= 16384 limit 1"""


class Postmaster(NamedTuple):
    pid: int
    port: str
    socket: str
    phase: str


class NeedsRestart(RaftctlError):
    """A replica is of no use until it is restarted."""


class DirectoryCache(Generic[T]):
    """Calls `read` for a directory only if its entries may have changed."""

    def __init__(self, read: Callable[[str], T]) -> None:
        self._read = read
        self._known: dict[str, tuple[object, T]] = {}

    def get(self, path: str) -> T:
        found = os.stat(path)
        version = found.st_ino, found.st_mtime_ns
        known = self._known.get(path)
        if known is None or known[0] != version:
            is_settled = abs(time.time_ns() - found.st_mtime_ns) > _SETTLED_NS
            known = self._known[path] = version if is_settled else None, self._read(path)
        return known[1]

    def keep_only(self, paths: list[str]) -> None:
        self._known = {path: self._known[path] for path in paths if path in self._known}


def _read_timeline(wal: str) -> PgTimeline:
    number = rules.find_timeline(os.listdir(wal))
    return PgTimeline(
        number, rules.find_lineage(read_bytes(f"{wal}/{number:08X}.history")) if number > 1 else b""
    )


class PgServer:
    """Keeps one connection, which holds no snapshot. Thread-safe; raises `RaftctlError` or `OSError`."""

    def __init__(self, cluster: PgCluster) -> None:
        self.cluster = cluster
        self.data = cluster.data
        self._demote_script = read_resource("postgres/demote.sh").decode()
        self._lock = threading.RLock()
        self._connection: PgConnection | None = None
        self._system = 0
        self._restored_pid = 0  # a server that has been seen at the end of its restore
        self.promotion_marker = f"{self.data}/raftctl.promoting"
        self._restore_marker = f"{self.data}/raftctl.restored"  # from `start.sh`
        self._timelines = DirectoryCache(_read_timeline)

    # --- files and processes

    @property
    def has_data(self) -> bool:
        with contextlib.suppress(FileNotFoundError), os.scandir(self.data) as entries:
            return any(entries)
        return False

    @property
    def awaits_copy(self) -> bool:
        """Whether it has been started without data, or a rewind has moved that aside."""
        return os.path.exists(f"{self.data}.new") and not self.has_data

    @property
    def is_restored(self) -> bool:
        """Whether the data is from a restore that is under way, or awaits the operator's choice."""
        names = os.listdir(self.data) if os.path.isdir(self.data) else []
        return rules.is_restore(names, has_control_file=os.path.exists(f"{self.data}/global/pg_control"))

    def accept_restore(self) -> None:
        if os.path.exists(self._restore_marker):
            os.unlink(self._restore_marker)
            sync_directory(self.data)

    def find_postmaster(self) -> Postmaster | None:
        pid, _, _, port, socket, _, _, phase, *_ = (
            read_text(f"{self.data}/postmaster.pid").split("\n") + [""] * 8
        )
        with contextlib.suppress(OSError):  # the file is stale, and its process is gone or another user's
            if (
                os.path.samefile(f"/proc/{pid}/cwd", self.data)
                and read_text(f"/proc/{pid}/comm") == "postgres\n"
            ):
                return Postmaster(int(pid), port, socket, phase.strip())
        return None

    def read_control(self) -> dict[str, str]:
        lines = programs.run(f"{self.cluster.bin}/pg_controldata", self.data)
        return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}

    def read_limits(self) -> dict[str, str]:
        """Return the settings of which a standby needs as much as its primary."""
        found = (
            (re.fullmatch(r"(max_\w+) setting", name), value) for name, value in self.read_control().items()
        )
        return {name[1].replace("xact", "transaction"): value for name, value in found if name}

    def stop(self) -> None:
        """Stop a server that was started outside its unit."""
        if not self.find_postmaster():
            return  # pg_ctl would signal any process that a stale file names
        try:
            programs.run(f"{self.cluster.bin}/pg_ctl", "stop", "--silent", "--timeout=3600", "-D", self.data)
        except RaftctlError:
            if self.find_postmaster():
                raise

    # --- connections

    def require_postmaster(self) -> Postmaster:
        postmaster = self.find_postmaster()
        if postmaster is None or postmaster.phase == "stopping":
            self.close()
            state = "is stopping" if postmaster else "is not running"
            raise RaftctlError(f"PostgreSQL {self.cluster.label} {state}")
        # After pg_upgradecluster, clients would reach another cluster.
        if postmaster.port != self.cluster.port:
            raise RaftctlError(f"PostgreSQL {self.cluster.label} has left port {self.cluster.port}")
        return postmaster

    def connect(self, database: str) -> PgConnection:
        """Return a new connection, which the caller closes."""
        socket = libpq.option("host", self.require_postmaster().socket)
        name = libpq.option("dbname", database)
        return libpq.connect(
            f"port={self.cluster.port} user=postgres application_name=raftctl-agent{socket}{name}"
        )

    def query_in(self, database: str, sql: str) -> Rows:
        with contextlib.closing(self.connect(database)) as connection:
            return connection.query(sql)

    @contextlib.contextmanager
    def locked(self, timeout_s: float = TIMEOUT_S) -> Iterator[None]:
        """Keep other threads from using the connection, and so from promoting the server."""
        if not self._lock.acquire(timeout=timeout_s):
            raise QueryError("PostgreSQL has not answered in time")
        try:
            yield
        finally:
            self._lock.release()

    def session(self) -> PgConnection:
        """Return the lasting connection. Call while `locked`."""
        if not (self._connection and self._connection.is_open):
            self._connection = self.connect("postgres")
            rows = self._connection.query(
                f"{_OWN_SESSION}; select system_identifier from pg_control_system()"
            )
            self._system = int(rows[0][0])
        return self._connection

    def query(self, sql: str, timeout_s: float = TIMEOUT_S, *, is_frequent: bool = False) -> Rows:
        """Run statements that can be repeated."""
        run = PgConnection.execute if is_frequent else PgConnection.query
        end_s = time.monotonic() + timeout_s
        with self.locked(timeout_s):
            old = self._connection
            try:
                return run(self.session(), sql, timeout_s)
            except QueryError:
                if old is None or old.is_open or old is not self._connection or time.monotonic() >= end_s:
                    raise
            return run(self.session(), sql, timeout_s)  # the server had closed the connection

    def close(self) -> None:
        with self.locked():
            if self._connection:
                self._connection.close()

    # --- verbs

    def read_state(self) -> PgState:
        with self.locked():
            pid, _, _, phase = self.require_postmaster()
            if phase == "standby":
                raise NeedsRestart("PostgreSQL must restart after an interrupted promotion")
            ((role, lsn, replayed),) = self.query(_STATE, is_frequent=True)
        # At the end of an archive, it keeps running restore_command.
        if role and os.path.exists(self._restore_marker):
            if role == "replica" and self.query(_TARGET):  # a promotion would be fatal
                raise RaftctlError(
                    "the archive ends before the recovery target; wait, or choose an earlier one"
                )
            self._restored_pid = pid
        if not role and pid != self._restored_pid:
            raise RaftctlError(f"PostgreSQL {self.cluster.label} is replaying its WAL")
        for name, value in self.read_limits().items() if role == "paused" else ():
            if int(self.query(f"show {name}")[0][0]) < int(value):
                raise NeedsRestart(f"PostgreSQL must restart to get the primary's {name} = {value}")
        offset = rules.parse_lsn(lsn)
        backlog = max(offset - rules.parse_lsn(replayed or lsn), 0)
        timeline = self._timelines.get(f"{self.data}/pg_wal")
        return PgState(pid, role == "primary", timeline, offset, backlog, self._system)

    def is_empty(self, state: PgState) -> bool:
        """Return True if the server has never been promoted, and has nothing but what initdb has made."""
        return not (state.timeline.lineage or self.query(_MADE) or self.query_in("template1", _MADE))

    def describe(self, state: PgState) -> str:
        """Return the result of `position`."""
        if state.pid == self._restored_pid and not state.is_primary:
            restored_ns = os.stat(self._restore_marker).st_mtime_ns
            return f"replica {RESTORED}{restored_ns:x} {state.offset} pid={state.pid}"
        if not state.is_primary and self.is_empty(state):
            return f"{EMPTY} pid={state.pid}"
        role = "primary" if state.is_primary else "replica"
        return f"{role} {state.timeline.name(os.uname().nodename)} {state.offset} pid={state.pid}"

    def promote(self, promotion: str, prepare: Callable[[], object] = lambda: None) -> PgState:
        """`prepare` runs last before the promotion, and may carry that out itself."""
        self.require_postmaster()
        with self.locked(_PROMOTION_S):
            # A promotion cannot be canceled, so `demote` must know of one that is under way.
            os.close(os.open(self.promotion_marker, os.O_WRONLY | os.O_CREAT, 0o600))
            self._add_comment(f"raftctl promotion {promotion}")
            prepare()
            if not os.path.exists(self.promotion_marker):
                raise RaftctlError("PostgreSQL was demoted during its promotion")
            # pg_promote(true) would look only every 100 ms.
            self.query("select case when pg_is_in_recovery() then pg_promote(false) end", _PROMOTION_S)
            # After a crash, this server must not take WAL from a successor before its data is saved.
            self.query("alter system set primary_conninfo = ''", _PROMOTION_S)
            self.query("select pg_reload_conf()", _PROMOTION_S)
            self._await_promotion()
            if self.is_restored:  # it may have continued the archive's history file, which lacks the comment
                self._add_comment(f"raftctl restore {promotion}", is_late=True)
            self.accept_restore()
            os.unlink(self.promotion_marker)
            return self.read_state()

    def _add_comment(self, text: str, *, is_late: bool = False) -> None:
        """Replace the history file. After a power loss, an append could leave NUL bytes in it."""
        wal = f"{self.data}/pg_wal"
        path = f"{wal}/{self._timelines.get(wal).number:08X}.history"
        mode = stat.S_IMODE(os.stat(path).st_mode) if os.path.exists(path) else 0o600
        history = read_bytes(path)
        at = rules.find_lineage(history).rfind(b"\n") + 1 if is_late else len(history)
        write_atomic(path, history[:at] + f"# {text}\n".encode() + history[at:], mode)

    def _await_promotion(self) -> None:
        started_s = ended_readers_s = time.monotonic()
        while self.query("select where pg_is_in_recovery()", _PROMOTION_S):
            now_s = time.monotonic()
            if now_s > started_s + _PROMOTION_S:
                raise RaftctlError("the promotion has not finished; see the log in /var/log/postgresql")
            if now_s > ended_readers_s + _READERS_S:
                ended_readers_s = now_s
                self.query(
                    "select pg_terminate_backend(pid) from pg_stat_activity where xact_start is not null "
                    "and pid <> pg_backend_pid() and pg_is_in_recovery()"
                )
            time.sleep(0.001)

    def _read_checkpoint(self, state: int) -> int:
        """Return the location of the latest checkpoint if pg_control shows `state`, and otherwise 0."""
        content = read_bytes(f"{self.data}/global/pg_control").ljust(_CONTROL.size, b"\0")
        _, version, _, found, _, location = _CONTROL.unpack_from(content)
        return int(location) if version in _CONTROL_VERSIONS and found == state else 0

    def _stop_quickly(self, restart: Callable[[], object]) -> int | None:
        """Stop a sound primary without a process, and return its last checkpoint, or 0 if that takes long.

        Return None and do nothing if anything is unusual.
        """
        try:
            pid = self.require_postmaster().pid
            before = self._read_checkpoint(_IN_PRODUCTION)
            if not before or os.path.exists(self.promotion_marker) or self.query(_CONSUMERS, 1.0):
                return None
            os.kill(pid, signal.SIGINT)
        except (RaftctlError, OSError):
            return None  # `demote.sh` copes with that
        restart()
        end_s = time.monotonic() + _QUICK_STOP_S
        # A read during the write could show the new state with the old checkpoint.
        while (checkpoint := self._read_checkpoint(_SHUT_DOWN)) <= before:
            if time.monotonic() >= end_s:
                return 0
            time.sleep(0.002)
        return checkpoint

    def end_writes(self, restart: Callable[[], object], *, is_planned: bool) -> bool:
        """Stop a primary. Return False if it was none, or has crashed."""
        senders: Rows = []
        # A shutdown waits until each logical consumer has confirmed everything, or until it is killed.
        with contextlib.suppress(RaftctlError):
            if is_planned:
                senders = self.query(_CONSUMERS, 2.0)
        arguments = self.data, self.cluster.bin, *(PLANNED_MS if is_planned else UNPLANNED_MS)
        pids = (pid for (pid,) in senders)
        line = ""
        for line in programs.read_lines("/bin/sh", "-c", self._demote_script, "raftctl", *arguments, *pids):
            if line == "restart":
                restart()
        return line == "stopped"

    def demote(self, restart: Callable[[], object], *, is_planned: bool) -> str:
        """Return the final position, or "" if there is none."""
        checkpoint = self._stop_quickly(restart) if is_planned else None
        if not checkpoint:
            has_stopped = self.end_writes(restart, is_planned=is_planned) or checkpoint is not None
            if not (has_stopped and self.has_data):
                return ""
            control = self.read_control()
            if control.get("Database cluster state") == "shut down":
                checkpoint = rules.parse_lsn(control["Latest checkpoint location"])
        if checkpoint:
            # A replica that has any of the shutdown checkpoint has every transaction.
            history = self._timelines.get(f"{self.data}/pg_wal").name(os.uname().nodename)
            return f"replica {history} {checkpoint + 1}"
        postmaster = self.find_postmaster()
        has_restarted = postmaster and postmaster.phase != "stopping"
        state = self.await_state(TIMEOUT_S if is_planned else 0) if has_restarted else None
        return self.describe(state) if state else ""

    def await_state(self, timeout_s: float) -> PgState | None:
        """Return the state of a server that may be starting; None if it has stopped, or is too slow."""
        end_s = time.monotonic() + timeout_s
        while True:
            with contextlib.suppress(RaftctlError):
                return self.read_state()
            if time.monotonic() >= end_s or not self.find_postmaster():
                return None
            time.sleep(0.02)
