"""A site's archive, and what a restore leaves behind, do not steer a replicated server (P10)."""

import os
import shutil

import pytest
from support.live.postgres import diverge, switch_over


def test_p10_a_former_primary_takes_no_wal_from_the_archive(a, b):
    diverge(a, b, "insert into rows values ('lost')")
    before = a.await_position()
    b.write_segments(1)
    a.alter(restore_command=f"cp {b.data}/pg_wal/%f %p")
    a.restart()
    assert a.sql("show restore_command") == [""]
    assert a.await_position() == before
    assert a.read_copy(a.save(b)) == ["first", "lost"]
    assert a.follow(b, discard=1) == "rewind"
    a.await_rows("first", "new")


@pytest.mark.parametrize(
    "target",
    ["recovery_target = immediate", "recovery_target_time = '2020-01-01'", "recovery_target_timeline = 1"],
)
def test_p10_an_old_recovery_target_neither_promotes_nor_crashes_a_replica(a, b, target):
    b.append("postgresql.conf", f"{target}\nrecovery_target_action = promote")
    b.restart()
    a.insert("later")
    b.await_rows("first", "later")
    assert b.await_position().role == "replica"
    switch_over(a, b)


def test_p10_a_leftover_recovery_signal_is_removed(a, b):
    a.write("recovery.signal", "")
    os.utime(a.data / "recovery.signal", (0, 0))
    a.alter(restore_command="false", recovery_target_name="past", recovery_target_action="promote")
    diverge(a, b, "insert into rows values ('lost')")
    assert a.await_position().role == "replica"
    assert not (a.data / "recovery.signal").exists()
    assert a.read_copy(a.save(b)) == ["first", "lost"]


def test_p10_a_point_in_time_restore_works_and_its_target_is_then_ignored(site, a):
    backup, archive = a.root / "backup", a.root / "archive"
    assert a.spawn("pg_basebackup", "-D", backup, "--checkpoint=fast", "--wal-method=none").wait() == 0
    a.insert("wanted")
    a.sql("select pg_create_restore_point('good')")
    a.insert("mistake")
    a.unit.stop()
    (a.data / "pg_wal").rename(archive)
    shutil.rmtree(a.data)
    backup.rename(a.data)
    settings = f"restore_command = 'cp {archive}/%f %p'\nrecovery_target_name = good\n"
    a.write("postgresql.auto.conf", f"{settings}recovery_target_action = promote\n")
    a.write("recovery.signal", "")
    a.restart()
    a.await_sql("select pg_is_in_recovery()", "f")
    a.await_rows("first", "wanted")

    a.insert("later")
    a.demote()
    assert a.await_position().role == "replica"
    assert not (a.data / "recovery.signal").exists()
    a.promote()
    a.await_rows("first", "wanted", "later")
