"""Debian's PostgreSQL with the built-in agent, for `replication` and `databases`."""

import struct

from steps.replication import synchronous_steps
from steps.replication.postgres_steps import (
    AS_POSTGRES,
    BIN,
    CONF,
    DATA,
    NO_LEFTOVERS,
    SETUP,
    STEPS,
    VERSION,
    sql,
)
from steps.replication.site import PASSWORD, Database

_CREATE = "create table if not exists writes (value bigint)"
_READ_COPY = f"""\
cd / && ctl="{AS_POSTGRES} {BIN}/pg_ctl -s -D {{path}}" &&
$ctl -l /dev/null -o '-c fsync=off' start && {AS_POSTGRES} psql -XAt -p 5499 -c 'table writes' &&
$ctl -m immediate stop"""
_START = f"""\
cd {CONF} && echo 'host all postgres 10.77.0.100/32 password' >> pg_hba.conf &&
echo 'wal_keep_size = 64MB' >> postgresql.conf &&
systemctl enable postgresql && systemctl restart postgresql"""


class Postgres(Database):
    recipe = "postgres-replica"
    agent = "postgres-agent"
    packages = ("postgresql", "logrotate")
    program = "pg_ctlcluster"
    unit = f"postgresql@{VERSION}-main.service"
    port = 5432
    copies = "/var/lib/postgresql/*/main.saved-*"
    cascades = True
    can_wait = True

    start = _START + " && " + sql(f"alter role postgres password '{PASSWORD}'")
    seed = sql(_CREATE, "insert into writes values (0)")
    # Only the previous release's `setup` prepares the database. With this one, `svcinstall` or `apply` does.
    set_up = f"(umask 077; echo {PASSWORD} > /etc/raftctl/postgres.password) && {SETUP}"
    promote_by_hand = sql("select not pg_is_in_recovery() or pg_promote()")
    erase = f"""cd / && rm -r {DATA}/* &&
        {AS_POSTGRES} sh -c "echo {PASSWORD} | {BIN}/initdb --locale C.UTF-8 --pwfile /dev/stdin {DATA}" """
    damage = f"truncate -s 0 {DATA}/global/pg_control"
    deny_room = "fallocate -l $(($(df -B1 --output=avail /var | sed 1d) - 110000000)) /var/filler"
    restore_room = f"{NO_LEFTOVERS} && rm /var/filler"
    log = "grep -avE 'waiting for WAL|read-only trans|STATEMENT' /var/log/postgresql/*main.log | tail -n 30"
    steps = (*synchronous_steps.STEPS, *STEPS)

    def add(self, value):
        return sql(_CREATE, f"insert into writes values ({value})")

    def fill(self, megabytes):
        # Eight of these rows fill a page of 8 kB.
        rows = f"select repeat(md5(n::text), 30) from generate_series(1, {megabytes * 1024}) n"
        return sql(f"create table filler_{megabytes} as {rows}", "checkpoint")

    def read_copy(self, path):
        return _READ_COPY.format(path=path)

    def connect(self, connection):
        return _Session(connection)


class _Session:
    """A client for version 3 of the protocol, for queries with one column."""

    def __init__(self, connection):
        self._connection = connection
        self._replies = connection.makefile("rb")
        self._send(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0")
        self._read_rows()

    def _send(self, kind, body):
        self._connection.sendall(kind + struct.pack("!I", len(body) + 5) + body + b"\0")

    def _receive(self, size):
        data = self._replies.read(size)
        if len(data) < size:
            raise ConnectionResetError("PostgreSQL has closed the connection")
        return data

    def _read_rows(self):
        rows = []
        while True:
            kind, size = struct.unpack("!cI", self._receive(5))
            body = self._receive(size - 4)
            if kind == b"E":
                raise OSError(f"PostgreSQL answers {body!r}")
            if (kind, body) == (b"R", struct.pack("!I", 3)):
                self._send(b"p", PASSWORD.encode())
            elif kind == b"D":
                rows.append(body[6:])
            elif kind == b"Z":
                return rows

    def _ask(self, query):
        self._send(b"Q", query.encode())
        return self._read_rows()

    def add(self, value):
        self._ask(f"{_CREATE}; insert into writes values ({value})")

    def values(self):
        return set(map(int, self._ask("select string_agg(value::text, ' ') from writes")[0].split()))

    def is_primary(self):
        return self._ask("select pg_is_in_recovery()") == [b"f"]
