"""What `status` and `promote` show of a replicated database (P10), on real daemons with a fake database."""

from __future__ import annotations

import json
import os

import pytest
from support.live.cluster import wait_for
from support.live.database_pair import Pair


def find_problem(host, code):
    def find():
        return next(
            (each for each in host.request("status").get("problems", ()) if each["code"] == code), None
        )

    return wait_for(find, lambda: host.raftctl("status").stdout.decode())


def wait_until_healthy(host):
    wait_for(lambda: host.raftctl("status", "--check").returncode == 0, lambda: str(host.raftctl("status")))


def run(host, *args):
    result = host.raftctl(*args)
    return result.returncode, (result.stdout + result.stderr).decode()


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path).start() as pair:
        pair.wait_for_primary(0)
        pair.wait_for_replica(1)
        wait_until_healthy(pair.hosts[2])
        yield pair


def test_a_stale_replica_is_reported_and_promoted_only_after_its_loss_is_confirmed(pair):
    h1, h2, witness = pair.hosts
    one, two = pair.databases
    assert "database on h1: primary\ndatabase on h2: replica, 0 s behind\n" in run(witness, "status")[1]
    assert run(witness, "promote", "h1") == (0, "h1 is the primary\n")
    for name, complaint in ("h2", "raftctl transfer"), ("h3", "no database"), ("h4", "unknown member"):
        status, text = run(witness, "promote", name)
        assert status == 1 and complaint in text and "--yes" not in text
    for name, complaint in {"h1": "primary", "h2": "custom", "h3": "no database", "h4": "unknown"}.items():
        status, text = run(witness, "rebuild", name)
        assert status == 1 and complaint in text

    two.set(is_linked=False)
    assert one.write("lost")
    assert "no other host could take over" in find_problem(witness, "database_unfit")["problem"]
    database = next(row for row in witness.read_json("status")["members"] if row["name"] == "h2")["database"]
    assert (database["unfit"], database["lagOffset"], database["canTakeOver"]) == ("lagging", 1, False)

    h1.kill()
    one.restart()
    hint = find_problem(witness, "no_fit_database")["hint"]
    assert hint.endswith("raftctl promote h2") and "h1" in hint
    status, text = run(witness, "promote", "h2")
    assert status == 2 and "s of the writes on h1 (its offset is at least 1 behind)" in text, text
    assert two["role"] == "replica"
    for _ in range(2):
        result = witness.raftctl("promote", "h2", "--yes", "--json")
        assert json.loads(result.stdout) == {"leader": h2.address} and two["role"] == "primary"
    assert two["verbs"].count("promote") == 1

    one.set(fails=["save"])
    h1.start()
    assert "cannot save" in find_problem(witness, "database_failed")["problem"]
    assert "cannot save" not in json.dumps(witness.request("status", noOutput=True))
    one.set(fails=[], hangs=["follow"])
    assert "(working)" in find_problem(witness, "database_copying")["problem"]
    assert "working" not in json.dumps(witness.request("status", noOutput=True))
    one.set(hangs=[])
    saved = find_problem(witness, "database_saved")
    assert saved["host"] == "h1"
    os.remove(saved["problem"].split()[-1])
    wait_until_healthy(witness)


def test_two_servers_with_data_wait_for_the_operator_to_choose(tmp_path):
    pair = Pair(tmp_path)
    pair.databases[1].set(history="unknown", writes=["other"])
    with pair.start():
        witness = pair.hosts[2]
        wait_for(
            lambda: "promote NAME" in find_problem(witness, "no_first_primary")["hint"], "all have reported"
        )
        assert witness.request("status")["resourcesDown"] == ["primary database"]
        status, text = run(witness, "promote", "h2", "--yes")
        assert status == 0 and "first primary" in text
        assert find_problem(witness, "database_saved")["host"] == "h1"


def test_p10_promote_asks_and_then_switches_over_to_a_restored_database(pair):
    _, h2, witness = pair.hosts
    one, two = pair.databases
    two.set(history="restored-1", follows="")
    assert one.write("mistake")
    assert "raftctl promote h2" in find_problem(witness, "database_restored")["hint"]
    status, text = run(witness, "promote", "h2")
    assert status == 2 and "restored from a backup, and lacks all later writes on h1" in text, text
    assert one["role"] == "primary"
    assert run(witness, "promote", "h2", "--yes")[0] == 0, h2.log_text()
    pair.wait_for_replica(0)
    assert (two["role"], one["writes"]) == ("primary", ["first"]) and "save" in one["verbs"]


def test_p10_promote_says_that_the_choice_stands_if_the_switchover_fails(pair):
    h1 = pair.hosts[0]
    one, two = pair.databases
    two.set(history="restored-1", follows="")
    find_problem(h1, "database_restored")
    one.set(fails=["demote"])
    error = h1.request("promote", member="h2")["error"]
    assert error["code"] == "unknown_outcome" and "choice stands" in error["hint"], error
    one.set(fails=[])
