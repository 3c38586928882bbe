"""What an operator's commands do to a replicated database (P10), on real daemons with a fake database."""

from __future__ import annotations

import json
import shutil

import pytest
from support.live.cluster import wait_for
from support.live.database_pair import Pair

KEY = "raftctl/replication"


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path).start() as pair:
        pair.wait_for_primary(0)
        pair.wait_for_replica(1)
        wait_for(lambda: may_switch_over(pair.hosts[0]), "the leader knows that h2 is eligible")
        yield pair


def may_switch_over(leader):
    status = leader.request("status")
    is_eligible = any(row["name"] == "h2" and not row["ineligible"] for row in status["members"])
    return is_eligible and status["resources"]["state"] == "running"


def failure(host, *args):
    result = host.raftctl(*args)
    assert result.returncode, result
    return result.stderr.decode()


def refusal(host, action, **fields):
    return host.request(action, **fields)["error"]["reason"]


def test_p10_transfer_drain_and_stop_lose_nothing_and_say_why_they_are_refused(pair):
    h1, h2, _ = pair.hosts
    one, two = pair.databases
    assert one.write("before the transfer")
    assert h1.raftctl("transfer", "h2").returncode == 0
    assert two.write("before the stop")
    pair.wait_for_replica(0)
    h2.stop()
    pair.wait_for_primary(0)
    assert one["writes"] == ["first", "before the transfer", "before the stop"]
    two.restart()
    h2.start()
    pair.wait_for_replica(1)
    assert "save" not in one["verbs"] + two["verbs"]

    two.set(is_linked=False)
    assert one.write("not replicated")
    verbs = one["verbs"]
    assert "the database on h2 " in failure(h1, "transfer")
    h2.wait_for_log("too far behind")
    assert "the database on h2 is too far behind" in failure(h2, "transfer", "h2")
    assert "cannot drain: the database on h2 is too far behind" in failure(h1, "drain")
    assert one["verbs"] == verbs


@pytest.mark.parametrize("command", ["transfer", "drain"])
def test_p10_a_successor_that_lacks_the_last_write_hands_back(pair, command):
    h1 = pair.hosts[0]
    one, two = pair.databases
    one.set(hangs=["demote"])
    moving = h1.spawn(command)
    wait_for(lambda: "demote" in one["verbs"], "the switchover has begun")
    two.set(is_linked=False)
    assert one.write("last")
    one.set(hangs=[])
    assert moving.wait(60) == 1
    with open(f"{h1.directory}/stderr", encoding="utf-8") as errors:
        assert "the database on h2 lacks the primary's last writes" in errors.read()
    pair.wait_for_primary(0)
    assert "promote" not in two["verbs"]


def test_p10_promote_accepts_a_loss_but_not_while_a_primary_runs(pair):
    h1, h2, witness = pair.hosts
    one, two = pair.databases
    assert refusal(witness, "promote", member="h2") == "primary_running"
    assert refusal(h1, "promote", member="h3") == "no_database"
    two.set(is_linked=False)
    assert one.write("lost")
    h2.wait_for_log("too far behind")
    h1.kill()
    one.restart()
    wait_for(lambda: witness.request("state").get("leader") not in (None, h1.address), "a new leader")
    assert refusal(h2, "promote", member="h2", offer="0") == "choice_outdated"
    assert witness.request("promote", member="h2")["leader"] == h2.address
    assert (two["role"], two["writes"]) == ("primary", ["first"])
    h1.start()
    pair.wait_for_replica(0)
    assert "save" in one["verbs"]


def test_p10_clients_cannot_change_the_record(pair, tmp_path):
    h1, h2, _ = pair.hosts
    assert "only raftctl may change" in failure(h2, "put", KEY, "{}")
    assert "only raftctl may change" in failure(h1, "del", KEY)
    backup = str(tmp_path / "backup")
    assert h1.raftctl("backup", backup).returncode == 0
    assert h1.raftctl("transfer").returncode == 0
    promotion = json.loads(h1.raftctl("get", KEY).stdout)["promotion"]
    assert h1.raftctl("restore", "--into-running", "--replace", backup).returncode == 0
    assert json.loads(h1.raftctl("get", KEY).stdout)["promotion"] == promotion


@pytest.mark.parametrize(("survivor", "command"), [(0, "recover"), (1, "recover"), (0, "restore")])
def test_p10_in_a_rebuilt_cluster_only_a_surviving_primary_needs_no_operator(pair, survivor, command):
    host = pair.hosts[survivor]
    database = pair.databases[survivor]
    backup = f"{host.directory}/backup"
    assert host.raftctl("backup", backup).returncode == 0
    for each in pair.hosts:
        each.kill()
    database.set(role="replica")
    del host.settings["clusterNodes"]
    host.write_config()
    if command == "restore":
        shutil.rmtree(f"{host.directory}/data")
        result = host.raftctl("restore", backup)
    else:
        lost = ",".join(each.address for each in pair.hosts if each is not host)
        result = host.raftctl("recover", "--yes", "--lost", lost)
    assert result.returncode == 0, result
    host.start()
    if (survivor, command) != (0, "recover"):
        wait_for(
            lambda: "is not known" in host.raftctl("transfer", host.address).stderr.decode(), "it is unfit"
        )
        assert database["role"] == "replica"
        assert host.request("promote", member=host.address)["leader"] == host.address
    pair.wait_for_primary(survivor)
