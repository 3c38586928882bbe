"""Finds what a primary has that no replica gets: unlogged tables, logical slots and tablespaces."""

from __future__ import annotations

import glob
import os
import threading
import time
from collections.abc import Iterator

from raftctl.failover.database.findings import NAME_LIMIT, FindingKind
from raftctl.postgres.server import DirectoryCache, PgServer

# A table's file appears before its transaction commits.
_RECHECK_S = 10.0
_SHARED = """select 'logical_slots', slot_name from pg_replication_slots where database > '' and not temporary
    union all select 'tablespaces', spcname from pg_tablespace where oid >= 16384 order by 2"""
# The sequence of an unlogged table is unlogged too, and goes without saying.
_UNLOGGED = f"""select oid::regclass::text from pg_class where relpersistence = 'u' and (relkind = 'r' or
    relkind = 'S' and not exists (select from pg_depend where objid = pg_class.oid and deptype in ('a', 'i')))
    order by 1 limit {NAME_LIMIT + 1}"""

Found = dict[FindingKind, list[str]]


def _list_unlogged(directory: str) -> list[str]:
    return sorted(name for name in os.listdir(directory) if name.endswith("_init"))


class LossFinder:
    """Asks the server only if its directories show a reason. Thread-safe."""

    def __init__(self, server: PgServer) -> None:
        self._server = server
        self._lock = threading.Lock()
        self._init_files = DirectoryCache(_list_unlogged)
        self._evidence: object = None
        self._expires_s = 0.0
        self._found: Found = {}

    def find(self, *, with_unlogged: bool, is_fresh: bool = False) -> Found:
        """Raises `RaftctlError` or `OSError`."""
        data = self._server.data
        with self._lock:
            slots, spaces, databases = (
                os.listdir(f"{data}/{each}") for each in ("pg_replslot", "pg_tblspc", "base")
            )
            paths = [f"{data}/base/{name}" for name in databases]
            paths += glob.glob(f"{glob.escape(data)}/pg_tblspc/*/*/*") if spaces else []
            paths = [path for path in paths if with_unlogged and os.path.basename(path).isdigit()]
            self._init_files.keep_only(paths)
            unlogged = {path: names for path in paths if (names := self._init_files.get(path))}
            evidence = slots, spaces, unlogged
            if is_fresh or evidence != self._evidence or time.monotonic() >= self._expires_s:
                found: Found = {FindingKind.UNLOGGED: list(self._name_tables(list(unlogged)))}
                for kind, name in self._server.query(_SHARED) if slots or spaces else ():
                    found.setdefault(FindingKind(kind), []).append(name)
                self._found = found
                self._evidence = evidence
                self._expires_s = time.monotonic() + _RECHECK_S
            return self._found

    def _name_tables(self, directories: list[str]) -> Iterator[str]:
        if not directories:
            return
        oids = ", ".join(map(os.path.basename, directories))
        sql = f"select datname from pg_database where datallowconn and oid in ({oids}) order by 1"
        count = 0
        for (database,) in self._server.query(sql):
            for (table,) in self._server.query_in(database, _UNLOGGED) if count <= NAME_LIMIT else ():
                count += 1
                yield f"{database}.{table}"
