"""PostgreSQL's histories, and the choice between streaming, a rewind and a copy."""

import pytest

from raftctl.failover.database.sync_state import SyncMode
from raftctl.postgres import rules
from raftctl.postgres.rules import FollowMethod, PgSource, PgState, PgTimeline

SECOND = b"# raftctl promotion a\n\n1\t0/100\tno recovery target specified"
THIRD = SECOND + b"\n# raftctl promotion b\n\n2\t0/500\tno recovery target specified"
FORK = 0x500
SOURCE = PgSource(
    system=7, timeline=3, history=THIRD + b"\n", offset=0x900, oldest=0x200, wal_bytes=1, data_bytes=2
)


def standby(offset, number=2, lineage=SECOND, system=7):
    return PgState(1, False, PgTimeline(number, lineage), offset, system=system)


# The digests are those of the shell agent of 2.0.0, on the host h1:
#     lineage=$(sed -z 's/\(#[^\n]*\n*\)*$//' FILE); echo "${lineage:-$(uname -n)}" | md5sum
@pytest.mark.parametrize(
    ("history", "digest"),
    [
        (b"", "ebf87910a640"),
        (b"# only\n", "ebf87910a640"),
        (b"1\t0/1500790\tno recovery target specified\n", "f8b4b9c40344"),
        (
            b"# raftctl promotion a\n\n1\t0/1500790\tno recovery target specified\n# raftctl promotion b\n",
            "31ecb200c356",
        ),
        (
            b"# raftctl promotion a\n\n1\t0/1500790\tno recovery target specified\n# raftctl promotion b\n"
            b'# raftctl promotion c\n\n2\t0/3000000\tat restore point "x #1"\n\n# d\n',
            "0a4da2b411ca",
        ),
    ],
)
def test_p10_histories_are_those_of_the_shell_agent(history, digest):
    assert PgTimeline(26, rules.find_lineage(history)).name("h1") == f"26-{digest}"


def test_p10_a_timeline_counts_once_it_has_both_a_history_file_and_a_segment():
    names = ["00000001" + "0" * 16, "archive_status"]
    assert rules.find_timeline(names) == 1
    names += ["0000001A.history", "0000001A" + "0" * 16, "0000001B.history", "0000001C" + "0" * 16]
    assert rules.find_timeline([*names, "0000001B" + "0" * 16 + ".partial"]) == 26


def test_a_segment_begins_where_its_name_says():
    assert rules.segment_offset("00000009000000020000000A", 16 << 20) == rules.parse_lsn("2/A000000")


@pytest.mark.parametrize(
    ("local", "fork"),
    [
        (standby(0), FORK),
        (standby(0, 1, b""), 0x100),
        (standby(0, 3, THIRD), SOURCE.offset),
        (standby(0, system=8), None),
        (standby(0, 3, THIRD.replace(b"promotion b", b"promotion twin")), None),
        (standby(0, 4, THIRD + b"\n\n3\t0/600\tlater"), None),
    ],
)
def test_p10_the_fork_is_where_the_source_has_left_the_local_timeline(local, fork):
    assert rules.find_fork(local, SOURCE) == fork


@pytest.mark.parametrize(
    ("local", "source", "keeping", "discarding"),
    [
        (standby(FORK), SOURCE, "STREAM", "STREAM"),
        (standby(FORK + 1), SOURCE, "STREAM", "REWIND"),
        (standby(FORK + 1), SOURCE._replace(oldest=FORK + 1), "STREAM", "COPY"),
        (standby(FORK + 1), SOURCE._replace(wal_bytes=3), "STREAM", "COPY"),
        (standby(0, system=8), SOURCE, "REFUSE", "COPY"),
        (standby(0, 1, b""), SOURCE, "STREAM", "COPY"),  # a clone may have other data on the first timeline
    ],
)
def test_p10_data_is_replaced_only_if_it_may_be_discarded(local, source, keeping, discarding):
    assert rules.choose_method(local, source, may_discard=False) is FollowMethod[keeping]
    assert rules.choose_method(local, source, may_discard=True) is FollowMethod[discarding]


def test_p10_missing_wal_allows_a_copy_only_if_that_loses_nothing():
    source = SOURCE._replace(oldest=0x800)
    assert rules.may_copy_instead(standby(FORK), source)
    assert not rules.may_copy_instead(standby(FORK + 1), source)
    assert not rules.may_copy_instead(standby(FORK, system=8), source)
    assert not rules.may_copy_instead(standby(FORK), SOURCE)


@pytest.mark.parametrize(
    ("description", "is_write"),
    [
        ("ABORT 2026-01-01", False),
        ("ASSIGNMENT xtop 7: subxacts: 8", False),
        ("INVALIDATION ; inval msgs: catcache 7", False),
        ("COMMIT 2026-01-01", True),
        ("COMMIT_PREPARED 7: 2026-01-01", True),
        ("ABORT_PREPARED 7: 2026-01-01", True),
        ("PREPARE gid desc: ABORT it: 2026-01-01", True),
        ("UNKNOWN (70)", True),
    ],
)
def test_p10_a_transaction_record_is_a_write_unless_it_is_known_to_be_none(description, is_write):
    assert rules.is_write(f"rmgr: Transaction len (rec/tot): 34/34, tx: 7, desc: {description}") is is_write


def test_whatever_postgresql_has_not_put_in_the_data_directory_is_the_hosts():
    own = ["server.key", "postgresql.auto.conf", "pg_hba.conf", "pg_log", "log"]
    others = ["base", "pg_wal", "PG_VERSION", "backup_label", "raftctl.slots", "postgresql.auto.conf.new"]
    assert list(filter(rules.is_host_file, own + others)) == own


NAMES = "synchronous_standby_names"


@pytest.mark.parametrize(
    ("before", "after", "mode"),
    [
        ({}, {}, SyncMode.SYNCHRONOUS),
        ({NAMES: ""}, {"fsync": "True"}, SyncMode.SYNCHRONOUS),
        ({"synchronous_commit": "off"}, {"synchronous_commit": "ON"}, SyncMode.SYNCHRONOUS),
        ({}, {NAMES: ""}, SyncMode.OVERRIDDEN),
        ({NAMES: "raftctl"}, {NAMES: ""}, SyncMode.OVERRIDDEN),
        ({NAMES: "ANY 1 (raftctl)"}, {}, SyncMode.OWN),
        ({}, {NAMES: "*"}, SyncMode.OWN),
        ({"synchronous_commit": "remote_write"}, {}, SyncMode.LOWERED),
        ({}, {"fsync": "off"}, SyncMode.LOWERED),
    ],
)
def test_p10_commits_can_wait_unless_a_setting_of_the_site_prevents_it(before, after, mode):
    entries = [
        *((*each, "postgresql.conf") for each in before.items()),
        ("hot_standby", "on", "own"),
        (NAMES, "FIRST 1 (b)", "waits"),
        *((*each, "postgresql.auto.conf") for each in after.items()),
    ]
    assert rules.judge_waiting(entries, "own", "waits") == (mode, False)


def test_p10_commits_cannot_wait_if_the_server_does_not_read_raftctls_file():
    assert rules.judge_waiting([], "own", "waits")[0] is SyncMode.OVERRIDDEN


@pytest.mark.parametrize(
    "name, value, mode",
    [(NAMES, "ANY 1 (raftctl)", SyncMode.OWN), ("synchronous_commit", "off", SyncMode.LOWERED)],
)
def test_p10_a_setting_that_the_site_has_added_to_raftctls_file_counts(name, value, mode):
    assert rules.judge_waiting([(name, value, "own")], "own", "waits")[0] is mode
