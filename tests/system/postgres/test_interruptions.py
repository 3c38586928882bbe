"""The agent is killed before each step of a verb in turn. The repeated verb must lose nothing (P10)."""

import itertools
import os
import signal

import pytest
from support.live.postgres import diverge

from raftctl.postgres.rules import is_host_file


def reset(host, image):
    host.destroy()
    host.create(image, keeps_role=True)
    host.await_position()


@pytest.fixture
def interrupt(site, a, b):
    """Return a generator, which resets the diverged `a` and kills its verb at the next step."""
    for host in a, b:
        host.write("server.key", host.address)
    a.alter(work_mem="5MB")
    diverge(a, b, "insert into rows values ('lost')")
    image = site.keep_image(a, "diverged")

    def kill_each_step(*arguments, **variables):
        for step in itertools.count(1):
            reset(a, image)
            outcome = a.attempt(*arguments, kill_at=step, **variables)
            if outcome.status != -signal.SIGKILL:
                assert outcome.status == 0, outcome.output
                assert step > 10
                return
            print(step, outcome.line)
            yield a.await_position()

    return kill_each_step


def assert_has_own_files(host):
    assert sorted(filter(is_host_file, os.listdir(host.data))) == ["postgresql.auto.conf", "server.key"]
    assert (host.data / "server.key").read_text() == host.address
    assert host.sql("show work_mem") == ["5MB"]


def test_p10_a_killed_save_is_repeated(a, b, interrupt):
    for _ in interrupt("save", source=b.address):
        a.await_rows("first", "lost")
        copy = a.save(b)
        a.unit.settle()
        # The kill may have come after the first copy was complete.
        copies = {copy, *(str(a.data.parent / name) for name in a.list_beside_data())}
        assert len(copies) <= 2 and all(".saved-" in each for each in copies)
        for each in copies:
            assert a.read_copy(each) == ["first", "lost"]
        assert_has_own_files(a)


@pytest.mark.parametrize("method", ["rewind", "copy"])
def test_p10_a_killed_follow_is_repeated(site, a, b, interrupt, method):
    if method == "copy":  # a rewind would move more than the database
        b.alter(wal_keep_size="64MB")
        b.write_segments(20)
    image = site.keep_image(b, "successor")
    reset(b, image)
    for position in interrupt("follow", b.address, discard=1):
        if position != "replica empty":  # the data is either usable or absent
            assert a.sql("select name from rows order by 1") in (["first", "lost"], ["first", "new"])
        used = a.follow(b, discard=1)
        a.await_rows("first", "new")
        assert a.list_beside_data() == []
        assert_has_own_files(a)
        if (method, used) == ("rewind", "copy"):  # a copy moves the WAL on, and the next rewind needs it
            reset(b, image)
    assert ("pg_rewind: Done" in (a.root / "output").read_text()) == (method == "rewind")
