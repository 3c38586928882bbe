"""Commits that wait for replicas: the verb `sync`, and what `position` says of it (P10)."""

import contextlib
import os
import signal

import pytest
from support.live.cluster import WAIT_TIMEOUT_S, wait_for
from support.live.postgres_commits import ABSENT, NAME, commit, is_confirmed, read_sync, stall, sync

from raftctl.agent.files import read_text
from raftctl.failover.database.sync_state import SyncMode, parse_sync
from raftctl.postgres.libpq import QueryError
from raftctl.util import process_groups

pytestmark = pytest.mark.usefixtures("with_fsync")

# Only for a `sync` that cannot succeed.
GIVE_UP_S = 0.5


@pytest.fixture
def named(a, b):
    """The replica `b`, which acknowledges as `NAME`."""
    b.follow(a, replicas=NAME)
    wait_for(lambda: NAME in dict(read_sync(a).acked), a.read_log)
    return b


@contextlib.contextmanager
def frozen(host, kind):
    (pid,) = map(int, host.sql(f"select pid from pg_stat_activity where backend_type = '{kind}'"))
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def receive_wal(host, name, *options):
    directory = host.root / "wal"
    directory.mkdir()
    host.site.give(directory)
    return host.spawn("pg_receivewal", "-D", directory, "-d", f"application_name={name}", *options)


# --- sync


@pytest.mark.smoke
def test_p10_commits_wait_for_every_listed_replica_until_they_are_released(a, named):
    sync(a, NAME)
    assert is_confirmed(commit(a, "both"))
    sync(a, NAME, ABSENT)
    client = stall(a, "shrunk")
    sync(a, NAME)
    assert is_confirmed(client)

    named.crash()
    client = stall(a, "released")
    sync(a, NAME)  # the leader may not know yet that it has died
    assert client.poll() is None
    sync(a)
    assert is_confirmed(client) and is_confirmed(commit(a, "alone"))


def test_p10_sync_needs_no_free_connection(a, named):
    sync(a, NAME, ABSENT)
    client = stall(a, "waiting")
    with pytest.raises(QueryError, match="too many clients"):
        while True:
            a.connect()
    sync(a, NAME)
    assert is_confirmed(client)
    with pytest.raises(QueryError, match="too many clients"):
        while True:
            a.connect()
    sync(a)
    sync(a, NAME)


def test_p10_sync_fails_until_the_checkpointer_has_reloaded(a, named):
    with frozen(a, "checkpointer"):
        assert a.attempt("sync", replicas=NAME, effect_s=GIVE_UP_S).status == 1
        a.await_sql("select sync_state from pg_stat_replication", "sync")  # which proves nothing
    sync(a, NAME)
    with frozen(a, "checkpointer"):
        for _ in range(2):  # at first no commit is waiting
            assert a.attempt("sync", effect_s=GIVE_UP_S).status == 1
        client = stall(a, "late")
        assert a.sql("select count(*) from pg_stat_activity where query ~ '^comment'") == ["1"]
    sync(a)
    assert is_confirmed(client)


def test_a_release_waits_for_a_busy_checkpointer_only_while_the_replica_confirms(a, named):
    sync(a, NAME)
    where = "from pg_stat_activity where backend_type = 'checkpointer'"
    (pid,) = map(int, a.sql(f"select pid {where}"))

    def catch_at_work():
        os.kill(pid, signal.SIGCONT)
        client = a.spawn("psql", "-c", "checkpoint")
        while client.poll() is None:
            os.kill(pid, signal.SIGSTOP)
            wait_for(lambda: process_groups.is_stopped(pid), "the checkpointer has stopped")
            if a.sql(f"select wait_event is distinct from 'CheckpointerMain' {where}") == ["t"]:
                return True
            os.kill(pid, signal.SIGCONT)
        return False

    try:
        wait_for(catch_at_work, "the checkpointer is busy")
        assert a.attempt("sync", effect_s=GIVE_UP_S).status == 1
        assert read_sync(a).waits == (NAME,) and is_confirmed(commit(a, "meanwhile"))
        named.crash()
        client = stall(a, "alone")
        assert a.attempt("sync", effect_s=GIVE_UP_S).status == 1
        assert read_sync(a).waits == ()
    finally:
        os.kill(pid, signal.SIGCONT)
    assert is_confirmed(client)


def test_p10_sync_fails_until_each_wal_sender_has_reloaded(a, named):
    sync(a, NAME)
    with frozen(a, "walsender"):
        assert a.attempt("sync", replicas=f"{NAME} {ABSENT}", effect_s=GIVE_UP_S).status == 1


def test_sync_takes_only_the_names_of_replicas(a):
    assert a.attempt("sync", replicas="*", effect_s=GIVE_UP_S).status == 1
    assert not read_text(a.cluster.waits_file)


def test_p10_a_demotion_confirms_no_waiting_commit_and_a_promotion_waits_for_nobody(a):
    sync(a, ABSENT)
    client = stall(a, "waiting")
    a.demote()
    client.communicate(timeout=WAIT_TIMEOUT_S)
    assert client.returncode != 0
    assert a.sql("show synchronous_standby_names") == [""]

    a.promote()
    sync(a, ABSENT)
    client = stall(a, "resumed")
    a.promote()  # as after a pause
    assert is_confirmed(client) and read_sync(a).waits == ()


# --- position


def test_without_the_protocol_a_position_is_as_older_releases_expect(site, a):
    sync(a, ABSENT)
    assert a.run("position").line.split()[-1].startswith("pid=")
    empty = site.hosts[1]
    empty.create(None)
    assert empty.await_position() == "replica empty"
    assert read_sync(empty).mode is SyncMode.SYNCHRONOUS


def test_p10_only_what_a_named_replica_has_flushed_is_acknowledged(a, b):
    a.await_sql("select state from pg_stat_replication where flush_lsn is not null", "streaming")
    assert read_sync(a).acked == ()
    b.follow(a, replicas=NAME)
    a.insert("flushed")
    offset = a.await_position().offset
    wait_for(lambda: dict(read_sync(a).acked).get(NAME, 0) >= offset, a.read_log)

    receive_wal(a, ABSENT)  # which reports what it has written, but has flushed nothing
    a.await_sql("select count(write_lsn) from pg_stat_replication", "2")
    assert list(dict(read_sync(a).acked)) == [NAME]


def test_p10_a_replica_with_a_clone_acknowledges_nothing(a, named):
    clone = receive_wal(a, NAME, "--synchronous")
    a.await_sql("select count(flush_lsn) from pg_stat_replication where state = 'streaming'", "2")
    assert read_sync(a).acked == ()
    clone.kill()
    wait_for(lambda: read_sync(a).acked, a.read_log)


def test_p10_with_remote_apply_only_what_is_replayed_is_acknowledged(a, named):
    named.sql("select pg_wal_replay_pause()")
    named.await_sql("select pg_get_wal_replay_pause_state()", "paused")
    a.insert("unapplied")
    offset = a.await_position().offset
    wait_for(lambda: dict(read_sync(a).acked)[NAME] >= offset, a.read_log)
    a.alter(synchronous_commit="remote_apply")
    assert read_sync(a).mode is SyncMode.SYNCHRONOUS and dict(read_sync(a).acked)[NAME] < offset


def test_p10_a_setting_that_ends_the_waiting_is_noticed(a):
    agent = a.serve()

    def expect(mode):
        a.alter()
        wait_for(lambda: parse_sync(agent.call(is_extended=True).line, 2).mode is mode, a.read_log)

    main = a.conf / "postgresql.conf"
    a.write(main, f"synchronous_standby_names = ''\n{main.read_text()}")
    sync(a, ABSENT)
    expect(SyncMode.SYNCHRONOUS)
    for name, value, mode in (
        ("synchronous_standby_names", "", SyncMode.OVERRIDDEN),
        ("synchronous_standby_names", "backup", SyncMode.OWN),
        ("synchronous_commit", "remote_write", SyncMode.LOWERED),
        ("fsync", "off", SyncMode.LOWERED),
    ):
        a.sql(f"alter system set {name} = '{value}'")
        expect(mode)
        a.sql(f"alter system reset {name}")
        expect(SyncMode.SYNCHRONOUS)
    a.write(a.conf / "conf.d/site.conf", "Synchronous_Standby_Names = ''\n")
    expect(SyncMode.OVERRIDDEN)
    assert a.attempt("sync", replicas=ABSENT, effect_s=GIVE_UP_S).status == 1


def test_p10_a_site_keeps_its_own_synchronous_replication(a, named):
    sync(a, NAME)
    main = a.conf / "postgresql.conf"
    a.write(main, f"synchronous_standby_names = 'ANY 1 (raftctl)'\n{main.read_text()}")
    a.alter()
    assert read_sync(a).mode is SyncMode.OWN
    sync(a)
    client = stall(a, "unnamed")
    sync(a)
    named.follow(a)
    assert is_confirmed(client)
    assert a.sql("select sync_state from pg_stat_replication") == ["quorum"]


def test_a_replica_takes_the_name_that_a_sites_own_setting_awaits_without_a_follow(a, named):
    a.alter(synchronous_standby_names="ANY 1 (raftctl)")
    client = stall(a, "unnamed")
    agent = named.serve(hosts=(a.address, named.address))
    wait_for(lambda: agent.call("position") and client.poll() is not None, named.read_log)
    assert is_confirmed(client)


# --- findings


def test_p10_an_error_that_prevents_a_reload_is_reported_and_ends_no_waiting(a):
    agent = a.serve()
    sync(a, ABSENT)
    main = a.conf / "postgresql.conf"
    text = main.read_text()
    for line in "no_such_setting = 1", "work_mem = = 1":
        a.write(main, f"{line}\n{text}")
        agent.await_finding("configuration_errors", f"line 1 of {main}")
        assert read_sync(a)[:2] == (SyncMode.SYNCHRONOUS, (ABSENT,))
        # One setting has changed, and one is gone. Both await a restart.
        a.write(main, text.replace("max_prepared_transactions = 2", "max_connections = 13"))
        agent.await_finding("configuration_errors")
    main.chmod(0)
    agent.await_finding("configuration_errors", str(main))
    assert a.attempt("sync", effect_s=GIVE_UP_S).status == 1
    main.chmod(0o600)
    sync(a)


def test_whom_a_primary_waits_for_is_no_difference(a, named):
    sync(a, NAME)
    a.alter(default_statistics_target="7")
    named.serve(hosts=(a.address, named.address)).await_finding("settings", "default_statistics_target")
