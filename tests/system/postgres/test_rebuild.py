"""`save` and `follow` for `raftctl rebuild` (P10)."""

import fcntl
import pathlib
import threading

import pytest
from support.live.cluster import wait_for

REBUILD = {"discard": 1, "rebuild": 1}


def find_table(host):
    return host.sql("select pg_relation_filepath('rows')")[0]


def test_a_rebuild_replaces_the_damaged_table_of_a_replica_that_streams(a, b):
    b.write(find_table(b), "damage" * 2000)
    assert b.follow(a, **REBUILD) == "copy"
    a.insert("second")
    b.await_rows("first", "second")
    assert b.list_beside_data() == []


@pytest.mark.parametrize("control", ["", "x" * 8192], ids=["empty", "overwritten"])
def test_p10_a_database_that_does_not_start_is_saved_and_rebuilt(a, b, control):
    b.promote()
    b.insert("only here")
    b.crash()
    b.write("global/pg_control", control)
    copy = pathlib.Path(b.save(a))
    assert any(b"only here" in each.read_bytes() for each in copy.glob("pg_wal/0*"))
    b.unit.settle()
    assert b.attempt("position").status == 1
    assert b.follow(a, **REBUILD) == "copy"
    b.await_rows("first")


def test_p10_a_rebuild_keeps_the_data_if_the_primary_is_lost_just_after_the_copy(a, b):
    outcomes = []
    follow = threading.Thread(target=lambda: outcomes.append(b.attempt("follow", a.address, **REBUILD)))
    with open(b.unit.lock, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the agent needs it to stop the server
        follow.start()
        wait_for((b.data.parent / "main.new/global/pg_control").exists, b.read_log)
        a.await_sql("select count(*) from pg_stat_replication where application_name = 'raftctl-agent'", "0")
        a.insert("after the copy")
        b.catch_up(a)
        a.crash()
    follow.join()
    assert outcomes[0].status == 1
    b.await_rows("first", "after the copy")
