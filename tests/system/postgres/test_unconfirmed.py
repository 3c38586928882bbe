"""How a former primary rejoins if its successor has every confirmed commit (P10)."""

import os
import shutil

import pytest
from support.live.postgres import diverge
from support.live.postgres_commits import ABSENT, NAME, is_confirmed, stall, sync

from raftctl.failover.database.following import NOTHING_SAVED

pytestmark = pytest.mark.usefixtures("with_fsync")

LOST = "insert into rows values ('lost')"
UNCONFIRMED = "main.unconfirmed"


def test_p10_unconfirmed_commits_are_in_one_copy_that_raises_no_problem(a, b):
    b.detach()
    sync(a, ABSENT)
    stall(a, "unconfirmed")
    a.demote()  # which ends the wait, but tells the client of no success
    b.promote()
    (a.data.parent / UNCONFIRMED).mkdir()
    a.site.give(a.data.parent / UNCONFIRMED)
    a.write(f"../{UNCONFIRMED}/earlier", "")
    assert a.run("save", source=b.address, kept=1).line == NOTHING_SAVED
    assert a.list_beside_data() == [UNCONFIRMED]
    assert not (a.data.parent / UNCONFIRMED / "earlier").exists()
    assert a.read_copy(a.data.parent / UNCONFIRMED) == ["first", "unconfirmed"]


def test_p10_a_copy_of_unconfirmed_commits_never_takes_room_that_is_needed(a, b):
    diverge(a, b, LOST)
    assert a.run("save", source=b.address, kept=1).line == NOTHING_SAVED
    a.await_position()
    size = sum(path.stat().st_size for path in (a.data.parent / UNCONFIRMED).rglob("*") if path.is_file())
    reserve = 100_000_000
    saved = a.run("save", source=b.address, free_bytes=reserve + size // 2).line
    assert a.list_beside_data() == [os.path.basename(saved)]

    a.await_position()
    assert a.attempt("save", source=b.address, free_bytes=reserve).status == 1
    assert a.run("save", source=b.address, kept=1, free_bytes=reserve + size * 3 // 2).line == NOTHING_SAVED
    assert a.list_beside_data() == [os.path.basename(saved)]


def test_p10_a_canceled_wait_makes_the_copy_a_saved_one(a, b):
    b.detach()
    sync(a, ABSENT)
    client = stall(a, "canceled")
    a.sql("select pg_cancel_backend(pid) from pg_stat_activity where query ~ '^insert'")
    assert not is_confirmed(client) and client.returncode == 0
    a.demote()
    b.promote()
    assert a.read_copy(a.run("save", source=b.address, kept=1).line) == ["canceled", "first"]

    a.await_position()
    a.write(f"{a.log}.1", a.log.read_text())  # as logrotate does
    a.log.write_text("")
    assert ".saved-" in a.run("save", source=b.address, kept=1).line


@pytest.mark.parametrize(
    "statement",
    [
        "alter role raftctl set synchronous_commit = off",
        "alter database template1 set synchronous_commit = local",
        "alter system set synchronous_commit = local",
        "alter system set log_min_messages = error",
    ],
    ids=["role", "database", "server", "log"],
)
def test_p10_a_setting_that_may_have_let_a_client_trust_a_commit_makes_the_copy_a_saved_one(a, b, statement):
    diverge(a, b, statement, LOST)
    assert ".saved-" in a.run("save", source=b.address, kept=1).line


@pytest.mark.parametrize("method", ["rewind", "copy"])
def test_p10_a_server_gets_its_name_with_the_data_but_not_whom_to_wait_for(a, b, method):
    diverge(a, b, LOST)
    if method == "copy":
        a.unit.stop()
        shutil.rmtree(a.data)
    sync(b, NAME)
    client = stall(b, "copied")
    assert a.follow(b, discard=1, replicas=NAME) == method
    assert is_confirmed(client)
    assert a.sql("show synchronous_standby_names") == [""]
