"""A site's postgresql.conf and pg_hba.conf: their trial, their installation, and the restarts for them."""

import json
import os

import pytest
from support.live.postgres import switch_over

CONF = "postgresql.conf"
HBA = "pg_hba.conf"
OWN_CONF = f"hosts/h1/{CONF}"
OWN_HBA = f"hosts/h1/{HBA}"
MISTAKES = [
    ({CONF: "jit = off\nwork_mem = lots"}, f"{CONF}, line 2: ", "work_mem"),
    ({CONF: "\ufeff# note\r\n\r\nwork_men = 1"}, f"{CONF}, line 3: ", "work_men"),
    ({CONF: "jit = off", OWN_CONF: "#\na b c"}, f"{OWN_CONF}, line 2: ", "syntax"),
    ({CONF: "#\nshared_preload_libraries = 'absent'"}, f"{CONF}, line 2: ", "absent"),
    ({CONF: "ssl = on\nssl_cert_file = '/absent'"}, f"{CONF}, line 2: ", "/absent"),
    ({CONF: "max_connections = 2"}, f"{CONF}, line 1: ", "max_connections"),
    ({CONF: "full_page_writes = off"}, f"{CONF}, line 1: ", "replication"),
    ({CONF: "listen_addresses = localhost"}, f"{CONF}, line 1: ", "misses"),
    ({HBA: "\nhost all all 10.0.0.0/8 word", OWN_HBA: "#\n#\n#"}, f"{HBA}, line 2: ", "word"),
    ({HBA: "#", OWN_HBA: "#\nhost all"}, f"{OWN_HBA}, line 2: ", "end-of-line"),
]


def read_files(host):
    return {path: path.read_bytes() for path in host.conf.rglob("*") if path.is_file()}


def test_a_mistake_is_named_with_its_line_and_changes_nothing(a):
    before = read_files(a), a.sql("select pg_postmaster_start_time()")
    for files, place, word in MISTAKES:
        a.put_settings(files)
        outcome = a.attempt_step("review")
        assert outcome.status == 1 and outcome.line.startswith(place) and word in outcome.line, files
    assert (read_files(a), a.sql("select pg_postmaster_start_time()")) == before


def test_a_setting_that_a_later_file_would_override_is_refused(a):
    a.sql("alter system set work_mem = '3MB'")
    a.write(a.conf / "conf.d/tuning.conf", "jit = on\n")
    a.append(CONF, "temp_buffers = 2MB")  # after include_dir, where Debian's file invites additions
    for line, culprit in (
        ("work_mem = 5MB", "ALTER SYSTEM"),
        ("JIT = off", "tuning"),
        ("temp_buffers 3MB", CONF),
    ):
        a.put_settings({CONF: line})
        outcome = a.attempt_step("review")
        assert outcome.status == 1 and culprit in outcome.line.partition("no effect")[2], line
    a.write(a.conf / "conf.d/10-early.conf", "deadlock_timeout = 1min\n")
    a.write(a.conf / "conf.d/tuning.conf.old", "deadlock_timeout = 1min\n")
    a.put_settings({CONF: "deadlock_timeout = 2min\nmax_wal_size = 48MB"})
    assert a.review().writes


def test_the_files_add_to_the_clusters_own_and_to_each_other_until_they_are_removed(a, b):
    before = read_files(b)
    filler = "# a comment, as in a copy of Debian's file\r\n" * 20_000
    shared = {
        CONF: f"\ufeffwork_mem = 5MB\r\n{filler}deadlock_timeout = 1min\r\n"
        "shop.mode = on\r\nshared_buffers = 1024kB",
        HBA: "local all all reject\r\nhost all all 0.0.0.0/0 reject",
    }
    a.put_settings(shared)
    b.put_settings({**shared, OWN_CONF: "deadlock_timeout = 2min", OWN_HBA: "local all shop trust"})
    for host in a, b:
        plan = host.review()
        assert plan.writes and not plan.restarts
        host.configure()
        assert not host.review().writes
    settings = (
        "select current_setting(name) from unnest('{work_mem,deadlock_timeout,shop.mode}'::text[]) name"
    )
    a.await_sql(settings, "5MB", "1min", "on")
    b.await_sql(settings, "5MB", "2min", "on")
    rules = b.sql("select user_name[1] || ' ' || auth_method from pg_hba_file_rules where type = 'local'")
    assert rules[:4] == ["postgres trust", "shop trust", "all reject", "all trust"]
    b.put_settings({})
    b.configure()
    assert read_files(b) == before


def test_a_hosts_own_files_are_no_difference_between_the_servers(a, b):
    b.put_settings({OWN_CONF: "deadlock_timeout = 2min", OWN_HBA: "local all shop trust"})
    b.configure()
    b.alter(jit="off")
    b.serve().await_finding("settings", "jit")


def test_a_replica_restarts_for_a_new_value_and_for_its_removal(b):
    for text, old, new in ("shared_buffers = 2MB", "128", "2MB"), ("", "256", "1MB"):
        b.put_settings({CONF: f"{text}\nwork_mem = 5MB"})
        plan = b.review()
        assert (plan.restarts, plan.is_restart_new, plan.is_primary) == ({"shared_buffers": old}, True, False)
        b.configure(plan.restarts)
        assert b.sql("show shared_buffers") == [new]
    assert not b.review().restarts


def test_the_settings_of_an_extension_are_restarted_for_only_once(b):
    for limit, name in (200, "shared_preload_libraries"), (300, "pg_stat_statements.max"):
        b.put_settings(
            {CONF: f"shared_preload_libraries = pg_stat_statements\npg_stat_statements.max = {limit}"}
        )
        plan = b.review()
        assert list(plan.restarts) == [name]
        b.configure(plan.restarts)
    assert not b.review().restarts


def test_a_restart_that_is_due_is_reported_however_it_was_made(b):
    b.sql("alter system set max_files_per_process = 500")
    b.append(CONF, "shared_buffers = 2MB\nrecovery_target_name = enforced\nhot_standby = off")
    b.restart()
    b.sql("alter system reset max_files_per_process")
    b.append(CONF, "shared_buffers = 3MB")
    agent = b.serve()
    agent.await_finding("pending_restart", "max_files_per_process", "shared_buffers")
    plan = b.review()
    assert not (plan.writes or plan.is_restart_new)
    b.configure(plan.restarts)
    assert not b.review().restarts


@pytest.mark.parametrize("is_in_site", [True, False])
def test_a_replica_that_does_not_start_gets_its_old_settings_back(a, b, is_in_site):
    line = "listen_addresses = '192.0.2.1'"  # the trial opens no port
    b.put_settings({CONF: line}) if is_in_site else b.append(CONF, line)
    before = read_files(b)
    outcome = b.attempt_step("configure", json.dumps(b.review().restarts))
    assert outcome.status == 1 and "listen_addresses: could not create" in outcome.output
    assert (read_files(b), b.sql("show listen_addresses")) == (before, [b.address])
    assert list(b.review().restarts) == ["listen_addresses"]
    a.insert("later")
    b.await_rows("first", "later")


def test_p10_a_primary_is_never_restarted_for_its_settings(a):
    a.put_settings({CONF: "shared_buffers = 2MB"})
    before = read_files(a)
    plan = a.review()
    assert plan.is_primary and a.attempt_step("configure", json.dumps(plan.restarts)).status == 1
    assert (read_files(a), a.sql("select pg_is_in_recovery()")) == (before, ["f"])


def test_a_smaller_standby_awaits_no_restart_and_a_failover_does_not_lower_its_limit(a, b):
    b.append(CONF, "max_connections = 8")
    b.restart()
    assert not b.review().restarts
    switch_over(a, b)
    assert b.sql("show max_connections") == ["12"]


def test_failed_archiving_is_reported_until_it_works(a):
    a.alter(archive_mode="on", archive_command="false")
    a.restart()
    a.promote()
    agent = a.serve()
    a.write_segments(1)
    agent.poll_until(lambda found: "archive_failures" in found)
    a.alter(archive_command="true")
    a.write_segments(1)
    agent.await_finding("archive_failures")

    # PostgreSQL's statistics count neither a missing program nor one that hangs.
    a.alter(archive_command="absent-program")
    a.write_segments(2)
    agent.poll_until(lambda found: "archive_failures" in found)
    assert any(name.endswith(".ready") for name in os.listdir(a.data / "pg_wal/archive_status"))
