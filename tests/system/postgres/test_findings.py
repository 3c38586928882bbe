"""What the agent reports besides its position: losses, differences between servers, and unusable ones."""

from raftctl.failover.database.findings import FindingKind

SECRET = "hunter2"


def test_what_no_replica_gets_is_named_until_it_is_gone_or_accepted(site, a):
    agent = a.serve()
    agent.call()
    a.sql("create database shop")
    a.sql("create unlogged table cart (id serial primary key)", database="shop")
    a.sql("select pg_create_logical_replication_slot('feed', 'pgoutput')")
    a.sql("set allow_in_place_tablespaces = on", "create tablespace fast location ''")
    a.sql("create unlogged table cache () tablespace fast")
    found = agent.findings(poll=1)  # a switchover gets a current answer
    assert found["unlogged_tables"] == ("postgres.public.cache", "shop.public.cart")
    assert (found["logical_slots"], found["tablespaces"]) == (("feed",), ("fast",))

    empty = site.hosts[1]
    empty.create(None)
    empty.unit.settle()
    assert empty.attempt("follow", a.address).status == 1
    assert empty.await_position() == "replica empty"

    accepting = a.serve(accepted=(FindingKind.UNLOGGED, FindingKind.LOGICAL_SLOTS))
    accepting.await_finding("tablespaces", "fast")
    assert not {"unlogged_tables", "logical_slots"} & set(accepting.findings())

    a.sql("alter table cart set logged", database="shop")
    a.sql("drop table cache", "drop tablespace fast", "select pg_drop_replication_slot('feed')")
    agent.poll_until(lambda found: not {"unlogged_tables", "logical_slots", "tablespaces"} & set(found))


def test_settings_that_differ_are_named_without_their_values(a, b):
    for host, size in (a, "5MB"), (b, "6MB"):
        host.append("postgresql.conf", "app.token = same")
        host.append("postgresql.conf", "session_preload_libraries = auto_explain")
        host.alter(work_mem=size, archive_cleanup_command=f"clean {host.address}")
    agent = b.serve(hosts=(a.address, b.address))
    a.alter(synchronous_standby_names="raftctl", archive_command=f"PASSWORD={SECRET} send")
    a.append("postgresql.conf", f"app.password = {SECRET}")
    a.append("pg_hba.conf", "host all app 10.0.0.0/8 scram-sha-256")
    a.alter()
    agent.await_finding(
        "settings", "app.password", "archive_command", "pg_hba.conf", "synchronous_standby_names"
    )
    assert SECRET not in repr(agent.call())
    assert "cannot inspect" not in b.read_log()

    a.sql("alter system reset archive_command")
    b.append("postgresql.conf", f"app.password = {SECRET}")
    b.append("pg_hba.conf", "host all app 10.0.0.0/8 scram-sha-256")
    b.alter(synchronous_standby_names="raftctl")
    a.alter()
    agent.await_finding("settings")


def test_a_database_that_accepts_no_connection_is_named(a, b):
    agent = b.serve()
    a.sql("create database shop", "create database closed allow_connections false")
    a.sql("update pg_database set datcollate = 'xx_XX.UTF-8' where datname = 'shop'")
    agent.await_finding("unusable_databases", "shop")
    a.sql("update pg_database set datcollate = 'C' where datname = 'shop'")
    agent.await_finding("unusable_databases")


def test_a_listen_addresses_that_misses_the_vip_is_reported_before_and_after_a_restart(a):
    vip = "127.0.0.9"
    agent = a.serve(vips=(vip,))
    agent.await_finding("unheard_addresses", vip)
    assert a.sql("show listen_addresses") == [a.address]

    a.alter(listen_addresses="0.0.0.0")
    a.restart()
    a.promote()
    a.sql("create unlogged table mark ()")
    agent.await_finding("unlogged_tables", "postgres.public.mark")
    agent.await_finding("unheard_addresses")
    a.alter(listen_addresses="localhost")
    agent.await_finding("unheard_addresses", vip)
