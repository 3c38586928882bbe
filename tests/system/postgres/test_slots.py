"""A replica keeps copies of its primary's physical replication slots, and no slot fills its disk."""

import subprocess

from support.live.postgres import switch_over

NAMES = "select slot_name from pg_replication_slots order by 1"


def create(host, name):
    host.sql(f"select pg_create_physical_replication_slot('{name}', true)")


def offset_of(name):
    return f"select restart_lsn from pg_replication_slots where slot_name = '{name}'"


def advance(host, name):
    return host.sql(f"select end_lsn from pg_replication_slot_advance('{name}', pg_current_wal_lsn())")


def await_slots(agent, host, *names):
    agent.poll_until(lambda _: host.sql(NAMES) == sorted(names))


def await_round(agent, replica, primary):
    """Return once the agent has looked at the slots from beginning to end."""
    before = replica.sql(NAMES)
    create(primary, "mark")
    agent.poll_until(lambda _: "mark" in replica.sql(NAMES))
    primary.sql("select pg_drop_replication_slot('mark')")
    agent.poll_until(lambda _: "mark" not in replica.sql(NAMES))
    assert replica.sql(NAMES) == before


def test_a_copy_follows_the_primarys_slot_and_never_passes_it(a, b):
    agent = b.serve()
    create(a, "backup")
    a.sql("select pg_create_physical_replication_slot('unused')")
    await_slots(agent, b, "backup", "unused")
    a.insert("consumed")
    offset = advance(a, "backup")
    a.write_segments(1)
    b.catch_up(a)
    agent.poll_until(lambda _: b.sql(offset_of("backup")) == offset)
    await_round(agent, b, a)
    assert b.sql(offset_of("backup")) == offset
    assert b.sql(offset_of("unused")) == [""]

    a.demote()
    b.promote()
    assert b.sql(offset_of("backup")) == offset


def test_a_replica_keeps_its_own_slots_and_those_in_use(a, b):
    agent = b.serve()
    create(b, "own")
    create(a, "busy")
    create(a, "idle")
    await_slots(agent, b, "own", "busy", "idle")
    consumer = b.spawn("pg_receivewal", "-D", b.conf, "--slot=busy", "--no-sync", stderr=subprocess.DEVNULL)
    b.await_sql("select slot_name from pg_replication_slots where active", "busy")
    a.sql("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
    await_slots(agent, b, "own", "busy")
    await_round(agent, b, a)
    consumer.kill()
    await_slots(agent, b, "own")

    b.restart()
    agent.process.kill()
    await_round(b.serve(), b, a)
    assert b.sql(NAMES) == ["own"]


def test_the_primarys_slot_follows_a_consumer_that_reads_from_the_replica(a, b):
    agent = b.serve()
    create(b, "backup")
    create(a, "backup")
    a.write_segments(1)
    b.catch_up(a)
    b.sql("select pg_replication_slot_advance('backup', pg_last_wal_replay_lsn())")
    offset = b.sql(offset_of("backup"))
    agent.poll_until(lambda _: a.sql(offset_of("backup")) == offset)


def test_an_unused_slot_on_the_primary_is_reported_once_it_keeps_too_much_wal(a):
    agent = a.serve()
    create(a, "forgotten")
    a.alter(max_wal_size="2MB", wal_keep_size=0)
    a.write_segments(4)
    agent.await_finding("idle_slots", "forgotten")


def test_a_former_primary_advances_or_drops_its_slots(a, b):
    old, new = a.serve(), b.serve()
    create(a, "backup")
    a.sql("select pg_create_logical_replication_slot('feed', 'pgoutput')")
    old.await_finding("logical_slots", "feed")
    await_slots(new, b, "backup")
    create(a, "recent")
    switch_over(a, b)
    b.sql("select pg_drop_replication_slot('recent') from pg_replication_slots where slot_name = 'recent'")
    offset = advance(b, "backup")
    await_slots(old, a, "backup", "feed")
    old.poll_until(lambda _: a.sql(offset_of("backup")) == offset)
    old.await_finding("idle_slots", "feed")

    a.alter(max_wal_size="2MB", wal_keep_size=0)
    b.write_segments(3)
    await_slots(old, a, "backup")
    old.await_finding("idle_slots")
