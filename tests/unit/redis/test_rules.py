"""The pure decisions of the agent for Redis."""

import pytest

from raftctl.redis import rules

MIB = 1 << 20
REPLICA = {
    "role": "slave",
    "master_replid": "h",
    "master_repl_offset": "7",
    "process_id": "88",
    "repl_backlog_active": "1",
    "aof_rewrite_scheduled": "0",
    "aof_rewrite_in_progress": "0",
    "loading": "0",
    "master_link_status": "up",
}
APP = "on #1 ~* +@all"


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({}, "replica h 7"),
        ({"role": "master"}, "primary h 7"),
        ({"repl_backlog_active": "0"}, "replica empty"),
        ({"repl_backlog_active": "0", "db3": "keys=1"}, "replica unknown"),
        ({"aof_rewrite_scheduled": "1"}, "replica unknown"),
    ],
)
def test_p10_an_offset_counts_only_with_a_backlog_and_its_data_on_disk(fields, line):
    assert rules.describe({**REPLICA, **fields}, is_marked=False, is_log_outdated=False) == f"{line} pid=88"


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({}, ""),
        ({"master_link_status": "down"}, "connecting"),
        ({"master_sync_in_progress": "1", "master_sync_read_bytes": "5000000"}, "copying, 5 MB"),
        ({"loading": "1", "loading_loaded_perc": "12.30"}, "loading, 12%"),
        ({"aof_rewrite_scheduled": "1"}, "writing to disk"),
        ({"aof_rewrite_in_progress": "1"}, "writing to disk"),
    ],
)
def test_a_copy_is_complete_only_once_it_is_on_disk(fields, state):
    assert rules.describe_copy({**REPLICA, **fields}) == state


def test_the_token_is_that_of_2_0_0():
    token = "p1.ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    assert rules.make_token("p1", "abc") == token and rules.find_promotion(token) == "p1"
    assert rules.find_promotion("a password of the site") is None


@pytest.mark.parametrize(
    ("limit", "used", "primary", "chosen"),
    [
        pytest.param(0, 500, 100, 0, id="no limit"),
        pytest.param(100, 50, 900, 100, id="enough room"),
        pytest.param(100, 500, 900, 900, id="the primary's limit"),
        pytest.param(100, 500, 0, 0, id="a primary without a limit"),
        pytest.param(100, 500, None, 554, id="an unknown primary"),
        pytest.param(100, 101, 100, 100, id="a full cache"),
        pytest.param(100, 99, 50, 100, id="never lower"),
        pytest.param(100, 500, 100, 554, id="far more than either limit"),
    ],
)
def test_a_limit_is_raised_only_as_far_as_the_data_needs(limit, used, primary, chosen):
    assert rules.choose_limit(limit * MIB, used * MIB, primary and primary * MIB) == chosen * MIB


@pytest.mark.parametrize(
    ("own", "theirs", "differs"), [(1, 2, True), (1, 0, True), (2, 1, False), (0, 1, False), (0, 0, False)]
)
def test_only_a_lower_maxmemory_is_a_difference(own, theirs, differs):
    assert (
        rules.find_differences({"maxmemory": str(own)}, {"maxmemory": str(theirs)}) == ["maxmemory"] * differs
    )


def test_settings_of_the_host_or_of_one_version_are_no_difference():
    local = ["bind", "dir", "masterauth", "primaryauth", "repl-backlog-size", "tls-key-file-pass", "slaveof"]
    own = {**dict.fromkeys([*local, "save", "only-here"], "1"), "maxmemory": "0"}
    theirs = {**dict.fromkeys([*local, "save", "only-there"], "2"), "maxmemory": "0"}
    assert rules.find_differences(own, theirs) == ["save"]


@pytest.mark.parametrize(
    ("own", "theirs", "is_same_version", "found"),
    [
        (APP, f"{APP} sanitize-payload", True, ([], [])),
        ("off", APP, True, (["app"], [])),
        ("on #2 ~* +@all", APP, False, (["app"], [])),
        (f"{APP} -get", APP, True, (["app"], [])),
        (f"{APP} -get", APP, False, ([], [])),
        (f"{APP} #2", APP, True, ([], ["app"])),
        (APP, "off", True, ([], ["app"])),
        ("off #1", "off #2", True, ([], [])),
    ],
)
def test_a_user_is_locked_out_if_the_replica_allows_less(own, theirs, is_same_version, found):
    users = (rules.parse_users([f"user app {each}", f"user raftctl {each}"]) for each in (own, theirs))
    assert rules.compare_users(*users, is_same_version=is_same_version) == found
