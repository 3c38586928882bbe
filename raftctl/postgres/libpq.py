"""Connections to PostgreSQL through libpq, which comes with the server. Every wait has a deadline."""

from __future__ import annotations

import ctypes
import functools
import os
import re
import select
import time
from ctypes import c_char_p, c_int, c_void_p

from raftctl.util.errors import RaftctlError

TIMEOUT_S = 4.0
# From libpq-fe.h
_CONNECTION_BAD = 1
_POLLING_FAILED = 0
_POLLING_READING = 1
_POLLING_WRITING = 2
_POLLING_OK = 3
_VERBOSE = 2
_NOTICE_PROCESSOR = ctypes.CFUNCTYPE(None, c_void_p, c_char_p)
_IGNORE_NOTICE = _NOTICE_PROCESSOR(lambda argument, message: None)
# Name → the types of the result, and of the arguments after the first.
_FUNCTIONS = {
    "PQconnectStart": (c_void_p,),
    "PQerrorMessage": (c_char_p,),
    "PQresultErrorMessage": (c_char_p,),
    "PQgetResult": (c_void_p,),
    "PQsendQuery": (c_int, c_char_p),
    "PQgetvalue": (c_char_p, c_int, c_int),
    "PQsetErrorVerbosity": (c_int, c_int),
    "PQsetNoticeProcessor": (c_void_p, _NOTICE_PROCESSOR, c_void_p),
    "PQencryptPasswordConn": (c_char_p, c_char_p, c_char_p, c_char_p),
    **dict.fromkeys(("PQconnectPoll", "PQstatus", "PQsocket", "PQconsumeInput", "PQisBusy"), (c_int,)),
    **dict.fromkeys(("PQntuples", "PQnfields"), (c_int,)),
    **dict.fromkeys(("PQclear", "PQfinish"), (None,)),
}
# A site's settings must not stall, refuse or log the agent's statements.
_SESSION = (
    "set search_path = pg_catalog; set statement_timeout = 0; set lock_timeout = 0; "
    "set synchronous_commit = local; set default_transaction_read_only = off; set jit = off"
)

Rows = list[list[str]]


class QueryError(RaftctlError):
    """`state` is the SQLSTATE, or "" if the server has not answered."""

    def __init__(self, message: str) -> None:
        line = message.strip().partition("\n")[0]
        found = re.search(r":  ([0-9A-Z]{5}): ", line)
        self.state = found[1] if found else ""
        super().__init__(line.replace(found[0], ": ") if found else line)


@functools.cache
def load() -> ctypes.CDLL:
    """Raises `OSError` if the library is not installed."""
    library = ctypes.CDLL("libpq.so.5")
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(library, name)
        function.restype = result
        function.argtypes = [c_void_p, *arguments]
    return library


def quote(text: str) -> str:
    r"""Return a string literal for SQL.

    >>> print(quote("it's a \\"))
    E'it''s a \\'
    """
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def option(name: str, value: str) -> str:
    """Return one item of a connection string. Of two with the same name, the later one counts."""
    return f" {name}='" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"


class PgConnection:
    """One thread at a time may use it. It is closed after a timeout, and once the server has closed it."""

    def __init__(self, conninfo: str) -> None:
        """Raises `QueryError`."""
        self._pq = load()
        self._prepared: dict[str, str] = {}
        end_s = time.monotonic() + TIMEOUT_S
        self._handle = self._pq.PQconnectStart(os.fsencode(f"{conninfo} gssencmode=disable"))
        self._pq.PQsetErrorVerbosity(self._handle, _VERBOSE)
        self._pq.PQsetNoticeProcessor(self._handle, _IGNORE_NOTICE, None)
        step = _POLLING_FAILED if self._pq.PQstatus(self._handle) == _CONNECTION_BAD else _POLLING_WRITING
        while step != _POLLING_OK:
            if step == _POLLING_FAILED:
                raise self._fail()
            self._wait(select.POLLIN if step == _POLLING_READING else select.POLLOUT, end_s)
            step = self._pq.PQconnectPoll(self._handle)
        self.query(_SESSION)

    @property
    def is_open(self) -> bool:
        return self._handle is not None

    def close(self) -> None:
        self._pq.PQfinish(self._handle)
        self._handle = None

    def query(self, sql: str, timeout_s: float = TIMEOUT_S) -> Rows:
        """Return the rows of the last statement, with "" for null. Raises `QueryError`."""
        pq = self._pq
        end_s = time.monotonic() + timeout_s
        if not pq.PQsendQuery(self._handle, os.fsencode(sql)):
            raise self._fail()
        rows: Rows = []
        error = b""
        while result := self._next_result(end_s):
            error = error or pq.PQresultErrorMessage(result)
            columns = range(pq.PQnfields(result))
            rows = [
                [os.fsdecode(pq.PQgetvalue(result, row, column)) for column in columns]
                for row in range(pq.PQntuples(result))
            ]
            pq.PQclear(result)
        if error:
            raise QueryError(error.decode(errors="replace"))
        return rows

    def execute(self, sql: str, timeout_s: float = TIMEOUT_S) -> Rows:
        """Like `query`, but the server plans this one statement only once."""
        if sql not in self._prepared:
            name = f"raftctl_{len(self._prepared)}"
            self.query(f"prepare {name} as {sql}", timeout_s)
            self._prepared[sql] = name
        return self.query(f"execute {self._prepared[sql]}", timeout_s)

    def hash_password(self, password: str, role: str) -> str:
        """Return a SCRAM secret, so that the password reaches neither the server nor its log."""
        found = self._pq.PQencryptPasswordConn(
            self._handle, os.fsencode(password), role.encode(), b"scram-sha-256"
        )
        return os.fsdecode(found)

    def _next_result(self, end_s: float) -> int | None:
        while self._pq.PQisBusy(self._handle):
            self._wait(select.POLLIN, end_s)
            if not self._pq.PQconsumeInput(self._handle):
                raise self._fail()
        result: int | None = self._pq.PQgetResult(self._handle)
        return result

    def _wait(self, events: int, end_s: float) -> None:
        poller = select.poll()
        poller.register(self._pq.PQsocket(self._handle), events)
        if not poller.poll(max(end_s - time.monotonic(), 0) * 1000):
            self.close()
            raise QueryError("PostgreSQL has not answered in time")

    def _fail(self) -> QueryError:
        message = self._pq.PQerrorMessage(self._handle).decode(errors="replace")
        self.close()
        return QueryError(message)


def connect(conninfo: str, *, prefers_replication: bool = False) -> PgConnection:
    """Connect, even if clients have taken every connection: those for replication are counted separately."""
    first, second = ("replication=database", "") if prefers_replication else ("", "replication=database")
    try:
        return PgConnection(f"{conninfo} {first}")
    except QueryError as error:
        if error.state != "53300":  # too_many_connections
            raise
    return PgConnection(f"{conninfo} {second}")
