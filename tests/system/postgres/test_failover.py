"""The five verbs of PostgreSQL's agent, with real servers (P10)."""

import contextlib
import os
import shutil
import signal

import pytest
from support.live.cluster import NEVER_S, wait_for
from support.live.postgres import SEGMENT_BYTES, Position, diverge, switch_over

from raftctl.failover.database.following import NOTHING_SAVED
from raftctl.postgres.libpq import QueryError
from raftctl.postgres.rules import PgTimeline
from raftctl.util.installation import read_resource

LOST = "insert into rows values ('lost')"


@pytest.mark.smoke
def test_p10_a_switchover_loses_nothing(a, b):
    old, new = a.serve(), b.serve()
    a.insert("last")
    before = Position.parse(old.call().line)
    final = Position.parse(old.call("demote", is_planned=True).line)
    received = Position.parse(new.call().line)
    assert (before.role, final.role, received.role) == ("primary", "replica", "replica")
    assert before.history == final.history == received.history
    assert before.offset < final.offset <= received.offset

    promoted = Position.parse(new.call("promote", promotion="next").line)
    assert promoted.role == "primary" and promoted.history != final.history
    b.insert("new")
    assert a.await_position().role == "replica"
    b.await_sql("show primary_conninfo", "")  # after a crash, it must not follow before it is saved
    assert a.follow(b) == "stream"
    a.await_rows("first", "last", "new")
    assert Position.parse(old.call().line).history == promoted.history


def test_p10_a_new_server_is_empty_until_it_has_a_copy(site, a):
    b = site.hosts[1]
    b.create(site.new_image)
    assert b.await_position().startswith("replica empty pid=")
    assert b.follow(a, discard=1) == "copy"
    b.await_rows("first")
    assert b.await_position().history == a.await_position().history


def test_p10_data_that_was_never_promoted_is_not_empty(site):
    a = site.hosts[0]
    a.create(site.new_image)
    a.await_position()
    a.unit.stop()
    (a.data / "standby.signal").unlink()
    a.unit.start_directly()  # as before the setup
    a.sql("create table rows ()", database="template1")
    a.restart()
    assert a.await_position().history == PgTimeline().name(os.uname().nodename)


@pytest.mark.parametrize(
    "options", [{"quick_s": NEVER_S, "kill_at": 2}, {"quick_s": 0}], ids=["without a process", "slow"]
)
def test_p10_a_planned_demotion_ends_just_past_its_last_checkpoint(a, options):
    a.insert("last")
    final = Position.parse(a.run("demote", planned=1, **options).line)
    assert a.await_position().role == "replica"
    assert a.sql("select checkpoint_lsn + 1 - '0/0' from pg_control_checkpoint()") == [str(final.offset)]


def test_p10_demoting_a_replica_changes_nothing(a, b):
    pid = b.unit.process.pid
    assert b.run("demote").line == ""
    assert not b.unit.jobs and b.unit.is_running and b.unit.process.pid == pid


def test_p10_a_primary_that_hangs_in_a_smart_shutdown_gets_no_time_to_finish_it(site, a):
    frozen = a.unit.process
    script = read_resource("postgres/demote.sh").decode()
    with contextlib.closing(a.connect()):
        frozen.send_signal(signal.SIGTERM)
        wait_for(lambda: "stopping" in (a.data / "postmaster.pid").read_text(), "the smart shutdown")
        frozen.send_signal(signal.SIGSTOP)
        with site.spawn(
            "sh", "-c", script, "sh", str(a.data), a.cluster.bin, "400", f"{NEVER_S}000"
        ) as demotion:
            try:
                wait_for(lambda: frozen.poll() == -signal.SIGKILL, "the kill")
            finally:
                demotion.kill()


def test_p10_a_frozen_primary_is_killed(a):
    frozen = a.unit.process
    frozen.send_signal(signal.SIGSTOP)
    a.run("demote")
    assert frozen.wait() == -signal.SIGKILL
    a.restart()
    assert a.await_position().role == "replica"


@pytest.mark.parametrize("method", ["rewind", "copy"])
def test_p10_a_diverged_primary_is_saved_and_rejoins_with_its_own_files(a, b, method):
    for host in a, b:
        host.write("server.key", host.address)
    a.alter(work_mem="5MB")
    b.alter(work_mem="6MB")
    diverge(a, b, LOST)
    if method == "copy":  # a rewind would move more than the database
        b.alter(wal_keep_size="64MB")
        b.write_segments(20)
    copy = a.save(b)
    assert a.follow(b, discard=1) == method
    a.await_rows("first", "new")
    assert a.read_copy(copy) == ["first", "lost"]
    assert a.list_beside_data() == [os.path.basename(copy)]
    assert (a.data / "server.key").read_text() == a.address
    assert a.sql("show work_mem") == ["5MB"]
    switch_over(b, a)


def test_p10_a_diverged_primary_keeps_its_data_unless_it_may_discard_it(a, b):
    diverge(a, b, LOST, "checkpoint")
    assert a.attempt("follow", b.address, stream_s=0.3).status == 1
    a.await_rows("first", "lost")
    assert a.read_copy(a.save(b)) == ["first", "lost"]
    a.follow(b, discard=1)
    a.await_rows("first", "new")


def test_p10_a_saved_copy_leaves_out_old_and_recycled_wal(a, b):
    a.alter(wal_recycle="on", min_wal_size="32MB")
    a.write_segments(10)
    diverge(a, b, "checkpoint", LOST)
    copy = a.save(b)
    assert sum(each.stat().st_size for each in os.scandir(f"{copy}/pg_wal")) < 3 * SEGMENT_BYTES
    assert a.read_copy(copy) == ["first", "lost"]


def test_p10_a_save_succeeds_although_the_server_does_not_start_again(a, b):
    diverge(a, b, LOST)
    a.append("postgresql.conf", "no_such_setting = 1")
    copy = a.save(b)
    a.unit.settle()
    assert not a.unit.is_running
    assert a.list_beside_data() == [os.path.basename(copy)]
    assert a.read_copy(copy) == ["first", "lost"]
    assert a.attempt("follow", b.address).status == 1


def test_p10_no_copy_is_saved_without_a_commit_past_the_fork(a, b):
    diverge(a, b, "begin", LOST, "rollback", "select pg_switch_wal()", "checkpoint")
    assert a.save(b) == NOTHING_SAVED
    assert a.list_beside_data() == []
    assert a.follow(b, discard=1) == "rewind"
    a.await_rows("first", "new")


def test_p10_no_copy_is_saved_for_the_checkpoint_of_a_demotion(a, b):
    b.detach()
    a.demote()
    b.promote()
    assert a.save(b) == NOTHING_SAVED
    assert a.follow(b, discard=1) == "rewind"


def test_p10_a_prepared_transaction_is_saved(a, b):
    diverge(a, b, "begin", LOST, "prepare transaction 'desc: ABORT it'")
    assert a.read_copy(a.save(b), "select count(*) from pg_prepared_xacts") == ["1"]


@pytest.mark.parametrize("damage", ["missing", "zeroed"])
def test_p10_a_copy_is_saved_if_wal_past_the_fork_is_unreadable(a, b, damage):
    b.detach()
    a.write_segments(1)
    a.insert("lost")
    segment = a.data / "pg_wal" / a.sql("select pg_walfile_name(pg_current_wal_lsn())")[0]
    a.write_segments(1)
    a.demote()
    b.promote()
    if damage == "missing":
        segment.unlink()
    else:
        segment.write_bytes(bytes(SEGMENT_BYTES))
    assert a.read_copy(a.save(b)) == ["first", "lost"]


def test_p10_a_replica_whose_wal_is_gone_gets_a_copy(a, b):
    b.detach()
    a.insert("missed")
    a.write_segments(8)
    a.sql("checkpoint", "checkpoint")
    assert b.follow(a, stream_s=0.3) == "copy"
    b.await_rows("first", "missed")
    assert b.list_beside_data() == []


def test_p10_a_replica_whose_directory_was_emptied_gets_a_copy(a, b):
    b.unit.stop()
    shutil.rmtree(b.data)
    b.data.mkdir()
    b.site.give(b.data)
    b.restart()
    assert b.await_position() == "replica empty"
    assert b.follow(a) == "copy"
    b.await_rows("first")


def test_p10_a_stale_pid_file_gets_no_other_process_stopped(site, a):
    a.unit.stop()
    a.append("postgresql.conf", "no_such_setting = 1")
    # It removes the file, for which pg_ctl would wait.
    script = f"trap 'rm {a.data}/postmaster.pid; exit' INT; while sleep 0.1; do :; done"
    with site.spawn("sh", "-c", script) as other:
        a.write("postmaster.pid", f"{other.pid}\n")
        try:
            a.run("save")
            assert (a.data / "postmaster.pid").exists()
        finally:
            other.kill()


def test_p10_twin_promotions_have_different_histories(a, b):
    a.demote()
    b.detach()
    assert a.await_position() == b.await_position()
    twins = a.promote(), b.promote()
    assert twins[0].history.split("-")[0] == twins[1].history.split("-")[0]
    assert twins[0].history != twins[1].history
    assert a.promote().history == twins[0].history  # a repeated promotion changes nothing
    a.insert("lost")
    b.insert("new")
    a.demote()
    assert a.attempt("follow", b.address).status == 1
    assert a.read_copy(a.save(b)) == ["first", "lost"]
    assert a.follow(b, discard=1) == "copy"
    a.await_rows("first", "new")


def fill_pool(host, user):
    with pytest.raises(QueryError) as refusal:
        for _ in range(100):
            host.connect(user=user)
    assert refusal.value.state == "53300"


def test_p10_a_full_connection_pool_keeps_nobody_from_following(a, b):
    a.sql("create role app login")
    diverge(a, b, LOST)
    writer = b.connect()
    fill_pool(b, "app")
    a.save(b)
    a.run("follow", b.address, discard=1)
    a.await_rows("first", "new")

    fill_pool(b, "postgres")
    assert b.await_position().role == "primary"
    a.detach()
    writer.query("insert into rows values ('newer')")
    a.run("follow", b.address)
    a.await_rows("first", "new", "newer")


def test_many_promotions_leave_little_wal(a):
    for _ in range(9):
        a.demote()
        a.promote()
    a.sql("checkpoint")
    segments = [each.name for each in (a.data / "pg_wal").glob("0" * 6 + "?" * 18)]
    assert max([name[8:] for name in segments].count(name[8:]) for name in segments) <= 5
    assert len({name[8:] for name in segments}) >= 3


def test_a_replica_restarts_for_a_higher_limit_of_its_primary(a, b):
    a.alter(max_connections=20)
    a.demote()
    a.promote()
    a.insert("later")
    pid = b.unit.process.pid
    agent = b.serve()
    agent.poll_until(lambda _: b.unit.process.pid != pid)
    b.await_rows("first", "later")


def test_a_replica_reports_its_backlog_and_a_promotion_ends_the_reader(a, b):
    b.alter(max_standby_streaming_delay=-1)
    b.await_sql("show max_standby_streaming_delay", "-1")
    agent = b.serve()
    assert not agent.call().is_replaying
    b.connect().query("begin; select from rows")
    a.alter(wal_keep_size="64MB")
    a.sql("begin; lock rows; insert into rows values ('last'); commit")
    a.write_segments(10)
    wait_for(lambda: agent.call().is_replaying, "a backlog")
    a.demote()
    answer = agent.call("promote", promotion="next")
    assert not answer.has_failed and not answer.is_replaying
    b.await_rows("first", "last")


def test_a_lagging_logical_consumer_does_not_hold_up_a_switchover(a, b):
    a.sql("select pg_create_logical_replication_slot('feed', 'test_decoding')")
    consumer = a.spawn("pg_recvlogical", "-d", "postgres", "--slot=feed", "--start", "-f", os.devnull)
    a.await_sql(
        "select state from pg_stat_replication where application_name = 'pg_recvlogical'", "streaming"
    )
    consumer.send_signal(signal.SIGSTOP)
    a.insert("last")
    server = a.unit.process
    final = a.demote()
    assert server.returncode == 0  # it was not killed
    assert b.await_position().offset >= final.offset


@pytest.mark.parametrize("is_polled", [True, False])
def test_the_agents_connection_does_not_hold_up_a_smart_shutdown(a, is_polled):
    agent = a.serve()
    assert not agent.call().has_failed
    a.unit.process.send_signal(signal.SIGTERM)
    wait_for(lambda: (is_polled and agent.call(), not a.unit.is_running)[1], a.read_log)
    a.restart()
    assert Position.parse(agent.call().line).role == "replica"


def test_a_poll_survives_the_loss_of_its_connection(a):
    agent = a.serve()
    sessions = "from pg_stat_activity where application_name = 'raftctl-agent'"
    for _ in range(3):
        assert not agent.call().has_failed
        a.sql(f"select pg_terminate_backend(pid, 60000) {sessions}")
