"""The positions of Redis, and the verbs that move its primary."""

import hashlib
import os
import pathlib
import shutil
import signal
import types

import pytest
from support.live.cluster import wait_for
from support.live.redis import PASSWORD, switch_over

from raftctl.redis import main, rules, server
from raftctl.redis.connection import ReplyError
from raftctl.util import cgroups
from raftctl.util.errors import RaftctlError

# --- positions


def test_p10_a_server_is_empty_until_it_has_had_the_data_even_if_that_has_no_keys(add_host):
    a, b = add_host(), add_host()
    assert a.position() == b.position() == "replica empty"
    a.promote()
    b.follow(a)
    for host in a, b:
        host.restart()
        assert host.position() == "replica unknown"
    b.crash()
    shutil.rmtree(b.root / "appendonlydir")
    assert b.start().position() == "replica empty"


def test_p10_a_server_with_keys_of_its_own_is_not_empty(add_host):
    host = add_host()
    host.ask("REPLICAOF", "NO", "ONE")
    host.ask("SET", "own", 1)
    host.restart()
    assert host.position() == "replica unknown"


def test_p10_a_primary_counts_its_writes_before_it_has_a_replica(add_host):
    host = add_host()
    role, history, offset = host.promote().split()
    host.ask("SET", "first", 1)
    later = host.position().split()
    assert later[:2] == [role, history] and role == "primary" and int(later[2]) > int(offset)
    assert host.promote().split() == later


def test_p10_a_replica_has_no_position_while_its_disk_has_the_data_from_before_a_copy(add_host, a):
    a.fill(10)
    b = add_host("rdb-key-save-delay 100000000", "repl-diskless-load swapdb")
    b.ask("CONFIG", "SET", "masteruser", rules.USER, "masterauth", a.setting("masterauth"))
    b.ask("REPLICAOF", a.address, a.port)
    b.await_info(master_link_status="up", aof_rewrite_in_progress="1")
    assert b.position() == "replica unknown"


def test_a_replica_keeps_its_position_during_an_ordinary_rewrite_of_its_log(a, b):
    b.set("rdb-key-save-delay", 100_000_000)
    b.ask("BGREWRITEAOF")
    b.await_info(aof_rewrite_in_progress="1")
    assert b.position() == a.position().replace("primary", "replica")


# --- switchovers


@pytest.mark.smoke
def test_p10_a_switchover_loses_no_write_and_needs_no_copy(a, b):
    b.process.send_signal(signal.SIGSTOP)
    a.fill(5000)
    final = a.demote()
    assert not a.is_writable() and a.position() == a.demote() == final
    b.process.send_signal(signal.SIGCONT)
    wait_for(lambda: b.position() == final, b.read_log)
    assert b.promote("p2").split()[1] != final.split()[1]
    b.ask("SET", "second", 1)
    a.follow(b, "p2")
    assert a.keys() == b.keys() and len(a.keys()) == 5002
    assert b.info()["sync_full"] == "0"


def test_p10_the_final_position_is_on_the_disk(a, monkeypatch):
    synced = []
    monkeypatch.setattr(
        os, "fdatasync", lambda file: synced.append(pathlib.Path(f"/proc/self/fd/{file}").read_bytes())
    )
    a.ask("SET", "the last write", 1)
    assert a.demote() and b"the last write" in b"".join(synced)


def test_a_repeated_follow_does_not_disturb_a_replica(a, b):
    before = a.info()
    b.follow(a)
    assert all(a.info()[name] == before[name] for name in ("sync_full", "sync_partial_ok"))


def test_the_token_of_a_promotion_is_that_of_2_0_0_and_allows_only_replication(a, b):
    token = f"p1.{hashlib.sha256(PASSWORD.encode()).hexdigest()}"
    assert (b.setting("masteruser"), b.setting("masterauth")) == ("raftctl", token)
    with pytest.raises(ReplyError, match="NOPERM"):
        a.connect("raftctl", token).ask("GET", "first")
    a.demote()
    a.promote("p2")
    with pytest.raises(ReplyError, match="WRONGPASS"):
        a.connect("raftctl", token)


@pytest.mark.parametrize("settings", [("aclfile {root}/users.acl",)], ids=[""])
@pytest.mark.parametrize("has_reloaded", [False, True], ids=["", "after ACL LOAD"])
def test_p10_a_replica_cannot_copy_a_new_primary_through_the_former_one(add_host, a, b, has_reloaded):
    a.ask("ACL", "SAVE")
    new = add_host()
    new.promote("p2")
    a.demote()
    b.process.send_signal(signal.SIGSTOP)
    a.follow(new, "p2")
    if has_reloaded:
        a.ask("ACL", "LOAD")
        a.position()
    b.process.send_signal(signal.SIGCONT)
    wait_for(lambda: "raftctl" in str(a.ask("ACL", "LOG")) or not b.keys(), b.read_log)
    assert (a.keys(), b.keys()) == (set(), {"first"})


def test_follow_tells_another_password_from_a_firewall(add_host, a, monkeypatch):
    monkeypatch.setattr(server, "_LOGIN_AFTER_S", 0)
    b = add_host('requirepass "another secret"')
    with pytest.raises(RaftctlError, match="another password") as caught:
        b.follow(a)
    assert "secret" not in str(caught.value) and "firewall" not in str(caught.value)
    a.crash()
    with pytest.raises(RaftctlError, match="firewall"):
        b.follow(a)


# --- a server that does not obey


def hang(host):
    host.process.send_signal(signal.SIGSTOP)


def run_endless_script(host):
    host.set("busy-reply-threshold", 1)
    host.connect().send(("EVAL", "redis.call('set', 'busy', 1) while true do end", "0"))
    wait_for(lambda: "Slow script" in host.read_log(), host.read_log)


def forbid_demotion(host):
    host.ask("ACL", "SETUSER", "default", "-replicaof")


@pytest.mark.parametrize("trouble", [hang, run_endless_script, forbid_demotion])
def test_p10_demote_kills_a_primary_that_does_not_obey_and_no_other_server(add_host, a, monkeypatch, trouble):
    other = add_host()
    monkeypatch.setattr(server, "UNPLANNED_S", 0.1)
    trouble(a)
    assert a.demote(is_planned=False) == ""
    wait_for(lambda: not a.is_running, a.read_log)
    assert a.process.returncode == -signal.SIGKILL and other.ask("PING")
    assert a.start().position() == "replica unknown" and a.keys() == {"first"}


def test_p10_demote_fails_if_it_cannot_find_a_server_that_hangs(a, monkeypatch):
    monkeypatch.setattr(server, "UNPLANNED_S", 0.1)
    monkeypatch.setattr(cgroups, "find_system_unit", lambda pid: "")
    hang(a)
    with pytest.raises(RaftctlError, match="does not answer"):
        a.demote(is_planned=False)


def test_p10_demote_fails_if_a_primary_outside_its_unit_refuses_the_password(a, monkeypatch):
    monkeypatch.setattr(server, "UNPLANNED_S", 0.1)
    monkeypatch.setattr(cgroups, "find_system_unit", lambda pid: "")
    a.set("requirepass", "unknown")
    a.start_agent()
    with pytest.raises(RaftctlError):
        a.demote(is_planned=False)


def test_a_server_that_is_loading_has_no_position_and_is_not_killed(a):
    a.set("rdbcompression", "no")
    a.fill(30_000)
    a.ask("BGREWRITEAOF")
    a.await_info(aof_rewrite_in_progress="0", aof_rewrite_scheduled="0")
    a.configure("key-load-delay 10000", "loading-process-events-interval-bytes 1024")
    a.restart(is_loaded=False)
    with pytest.raises(RaftctlError, match="loading"):
        a.position()
    assert a.demote(is_planned=False) == "" and a.info()["loading"] == "1"


def test_a_dead_server_has_no_position_and_needs_no_demotion(a):
    a.crash()
    assert a.demote() == ""
    os.remove(a.site.socket)
    assert a.demote() == ""
    with pytest.raises(FileNotFoundError):
        a.position()


# --- save


def test_p10_a_saved_copy_has_the_writes_that_the_new_primary_lacks(add_host, a, b):
    b.ask(*server.READ_ONLY)
    a.ask("SET", "lost", 1)
    a.restart()
    b.promote("p2")
    copy = a.agent.save(b.address, is_kept=False)
    assert os.listdir(main.COPIES) == [os.path.basename(copy)]
    a.follow(b, "p2")
    assert a.keys() == {"first"}
    reader = add_host()
    shutil.copy(copy, reader.root / "dump.rdb")
    reader.crash()
    reader.start("--appendonly", "no")
    assert reader.keys() == {"first", "lost"}


def test_p10_a_server_receives_no_more_writes_once_it_is_saved(a, b):
    b.agent.save(a.address, is_kept=False)
    assert b.info()["master_port"] == "0"


def test_a_save_waits_for_a_snapshot_in_the_background(a):
    a.await_info(rdb_bgsave_in_progress="0")
    a.set("rdb-key-save-delay", 200_000)
    a.ask("BGSAVE")
    a.set("rdb-key-save-delay", 0)
    assert os.path.getsize(a.agent.save("", is_kept=False))


@pytest.mark.parametrize("trouble", ["no room for the snapshot", "no room for the copy", "snapshot", "copy"])
def test_p10_a_save_that_fails_leaves_nothing_behind(a, monkeypatch, trouble):
    def fail(*_):
        raise OSError("the disk is full")

    full = {"no room for the snapshot": str(a.root), "no room for the copy": main.COPIES}.get(trouble)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: types.SimpleNamespace(free=(path != full) << 40))
    pathlib.Path(main.COPIES, "redis.partial").write_text("from a save that was killed")
    if trouble == "snapshot":
        (a.root / "dump.rdb").mkdir()
    if trouble == "copy":
        monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises((RaftctlError, OSError), match=r"no room|refuses SAVE|is full"):
        a.agent.save("", is_kept=False)
    assert os.listdir(main.COPIES) == [] and a.keys() == {"first"}


# --- maxmemory

MIB = 1 << 20
CACHE = ("maxmemory-policy allkeys-lru", "maxmemory-eviction-tenacity 100")


@pytest.mark.parametrize("settings", [CACHE], ids=[""])
@pytest.mark.parametrize("has_seen_primary", [False, True])
def test_p10_a_promotion_evicts_nothing_under_a_lower_limit(a, b, has_seen_primary):
    a.set("maxmemory", 100 * MIB)
    b.set("maxmemory", 4 * MIB)
    a.fill(10_000)
    b.catch_up(a)
    if has_seen_primary:
        assert b.findings() == {"settings": ("maxmemory",)}
    switch_over(a, b)
    b.ask("SET", "second", 1)
    assert len(b.keys()) == 10_002
    assert (int(b.setting("maxmemory")) == 100 * MIB) == has_seen_primary


@pytest.mark.parametrize("settings", [(*CACHE, "maxmemory 16mb")], ids=[""])
def test_a_full_cache_keeps_its_limit_through_switchovers(a, b):
    for number, (old, new) in enumerate([(a, b), (b, a)]):
        for batch in range(40):
            old.fill(500, f"{number}.{batch}.")
            new.catch_up(old)
        assert old.info()["evicted_keys"] != "0" and new.findings() == {}
        new.start_agent()  # as after a restart of raftctl
        switch_over(old, new, f"next{number}")
        assert int(new.setting("maxmemory")) == 16 * MIB
