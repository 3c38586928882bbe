"""Only an operator has a restored database promoted or replaced (P10.7)."""

import os
import shutil
import signal
import subprocess
import threading

import pytest
from support.live.cluster import wait_for

REBUILD = {"discard": 1, "rebuild": 1}
GOOD = "recovery_target_name = good\n"


@pytest.fixture
def restore(a):
    """Return a function that restores a backup of `a`, whose archive has the rows "wanted" and "mistake"."""
    backup, archive = a.root / "backup", a.root / "archive"
    assert a.spawn("pg_basebackup", "-D", backup, "--checkpoint=fast", "--wal-method=none").wait() == 0
    a.insert("wanted")
    a.sql("select pg_create_restore_point('good')")
    a.insert("mistake")
    a.write_segments(1)
    subprocess.run(["cp", "-a", a.data / "pg_wal", archive], check=True)

    def restore(host, settings=GOOD):
        host.unit.stop()
        shutil.rmtree(host.data)
        subprocess.run(["cp", "-a", backup, host.data], check=True)
        host.write("postgresql.auto.conf", f"restore_command = 'cp {archive}/%f %p'\n{settings}")
        host.write("recovery.signal", "")
        host.unit.order("start")
        host.unit.settle()

    return restore


def is_restored(host):
    position = host.await_position()
    return position.role == "replica" and position.history.startswith("restored-")


def assert_kept(host, source):
    for outcome in (
        host.attempt("save", source=source.address),
        host.attempt("follow", source.address, discard=1),
    ):
        assert outcome.status == 1 and "being restored" in outcome.line
    assert host.list_beside_data() == []


def begin_restore(host):
    """Leave what pgBackRest has there until its last step."""
    (host.data / "global/pg_control").unlink(missing_ok=True)
    (host.data / "standby.signal").unlink(missing_ok=True)
    host.write("backup.manifest", "from the backup")


def test_p10_a_restored_replica_is_kept_until_it_is_promoted_and_the_primary_then_saves_its_data(
    a, b, restore
):
    restore(b)
    assert is_restored(b)
    before = b.await_position()
    b.restart()
    assert b.await_position() == before
    assert_kept(b, a)

    a.demote()
    b.promote()
    b.insert("new")
    assert a.read_copy(a.save(b)) == ["first", "mistake", "wanted"]
    a.follow(b, discard=1)
    a.await_rows("first", "wanted", "new")
    b.demote()
    assert b.await_position().history == a.await_position().history


def test_p10_two_restores_to_the_same_point_never_share_a_history(b, restore):
    histories = []
    for _ in range(2):
        restore(b)
        histories += b.await_position().history, b.promote().history
    assert len(set(histories)) == 4


def test_p10_a_restore_has_no_position_before_its_target_because_a_promotion_would_be_fatal(b, restore):
    restore(b, "recovery_target_time = '2999-01-01'\n")
    b.await_rows("first", "wanted", "mistake")
    outcome = wait_for(lambda: "replaying" not in (found := b.attempt("position")).line and found, b.read_log)
    assert outcome.status == 1 and "recovery target" in outcome.line


def test_a_restore_without_a_target_keeps_its_position_while_it_looks_for_more_wal(b, restore):
    restore(b, "")
    agent = b.serve()
    line = wait_for(lambda: not (answer := agent.call()).has_failed and answer.line, b.read_log)
    assert line.startswith("replica restored-")
    b.alter(restore_command=f"touch {b.root}/asked; sleep 600")
    wait_for((b.root / "asked").exists, b.read_log)
    assert agent.call().line == line


@pytest.mark.parametrize("is_active", [False, True])
def test_p10_a_restore_that_promotes_itself_counts_as_chosen_only_on_the_active_host(b, restore, is_active):
    restore(b, f"{GOOD}recovery_target_action = promote\n")
    b.await_sql("select pg_is_in_recovery()", "f")
    assert b.serve().call(is_active=is_active).line.startswith("primary ")
    b.demote()
    assert is_restored(b) is not is_active


def test_p10_a_plain_base_backup_counts_as_restored_and_a_rebuild_replaces_it(a, b):
    b.unit.stop()
    shutil.rmtree(b.data)
    assert a.spawn("pg_basebackup", "-D", b.data, "--checkpoint=fast").wait() == 0
    assert_kept(b, a)
    b.restart()
    assert is_restored(b)
    b.run("save", source=a.address, rebuild=1)
    assert b.follow(a, **REBUILD) == "copy"
    assert b.await_position().history == a.await_position().history


def test_p10_only_a_rebuild_replaces_a_half_restored_directory_also_after_a_reboot(a, b):
    b.unit.stop()
    begin_restore(b)
    assert_kept(b, a)
    b.unit.order("start")
    b.unit.settle()
    assert b.attempt("position").status == 1
    assert_kept(b, a)
    assert b.follow(a, **REBUILD) == "copy"
    assert not (b.data / "backup.manifest").exists()
    assert b.follow(a) == "stream"


@pytest.mark.parametrize("is_rebuild", [False, True])
def test_p10_a_restore_that_begins_during_a_copy_is_kept(a, b, is_rebuild):
    b.unit.stop()
    if not is_rebuild:
        shutil.rmtree(b.data)
    (checkpointer,) = a.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'")
    options = REBUILD if is_rebuild else {"discard": 1}
    outcomes = []
    follow = threading.Thread(target=lambda: outcomes.append(b.attempt("follow", a.address, **options)))
    os.kill(int(checkpointer), signal.SIGSTOP)  # which holds up the copy
    try:
        follow.start()
        wait_for((b.data.parent / "main.new").exists, b.read_log)
        b.data.mkdir(exist_ok=True)
        b.site.give(b.data)
        begin_restore(b)
    finally:
        os.kill(int(checkpointer), signal.SIGCONT)
        follow.join()
    assert outcomes[0].status == 1 and (b.data / "backup.manifest").exists()
    assert not (b.data / "global/pg_control").exists() and b.list_beside_data() == []
