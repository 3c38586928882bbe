"""Makes commits wait for replicas, and tells whether they do (P10); see `cluster/database/sync_set.py`.

The setting is a file in /run, which `start.sh` empties. Unlike ALTER SYSTEM, that needs neither a free
connection nor room on the disk, and no copy or backup inherits it.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
import time
from collections.abc import Sequence

from raftctl.agent import files, programs
from raftctl.failover.database.sync_state import ReplicaAck, SyncMode, SyncState
from raftctl.postgres import rules
from raftctl.postgres.libpq import PgConnection, QueryError
from raftctl.postgres.server import PgServer
from raftctl.util.errors import RaftctlError

_EFFECT_S = 2.0
_CONFIRM_S = 0.2
# Only a replica's server uses such a name. A base backup reports positions too, but has no durable copy.
_NAME = "[0-9a-f]{16,63}"
_SENDERS = f"""pg_stat_get_wal_senders() sender join pg_stat_get_activity(null) using (pid)
    where application_name ~ '^{_NAME}$'"""
_STATE = f"""select pg_conf_load_time(), current_setting('synchronous_standby_names'), senders.*
    from (select) always left join (select application_name, flush_lsn, replay_lsn from {_SENDERS}
        and sender.state = 'streaming' and flush_lsn is not null) senders on true"""
_FILES = """select lower(name), setting, sourcefile from pg_file_settings
    where sourcefile like '%/raftctl.conf'
    or lower(name) in ('synchronous_standby_names', 'synchronous_commit', 'fsync') order by seqno"""
_IS_WAITING = "select from pg_stat_get_activity(null) where wait_event = 'SyncRep'"
_CHECKPOINTING = """select pg_current_wal_flush_lsn() from pg_stat_get_activity(null)
    where backend_type = 'checkpointer' and coalesce(wait_event, '') !~ '^Checkpoint(erMain|WriteDelay)$'"""
_BUSY = "PostgreSQL's checkpointer is busy, and has not reloaded its settings"
# Only a commit that has written WAL waits.
_PROBE = "comment on role raftctl is 'replication, managed by raftctl'"
_CANCELED = "canceling wait for synchronous replication"
# The cases in which a client may trust a commit that no replica has, or the log would not show one.
_DOUBTS = """select where current_setting('lc_messages') !~ '^(C|POSIX|en)'
    or current_setting('log_min_messages') in ('error', 'log', 'fatal', 'panic')
    or current_setting('log_destination') !~ 'stderr' or current_setting('logging_collector')::bool
    or exists (select from pg_db_role_setting, unnest(setconfig) item
        where item ~* '^synchronous_commit=(?!(on|true|yes|1|remote_apply)$)')"""


class PgWaits:
    """Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer) -> None:
        self._server = server
        self._cluster = server.cluster
        self._judged = ("", SyncMode.UNSUPPORTED, False)  # when the files were loaded, and what they mean

    def read(self) -> SyncState:
        rows = self._server.query(_STATE, is_frequent=True)
        loaded, setting = rows[0][:2]
        if loaded != self._judged[0]:
            entries = self._server.query(_FILES)
            self._judged = (
                loaded,
                *rules.judge_waiting(entries, self._cluster.own_conf, self._cluster.waits_file),
            )
        _, mode, awaits_replay = self._judged
        acked = (
            ReplicaAck(name, rules.parse_lsn((replayed or "0/0") if awaits_replay else flushed))
            for _, _, name, flushed, replayed in rows
            if name
        )
        waits = tuple(re.findall(f'"({_NAME})"', setting))
        # A syntax error hides the rest of its file, but leaves the setting in effect.
        mode = SyncMode.SYNCHRONOUS if waits and mode is SyncMode.OVERRIDDEN else mode
        return SyncState(mode, waits, tuple(sorted(acked)))

    def clear(self) -> None:
        """Wait for nobody after the next reload."""
        files.update(self._cluster.waits_file, "")  # PostgreSQL would keep logging a missing file

    def require(self, names: Sequence[str]) -> None:
        """The verb `sync`."""
        if not all(re.fullmatch(_NAME, name) for name in names):
            raise RaftctlError("RAFTCTL_REPLICAS must have the names that raftctl gives to `follow`")
        postmaster = self._server.require_postmaster()
        before = files.read_text(self._cluster.waits_file)
        # With the new ones first, the priority of each sender shows that it has reloaded.
        names = sorted(names, key=lambda name: name in before)
        value = f"FIRST {len(names)} (" + ",".join(f'"{name}"' for name in names) + ")" if names else ""
        if names:
            own = files.read_text(self._cluster.own_conf)
            include = f"include_if_exists = '{self._cluster.waits_file}'\n"
            files.update(self._cluster.own_conf, own if include in own else own + include)
            files.update(self._cluster.waits_file, f"synchronous_standby_names = '{value}'\n")
        else:
            self._await_checkpointer()
            self.clear()
        os.kill(postmaster.pid, signal.SIGHUP)
        end_s = time.monotonic() + _EFFECT_S
        while set(self.read().waits) != set(names):
            _nap(end_s, "PostgreSQL has not reloaded its settings; see its log in /var/log/postgresql")
        if names or self._server.query("show synchronous_standby_names") == [[""]]:  # or it is the site's own
            self._prove(names, end_s)

    def _await_checkpointer(self) -> None:
        """Without a list, no replica releases a commit, and only the checkpointer ends the waiting.

        So while that is busy, keep a list whose replicas still confirm. That delays no release.
        """
        end_s = time.monotonic() + _EFFECT_S
        offset = 0
        with contextlib.suppress(QueryError):  # the release must not depend on a connection
            while rows := self._server.query(_CHECKPOINTING, _CONFIRM_S):
                state = self.read()
                acked = dict(state.acked)
                if not state.waits or any(acked.get(name, -1) < offset for name in state.waits):
                    return
                offset = rules.parse_lsn(rows[0][0])
                _nap(end_s, _BUSY, _CONFIRM_S)

    def _prove(self, names: Sequence[str], end_s: float) -> None:
        """A change takes effect only once the senders and the checkpointer have reloaded, so try a commit."""
        server = self._server
        priorities = {name: str(number) for number, name in enumerate(names, 1)}
        sql = f"select application_name, sync_priority from {_SENDERS}"
        while any(priorities.get(name, "0") != priority for name, priority in server.query(sql)):
            _nap(end_s, "a WAL sender has not reloaded its settings")
        while not names and server.query(_IS_WAITING):  # each further probe would hold a connection
            _nap(end_s, _BUSY)
        # Commits that are waiting notice a shorter list only at a replica's next reply.
        server.query("select txid_current()")
        is_over = threading.Event()
        probe = threading.Thread(
            target=_probe, args=(server.connect("postgres"), is_over, names), daemon=True
        )
        probe.start()
        try:
            while not server.query(_IS_WAITING) if names else probe.is_alive():
                _nap(end_s, _BUSY, 0.0002)
        finally:
            is_over.set()

    def has_always_waited(self) -> bool:
        """Return False if a client may have been told of a commit that no replica has.

        A canceled wait returns success, with a warning. A session's own setting leaves no trace.
        """
        if self._server.query(_DOUBTS) or self.read().mode is not SyncMode.SYNCHRONOUS:
            return False
        logs = [self._cluster.log_file, *filter(os.path.exists, [f"{self._cluster.log_file}.1"])]
        with programs.spawn(["grep", "-qF", _CANCELED, *logs]) as grep:
            grep.communicate()
        return grep.returncode == 1


def _nap(end_s: float, failure: str, span_s: float = 0.002) -> None:
    if time.monotonic() > end_s:
        raise RaftctlError(failure)
    time.sleep(span_s)


def _probe(connection: PgConnection, is_over: threading.Event, names: Sequence[str]) -> None:
    # The caller sees whether a commit waits. One that waits for a lost replica runs into the timeout.
    with contextlib.closing(connection), contextlib.suppress(QueryError):
        connection.query("set synchronous_commit = on; set log_statement = none")
        connection.query(_PROBE)
        while names and not is_over.is_set():
            connection.query(_PROBE)
