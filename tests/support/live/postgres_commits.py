"""Clients of a `PgHost` whose commits may wait for replicas."""

import subprocess

from raftctl.failover.database.sync_state import parse_sync
from support.live.cluster import WAIT_TIMEOUT_S

# The names of replicas. The second never connects.
NAME = "b" * 16
ABSENT = "c" * 16


def read_sync(host):
    return parse_sync(host.run("position", protocol=2).line, 2)


def sync(host, *names):
    host.run("sync", replicas=" ".join(names))
    assert sorted(read_sync(host).waits) == sorted(names)


def commit(host, row):
    """Return a client that is inserting `row`."""
    sql = f"insert into rows values ('{row}')"
    return host.spawn("psql", "-Xq", "-c", sql, stderr=subprocess.PIPE, text=True)


def stall(host, row):
    """Return a client whose commit is waiting."""
    client = commit(host, row)
    host.await_sql(f"select wait_event from pg_stat_activity where query ~ '^insert.*{row}'", "SyncRep")
    return client


def is_confirmed(client):
    _, warnings = client.communicate(timeout=WAIT_TIMEOUT_S)
    return client.returncode == 0 and not warnings
