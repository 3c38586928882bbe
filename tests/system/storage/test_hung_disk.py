"""A hung disk causes at most one leader change and no data loss (P3, P6; pitfall 5.5)."""

from __future__ import annotations

import contextlib
import threading
import time

import pytest
from support.live.application_cluster import HookCluster
from support.live.cluster import SHORT_ELECTIONS, wait_for
from support.live.hanging_disks import FrozenDisks, PatchedDisks, data_dir

QUIET_S = 4.0


def put(host, number):
    return host.request("put", key=f"key {number % 10}", value=str(number))


class Writer:
    """Writes to the hosts round-robin. `acknowledged` maps each key to the last value acknowledged."""

    def __init__(self, hosts):
        self._hosts = hosts
        self._stopped = threading.Event()
        self.acknowledged = {}
        self._number = 0
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        while not self._stopped.is_set():
            host = self._hosts[self._number % len(self._hosts)]
            if put(host, self._number).get("ok"):
                self.acknowledged[self._number % 10] = self._number
            self._number += 1
            time.sleep(0.1)

    def stop(self):
        self._stopped.set()
        self._thread.join(30)
        return self.acknowledged


def assert_not_lost(host, acknowledged):
    for key, number in acknowledged.items():
        assert int(host.request("get", key=f"key {key}")["value"]) >= number


def count_leaders(applications):
    """Count the starts of the application. Terms would also count a split vote."""
    return sum(event == "begin" for _, _, event, _ in applications.lines())


@pytest.fixture(params=[FrozenDisks, PatchedDisks])
def world(request, tmp_path, monkeypatch):
    applications = HookCluster(tmp_path, (0.5, 0.5, 0.5), **SHORT_ELECTIONS)
    with contextlib.ExitStack() as stack:
        disks = stack.enter_context(request.param(applications.cluster.hosts, monkeypatch))
        stack.enter_context(applications)
        stack.callback(disks.release_all)  # a process blocked on a frozen disk cannot be killed
        yield applications, disks


def test_p3_p6_hung_disk_causes_at_most_one_leader_change(world):
    hang_the_disk_of_a_follower(*world)
    hang_the_disk_of_the_leader(*world)


def hang_the_disk_of_a_follower(applications, disks):
    first = applications.wait_healthy()
    hung = next(host for host in applications.cluster.hosts if host is not first)
    leaders = count_leaders(applications)
    disks.hang(hung)
    writer = Writer([first])
    wait_for(lambda: hung.request("status").get("diskHung"), "the follower reports the hung disk")
    time.sleep(QUIET_S)
    assert applications.wait_running_on_leader() is first
    wait_for(lambda: len(writer.acknowledged) == 10, "each key is written without that disk")
    disks.release_all()
    acknowledged = writer.stop()
    wait_for(lambda: not hung.request("status").get("diskHung", True), "the disk has recovered")
    assert_not_lost(hung, acknowledged)
    assert count_leaders(applications) == leaders
    applications.assert_exclusive(1)


def hang_the_disk_of_the_leader(applications, disks):
    first = applications.wait_healthy()
    others = [host for host in applications.cluster.hosts if host is not first]
    writer = Writer(others)
    wait_for(lambda: writer.acknowledged, "a write is acknowledged")
    leaders = count_leaders(applications)
    disks.hang(first)
    hung_at_s = time.monotonic()
    wait_for(lambda: first.state() != "LEADER", "the leader steps down")
    assert 1.0 < time.monotonic() - hung_at_s, "the leader stepped down too early"
    second = applications.wait_running(other_than=first)
    applications.wait_for_leader(second)

    status = first.request("status")
    assert status["diskHung"] and status["diskWriteMs"] > 2000
    assert "disk_hung" in first.problem_codes()
    segment = f"{data_dir(first)}/log/00000"
    first.wait_for_log(segment)
    assert first.log_text().count(segment) == 1, "the hang is logged once"

    number = max(writer.acknowledged.values())
    wait_for(lambda: max(writer.acknowledged.values()) > number + 20, "writes continue without that disk")
    time.sleep(QUIET_S)
    assert applications.wait_running_on_leader() is second
    disks.release_all()
    wait_for(lambda: not first.request("status").get("diskHung", True), "the disk has recovered")
    acknowledged = writer.stop()
    time.sleep(QUIET_S)
    assert applications.wait_healthy() is second
    assert count_leaders(applications) == leaders + 1, "leadership flaps"
    assert first.state() == "FOLLOWER"
    first.wait_for_log("responding again")
    for host in applications.cluster.hosts:
        assert_not_lost(host, acknowledged)
    applications.assert_exclusive(2)
