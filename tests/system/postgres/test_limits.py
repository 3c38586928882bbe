"""The promotion that lowers a limit such as max_connections, and its interruptions (P10)."""

import contextlib
import fcntl
import signal
import threading

import pytest
from support.live.cluster import wait_for
from support.live.postgres import switch_over

from raftctl.postgres.server import PgServer
from raftctl.util.errors import RaftctlError

LOWER = {"postgresql.conf": "max_connections = 10\nmax_prepared_transactions = 1"}


def hand_over(a, b):
    """Take the steps of `deploy` up to the promotion of `b`."""
    for host in a, b:
        host.put_settings(LOWER)
    b.configure()
    a.run_step("hand-over")
    a.insert("last")
    a.demote()


@contextlib.contextmanager
def restarting_for_promotion(host, outcomes):
    """Run the block between the stop and the start of the server."""
    thread = threading.Thread(target=lambda: outcomes.append(host.attempt("promote", promotion="x")))
    with open(host.unit.lock, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        thread.start()
        wait_for(lambda: (host.unit.directory / "state").read_text() == "condition\n", host.read_log)
        yield
    thread.join()


def test_a_switchover_lowers_a_limit_and_the_former_primary_then_restarts_for_it(a, b):
    b.put_settings(LOWER)
    assert not b.review().restarts
    hand_over(a, b)
    assert not a.review().restarts
    b.promote()
    assert b.sql("show max_connections") == ["10"]
    assert not b.review().restarts
    assert a.follow(b) == "stream"
    plan = a.review()
    assert plan.restarts == {"max_connections": "12", "max_prepared_transactions": "2"}
    a.configure(plan.restarts)
    assert a.sql("show max_connections") == ["10"]
    b.insert("new")
    a.await_rows("first", "last", "new")
    b.demote()
    b.await_rows("first", "last", "new")


def test_a_note_lowers_no_limit_in_a_later_promotion(a, b):
    a.append("postgresql.conf", "max_connections = 8")
    a.run_step("hand-over")
    switch_over(a, b)
    assert b.sql("show max_connections") == ["12"]
    switch_over(b, a)
    assert a.sql("show max_connections") == ["12"]


def test_a_successor_goes_no_lower_than_the_note(a, b):
    b.append("postgresql.conf", "max_connections = 8\nmax_worker_processes = 4")
    a.append("postgresql.conf", "max_connections = 10")
    a.run_step("hand-over")
    a.demote()
    b.promote()
    assert b.sql("show max_connections") + b.sql("show max_worker_processes") == ["10", "8"]


def test_p10_a_demotion_during_the_restart_prevents_the_promotion(a, b):
    hand_over(a, b)
    agent = b.serve()  # the launcher is busy
    outcomes = []
    with restarting_for_promotion(b, outcomes):
        assert not agent.call("demote").has_failed
    assert outcomes[0].status == 1
    assert b.await_position().role == "replica"
    b.await_rows("first", "last")


def test_p10_a_demotion_just_before_the_promotion_prevents_it(a, b):
    def demote():
        b.site.give(*b.data.glob("pg_wal/*.history"))
        b.run("demote")
        b.await_position()

    server = PgServer(b.cluster)
    with contextlib.closing(server), pytest.raises(RaftctlError, match="demoted"):
        server.promote("x", demote)
    assert b.await_position().role == "replica"


def test_p10_a_replica_recovers_from_a_kill_at_each_step_of_that_promotion(a, b):
    hand_over(a, b)
    for step in range(1, 100):
        outcome = b.attempt("promote", promotion="x", kill_at=step)
        if outcome.status != -signal.SIGKILL:
            break
        if "bin/postgres" not in outcome.line:  # which changes nothing
            b.unit.settle()
            b.run("demote")
            assert b.await_position().role == "replica", outcome.line
    assert outcome.status == 0 and step > 6
    assert b.sql("show max_connections") == ["10"]
    b.await_rows("first", "last")


def test_a_successor_that_cannot_start_with_the_lower_limit_is_promoted_with_the_old_one(a, b):
    for name in "one", "two":
        a.sql("begin", f"prepare transaction '{name}'")
    hand_over(a, b)
    outcomes = []
    thread = threading.Thread(
        target=lambda: outcomes.append(b.attempt("promote", promotion="x")), daemon=True
    )
    thread.start()
    wait_for(lambda: "maximum number of prepared" in b.read_log() and not b.unit.is_running, b.read_log)
    b.unit.order("start")  # as Restart= does
    wait_for(lambda: outcomes, b.read_log)
    assert outcomes[0].status == 0
    assert b.sql("select count(*) from pg_prepared_xacts") == ["2"]
