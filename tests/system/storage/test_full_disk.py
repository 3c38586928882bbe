"""Full disks reject writes but allow elections, and recover without data loss once space is freed (P3)."""

from __future__ import annotations

import itertools
import os
import signal

import pytest
from support.live.cluster import Cluster, Host, wait_for
from support.live.small_disks import filler, small_disks

VALUE = "x" * 200_000


def put(host: Host, number: int):
    return host.request("put", key=f"key {number % 20}", value=f"{number} {VALUE}")


def put_until_refused(host: Host, first: int):
    """Return the number of the first refused write, and the error."""
    for number in range(first, first + 200):
        reply = put(host, number)
        if not reply.get("ok"):
            return number, reply["error"]
    raise AssertionError("never refused")


def count_full_disks(cluster: Cluster) -> int:
    return sum(host.request("status")["diskFull"] for host in cluster.hosts)


def wait_for_leader(cluster: Cluster, after_term: int = 0):
    """Return the reply to `state` of a leader of a later term."""

    def find():
        replies = (host.request("state") for host in cluster.hosts)
        return next(
            (each for each in replies if each["state"] == "LEADER" and each["term"] > after_term), None
        )

    return wait_for(find, f"a leader after term {after_term}")


def check_values(host: Host, upto: int):
    for number in range(upto - 20, upto):
        assert host.request("get", key=f"key {number % 20}")["value"].startswith(f"{number} xxx")


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting small file systems needs root")
def test_p3_full_disks_reject_writes_still_elect_and_recover_when_space_is_freed(tmp_path):
    cluster = Cluster(tmp_path, 3)
    with small_disks(cluster.hosts), cluster:
        leader = cluster.start().leader()
        count, error = put_until_refused(leader, 0)
        assert error["code"] == "store_full", error
        assert 40 < count < 100
        wait_for(lambda: count_full_disks(cluster) == 3, "every disk is full")
        for _ in range(20):
            assert put(leader, count)["error"]["code"] == "store_full"
        check_values(leader, count)  # no rejected write took effect
        for host in cluster.hosts:
            host.wait_for_log("no space left")
            host.wait_for_log(os.path.join(host.directory, "data", "log"))
        # Voting needs no space, so a killed leader is still replaced. The first one may have switched over.
        state = wait_for_leader(cluster)
        os.kill(state["pid"], signal.SIGKILL)
        wait_for_leader(cluster, after_term=state["term"])
        leader = cluster.leader()
        check_values(leader, count)
        for host in cluster.hosts:
            os.unlink(filler(host))
        wait_for(lambda: count_full_disks(cluster) == 0, "no disk is full")
        # The leader learns that from the followers' next replies.
        wait_for(lambda: put(leader, count).get("ok"), "a write after space was freed")
        assert put(leader, count + 1)["ok"]
        wait_for(
            lambda: any("free space again" in host.log_text() for host in cluster.hosts), "recovery is logged"
        )
        for host in cluster.hosts:
            assert host.stop() == 0
        cluster.shorten_elections()
        cluster.start()
        check_values(cluster.leader(), count + 2)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting small file systems needs root")
def test_p3_leader_with_a_full_disk_switches_over_and_every_node_reports_the_disk(tmp_path):
    cluster = Cluster(tmp_path, 3)
    with small_disks(cluster.hosts), cluster:
        full = cluster.start().leader()
        others = [host for host in cluster.hosts if host is not full]
        for host in others:
            os.unlink(filler(host))
        numbers = itertools.count()

        def has_moved():
            # A recently elected leader may reject a few writes before it switches over.
            put(full, next(numbers))
            return any(host.state() == "LEADER" for host in others)

        wait_for(has_moved, "another leader")
        wait_for(
            lambda: any(
                (host.request("status").get("leaderChange") or {}).get("code") == "disk_full"
                for host in others
            ),
            "the full disk is given as the cause",
        )
        wait_for(lambda: put(full, next(numbers)).get("ok"), "a write under the other leader")

        def full_disks(host):
            members = host.request("status")["members"]
            return [row["address"] for row in members if row["diskFull"]]

        def log_is_full():
            # The disk probe may have caused the switchover while the log still had room.
            put(full, next(numbers))
            return full.request("status")["diskFull"]

        wait_for(log_is_full, "the log has no more room")
        wait_for(
            lambda: all(full_disks(host) == [full.address] for host in cluster.hosts),
            "all hosts report the full disk",
        )
        for host in cluster.hosts:
            wait_for(lambda host=host: "disk_full" in host.problem_codes(), "status lists the problem")
        os.unlink(filler(full))
        wait_for(lambda: not any(map(full_disks, cluster.hosts)), "no disk is full")
